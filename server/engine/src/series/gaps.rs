//! The gaps of a run: times at which its rows have missed a reading.
//!
//! ```text
//! gaps  := entry*
//! entry := bytes shared with the previous row varint | rest of the row slice | first tick varint
//!          | extra ticks varint, doubled, plus 1 if the ticks have been filled since
//! ```
//! A late point nearly always falls into a gap. That proves that it overwrites nothing, without reading its block. A
//! row that reports at 0:10, 1:10, 3:10 and 4:10 has the gap from 1:11 to 3:09. When the point of 2:10 is sealed, an
//! entry that fills 2:10 is appended. A list may omit gaps, but never a point that has filled one (INV-125).

use super::parts::Parts;
use super::pieces::for_each_unit;
use std::ops::Range;
use tidemark_base::TimestampRange;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::limits::ROW_BYTES_MAX;

/// A time block has this many ticks: seconds by default.
const TICKS: u64 = 3_600;
/// A row with more gaps reports irregularly, so they predict no late points.
const GAPS_PER_ROW_MAX: usize = 6;

fn tick_micros(block: TimestampRange) -> u64 {
    block.to.abs_diff(block.from) / TICKS + 1
}

/// Replaces `out` with the timestamps of the parts, in ascending order.
pub(crate) fn timestamps(parts: &Parts, out: &mut Vec<i64>, scratch: &mut Vec<i64>) -> Result<(), Malformed> {
    out.clear();
    for part in parts.iter() {
        for_each_unit(part, |unit| {
            unit.timestamps(scratch)?;
            out.extend_from_slice(scratch);
            Ok(())
        })?;
    }
    out.sort_unstable();
    Ok(())
}

/// Encodes entries. Encoded lists merge by concatenation.
#[derive(Default)]
pub(crate) struct GapWriter {
    bytes: Vec<u8>,
    row: Vec<u8>,
    intervals: Vec<u64>,
}

impl GapWriter {
    /// Adds the gaps between all `timestamps` of a row in a time block.
    pub(crate) fn add_gaps(&mut self, row: &[u8], timestamps: &[i64], block: TimestampRange) {
        debug_assert!(timestamps.is_sorted(), "the timestamps are not sorted");
        let (Some(first), Some(last), 3..) = (timestamps.first(), timestamps.last(), timestamps.len()) else {
            return;
        };
        self.intervals.clear();
        (self.intervals).extend(timestamps.windows(2).map(|pair| pair[1].abs_diff(pair[0])));
        let middle = self.intervals.len() / 2;
        let usual = (*self.intervals.select_nth_unstable(middle).1).max(1);
        let offset = |timestamp: i64| timestamp.abs_diff(block.from);
        let tick = tick_micros(block);
        let mut gaps = Vec::new();
        if offset(*first) >= usual {
            gaps.push(0..offset(*first) / tick);
        }
        for pair in timestamps.windows(2) {
            if pair[1].abs_diff(pair[0]) > usual.saturating_add(usual / 2) {
                gaps.push(offset(pair[0]) / tick + 1..offset(pair[1]) / tick);
            }
        }
        if block.to.abs_diff(*last) >= usual {
            gaps.push(offset(*last) / tick + 1..TICKS);
        }
        if gaps.len() <= GAPS_PER_ROW_MAX {
            gaps.into_iter().for_each(|ticks| self.push(row, ticks, false));
        }
    }

    /// Notes that a row now has points within `times`.
    pub(crate) fn fill(&mut self, row: &[u8], times: TimestampRange, block: TimestampRange) {
        let [first, last] = [times.from, times.to].map(|end| end.abs_diff(block.from) / tick_micros(block));
        self.push(row, first..last + 1, true);
    }

