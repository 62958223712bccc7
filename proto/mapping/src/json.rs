//! JSON objects: those that `export` writes, and flat objects of readings.

use crate::error::{Result, excerpt, invalid};
use crate::export::{CELL_COLUMNS, SALVAGE_COLUMNS, exported_column, exported_name, is_export};
use crate::number::{has_leading_zero, take_number};
use crate::record::{Notation, Record};
use crate::row_key::Template;
use crate::time::{Time, TimeReader};
use serde::de::{Deserialize, IgnoredAny};
use std::borrow::Cow;
use tidemark_base::value::ValueType;

/// An object's members in order, with repeated names. Numbers keep their digits, and `null` is `None`.
#[derive(Debug)]
pub struct Object<'a>(Vec<(Cow<'a, str>, Option<Member<'a>>)>);

#[derive(Debug)]
struct Member<'a> {
    text: Cow<'a, str>,
    is_string: bool,
}

/// Parses one JSON value from the start of `text`. Returns it with its own text and the rest.
pub(crate) fn take<'a, T: Deserialize<'a>>(text: &'a str) -> Option<(T, &'a str, &'a str)> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter();
    let value = values.next()?.ok()?;
    let (own, rest) = text.split_at_checked(values.byte_offset())?;
    Some((value, own.trim_ascii_start(), rest.trim_ascii_start()))
}

/// Like [`take`] for a string, which is borrowed unless it has escapes.
fn take_string(text: &str) -> Option<(Cow<'_, str>, &str)> {
    let inner = text.strip_prefix('"')?;
    let end = inner.bytes().position(|byte| matches!(byte, b'"' | b'\\' | ..0x20))?;
    match inner.as_bytes()[end] {
        b'"' => Some((Cow::Borrowed(&inner[..end]), inner[end + 1..].trim_ascii_start())),
        _ => take::<String>(text).map(|(string, _, rest)| (Cow::Owned(string), rest)),
    }
}

fn take_member(text: &str) -> Option<(Option<Member<'_>>, &str)> {
    if text.starts_with('"') {
        let (text, rest) = take_string(text)?;
        return Some((Some(Member { text, is_string: true }), rest));
    }
    let (raw, rest) = match take_number(text) {
        Some((number, _)) if has_leading_zero(number) => return None,
        Some((number, rest)) => (number, rest.trim_ascii_start()),
        None => take::<IgnoredAny>(text).map(|(_, raw, rest)| (raw, rest))?,
    };
    let member = Member {
        text: Cow::Borrowed(raw),
        is_string: false,
    };
    Some(((raw != "null").then_some(member), rest))
}

impl<'a> Object<'a> {
    /// Parses text that is exactly one object.
    pub fn parse(text: &'a str) -> Result<Object<'a>> {
        Object::parse_first(text, usize::MAX)
    }

    /// Like [`Object::parse`], but keeps only the first `kept` members, which must be at least 1.
    pub(crate) fn parse_first(text: &'a str, kept: usize) -> Result<Object<'a>> {
        match Object::take(text, kept) {
            Some((object, "")) => Ok(object),
            _ => Err(invalid(format!("the line is not a JSON object: {}", excerpt(text)))
                .hint("write one object per line; `jq -c '.[]'` converts an array")),
        }
    }

    /// Parses an object from the start of `text`, and returns it with the rest. It goes member by member, because
    /// `serde_json` would round numbers and drop repeated names. Only the first `kept` members are kept.
    pub(crate) fn take(text: &'a str, kept: usize) -> Option<(Object<'a>, &'a str)> {
        let mut rest = text.strip_prefix('{')?.trim_ascii_start();
        let mut members = Vec::with_capacity(16);
        while !rest.starts_with('}') {
            if !members.is_empty() {
                rest = rest.strip_prefix(',')?.trim_ascii_start();
            }
            let (name, after) = take_string(rest)?;
            let (value, after) = take_member(after.strip_prefix(':')?.trim_ascii_start())?;
            if members.len() < kept {
                members.push((name, value));
            }
            rest = after;
        }
        Some((Object(members), rest[1..].trim_ascii_start()))
    }

    pub(crate) fn members_len(&self) -> usize {
        self.0.len()
    }

    fn member(&self, name: &str) -> Option<&Member<'a>> {
        self.0.iter().find(|(other, _)| other == name)?.1.as_ref()
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.member(name).map(|member| &*member.text)
    }

    /// The names of the members, in order.
    pub fn names(&self) -> Vec<String> {
        self.0.iter().map(|(name, _)| name.to_string()).collect()
    }

    pub(crate) fn has_names(&self, names: &[String]) -> bool {
        self.0
            .iter()
            .map(|(name, _)| &**name)
            .eq(names.iter().map(String::as_str))
    }

    /// The values of these members, joined by spaces.
    pub fn joined(&self, names: &[String]) -> Cow<'_, str> {
        if let [only] = names {
            return Cow::Borrowed(self.get(only).unwrap_or_default());
        }
        let parts: Vec<&str> = names.iter().filter_map(|name| self.get(name)).collect();
        Cow::Owned(parts.join(" "))
    }
}

