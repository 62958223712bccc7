//! Divides a read of entries into passes over all rows, newest partitions first, so that an entry batch holds much of
//! few partitions and can become files (ADR 90).
//!
//! ```text
//! partitions        0    4    8    12   16   20
//! their sizes       1    1    1    9    9    2        for passes of at least 3
//! passes           |----- 3 -----|- 2 -|--- 1 ---|    the first has all entries outside blocks too
//!
//! cursor := a cursor of the only pass | 0x03 | first i64 | last i64 | a cursor within the pass
//! ```
//! A pass is a range of partition starts, and the passes cover all numbers. So a replica that has sealed other blocks
//! can continue from the cursor, and no time block is left out.

use super::read::EntryPage;
use crate::series::record_key::{partition_micros, partition_start};
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{TableSchema, TimestampRange};

const KIND: u8 = 3;

/// The partitions that start from `first` through `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pass {
    first: i64,
    last: i64,
}

/// The start and size of a tablet's partitions, newest first.
pub(crate) type Partitions<'a> = &'a [(i64, u64)];

impl Pass {
    pub(crate) const ONLY: Pass = Pass {
        first: i64::MIN,
        last: i64::MAX,
    };

    /// The pass that ends at `last` and has at least `bytes`, unless it is the final one.
    pub(crate) fn plan(last: i64, partitions: Partitions<'_>, bytes: u64) -> Pass {
        let mut older = partitions.iter().filter(|(start, _)| *start <= last).peekable();
        let mut sum = 0;
        while let Some(&(first, size)) = older.next() {
            sum += size;
            if sum >= bytes && older.peek().is_some() {
                return Pass { first, last };
            }
        }
        Pass { first: i64::MIN, last }
    }

    /// The pass that a cursor names, and the cursor within it.
    pub(crate) fn split(cursor: &[u8]) -> Result<(Pass, &[u8]), Malformed> {
        let [KIND, rest @ ..] = cursor else {
            return Ok((Pass::ONLY, cursor));
        };
        let mut r = Reader::new(rest);
        let (first, last) = (r.i64()?, r.i64()?);
        Ok((Pass { first, last }, &rest[r.position()..]))
    }

    pub(super) fn cursor(self, within: &[u8]) -> Bytes {
        if self == Pass::ONLY {
            return Bytes::copy_from_slice(within);
        }
        let bounds = [self.first, self.last].map(i64::to_le_bytes);
        [&[KIND], bounds.as_flattened(), within].concat().into()
    }

    /// True if the pass has the tombstones, limit entries and cell records, which thus precede the blocks.
    pub(crate) fn is_first(self) -> bool {
        self.last == i64::MAX
    }

    /// The timestamps of the pass in a family with this length of time blocks.
    pub(super) fn times(self, block_micros: i64) -> TimestampRange {
        let length = partition_micros(block_micros);
        let end_of = |start: i64| partition_start(start, length).saturating_add(length - 1);
        TimestampRange {
            from: (self.first.checked_sub(1)).map_or(i64::MIN, |before| end_of(before).saturating_add(1)),
            to: end_of(self.last),
        }
    }

    /// Includes the timestamps of the pass in all families.
    pub(crate) fn times_of_all(self, schema: Option<&TableSchema>) -> TimestampRange {
        let families = schema.into_iter().flat_map(|schema| &schema.families);
        let ends = families.filter_map(|family| Some(self.times(family.layout.block_micros()?).to));
        TimestampRange {
            from: self.first,
            to: ends.fold(self.last, i64::max),
        }
    }

    /// Turns the cursor and the fraction of a step in this pass into those of the whole read, which has `total_bytes`.
    pub(crate) fn finish(self, page: &mut EntryPage, partitions: Partitions<'_>, pass_bytes: u64, total_bytes: u64) {
        let through = |last: i64| -> u64 {
            let older = partitions.iter().filter(|(start, _)| *start <= last);
            older.map(|(_, size)| size).sum()
        };
        let total = total_bytes.max(through(i64::MAX)).max(1);
        let left_before = if self.is_first() { total } else { through(self.last) };
        let left_after = self.first.checked_sub(1).map_or(0, through);
        let left = left_before as f32 - page.fraction * left_before.saturating_sub(left_after) as f32;
        page.fraction = (1.0 - left / total as f32).clamp(0.0, 1.0);
        page.next = match (&page.next, self.first.checked_sub(1)) {
            (Some(within), _) => Some(self.cursor(within)),
            (None, Some(last)) => Some(Pass::plan(last, partitions, pass_bytes).cursor(&[])),
            (None, None) => None,
        };
        if page.next.is_none() {
            page.fraction = 1.0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_take_the_newest_partitions_first_and_cut_none() {
        let partitions = [(20, 2), (16, 9), (12, 9), (8, 1), (4, 1), (0, 1)];
        let passes = [i64::MAX, 15, 11].map(|last| Pass::plan(last, &partitions, 3));
        assert_eq!(passes.map(|pass| pass.first), [16, 12, i64::MIN]);
        let bounds = |pass: Pass| [pass.times(2).from, pass.times(2).to];
        assert_eq!(passes.map(bounds), [[16, i64::MAX], [16, 15], [i64::MIN, 15]]);
        assert_eq!(Pass::split(&passes[1].cursor(b"x")), Ok((passes[1], &b"x"[..])));
    }
}
