//! Row keys: the `--row` template, and the series key of InfluxDB's formats.

use crate::error::{MappingError, Result, ask, invalid};
use crate::export::{unescape, unescape_field};
use crate::record::Record;

/// A parsed `--row` template.
#[derive(Clone, Debug)]
pub struct Template {
    parts: Vec<Part>,
}

#[derive(Clone, Debug)]
enum Part {
    Text(Vec<u8>),
    Field(String),
    MessageKey,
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

    /// Parses a template for messages, in which `{key}` is the message's key.
    pub(crate) fn for_messages(template: &str) -> Result<Template> {
        Template::parse(template, |name| match name {
            "key" => Ok(Part::MessageKey),
            _ => Ok(Part::Field(name.to_owned())),
        })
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
                .ok_or_else(|| MappingError::usage(format!("--row {template} is missing a closing brace")))?;
            parts.push(placeholder(name)?);
            rest = tail;
        }
        parts.push(Part::Text(unescape(rest)?));
        Ok(Template { parts })
    }

    /// The names of the fields that the template uses.
    pub fn fields(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().filter_map(|part| match part {
            Part::Field(name) => Some(name.as_str()),
            Part::Text(_) | Part::MessageKey => None,
        })
    }

    /// Sets the record's row key. `field` is called for each of [`Template::fields`] in turn. Fails if a value is
    /// absent or empty.
    pub fn render<'a>(
        &self,
        record: &mut Record,
        is_escaped: bool,
        mut field: impl FnMut(&str) -> Option<&'a str>,
    ) -> Result<()> {
        let key = &mut record.row;
        for part in &self.parts {
            match part {
                Part::Text(text) => key.extend_from_slice(text),
                Part::MessageKey if record.message_key.is_empty() => {
                    return Err(invalid(
                        "the message has no key to use in the row key; choose members with --row",
                    ));
                }
                Part::MessageKey => key.extend_from_slice(&record.message_key),
                Part::Field(name) => match field(name).filter(|value| !value.is_empty()) {
                    Some(value) if is_escaped => key.extend(unescape_field(value)?),
                    Some(value) => key.extend_from_slice(value.as_bytes()),
                    None => {
                        return Err(invalid(format!(
                            "the record has no value for {{{name}}} in the row key"
                        )));
                    }
                },
            }
        }
        Ok(())
    }
}

/// Sets the row key of a record of an InfluxDB series. Without a template it is the series key of line protocol:
/// `measurement,tag=value,...`, with the tags in name order.
pub fn series_key<T: AsRef<str> + Ord>(
    record: &mut Record,
    template: Option<&Template>,
    measurement: &str,
    tags: &mut [(T, T)],
) -> Result<()> {
    if let Some(template) = template {
        return template.render(record, false, |name| {
            let tag = tags
                .iter()
                .find(|(tag, _)| tag.as_ref() == name)
                .map(|(_, value)| value.as_ref());
            tag.or(matches!(name, "measurement" | "_measurement" | "name").then_some(measurement))
        });
    }
    let key = &mut record.row;
    push_escaped(key, measurement, |byte| matches!(byte, b',' | b' '));
    tags.sort_unstable();
    for (name, value) in tags.iter().filter(|(_, value)| !value.as_ref().is_empty()) {
        for (separator, text) in [(b',', name), (b'=', value)] {
            key.push(separator);
            push_escaped(key, text.as_ref(), |byte| matches!(byte, b',' | b'=' | b' '));
        }
    }
    Ok(())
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
