//! Row keys: the `--row` template, and the series key of InfluxDB's formats.

use crate::envelope::{Envelope, EnvelopePart};
use crate::error::{MappingError, Result, ask, invalid};
use crate::export::{unescape, unescape_field};
use crate::options::Options;
use crate::record::{Notation, Record};
use crate::watch::Watch;
use tidemark_base::value::ValueType;

/// A parsed `--row` template.
#[derive(Debug)]
pub struct Template {
    parts: Vec<Part>,
}

#[derive(Debug)]
enum Part {
    Text(Vec<u8>),
    Field(String),
    /// `{'TEXT'?NAME}`: the text and the field, or nothing if that has no value.
    Optional(Vec<u8>, String, Watch),
}

impl Template {
    /// Parses a template for a file. `{{` is a literal brace, and `{file}` is `stem`.
    pub fn new(template: &str, stem: Option<&str>) -> Result<Template> {
        Template::parse(template, |name| match (name, stem) {
            ("file", Some(stem)) => Ok(Part::Text(stem.as_bytes().to_vec())),
            ("file", None) => {
                let message = "a stream has no file name to use as the row key; give a key or {COLUMN} with --row";
                Err(ask(message, &["--row", "sensor-1"]))
            }
            _ => Ok(Part::Field(name.to_owned())),
        })
    }

    /// Parses a template for messages, which have no file name.
    pub(crate) fn for_messages(template: &str) -> Result<Template> {
        Template::parse(template, |name| Ok(Part::Field(name.to_owned())))
    }

    fn parse(template: &str, placeholder: impl Fn(&str) -> Result<Part>) -> Result<Template> {
        let mut parts = Vec::new();
        let mut rest = template;
        while let Some((text, tail)) = rest.split_once('{') {
            parts.push(Part::Text(unescape(text)?));
            if let Some(tail) = tail.strip_prefix('{') {
                parts.push(Part::Text(b"{".to_vec()));
                rest = tail;
                continue;
            }
            let (name, tail) = tail
                .split_once('}')
                .ok_or_else(|| MappingError::usage(format!("the template {template} is missing a closing brace")))?;
            let quoted = name.strip_prefix('\'').and_then(|rest| rest.split_once('\''));
            parts.push(
                match quoted.and_then(|(text, rest)| Some((text, rest.strip_prefix('?')?))) {
                    Some((text, name)) => Part::Optional(unescape(text)?, name.to_owned(), Watch::default()),
                    None => placeholder(name)?,
                },
            );
            rest = tail;
        }
        parts.push(Part::Text(unescape(rest)?));
        Ok(Template { parts })
    }

    /// Watches the optional parts of `--row`, because a misspelled one merges the rows that it should tell apart.
    pub fn watched_as_row(self, options: &Options) -> Template {
        self.watched(options, "--row", options.row.as_deref())
    }

    /// Watches the optional parts, unless `text`, the value of `flag`, is from a shipped mapping.
    pub(crate) fn watched(mut self, options: &Options, flag: &str, text: Option<&str>) -> Template {
        let is_expected = text.is_some_and(|text| options.expected(flag, text).is_some());
        for part in &mut self.parts {
            if is_expected && let Part::Optional(_, name, watch) = part {
                *watch = Watch::new(Some(format!("{flag} {name}")));
            }
        }
        self
    }

    /// The watched parts that no record has had so far, each with its flag.
    pub fn unmatched(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().filter_map(|part| match part {
            Part::Optional(_, _, watch) => watch.unmatched(),
            _ => None,
        })
    }

    /// The names of the fields that the template uses.
    pub fn fields(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().filter_map(|part| match part {
            Part::Field(name) | Part::Optional(_, name, _) => Some(name.as_str()),
            Part::Text(_) => None,
        })
    }

