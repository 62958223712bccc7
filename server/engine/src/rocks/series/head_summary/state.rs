//! [`HeadSummary`]: what a tablet remembers of its covered writes. Pure.

use crate::series::head::MemoryHead;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidemark_base::{FamilyId, RowRange};

/// A place between two commits. The default precedes all commits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::rocks::series) struct Position {
    /// The first journal key of a head in memory.
    pub(in crate::rocks::series) head: u64,
    /// The commits to that head.
    pub(in crate::rocks::series) commits: u32,
}

impl Position {
    /// How many commits of the head with this first journal key precede the position.
    pub(in crate::rocks::series) fn commits_of(self, head: u64) -> u32 {
        match head.cmp(&self.head) {
            std::cmp::Ordering::Less => u32::MAX,
            std::cmp::Ordering::Equal => self.commits,
            std::cmp::Ordering::Greater => 0,
        }
    }
}

/// The statistics of consecutive rows in one time block, wherever their cells are stored.
#[derive(Clone)]
pub(in crate::rocks::series) struct HeadRun {
    pub(in crate::rocks::series) rows: RowRange,
    /// The first and the last row that have cells; `None` while no row has any.
    pub(in crate::rocks::series) held: Option<[Bytes; 2]>,
    /// No cell is in a step that starts later.
    pub(in crate::rocks::series) last_step: i64,
    /// Packed groups with the steps of the head. `None` if the rows must be read instead.
    pub(in crate::rocks::series) summary: Option<Bytes>,
}

/// The time blocks of one family that are being written.
#[derive(Clone)]
pub(in crate::rocks::series) struct OpenBlocks {
    /// The starts of the *complete* time blocks: the current one, and usually the one before. The newest points also
    /// stand for their sealed cells.
    pub(in crate::rocks::series) complete: RangeInclusive<i64>,
    /// The runs of complete time blocks, by their start. The runs of each time block cover all rows, in order.
    pub(in crate::rocks::series) runs: BTreeMap<i64, Vec<HeadRun>>,
}

/// A summary of all writes before a position. It never changes.
pub(in crate::rocks::series) struct HeadSummary {
    pub(in crate::rocks::series) position: Position,
    /// Copies of stored points. For each column, they include a cell that is at least as new as all covered cells in
    /// the head and in the complete time blocks.
    pub(in crate::rocks::series) newest: Arc<MemoryHead>,
    pub(in crate::rocks::series) families: BTreeMap<FamilyId, OpenBlocks>,
    runs_bytes: u64,
    /// The memory of all summaries of the node.
    total_bytes: Arc<AtomicU64>,
}

impl HeadSummary {
    /// `newest` already counts towards `total_bytes`.
    pub(super) fn new(
        position: Position,
        newest: Arc<MemoryHead>,
        families: BTreeMap<FamilyId, OpenBlocks>,
        total_bytes: Arc<AtomicU64>,
    ) -> HeadSummary {
        let runs = families.values().flat_map(|open| open.runs.values().flatten());
        let runs_bytes = runs.flat_map(|run| &run.summary).map(|bytes| bytes.len() as u64).sum();
        total_bytes.fetch_add(runs_bytes, Ordering::Relaxed);
        HeadSummary {
            position,
            newest,
            families,
            runs_bytes,
            total_bytes,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.newest.bytes() + self.runs_bytes
    }
}

impl Drop for HeadSummary {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.runs_bytes, Ordering::Relaxed);
    }
}
