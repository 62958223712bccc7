//! What the transport knows about a message, and the names by which a mapping uses that.

use crate::amqp;
use crate::error::{MappingError, Result, excerpt};
use crate::json::document::{Document, Kind};
use crate::json::wrappers::connect_payload;
use std::borrow::Cow;

/// The property in which Event Hubs has the key of an AMQP or HTTPS sender.
pub(crate) const PARTITION_KEY: &str = "x-opt-partition-key";

/// What the transport knows about a message.
#[derive(Clone, Copy, Debug, Default)]
pub struct Envelope<'a> {
    /// `#time`: when the message was sent or received, in microseconds since 1970.
    pub time_micros: Option<i64>,
    /// `#key`.
    pub key: Option<&'a [u8]>,
    /// `#header.NAME`. The last of a name counts.
    pub headers: &'a [(&'a str, &'a [u8])],
    /// Whether the headers are known to be in the encoding of AMQP, some of whose numbers look like text.
    pub has_amqp_headers: bool,
}

/// A part of an [`Envelope`].
#[derive(Clone, Debug)]
pub(crate) enum EnvelopePart {
    Time,
    Key,
    /// A level of a key that is an MQTT topic, counted from 1.
    KeyLevel(usize),
    /// A member of a key that is JSON.
    KeyMember(String),
    Header(String),
}

impl EnvelopePart {
    pub(crate) fn parse(text: &str) -> Result<EnvelopePart> {
        Ok(
            match text
                .split_once('.')
                .map_or((text, None), |(part, rest)| (part, Some(rest)))
            {
                ("#time", None) => EnvelopePart::Time,
                ("#key", None) => EnvelopePart::Key,
                ("#key", Some(rest)) => {
                    (rest.parse()).map_or_else(|_| EnvelopePart::KeyMember(rest.into()), EnvelopePart::KeyLevel)
                }
                ("#header", Some(name)) => EnvelopePart::Header(name.to_owned()),
                _ => {
                    return Err(MappingError::usage(format!("{} is not known", excerpt(text))).hint(
                        "use #key, #key.N, #header.NAME, #time or #member; a member of that name is @['#name']",
                    ));
                }
            },
        )
    }
}

impl<'a> Envelope<'a> {
    /// The text of a part other than the time, unless it is absent or empty.
    pub(crate) fn get(&self, part: &EnvelopePart) -> Option<Cow<'a, [u8]>> {
        let text = match part {
            EnvelopePart::Time => None,
            EnvelopePart::Key => self.key_member(None).or(self.whole_key().map(Cow::Borrowed)),
            EnvelopePart::KeyMember(name) => self.key_member(Some(name)),
            EnvelopePart::KeyLevel(level) => {
                let key = self.get(&EnvelopePart::Key)?;
                let level = key.split(|byte| *byte == b'/').nth(level.checked_sub(1)?);
                level.map(|level| Cow::Owned(level.to_vec()))
            }
            EnvelopePart::Header(name) => amqp::header_text(self.header(name)?, self.has_amqp_headers),
        };
        text.filter(|text| !text.is_empty())
    }

    fn header(&self, name: &str) -> Option<&'a [u8]> {
        let (_, value) = self.headers.iter().rfind(|(other, _)| *other == name)?;
        Some(*value)
    }

    fn whole_key(&self) -> Option<&'a [u8]> {
        let key = match self.key {
            Some(key) if !self.has_amqp_headers => return Some(key),
            Some(key) => key,
            None => self.header(PARTITION_KEY)?,
        };
        Some(amqp::contents(key).unwrap_or(key))
    }

    /// A member of a key that is a JSON object. Without a name, the text that Kafka Connect has wrapped.
    fn key_member(&self, name: Option<&str>) -> Option<Cow<'a, [u8]>> {
        let text = std::str::from_utf8(self.whole_key().filter(|key| key.starts_with(b"{"))?).ok()?;
        let document = Document::parse(text).ok()?;
        let root = connect_payload(&document).unwrap_or(0);
        let node = &document[name.map_or(Some(root), |name| document.find(root, name))?];
        matches!(node.kind, Kind::Plain | Kind::String).then(|| Cow::Owned(node.text.as_bytes().to_vec()))
    }
}
