//! The half-open range of cell timestamps that filters and deletes take.

use crate::model::timestamp::{SERVER_TIMESTAMP, Timestamp};
use std::ops::{Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive};
use tidemark_proto::v1;

/// The years 1980 to 2199, for which a server needs no `any_year`.
const USUAL_MICROS: Range<i64> = 315_532_800_000_000..7_258_118_400_000_000;

/// The timestamps in `[start, end)`. Rust ranges of [`Timestamp`] convert into it.
///
/// A request with an inverted range fails with `REQUEST_INVALID`. If `start == end`, a read returns nothing and a
/// delete fails with `REQUEST_INVALID`.
///
/// ```
/// use tidemark_client::{Filter, RowMutation, Timestamp};
/// let (march, april) = (Timestamp::from_secs(1_709_251_200), Timestamp::from_secs(1_711_929_600));
/// let in_march = Filter::new().timestamps(march..april);
/// let before_march = RowMutation::new("pump").delete_row(..march);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TimestampRange {
    /// The first timestamp in the range; `None` = unbounded.
    pub start: Option<Timestamp>,
    /// The first timestamp after the range; `None` = unbounded.
    pub end: Option<Timestamp>,
}

impl TimestampRange {
    /// Every timestamp.
    pub const ALL: TimestampRange = TimestampRange { start: None, end: None };

    /// Every timestamp up to the end of the server's current millisecond, for a delete in a
    /// [`RowMutation`](crate::RowMutation). The range covers the earlier puts that the server has stamped, whatever the
    /// client's clock shows, and spares versions in the future. Anywhere else this value is an inverted range.
    pub const THROUGH_SERVER_TIME: TimestampRange = TimestampRange {
        start: Some(Timestamp::from_micros(0)),
        end: Some(SERVER_TIMESTAMP),
    };

    /// Exactly one timestamp.
    pub fn one(timestamp: Timestamp) -> TimestampRange {
        (timestamp..=timestamp).into()
    }

    /// Creates a timestamp range from a range of microseconds since the Unix epoch.
    pub fn from_micros(range: impl RangeBounds<i64>) -> TimestampRange {
        let start = match range.start_bound() {
            Bound::Included(&start) => Some(start),
            Bound::Excluded(&start) => Some(start.saturating_add(1)),
            Bound::Unbounded => None,
        };
        let end = match range.end_bound() {
            Bound::Included(&end) => end.checked_add(1),
            Bound::Excluded(&end) => Some(end),
            Bound::Unbounded => None,
        };
        TimestampRange::from_wire(v1::TimestampRange {
            start,
            end,
            any_year: true,
        })
    }

    pub(crate) fn from_wire(range: v1::TimestampRange) -> TimestampRange {
        let [start, end] = [range.start, range.end].map(|bound| bound.map(Timestamp::from_micros));
        TimestampRange { start, end }
    }

    fn micros(self) -> [Option<i64>; 2] {
        [self.start, self.end].map(|bound| bound.map(Timestamp::as_micros))
    }

    /// The inclusive form that a packed batch holds.
    pub(crate) fn for_delete(self) -> tidemark_base::Result<tidemark_base::TimestampRange> {
        let [start, end] = self.micros();
        tidemark_base::TimestampRange::for_delete(start, end)
    }

    /// Converts the range like [`TimestampRange::for_delete`], but also accepts
    /// [`TimestampRange::THROUGH_SERVER_TIME`].
    pub(crate) fn for_delete_in_row(self) -> tidemark_base::Result<tidemark_base::TimestampRange> {
        let [start, end] = self.micros();
        tidemark_base::TimestampRange::for_delete_in_row(start, end)
    }

    pub(crate) fn to_wire(self) -> Option<v1::TimestampRange> {
        let [start, end] = self.micros();
        // A `Timestamp` is created with its unit. Older servers refuse the field, so it is set only where needed.
        let any_year = start.into_iter().chain(end).any(|bound| !USUAL_MICROS.contains(&bound));
        (self != TimestampRange::ALL).then_some(v1::TimestampRange { start, end, any_year })
    }
}

impl From<Range<Timestamp>> for TimestampRange {
    fn from(range: Range<Timestamp>) -> TimestampRange {
        let (start, end) = (Some(range.start), Some(range.end));
        TimestampRange { start, end }
    }
}

impl From<RangeInclusive<Timestamp>> for TimestampRange {
    fn from(range: RangeInclusive<Timestamp>) -> TimestampRange {
        let (start, end) = (Some(*range.start()), range.end().successor());
        TimestampRange { start, end }
    }
}

impl From<RangeFrom<Timestamp>> for TimestampRange {
    fn from(range: RangeFrom<Timestamp>) -> TimestampRange {
        let start = Some(range.start);
        TimestampRange { start, end: None }
    }
}

impl From<RangeTo<Timestamp>> for TimestampRange {
    fn from(range: RangeTo<Timestamp>) -> TimestampRange {
        let end = Some(range.end);
        TimestampRange { start: None, end }
    }
}

impl From<RangeToInclusive<Timestamp>> for TimestampRange {
    fn from(range: RangeToInclusive<Timestamp>) -> TimestampRange {
        let end = range.end.successor();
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
    fn only_an_unusual_year_is_confirmed() {
        let any_year = |range: Range<i64>| TimestampRange::from_micros(range).to_wire().unwrap().any_year;
        assert!(!any_year(USUAL_MICROS.start..USUAL_MICROS.end - 1));
        assert!(any_year(7..USUAL_MICROS.start) && any_year(USUAL_MICROS));
    }

    #[test]
    fn rust_ranges_keep_their_meaning() {
        let inclusive = |range: TimestampRange| range.for_delete().map(|range| (range.from, range.to)).unwrap();
        let [three, seven, last] = [3, 7, i64::MAX].map(Timestamp::from_micros);
        assert_eq!(inclusive((three..seven).into()), (3, 6));
        assert_eq!(inclusive((three..=seven).into()), (3, 7));
        assert_eq!(inclusive((three..).into()), (3, i64::MAX));
        assert_eq!(inclusive((..seven).into()), (i64::MIN, 6));
        assert_eq!(inclusive((..=seven).into()), (i64::MIN, 7));
        assert_eq!(inclusive((..).into()), (i64::MIN, i64::MAX));
        assert_eq!(inclusive(TimestampRange::one(last)), (i64::MAX, i64::MAX));
        assert_eq!(TimestampRange::from_micros(3..=7), (three..=seven).into());
        assert_eq!(TimestampRange::from_micros(..7), (..seven).into());
    }
}
