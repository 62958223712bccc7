//! `--dry-run`: shows how the first records of each file are understood, without contacting a server.

use super::infer::Inference;
use super::input::Input;
use super::source::Source;
use super::{Import, family_flags, survey};
use crate::failure::Result;
use crate::output::{OutputFormat, Printer, json_value};
use crate::syntax::bytes::escape;
use crate::syntax::time::format_time;
use indicatif::ProgressBar;
use tidemark_mapping::record::Record;

/// The number of records per file that are checked and used to infer types.
const RECORDS_CHECKED: usize = 10_000;
/// The bytes of values per file that are checked and used to infer types.
const BYTES_CHECKED: usize = 16 << 20;
/// The number of records per file that are printed.
const RECORDS_SHOWN: usize = 5;

pub(super) fn run(import: &Import, inputs: &[Input], format: OutputFormat) -> Result<()> {
    let mut printer = Printer::stdout(format, &["line", "row", "column", "timestamp", "type", "value"])?;
    let result: Result<Vec<bool>> = inputs.iter().map(|input| show(import, input, &mut printer)).collect();
    printer.finish()?;
    // The survey may read a file to its end, which takes too long for the preview of a large one.
    if result?.iter().all(|has_ended| *has_ended) && inputs.iter().all(Input::is_repeatable) {
        survey::run(import, inputs, &ProgressBar::hidden())?;
    }
    Ok(())
}

/// Prints the first cells of one input, and returns whether it has been read to its end. Fails with the first error
/// that an import would meet in that part.
fn show(import: &Import, input: &Input, printer: &mut Printer) -> Result<bool> {
    let mut has_ended = false;
    let mut source = Source::open(input, &import.read, &ProgressBar::hidden())?;
    let mut inference = Inference::new(import.family(), &import.types);
    inference.add_declared(&source)?;
    let (mut records, mut bytes, mut first_error) = (Vec::new(), 0, None);
    for _ in 0..RECORDS_CHECKED {
        let mut record = Record::default();
        match source.next(&mut record) {
            Ok(true) if bytes < BYTES_CHECKED => {
                inference.add(&record, &source)?;
                bytes += record.size_hint();
                records.push(record);
            }
            Ok(has_more) => {
                has_ended = !has_more;
                break;
            }
            Err(error) if error.is_rejection() => first_error = first_error.or(Some(error)),
            Err(error) => return Err(error),
        }
    }
    eprintln!("{}: {}", source.name(), source.description());
    for note in source.notes() {
        eprintln!("note: {note}");
    }
    if source.routine_messages() > 0 {
        eprintln!("note: routine messages skipped so far: {}", source.routine_messages());
    }
    let families = inference.families()?;
    for note in inference.notes() {
        eprintln!("note: {note}");
    }
    eprintln!("note: the first records suggest {}", family_flags(&families));
    let schema = import.schema(families, true);
    for (count, record) in records.iter().enumerate() {
        for reading in record.readings() {
            match schema.cell(&reading, source.numbers()) {
                Ok(Some(cell)) if count < RECORDS_SHOWN => printer.push(vec![
                    record.line.into(),
                    escape(&record.row).into(),
                    format!("{}:{}", cell.family, escape(cell.qualifier)).into(),
                    format_time(record.time.micros).into(),
                    cell.value.value_type().to_string().into(),
                    json_value(&cell.value),
                ])?,
                Ok(_) => {}
                Err(error) => first_error = first_error.or_else(|| Some(source.locate(error, record.line))),
            }
        }
    }
    first_error.map_or(Ok(has_ended), Err)
}
