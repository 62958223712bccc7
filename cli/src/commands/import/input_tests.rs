//! Property tests for untrusted import files: every parser terminates on any input, and `export` output round-trips.

use super::*;
use crate::commands::import::checkpoint::{ImportCheckpoint, ImportParams, Position};
use crate::output::{OutputFormat, Printer, push_row};
use crate::syntax::bytes::escape;
use proptest::prelude::*;
use std::path::PathBuf;
use tempfile::TempDir;
use tidemark_client::{Cell, Row};

/// One file per layout, and a checkpoint for the second file after its first record.
const EXAMPLES: [(&str, &str); 4] = [
    (
        "cells.csv",
        "row,family,qualifier,timestamp,value\nr\\x0a,m,\"a,\"\"b\",2013-12-02T21:15:00Z,\\x00x\n\
         r,m,t,1386018900000000,\"2\n0\"\n",
    ),
    (
        "wide.csv",
        "id,time,m:t,h\n7,2013-12-02 21:15:00,20.5,\n7,1386018900,\\x00,\"a\"\"b\"\n",
    ),
    (
        "cells.jsonl",
        "{\"row\":\"r\\\\x0a\",\"family\":\"m\",\"qualifier\":\"t\",\
         \"timestamp\":\"2013-12-02T21:15:00Z\",\"value\":\"\\u00e9\"}\n\n{}\n",
    ),
    (
        "wide.csv.tidemark-import",
        "{\"format\":1,\"records\":1,\"bytes\":42,\"xxh3\":\"0123456789abcdef\",\"import\":{\"table\":\"t\"}}",
    ),
];

/// An edit: the offset, the number of bytes to remove, and the bytes to insert.
type Edit = (prop::sample::Index, u8, Vec<u8>);

fn edits() -> impl Strategy<Value = Vec<Edit>> {
    // Favor bytes that are significant in the formats.
    let byte = prop_oneof![prop::sample::select(&b"\",\n\r\\x{}:0-"[..]), any::<u8>()];
    let part = proptest::collection::vec(byte, 0..6);
    proptest::collection::vec((any::<prop::sample::Index>(), 0u8..4, part), 0..4)
}

/// Applies the edits to `text`.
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

/// Reads a whole file, checking that positions never decrease, which `--resume` relies on.
fn read(name: &str, bytes: &[u8], literal: bool) -> Vec<Result<Record>> {
    let (_directory, path) = written(name, bytes);
    let options = ParseOptions {
        family: Some("m".into()),
        time_column: None,
        time_unit: Some(TimeUnit::S),
        row: None,
        columns: Vec::new(),
        literal,
    };
    let Ok(mut source) = Source::open(&path, &options) else {
        return Vec::new();
    };
    let mut records = Vec::new();
    let mut before = source.position();
    while let Some(record) = source.next() {
        records.push(record);
        assert!(before <= source.position() && source.position() <= bytes.len() as u64);
        before = source.position();
        assert!(
            records.len() <= bytes.len(),
            "more records than bytes: the parser does not terminate"
        );
    }
    records
}

/// Whether these bytes are accepted as a checkpoint whose position lies within the file.
fn resume(state: &[u8]) -> bool {
    let (_directory, path) = written("wide.csv", EXAMPLES[1].1.as_bytes());
    std::fs::write(path.with_file_name(EXAMPLES[3].0), state).unwrap();
    let params: ImportParams = [("table".to_owned(), "t".into())].into_iter().collect();
    let resumed = ImportCheckpoint::resume(&path, params);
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
    fn parsers_terminate_on_arbitrary_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..200), literal: bool) {
        for (name, _) in &EXAMPLES[..3] {
            read(name, &bytes, literal);
        }
        resume(&bytes);
    }

    #[test]
    fn parsers_terminate_on_corrupt_files(edits in edits(), literal: bool) {
        for (name, text) in &EXAMPLES[..3] {
            read(name, &edited(text, &edits), literal);
        }
        resume(&edited(EXAMPLES[3].1, &edits));
    }

    #[test]
    fn escaping_round_trips(bytes in proptest::collection::vec(any::<u8>(), 0..60), text in ".{0,60}") {
        prop_assert_eq!(unescape(&escape(&bytes)).unwrap(), bytes);
        // Arbitrary text may contain invalid escapes, which are rejected.
        if let Ok(read) = unescape(&text) {
            prop_assert_eq!(unescape(&escape(&read)).unwrap(), read);
        }
    }

    #[test]
    fn exported_cells_round_trip(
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
            value_type: Default::default(),
        };
        let row = Row { key: key.clone().into(), cells: vec![cell] };
        let expected = RowMutation::new(&key).put("m", &qualifier, timestamp, &value);
        for (format, name) in [(OutputFormat::Csv, "f.csv"), (OutputFormat::Jsonl, "f.jsonl")] {
            let mut out = Vec::new();
            let mut printer = Printer::new(format, CELL_COLUMNS.map(str::to_owned).to_vec(), &mut out).unwrap();
            push_row(&mut printer, &row).unwrap();
            printer.finish().unwrap();
            let records = read(name, &out, false);
            prop_assert_eq!(records.len(), 1);
            prop_assert_eq!(&records[0].as_ref().unwrap().mutation, &expected, "{}", name);
        }
    }
}
