//! The statistics of one group, and how values and partial results are added to them.

use crate::value::Number;
use std::cmp::Ordering;

/// A compensated sum of floats: the rounding error of each addition is accumulated separately.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct FloatSum {
    sum: f64,
    error: f64,
}

impl FloatSum {
    /// Knuth's TwoSum, which needs no branch.
    #[inline]
    fn add(&mut self, value: f64) {
        let sum = self.sum + value;
        let added = sum - self.sum;
        self.error += (self.sum - (sum - added)) + (value - added);
        self.sum = sum;
    }

    fn merge(&mut self, other: FloatSum) {
        self.add(other.sum);
        self.error += other.error;
    }
}

/// A sum that is exact for integers and compensated for floats.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sum {
    integers: i128,
    floats: Option<FloatSum>,
}

impl Sum {
    /// The inverse of [`Sum::parts`].
    #[inline]
    pub fn from_parts(value: Number, error: f64) -> Sum {
        let (integers, floats) = match value {
            Number::Integer(integer) => (integer, None),
            Number::Float(sum) => (0, Some(FloatSum { sum, error })),
        };
        Sum { integers, floats }
    }

    /// The sum and its rounding error. The sum is an integer if all values were.
    pub fn parts(&self) -> (Number, f64) {
        let Some(mut floats) = self.floats else {
            return (Number::Integer(self.integers), 0.0);
        };
        if self.integers != 0 {
            let rounded = self.integers as f64;
            floats.add(rounded);
            floats.add(self.integers.saturating_sub(rounded as i128) as f64);
        }
        // An infinity makes the error NaN.
        if !floats.error.is_finite() {
            return (Number::Float(floats.sum), 0.0);
        }
        let error = std::mem::take(&mut floats.error);
        floats.add(error);
        (Number::Float(floats.sum), floats.error)
    }

    /// The sum.
    pub fn value(&self) -> Number {
        self.parts().0
    }

    #[inline]
    fn add(&mut self, number: Number) {
        match number {
            Number::Integer(integer) => self.integers += integer,
            Number::Float(float) => self.floats.get_or_insert_default().add(float),
        }
    }

    pub(super) fn subtract(mut self, other: &Sum) -> Sum {
        let negate = |floats: FloatSum| FloatSum {
            sum: -floats.sum,
            error: -floats.error,
        };
        self.merge(&Sum {
            integers: other.integers.saturating_neg(),
            floats: other.floats.map(negate),
        });
        self
    }

    #[inline]
    fn merge(&mut self, other: &Sum) {
        self.integers = self.integers.saturating_add(other.integers);
        if let Some(floats) = other.floats {
            self.floats.get_or_insert_default().merge(floats);
        }
    }
}

/// The value of a [`Sample`].
#[derive(Clone, Debug, PartialEq)]
pub enum SampleValue {
    /// A value from a numeric or `bool` column.
    Number(Number),
    /// A value from a `string` column.
    String(String),
}

/// A value with its timestamp.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// The timestamp, in microseconds since the Unix epoch.
    pub timestamp: i64,
    /// The value.
    pub value: SampleValue,
}

impl Sample {
    /// Orders by timestamp. Rows can share a timestamp, so the value breaks ties.
    #[inline]
    pub(super) fn total_cmp(&self, other: &Sample) -> Ordering {
        let by_value = || match (&self.value, &other.value) {
            (SampleValue::Number(a), SampleValue::Number(b)) => a.total_cmp(*b),
            (SampleValue::String(a), SampleValue::String(b)) => a.cmp(b),
            (SampleValue::Number(_), SampleValue::String(_)) => Ordering::Less,
            (SampleValue::String(_), SampleValue::Number(_)) => Ordering::Greater,
        };
        self.timestamp.cmp(&other.timestamp).then_with(by_value)
    }
}

/// The statistics of one or more numbers of one column, none of them NaN.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Summary {
    /// How many numbers there are.
    pub count: u64,
    /// The sum of the numbers.
    pub sum: Sum,
    /// The least.
    pub min: Number,
    /// The greatest.
    pub max: Number,
    /// The oldest, with its timestamp.
    pub first: (i64, Number),
    /// The newest, with its timestamp.
    pub last: (i64, Number),
}

