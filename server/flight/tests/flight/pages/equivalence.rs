//! INV-84: a columnar scan equals the cell scan, whatever the history, the page sizes and the starting point.

use super::{NOW, Store, commit_ts, family, request};
use arrow_array::cast::AsArray;
use arrow_array::types::{Float64Type, Int64Type, TimestampMicrosecondType};
use arrow_array::{Array, RecordBatch};
use arrow_schema::DataType;
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_arrow::layout::{Column, Families, Form, RowType, VALUE_FIELDS, escape};
use tidemark_arrow::page::{Batch, Condition, Limits, Position, Request};
use tidemark_base::read::{CompareOp, ValueFilter};
use tidemark_base::value::Number;
use tidemark_base::{
    ColumnTypes, FamilySettings, ReadSpec, RowRange, Scope, TimestampRange, TombstoneRef, ValueType, VersionLimit,
};
use tidemark_engine::{Engine, RowReader};

const ROWS: [&[u8]; 4] = [b"a", b"a\0", b"b", b"c\xff"];
/// In name order, which is not the order of their IDs.
const FAMILIES: [&str; 3] = ["cells", "series", "ttl"];
const QUALIFIERS: [(&[u8], ValueType); 6] = [
    (b"b", ValueType::Bool),
    (b"f", ValueType::Float64),
    (b"g\xff", ValueType::Float64),
    (b"i", ValueType::Int64),
    (b"s", ValueType::String),
    (b"u", ValueType::Bytes),
];
const LARGE: i64 = (1 << 53) + 1;

fn families() -> Vec<FamilySettings> {
    let with = |types: ColumnTypes, (qualifier, value_type): &(&[u8], ValueType)| types.with(qualifier, *value_type);
    let types = QUALIFIERS.iter().fold(ColumnTypes::all(ValueType::Float64), with);
    let mut expiring = family(FAMILIES[2], Some(7), types.clone());
    expiring.ttl_micros = Some(60);
    vec![
        family(FAMILIES[0], None, types.clone()),
        family(FAMILIES[1], Some(64), types),
        expiring,
    ]
}

