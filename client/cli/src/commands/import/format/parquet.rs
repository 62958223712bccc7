//! Parquet: both forms of an export, and any other file with flat fields, which take their roles as in delimited text.

use super::Opened;
use super::delimited::columns::{Columns, Form, joined};
use super::delimited::time_parts::time_reader;
use crate::commands::import::options::{ReadOptions, ask, excerpt, invalid};
use crate::failure::{Failure, Result};
use indicatif::ProgressBar;
use tidemark_client::ValueType;
use tidemark_mapping::Syntax;
use tidemark_mapping::record::{Notation, Reading, Record};
use tidemark_mapping::time::{Time, TimeReader, find_time_columns, may_name_time};
use tidemark_parquet::layout::{self, FAMILY, QUALIFIER, ROW, TIMESTAMP, VALUE_FIELDS};
use tidemark_parquet::{Kind, ParquetFile, Reader};

/// The number of records from which the time's fields and notation are detected.
const SAMPLE_RECORDS: usize = 1_000;
/// The length to which sampled values are cut, which no time reaches.
const SAMPLE_CHARS: usize = 128;
/// The field in which pandas stores an index without a name.
const PANDAS_INDEX: &str = "__index_level_0__";

/// The fields of a file, followed by the keys of its partition, which have the same value in every record.
struct Fields {
    reader: Reader,
    partitions: Vec<(String, String)>,
    /// The current record of the reader's batch, and the batch's length.
    at: usize,
    batch: usize,
}

impl Fields {
    fn names(&self) -> Vec<String> {
        let stored = self.reader.fields().iter().map(|field| &field.name);
        let keys = self.partitions.iter().map(|(key, _)| key);
        stored.chain(keys).cloned().collect()
    }

    fn kind(&self, field: usize) -> Kind {
        let stored = self.reader.fields().get(field);
        stored.map_or(Kind::Value(ValueType::String), |field| field.kind)
    }

    fn is_timestamp(&self, field: usize) -> bool {
        matches!(self.kind(field), Kind::Instant(_) | Kind::LocalTime)
    }

    fn notation(&self, field: usize) -> Notation {
        Notation::Declared(match self.kind(field) {
            Kind::Value(value_type) => value_type,
            Kind::Decimal => return Notation::Plain,
            Kind::Instant(_) | Kind::LocalTime => ValueType::String,
        })
    }

    /// Replaces `text` with a value of the batch. Returns false if it is null.
    fn read(&self, field: usize, at: usize, text: &mut String) -> bool {
        text.clear();
        match field.checked_sub(self.reader.fields().len()) {
            None => self.reader.text(field, at, text),
            Some(partition) => {
                text.push_str(&self.partitions[partition].1);
                !text.is_empty()
            }
        }
    }

    /// Reads the first batch, and returns the text of its first records.
    fn sample(&mut self) -> Result<Vec<Vec<String>>> {
        self.batch = self.reader.next_batch()?;
        let count = self.names().len();
        let text = |field, at| {
            let mut text = String::new();
            self.read(field, at, &mut text);
            text.chars().take(SAMPLE_CHARS).collect::<String>()
        };
        let record = |at| (0..count).map(|field| text(field, at)).collect::<Vec<String>>();
        Ok((0..self.batch.min(SAMPLE_RECORDS)).map(record).collect())
    }
}

/// Reads the records of one file.
pub(crate) struct Parquet {
    fields: Fields,
    columns: Columns,
    /// The positions of `family` and `qualifier` in the long form.
    long: Option<(usize, usize)>,
    /// The field of the time, if its type makes parsing unnecessary.
    instant: Option<usize>,
    /// Records read so far.
    count: u64,
    bar: ProgressBar,
    /// The file's size, and the part of it that `bar` has counted.
    size: u64,
    counted: u64,
    /// The fields name Tidemark's columns, as those of an export do.
    is_export: bool,
    text: String,
    /// The values of the row key's fields.
    row: Vec<String>,
}

