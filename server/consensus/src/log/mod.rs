//! The Raft log store that all groups of a node share: entries, votes and purge positions.
//!
//! Two implementations pass one conformance suite: [`FileLog`] (segment files, one writer, group commit) and
//! `MemoryLog` (feature `testing`).
//!
//! Every implementation guarantees:
//! - **INV-01** An entry or a vote is durable before its completion reports success.
//! - **INV-02** An appended entry is readable when `append` returns, before it is durable.
//! - **INV-03** The completions of one group are called in the order of the operations.
//! - **INV-04** A write with an unknown outcome (a failed sync, or a failed write other than "no space") poisons the
//!   store permanently. The store never retries a sync and trusts the result.
//! - **INV-05** (upheld by the callers) A group's log is purged only up to its state machine's durable index.
//! - **INV-06** Any corruption other than a torn last frame fails the open, with an error that names the file and the
//!   offset.

mod attached;
mod disk;
mod file;
mod index;
#[cfg(any(test, feature = "testing"))]
mod memory;
mod reclaim;
pub(crate) mod record;
mod recovery;
pub(crate) mod rewrite;
mod segment;
mod stored;
mod writer;

#[cfg(test)]
mod conformance_tests;
#[cfg(test)]
mod file_tests;

pub use disk::{LogDisk, LogFile, SystemDisk};
pub use file::{FileLog, FileLogOptions, LogWriter};
#[cfg(any(test, feature = "testing"))]
pub use memory::MemoryLog;
pub use rewrite::Rewrite;

use crate::types::{Entry, LogPosition, Vote};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tidemark_base::GroupId;
use tokio::sync::Semaphore;

/// The minimum queue size of a store, in KiB. An append never requests more permits than this.
pub(crate) const ADMISSION_KIB_MAX: u32 = 32 << 10;

/// An error of the log store.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// A write had an unknown outcome. The store rejects all writes until the process restarts and rereads the disk.
    #[error("log store is poisoned: {0}")]
    Poisoned(String),
    /// A checksum or the structure is invalid. Nothing was modified. An operator must intervene; the node's replicas
    /// can be rebuilt from other nodes.
    #[error("log corrupt: {path} at offset {offset}: {detail}")]
    Corrupt {
        /// The corrupt file.
        path: String,
        /// The byte offset in the file.
        offset: u64,
        /// What is wrong.
        detail: String,
    },
    /// This file has valid checksums and an unknown format. Nothing was modified (INV-119).
    #[error("{0} has a format that this release does not know")]
    Newer(String),
    /// The appended entries do not directly follow the last one.
    #[error("{group}: entry {index} does not follow entry {last:?}")]
    Gap {
        /// The group.
        group: GroupId,
        /// Index of the rejected entry.
        index: u64,
        /// Index of the last entry present.
        last: Option<u64>,
    },
    /// An I/O error that left the log in a known state.
    #[error("log i/o: {0}")]
    Io(String),
    /// The store was closed.
    #[error("log store is closed")]
    Closed,
}

/// Called once, when the operation is durable or has failed. It runs on the store's writer and must not block.
pub type Completion = Box<dyn FnOnce(Result<(), LogError>) + Send>;

/// A summary of one group's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// The last durable vote.
    pub vote: Option<Vote>,
    /// The last purged entry.
    pub purged: Option<LogPosition>,
    /// The last entry, or the last purged one if the log is empty.
    pub last: Option<LogPosition>,
    /// A position known to be committed. It is a hint and may be stale.
    pub committed: Option<LogPosition>,
    /// Total payload bytes of the entries present.
    pub bytes: u64,
    /// The greatest last entry that [`LogStore::reset`] has discarded. The replica may have acknowledged it.
    pub floor: Option<LogPosition>,
}

impl LogState {
    /// True if the log was reset and has not regained its floor (INV-55).
    pub fn is_below_floor(&self) -> bool {
        self.last < self.floor
    }
}

