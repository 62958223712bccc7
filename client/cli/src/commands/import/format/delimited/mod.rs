//! Delimited text with one header: the files of instruments and spreadsheets, and the CSV that `export` writes.
//!
//! `split` parses fields, `shape` finds the delimiter and the header, `columns` gives each field its role, and
//! `time_parts` completes the time. An export is read verbatim: nothing in it is trimmed, taken for a comment, or given
//! another decimal mark.

pub(super) mod columns;
mod shape;
mod split;
pub(super) mod time_parts;

pub(crate) use self::split::Splitter;

use self::columns::{Columns, Form, has_family};
use self::shape::Shape;
use super::{Format, Opened};
use crate::commands::import::delimiter::Delimiter;
use crate::commands::import::input::{Line, Lines};
use crate::commands::import::options::{ReadOptions, ask, counted, excerpt, invalid};
use crate::failure::{Failure, Result};
use tidemark_mapping::export::{CELL_COLUMNS, SALVAGE_COLUMNS, exported_name, is_long};
use tidemark_mapping::record::{Notation, Record};
use tidemark_mapping::time::TimeReader;

/// Yields the fields of each record, and checks their number.
struct Body {
    splitter: Splitter,
    header: Vec<String>,
    comment: Option<String>,
    is_export: bool,
    /// The number of columns with and without unnamed ones at the end.
    columns: usize,
    named_columns: usize,
    /// Records may have empty fields after the last column, up to this total.
    width_max: usize,
}

impl Body {
    /// Reads the next record into the splitter, and sets `line` to its first line.
    fn next(&mut self, lines: &mut Lines, line: &mut u64) -> Result<bool> {
        while let Some(first) = lines.next()? {
            if first.is_blank() || self.is_comment(&first) {
                continue;
            }
            *line = first.number;
            self.splitter.read(&first, lines)?;
            let fields = || self.splitter.fields().map(str::trim);
            // Concatenated files repeat their header.
            if fields().all(str::is_empty) || fields().eq(&self.header) {
                continue;
            }
            let count = self.splitter.len();
            if (self.named_columns..=self.width_max).contains(&count) && fields().skip(self.columns).all(str::is_empty)
            {
                return Ok(true);
            }
            let is_short = count < self.columns;
            let (count, columns) = (counted(count as u64, "field"), counted(self.columns as u64, "column"));
            let error = invalid(format!("the record has {count}, but the file has {columns}"));
            if !is_short {
                return Err(error);
            }
            return Err(error.hint(
                "if its last fields are empty, append their delimiters and rerun with --resume; if it is cut off or no \
                 record, add --on-error skip",
            ));
        }
        Ok(false)
    }

    /// Without `--comment`, a line that starts with `#` is a comment unless it could be a record.
    fn is_comment(&mut self, line: &Line) -> bool {
        match &self.comment {
            Some(prefix) => line.text.starts_with(prefix),
            None if self.is_export => false,
            None => line.text.starts_with('#') && self.splitter.split(&line.text).len() < self.named_columns,
        }
    }

    /// The trimmed fields of the valid records in the sample.
    fn sample(&mut self, lines: &mut Lines) -> Result<Vec<Vec<String>>> {
        let mut lines = lines.replay_sample()?;
        let mut records = Vec::new();
        loop {
            match self.next(&mut lines, &mut 0) {
                Ok(true) => records.push(self.splitter.fields().map(|field| field.trim().to_owned()).collect()),
                Ok(false) => return Ok(records),
                // It is reported when the import reaches it.
                Err(_) => {}
            }
        }
    }
}

struct Delimited {
    body: Body,
    columns: Columns,
    /// The notation of the fields, except for those that someone has added to an export.
    notation: Notation,
    /// Whether `export` wrote all readings. A file such as `row,timestamp,meta:site,pressure` may come from a logger.
    is_exported: bool,
    long: Option<CellFields>,
    /// The joined fields of the time.
    time: String,
}

/// The positions of the fields that give the cell of a record in the long form.
#[derive(Clone, Copy)]
struct CellFields {
    family: usize,
    qualifier: usize,
    value: usize,
}

impl CellFields {
    fn of(names: &[String]) -> Option<CellFields> {
        if !is_long(names) {
            return None;
        }
        let [_, family, qualifier, _, value] = CELL_COLUMNS.map(|column| names.iter().position(|name| name == column));
        Some(CellFields {
            family: family?,
            qualifier: qualifier?,
            value: value?,
        })
    }
}