/// Seeds below 4 give regular values, which blocks encode in other ways than the special ones.
fn value(value_type: ValueType, seed: usize, timestamp: i64) -> Vec<u8> {
    let pick = (seed + timestamp as usize * 5) % 7;
    let floats = [f64::NAN, -0.0, 0.0, f64::INFINITY, 1.5, -f64::NAN, LARGE as f64];
    let integers = [LARGE, LARGE - 1, i64::MIN, i64::MAX, 0, -1, 2];
    match value_type {
        ValueType::Float64 if seed < 4 => ((pick + seed) as f64 / 2.0).to_be_bytes().to_vec(),
        ValueType::Float64 => floats[pick].to_be_bytes().to_vec(),
        ValueType::Int64 if seed < 4 => (timestamp % 100 + seed as i64).to_be_bytes().to_vec(),
        ValueType::Int64 => integers[pick].to_be_bytes().to_vec(),
        ValueType::Bool => vec![u8::from(pick > 2)],
        ValueType::String => "é".repeat(pick).into_bytes(),
        ValueType::Bytes => format!("{pick}.5").into_bytes(),
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// The row and family, a bit per qualifier, the timestamps, and the seed of the values.
    Write((usize, usize), u8, Vec<i64>, usize),
    /// The row and family, the kind of scope, the qualifier, and the timestamps.
    Delete((usize, usize), u8, usize, TimestampRange),
    LimitVersions(usize, u32),
    Seal,
}

fn any_timestamps() -> impl Strategy<Value = TimestampRange> {
    let some = (0..140i64, 0..70i64).prop_map(|(from, length)| TimestampRange {
        from,
        to: from + length,
    });
    prop_oneof![Just(TimestampRange::ALL), some]
}

fn any_step() -> impl Strategy<Value = Step> {
    let place = || {
        (
            0..ROWS.len(),
            prop_oneof![1 => Just(0usize), 3 => Just(1usize), 1 => Just(2usize)],
        )
    };
    let start = prop_oneof![9 => 0..100i64, 1 => Just(1i64 << 50)];
    let ticks = (start, 1..70i64, 1..4i64);
    let ticks = ticks.prop_map(|(start, count, step)| (0..count).map(|n| start + n * step).collect::<Vec<i64>>());
    let write = (place(), 1..64u8, ticks, 0..8usize);
    let delete = (place(), 0..5u8, 0..QUALIFIERS.len(), any_timestamps());
    prop_oneof![
        24 => write.prop_map(|(place, columns, ticks, seed)| Step::Write(place, columns, ticks, seed)),
        3 => delete.prop_map(|(place, kind, qualifier, range)| Step::Delete(place, kind, qualifier, range)),
        1 => (0..FAMILIES.len(), 1..30u32).prop_map(|(family, versions)| Step::LimitVersions(family, versions)),
        5 => Just(Step::Seal),
    ]
}

fn apply(store: &Store, sequence: usize, step: &Step) {
    let id = |family: usize| store.schema.families[family].id;
    match step {
        Step::Write((row, family), columns, ticks, seed) => {
            let chosen = || (0..QUALIFIERS.len()).filter(move |at| (columns >> at) & 1 == 1);
            let cell = |tick: i64, at: usize| (tick, QUALIFIERS[at].0, value(QUALIFIERS[at].1, *seed, tick));
            let cells = ticks.iter().flat_map(|tick| chosen().map(move |at| cell(*tick, at)));
            store.put(ROWS[*row], *family, sequence, cells);
        }
        Step::Delete((row, family), kind, qualifier, timestamps) => {
            let (family, qualifier) = (id(*family), QUALIFIERS[*qualifier].0);
            let scope = match kind {
                0 | 1 => Scope::Column { family, qualifier },
                2 => Scope::Family { family },
                3 => Scope::Row,
                _ => Scope::RowRange {
                    end: (*row < 2).then_some(ROWS[2]),
                    family: None,
                },
            };
            let mut batch = store.engine.write_batch();
            batch.put_tombstone(TombstoneRef {
                row: ROWS[*row],
                scope,
                timestamps: *timestamps,
                commit_ts: commit_ts(sequence),
            });
            batch.commit().expect("a valid delete");
        }
        Step::LimitVersions(family, versions) => {
            let mut batch = store.engine.write_batch();
            batch.put_limit(&VersionLimit {
                rows: RowRange::all(),
                family: id(*family),
                max_versions: Some(*versions),
                commit_ts: commit_ts(sequence),
            });
            batch.commit().expect("a valid limit");
        }
        Step::Seal => {
            store.engine.seal_all().expect("a seal");
        }
    }
}

fn any_column() -> impl Strategy<Value = Column> {
    let named = families().into_iter().map(|family| (family.name, family.types));
    let known = Families::new(named.collect());
    (select(vec![0usize, 1, 1, 2]), 0..QUALIFIERS.len())
        .prop_map(move |(family, at)| known.column(FAMILIES[family], QUALIFIERS[at].0).expect("a family"))
}

fn any_condition() -> impl Strategy<Value = Condition> {
    use CompareOp::{Equal, Greater, GreaterOrEqual, Less, LessOrEqual, NotEqual};
    let op = select(vec![Equal, NotEqual, Less, LessOrEqual, Greater, GreaterOrEqual]);
    let floats = [1.5, 0.0, LARGE as f64, f64::NAN].map(Number::Float);
    let number = select([&floats[..], &[Number::from(LARGE), Number::Integer(2)][..]].concat());
    (any_column(), op, number, any::<bool>()).prop_map(|(column, op, number, flag)| Condition {
        filter: match column.value_type {
            ValueType::Bool => ValueFilter::Bool(op, flag),
            ValueType::String => ValueFilter::Compare(op, Bytes::from("éé")),
            ValueType::Bytes if flag => ValueFilter::Compare(op, Bytes::from("3.5")),
            _ => ValueFilter::Number(op, number),
        },
        column: Some(column),
    })
}

fn any_request() -> impl Strategy<Value = Request> {
    let conditions = prop_oneof![Just(Vec::new()), vec(any_condition(), 1..3)];
    let parts = (vec(any_column(), 1..9), conditions, any_timestamps(), 0..8usize);
    parts.prop_map(|(mut columns, mut conditions, timestamps, kind)| {
        let mut seen = BTreeSet::new();
        columns.retain(|column| seen.insert(column.name.clone()));
        let form = if kind < 3 { Form::Long } else { Form::Wide };
        if form == Form::Long {
            conditions.iter_mut().for_each(|condition| condition.column = None);
        }
        // Only then does the engine evaluate a condition of the wide form.
        if kind == 3 && !conditions.is_empty() {
            conditions.truncate(1);
            columns = conditions[0].column.iter().cloned().collect();
        }
        // A condition on metadata is rejected together with columns of other families.
        let mut compared = conditions.iter().filter_map(|condition| condition.column.clone());
        if let Some(metadata) = compared.find(|column| column.family == "cells" && !column.value_type.is_numeric()) {
            columns.retain(|column| column.family == metadata.family && column.name != metadata.name);
            columns.push(metadata);
        }
        let whole = if form == Form::Long { kind } else { 0 };
        Request {
            columns,
            families: FAMILIES[..whole].iter().map(|name| (*name).to_owned()).collect(),
            row_type: RowType::Binary,
            timestamps,
            conditions,
            ..request(form)
        }
    })
}

fn any_ranges() -> impl Strategy<Value = Vec<RowRange>> {
    let some = vec![RowRange::row(ROWS[1]), RowRange::prefix(b"c")];
    prop_oneof![3 => Just(vec![RowRange::all()]), 1 => Just(some)]
}

fn any_limits() -> impl Strategy<Value = Limits> {
    let size = || select(vec![1usize, 300, 1_500, 4_000, 20_000, 1 << 20]);
    (size(), size(), size()).prop_map(|(batch_bytes, page_bytes, row_bytes)| Limits {
        batch_bytes,
        page_bytes,
        row_bytes,
    })
}

/// The row, timestamp, family and qualifier of a cell.
type Key = (Vec<u8>, i64, String, Vec<u8>);
/// The fields of a record in their stored forms, which tell NaNs and zeros apart.
type Record = Vec<Option<Vec<u8>>>;

fn cell_scan(store: &Store, ranges: &[RowRange], request: &Request, value: ValueFilter) -> BTreeMap<Key, Vec<u8>> {
    let mut spec = ReadSpec {
        ranges: ranges.to_vec(),
        ..ReadSpec::default()
    };
    (spec.filter.timestamps, spec.filter.value) = (request.timestamps, value);
    let mut cursor = store.engine.read(&spec, NOW).expect("a valid read");
    let mut cells = BTreeMap::new();
    while cursor.advance().expect("a readable cell") {
        let cell = cursor.cell();
        let family = store.schema.family(cell.family).expect("a family").name.clone();
        let key = (cell.row.to_vec(), cell.timestamp, family, cell.qualifier.to_vec());
        cells.insert(key, cell.value.to_vec());
    }
    cells
}

fn type_of(key: &Key) -> ValueType {
    let column = QUALIFIERS.iter().find(|(qualifier, _)| **qualifier == key.3[..]);
    column.expect("a known qualifier").1
}

/// The records according to cell scans, which also evaluate the conditions.
fn expected(store: &Store, ranges: &[RowRange], request: &Request) -> Vec<Record> {
    let cells = cell_scan(store, ranges, request, ValueFilter::Any);
    let scan = |condition: &Condition| cell_scan(store, ranges, request, condition.filter.clone());
    let matching: Vec<_> = request.conditions.iter().map(scan).collect();
    let key_in = |key: &Key, column: &Column| (key.0.clone(), key.1, column.family.clone(), column.qualifier.to_vec());
    let mut records: Vec<Record> = Vec::new();
    for (key, value) in &cells {
        let is_named = request.columns.iter().any(|column| key_in(key, column) == *key);
        let holds = request.conditions.iter().zip(&matching).all(|(condition, matching)| {
            let key = condition.column.as_ref().map_or(key.clone(), |c| key_in(key, c));
            matching.contains_key(&key)
        });
        if !holds || !(is_named || request.families.contains(&key.2)) {
            continue;
        }
        let (row, timestamp) = (Some(key.0.clone()), Some(key.1.to_be_bytes().to_vec()));
        let mut record = vec![row];
        if request.form == Form::Wide {
            record.push(timestamp);
            record.extend(request.columns.iter().map(|c| cells.get(&key_in(key, c)).cloned()));
        } else {
            let (family, qualifier) = (key.2.clone().into_bytes(), escape(&key.3).into_bytes());
            record.extend([Some(family), Some(qualifier), timestamp]);
            record.extend(VALUE_FIELDS.map(|(_, field)| (field == type_of(key)).then(|| value.clone())));
        }
        records.push(record);
    }
    records.dedup();
    records
}

fn stored(array: &dyn Array, at: usize) -> Option<Vec<u8>> {
    array.is_valid(at).then(|| match array.data_type() {
        DataType::Float64 => array.as_primitive::<Float64Type>().value(at).to_be_bytes().to_vec(),
        DataType::Int64 => array.as_primitive::<Int64Type>().value(at).to_be_bytes().to_vec(),
        DataType::Boolean => vec![u8::from(array.as_boolean().value(at))],
        DataType::Utf8 => array.as_string::<i32>().value(at).as_bytes().to_vec(),
        DataType::Binary => array.as_binary::<i32>().value(at).to_vec(),
        _ => (array.as_primitive::<TimestampMicrosecondType>().value(at).to_be_bytes()).to_vec(),
    })
}

fn records(batches: &[Batch]) -> Vec<Record> {
    let record = |batch: &RecordBatch, at: usize| -> Record {
        batch.columns().iter().map(|array| stored(array.as_ref(), at)).collect()
    };
    let mut records = Vec::new();
    for batch in batches {
        records.extend((0..batch.records.num_rows()).map(|at| record(&batch.records, at)));
    }
    records
}

fn check(store: &Store, request: &Request, ranges: &[RowRange], limits: Limits, resume_at: usize) {
    let selection = store.select(request.clone());
    let scan = |start: Position| {
        let mut batches = Vec::new();
        let scanned = store.scan(&selection, ranges, start, limits, |_, page| {
            batches.extend(page.batches)
        });
        scanned.expect("a valid scan");
        batches
    };
    let assert_equal = |what: &str, actual: Vec<Record>, expected: &[Record]| {
        let differs = (0..actual.len().max(expected.len())).find(|at| actual.get(*at) != expected.get(*at));
        let difference = differs.map(|at| (at, actual.get(at), expected.get(at)));
        assert_eq!(difference, None, "{what} of {request:?} with {limits:?}");
    };
    let (batches, expected) = (scan(Position::row_start(b"")), expected(store, ranges, request));
    assert_equal("the scan", records(&batches), &expected);
    if !batches.is_empty() {
        let received = &batches[..=resume_at % batches.len()];
        let count: usize = received.iter().map(|batch| batch.records.num_rows()).sum();
        let rest = scan(received[received.len() - 1].next.clone());
        assert_equal("the resumed scan", records(&rest), &expected[count..]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(48) })]

    #[test]
    fn a_columnar_scan_equals_the_cell_scan(
        steps in vec(any_step(), 1..30),
        scans in vec((any_request(), any_ranges(), any_limits(), 0..10_000usize), 1..12),
    ) {
        let store = Store::new(families());
        for (sequence, step) in steps.iter().enumerate() {
            apply(&store, sequence, step);
        }
        for (request, ranges, limits, resume_at) in &scans {
            check(&store, request, ranges, *limits, *resume_at);
        }
    }
}