/// The statistics of one group. Its cells number `count + nan + non_numeric`, and all other fields describe only the
/// cells in `count`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Stats {
    /// The number of numbers, including infinities, or of strings.
    pub count: u64,
    /// The number of NaN values.
    pub nan: u64,
    /// The number of untyped values that are not numbers in the requested form, and of values that do not have their
    /// column's type.
    pub non_numeric: u64,
    /// The sum; `None` without numbers.
    pub sum: Option<Sum>,
    /// The minimum; `None` without numbers.
    pub min: Option<Number>,
    /// The maximum; `None` without numbers.
    pub max: Option<Number>,
    /// The oldest value. If several rows have one at that timestamp, the least.
    pub first: Option<Sample>,
    /// The newest value. If several rows have one at that timestamp, the greatest.
    pub last: Option<Sample>,
}

impl Stats {
    /// The mean; `None` without numbers.
    pub fn mean(&self) -> Option<f64> {
        Some(self.sum?.value().to_f64() / self.count as f64)
    }

    /// Merges a partial result for the same group.
    pub fn merge(&mut self, other: &Stats) {
        self.count += other.count;
        self.nan += other.nan;
        self.non_numeric += other.non_numeric;
        if let Some(sum) = &other.sum {
            self.sum.get_or_insert_default().merge(sum);
        }
        if let Some(min) = other.min {
            self.update_min(min);
        }
        if let Some(max) = other.max {
            self.update_max(max);
        }
        if let Some(first) = &other.first {
            self.update_first(first);
        }
        if let Some(last) = &other.last {
            self.update_last(last);
        }
    }

    /// The size of the strings that the statistics hold.
    #[inline]
    pub(super) fn string_bytes(&self) -> usize {
        let bytes = |sample: &Sample| match &sample.value {
            SampleValue::String(text) => text.len(),
            SampleValue::Number(_) => 0,
        };
        self.first.iter().chain(&self.last).map(bytes).sum()
    }

    /// Adds one value; `None` is not a number.
    #[inline]
    pub(super) fn add_number(&mut self, timestamp: i64, number: Option<Number>) {
        match number {
            None => self.non_numeric += 1,
            Some(Number::Float(float)) if float.is_nan() => self.nan += 1,
            Some(number) => {
                self.count += 1;
                self.sum.get_or_insert_default().add(number);
                self.update_min(number);
                self.update_max(number);
                let value = SampleValue::Number(number);
                let sample = Sample { timestamp, value };
                self.update_first(&sample);
                self.update_last(&sample);
            }
        }
    }

    pub(super) fn add_string(&mut self, timestamp: i64, text: &[u8]) {
        self.count += 1;
        let value = SampleValue::String(String::from_utf8_lossy(text).into_owned());
        let sample = Sample { timestamp, value };
        self.update_first(&sample);
        self.update_last(&sample);
    }

    /// Adds at least one float. The timestamps strictly increase.
    pub(super) fn add_floats(&mut self, timestamps: &[i64], floats: &[f64]) {
        debug_assert!(!floats.is_empty() && floats.len() == timestamps.len());
        let (sum, min, max) = fold_floats(floats);
        // NaN and infinities are rare, so they are detected in the sum instead of in the loop.
        if !sum.sum.is_finite() {
            for (timestamp, float) in timestamps.iter().zip(floats) {
                self.add_number(*timestamp, Some(Number::Float(*float)));
            }
            return;
        }
        // Of many rows, nearly all change only the count and the sum.
        if self.encloses(min, max, timestamps) {
            self.count += floats.len() as u64;
            self.sum
                .get_or_insert_default()
                .floats
                .get_or_insert_default()
                .merge(sum);
            return;
        }
        let end = |at: usize| (timestamps[at], Number::Float(floats[at]));
        self.add_summary(&Summary {
            count: floats.len() as u64,
            sum: Sum::from_parts(Number::Float(sum.sum), sum.error),
            min: Number::Float(min),
            max: Number::Float(max),
            first: end(0),
            last: end(floats.len() - 1),
        });
    }

    /// Adds at least one float. The timestamps are in any order, and may repeat.
    pub(super) fn add_unordered_floats(&mut self, timestamps: &[i64], floats: &[f64]) {
        let (sum, min, max) = fold_floats(floats);
        let samples = timestamps.iter().copied().zip(floats.iter().copied());
        if !sum.sum.is_finite() {
            samples.for_each(|(timestamp, float)| self.add_number(timestamp, Some(Number::Float(float))));
            return;
        }
        let order = |a: &(i64, f64), b: &(i64, f64)| a.0.cmp(&b.0).then_with(|| a.1.total_cmp(&b.1));
        let (Some(first), Some(last)) = (samples.clone().min_by(order), samples.max_by(order)) else {
            return;
        };
        self.add_summary(&Summary {
            count: floats.len() as u64,
            sum: Sum::from_parts(Number::Float(sum.sum), sum.error),
            min: Number::Float(min),
            max: Number::Float(max),
            first: (first.0, Number::Float(first.1)),
            last: (last.0, Number::Float(last.1)),
        });
    }

