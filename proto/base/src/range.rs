//! Row ranges and timestamp ranges.

use crate::Reason;
use crate::codec::compare_names;
use crate::error::{Error, Result};
use bytes::Bytes;

/// A half-open range of rows `[start, end)`; an absent end is unbounded, an empty start is the first row.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct RowRange {
    /// First row in the range.
    pub start: Bytes,
    /// First row after the range; `None` = to the end of the table.
    pub end: Option<Bytes>,
}

impl RowRange {
    /// Every row.
    pub fn all() -> RowRange {
        RowRange::default()
    }

    /// Exactly one row.
    pub fn row(row: &[u8]) -> RowRange {
        let mut end = Vec::with_capacity(row.len() + 1);
        end.extend_from_slice(row);
        end.push(0);
        RowRange {
            start: Bytes::copy_from_slice(row),
            end: Some(end.into()),
        }
    }

    /// All rows that begin with `prefix`.
    pub fn prefix(prefix: &[u8]) -> RowRange {
        RowRange {
            start: Bytes::copy_from_slice(prefix),
            end: prefix_end(prefix).map(Bytes::from),
        }
    }

    /// Validates a range that a user asks to read. An empty end key means the end of the table.
    pub fn for_read(&self) -> Result<RowRange> {
        Ok(RowRange {
            start: self.start.clone(),
            end: checked_end("row", &self.start, self.end.as_ref())?,
        })
    }

    /// Validates a range that a user asks to delete. A key that was left empty by mistake must not widen the delete, so
    /// an empty end key is an error, and the whole table requires `all_rows`.
    pub fn check_delete(&self, all_rows: bool) -> Result<()> {
        let end = checked_end("row", &self.start, self.end.as_ref())?;
        if self.start.is_empty() && end.is_none() && !all_rows {
            let message = "a range delete without a start or end key would erase the whole table";
            return Err(Error::invalid(Reason::RequestInvalid, message)
                .action("give a range; to erase the table, set `all_rows` (in Rust, call `delete_all_rows`)"));
        }
        if self.is_empty() {
            let message = "the end key of the range delete is empty or equal to its start key";
            return Err(Error::invalid(Reason::RequestInvalid, message)
                .action("the end key is exclusive; omit it to delete through the last row"));
        }
        Ok(())
    }

    /// True if `row` lies in the range.
    pub fn contains(&self, row: &[u8]) -> bool {
        compare_names(row, &self.start).is_ge() && self.end.as_ref().is_none_or(|end| compare_names(row, end).is_lt())
    }

    /// True if no row can lie in the range.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| end <= &self.start)
    }

    /// The rows in both ranges; may be empty.
    pub fn intersect(&self, other: &RowRange) -> RowRange {
        let start = self.start.clone().max(other.start.clone());
        let end = match (&self.end, &other.end) {
            (Some(a), Some(b)) => Some(a.clone().min(b.clone())),
            (Some(a), None) => Some(a.clone()),
            (None, b) => b.clone(),
        };
        RowRange { start, end }
    }

    /// True if the ranges share a row.
    pub fn overlaps(&self, other: &RowRange) -> bool {
        !self.intersect(other).is_empty()
    }

    /// True if `other` lies within this range.
    pub fn includes(&self, other: &RowRange) -> bool {
        let ends_within = |end| other.end.as_ref().is_some_and(|other_end| other_end <= end);
        self.start <= other.start && self.end.as_ref().is_none_or(ends_within)
    }

    /// True if the union of `ranges` contains this range.
    pub fn is_covered_by<'a>(&self, ranges: impl IntoIterator<Item = &'a RowRange>) -> bool {
        let mut sorted: Vec<&RowRange> = ranges.into_iter().collect();
        sorted.sort_by(|a, b| a.start.cmp(&b.start));
        let mut reached = &self.start;
        for next in sorted {
            if next.start > reached {
                break;
            }
            match &next.end {
                None => return true,
                Some(end) => reached = reached.max(end),
            }
        }
        self.end.as_ref().is_some_and(|end| end <= reached)
    }
}

/// The exclusive end of a user's range of row keys or qualifiers, where an empty end is unbounded. Fails if the range
/// is inverted.
pub fn checked_end(what: &str, start: &[u8], end: Option<&Bytes>) -> Result<Option<Bytes>> {
    let shown = |key: &[u8]| format!("\"{}\"", key[..key.len().min(64)].escape_ascii());
    match end.filter(|end| !end.is_empty()) {
        Some(end) if &end[..] < start => Err(inverted(what, &shown(start), &shown(end))),
        end => Ok(end.cloned()),
    }
}

