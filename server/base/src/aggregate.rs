//! Server-side aggregation: count, sum, minimum and maximum of numeric cells, grouped by column and time bucket.
//!
//! ```text
//! cells (row, family, qualifier, timestamp, value)   ->   groups ([row,] family, qualifier, bucket) -> Stats
//! bucket = the timestamp rounded down to a multiple of the bucket length; 0 if no length is given
//! ```
//! Partial results merge by adding their [`Stats`], so each tablet aggregates its own cells. Sums are floating point: a
//! different order of the same cells may change the last bits.

use crate::Reason;
use crate::error::{Error, Result};
use crate::ids::FamilyId;
use crate::limits;
use bytes::Bytes;
use std::collections::BTreeMap;

/// How a cell value is decoded as a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum NumberForm {
    /// An IEEE 754 double, eight bytes, big endian.
    #[default]
    Float,
    /// A signed integer, eight bytes, big endian, as written by increments. Rounded beyond 2^53.
    Integer,
    /// Text: `-21.5`, `1e3`.
    Text,
}

impl NumberForm {
    /// Decodes `value`. Returns `None` if it is not a number in this form, or is NaN.
    pub fn number(self, value: &[u8]) -> Option<f64> {
        let eight = || <[u8; 8]>::try_from(value).ok();
        let number = match self {
            NumberForm::Float => f64::from_be_bytes(eight()?),
            NumberForm::Integer => i64::from_be_bytes(eight()?) as f64,
            // Reject `inf` and `1e999`: a single infinity would swallow the whole sum.
            NumberForm::Text => {
                let number = std::str::from_utf8(value).ok()?.trim().parse::<f64>().ok()?;
                Some(number).filter(|number| number.is_finite())?
            }
        };
        (!number.is_nan()).then_some(number)
    }
}

/// The parameters of an aggregation, in addition to the read that selects its cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct AggregateSpec {
    /// How values are decoded.
    pub form: NumberForm,
    /// Bucket length in microseconds, at least 1. `None` puts all timestamps in one bucket.
    pub bucket_micros: Option<i64>,
    /// Whether to group by row as well as by column.
    pub by_row: bool,
}

impl AggregateSpec {
    /// The start of the bucket that contains `timestamp`.
    pub fn bucket(&self, timestamp: i64) -> i64 {
        match self.bucket_micros {
            Some(length) => timestamp.saturating_sub(timestamp.rem_euclid(length.max(1))),
            None => 0,
        }
    }
}

/// The statistics of one group.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Stats {
    /// Number of numeric cells.
    pub count: u64,
    /// Their sum. The order of addition is unspecified, so the last bits may differ between calls.
    pub sum: f64,
    /// The minimum; positive infinity while `count` is 0.
    pub min: f64,
    /// The maximum; negative infinity while `count` is 0.
    pub max: f64,
    /// Number of non-numeric cells.
    pub others: u64,
}

impl Default for Stats {
    fn default() -> Stats {
        Stats {
            count: 0,
            sum: 0.0,
            min: f64::INFINITY,
            max: f64::NEG_INFINITY,
            others: 0,
        }
    }
}

impl Stats {
    /// Adds one value; `None` counts as non-numeric.
    #[inline]
    pub fn add(&mut self, number: Option<f64>) {
        match number {
            Some(number) => {
                self.count += 1;
                self.sum += number;
                self.min = self.min.min(number);
                self.max = self.max.max(number);
            }
            None => self.others += 1,
        }
    }

    /// Adds a slice of numbers; NaN counts as non-numeric.
    pub fn add_all(&mut self, numbers: &[f64]) {
        // Four independent accumulators let the CPU pipeline the additions.
        let mut lanes = [Stats::default(); 4];
        let chunks = numbers.chunks_exact(4);
        let rest = chunks.remainder();
        for chunk in chunks {
            for (lane, number) in lanes.iter_mut().zip(chunk) {
                let nan = number.is_nan();
                lane.others += u64::from(nan);
                lane.sum += if nan { 0.0 } else { *number };
                // `min` and `max` both ignore NaN.
                lane.min = lane.min.min(*number);
                lane.max = lane.max.max(*number);
            }
        }
        for lane in &mut lanes {
            lane.count = (numbers.len() / 4) as u64 - lane.others;
        }
        lanes.iter().for_each(|lane| self.merge(lane));
        rest.iter()
            .for_each(|number| self.add((!number.is_nan()).then_some(*number)));
    }

    /// Merges a partial result for the same group.
    pub fn merge(&mut self, other: &Stats) {
        self.count += other.count;
        self.sum += other.sum;
        self.min = self.min.min(other.min);
        self.max = self.max.max(other.max);
        self.others += other.others;
    }