/// Reads the footer, and gives each field its role. `stem` is the value of `{file}`.
pub(in crate::commands::import) fn open(
    file: &ParquetFile,
    stem: Option<&str>,
    options: &ReadOptions,
    bar: &ProgressBar,
) -> Result<Opened<Parquet>> {
    options.check_flags(Syntax::Parquet)?;
    let mut reader = Reader::open(file)?;
    for marker in &options.mapping.missing {
        if let Ok(number) = marker.replace(',', ".").parse() {
            reader.add_marker(number, marker);
        }
    }
    let mut partitions = file.partitions.clone();
    partitions.retain(|(key, _)| reader.fields().iter().all(|field| field.name != *key));
    let mut fields = Fields {
        reader,
        partitions,
        at: 0,
        batch: 0,
    };
    let names = fields.names();
    let long = long_form(fields.reader.fields());
    check_flags(file, &fields, options)?;
    let mut options = options.clone();
    if long.is_some() {
        // They name columns, not fields.
        options.mapping.columns.clear();
    }
    let sample = sample_for_time(&mut fields, &mut options)?;
    let mut columns = Columns::new(names, &sample, Form::Table, stem, &options)?;
    if options.mapping.time_column.is_empty() && !columns.time.is_empty() {
        check_detected_time(&columns, &fields)?;
    }
    let mut notes = choose_values(&mut columns, &fields, long.is_some(), &options);
    notes.extend(columns.time_note());
    let instant = match columns.time[..] {
        [at] if matches!(fields.kind(at), Kind::Instant(_)) => Some(at),
        _ => None,
    };
    if instant.is_some() && (options.mapping.time_unit.is_some() || !options.mapping.time_format.is_empty()) {
        let message = "--time-unit and --time-format do not apply to a field of type TIMESTAMP";
        return Err(Failure::usage(message).hint("omit them, or choose another field with --time-column"));
    }
    Ok(Opened {
        times: time_reader(&columns, &sample, &[], &options)?,
        numbers: options.numbers(),
        header: long.is_none().then(|| columns.header()),
        description: format!("Parquet, {}", columns.describe_time()),
        notes,
        format: Parquet {
            row: vec![String::new(); columns.row_fields.len()],
            is_export: is_export(&fields),
            fields,
            columns,
            long,
            instant,
            count: 0,
            bar: bar.clone(),
            size: file.size,
            counted: 0,
            text: String::new(),
        },
    })
}

/// The sample that detects the time and the device. If the schema decides the time, this sets `--time-column`. A sample
/// of a remote file costs a download of its first row group, so it is empty unless it is needed.
fn sample_for_time(fields: &mut Fields, options: &mut ReadOptions) -> Result<Vec<Vec<String>>> {
    let names = fields.names();
    let has_row = options.mapping.row.is_some() || names.iter().any(|name| name == ROW);
    let given = &mut options.mapping.time_column;
    let named = match &given[..] {
        [] => Some(TIMESTAMP),
        [name] => Some(name.as_str()),
        _ => None,
    };
    let named = names.iter().position(|name| Some(name.as_str()) == named);
    let Some(at) = named.filter(|at| matches!(fields.kind(*at), Kind::Instant(_))) else {
        return fields.sample();
    };
    // The keys of a partition are derived from the fields, so they do not compete with them.
    let stored = &names[..fields.reader.fields().len()];
    let has_other = stored.iter().any(|name| name != TIMESTAMP && may_name_time(name));
    let has_rival = given.is_empty() && has_other && !is_export(fields);
    let sample = if has_rival || !has_row {
        fields.sample()?
    } else {
        Vec::new()
    };
    if has_rival {
        find_time_columns(stored, |set| joined(&sample, set))?;
    }
    *given = vec![names[at].clone()];
    Ok(sample)
}

