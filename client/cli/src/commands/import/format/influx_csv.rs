//! The CSV that InfluxDB writes. It gives the same rows and columns as the same points in line protocol.
//!
//! | Version | Header | Tags | Fields |
//! |---|---|---|---|
//! | 1 | `name,tags,time,...` | listed in `tags` | the other columns |
//! | 2 | `,result,table,...` | the other columns | `_field` and `_value` |
//! | 2, pivoted | the same without `_field` | the columns that `#group` marks | the other columns |
//!
//! A file can hold several tables, each with its own annotations and header.

use super::delimited::Splitter;
use super::{Format, Opened};
use crate::commands::import::delimiter::Delimiter;
use crate::commands::import::input::{Line, Lines};
use crate::commands::import::options::{ReadOptions, ask, counted, fatal, invalid};
use crate::failure::Result;
use tidemark_base::value::ValueType;
use tidemark_mapping::Envelope;
use tidemark_mapping::record::{Notation, Record};
use tidemark_mapping::row_key::{StoredTags, Template, series_key};
use tidemark_mapping::time::TimeReader;

const ANNOTATIONS: [&str; 3] = ["#datatype", "#group", "#default"];
const HEADERS: [&str; 4] = [
    "name,tags,time,",
    ",result,table,",
    "result,table,_",
    ",error,reference",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Ignored,
    Measurement,
    Tag,
    /// `name=value,...`
    TagList,
    Time,
    /// The name of the column `Value`.
    FieldName,
    Value,
    Field,
    /// The query failed, and this is its message.
    Error,
}

struct Column {
    name: String,
    role: Role,
    notation: Notation,
    default: String,
}

struct InfluxCsv {
    splitter: Splitter,
    row: Option<Template>,
    stored_tags: StoredTags,
    /// `--time-column`, which chooses among several columns of the type `dateTime`.
    time_column: Option<String>,
    /// The values of each of [`ANNOTATIONS`], while they await their header.
    annotations: [Vec<String>; 3],
    columns: Vec<Column>,
}

fn is_header(line: &Line) -> bool {
    HEADERS.iter().any(|start| line.text.starts_with(start))
}

pub(super) fn matches(sample: &[Line]) -> bool {
    let mut lines = sample.iter().filter(|line| !line.is_blank());
    let first = lines.find(|line| !line.text.starts_with('#') || line.text.starts_with(ANNOTATIONS[0]));
    first.is_some_and(|line| line.text.starts_with('#') || is_header(line))
}

pub(super) fn open(stem: Option<&str>, options: &ReadOptions) -> Result<Opened> {
    Ok(Opened {
        format: Box::new(InfluxCsv {
            splitter: Splitter::new(Delimiter::Byte(b','), !options.no_quotes),
            row: options
                .mapping
                .row
                .as_deref()
                .map(|row| Template::new(row, stem))
                .transpose()?
                .map(|row| row.watched_as_row(&options.mapping)),
            stored_tags: StoredTags::new(&options.mapping),
            time_column: options.mapping.time_column.first().cloned(),
            annotations: Default::default(),
            columns: Vec::new(),
        }),
        times: TimeReader::influx(&options.mapping),
        numbers: options.numbers(),
        header: None,
        description: "InfluxDB CSV".to_owned(),
        notes: Vec::new(),
    })
}

/// The columns of a table with this header and these annotations.
fn columns(names: &[String], [types, groups, defaults]: &[Vec<String>; 3], time: Option<&str>) -> Vec<Column> {
    let has = |name: &str| names.iter().any(|other| other == name);
    let is_version_1 = names.starts_with(&["name", "tags", "time"].map(str::to_owned));
    let column = |(at, name): (usize, &String)| {
        let annotation = |values: &[String]| values.get(at).cloned().unwrap_or_default();
        let datatype = annotation(types);
        let datatype = datatype.split(':').next().unwrap_or_default();
        let role = match (name.as_str(), datatype) {
            _ if is_version_1 => *[Role::Measurement, Role::TagList, Role::Time]
                .get(at)
                .unwrap_or(&Role::Field),
            ("" | "result" | "table" | "_start" | "_stop", _) | (_, "ignored" | "ignore") => Role::Ignored,
            ("error", _) if has("reference") && names.len() <= 3 => Role::Error,
            ("_measurement", _) | (_, "measurement") => Role::Measurement,
            ("_time", _) => Role::Time,
            (_, "dateTime" | "time") if !has("_time") && time.is_none_or(|time| time == name) => Role::Time,
            ("_field", _) => Role::FieldName,
            ("_value", _) if has("_field") => Role::Value,
            _ if datatype == "tag" || annotation(groups) == "true" => Role::Tag,
            (_, "string" | "") if has("_field") && has("_value") => Role::Tag,
            _ => Role::Field,
        };
        let notation = match datatype {
            "double" => Notation::Declared(ValueType::Float64),
            "long" | "unsignedLong" => Notation::Declared(ValueType::Int64),
            "boolean" => Notation::Declared(ValueType::Bool),
            "string" => Notation::Declared(ValueType::String),
            _ => Notation::Plain,
        };
        Column {
            name: name.clone(),
            role,
            notation,
            default: annotation(defaults),
        }
    };
    names.iter().enumerate().map(column).collect()
}

