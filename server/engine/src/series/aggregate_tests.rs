//! Tests that an aggregate does not depend on how its cells are stored (INV-71).

use super::aggregate::{BlockAggregator, BlockError, Target};
use super::cursor::{MapRowFamilies, Tier};
use super::iterator::SeriesIterator;
use super::record_key::push_record_key;
use super::row_family::BufferLimits;
use super::*;
use crate::api::CellCursor;
use crate::read::plan::Plan;
use crate::read::scanner::Scanner;
use proptest::prelude::*;
use std::collections::BTreeMap;
use tidemark_base::aggregate::{
    Accumulator, AggregateSpec, Aggregates, Buckets, Decoding, Interval, Number, PassResult, Sum, Window,
};
use tidemark_base::read::{CompareOp, QualifierFilter, ReadSpec, ValueFilter};
use tidemark_base::{
    ColumnTypes, CommitTs, FamilySettings, Hlc, ReadFilter, RegionId, TableSchema, TimestampRange, ValueType,
};

const POINTS: i64 = 300;

/// A point with the columns `a` and, unless it is sparse, `b`.
#[derive(Clone, Copy, Debug)]
struct Reading {
    timestamp: i64,
    hlc: u64,
    number: i64,
    sparse: bool,
}

impl Reading {
    fn cells(&self, value_type: ValueType) -> Vec<(&'static [u8], [u8; 8])> {
        let stored = |number: i64| match value_type {
            ValueType::Int64 => number.to_be_bytes(),
            _ => (number as f64 / 10.0).to_be_bytes(),
        };
        let cells = [(&b"a"[..], stored(self.number)), (&b"b"[..], stored(-self.number))];
        cells[..2 - usize::from(self.sparse)].to_vec()
    }

    fn encode(&self, value_type: ValueType) -> Vec<u8> {
        let commit_ts = CommitTs {
            hlc: Hlc(self.hlc),
            ..CommitTs::MIN
        };
        let mut point = PointBuilder::new(self.timestamp, commit_ts);
        self.cells(value_type)
            .iter()
            .for_each(|(q, value)| point.push(q, value));
        point.finish()
    }
}

/// Readings at even timestamps, with enough noise to get a summary.
fn regular(seed: i64) -> Vec<Reading> {
    let reading = |i: i64| Reading {
        timestamp: 2 * i,
        hlc: 1_000,
        number: 100 + (i * i * 7_919 + seed * i) % 499,
        sparse: false,
    };
    (0..POINTS).map(reading).collect()
}

fn block(readings: &[Reading], value_type: ValueType) -> Vec<u8> {
    let points: Vec<Vec<u8>> = readings.iter().map(|reading| reading.encode(value_type)).collect();
    Merger::new().merge(points.iter().map(|point| &point[..])).unwrap()
}

struct Query {
    schema: TableSchema,
    filter: ReadFilter,
    bucket_micros: i64,
}

impl Query {
    fn new(value_type: ValueType, filter: ReadFilter, bucket_micros: i64) -> Query {
        let mut schema = TableSchema::new(RegionId(1));
        schema.families.push(FamilySettings::new("m", 0));
        schema.families[0].types = ColumnTypes::all(value_type);
        Query {
            schema,
            filter,
            bucket_micros,
        }
    }