/// The logs of all groups of a node. Calls for one group are not concurrent, and groups are independent.
pub trait LogStore: Send + Sync + 'static {
    /// The groups that have any state in the store, ascending.
    fn groups(&self) -> Vec<GroupId>;

    /// A summary of the group's log; the default for an unknown group.
    fn state(&self, group: GroupId) -> LogState;

    /// The position of the entry at `index`, if it is present.
    fn position(&self, group: GroupId, index: u64) -> Option<LogPosition>;

    /// Appends entries after the last one. They are readable on return (INV-02) and durable at completion (INV-01).
    fn append(&self, group: GroupId, entries: Vec<Entry>, done: Completion) -> Result<(), LogError>;

    /// Replaces the vote. At completion it is durable, and only then visible in [`LogStore::state`].
    fn save_vote(&self, group: GroupId, vote: Vote, done: Completion) -> Result<(), LogError>;

    /// Records a committed position, which is persisted lazily with other writes.
    fn save_committed(&self, group: GroupId, committed: LogPosition) -> Result<(), LogError>;

    /// Removes the entries from index `from` on.
    fn truncate_from(&self, group: GroupId, from: u64) -> Result<(), LogError>;

    /// Removes the entries up to `upto`, which may be beyond the last entry (after a snapshot).
    fn purge(&self, group: GroupId, upto: LogPosition) -> Result<(), LogError>;

    /// Removes all entries and positions, raises [`LogState::floor`] to the last entry, and keeps the vote as
    /// uncommitted. At completion that is durable, and only then visible. The group must not be written until then.
    fn reset(&self, group: GroupId, done: Completion) -> Result<(), LogError>;

    /// Deletes the group, including its vote. The group's ID is never reused.
    fn destroy(&self, group: GroupId, done: Completion) -> Result<(), LogError>;

    /// Reads the entries of `from..to` that are present, in order. Stops at `bytes_max` payload bytes, but returns at
    /// least one entry if any is present. May read the disk.
    fn read(&self, group: GroupId, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Entry>, LogError>;

    /// True if reading `from..to` would not touch the disk.
    fn is_cached(&self, group: GroupId, from: u64, to: u64) -> bool;

    /// The first index of the longest tail that ends at `upto` and is within the entry and payload byte limits.
    fn tail_start(&self, group: GroupId, upto: u64, entries_max: u64, bytes_max: u64) -> u64;

    /// Calls `done` once all of the group's visible entries are durable, or before returning if they already are. A
    /// group without pending entries never waits for other groups: a full disk must not keep it from starting.
    fn wait_durable(&self, group: GroupId, done: Completion) -> Result<(), LogError>;

    /// Payload bytes of the entries after `index`.
    fn bytes_after(&self, group: GroupId, index: u64) -> u64;

    /// Says that a synced file at `path` has the attachment with this hash, so that an append can link it instead of
    /// writing it. `None` withdraws the offer; do that before the file is removed.
    fn offer_file(&self, _hash: u128, _path: Option<&Path>) {}

    /// Where the attachments of an entry are stored; empty unless they are files. A purge may remove them at any time.
    fn attached_paths(&self, _group: GroupId, _index: u64) -> Vec<PathBuf> {
        Vec::new()
    }

    /// The error of the last read that found an attached file of the group damaged or missing. It is returned once.
    fn take_damage(&self, _group: GroupId) -> Option<String> {
        None
    }

    /// Makes the next writes start a new file and empty all older ones of their live entries. Blocks.
    fn begin_rewrite(&self) -> Result<Rewrite, LogError> {
        Ok(Rewrite::default())
    }

    /// A file that `rewrite` has yet to remove. Blocks.
    fn left_by(&self, _rewrite: Rewrite) -> Result<Option<PathBuf>, LogError> {
        Ok(None)
    }

    /// The semaphore that bounds the write queue, with one permit per KiB of entries. Appenders acquire permits before
    /// appending and release them at completion.
    fn admission(&self) -> &Arc<Semaphore>;

    /// True while writes are stalled on a full disk.
    fn stalled_no_space(&self) -> bool;

    /// The reason why the store is poisoned, if it is.
    fn poisoned(&self) -> Option<String>;
}