fn is_export(fields: &Fields) -> bool {
    let stored = fields.reader.fields();
    long_form(stored).is_some() || stored.iter().any(|field| field.column.is_some())
}

/// A CSV export that another tool has converted has the single field `value`.
fn is_value_field(name: &str) -> bool {
    name == "value" || VALUE_FIELDS.iter().any(|(other, _)| *other == name)
}

/// The positions of `family` and `qualifier`, if these are the fields of the long form.
fn long_form(fields: &[tidemark_parquet::Field]) -> Option<(usize, usize)> {
    let position = |name: &str| fields.iter().position(|field| field.name == name);
    let has_values = fields.iter().any(|field| is_value_field(&field.name));
    position(FAMILY).zip(position(QUALIFIER)).filter(|_| has_values)
}

/// Asks for the flags without which readings would be lost, or stored under meaningless keys.
fn check_flags(file: &ParquetFile, fields: &Fields, options: &ReadOptions) -> Result<()> {
    let names = fields.names();
    if let Some(nested) = fields.reader.unsupported().first()
        && options.mapping.columns.is_empty()
    {
        let message = format!("no column type can hold the field {}", excerpt(nested));
        return Err(Failure::usage(message).hint(format!("choose among {} with --columns", names.join(", "))));
    }
    if file.is_part && options.mapping.row.is_none() && names.iter().all(|name| name != ROW) {
        let hint = format!(
            "build a row key from {} with --row, as in --row '{{NAME}}'",
            names.join(", ")
        );
        return Err(Failure::usage("there is no field row").hint(hint));
    }
    Ok(())
}

/// The time is detected by name. Asks if that prefers a date, a number or text to a field of type TIMESTAMP.
fn check_detected_time(columns: &Columns, fields: &Fields) -> Result<()> {
    let is_timestamp = |at: &usize| fields.is_timestamp(*at);
    let Some(other) = (0..columns.names.len()).find(|at| is_timestamp(at) && !columns.time.contains(at)) else {
        return Ok(());
    };
    // pandas stores dates as timestamps.
    let is_named_date = |at: &usize| ["date", "day"].contains(&columns.names[*at].to_lowercase().as_str());
    if columns.time.iter().all(|at| is_timestamp(at) && !is_named_date(at)) {
        return Ok(());
    }
    let detected: Vec<&str> = columns.time.iter().map(|at| columns.names[*at].as_str()).collect();
    let (detected, other) = (detected.join(","), columns.names[other].as_str());
    let message = format!("the time could be in {detected} or in {other}; choose with --time-column");
    Err(ask(message, &["--time-column", other]))
}

/// Keeps the fields that hold readings, and gives those of an export their columns. Returns notes on the others.
fn choose_values(columns: &mut Columns, fields: &Fields, is_long: bool, options: &ReadOptions) -> Vec<String> {
    let (stored, names, mut notes) = (fields.reader.fields(), &columns.names, Vec::new());
    columns.values.retain(|column| {
        let name = names[column.at].as_str();
        let is_reading = if is_long {
            is_value_field(name)
        } else {
            !options.mapping.columns.is_empty() || (column.at < stored.len() && name != PANDAS_INDEX)
        };
        let is_expected =
            (is_long && [FAMILY, QUALIFIER].contains(&name)) || (column.at >= stored.len() && name == "date");
        if !is_reading && !is_expected {
            notes.push(format!(
                "{} is not stored; it is not taken for a reading",
                excerpt(name)
            ));
        }
        is_reading
    });
    for column in &mut columns.values {
        let Some((family, qualifier)) = stored.get(column.at).and_then(|field| field.column.as_ref()) else {
            continue;
        };
        // `--family` applies to the fields whose names have none.
        let given = options
            .mapping
            .family
            .as_ref()
            .filter(|_| !names[column.at].contains(':'));
        (column.family, column.name) = (given.unwrap_or(family).clone(), qualifier.clone());
    }
    notes
}

