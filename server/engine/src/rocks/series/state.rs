//! What a tablet keeps in memory about its series data, and the locks that order the work on it.

use crate::series::head::MemoryHead;
use crate::series::seal_policy::HeadLoad;
use crate::series::time_spans::TimeSpans;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use tidemark_base::FamilyId;

/// The in-memory state of a tablet's series data.
#[derive(Default)]
pub(in crate::rocks) struct SeriesState {
    /// The oldest live cycle. A cycle is the head on disk from one seal to the next. This changes under the snapshot
    /// guard and `editing`.
    pub(super) oldest: AtomicU64,
    /// The cycle that takes spills: `oldest`, or the next during a seal. It changes under `editing`.
    pub(super) open: AtomicU64,
    /// The timestamps that the even and the odd live cycle may hold (INV-109). They change under `editing`.
    pub(super) head_times: [Mutex<TimeSpans>; 2],
    /// The heads in memory, oldest first. The last one is open. They change under the writer lock and snapshot guard.
    pub(super) heads: ArcSwap<Vec<Journaled>>,
    /// The key of the next journal entry. It changes under the writer lock.
    pub(super) journal_end: AtomicU64,
    /// The heads whose journal entries start before this belong to the closed cycle.
    pub(super) sealed_journal_end: AtomicU64,
    /// Serialises spills. Taken before `editing`.
    pub(super) spilling: Mutex<()>,
    pub(in crate::rocks) load: Mutex<HeadLoad>,
    /// Serialises seals. Taken before all other locks.
    pub(super) sealing: Mutex<()>,
    /// Counts the commits that may have added blocks. It changes under `editing`.
    pub(super) imports: AtomicU64,
    /// Held from reading stored parts to writing what follows from them: by a slice of a seal or spill, an import, a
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
}

impl SeriesState {
    /// The live cycles of the head: one, or two during a seal.
    pub(in crate::rocks) fn cycles(&self) -> RangeInclusive<u64> {
        self.oldest.load(Ordering::Acquire)..=self.open.load(Ordering::Acquire)
    }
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