    /// Sets the record's row key. `field` is called for each of [`Template::fields`] in turn. Fails if a value is
    /// absent or empty, and not optional.
    pub fn render<'a>(
        &self,
        record: &mut Record,
        is_escaped: bool,
        mut field: impl FnMut(&str) -> Option<&'a str>,
    ) -> Result<()> {
        self.render_into(&mut record.row, no_value, |name, key| {
            match field(name).filter(|value| !value.is_empty()) {
                Some(value) if is_escaped => key.extend(unescape_field(value)?),
                Some(value) => key.extend_from_slice(value.as_bytes()),
                None => return Ok(false),
            }
            Ok(true)
        })
    }

    /// Puts the template's text into the empty `out`. `field` appends that of each of [`Template::fields`], or returns
    /// false if it has none. `absent` makes the error for that.
    pub(crate) fn render_into(
        &self,
        out: &mut Vec<u8>,
        absent: fn(&str) -> MappingError,
        mut field: impl FnMut(&str, &mut Vec<u8>) -> Result<bool>,
    ) -> Result<()> {
        for part in &self.parts {
            match part {
                Part::Text(text) => out.extend_from_slice(text),
                Part::Field(name) => {
                    if !field(name, out)? {
                        return Err(absent(name));
                    }
                }
                Part::Optional(text, name, watch) => {
                    let start = out.len();
                    out.extend_from_slice(match &text[..] {
                        [b',' | b'/', rest @ ..] if start == 0 => rest,
                        text => text,
                    });
                    if field(name, out)? {
                        watch.note_match();
                    } else {
                        out.truncate(start);
                    }
                }
            }
        }
        if out.is_empty() && self.parts.iter().any(|part| matches!(part, Part::Optional(..))) {
            return Err(absent(&self.fields().collect::<Vec<_>>().join("|")));
        }
        Ok(())
    }
}

fn no_value(name: &str) -> MappingError {
    invalid(format!("the record has no value for {{{name}}} in the row key"))
}

/// Sets the row key of a record of an InfluxDB series. Without a template it is the series key of line protocol:
/// `measurement,tag=value,...`, with the tags in name order.
pub fn series_key<T: AsRef<str> + Ord>(
    record: &mut Record,
    template: Option<(&Template, Envelope<'_>)>,
    measurement: &str,
    tags: &mut [(T, T)],
) -> Result<()> {
    let Some((template, envelope)) = template else {
        push_escaped(&mut record.row, measurement, |byte| matches!(byte, b',' | b' '));
        push_tags(&mut record.row, tags);
        return Ok(());
    };
    let value = |name: &str| match tags.iter().find(|(tag, _)| tag.as_ref() == name) {
        _ if name.starts_with('#') => envelope.get(&EnvelopePart::parse(name).ok()?),
        Some((_, value)) => Some(value.as_ref().as_bytes().into()),
        None => matches!(name, "measurement" | "_measurement" | "name").then(|| measurement.as_bytes().into()),
    };
    template.render_into(&mut record.row, no_value, |names, key| {
        let found = names.split('|').filter_map(value).find(|text| !text.is_empty());
        key.extend_from_slice(found.as_deref().unwrap_or_default());
        Ok(found.is_some())
    })
}

/// The tags that are stored as cells, which are those that `--rename` names. A pattern with `*` applies only to fields.
#[derive(Debug)]
pub struct StoredTags(Vec<String>);

impl StoredTags {
    /// Takes the names from `--rename`.
    pub fn new(options: &Options) -> StoredTags {
        let renames = options.rename.iter().filter_map(|text| text.rsplit_once('='));
        StoredTags(renames.map(|(old, _)| old.to_owned()).collect())
    }

    /// Adds these tags to the record as text, under the names that they have before `--rename` applies.
    pub fn push<T: AsRef<str>>(&self, tags: &[(T, T)], record: &mut Record) {
        for (name, value) in tags {
            let name: &str = name.as_ref();
            if !value.as_ref().is_empty() && self.0.iter().any(|stored| stored == name) {
                record.push(
                    "",
                    name.as_bytes(),
                    value.as_ref(),
                    Notation::Declared(ValueType::String),
                );
            }
        }
    }
}

/// Appends `,tag=value` for each tag that has a value, in name order.
pub(crate) fn push_tags<T: AsRef<str> + Ord>(key: &mut Vec<u8>, tags: &mut [(T, T)]) {
    tags.sort_unstable();
    for (name, value) in tags.iter().filter(|(_, value)| !value.as_ref().is_empty()) {
        for (separator, text) in [(b',', name), (b'=', value)] {
            key.push(separator);
            push_escaped(key, text.as_ref(), |byte| matches!(byte, b',' | b'=' | b' '));
        }
    }
}

fn push_escaped(key: &mut Vec<u8>, text: &str, is_special: impl Fn(u8) -> bool) {
    let mut rest = text.as_bytes();
    while let Some(at) = rest.iter().position(|byte| is_special(*byte)) {
        key.extend_from_slice(&rest[..at]);
        key.extend_from_slice(&[b'\\', rest[at]]);
        rest = &rest[at + 1..];
    }
    key.extend_from_slice(rest);
}
