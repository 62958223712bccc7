//! What the transport knows about a message, and the names by which a mapping uses that.

use crate::error::{MappingError, Result, excerpt};
use crate::json::document::{Document, Kind};
use crate::json::wrappers::connect_payload;
use jiff::Timestamp;
use std::borrow::Cow;

/// What the transport knows about a message.
#[derive(Clone, Copy, Debug, Default)]
pub struct Envelope<'a> {
    /// `#time`: when the message was sent or received, in microseconds since 1970.
    pub time_micros: Option<i64>,
    /// `#key`.
    pub key: Option<&'a [u8]>,
    /// `#header.NAME`. The last of a name counts.
    pub headers: &'a [(&'a str, &'a [u8])],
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
            EnvelopePart::Key => self.key_member(None).or(self.key.map(Cow::Borrowed)),
            EnvelopePart::KeyMember(name) => self.key_member(Some(name)),
            EnvelopePart::KeyLevel(level) => {
                let key = self.get(&EnvelopePart::Key)?;
                let level = key.split(|byte| *byte == b'/').nth(level.checked_sub(1)?);
                level.map(|level| Cow::Owned(level.to_vec()))
            }
            EnvelopePart::Header(name) => {
                let (_, value) = self.headers.iter().rfind(|(other, _)| other == name)?;
                Some(amqp_value(value).unwrap_or(Cow::Borrowed(value)))
            }
        };
        text.filter(|text| !text.is_empty())
    }

    /// A member of a key that is a JSON object. Without a name, the text that Kafka Connect has wrapped.
    fn key_member(&self, name: Option<&str>) -> Option<Cow<'a, [u8]>> {
        let text = std::str::from_utf8(self.key.filter(|key| key.starts_with(b"{"))?).ok()?;
        let document = Document::parse(text).ok()?;
        let root = connect_payload(&document).unwrap_or(0);
        let node = &document[name.map_or(Some(root), |name| document.find(root, name))?];
        matches!(node.kind, Kind::Plain | Kind::String).then(|| Cow::Owned(node.text.as_bytes().to_vec()))
    }
}

/// Event Hubs and IoT Hub give Kafka consumers the headers in their AMQP 1.0 encoding (part 1, section 1.6). Its codes
/// for strings, longs and timestamps cannot start UTF-8 text.
fn amqp_value(value: &[u8]) -> Option<Cow<'_, [u8]>> {
    let long = |bytes: &[u8]| bytes.try_into().ok().map(i64::from_be_bytes);
    let text = match value {
        [0xa1 | 0xa3, length, text @ ..] if text.len() == usize::from(*length) => return Some(text.into()),
        [0xb1 | 0xb3, a, b, c, d, text @ ..] if text.len() == u32::from_be_bytes([*a, *b, *c, *d]) as usize => {
            return Some(text.into());
        }
        [0x81, rest @ ..] => long(rest)?.to_string(),
        [0x83, rest @ ..] => Timestamp::from_millisecond(long(rest)?).ok()?.to_string(),
        _ => return None,
    };
    Some(text.into_bytes().into())
}
