//! One JSON object per line, optionally inside an array: the JSON that `export` writes, and flat objects of readings.

use super::{Format, Opened, exported_column, exported_name, is_export};
use crate::commands::import::input::{Line, Lines};
use crate::commands::import::number::Numbers;
use crate::commands::import::options::{ReadOptions, excerpt, fatal, invalid};
use crate::commands::import::record::{Notation, Record};
use crate::commands::import::row_key::Template;
use crate::commands::import::time::{TimeReader, find_time_columns};
use crate::failure::Result;
use crate::output::{CELL_COLUMNS, SALVAGE_COLUMNS};
use serde::de::{Deserialize, IgnoredAny};
use std::borrow::Cow;
use tidemark_base::value::ValueType;

/// An object's members in order, with repeated names. Numbers keep their digits, and `null` is `None`.
struct Object<'a>(Vec<(String, Option<Member<'a>>)>);

struct Member<'a> {
    text: Cow<'a, str>,
    is_string: bool,
}

/// Parses one JSON value from the start of `text`. Returns it with its own text and the rest.
fn take<'a, T: Deserialize<'a>>(text: &'a str) -> Option<(T, &'a str, &'a str)> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter();
    let value = values.next()?.ok()?;
    let (own, rest) = text.split_at_checked(values.byte_offset())?;
    Some((value, own.trim_start(), rest.trim_start()))
}

impl<'a> Object<'a> {
    fn from_line(text: &'a str) -> Result<Object<'a>> {
        Object::members(text).ok_or_else(|| {
            invalid(format!("the line is not a JSON object: {}", excerpt(text)))
                .hint("write one object per line; `jq -c '.[]'` converts an array")
        })
    }

    /// Parses member by member, because `serde_json` would round numbers and drop repeated names.
    fn members(text: &'a str) -> Option<Object<'a>> {
        let mut rest = text.strip_prefix('{')?.trim_start();
        let mut members = Vec::new();
        while rest != "}" {
            let member = if members.is_empty() {
                rest
            } else {
                rest.strip_prefix(',')?
            };
            let (name, _, after) = take::<String>(member)?;
            let (IgnoredAny, raw, after) = take(after.strip_prefix(':')?)?;
            let value = match raw {
                "null" => None,
                _ if raw.starts_with('"') => Some(Cow::Owned(serde_json::from_str(raw).ok()?)),
                _ => Some(Cow::Borrowed(raw)),
            };
            let is_string = raw.starts_with('"');
            members.push((name, value.map(|text| Member { text, is_string })));
            rest = after;
        }
        Some(Object(members))
    }

    fn member(&self, name: &str) -> Option<&Member<'a>> {
        self.0.iter().find(|(other, _)| other == name)?.1.as_ref()
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.member(name).map(|member| &*member.text)
    }

    fn names(&self) -> Vec<String> {
        self.0.iter().map(|(name, _)| name.clone()).collect()
    }

    /// The values of these members, joined by spaces.
    fn joined(&self, names: &[String]) -> String {
        let parts: Vec<&str> = names.iter().filter_map(|name| self.get(name)).collect();
        parts.join(" ")
    }
}

struct Json {
    time: Vec<String>,
    row: Template,
    is_literal: bool,
    is_long: bool,
    is_export: bool,
    /// Whether an array has been opened and not closed.
    is_in_array: bool,
}

/// Whether a file with this first line is JSON.
pub(super) fn is_start(first: &str) -> bool {
    let rest = first.trim().trim_start_matches('[').trim_start();
    rest.starts_with('{') || matches!(rest, "" | "]")
}

/// Removes the syntax of an enclosing array from a line.
fn element<'a>(line: &'a Line, is_in_array: &mut bool) -> &'a str {
    let mut text = line.text.trim();
    if let Some(rest) = text.strip_prefix('[').filter(|_| !*is_in_array && is_start(text)) {
        (text, *is_in_array) = (rest, true);
    }
    if let Some(rest) = text.strip_suffix(']').filter(|_| *is_in_array) {
        (text, *is_in_array) = (rest, false);
    }
    text.trim_end_matches(',').trim()
}

pub(super) fn open(sample: &[Line], stem: Option<&str>, options: &ReadOptions) -> Result<Opened> {
    let mut is_in_array = false;
    let elements = sample.iter().map(|line| (line.number, element(line, &mut is_in_array)));
    let elements: Vec<(u64, &str)> = elements.filter(|(_, text)| !text.is_empty()).collect();
    let objects: Vec<Object> = elements
        .iter()
        .filter_map(|(_, text)| Object::from_line(text).ok())
        .collect();
    if let (Some((number, text)), []) = (elements.first(), &objects[..]) {
        Object::from_line(text).map_err(|error| error.context(&format!("line {number}")))?;
    }
    let names = objects
        .first()
        .map_or(CELL_COLUMNS.map(str::to_owned).to_vec(), Object::names);
    let values = |names: &[String]| -> Vec<String> {
        let joined = objects.iter().map(|object| object.joined(names));
        joined.filter(|text| !text.is_empty()).collect()
    };
    let named = |set: &[usize]| -> Vec<String> { set.iter().map(|at| names[*at].clone()).collect() };
    let time: Vec<String> = match &options.time_column[..] {
        [] => named(&find_time_columns(&names, |set| values(&named(set)))?),
        lists => lists
            .iter()
            .flat_map(|list| list.split(','))
            .map(str::to_owned)
            .collect(),
    };
    let has = |name: &str| names.iter().any(|other| other == name);
    let are = |columns: &[&str]| names.len() == columns.len() && columns.iter().all(|name| has(name));
    let is_long = are(&CELL_COLUMNS) || are(&SALVAGE_COLUMNS);
    let is_export = is_long || is_export(&names);
    let default = if has("row") { "{row}" } else { "{file}" };
    Ok(Opened {
        times: TimeReader::detect(options, &values(&time))?,
        numbers: Numbers::new(options),
        selects_columns: false,
        description: format!("JSON, with the time in {}", time.join(" and ")),
        notes: Vec::new(),
        format: Box::new(Json {
            time,
            row: Template::new(options.row.as_deref().unwrap_or(default), stem)?,
            is_literal: options.literal,
            is_long,
            is_export,
            is_in_array: false,
        }),
    })
}

impl Json {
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

    fn fill(&self, object: &Object<'_>, times: &mut TimeReader, record: &mut Record) -> Result<()> {
        let is_escaped = self.is_export && !self.is_literal;
        self.row.render(&mut record.row, is_escaped, |name| object.get(name))?;
        let time = object.joined(&self.time);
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
            record.time = times.read(&time, &[&record.row, family.as_bytes(), &name])?;
            record.push(family, &name, &value.text, self.notation(value));
            return Ok(());
        }
        record.time = times.read(&time, &[&record.row])?;
        for (name, value) in &object.0 {
            let is_key = self.row.fields().any(|field| field == name) || (self.is_export && name == "row");
            match value {
                _ if is_key || self.time.contains(name) => {}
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

impl Format for Json {
    fn next(&mut self, lines: &mut Lines, times: &mut TimeReader, record: &mut Record) -> Result<bool> {
        while let Some(line) = lines.next()? {
            let text = element(&line, &mut self.is_in_array);
            if text.is_empty() || text.starts_with('#') {
                continue;
            }
            record.line = line.number;
            line.check_encoding()?;
            return self.fill(&Object::from_line(text)?, times, record).map(|()| true);
        }
        match std::mem::take(&mut self.is_in_array) {
            true => Err(fatal("the file ends before its JSON array is closed").hint("check whether it is truncated")),
            false => Ok(false),
        }
    }
}
