//! Delimited text with one header: the files of instruments and spreadsheets, and the CSV that `export` writes.
//!
//! `split` parses fields, `shape` finds the delimiter and the header, and `columns` gives each field its role. An
//! export is read verbatim: nothing in it is trimmed, taken for a comment, or given another decimal mark.

pub(super) mod columns;
mod shape;
mod split;

pub(crate) use self::split::Splitter;

use self::columns::{Columns, joined};
use self::shape::Shape;
use super::{Format, Opened};
use crate::commands::import::delimiter::Delimiter;
use crate::commands::import::input::{Line, Lines};
use crate::commands::import::options::{ReadOptions, ask, counted, invalid};
use crate::failure::{Failure, Result};
use tidemark_mapping::export::{exported_name, is_export, is_long};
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
            let (count, columns) = (counted(count as u64, "field"), counted(self.columns as u64, "column"));
            return Err(invalid(format!("the record has {count}, but the file has {columns}")));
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
    notation: Notation,
    /// The joined fields of the time.
    time: String,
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
    let columns = Columns::new(names, &sample, is_export, stem, options)?;
    let times = TimeReader::detect(&options.mapping, &joined(&sample, &columns.time))?;
    let values = sample.iter().filter(|_| !is_export).flat_map(|fields| {
        let field = |column: &columns::ValueColumn| Some(fields.get(column.at)?.as_str());
        columns.values.iter().filter_map(field)
    });
    let mut numbers = options.numbers().detect(values)?;
    if is_campbell {
        numbers.add_marker("NAN");
    }
    if body.header.is_empty() && options.names.is_empty() && !options.no_header {
        notes.push("there is no header, so the columns are column1, column2, ...; name them with --names".to_owned());
    }
    let time: Vec<&str> = columns.time.iter().map(|at| columns.names[*at].as_str()).collect();
    let description = format!(
        "delimited by {}, with the time in {}",
        shape.delimiter,
        time.join(" and ")
    );
    let notation = match (is_export, options.literal) {
        (true, is_literal) => Notation::Exported {
            is_literal,
            is_string: false,
        },
        (false, is_literal) => Notation::Local { is_literal },
    };
    Ok(Opened {
        selects_columns: !columns.is_long,
        format: Box::new(Delimited {
            body,
            columns,
            notation,
            time: String::new(),
        }),
        times,
        numbers,
        description,
        notes,
    })
}

/// The shape of the file if `first` is the header of an export.
fn export_shape(first: &Line, options: &ReadOptions) -> Option<Shape> {
    let delimiter = Delimiter::Byte(b',');
    let mut splitter = Splitter::new(delimiter.clone(), true);
    splitter.split(&first.text);
    let names: Vec<String> = splitter.fields().map(str::to_owned).collect();
    (is_export(&names) && options.names.is_empty()).then(|| Shape {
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
        let field = |at: usize| match notation {
            Notation::Local { .. } => splitter.get(at).trim(),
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
        if columns.is_long {
            let (family, name) = (field(1), exported_name(field(2), is_escaped)?);
            record.time = times.read(&self.time, &[&record.row, family.as_bytes(), &name])?;
            record.push(family, &name, field(4), notation);
            return Ok(true);
        }
        record.time = times.read(&self.time, &[&record.row])?;
        for column in &columns.values {
            let text = field(column.at);
            if !text.is_empty() {
                record.push(&column.family, &column.name, text, notation);
            }
        }
        Ok(true)
    }
}
