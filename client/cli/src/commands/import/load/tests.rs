//! Cells, missing readings and errors add up to the input.

use super::encode::Encoded;
use super::progress::Outcome;
use crate::commands::import::input::Input;
use crate::commands::import::options::ReadOptions;
use crate::commands::import::source::Source;
use crate::syntax::time::format_time;
use arrow_array::{ArrayRef, Float64Array, RecordBatch, StringArray, TimestampMicrosecondArray};
use indicatif::ProgressBar;
use parquet::arrow::ArrowWriter;
use proptest::prelude::*;
use std::path::Path;
use std::sync::Arc;
use tidemark_client::{ColumnTypes, ValueType};
use tidemark_mapping::record::Record;
use tidemark_mapping::schema::Schema;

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

fn write_parquet(path: &Path, records: &[Written]) {
    let rows = StringArray::from_iter_values((0..records.len()).map(|at| format!("pump-{at}")));
    let times: TimestampMicrosecondArray = records.iter().map(|record| record.micros).collect();
    let mut fields: Vec<(&str, ArrayRef)> = vec![
        ("row", Arc::new(rows)),
        ("timestamp", Arc::new(times.with_timezone("+00:00"))),
    ];
    for (at, name) in COLUMNS.into_iter().enumerate() {
        let values: Float64Array = records.iter().map(|record| record.values[at]).collect();
        fields.push((name, Arc::new(values)));
    }
    let batch = RecordBatch::try_from_iter(fields).unwrap();
    let mut writer = ArrowWriter::try_new(std::fs::File::create(path).unwrap(), batch.schema(), None).unwrap();
    writer.write(&batch).unwrap();
    writer.close().unwrap();
}

fn imported(path: &Path) -> Counts {
    let mut options = ReadOptions::default();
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
        prop_assert_eq!(imported(&csv), expected(&records));
        prop_assert_eq!(imported(&parquet), expected(&records));
    });
}
