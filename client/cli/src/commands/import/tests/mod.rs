//! Tests of reading files, from their bytes to typed cells.

mod clocks;
mod formats;
mod properties;
mod rows;
mod text;
mod times;
mod values;

use super::Import;
use super::infer::Inference;
use super::input::open_text;
use super::source::Source;
use crate::failure::Result;
use crate::syntax::bytes::escape;
use crate::syntax::time::format_time;
use clap::Parser;
use std::io::Cursor;
use tidemark_client::Family;
use tidemark_mapping::record::Record;

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    import: Import,
}

fn open(bytes: &[u8], flags: &[&str]) -> Result<(Import, Source)> {
    let mut import = Command::parse_from([&["import", "f", "--dry-run"], flags].concat()).import;
    import.read.load_mapping()?;
    let lines = open_text(Box::new(Cursor::new(bytes.to_vec())), import.read.encoding)?;
    let source = Source::new("f", Some("f"), lines, &import.read)?;
    Ok((import, source))
}

/// The families that `--create` makes.
fn inferred(bytes: impl AsRef<[u8]>, flags: &[&str]) -> Result<Vec<Family>> {
    let (import, mut source) = open(bytes.as_ref(), flags)?;
    let mut inference = Inference::new(import.family(), &import.types);
    inference.add_source(&mut source)?;
    inference.families()
}

/// One line for each cell and each error, as imported into `family`.
fn read_into(family: Family, bytes: impl AsRef<[u8]>, flags: &[&str]) -> Vec<String> {
    let (import, mut source) = open(bytes.as_ref(), flags).unwrap();
    let schema = import.schema(vec![family], false);
    let (mut record, mut lines) = (Record::default(), Vec::new());
    loop {
        match source.next(&mut record) {
            Ok(false) => return lines,
            Ok(true) => {}
            Err(error) if error.is_rejection() => {
                lines.push(error.to_string());
                continue;
            }
            Err(error) => return [lines, vec![error.to_string()]].concat(),
        }
        let (row, time) = (escape(&record.row), format_time(record.time.micros));
        for reading in record.readings() {
            match schema.cell(&reading, source.numbers()) {
                Ok(Some(cell)) => lines.push(format!("{row} {time} {}={}", escape(cell.qualifier), cell.value)),
                Ok(None) => {}
                Err(error) => lines.push(source.locate(error, record.line).to_string()),
            }
        }
    }
}

/// Like [`read_into`], for an untyped family.
fn read(bytes: impl AsRef<[u8]>, flags: &[&str]) -> Vec<String> {
    read_into(Family::new("m"), bytes, flags)
}

/// Asserts that the file is refused before its first record, with an error that contains `expected`.
#[track_caller]
fn assert_asks(bytes: impl AsRef<[u8]>, expected: &str) {
    let error = format!("{:?}", open(bytes.as_ref(), &[]).err().expect("the file is refused"));
    assert!(error.contains(expected), "{error}");
}

/// Asserts that there is one line for each fragment, which contains it.
#[track_caller]
fn assert_lines(lines: &[String], fragments: &[&str]) {
    let matches = lines
        .iter()
        .zip(fragments)
        .all(|(line, fragment)| line.contains(fragment));
    assert!(matches && lines.len() == fragments.len(), "{lines:#?}");
}