    fn push(&mut self, row: &[u8], ticks: Range<u64>, is_filled: bool) {
        if ticks.is_empty() {
            return;
        }
        let shared = self.row.iter().zip(row).take_while(|(a, b)| a == b).count();
        put_varint(&mut self.bytes, shared as u64);
        put_slice(&mut self.bytes, &row[shared..]);
        put_varint(&mut self.bytes, ticks.start);
        put_varint(
            &mut self.bytes,
            (ticks.end - 1 - ticks.start) * 2 + u64::from(is_filled),
        );
        row.clone_into(&mut self.row);
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

struct Entry {
    /// The position of the row key in [`Gaps::rows`].
    row: Range<usize>,
    ticks: Range<u64>,
    is_filled: bool,
}

/// A decoded list.
#[derive(Default)]
pub(crate) struct Gaps {
    rows: Vec<u8>,
    /// The list's entries, sorted by row.
    entries: Vec<Entry>,
}

impl Gaps {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Gaps, Malformed> {
        let mut r = Reader::new(bytes);
        let Gaps { mut rows, mut entries } = Gaps::default();
        let mut row = 0..0;
        while !r.is_empty() {
            let shared = r.length(row.len(), "a gap shares too much of its row")?;
            let rest = r.slice(ROW_BYTES_MAX - shared, "row key too long")?;
            let start = rows.len();
            rows.extend_from_within(row.start..row.start + shared);
            rows.extend_from_slice(rest);
            row = start..rows.len();
            let first = r.length(TICKS as usize, "a gap is outside its time block")? as u64;
            let extra = r.varint()?;
            entries.push(Entry {
                row: row.clone(),
                ticks: first..first + extra / 2 + 1,
                is_filled: extra % 2 == 1,
            });
        }
        entries.sort_by(|a, b| rows[a.row.clone()].cmp(&rows[b.row.clone()]));
        Ok(Gaps { rows, entries })
    }

    /// True if the row is known to have no sealed point at any of these timestamps.
    pub(crate) fn are_free(&self, row: &[u8], timestamps: &[i64], block: TimestampRange) -> bool {
        let row_of = |entry: &Entry| &self.rows[entry.row.clone()];
        let later = &self.entries[self.entries.partition_point(|entry| row_of(entry) < row)..];
        let entries = later.iter().take_while(|entry| row_of(entry) == row);
        timestamps.iter().all(|timestamp| {
            let tick = timestamp.abs_diff(block.from) / tick_micros(block);
            let mut containing = entries.clone().filter(|entry| entry.ticks.contains(&tick)).peekable();
            containing.peek().is_some() && containing.all(|entry| !entry.is_filled)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const BLOCK: TimestampRange = TimestampRange { from: 0, to: 35_999 };

    #[test]
    fn a_missed_reading_is_free_until_it_is_filled() {
        let readings = Vec::from_iter(
            (100..36_000)
                .step_by(600)
                .filter(|at| ![100, 1_300, 35_500].contains(at)),
        );
        let (mut gaps, mut filled) = (GapWriter::default(), GapWriter::default());
        gaps.add_gaps(b"a", &readings, BLOCK);
        gaps.add_gaps(b"ab", &readings, BLOCK);
        filled.fill(b"a", TimestampRange::one(1_300), BLOCK);
        let gaps = Gaps::decode(&[gaps.bytes(), filled.bytes()].concat()).unwrap();
        let free = |row: &[u8]| [100, 700, 1_300, 35_500].map(|at| gaps.are_free(row, &[at], BLOCK));
        assert_eq!(free(b"ab"), [true, false, true, true]);
        assert_eq!(free(b"a"), [true, false, false, true]);
        assert_eq!(free(b"b"), [false; 4]);
    }

    proptest! {
        #[test]
        fn no_gap_contains_a_point(timestamps in prop::collection::btree_set(0..36_000i64, 0..12)) {
            let mut gaps = GapWriter::default();
            gaps.add_gaps(b"r", &Vec::from_iter(timestamps.iter().copied()), BLOCK);
            let gaps = Gaps::decode(gaps.bytes()).unwrap();
            prop_assert!(timestamps.iter().all(|at| !gaps.are_free(b"r", &[*at], BLOCK)));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(prop_oneof![0..4u8, any::<u8>()], 0..24)) {
            let _ = Gaps::decode(&bytes).map(|gaps| gaps.are_free(&[1], &[5], BLOCK));
        }
    }
}
