//! Cells, missing readings and errors add up to the input.

use super::encode::Encoded;
use super::progress::Outcome;
use crate::commands::import::input::Input;
use crate::commands::import::options::ReadOptions;
use crate::commands::import::source::Source;
use crate::syntax::time::format_time;
use indicatif::ProgressBar;
use proptest::prelude::*;
use std::path::Path;
use tidemark_client::{Cell, ColumnTypes, Timestamp, ValueType};
use tidemark_mapping::record::Record;
use tidemark_mapping::schema::Schema;
use tidemark_parquet::layout::{Families, RowType};
use tidemark_parquet::{Export, Shape, Target};

const MARKER: f64 = -999.0;
/// The table's columns hold integers.
const MISFIT: f64 = 2.5;
const VALID_MICROS: i64 = 1_772_366_400_000_000;
const UNSET_MICROS: i64 = 12_000_000;
const COLUMNS: [&str; 3] = ["a", "b", "c"];

#[derive(Clone, Debug)]
struct Written {
    micros: Option<i64>,
    values: [Option<f64>; 3],
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Counts {
    cells: u64,
    missing: u64,
    rejected_cells: u64,
    accepted_records: u64,
    rejected_records: u64,
}

fn records() -> impl Strategy<Value = Vec<Written>> {
    let micros = prop_oneof![4 => Just(Some(VALID_MICROS)), 1 => Just(Some(UNSET_MICROS)), 1 => Just(None)];
    let value = prop::sample::select(vec![
        None,
        Some(MARKER),
        Some(MISFIT),
        Some(0.0),
        Some(-7.0),
        Some(42.0),
    ]);
    let record = (micros, prop::array::uniform3(value)).prop_map(|(micros, values)| Written { micros, values });
    proptest::collection::vec(record, 1..20).prop_map(|mut records| {
        // Detection needs one valid time.
        records[0].micros = Some(VALID_MICROS);
        records
    })
}

fn expected(records: &[Written]) -> Counts {
    let mut counts = Counts::default();
    for record in records {
        if record.micros != Some(VALID_MICROS) {
            counts.rejected_records += 1;
            continue;
        }
        counts.accepted_records += 1;
        for value in record.values.into_iter().flatten() {
            match value {
                MARKER => counts.missing += 1,
                MISFIT => counts.rejected_cells += 1,
                _ => counts.cells += 1,
            }
        }
    }
    counts
}

fn write_csv(path: &Path, records: &[Written]) {
    let mut text = format!("row,timestamp,{}\n", COLUMNS.join(","));
    for (at, record) in records.iter().enumerate() {
        let time = record.micros.map(format_time).unwrap_or_default();
        let values = record
            .values
            .map(|value| value.map(|it| it.to_string()).unwrap_or_default());
        text += &format!("pump-{at},{time},{}\n", values.join(","));
    }
    std::fs::write(path, text).unwrap();
}

/// An export always has a valid time, so a bad record lacks the field `key` of its row key instead.
fn write_parquet(path: &Path, records: &[Written]) {
    let families = Families::new(vec![("m".to_owned(), ColumnTypes::all(ValueType::Float64))]);
    let names = ["a", "b", "c", "key", "unused"];
    let shape = Shape::Wide(names.map(|name| families.column("m", name.as_bytes()).unwrap()).into());
    let target = Target::open(path.to_str().unwrap(), false).unwrap();
    let mut export = Export::start(target, shape, RowType::String).unwrap();
    for (at, record) in records.iter().enumerate() {
        let [a, b, c] = record.values;
        let key = (record.micros == Some(VALID_MICROS)).then_some(1.0);
        let mut cells = Vec::new();
        for (name, value) in names.into_iter().zip([a, b, c, key, Some(0.0)]) {
            cells.extend(value.map(|value| Cell::new("m", name, Timestamp::from_micros(VALID_MICROS), value)));
        }
        export.push(format!("pump-{at}").as_bytes(), &cells).unwrap();
    }
    export.finish().unwrap();
}

fn imported(path: &Path, row: &str) -> Counts {
    let mut options = ReadOptions::default();
    options.mapping.row = Some(row.to_owned());
    options.mapping.columns = vec![COLUMNS.join(",")];
    options.mapping.missing = vec![MARKER.to_string()];
    let input = Input::list(path, None).unwrap().remove(0);
    let mut source = Source::open(&input, &options, &ProgressBar::hidden()).unwrap();
    let schema = Schema::new(vec![("m".to_owned(), ColumnTypes::all(ValueType::Int64))], None, false);
    let mut counts = Counts::default();
    let mut record = Record::default();
    loop {
        match source.next(&mut record) {
            Ok(false) => return counts,
            Ok(true) => counts.accepted_records += 1,
            Err(error) => {
                assert!(error.is_rejection(), "{error}");
                counts.rejected_records += 1;
                continue;
            }
        }
        let mut encoded = Encoded::default();
        let mut outcome = Outcome::default();
        encoded.encode(&record, &source, &schema, &mut outcome);
        counts.cells += encoded.mutations.iter().map(|it| it.len() as u64).sum::<u64>();
        counts.missing += outcome.missing;
        counts.rejected_cells += outcome.losses.iter().map(|loss| loss.count).sum::<u64>();
    }
}

#[test]
fn every_reading_of_csv_and_parquet_is_counted_once() {
    // The reader of Parquet blocks on a runtime.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .build()
        .unwrap();
    let _entered = runtime.enter();
    let directory = tempfile::tempdir().unwrap();
    let csv = directory.path().join("f.csv");
    let parquet = directory.path().join("f.parquet");
    proptest!(ProptestConfig::with_cases(64), |(records in records())| {
        write_csv(&csv, &records);
        write_parquet(&parquet, &records);
        prop_assert_eq!(imported(&csv, "{row}"), expected(&records));
        prop_assert_eq!(imported(&parquet, "{row}/{key}"), expected(&records));
    });
}