/// Detects the file's layout, and advances `lines` to its first record.
pub(super) fn open(lines: &mut Lines, stem: Option<&str>, options: &ReadOptions) -> Result<Opened> {
    let sample = lines.sample()?;
    let is_campbell = sample
        .first()
        .is_some_and(|line| line.text.trim_start_matches('"').starts_with("TOA5"));
    let export = sample.first().and_then(|line| export_shape(line, options));
    let is_export = export.is_some();
    let shape = export.map_or_else(|| shape::detect(sample, options), Ok)?;
    let mut notes = skipped_lines(sample, &shape);
    let head = sample.iter().take_while(|line| line.number <= shape.body_after);
    let header_line = shape.header.as_ref().map(|(number, _)| *number);
    let others = head.filter(|line| Some(line.number) != header_line);
    let before: Vec<String> = others.map(|line| line.text.clone()).collect();
    lines.skip_through(shape.body_after)?;

    let header = shape.header.map(|(_, fields)| fields).unwrap_or_default();
    let (names, named_columns) = names(&header, shape.width, options)?;
    let mut body = Body {
        splitter: Splitter::new(shape.delimiter.clone(), !options.no_quotes),
        header,
        comment: options.comment.clone(),
        is_export,
        columns: names.len(),
        named_columns,
        width_max: shape.width.max(names.len()),
    };
    let sample = body.sample(lines)?;
    if sample.is_empty() && shape.width == names.len() + 1 && options.names.is_empty() {
        // R writes row names without a name for their column.
        let message = "the records have one field more than the header; name all of them with --names";
        return Err(ask(message, &["--names", &format!("index,{}", names.join(","))]));
    }
    let long = CellFields::of(&names);
    let form = match (long, is_export) {
        (Some(_), _) => Form::Long,
        (None, true) => Form::WideExport,
        (None, false) => Form::Table,
    };
    let columns = Columns::new(names, &sample, form, stem, options)?;
    let local = columns.values.iter().filter(|column| column.family.is_empty());
    let mut positions: Vec<usize> = local.map(|column| column.at).collect();
    let is_exported = is_export && positions.is_empty();
    if is_exported && (options.decimal.is_some() || options.thousands.is_some()) {
        return Err(Failure::usage("--decimal and --thousands do not apply to an export").hint("omit them"));
    }
    let times = time_parts::time_reader(&columns, &sample, &before, options)?;
    notes.extend(columns.time_note());
    if let Some(long) = long {
        positions.push(long.value);
        let added = columns
            .names
            .iter()
            .filter(|name| !SALVAGE_COLUMNS.contains(&name.as_str()));
        notes.extend(added.map(|name| format!("{} is not stored; it is no column of an export", excerpt(name))));
    }
    let values = sample.iter().filter(|_| !is_exported);
    let values = values.flat_map(|fields| positions.iter().filter_map(|at| Some(fields.get(*at)?.as_str())));
    let mut numbers = options.numbers().detect(values.clone())?;
    // Both are usual where the comma is the decimal mark.
    let first_time = sample
        .first()
        .zip(columns.time.first())
        .and_then(|(fields, at)| fields.get(*at));
    let has_dotted_dates = first_time.is_some_and(|text| matches!(text.as_bytes(), [_, _, b'.', _, _, b'.', ..]));
    if shape.delimiter == Delimiter::Byte(b';') || has_dotted_dates {
        numbers.check_points(values)?;
    }
    if is_campbell {
        numbers.add_marker("NAN");
    }
    if body.header.is_empty() && options.names.is_empty() && !options.no_header {
        notes.push("there is no header, so the columns are column1, column2, ...; name them with --names".to_owned());
    }
    let description = format!("delimited by {}, {}", shape.delimiter, columns.describe_time());
    let notation = if is_export {
        Notation::Exported {
            is_literal: options.literal,
            is_string: false,
        }
    } else {
        Notation::Local
    };
    Ok(Opened {
        header: long.is_none().then(|| columns.header()),
        format: Box::new(Delimited {
            body,
            columns,
            notation,
            is_exported,
            long,
            time: String::new(),
        }),
        times,
        numbers,
        description,
        notes,
    })
}