/// Parses `name=value,...`, in which a backslash escapes a comma, an equals sign or a space.
fn tag_list(text: &str) -> Vec<(String, String)> {
    let mut tags = vec![(String::new(), String::new())];
    let mut is_value = false;
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        let escaped = characters.next_if(|next| character == '\\' && ",= ".contains(*next));
        match (character, tags.last_mut()) {
            (',', _) | (_, None) => {
                tags.push(Default::default());
                is_value = false;
            }
            ('=', _) if !is_value => is_value = true,
            (_, Some((_, value))) if is_value => value.push(escaped.unwrap_or(character)),
            (_, Some((name, _))) => name.push(escaped.unwrap_or(character)),
        }
    }
    tags
}

impl InfluxCsv {
    /// Remembers an annotation. Other lines that start with `#` are comments.
    fn annotate(&mut self, line: &Line) -> Result<()> {
        if ["#constant", "#timezone", "#concat"]
            .iter()
            .any(|name| line.text.starts_with(name))
        {
            return Err(
                fatal(format!("line {} has an annotation that is not supported", line.number))
                    .hint("convert the file to line protocol with `influx write dryrun`"),
            );
        }
        for (name, values) in ANNOTATIONS.iter().zip(&mut self.annotations) {
            if let Some(rest) = line.text.strip_prefix(name) {
                *values = self.splitter.split(rest);
            }
        }
        Ok(())
    }

    fn fill(&self, times: &mut TimeReader, record: &mut Record) -> Result<()> {
        let text = |at: usize| match self.splitter.get(at) {
            "" => self.columns[at].default.as_str(),
            text => text,
        };
        let with_role = |role: Role| (0..self.columns.len()).filter(move |at| self.columns[*at].role == role);
        let single = |role: Role| with_role(role).next().map(text);
        if let Some(message) = single(Role::Error) {
            let line = record.line;
            return Err(fatal(format!("line {line} says that the query failed: {message}")).hint("export it again"));
        }
        if let Some((first, second)) = with_role(Role::Time).next().zip(with_role(Role::Time).nth(1)) {
            let (first, second) = (&self.columns[first].name, &self.columns[second].name);
            let message = format!("the time is ambiguous: it may be in {first} or {second}; choose with --time-column");
            return Err(ask(message, &["--time-column", first]));
        }
        if self.splitter.len() != self.columns.len() {
            let count = counted(self.splitter.len() as u64, "field");
            let columns = counted(self.columns.len() as u64, "column");
            return Err(invalid(format!("the record has {count}, but its table has {columns}")));
        }
        let listed = single(Role::TagList).map(tag_list).unwrap_or_default();
        let listed = listed.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let tags = with_role(Role::Tag).map(|at| (self.columns[at].name.as_str(), text(at)));
        let mut tags: Vec<(&str, &str)> = tags.chain(listed).collect();
        let measurement = single(Role::Measurement).unwrap_or_default();
        series_key(
            record,
            self.row.as_ref().map(|row| (row, Envelope::default())),
            measurement,
            &mut tags,
        )?;
        self.stored_tags.push(&tags, record);
        let field = single(Role::FieldName).unwrap_or_default();
        record.time = times.read(single(Role::Time).unwrap_or_default(), &[&record.row, field.as_bytes()])?;
        for (at, column) in self.columns.iter().enumerate() {
            let name = match column.role {
                Role::Value => field,
                Role::Field => &column.name,
                _ => continue,
            };
            if !text(at).is_empty() {
                record.push("", name.as_bytes(), text(at), column.notation);
            }
        }
        Ok(())
    }
}

impl Format for InfluxCsv {
    fn unmatched(&self) -> Vec<&str> {
        self.row.iter().flat_map(Template::unmatched).collect()
    }

    fn next(&mut self, lines: &mut Lines, times: &mut TimeReader, record: &mut Record) -> Result<bool> {
        while let Some(line) = lines.next()? {
            if line.text.starts_with('#') {
                self.annotate(&line)?;
                continue;
            }
            if line.text.trim_matches([',', ' ']).is_empty() {
                continue;
            }
            record.line = line.number;
            if is_header(&line) || self.annotations.iter().any(|values| !values.is_empty()) {
                let names = self.splitter.split(&line.text);
                self.columns = columns(
                    &names,
                    &std::mem::take(&mut self.annotations),
                    self.time_column.as_deref(),
                );
                continue;
            }
            self.splitter.read(&line, lines)?;
            return self.fill(times, record).map(|()| true);
        }
        Ok(false)
    }
}
