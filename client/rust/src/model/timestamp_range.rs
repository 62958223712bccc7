//! The half-open range of cell timestamps that filters and deletes take.

use std::ops::{Range, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive};
use tidemark_proto::v1;

/// The timestamps in `[start, end)`, in microseconds since the Unix epoch. Rust ranges convert into it.
///
/// A request with an inverted range fails with `REQUEST_INVALID`. If `start == end`, a read returns nothing and a delete
/// fails with `REQUEST_INVALID`.
///
/// ```
/// use tidemark_client::{Filter, RowMutation};
/// let (march, april) = (1_709_251_200_000_000, 1_711_929_600_000_000);
/// let in_march = Filter::new().timestamps(march..april);
/// let before_march = RowMutation::new("pump").delete_row(..march);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TimestampRange {
    /// The first timestamp in the range; `None` = unbounded.
    pub start: Option<i64>,
    /// The first timestamp after the range; `None` = unbounded.
    pub end: Option<i64>,
}

impl TimestampRange {
    /// Every timestamp.
    pub const ALL: TimestampRange = TimestampRange { start: None, end: None };

    /// Exactly one timestamp.
    pub fn one(timestamp: i64) -> TimestampRange {
        (timestamp..=timestamp).into()
    }

    /// The inclusive form that a packed batch holds.
    pub(crate) fn for_delete(self) -> tidemark_base::Result<tidemark_base::TimestampRange> {
        tidemark_base::TimestampRange::for_delete(self.start, self.end)
    }

    pub(crate) fn to_wire(self) -> Option<v1::TimestampRange> {
        let TimestampRange { start, end } = self;
        (self != TimestampRange::ALL).then_some(v1::TimestampRange { start, end })
    }
}

impl From<Range<i64>> for TimestampRange {
    fn from(range: Range<i64>) -> TimestampRange {
        let (start, end) = (Some(range.start), Some(range.end));
        TimestampRange { start, end }
    }
}

impl From<RangeInclusive<i64>> for TimestampRange {
    fn from(range: RangeInclusive<i64>) -> TimestampRange {
        let (start, end) = (Some(*range.start()), range.end().checked_add(1));
        TimestampRange { start, end }
    }
}

impl From<RangeFrom<i64>> for TimestampRange {
    fn from(range: RangeFrom<i64>) -> TimestampRange {
        let start = Some(range.start);
        TimestampRange { start, end: None }
    }
}

impl From<RangeTo<i64>> for TimestampRange {
    fn from(range: RangeTo<i64>) -> TimestampRange {
        let end = Some(range.end);
        TimestampRange { start: None, end }
    }
}

impl From<RangeToInclusive<i64>> for TimestampRange {
    fn from(range: RangeToInclusive<i64>) -> TimestampRange {
        let end = range.end.checked_add(1);
        TimestampRange { start: None, end }
    }
}

impl From<RangeFull> for TimestampRange {
    fn from(_: RangeFull) -> TimestampRange {
        TimestampRange::ALL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rust_ranges_keep_their_meaning() {
        let inclusive = |range: TimestampRange| range.for_delete().map(|range| (range.from, range.to)).unwrap();
        assert_eq!(inclusive((3..7).into()), (3, 6));
        assert_eq!(inclusive((3..=7).into()), (3, 7));
        assert_eq!(inclusive((3..).into()), (3, i64::MAX));
        assert_eq!(inclusive((..7).into()), (i64::MIN, 6));
        assert_eq!(inclusive((..=7).into()), (i64::MIN, 7));
        assert_eq!(inclusive((..).into()), (i64::MIN, i64::MAX));
        assert_eq!(inclusive(TimestampRange::one(i64::MAX)), (i64::MAX, i64::MAX));
    }
}
