//! [`SeriesVersion`]: where a tablet's series data is at one moment. Pure.

use super::head_summary::state::{HeadSummary, Position};
use crate::series::head::MemoryHead;
use crate::series::time_spans::TimeSpans;
use std::ops::Range;
use std::sync::Arc;
use tidemark_base::FamilyId;

/// The bits of a slice number that count the slices of one cycle.
const INDEX_BITS: u32 = 24;

/// The heads, slices and partitions of a tablet. A published version never changes, although its open head grows.
///
/// A version keeps its heads in memory, so nothing may hold a version for long.
#[derive(Clone, Default)]
pub(super) struct SeriesVersion {
    /// The oldest live cycle. A cycle is the head on disk from one seal to the next.
    pub(super) oldest_cycle: u64,
    /// The cycle that takes spills: the oldest, or the next during a seal.
    pub(super) open_cycle: u64,
    /// The slices of the live cycles, in the order of their numbers.
    pub(super) slices: Vec<Slice>,
    /// The heads in memory, oldest first. The last one is open, and the others are frozen.
    pub(super) heads: Vec<JournaledHead>,
    /// The heads whose journal entries start before this key belong to the closed cycle.
    pub(super) sealed_journal_end: u64,
    /// The tablet's rows. A head in memory may hold others, from before a split.
    pub(super) rows: Bounds,
    /// The family and start of the first partitions. The list is only a hint, because a seal updates it at its end.
    pub(super) partitions: Arc<[(FamilyId, i64)]>,
    /// Which column family has the blocks.
    pub(super) is_sparse: bool,
    pub(super) summary: Option<Arc<HeadSummary>>,
    /// Counts the edits that have discarded the summary of the head, or would have if there had been one.
    pub(super) summary_discards: u64,
}

impl SeriesVersion {
    /// True if a seal has closed the oldest cycle, and has not finished.
    pub(super) fn has_closed_cycle(&self) -> bool {
        self.oldest_cycle < self.open_cycle
    }

    pub(super) fn open_head(&self) -> &JournaledHead {
        self.heads.last().expect("a store is created with an open head")
    }

    /// The heads in memory that no seal is about to drop.
    pub(super) fn unsealed_heads(&self) -> impl Iterator<Item = &MemoryHead> {
        let unsealed = self
            .heads
            .iter()
            .filter(|head| head.keys.start >= self.sealed_journal_end);
        unsealed.map(|head| &*head.memory)
    }

    /// The position after the commits so far.
    pub(super) fn end(&self) -> Position {
        let open = self.open_head();
        Position {
            head: open.keys.start,
            commits: open.memory.commits(),
        }
    }

    /// True unless the summary of the head lacks a write of a frozen head.
    pub(super) fn are_frozen_heads_covered(&self) -> bool {
        let frozen = &self.heads[..self.heads.len() - 1];
        frozen.iter().all(|head| self.is_covered(head))
    }

    /// True unless the summary of the head lacks a write of this head.
    pub(super) fn is_covered(&self, head: &JournaledHead) -> bool {
        let summary = self.summary.as_ref();
        summary.is_none_or(|summary| summary.position.commits_of(head.keys.start) >= head.memory.commits())
    }

    /// The first journal key that a head in memory may hold.
    pub(super) fn journal_start(&self) -> u64 {
        self.heads.first().map_or(0, |head| head.keys.start)
    }
}

/// A head in memory.
#[derive(Clone)]
pub(super) struct JournaledHead {
    pub(super) memory: Arc<MemoryHead>,
    /// The keys of its journal entries. Those of the open head end at `u64::MAX`.
    pub(super) keys: Range<u64>,
}

/// A slice that has records.
#[derive(Clone)]
pub(super) struct Slice {
    pub(super) number: u64,
    pub(super) times: Arc<TimeSpans>,
}

impl Slice {
    pub(super) fn cycle(&self) -> u64 {
        self.number >> INDEX_BITS
    }
}

/// The number of the first slice of a cycle.
pub(super) fn first_slice(cycle: u64) -> u64 {
    cycle << INDEX_BITS
}

/// The keys of a range of rows.
#[derive(Clone, Default)]
pub(super) struct Bounds {
    pub(super) lower: Vec<u8>,
    pub(super) upper: Option<Vec<u8>>,
}