fn inverted(what: &str, start: &str, end: &str) -> Error {
    let message = format!("the {what} range starts at {start}, after its end at {end}");
    Error::invalid(Reason::RequestInvalid, message).action("swap the bounds: a range is [start, end)")
}

/// The least byte string greater than every string with that prefix; `None` if there is none (empty or all 0xff).
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let keep = prefix.iter().rposition(|b| *b != 0xff)?;
    let mut end = prefix[..=keep].to_vec();
    end[keep] += 1;
    Some(end)
}

/// An inclusive range of cell timestamps `[from, to]`, in microseconds since the Unix epoch.
///
/// It is inclusive so that a single timestamp is `from == to`, with no overflow at the ends of `i64`. The public
/// interfaces are half-open; [`TimestampRange::for_read`] and [`TimestampRange::for_delete`] convert their bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TimestampRange {
    /// First timestamp in the range.
    pub from: i64,
    /// Last timestamp in the range.
    pub to: i64,
}

impl TimestampRange {
    /// The end of the tombstones that guard a conditional write against late writes (R21). It is beyond every cell, and
    /// tells them from a client's deletes, which an undo may ignore.
    pub const GUARD_END: i64 = i64::MAX - 0xffff;

    /// Every timestamp.
    pub const ALL: TimestampRange = TimestampRange {
        from: i64::MIN,
        to: i64::MAX,
    };

    /// No timestamp.
    pub const NONE: TimestampRange = TimestampRange { from: 1, to: 0 };

    /// Every timestamp up to the leader's time, for a delete within one row. No other inverted range is valid in such a
    /// delete, and this range is valid only until the leader has [resolved](TimestampRange::resolve) it.
    pub const THROUGH_SERVER_TIME: TimestampRange = TimestampRange { from: 0, to: -1 };

    /// The start of a resolved range. No cell has a negative timestamp, so it is as good as unbounded.
    const RESOLVED_FROM: i64 = -1;

    /// Exactly one timestamp.
    pub fn one(timestamp: i64) -> TimestampRange {
        TimestampRange {
            from: timestamp,
            to: timestamp,
        }
    }

    /// Converts the bounds `[start, end)` of a read. Equal bounds select nothing.
    pub fn for_read(start: Option<i64>, end: Option<i64>) -> Result<TimestampRange> {
        // No cell has a negative timestamp.
        Ok(TimestampRange::half_open(start, end)?.unwrap_or(TimestampRange::one(-1)))
    }

    /// Converts the bounds `[start, end)` of a delete. Equal bounds are an error.
    pub fn for_delete(start: Option<i64>, end: Option<i64>) -> Result<TimestampRange> {
        TimestampRange::half_open(start, end)?.ok_or_else(|| {
            Error::invalid(Reason::RequestInvalid, "an empty timestamp range deletes nothing")
                .action("the end is exclusive: to delete the timestamp t, use [t, t + 1)")
        })
    }

    /// Creates a range like [`TimestampRange::for_delete`], but `[0, -1)` gives
    /// [`TimestampRange::THROUGH_SERVER_TIME`].
    pub fn for_delete_in_row(start: Option<i64>, end: Option<i64>) -> Result<TimestampRange> {
        match (start, end) {
            (Some(0), Some(-1)) => Ok(TimestampRange::THROUGH_SERVER_TIME),
            _ => TimestampRange::for_delete(start, end),
        }
    }

    /// Makes [`TimestampRange::THROUGH_SERVER_TIME`] end with the millisecond of `now_micros`. Keeps any other range.
    pub fn resolve(self, now_micros: i64) -> TimestampRange {
        if self != TimestampRange::THROUGH_SERVER_TIME {
            return self;
        }
        TimestampRange {
            from: TimestampRange::RESOLVED_FROM,
            to: (now_micros.max(0) / 1_000 * 1_000).saturating_add(999),
        }
    }

    /// True for every range whose end a leader has chosen, and for hardly any other.
    pub fn may_be_resolved(self) -> bool {
        self.from == TimestampRange::RESOLVED_FROM
    }

