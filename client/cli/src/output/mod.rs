//! Prints records as an aligned table, JSON, JSON lines or CSV.
//!
//! All formats stream. Tables are printed in pages of [`TABLE_ROWS`] records, each with its own column widths. JSON is
//! a single array. `null` is an empty field in tables and CSV. No format has control characters, and no CSV field
//! starts a formula.

mod formula;
mod report;
mod table;

use crate::failure::Result;
use crate::stderr::say;
use crate::syntax::bytes::escape;
use crate::syntax::time::format_time;
use clap::ValueEnum;
use serde_json::Value;
use std::borrow::Cow;
use std::io::{self, BufWriter, IsTerminal, Stdout, Write};
use tidemark_base::column_types::ColumnType;
use tidemark_base::escape::push_hex;
use tidemark_base::terminal::{printable, printable_json};
use tidemark_client::{Cell, Family, Row};
use tidemark_mapping::export::spells_value;

pub(crate) use report::Record;
pub(crate) use tidemark_mapping::export::{CELL_COLUMNS, SALVAGE_COLUMNS};

/// Records per table page.
const TABLE_ROWS: usize = 1_000;

/// The value of `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    /// Aligned columns
    Table,
    /// A single JSON document
    Json,
    /// One JSON object per line
    Jsonl,
    /// Comma-separated values with a header
    Csv,
}

impl OutputFormat {
    /// The requested format, or else a table on a terminal and JSON lines otherwise.
    pub(crate) fn or_default(format: Option<OutputFormat>) -> OutputFormat {
        let default = if io::stdout().is_terminal() {
            OutputFormat::Table
        } else {
            OutputFormat::Jsonl
        };
        format.unwrap_or(default)
    }
}

/// The output stream. CSV goes through a writer that handles quoting.
enum Sink<W: Write> {
    Plain(W),
    Csv(Box<csv::Writer<W>>),
}

/// Prints a sequence of records with fixed columns.
pub(crate) struct Printer<W: Write = BufWriter<Stdout>> {
    format: OutputFormat,
    columns: Vec<String>,
    out: Sink<W>,
    held: Vec<Vec<Value>>,
    records: u64,
}

impl Printer {
    /// Creates a printer for stdout.
    pub(crate) fn stdout(format: OutputFormat, columns: &[&str]) -> Result<Printer> {
        let columns = columns.iter().map(|c| (*c).to_owned()).collect();
        Printer::new(format, columns, BufWriter::new(io::stdout()))
    }
}

impl<W: Write> Printer<W> {
    /// Creates a printer for `out`. A CSV header is written immediately.
    pub(crate) fn new(format: OutputFormat, columns: Vec<String>, out: W) -> Result<Printer<W>> {
        let out = match format {
            OutputFormat::Csv => {
                let mut csv = csv::Writer::from_writer(out);
                for name in &columns {
                    csv.write_field(formula::inert(name).as_bytes())?;
                }
                csv.write_record(None::<&[u8]>)?;
                Sink::Csv(Box::new(csv))
            }
            _ => Sink::Plain(out),
        };
        Ok(Printer {
            format,
            columns,
            out,
            held: Vec::new(),
            records: 0,
        })
    }

    /// Prints one record, whose values are in column order.
    pub(crate) fn push(&mut self, record: Vec<Value>) -> Result<()> {
        self.records += 1;
        match &mut self.out {
            Sink::Csv(csv) => {
                for value in &record {
                    match value {
                        Value::Number(number) => csv.write_field(number.to_string())?,
                        other => csv.write_field(formula::inert(&text(other)).as_bytes())?,
                    }
                }
                csv.write_record(None::<&[u8]>)?;
            }
            Sink::Plain(_) if self.format == OutputFormat::Table => {
                self.held.push(record);
                if self.held.len() >= TABLE_ROWS {
                    self.print_table()?;
                }
            }
            Sink::Plain(out) => {
                let text = object(&self.columns, &record);
                match (self.format, self.records) {
                    (OutputFormat::Json, 1) => write!(out, "[\n  {text}")?,
                    (OutputFormat::Json, _) => write!(out, ",\n  {text}")?,
                    _ => writeln!(out, "{text}")?,
                }
            }
        }
        Ok(())
    }

