//! Row keys: the `--row` template, and the series key of InfluxDB's formats.

use super::options::{ask, invalid};
use crate::failure::{Failure, Result};
use crate::syntax::bytes::unescape;

/// A parsed `--row` template.
#[derive(Debug)]
pub(super) struct Template {
    parts: Vec<Part>,
}

#[derive(Debug)]
enum Part {
    Text(Vec<u8>),
    Field(String),
}

impl Template {
    /// Parses a template. `{{` is a literal brace, and `{file}` is `stem`.
    pub(super) fn new(template: &str, stem: Option<&str>) -> Result<Template> {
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
                .ok_or_else(|| Failure::usage(format!("--row {template} is missing a closing brace")))?;
            parts.push(match (name, stem) {
                ("file", Some(stem)) => Part::Text(stem.as_bytes().to_vec()),
                ("file", None) => {
                    let message = "a stream has no file name to use as the row key; give a key or {COLUMN} with --row";
                    return Err(ask(message, &["--row", "sensor-1"]));
                }
                _ => Part::Field(name.to_owned()),
            });
            rest = tail;
        }
        parts.push(Part::Text(unescape(rest)?));
        Ok(Template { parts })
    }

    /// The names of the fields that the template uses.
    pub(super) fn fields(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().filter_map(|part| match part {
            Part::Field(name) => Some(name.as_str()),
            Part::Text(_) => None,
        })
    }

    /// Appends the key to `key`. `field` is called for each of [`Template::fields`] in turn.
    pub(super) fn render<'a>(
        &self,
        key: &mut Vec<u8>,
        is_escaped: bool,
        mut field: impl FnMut(&str) -> Option<&'a str>,
    ) -> Result<()> {
        for part in &self.parts {
            match part {
                Part::Text(text) => key.extend_from_slice(text),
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

/// Unescapes a field of an export.
pub(super) fn unescape_field(text: &str) -> Result<Vec<u8>> {
    unescape(text).map_err(|error| error.replace_hint("use --literal if the file does not use escapes"))
}

/// Appends the row key of an InfluxDB series to `key`. Without a template it is the series key of line protocol:
/// `measurement,tag=value,...`, with the tags in name order.
pub(super) fn series_key(
    key: &mut Vec<u8>,
    template: Option<&Template>,
    measurement: &str,
    tags: &mut [(&str, &str)],
) -> Result<()> {
    if let Some(template) = template {
        return template.render(key, false, |name| {
            let tag = tags.iter().find(|(tag, _)| *tag == name).map(|(_, value)| *value);
            tag.or(matches!(name, "measurement" | "_measurement" | "name").then_some(measurement))
        });
    }
    let mut push = |prefix: &[u8], text: &str, special: &[u8]| {
        key.extend_from_slice(prefix);
        for byte in text.bytes() {
            if special.contains(&byte) {
                key.push(b'\\');
            }
            key.push(byte);
        }
    };
    push(b"", measurement, b", ");
    tags.sort_unstable();
    for (name, value) in tags.iter().filter(|(_, value)| !value.is_empty()) {
        push(b",", name, b",= ");
        push(b"=", value, b",= ");
    }
    Ok(())
}
