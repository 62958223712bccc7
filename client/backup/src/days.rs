//! Keeps the series blocks of a backup apart by day, so that a restore can load the newest first, and can send much of
//! one partition at a time, which the servers store as a file (ADRs 90 and 91).
//!
//! ```text
//! servers send    rows 1-2, all days | rows 3-4, all days | ...        until an object is full
//! an object has   rows 1-30 of day 9 | rows 1-30 of day 8 | ...        a page each
//! a restore       day 9 of all objects, then day 8, ...
//! ```

use crate::manifest::StoredFamily;
use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::blocks::{BlocksBuilder, PackedBlock};
use tidemark_base::limits::BLOCKS_PER_PARTITION;
use tidemark_base::{FamilyId, RowRange};

pub(crate) const DAY_MICROS: i64 = 86_400_000_000;
/// A day's page ends at this size.
const PAGE_BYTES: usize = 2 << 20;

impl StoredFamily {
    /// The last timestamp of the partition that has `timestamp`.
    pub(crate) fn partition_end(&self, timestamp: i64) -> i64 {
        let block_micros = i64::try_from(self.block_ms.unwrap_or(1).saturating_mul(1_000)).unwrap_or(i64::MAX);
        let length = block_micros.saturating_mul(BLOCKS_PER_PARTITION).max(1);
        timestamp.saturating_add(length - 1 - timestamp.rem_euclid(length))
    }
}

/// The first midnight after the partition of a block. So no partition is divided between days.
pub(crate) fn day_end(families: &[StoredFamily], block: &PackedBlock<'_>) -> i64 {
    let family = families.iter().find(|family| FamilyId(family.id) == block.family);
    let last = family.map_or(block.timestamps.to, |family| family.partition_end(block.timestamps.to));
    last.saturating_add(DAY_MICROS - last.rem_euclid(DAY_MICROS))
}

/// The blocks of one page.
pub(crate) struct Day {
    /// All their timestamps are less.
    pub(crate) before: i64,
    pub(crate) rows: RowRange,
    pub(crate) blocks: Vec<u8>,
}

/// Collects blocks that arrive in row order.
#[derive(Default)]
pub(crate) struct Days {
    /// The blocks of each open day with their first and last row, keyed by [`Day::before`].
    open: BTreeMap<i64, (BlocksBuilder, Bytes, Vec<u8>)>,
    pub(crate) bytes: u64,
}

impl Days {
    pub(crate) fn push(&mut self, before: i64, block: PackedBlock<'_>) {
        let new = || (BlocksBuilder::default(), Bytes::copy_from_slice(block.row), Vec::new());
        let (blocks, _, last) = self.open.entry(before).or_insert_with(new);
        let size = blocks.bytes_len();
        blocks.push(block);
        block.row.clone_into(last);
        self.bytes += (blocks.bytes_len() - size) as u64;
    }

    /// Removes the days that fill a page.
    pub(crate) fn take_full(&mut self) -> Vec<Day> {
        self.take_from(PAGE_BYTES)
    }

    /// Removes all days. Neighbours of less than `bytes_min` share a page, which is loaded with the newest of them.
    pub(crate) fn take_all(&mut self, bytes_min: usize) -> Vec<Day> {
        let mut pages: Vec<Day> = Vec::new();
        for day in self.take_from(0).into_iter().rev() {
            match pages.last_mut() {
                Some(newer) if newer.blocks.len().max(day.blocks.len()) < bytes_min => {
                    newer.rows.start = day.rows.start.min(newer.rows.start.clone());
                    newer.rows.end = day.rows.end.max(newer.rows.end.take());
                    newer.blocks.extend(day.blocks);
                }
                _ => pages.push(day),
            }
        }
        pages
    }

    fn take_from(&mut self, bytes_min: usize) -> Vec<Day> {
        let mut taken = Vec::new();
        self.open.retain(|&before, (blocks, first, last)| {
            if blocks.bytes_len() < bytes_min {
                return true;
            }
            let rows = RowRange {
                start: first.clone(),
                end: RowRange::row(last).end,
            };
            self.bytes -= blocks.bytes_len() as u64;
            let blocks = blocks.finish().into();
            taken.push(Day { before, rows, blocks });
            false
        });
        taken
    }
}
