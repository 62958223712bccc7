//! Files that nobody has looked at: whatever is in them, each of the readers returns, and comes to an end. And what `export`
//! writes is read as what it was.

use super::super::import_state::{About, Notes, Position};
use super::super::scan::push_row;
use super::*;
use crate::output::{Form, Printer};
use crate::text::escape;
use proptest::prelude::*;
use std::path::PathBuf;
use tempfile::TempDir;
use tidemark_client::{Cell, Row};

/// One file of each layout, and the state of an import of the second one, after its first record.
const EXAMPLES: [(&str, &str); 4] = [
    (
        "cells.csv",
        "row,family,qualifier,timestamp,value\nr\\x0a,m,\"a,\"\"b\",2013-12-02T21:15:00Z,\\x00x\nr,m,t,1386018900000000,\"2\n0\"\n",
    ),
    (
        "wide.csv",
        "id,time,m:t,h\n7,2013-12-02 21:15:00,20.5,\n7,1386018900,\\x00,\"a\"\"b\"\n",
    ),
    (
        "cells.jsonl",
        "{\"row\":\"r\\\\x0a\",\"family\":\"m\",\"qualifier\":\"t\",\"timestamp\":\"2013-12-02T21:15:00Z\",\"value\":\"\\u00e9\"}\n\n{}\n",
    ),
    (
        "wide.csv.tidemark-import",
        "{\"format\":1,\"records\":1,\"bytes\":42,\"xxh3\":\"0123456789abcdef\",\"import\":{\"table\":\"t\"}}",
    ),
];

/// Where something is changed, and into what.
type Edit = (prop::sample::Index, u8, Vec<u8>);

fn edits() -> impl Strategy<Value = Vec<Edit>> {
    // Marks of the formats more often than chance would have them.
    let byte = prop_oneof![prop::sample::select(&b"\",\n\r\\x{}:0-"[..]), any::<u8>()];
    let part = proptest::collection::vec(byte, 0..6);
    proptest::collection::vec((any::<prop::sample::Index>(), 0u8..4, part), 0..4)
}

/// Takes so many bytes away and puts others there.
fn edited(text: &str, edits: &[Edit]) -> Vec<u8> {
    let mut bytes = text.as_bytes().to_vec();
    for (at, gone, part) in edits {
        let at = at.index(bytes.len() + 1);
        let end = (at + usize::from(*gone)).min(bytes.len());
        bytes.splice(at..end, part.iter().copied());
    }
    bytes
}

fn written(name: &str, bytes: &[u8]) -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(name);
    std::fs::write(&path, bytes).unwrap();
    (directory, path)
}

/// Reads a file to its end. Places between records rise, or an import could not go on from them.
fn read(name: &str, bytes: &[u8], literal: bool) -> Vec<Result<Record>> {
    let (_directory, path) = written(name, bytes);
    let reading = Reading {
        family: Some("m".into()),
        time_column: None,
        time_unit: Some(TimeUnit::S),
        row: None,
        columns: Vec::new(),
        literal,
    };
    let Ok(mut source) = Source::open(&path, &reading) else {
        return Vec::new();
    };
    let mut records = Vec::new();
    let mut before = source.position();
    while let Some(record) = source.next() {
        records.push(record);
        assert!(before <= source.position() && source.position() <= bytes.len() as u64);
        before = source.position();
        assert!(records.len() <= bytes.len(), "more records than bytes: it does not end");
    }
    records
}

/// Goes on with an import whose state is these bytes; a state that is taken speaks of a part of the file.
fn resume(state: &[u8]) -> bool {
    let (_directory, path) = written("wide.csv", EXAMPLES[1].1.as_bytes());
    std::fs::write(path.with_file_name(EXAMPLES[3].0), state).unwrap();
    let about: About = [("table".to_owned(), "t".into())].into_iter().collect();
    let resumed = Notes::resume(&path, about);
    resumed.is_ok_and(|(_, Position { bytes, .. })| bytes <= EXAMPLES[1].1.len() as u64)
}

#[test]
fn the_examples_are_read() {
    for ((name, text), good) in EXAMPLES.into_iter().zip([2, 2, 1]) {
        let records = read(name, text.as_bytes(), false);
        assert_eq!(
            records.iter().filter(|record| record.is_ok()).count(),
            good,
            "{name}: {records:?}"
        );
    }
    let sum = xxhash_rust::xxh3::xxh3_64(&EXAMPLES[1].1.as_bytes()[..42]);
    let state = EXAMPLES[3].1.replace("0123456789abcdef", &format!("{sum:016x}"));
    assert!(resume(state.as_bytes()), "{state}");
}

proptest! {
    #[test]
    fn any_bytes_come_to_an_end(bytes in proptest::collection::vec(any::<u8>(), 0..200), literal: bool) {
        for (name, _) in &EXAMPLES[..3] {
            read(name, &bytes, literal);
        }
        resume(&bytes);
    }

    #[test]
    fn damaged_files_come_to_an_end(edits in edits(), literal: bool) {
        for (name, text) in &EXAMPLES[..3] {
            read(name, &edited(text, &edits), literal);
        }
        resume(&edited(EXAMPLES[3].1, &edits));
    }

    #[test]
    fn escapes_come_back_as_they_went(bytes in proptest::collection::vec(any::<u8>(), 0..60), text in ".{0,60}") {
        prop_assert_eq!(unescape(&escape(&bytes)).unwrap(), bytes);
        // What is typed may be no escape; then it is rejected.
        if let Ok(read) = unescape(&text) {
            prop_assert_eq!(unescape(&escape(&read)).unwrap(), read);
        }
    }

    #[test]
    fn what_export_writes_is_read_as_what_it_was(
        key in proptest::collection::vec(any::<u8>(), 1..20),
        qualifier in proptest::collection::vec(any::<u8>(), 0..20),
        value in proptest::collection::vec(any::<u8>(), 0..40),
        timestamp in prop_oneof![0..=i64::MAX, 0..4_000_000_000_000_000i64],
    ) {
        let cell = Cell {
            family: "m".into(),
            qualifier: qualifier.clone().into(),
            timestamp,
            value: value.clone().into(),
        };
        let row = Row { key: key.clone().into(), cells: vec![cell] };
        let expected = RowMutation::new(&key).put("m", &qualifier, timestamp, &value);
        for (form, name) in [(Form::Csv, "f.csv"), (Form::Jsonl, "f.jsonl")] {
            let mut out = Vec::new();
            let mut printer = Printer::new(form, COLUMNS.map(str::to_owned).to_vec(), &mut out).unwrap();
            push_row(&mut printer, &row).unwrap();
            printer.finish().unwrap();
            let records = read(name, &out, false);
            prop_assert_eq!(records.len(), 1);
            prop_assert_eq!(&records[0].as_ref().unwrap().mutation, &expected, "{}", name);
        }
    }
}