    /// Completes and flushes the output.
    pub(crate) fn finish(mut self) -> Result<()> {
        if self.format == OutputFormat::Table && (!self.held.is_empty() || self.records == 0) {
            self.print_table()?;
        }
        match &mut self.out {
            Sink::Csv(csv) => csv.flush()?,
            Sink::Plain(out) => {
                match (self.format, self.records) {
                    (OutputFormat::Json, 0) => writeln!(out, "[]")?,
                    (OutputFormat::Json, _) => writeln!(out, "\n]")?,
                    _ => {}
                }
                out.flush()?;
            }
        }
        Ok(())
    }

    fn print_table(&mut self) -> Result<()> {
        let records = std::mem::take(&mut self.held)
            .into_iter()
            .map(|record| record.iter().map(table_text).collect());
        let header: Vec<String> = self.columns.iter().map(|name| table_cell(name)).collect();
        let (table, omitted) = table::fitted(&header, records.collect(), table::width());
        if !omitted.is_empty() && self.records <= TABLE_ROWS as u64 {
            say(format!(
                "note: there is no room for {}; use --output csv or a wider terminal",
                omitted.join(", ")
            ));
        }
        if let Sink::Plain(out) = &mut self.out {
            writeln!(out, "{table}")?;
        }
        Ok(())
    }
}

/// A typed value as an output field. JSON has no NaN and no infinities, so these are strings. Strings and bytes are
/// escaped.
pub(crate) fn json_value(value: &tidemark_client::Value) -> Value {
    use tidemark_client::Value as Typed;
    match value {
        Typed::Bytes(bytes) => escape(bytes).into(),
        Typed::String(text) => escape(text.as_bytes()).into(),
        Typed::Float64(number) if number.is_finite() => (*number).into(),
        Typed::Float64(_) => value.to_string().into(),
        Typed::Int64(number) => (*number).into(),
        Typed::Bool(flag) => (*flag).into(),
    }
}

/// Like [`json_value`], for a column of this type. Where it can hold both numbers and text, a text that spells a number
/// or a bool has its first character escaped, so that an import can tell them apart: the text 12 is `\x312`.
pub(crate) fn exported_value(value: &tidemark_client::Value, column: ColumnType) -> Value {
    let is_mixed = column.takes_any || !column.current.is_bytewise();
    match json_value(value) {
        Value::String(text) if is_mixed && value.value_type().is_bytewise() && spells_value(&text) => {
            format!("\\x{:02x}{}", text.as_bytes()[0], &text[1..]).into()
        }
        other => other,
    }
}

/// A cell's value in an export of a table with these families. Listings pass none.
pub(crate) fn cell_value(cell: &Cell, families: &[Family]) -> Value {
    match families.iter().find(|family| *family.name == *cell.family) {
        Some(family) => exported_value(&cell.typed(), family.types.column(&cell.qualifier)),
        None => json_value(&cell.typed()),
    }
}

/// Prints one record per cell.
pub(crate) fn push_row<W: Write>(printer: &mut Printer<W>, row: &Row) -> Result<()> {
    push_exported_row(printer, row, &[])
}

pub(crate) fn push_exported_row<W: Write>(printer: &mut Printer<W>, row: &Row, families: &[Family]) -> Result<()> {
    let key = escape(&row.key);
    for cell in &row.cells {
        printer.push(vec![
            key.clone().into(),
            (*cell.family).into(),
            escape(&cell.qualifier).into(),
            format_time(cell.timestamp.as_micros()).into(),
            cell_value(cell, families),
        ])?;
    }
    Ok(())
}

/// Prints the records of a status report. A table has only the fields `shown`. The other formats have these first, and
/// then all the others.
pub(crate) fn print_report(
    format: OutputFormat,
    shown: &[&str],
    records: impl IntoIterator<Item = Record>,
) -> Result<()> {
    let records: Vec<Record> = records.into_iter().collect();
    let others = report::other_fields(&records, shown);
    let mut columns = shown.to_vec();
    if format != OutputFormat::Table {
        columns.extend(others.iter().map(String::as_str));
    }
    let mut printer = Printer::stdout(format, &columns)?;
    for record in records {
        printer.push(record.values(&columns))?;
    }
    printer.finish()
}

/// Prints a single record: as a name-value table, one JSON object, or CSV with one line.
pub(crate) fn print_record(format: OutputFormat, fields: &[(&str, Value)]) -> Result<()> {
    let mut out = BufWriter::new(io::stdout());
    let columns: Vec<String> = fields.iter().map(|(name, _)| (*name).to_owned()).collect();
    let record: Vec<Value> = fields.iter().map(|(_, value)| value.clone()).collect();
    match format {
        OutputFormat::Table => {
            let pairs = fields
                .iter()
                .map(|(name, value)| [(*name).to_owned(), table_text(value)]);
            writeln!(out, "{}", table::pairs(pairs, table::width()))?;
        }
        OutputFormat::Json | OutputFormat::Jsonl => writeln!(out, "{}", object(&columns, &record))?,
        OutputFormat::Csv => {
            let mut printer = Printer::new(format, columns, out)?;
            printer.push(record)?;
            return printer.finish();
        }
    }
    out.flush()?;
    Ok(())
}