/// The roles of an object's members.
#[derive(Debug)]
pub struct Roles {
    time: Vec<String>,
    row: Template,
    is_literal: bool,
    is_long: bool,
    is_export: bool,
}

impl Roles {
    /// The roles in objects with the members `names`, of which `time` hold the time. `is_literal` is `--literal`.
    pub fn new(names: &[String], time: Vec<String>, row: Template, is_literal: bool) -> Roles {
        let has = |name: &str| names.iter().any(|other| other == name);
        let are = |columns: &[&str]| names.len() == columns.len() && columns.iter().all(|name| has(name));
        let is_long = are(&CELL_COLUMNS) || are(&SALVAGE_COLUMNS);
        Roles {
            time,
            row,
            is_literal,
            is_long,
            is_export: is_long || is_export(names),
        }
    }

    fn notation(&self, value: &Member<'_>) -> Notation {
        match (self.is_export, value.is_string) {
            (true, true) => Notation::Exported {
                is_literal: self.is_literal,
                is_string: true,
            },
            (false, true) => Notation::Declared(ValueType::String),
            // An export writes a `float64` with a fraction or an exponent.
            (true, false) if value.text.parse::<i64>().is_ok() => Notation::Declared(ValueType::Int64),
            (_, false) => Notation::Plain,
        }
    }

    /// Puts an object into the empty `record`. `default_time` applies if no member has the role of the time.
    pub fn fill(
        &self,
        object: &Object<'_>,
        times: &mut TimeReader,
        default_time: Option<Time>,
        record: &mut Record,
    ) -> Result<()> {
        let is_escaped = self.is_export && !self.is_literal;
        self.row.render(record, is_escaped, |name| object.get(name))?;
        record.has_default_time = self.time.is_empty();
        let mut read_time = |series: &[&[u8]]| match default_time {
            Some(time) if self.time.is_empty() => Ok(time),
            _ => times.read(&object.joined(&self.time), series),
        };
        if self.is_long {
            let members = ["family", "qualifier", "value"].map(|name| object.member(name));
            let remarks = SALVAGE_COLUMNS[CELL_COLUMNS.len()..].iter();
            let count = object.0.len() - remarks.filter(|name| object.member(name).is_some()).count();
            let ([Some(family), Some(qualifier), Some(value)], 5) = (members, count) else {
                return Err(invalid(format!(
                    "a cell has exactly the members {}",
                    CELL_COLUMNS.join(", ")
                )));
            };
            let (family, name) = (&*family.text, exported_name(&qualifier.text, is_escaped)?);
            record.time = read_time(&[&record.row, family.as_bytes(), &name])?;
            record.push(family, &name, &value.text, self.notation(value));
            return Ok(());
        }
        record.time = read_time(&[&record.row])?;
        for (name, value) in &object.0 {
            let name: &str = name;
            let is_key = self.row.fields().any(|field| field == name) || (self.is_export && name == "row");
            match value {
                _ if is_key || self.time.iter().any(|part| part == name) => {}
                Some(value) if self.is_export => {
                    let (family, qualifier) = exported_column(name, is_escaped)?;
                    record.push(family, &qualifier, &value.text, self.notation(value));
                }
                Some(value) => record.push("", name.as_bytes(), &value.text, self.notation(value)),
                None => {}
            }
        }
        Ok(())
    }
}