    /// The mean, or `None` if there are no numeric cells.
    pub fn mean(&self) -> Option<f64> {
        (self.count > 0).then(|| self.sum / self.count as f64)
    }
}

/// One column's groups, by bucket.
type Buckets = BTreeMap<i64, Stats>;

/// The row and column of a group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupKey {
    /// Row; empty unless grouped by row.
    pub row: Bytes,
    /// Family.
    pub family: FamilyId,
    /// Qualifier.
    pub qualifier: Bytes,
}

/// Accumulates the groups of an aggregation, at most [`limits::AGGREGATE_GROUPS_MAX`].
#[derive(Debug, Default)]
pub struct Aggregates {
    spec: AggregateSpec,
    columns: BTreeMap<GroupKey, Buckets>,
    groups: usize,
    open: Option<OpenGroup>,
}

/// The most recently used group, cached because consecutive cells usually share it. The group already has an entry in
/// `columns`; `stats` is merged into that entry when another group is opened.
#[derive(Debug)]
struct OpenGroup {
    key: GroupKey,
    bucket: i64,
    stats: Stats,
}

impl Aggregates {
    /// Creates an empty accumulator.
    pub fn new(spec: AggregateSpec) -> Aggregates {
        Aggregates {
            spec,
            ..Aggregates::default()
        }
    }

    /// The parameters of the aggregation.
    pub fn spec(&self) -> &AggregateSpec {
        &self.spec
    }

    /// Adds a cell.
    pub fn add(&mut self, row: &[u8], family: FamilyId, qualifier: &[u8], timestamp: i64, value: &[u8]) -> Result<()> {
        let number = self.spec.form.number(value);
        let bucket = self.spec.bucket(timestamp);
        self.group(row, family, qualifier, bucket)?.add(number);
        Ok(())
    }

    /// Adds the values of one column. The slices have equal length and may be in any timestamp order. NaN counts as
    /// non-numeric.
    pub fn add_column(
        &mut self,
        row: &[u8],
        family: FamilyId,
        qualifier: &[u8],
        timestamps: &[i64],
        numbers: &[f64],
    ) -> Result<()> {
        debug_assert_eq!(timestamps.len(), numbers.len());
        let mut from = 0;
        while from < timestamps.len() {
            let bucket = self.spec.bucket(timestamps[from]);
            let run = match self.spec.bucket_micros {
                None => timestamps.len(),
                Some(length) => {
                    let end = bucket.saturating_add(length.max(1));
                    let inside = |timestamp: &i64| (bucket..end).contains(timestamp);
                    let beyond = timestamps[from..].iter().position(|timestamp| !inside(timestamp));
                    beyond.map_or(timestamps.len(), |beyond| from + beyond)
                }
            };
            self.group(row, family, qualifier, bucket)?.add_all(&numbers[from..run]);
            from = run;
        }
        Ok(())
    }

    /// Merges a partial result into one group. Fails if that would exceed the group limit.
    pub fn add_stats(
        &mut self,
        row: &[u8],
        family: FamilyId,
        qualifier: &[u8],
        bucket: i64,
        stats: &Stats,
    ) -> Result<()> {
        self.group(row, family, qualifier, bucket)?.merge(stats);
        Ok(())
    }

    /// Makes the given group the open one, creating it if necessary.
    fn group(&mut self, row: &[u8], family: FamilyId, qualifier: &[u8], bucket: i64) -> Result<&mut Stats> {
        let row = if self.spec.by_row { row } else { &[] };
        let same = |open: &OpenGroup| {
            open.bucket == bucket && open.key.family == family && open.key.qualifier == qualifier && open.key.row == row
        };
        if !self.open.as_ref().is_some_and(same) {
            self.close();
            let key = GroupKey {
                row: Bytes::copy_from_slice(row),
                family,
                qualifier: Bytes::copy_from_slice(qualifier),
            };
            let known = self
                .columns
                .get(&key)
                .is_some_and(|buckets| buckets.contains_key(&bucket));
            if !known && self.groups == limits::AGGREGATE_GROUPS_MAX {
                return Err(too_many_groups());
            }
            self.groups += usize::from(!known);
            self.columns.entry(key.clone()).or_default().entry(bucket).or_default();
            let stats = Stats::default();
            self.open = Some(OpenGroup { key, bucket, stats });
        }
        match &mut self.open {
            Some(open) => Ok(&mut open.stats),
            None => Err(Error::internal("no aggregation group is open")),
        }
    }

    fn close(&mut self) {
        if let Some(OpenGroup { key, bucket, stats }) = self.open.take() {
            self.columns
                .entry(key)
                .or_default()
                .entry(bucket)
                .or_default()
                .merge(&stats);
        }
    }

