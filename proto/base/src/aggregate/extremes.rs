//! Takes cells out of statistics. Counts and sums can be subtracted, but the four extremes can only become bounds.

use super::stats::{Sample, SampleValue, Stats};
use crate::value::Number;
use std::cmp::Ordering;
use std::ops::{BitAnd, BitOr, Not};

/// A compensated sum has about 100 significant bits. A difference is accurate to its last bit only if the values that
/// were added up are at most this many times as large.
const CANCELLATION_MAX: f64 = (1 << 26) as f64;

/// A subset of a group's four extremes: the minimum, the maximum, the first value and the last value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extremes(u8);

impl Extremes {
    /// The empty set.
    pub const NONE: Extremes = Extremes(0);
    /// All four extremes.
    pub const ALL: Extremes = Extremes(15);
    const MIN: Extremes = Extremes(1);
    const MAX: Extremes = Extremes(2);
    const FIRST: Extremes = Extremes(4);
    const LAST: Extremes = Extremes(8);

    /// The stored form. Its bits never change meaning.
    pub fn bits(self) -> u8 {
        self.0
    }

    /// The inverse of [`Extremes::bits`]; `None` if an unknown bit is set.
    pub fn from_bits(bits: u8) -> Option<Extremes> {
        (bits <= Extremes::ALL.0).then_some(Extremes(bits))
    }

    fn contains(self, other: Extremes) -> bool {
        self & other == other
    }

    fn only_if(self, condition: bool) -> Extremes {
        if condition { self } else { Extremes::NONE }
    }
}

impl BitOr for Extremes {
    type Output = Extremes;

    fn bitor(self, other: Extremes) -> Extremes {
        Extremes(self.0 | other.0)
    }
}

impl BitAnd for Extremes {
    type Output = Extremes;

    fn bitand(self, other: Extremes) -> Extremes {
        Extremes(self.0 & other.0)
    }
}

impl Not for Extremes {
    type Output = Extremes;

    fn not(self) -> Extremes {
        Extremes(!self.0 & Extremes::ALL.0)
    }
}

/// True if `other` is absent, or if `own` is at least as great in the given order.
fn is_reached<T>(own: Option<T>, other: Option<T>, compare: impl Fn(T, T) -> Ordering) -> bool {
    match (own, other) {
        (_, None) => true,
        (None, Some(_)) => false,
        (Some(own), Some(other)) => compare(own, other).is_ge(),
    }
}

impl Stats {
    /// The extremes that merging `other` would leave unchanged.
    pub fn reaches(&self, other: &Stats) -> Extremes {
        let min = is_reached(self.min, other.min, |own, other| other.total_cmp(own));
        let max = is_reached(self.max, other.max, Number::total_cmp);
        let first = is_reached(self.first.as_ref(), other.first.as_ref(), |own, other| {
            other.total_cmp(own)
        });
        let last = is_reached(self.last.as_ref(), other.last.as_ref(), Sample::total_cmp);
        Extremes::MIN.only_if(min)
            | Extremes::MAX.only_if(max)
            | Extremes::FIRST.only_if(first)
            | Extremes::LAST.only_if(last)
    }

    /// Partial statistics that have only these extremes, and count no cell. They are only good for merging.
    pub fn only(&self, extremes: Extremes) -> Stats {
        Stats {
            min: self.min.filter(|_| extremes.contains(Extremes::MIN)),
            max: self.max.filter(|_| extremes.contains(Extremes::MAX)),
            first: self.first.clone().filter(|_| extremes.contains(Extremes::FIRST)),
            last: self.last.clone().filter(|_| extremes.contains(Extremes::LAST)),
            ..Stats::default()
        }
    }

    /// Partial statistics that lack these extremes. They are only good for merging.
    pub fn without(&self, extremes: Extremes) -> Stats {
        Stats {
            count: self.count,
            nan: self.nan,
            non_numeric: self.non_numeric,
            sum: self.sum,
            ..self.only(!extremes)
        }
    }

    /// The statistics without the `removed` cells, which they include. The extremes stay unless no value is left, so
    /// those that `removed` [reaches](Stats::reaches) are only bounds.
    ///
    /// Returns `None` if the sum would not be accurate, for example after the removal of an infinity.
    pub fn subtract(&self, removed: &Stats) -> Option<Stats> {
        let counts = Stats {
            count: self.count.checked_sub(removed.count)?,
            nan: self.nan.checked_sub(removed.nan)?,
            non_numeric: self.non_numeric.checked_sub(removed.non_numeric)?,
            ..Stats::default()
        };
        if counts.count == 0 {
            return Some(counts);
        }
        let mut rest = self.only(Extremes::ALL);
        rest.merge(&counts);
        rest.sum = self.sum;
        let Some(subtracted) = &removed.sum else {
            return Some(rest);
        };
        let sum = self.sum?.subtract(subtracted);
        rest.sum = Some(sum);
        let Number::Float(total) = sum.value() else {
            return Some(rest);
        };
        let magnitude = self.min?.to_f64().abs().max(self.max?.to_f64().abs());
        let is_accurate = total.is_finite() && magnitude * self.count as f64 <= CANCELLATION_MAX * total.abs();
        // A sum of integers is an integer, so a column that has both kinds must be known to keep a float.
        let is_float = |number: Number| matches!(number, Number::Float(_));
        let keeps_float = self.numbers().all(is_float)
            || !is_float(subtracted.value())
            || self.only(!removed.reaches(self)).numbers().any(is_float);
        (is_accurate && keeps_float).then_some(rest)
    }

    /// The extremes that are numbers.
    fn numbers(&self) -> impl Iterator<Item = Number> {
        let number = |sample: &Sample| match sample.value {
            SampleValue::Number(number) => Some(number),
            SampleValue::String(_) => None,
        };
        let ends = self.first.iter().chain(&self.last).filter_map(number);
        self.min.into_iter().chain(self.max).chain(ends)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats_of(numbers: impl IntoIterator<Item = (i64, Number)>) -> Stats {
        let mut stats = Stats::default();
        for (timestamp, number) in numbers {
            stats.add_number(timestamp, Some(number));
        }
        stats
    }

    fn floats(values: &[f64]) -> Stats {
        stats_of((0..).zip(values.iter().copied().map(Number::Float)))
    }

    #[test]
    fn a_removed_maximum_becomes_a_bound() {
        let all = floats(&[0.1, 9.7, 0.2]);
        let removed = stats_of([(1, Number::Float(9.7))]);
        let rest = all.subtract(&removed).unwrap();
        assert_eq!(rest.count, 2);
        assert_eq!(rest.sum.unwrap().value(), Number::Float(0.1 + 0.2));
        assert_eq!(removed.reaches(&all), Extremes::MAX);
        assert_eq!(all.subtract(&all), Some(Stats::default()));
    }

    #[test]
    fn a_sum_that_would_be_wrong_is_refused() {
        for nonsense in [1e300, f64::INFINITY] {
            assert_eq!(floats(&[nonsense, 0.1, 0.2]).subtract(&floats(&[nonsense])), None);
        }
        let mixed = stats_of([(0, Number::Float(0.5)), (1, Number::Integer(7))]);
        assert_eq!(mixed.subtract(&floats(&[0.5])), None);
    }
}