impl Parquet {
    /// A reading without text for each column, unless only the records tell what `--create` needs: the columns of the
    /// long form, the text in a column of several types, or that the file has no time.
    pub(crate) fn declared(&self) -> Option<Vec<Reading<'_>>> {
        let readings = self.columns.values.iter().map(|column| Reading {
            family: &column.family,
            name: &column.name,
            text: "",
            notation: self.fields.notation(column.at),
        });
        let is_mixed = self.is_export && self.columns.names.iter().any(|name| layout::split_type(name).is_some());
        (self.long.is_none() && !is_mixed && !self.columns.time.is_empty()).then(|| readings.collect())
    }

    /// Reads the next record, like [`Format::next`](super::Format::next). `record.line` counts records from 1.
    pub(crate) fn next(&mut self, times: &mut TimeReader, record: &mut Record) -> Result<bool> {
        if self.fields.at == self.fields.batch {
            let share =
                u128::from(self.size) * u128::from(self.count) / u128::from(self.fields.reader.records().max(1));
            let share = u64::try_from(share).unwrap_or(self.size);
            self.bar.inc(share.saturating_sub(self.counted));
            self.counted = share;
            (self.fields.at, self.fields.batch) = (0, self.fields.reader.next_batch()?);
            if self.fields.batch == 0 {
                return Ok(false);
            }
        }
        let at = self.fields.at;
        self.fields.at += 1;
        self.count += 1;
        record.line = self.count;
        record.is_exported = self.is_export;
        self.read_row(at, record)?;
        let (family, qualifier) = self.read_column(at)?;
        record.time = self.read_time(at, times, &[&record.row, family.as_bytes(), &qualifier])?;
        for column in &self.columns.values {
            if self.fields.read(column.at, at, &mut self.text) {
                let notation = self.fields.notation(column.at);
                match self.long {
                    Some(_) => record.push(&family, &qualifier, &self.text, notation),
                    None => record.push(&column.family, &column.name, &self.text, notation),
                }
            }
        }
        if self.long.is_some() && record.readings().len() > 1 {
            return Err(invalid("the record has values of several types"));
        }
        Ok(true)
    }

    fn read_row(&mut self, at: usize, record: &mut Record) -> Result<()> {
        let is_binary = |field: &usize| self.fields.kind(*field) == Kind::Value(ValueType::Bytes);
        let is_escaped = self.columns.row_fields.iter().any(is_binary);
        for (field, text) in self.columns.row_fields.iter().zip(&mut self.row) {
            self.fields.read(*field, at, text);
            if is_escaped && !is_binary(field) {
                *text = layout::escape(text.as_bytes());
            }
        }
        let mut values = self.row.iter().map(String::as_str);
        Ok(self.columns.row.render(record, is_escaped, |_| values.next())?)
    }

    /// The family and qualifier of a record of the long form. In the wide form they are empty.
    fn read_column(&mut self, at: usize) -> Result<(String, Vec<u8>)> {
        let mut family = String::new();
        let Some((family_field, qualifier_field)) = self.long else {
            return Ok((family, Vec::new()));
        };
        if !self.fields.read(family_field, at, &mut family) || !self.fields.read(qualifier_field, at, &mut self.text) {
            return Err(invalid("the record has no family or no qualifier"));
        }
        let qualifier = layout::unescape(&self.text).map_err(|error| invalid(error.to_string()))?;
        Ok((family, qualifier))
    }

    fn read_time(&mut self, at: usize, times: &mut TimeReader, series: &[&[u8]]) -> Result<Time> {
        if let Some(nanos) = self.instant.and_then(|field| self.fields.reader.nanos(field, at)) {
            return Ok(Time::from_nanos(nanos)?);
        }
        let mut time = String::new();
        for field in &self.columns.time {
            self.fields.read(*field, at, &mut self.text);
            time.extend([self.text.as_str(), " "]);
        }
        self.columns.read_time(&time, times, series)
    }
}