    /// The groups in order of row, family, qualifier, bucket.
    pub fn groups(&mut self) -> impl Iterator<Item = (&GroupKey, i64, &Stats)> {
        self.close();
        let of = |(key, buckets)| std::iter::zip(std::iter::repeat(key), buckets);
        let all = self.columns.iter().flat_map(of);
        all.map(|(key, (bucket, stats)): (&GroupKey, (&i64, &Stats))| (key, *bucket, stats))
    }
}

fn too_many_groups() -> Error {
    let max = limits::AGGREGATE_GROUPS_MAX;
    Error::invalid(
        Reason::GroupsTooMany,
        format!("the result would have more than {max} groups"),
    )
    .action("use longer buckets, a shorter time range or fewer rows, or do not group by row")
}

#[cfg(test)]
mod tests {
    use super::*;

    const F: FamilyId = FamilyId(7);

    fn spec(bucket_micros: Option<i64>, by_row: bool) -> AggregateSpec {
        AggregateSpec {
            form: NumberForm::Float,
            bucket_micros,
            by_row,
        }
    }

    fn listed(all: &mut Aggregates) -> Vec<(String, i64, u64, f64)> {
        let name = |key: &GroupKey| String::from_utf8([&key.row[..], b"/", &key.qualifier[..]].concat()).unwrap();
        all.groups()
            .map(|(key, at, stats)| (name(key), at, stats.count, stats.sum))
            .collect()
    }

    #[test]
    fn infinite_text_values_are_not_numbers() {
        for text in ["inf", "-Infinity", "1e999"] {
            assert_eq!(NumberForm::Text.number(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn values_are_numbers_in_one_form() {
        assert_eq!(NumberForm::Float.number(&1.5f64.to_be_bytes()), Some(1.5));
        assert_eq!(NumberForm::Integer.number(&(-3i64).to_be_bytes()), Some(-3.0));
        assert_eq!(NumberForm::Text.number(b" -2.5e1 "), Some(-25.0));
        for none in [NumberForm::Float.number(b"1.5"), NumberForm::Text.number(b"on")] {
            assert_eq!(none, None);
        }
        assert_eq!(NumberForm::Float.number(&f64::NAN.to_be_bytes()), None);
    }

    #[test]
    fn adding_columns_equals_adding_cells() {
        let timestamps: Vec<i64> = (-7..30).collect();
        let numbers: Vec<f64> = timestamps
            .iter()
            .map(|v| if v % 5 == 0 { f64::NAN } else { *v as f64 / 2.0 })
            .collect();
        for bucket in [None, Some(1), Some(10), Some(1_000)] {
            let (mut cells, mut columns) = (
                Aggregates::new(spec(bucket, false)),
                Aggregates::new(spec(bucket, false)),
            );
            columns.add_column(b"r", F, b"q", &timestamps, &numbers).unwrap();
            for (timestamp, number) in timestamps.iter().zip(&numbers) {
                cells.add(b"r", F, b"q", *timestamp, &number.to_be_bytes()).unwrap();
            }
            let (cells, columns): (Vec<_>, Vec<_>) = (cells.groups().collect(), columns.groups().collect());
            assert_eq!(cells, columns, "{bucket:?}");
        }
    }

    #[test]
    fn groups_are_by_column_bucket_and_optionally_row() {
        for (by_row, expected) in [
            (false, vec![("/a", 0, 2, 3.0), ("/a", 10, 1, 4.0), ("/b", -10, 1, 8.0)]),
            (
                true,
                vec![
                    ("r/a", 0, 1, 1.0),
                    ("s/a", 0, 1, 2.0),
                    ("s/a", 10, 1, 4.0),
                    ("s/b", -10, 1, 8.0),
                ],
            ),
        ] {
            let mut all = Aggregates::new(spec(Some(10), by_row));
            for (row, qualifier, timestamp, number) in [
                ("r", "a", 1, 1f64),
                ("s", "a", 9, 2.0),
                ("s", "a", 10, 4.0),
                ("s", "b", -1, 8.0),
            ] {
                let (row, qualifier) = (row.as_bytes(), qualifier.as_bytes());
                all.add(row, F, qualifier, timestamp, &number.to_be_bytes()).unwrap();
            }
            let expected: Vec<_> = expected
                .iter()
                .map(|(n, b, c, s)| ((*n).to_owned(), *b, *c, *s))
                .collect();
            assert_eq!(listed(&mut all), expected);
        }
    }

    #[test]
    fn groups_are_bounded() {
        let mut all = Aggregates::new(spec(Some(1), false));
        for timestamp in 0..limits::AGGREGATE_GROUPS_MAX as i64 {
            all.add(b"r", F, b"q", timestamp, b"").unwrap();
        }
        all.add(b"r", F, b"q", 0, b"").unwrap();
        let rejected = all.add(b"r", F, b"q", -1, b"").unwrap_err();
        assert_eq!(rejected.reason(), Reason::GroupsTooMany);
    }
}