/// Formats a JSON object in column order. `serde_json` would sort the keys.
fn object(columns: &[String], record: &[Value]) -> String {
    let fields = columns.iter().zip(record);
    let fields: Vec<String> = fields
        .map(|(name, value)| format!("{}:{value}", Value::from(name.as_str())))
        .collect();
    format!("{{{}}}", printable_json(&fields.join(",")))
}

/// Formats a value for a table or CSV field.
fn text(value: &Value) -> Cow<'_, str> {
    match value {
        Value::Null => "".into(),
        Value::String(text) => text.into(),
        Value::Array(values) => values.iter().map(text).collect::<Vec<_>>().join(" ").into(),
        other => other.to_string().into(),
    }
}

fn table_text(value: &Value) -> String {
    table_cell(&text(value))
}

/// Also escapes the bidirectional overrides, with which one cell could reverse the digits of the cells after it.
fn table_cell(text: &str) -> String {
    let mut cell = String::with_capacity(text.len());
    for c in printable(text).chars() {
        if matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            push_hex(&mut cell, c.encode_utf8(&mut [0; 4]).as_bytes());
        } else {
            cell.push(c);
        }
    }
    cell
}

#[cfg(test)]
mod tests {
    use super::*;

    fn print(format: OutputFormat, records: &[Vec<Value>]) -> String {
        let mut out = Vec::new();
        let mut printer = Printer::new(format, vec!["row".into(), "n".into()], &mut out).unwrap();
        for record in records {
            printer.push(record.clone()).unwrap();
        }
        printer.finish().unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn no_format_prints_a_control_character() {
        let text = "\u{1b}]0;a\u{7}\r\t\u{7f}\u{9b}";
        for format in OutputFormat::value_variants() {
            let mut out = Vec::new();
            let mut printer = Printer::new(*format, vec![text.into(), "list".into()], &mut out).unwrap();
            printer.push(vec![text.into(), vec![text].into()]).unwrap();
            printer.finish().unwrap();
            let out = String::from_utf8(out).unwrap();
            assert!(!out.replace('\n', "").contains(char::is_control), "{out:?}");
        }
        let json = print(OutputFormat::Jsonl, &[vec![text.into(), 1.into()]]);
        assert_eq!(serde_json::from_str::<Value>(&json).unwrap()["row"], text);
    }

    #[test]
    fn neither_a_header_nor_a_list_starts_a_formula() {
        let mut out = Vec::new();
        let mut printer = Printer::new(OutputFormat::Csv, vec!["=a".into(), "b".into()], &mut out).unwrap();
        printer.push(vec![vec!["@x", "y"].into(), (-3.5).into()]).unwrap();
        printer.finish().unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), "\\x3da,b\n\\x40x y,-3.5\n");
    }

    #[test]
    fn a_table_has_no_bidirectional_override() {
        let table = print(OutputFormat::Table, &[vec!["a\u{202e}b".into(), 12.into()]]);
        assert!(table.contains(r"a\xe2\x80\xaeb"), "{table}");
    }

    #[test]
    fn every_format() {
        let records = [
            vec![Value::from("a,\"b\""), Value::from(1)],
            vec![Value::Null, Value::from(vec!["x", "y"])],
        ];
        assert_eq!(
            print(OutputFormat::Jsonl, &records),
            "{\"row\":\"a,\\\"b\\\"\",\"n\":1}\n{\"row\":null,\"n\":[\"x\",\"y\"]}\n"
        );
        assert_eq!(print(OutputFormat::Csv, &records), "row,n\n\"a,\"\"b\"\"\",1\n,x y\n");
        let json: Value = serde_json::from_str(&print(OutputFormat::Json, &records)).unwrap();
        assert_eq!(json.as_array().map(Vec::len), Some(2));
        assert_eq!(print(OutputFormat::Json, &[]), "[]\n");
        assert_eq!(print(OutputFormat::Csv, &[]), "row,n\n");
        assert!(print(OutputFormat::Table, &records).contains("row"));
    }
}
