//! The statistics of one group, and how values and partial results are added to them.

use super::number::Number;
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
        let rounded = self.integers as f64;
        floats.add(rounded);
        floats.add(self.integers.saturating_sub(rounded as i128) as f64);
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
    /// From a numeric or `bool` column.
    Number(Number),
    /// From a `string` column.
    String(String),
}

/// A value with its timestamp.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// In microseconds since the Unix epoch.
    pub timestamp: i64,
    /// The value.
    pub value: SampleValue,
}

impl Sample {
    /// Orders by timestamp. Rows can share a timestamp, so the value breaks ties.
    #[inline]
    fn total_cmp(&self, other: &Sample) -> Ordering {
        let by_value = || match (&self.value, &other.value) {
            (SampleValue::Number(a), SampleValue::Number(b)) => a.total_cmp(*b),
            (SampleValue::String(a), SampleValue::String(b)) => a.cmp(b),
            (SampleValue::Number(_), SampleValue::String(_)) => Ordering::Less,
            (SampleValue::String(_), SampleValue::Number(_)) => Ordering::Greater,
        };
        self.timestamp.cmp(&other.timestamp).then_with(by_value)
    }
}

/// The statistics of one group. Its cells number `count + nan + non_numeric`, and all other fields describe only the
/// cells in `count`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Stats {
    /// The number of numbers, including infinities, or of strings.
    pub count: u64,
    /// The number of NaN values.
    pub nan: u64,
    /// The number of untyped values that are not numbers in the requested form.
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
        for extreme in [other.min, other.max].into_iter().flatten() {
            self.update_extremes(extreme);
        }
        for end in [&other.first, &other.last].into_iter().flatten() {
            self.update_ends(end);
        }
    }

    /// The size of the strings that the statistics hold.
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
                self.update_extremes(number);
                self.update_numeric_ends(timestamp, number);
            }
        }
    }

    pub(super) fn add_string(&mut self, timestamp: i64, text: &[u8]) {
        self.count += 1;
        let value = SampleValue::String(String::from_utf8_lossy(text).into_owned());
        self.update_ends(&Sample { timestamp, value });
    }

    /// Adds floats whose timestamps strictly increase.
    pub(super) fn add_floats(&mut self, timestamps: &[i64], floats: &[f64]) {
        // Independent accumulators let the CPU pipeline the additions.
        const LANES: usize = 4;
        let mut sums = [FloatSum::default(); LANES];
        let (mut mins, mut maxs, mut nan) = ([f64::INFINITY; LANES], [f64::NEG_INFINITY; LANES], 0);
        let mut add = |lane: usize, float: f64| {
            nan += u64::from(float.is_nan());
            sums[lane].add(if float.is_nan() { 0.0 } else { float });
            // Comparisons with NaN are false.
            mins[lane] = if float < mins[lane] { float } else { mins[lane] };
            maxs[lane] = if float > maxs[lane] { float } else { maxs[lane] };
        };
        let chunks = floats.chunks_exact(LANES);
        chunks.remainder().iter().for_each(|float| add(0, *float));
        for chunk in chunks {
            chunk.iter().enumerate().for_each(|(lane, float)| add(lane, *float));
        }
        self.nan += nan;
        let counts = |float: &f64| !float.is_nan();
        let (Some(first), Some(last)) = (floats.iter().position(counts), floats.iter().rposition(counts)) else {
            return;
        };
        self.count += floats.len() as u64 - nan;
        let total = self.sum.get_or_insert_default().floats.get_or_insert_default();
        sums.into_iter().for_each(|sum| total.merge(sum));
        self.update_extremes(Number::Float(mins.into_iter().fold(f64::INFINITY, f64::min)));
        self.update_extremes(Number::Float(maxs.into_iter().fold(f64::NEG_INFINITY, f64::max)));
        for at in [first, last] {
            self.update_numeric_ends(timestamps[at], Number::Float(floats[at]));
        }
    }

    /// Adds at least one integer. The timestamps strictly increase.
    pub(super) fn add_integers(&mut self, timestamps: &[i64], integers: &[i64]) {
        let (mut sum, mut min, mut max) = (0i128, i64::MAX, i64::MIN);
        for integer in integers {
            sum += i128::from(*integer);
            (min, max) = (min.min(*integer), max.max(*integer));
        }
        self.count += integers.len() as u64;
        self.sum.get_or_insert_default().integers += sum;
        for extreme in [min, max] {
            self.update_extremes(Number::Integer(extreme.into()));
        }
        for at in [0, integers.len() - 1] {
            self.update_numeric_ends(timestamps[at], Number::Integer(integers[at].into()));
        }
    }

    #[inline]
    fn update_extremes(&mut self, number: Number) {
        // Adding zero turns -0.0 into 0.0. Otherwise the result would depend on which came first.
        let number = match number {
            Number::Float(float) => Number::Float(float + 0.0),
            integer => integer,
        };
        if self.min.is_none_or(|min| number.total_cmp(min).is_lt()) {
            self.min = Some(number);
        }
        if self.max.is_none_or(|max| number.total_cmp(max).is_gt()) {
            self.max = Some(number);
        }
    }

    #[inline]
    fn update_numeric_ends(&mut self, timestamp: i64, number: Number) {
        let value = SampleValue::Number(number);
        self.update_ends(&Sample { timestamp, value });
    }

    #[inline]
    fn update_ends(&mut self, sample: &Sample) {
        if self.first.as_ref().is_none_or(|first| sample.total_cmp(first).is_lt()) {
            self.first = Some(sample.clone());
        }
        if self.last.as_ref().is_none_or(|last| sample.total_cmp(last).is_gt()) {
            self.last = Some(sample.clone());
        }
    }
}
