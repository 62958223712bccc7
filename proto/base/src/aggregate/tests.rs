//! Tests of exactness, and that neither decoding by column nor splitting into tablets and passes changes a result.

use super::*;
use crate::{ColumnTypes, FamilySettings, ReadFilter, RegionId, TableSchema, ValueType};
use bytes::Bytes;
use proptest::prelude::*;

fn schema(value_type: ValueType) -> TableSchema {
    let mut schema = TableSchema::new(RegionId(1));
    schema.families.push(FamilySettings::new("m", 0));
    schema.families[0].types = ColumnTypes::all(value_type);
    schema
}

fn spec(bucket_micros: Option<i64>, by_row: bool) -> AggregateSpec {
    AggregateSpec {
        buckets: bucket_micros.map(|length| Buckets::new(Interval::Micros(length), None).unwrap()),
        by_row,
        ..AggregateSpec::default()
    }
}

/// The statistics of one column whose timestamps are 0, 1, 2 and so on.
fn stats_of<V: AsRef<[u8]>>(value_type: ValueType, values: impl IntoIterator<Item = V>) -> Stats {
    let schema = schema(value_type);
    let mut all = Aggregates::new(AggregateSpec::default(), &schema, Window::default());
    for (timestamp, value) in (0..).zip(values) {
        all.add(b"r", schema.families[0].id, b"q", timestamp, value.as_ref());
    }
    all.finish().groups.remove(0).1
}

fn floats(values: &[f64]) -> Stats {
    stats_of(ValueType::Float64, values.iter().map(|value| value.to_be_bytes()))
}

fn sum(stats: &Stats) -> String {
    stats.sum.unwrap().value().to_string()
}

#[test]
fn integers_are_exact_beyond_64_bits() {
    let typed = stats_of(
        ValueType::Int64,
        [i64::MAX, i64::MAX, i64::MAX - 1].map(i64::to_be_bytes),
    );
    assert_eq!(sum(&typed), "27670116110564327420");
    assert_eq!(typed.min, Some(Number::Integer(i128::from(i64::MAX) - 1)));
    let text = stats_of(ValueType::Bytes, ["18446744073709551615", " 2 ", "on", "inf", "1e999"]);
    assert_eq!((sum(&text).as_str(), text.non_numeric), ("18446744073709551617", 3));
    let mixed = stats_of(
        ValueType::Bytes,
        ["9007199254740993", "9007199254740992.0", "-9007199254740992"],
    );
    assert_eq!(mixed.max, Some(Number::Integer(9_007_199_254_740_993)));
}

#[test]
fn float_sums_are_compensated_across_partial_results() {
    assert_eq!(sum(&floats(&[0.1; 10])), "1.0");
    let mut part = floats(&[1e16, 1.0]);
    let (value, error) = part.sum.unwrap().parts();
    part.sum = Some(Sum::from_parts(value, error));
    part.merge(&floats(&[-1e16]));
    assert_eq!(sum(&part), "1.0");
}

#[test]
fn nan_is_counted_and_infinities_are_kept() {
    let stats = floats(&[2.5, f64::INFINITY, f64::NAN]);
    assert_eq!((stats.count, stats.nan, sum(&stats).as_str()), (2, 1, "Infinity"));
    assert_eq!(stats.last.unwrap().timestamp, 1);
    assert_eq!(sum(&floats(&[f64::INFINITY, f64::NEG_INFINITY])), "NaN");
    assert_eq!(floats(&[f64::NAN]).mean(), None);
}

#[test]
fn booleans_count_as_numbers_and_strings_do_not() {
    assert_eq!(stats_of(ValueType::Bool, [[1], [0], [1], [1]]).mean(), Some(0.75));
    let strings = stats_of(ValueType::String, ["7", "on"]);
    assert_eq!((strings.count, strings.sum, strings.min), (2, None, None));
    assert_eq!(strings.last.unwrap().value, SampleValue::String("on".into()));
}

#[test]
fn changing_catalog_equals_adding_cells() {
    let timestamps: Vec<i64> = (-7..130).collect();
    let float = |n: &i64| {
        if n % 5 == 0 && *n < 30 {
            f64::NAN
        } else {
            *n as f64 / 2.0
        }
    };
    let numbers: Vec<f64> = timestamps.iter().map(float).collect();
    let float_bytes: Vec<_> = numbers.iter().map(|n| n.to_be_bytes()).collect();
    let integer_bytes: Vec<_> = timestamps.iter().map(|n| n.to_be_bytes()).collect();
    for (value_type, values, stored) in [
        (ValueType::Float64, Values::Floats(&numbers), float_bytes),
        (ValueType::Int64, Values::Integers(&timestamps), integer_bytes),
    ] {
        let schema = schema(value_type);
        let family = schema.families[0].id;
        for bucket in [None, Some(1), Some(10), Some(35), Some(1_000)] {
            let new = || Aggregates::new(spec(bucket, false), &schema, Window::default());
            let (mut cells, mut columns) = (new(), new());
            columns.select(b"r", family, b"q");
            columns.add_decoded(&timestamps, values);
            for (timestamp, value) in timestamps.iter().zip(&stored).rev() {
                cells.add(b"r", family, b"q", *timestamp, value);
            }
            assert_eq!(cells.finish(), columns.finish(), "{bucket:?}");
        }
    }
}