    /// True if floats with these extremes and sorted timestamps change neither an extreme nor an end.
    #[inline]
    fn encloses(&self, least: f64, greatest: f64, timestamps: &[i64]) -> bool {
        matches!(self.min, Some(Number::Float(min)) if min <= least)
            && matches!(self.max, Some(Number::Float(max)) if greatest <= max)
            && self.first.as_ref().is_some_and(|first| first.timestamp < timestamps[0])
            && self
                .last
                .as_ref()
                .is_some_and(|last| timestamps[timestamps.len() - 1] < last.timestamp)
    }

    /// Adds at least one integer. The timestamps strictly increase.
    pub(super) fn add_integers(&mut self, timestamps: &[i64], integers: &[i64]) {
        let (mut sum, mut min, mut max) = (0i128, i64::MAX, i64::MIN);
        for integer in integers {
            sum += i128::from(*integer);
            (min, max) = (min.min(*integer), max.max(*integer));
        }
        let end = |at: usize| (timestamps[at], Number::Integer(integers[at].into()));
        self.add_summary(&Summary {
            count: integers.len() as u64,
            sum: Sum::from_parts(Number::Integer(sum), 0.0),
            min: Number::Integer(min.into()),
            max: Number::Integer(max.into()),
            first: end(0),
            last: end(integers.len() - 1),
        });
    }

    #[inline]
    pub(super) fn add_summary(&mut self, summary: &Summary) {
        self.count += summary.count;
        self.sum.get_or_insert_default().merge(&summary.sum);
        self.update_min(summary.min);
        self.update_max(summary.max);
        let sample = |(timestamp, number)| Sample {
            timestamp,
            value: SampleValue::Number(number),
        };
        self.update_first(&sample(summary.first));
        self.update_last(&sample(summary.last));
    }

    #[inline]
    fn update_min(&mut self, number: Number) {
        let number = without_negative_zero(number);
        if self.min.is_none_or(|min| number.total_cmp(min).is_lt()) {
            self.min = Some(number);
        }
    }

    #[inline]
    fn update_max(&mut self, number: Number) {
        let number = without_negative_zero(number);
        if self.max.is_none_or(|max| number.total_cmp(max).is_gt()) {
            self.max = Some(number);
        }
    }

    #[inline]
    fn update_first(&mut self, sample: &Sample) {
        if self.first.as_ref().is_none_or(|first| sample.total_cmp(first).is_lt()) {
            self.first = Some(sample.clone());
        }
    }

    #[inline]
    fn update_last(&mut self, sample: &Sample) {
        if self.last.as_ref().is_none_or(|last| sample.total_cmp(last).is_gt()) {
            self.last = Some(sample.clone());
        }
    }
}

/// Turns -0.0 into 0.0. Otherwise a minimum would depend on which of the two came first.
#[inline]
fn without_negative_zero(number: Number) -> Number {
    match number {
        Number::Float(float) => Number::Float(float + 0.0),
        integer => integer,
    }
}

/// The sum, minimum and maximum. Any NaN makes the sum NaN.
#[inline]
fn fold_floats(floats: &[f64]) -> (FloatSum, f64, f64) {
    // Independent accumulators let the CPU pipeline the additions.
    const LANES: usize = 4;
    type Fold = (FloatSum, f64, f64);
    const EMPTY: Fold = (FloatSum { sum: 0.0, error: 0.0 }, f64::INFINITY, f64::NEG_INFINITY);
    let add = |(sum, min, max): &mut Fold, float: f64| {
        sum.add(float);
        *min = if float < *min { float } else { *min };
        *max = if float > *max { float } else { *max };
    };
    let (mut total, mut rest) = (EMPTY, floats);
    if floats.len() >= 4 * LANES {
        let mut lanes = [EMPTY; LANES];
        let (chunks, remainder) = floats.as_chunks::<LANES>();
        rest = remainder;
        for chunk in chunks {
            lanes.iter_mut().zip(chunk).for_each(|(lane, float)| add(lane, *float));
        }
        for (sum, min, max) in lanes {
            total.0.merge(sum);
            (total.1, total.2) = (total.1.min(min), total.2.max(max));
        }
    }
    rest.iter().for_each(|float| add(&mut total, *float));
    total
}