/// Whether these are the columns of a wide export, to which someone may have added columns without a family.
fn is_wide_export(names: &[String]) -> bool {
    let Some(row) = names.windows(2).position(|pair| pair == ["row", "timestamp"]) else {
        return false;
    };
    let exported = names.iter().filter(|name| has_family(name)).count();
    let added = names.len() - 2 - exported;
    exported > added || names.get(row + 2).map_or(added == 0, |next| has_family(next))
}

/// The shape of the file if `first` is the header of an export.
fn export_shape(first: &Line, options: &ReadOptions) -> Option<Shape> {
    let delimiter = Delimiter::Byte(b',');
    let mut splitter = Splitter::new(delimiter.clone(), true);
    splitter.split(&first.text);
    let names: Vec<String> = splitter.fields().map(str::to_owned).collect();
    let is_export = (is_long(&names) || is_wide_export(&names)) && split::check_width(names.len()).is_ok();
    (is_export && options.names.is_empty()).then(|| Shape {
        delimiter,
        width: names.len(),
        header: Some((first.number, names)),
        body_after: first.number.saturating_add(options.skip_after_header.unwrap_or(0)),
    })
}

/// Says which lines before the first record are neither blank, nor comments, nor the header.
fn skipped_lines(sample: &[Line], shape: &Shape) -> Vec<String> {
    let header = shape.header.as_ref().map_or(u64::MAX, |(number, _)| *number);
    let head = sample.iter().take_while(|line| line.number <= shape.body_after);
    let skipped = head.filter(|line| !line.is_blank() && !line.text.starts_with('#') && line.number != header);
    let (before, after): (Vec<u64>, Vec<u64>) = skipped.map(|line| line.number).partition(|number| *number < header);
    let note = |(numbers, role): (Vec<u64>, &str)| match numbers[..] {
        [] => None,
        [only] => Some(format!("line {only} is skipped as {role}")),
        [first, .., last] => Some(format!("lines {first} to {last} are skipped as {role}")),
    };
    let parts = [(before, "a preamble"), (after, "part of the header")];
    parts.into_iter().filter_map(note).collect()
}

/// The columns' names, and how many fields a record needs.
fn names(header: &[String], width: usize, options: &ReadOptions) -> Result<(Vec<String>, usize)> {
    let mut names = match (&options.names[..], header) {
        ([], []) => (1..=width).map(|position| format!("column{position}")).collect(),
        ([], _) => header.to_vec(),
        (given, _) if given.len() > width.max(header.len()) => {
            let message = format!("--names has {} names, but the records have {width} fields", given.len());
            return Err(Failure::usage(message).hint("give one name for each field, or check --delimiter"));
        }
        (given, _) => given.to_vec(),
    };
    let named = names.iter().rposition(|name| !name.is_empty()).map_or(0, |at| at + 1);
    for (at, name) in names.iter_mut().enumerate().filter(|(_, name)| name.is_empty()) {
        *name = format!("column{}", at + 1);
    }
    Ok((names, named))
}

impl Format for Delimited {
    fn next(&mut self, lines: &mut Lines, times: &mut TimeReader, record: &mut Record) -> Result<bool> {
        if !self.body.next(lines, &mut record.line)? {
            return Ok(false);
        }
        let (splitter, columns, notation) = (&self.body.splitter, &self.columns, self.notation);
        let is_escaped = notation.is_escaped();
        record.is_exported = self.is_exported;
        let field = |at: usize| match notation {
            Notation::Local => splitter.get(at).trim(),
            _ => splitter.get(at),
        };
        let mut row_fields = columns.row_fields.iter();
        columns
            .row
            .render(record, is_escaped, |_| row_fields.next().map(|at| field(*at)))?;
        self.time.clear();
        for at in &columns.time {
            self.time.extend([field(*at), " "]);
        }
        if let Some(long) = self.long {
            let family = field(long.family);
            let name = exported_name(field(long.qualifier), is_escaped)?;
            record.time = columns.read_time(&self.time, times, &[&record.row, family.as_bytes(), &name])?;
            record.push(family, &name, field(long.value), notation);
            return Ok(true);
        }
        record.time = columns.read_time(&self.time, times, &[&record.row])?;
        for column in &columns.values {
            let text = field(column.at);
            if text.is_empty() {
                continue;
            }
            if column.family.is_empty() && self.body.is_export {
                record.push("", &column.name, text.trim(), Notation::Local);
            } else {
                record.push(&column.family, &column.name, text, notation);
            }
        }
        Ok(true)
    }
}