#[test]
fn a_summary_is_accepted_only_within_one_bucket() {
    let (schema, [two, five]) = (schema(ValueType::Int64), [2, 5].map(Number::Integer));
    let summary = |last| Summary {
        count: 2,
        sum: Sum::from_parts(Number::Integer(7), 0.0),
        min: two,
        max: five,
        first: (10, five),
        last: (last, two),
    };
    let [mut summed, mut cells] = [(); 2].map(|()| Aggregates::new(spec(Some(10), true), &schema, Window::default()));
    summed.select(b"r", schema.families[0].id, b"q");
    assert!(!summed.add_summary(&summary(20)) && summed.add_summary(&summary(19)));
    for (timestamp, value) in [(10, 5i64), (19, 2)] {
        cells.add(b"r", schema.families[0].id, b"q", timestamp, &value.to_be_bytes());
    }
    assert_eq!(summed.finish(), cells.finish());
}

/// Row, qualifier, timestamp and value.
type TestCell = (u8, u8, i64, i64);

/// Aggregates as the servers do, with one tablet for every two rows. Also returns the number of cells read.
fn in_passes(cells: &[TestCell], spec: &AggregateSpec, budget: usize) -> (Vec<(GroupKey, Stats)>, usize) {
    let schema = schema(ValueType::Int64);
    let new = |window: &Window| Aggregates::new(spec.clone(), &schema, window.clone()).with_budget(budget);
    let starts = (0..6).map(|tablet| Bytes::from(vec![tablet * 2])).collect();
    let mut passes = Passes::new(spec, Window::default().start, starts, 4);
    let (mut groups, mut read) = (Vec::new(), 0);
    while let Some(window) = passes.window() {
        let mut all = new(window);
        for tablet in (0..6).rev() {
            let (mut part, mut filter) = (new(all.window()), ReadFilter::default());
            part.narrow(&mut filter);
            let rows = part.rows();
            for (row, qualifier, timestamp, value) in cells.iter().filter(|cell| cell.0 / 2 == tablet) {
                let needed = part.needs(&[*row]).is_some_and(|needed| needed.contains(*timestamp));
                let selected = rows.contains(&[*row]) && filter.timestamps.contains(*timestamp);
                read += usize::from(selected);
                if selected && needed {
                    let family = schema.families[0].id;
                    part.add(&[*row], family, &[*qualifier], *timestamp, &value.to_be_bytes());
                }
            }
            all.merge(part.finish());
        }
        let result = all.finish();
        assert!(result.groups.len() <= (budget / groups::GROUP_BYTES).max(1));
        passes.advance(&result);
        groups.extend(result.groups);
    }
    (groups, read)
}

proptest! {
    #[test]
    fn passes_over_tablets_equal_one_unbounded_pass(
        cells in proptest::collection::vec((0u8..12, 0u8..3, -20i64..40, -3i64..3), 0..80),
        bucket in proptest::option::weighted(0.8, 1i64..9),
        by_row in any::<bool>(),
        budget in 0usize..6_000,
    ) {
        let (schema, spec) = (schema(ValueType::Int64), spec(bucket, by_row));
        let mut whole = Aggregates::new(spec.clone(), &schema, Window::default());
        for (row, qualifier, timestamp, value) in &cells {
            whole.add(&[*row], schema.families[0].id, &[*qualifier], *timestamp, &value.to_be_bytes());
        }
        prop_assert_eq!(in_passes(&cells, &spec, budget).0, whole.finish().groups);
    }
}

#[test]
fn a_long_row_is_not_read_once_per_pass() {
    let cells: Vec<TestCell> = (0..3_000).rev().map(|timestamp| (0, 0, timestamp, 1)).collect();
    for by_row in [false, true] {
        let (groups, read) = in_passes(&cells, &spec(Some(1), by_row), 50 * (groups::GROUP_BYTES + 8));
        assert_eq!(groups.len(), cells.len());
        assert!(read <= 5 * cells.len(), "{read}");
    }
}
