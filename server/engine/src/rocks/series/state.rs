//! What a tablet keeps in memory about its series data, and the locks that order the work on it.

use super::runs::SummaryWork;
use super::slices::Slice;
use crate::key;
use crate::series::head::MemoryHead;
use crate::series::seal_policy::HeadLoad;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use tidemark_base::{FamilyId, RowRange};

/// The in-memory state of a tablet's series data.
#[derive(Default)]
pub(in crate::rocks) struct SeriesState {
    /// The oldest live cycle. A cycle is the head on disk from one seal to the next. This changes under the snapshot
    /// guard and `editing`.
    pub(super) oldest: AtomicU64,
    /// The cycle that takes spills: `oldest`, or the next during a seal. It changes under `editing`.
    pub(super) open: AtomicU64,
    /// The slices of the live cycles, in the order of their numbers. They change under `editing`.
    pub(super) slices: ArcSwap<Vec<Slice>>,
    /// The tablet's rows. A head in memory may hold others, from before a split.
    pub(super) rows: ArcSwap<Bounds>,
    /// The heads in memory, oldest first. The last one is open. They change under the writer lock and snapshot guard.
    pub(super) heads: ArcSwap<Vec<Journaled>>,
    /// The key of the next journal entry. It changes under the writer lock.
    pub(super) journal_end: AtomicU64,
    /// The heads whose journal entries start before this belong to the closed cycle.
    pub(super) sealed_journal_end: AtomicU64,
    /// Serialises spills. Taken before `editing`.
    pub(in crate::rocks) spilling: Mutex<()>,
    pub(in crate::rocks) load: Mutex<HeadLoad>,
    /// Serialises seals. Taken before all other locks.
    pub(super) sealing: Mutex<()>,
    /// Counts the commits that may have added blocks. It changes under `editing`.
    pub(super) imports: AtomicU64,
    /// Held from reading stored parts to writing what follows from them: by a batch of a seal or spill, an import, a
    /// batch of GC edits or expiry. Taken after `sealing` and `sweeping`, and before the writer lock.
    pub(in crate::rocks) editing: Mutex<()>,
    /// See [`crate::Maintenance::next_expiry_micros`].
    pub(super) next_expiry_micros: AtomicI64,
    /// The part of the closed cycle that has not been copied yet.
    pub(super) closed_bytes: AtomicU64,
    /// The first partitions as of the last seal. Only a hint.
    pub(super) partitions: ArcSwap<Vec<(FamilyId, i64)>>,
    pub(super) purged: Mutex<BTreeSet<FamilyId>>,
    pub(super) small_files: Mutex<LastLook>,
    /// Which column family has the blocks. This changes under the snapshot guard and `editing`.
    pub(super) is_sparse: AtomicBool,
    pub(super) summaries: Mutex<SummaryWork>,
}

impl SeriesState {
    /// The live cycles of the head: one, or two during a seal.
    pub(in crate::rocks) fn cycles(&self) -> RangeInclusive<u64> {
        self.oldest.load(Ordering::Acquire)..=self.open.load(Ordering::Acquire)
    }

    /// The caller holds the snapshot guard and `editing`, unless the engine is opening.
    pub(in crate::rocks) fn set_rows(&self, rows: &RowRange) {
        self.rows.store(Arc::new(Bounds {
            lower: key::row_prefix(&rows.start),
            upper: rows.end.as_deref().map(key::row_prefix),
        }));
    }
}

/// The keys of a range of rows.
#[derive(Default)]
pub(super) struct Bounds {
    pub(super) lower: Vec<u8>,
    pub(super) upper: Option<Vec<u8>>,
}

/// A head in memory, with the keys of its journal entries. Those of the open head end at `u64::MAX`.
pub(super) type Journaled = (Arc<MemoryHead>, Range<u64>);

/// What the last search for small files has seen.
#[derive(Default)]
pub(super) struct LastLook {
    /// RocksDB's number for the set of files.
    pub(super) version: u64,
    /// No level had a run.
    pub(super) is_merged: bool,
}