    fn run(&self, add: impl FnOnce(&mut Target<'_>) -> Result<(), BlockError>) -> Result<PassResult, BlockError> {
        let spec = AggregateSpec {
            buckets: Buckets::new(Interval::Micros(self.bucket_micros), None).ok(),
            ..AggregateSpec::default()
        };
        let mut out = Aggregates::new(spec, &self.schema, Window::default());
        add(&mut Target {
            row: b"r",
            family: &self.schema.families[0],
            timestamps: self.filter.timestamps,
            plan: &Plan::new(&self.filter, Some(&self.schema)).unwrap(),
            out: &mut out,
        })?;
        let mut result = out.finish();
        // How a sum is divided between its value and its error depends on the order of the additions.
        for (_, stats) in &mut result.groups {
            stats.sum = stats.sum.map(|sum| Sum::from_parts(sum.parts().0, sum.parts().1));
        }
        Ok(result)
    }

    fn of_parts(&self, parts: &[Vec<u8>]) -> Result<PassResult, BlockError> {
        self.run(|target| BlockAggregator::default().add(parts.iter().map(|part| &part[..]), target))
    }

    fn of_cells(&self, mut readings: Vec<Reading>) -> PassResult {
        readings.sort_by_key(|reading| reading.hlc);
        let value_type = self.schema.families[0].types.default;
        let mut winners = BTreeMap::new();
        for reading in readings.iter().filter(|r| self.filter.timestamps.contains(r.timestamp)) {
            let cells = reading.cells(value_type).into_iter();
            winners.extend(cells.map(|(qualifier, value)| ((qualifier, reading.timestamp), value)));
        }
        let result = self.run(|target| {
            for ((qualifier, timestamp), value) in winners {
                let selected = qualifier == b"a" || self.filter.qualifier == QualifierFilter::Any;
                if selected && target.plan.values.matches(target.family, qualifier, &value).unwrap() {
                    Accumulator::add(target.out, b"r", target.family.id, qualifier, timestamp, &value);
                }
            }
            Ok(())
        });
        result.unwrap()
    }
}

fn any_filter() -> impl Strategy<Value = ReadFilter> {
    use CompareOp::{Equal, Greater, GreaterOrEqual, Less, NotEqual};
    let op = prop::sample::select(vec![Equal, NotEqual, Less, Greater, GreaterOrEqual]);
    let operand = prop_oneof![
        (-700i64..700).prop_map(Number::from),
        prop::sample::select(vec![0.0, 10.0, 30.5, 100.0, f64::NAN]).prop_map(Number::Float),
    ];
    let value = prop::collection::vec((op, operand), 0..3);
    let timestamps = prop::option::of((-9..2 * POINTS, 0..2 * POINTS));
    (value, timestamps, any::<bool>()).prop_map(|(value, timestamps, only_a)| ReadFilter {
        value: match value[..] {
            [(op, operand)] => ValueFilter::Number(op, operand),
            [first, second] => ValueFilter::Both([first, second]),
            _ => ValueFilter::Any,
        },
        timestamps: timestamps.map_or(TimestampRange::ALL, |(from, n)| TimestampRange { from, to: from + n }),
        qualifier: if only_a {
            QualifierFilter::Exact(vec!["a".into()])
        } else {
            QualifierFilter::Any
        },
        ..ReadFilter::default()
    })
}

proptest! {
    /// Late readings at odd timestamps fall between the others. At even ones they overwrite or are overwritten.
    #[test]
    fn summaries_columns_and_raw_points_agree_with_the_cells(
        seed in 0i64..1_000,
        late in prop::collection::vec((0..2 * POINTS, any::<bool>(), -900i64..900, any::<bool>()), 0..4),
        (pack_late, repeat_main) in (any::<bool>(), prop::bool::weighted(0.1)),
        value_type in prop::sample::select(vec![ValueType::Float64, ValueType::Int64]),
        filter in any_filter(),
        bucket_micros in prop::sample::select(vec![7, 400, 1_000, 1_000]),
    ) {
        let late = (1..).zip(late).map(|(n, (timestamp, wins, number, sparse))| {
            Reading { timestamp, hlc: n + 1_000 * u64::from(wins), number, sparse }
        });
        let (main, late): (_, Vec<Reading>) = (regular(seed), late.collect());
        let mut parts = vec![block(&main, value_type); 1 + usize::from(repeat_main)];
        if pack_late {
parts.push(block(&late, value_type))
} else {
parts.extend(late.iter().map(|reading| reading.encode(value_type)))
}
        let query = Query::new(value_type, filter, bucket_micros);
        prop_assert_eq!(query.of_parts(&parts).unwrap(), query.of_cells([main, late].concat()));
    }
}

#[test]
fn only_long_columns_have_a_summary() {
    for (value_type, decoding, min) in [
        (ValueType::Float64, Decoding::Float, Number::Float(10.0)),
        (ValueType::Int64, Decoding::Integer, Number::Integer(100)),
    ] {
        let summary = |points: usize, decoding| {
            let block = block(&regular(1)[..points], value_type);
            let (mut timestamps, mut summary) = (Vec::new(), None);
            let read = for_each_segment(&block, |segment| {
                segment.timestamps(&mut timestamps)?;
                summary = segment.columns()[0].summary(decoding, &timestamps)?;
                Ok(())
            });
            read.map(|()| summary).unwrap()
        };
        let long = summary(300, decoding).unwrap();
        assert_eq!(
            (long.count, long.min, long.first, long.last.0),
            (300, min, (0, min), 598)
        );
        assert_eq!((summary(60, decoding), summary(300, Decoding::Decimal)), (None, None));
    }
}

#[test]
fn two_values_with_one_commit_timestamp_are_an_error() {
    let main = regular(1);
    let other = Reading { number: 7, ..main[5] }.encode(ValueType::Int64);
    let query = Query::new(ValueType::Int64, ReadFilter::default(), 1_000);
    let result = query.of_parts(&[block(&main, ValueType::Int64), other]);
    assert!(matches!(result, Err(BlockError::Conflict(_))), "{result:?}");
}

/// Scans five time blocks for values above 100. Only the oldest has one, and a raw point adds one to the second.
#[test]
fn a_scan_skips_the_time_blocks_that_their_summaries_rule_out() {
    const LENGTH: i64 = 2 * POINTS;
    let filter = ReadFilter {
        value: ValueFilter::Number(CompareOp::Greater, Number::Integer(100)),
        ..ReadFilter::default()
    };
    let Query { schema, filter, .. } = Query::new(ValueType::Float64, filter, 1);
    let (mut row_families, mut key) = (MapRowFamilies::default(), Vec::new());
    for start in (0..5).map(|n| n * LENGTH) {
        let mut readings = regular(1);
        readings.iter_mut().for_each(|reading| reading.timestamp += start);
        readings[9].number = if start == 0 { 2_000 } else { 500 };
        push_record_key(&mut key, b"r", schema.families[0].id, start);
        row_families.insert(Tier::Sealed, &key, block(&readings, ValueType::Float64));
        if start == LENGTH {
            (readings[0].timestamp, readings[0].number) = (start + 1, 2_000);
            row_families.insert(Tier::Head, &key, readings[0].encode(ValueType::Float64));
        }
    }
    // The matching timestamps, each with the number of cells that the scanner has examined by then.
    let scan = |latest| {
        let spec = ReadSpec {
            filter: ReadFilter {
                latest,
                ..filter.clone()
            },
            ..ReadSpec::default()
        };
        let iter = SeriesIterator::new(row_families.clone(), BufferLimits::DEFAULT);
        let mut scanner = Scanner::new(iter, &spec, Some(&schema), Default::default(), 0).unwrap();
        let mut found = Vec::new();
        while scanner.advance().unwrap() {
            found.push((scanner.cell().timestamp, scanner.column_versions()));
        }
        found
    };
    assert_eq!(scan(None), [(LENGTH + 1, 600), (18, 892)]);
    assert_eq!(scan(Some(1_300)), [(LENGTH + 1, 1_200)]);
}