    /// `None` if the range is empty.
    fn half_open(start: Option<i64>, end: Option<i64>) -> Result<Option<TimestampRange>> {
        let from = start.unwrap_or(i64::MIN);
        match end {
            None => Ok(Some(TimestampRange { from, to: i64::MAX })),
            Some(end) if end < from => Err(inverted("timestamp", &from.to_string(), &end.to_string())),
            Some(end) => Ok((end > from).then(|| TimestampRange { from, to: end - 1 })),
        }
    }

    /// The timestamps in both ranges; `from > to` if there are none.
    pub fn intersect(self, other: TimestampRange) -> TimestampRange {
        TimestampRange {
            from: self.from.max(other.from),
            to: self.to.min(other.to),
        }
    }

    /// The least range that includes both.
    pub fn hull(self, other: TimestampRange) -> TimestampRange {
        TimestampRange {
            from: self.from.min(other.from),
            to: self.to.max(other.to),
        }
    }

    /// True if `timestamp` lies in the range.
    pub fn contains(self, timestamp: i64) -> bool {
        self.from <= timestamp && timestamp <= self.to
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_ranges() {
        assert_eq!(prefix_end(b"a"), Some(b"b".to_vec()));
        assert_eq!(prefix_end(b"a\xff"), Some(b"b".to_vec()));
        assert_eq!(prefix_end(b"\xff\xff"), None);
        assert_eq!(prefix_end(b""), None);
        assert!(RowRange::prefix(b"ab").contains(b"ab\xff\xff"));
        assert!(!RowRange::prefix(b"ab").contains(b"ac"));
        assert!(RowRange::row(b"x").contains(b"x") && !RowRange::row(b"x").contains(b"x\0"));
    }

    fn rows(start: &'static str, end: Option<&'static str>) -> RowRange {
        RowRange {
            start: start.into(),
            end: end.map(Bytes::from),
        }
    }

    #[test]
    fn a_read_treats_an_empty_end_key_as_unbounded_and_rejects_an_inverted_range() {
        assert_eq!(rows("r", Some("")).for_read().unwrap(), rows("r", None));
        assert!(rows("r", Some("r")).for_read().unwrap().is_empty());
        let inverted = rows("r", Some("q")).for_read().unwrap_err();
        assert_eq!(inverted.reason(), Reason::RequestInvalid);
    }

    #[test]
    fn an_empty_key_never_widens_a_delete() {
        let reason = |range: RowRange, all_rows| range.check_delete(all_rows).err().map(|error| error.reason());
        assert_eq!(reason(RowRange::prefix(b""), false), Some(Reason::RequestInvalid));
        assert_eq!(reason(rows("", Some("")), false), Some(Reason::RequestInvalid));
        assert_eq!(reason(RowRange::all(), true), None);
        for all_rows in [false, true] {
            assert_eq!(reason(rows("r", Some("")), all_rows), Some(Reason::RequestInvalid));
            assert_eq!(reason(rows("r", Some("r")), all_rows), Some(Reason::RequestInvalid));
            assert_eq!(reason(rows("r", Some("q")), all_rows), Some(Reason::RequestInvalid));
            assert_eq!(reason(rows("r", None), all_rows), None);
            assert_eq!(reason(rows("", Some("r")), all_rows), None);
        }
    }

    #[test]
    fn public_timestamp_bounds_are_half_open() {
        let (read, delete) = (TimestampRange::for_read, TimestampRange::for_delete);
        assert_eq!(read(None, None).unwrap(), TimestampRange::ALL);
        assert_eq!(delete(Some(5), Some(6)).unwrap(), TimestampRange::one(5));
        assert!(read(Some(5), Some(5)).unwrap().to < 0);
        assert!(read(None, Some(i64::MIN)).unwrap().to < 0);
        assert_eq!(delete(Some(5), Some(5)).unwrap_err().reason(), Reason::RequestInvalid);
        assert_eq!(read(Some(6), Some(5)).unwrap_err().reason(), Reason::RequestInvalid);
        assert_eq!(delete(Some(6), Some(5)).unwrap_err().reason(), Reason::RequestInvalid);
    }

    #[test]
    fn intersections() {
        let a = RowRange {
            start: "b".into(),
            end: Some("f".into()),
        };
        let b = RowRange {
            start: "d".into(),
            end: None,
        };
        assert_eq!(
            a.intersect(&b),
            RowRange {
                start: "d".into(),
                end: Some("f".into())
            }
        );
        assert!(
            !RowRange {
                start: "f".into(),
                end: None
            }
            .overlaps(&a)
        );
    }
}
