//! # tidemark-tablet: one replicated key range
//!
//! A tablet is a Raft group whose state machine is a storage engine. The leader appends commands to the log, and every
//! replica applies them deterministically to its own engine.
//!
//! **Must not depend on:** other tablets, the catalog, gRPC.
//!
//! ```text
//! Tablet::write ──► Validator ──► Proposer ────► Raft log ───► TabletStateMachine ──► operation/* ──► engine
//!                   checks,       group commit,  (consensus)   ApplyContext           apply           one atomic
//!                   R5            commit_ts (R2)                                                      write
//! ```
//!
//! | Module | Contents |
//! |---|---|
//! | [`tablet`] | the public handle: lifecycle, writes, reads, schema and replication |
//! | `propose` | the leader's side: validation, timestamp assignment, group commit |
//! | `conditional` | the leader's evaluation of check-and-mutate, read-modify-write and mutate-if-unchanged |
//! | `fence` | whether this region and epoch may take a client write (R20) |
//! | `command` | the Raft log payloads, one file per operation (docs/internals/formats/commands.md) |
//! | `apply` | the state machine: apply context, replicated state, idempotency, full disks, the log clock |
//! | [`peer`] | cross-region state: feed, remote batches, cursors, quarantine, retention, the GC safe point (R12) |
//! | `changes` | the change log, and the positions of its readers (R28) |
//! | `log_space` | the disk space of the feed and of the change log |
//! | `sync` | copies between regions: the freeze, the summary of purged deletes, salvage (R18) |
//! | `read` | the read path and cancellable scans |
//! | `maintenance` | periodic flushing, quarantine replay and garbage collection |
//! | `expiry` | dropping expired partitions of series families |
//! | `erase` | erasing deleted rows from the files and the log |
//! | `scrub` | verifying the files, and digests for comparing the replicas |
//! | [`storage`] | engine factories and tablet directories |
//! | `retirement` | the split that has ended a tablet |
//! | `state_keys` | the keys of all state records |
//! | `write_sampler` | the keys of recent writes, for splits by load |
//! | `shared` | the state shared by the handle, the proposer and apply |
//! | `descriptor`, `settings`, `error` | identity, settings and error conversion |
//! | `mutants`, `decoders` | support for mutation testing and fuzzing |
//!
//! Invariants:
//! - INV-20: local commit timestamps increase strictly along the log and exceed every earlier one. The proposer's order
//!   guarantees it, and `ApplyContext::record_local_commit_ts` checks it.
//! - INV-21: apply is deterministic. It reads no clock, no setting and nothing that garbage collection changes.
//! - INV-22: no write commits after its commit deadline (`propose/deadline.rs`).
//! - INV-23: a retry with a request ID skips the rows that the tablet has applied (`apply/batch_request_ids.rs`).
//! - INV-25: a change of retention is recorded in replicated row entries (`command/operation/set_schema.rs`).
//! - INV-47: a put that has expired here or in a peer region is rejected (`propose/expiry.rs`).
//! - INV-48: no entry at or below the horizon of an owed sweep is applied before that sweep (`sync/transitions.rs`).
//! - INV-51: a copy revives no deleted cell, and removes no write without salvaging it (`sync/judge.rs`).
//! - INV-58: a retired tablet changes no more, and serves no read once its children do (`tablet/split.rs`).
//! - INV-76: a client write is applied only where and in the epoch in which the schema allows it (`fence.rs`).
//! - INV-77: the GC safe point enters an epoch only after all entries of earlier ones (`peer/status.rs`).
//! - INV-78: a peer stores the request ID of a conditional write atomically with its row (`peer/write_request_id.rs`).
//! - INV-81: every late write that the feed delivers is listed or counted exactly once (`peer/late.rs`).
//! - INV-100: applying an entry takes bounded memory and work (`command/expansion.rs`).
//! - INV-101: a conditional write is applied only to the state that it was evaluated on (`conditional`).
//! - INV-110: a mutate-if-unchanged applies only to the cells that were read, and once per request ID (`conditional`).
//! - INV-111: server-assigned cell timestamps never decrease along the log (`propose/timestamps.rs`).
//!
//! When you change a format:
//! - A command: update proto/tidemark/storage/v1/commands.proto, or its grammar, its golden test and
//!   docs/internals/formats/commands.md. The nodes of a group may run different releases (ADR 71).
//! - A feed record: update the grammar in `peer/feed.rs` and docs/internals/formats/feed.md. A peer may be two releases
//!   apart.
//! - A state record: update proto/tidemark/storage/v1/state.proto. Existing data directories must still open.

mod apply;
mod changes;
mod clock_lead;
mod command;
mod conditional;
#[cfg(any(test, feature = "testing"))]
pub mod decoders;
mod descriptor;
mod erase;
mod error;
mod expiry;
mod fence;
mod log_space;
mod maintenance;
mod mutants;
pub mod peer;
mod propose;
mod read;
mod restore;
mod retirement;
mod scrub;
mod settings;
mod shared;
mod state_keys;
pub mod storage;
mod sync;
pub mod tablet;
#[cfg(test)]
mod tests;
mod write_sampler;

pub use apply::arrivals::Arrival;
pub use apply::idempotency::RequestId;
pub use apply::log_clock::LogClock;
pub use changes::log::ChangeLog;
pub use changes::{
    ChangeGap, ChangeLogSize, ChangePage, ChangePosition, ChangeRead, ChangeToken, LoggedRows, SnapshotPage,
};
pub use command::operation::record_backup::BackupRecord;
pub use command::response::{OwnedCell, Unchanged};
pub use conditional::read_modify_write::{RULES_MAX, RmwChange, RmwRule};
pub use descriptor::TabletDescriptor;
pub use erase::Rewritten;
pub use log_space::DiskRatios;
pub use peer::batch::{RemoteBatch, RemoteOutcome, RemotePart, UnreadableRecord};
pub use peer::cursor::{AHEAD_MAX, StreamId, StreamState};
pub use peer::feed::FeedEntry;
pub use peer::history::StreamHistory;
pub use peer::progress::{PeerProgress, Unconfirmed};
pub use peer::quarantine::{Discarded, QuarantineEntry, QuarantinePage};
pub use peer::retention::{FamilyRetention, RetentionChange, RetentionReport};
pub use peer::status::{PeerQuarantine, ReplicationState};
pub use peer::write_request_id::{ConditionalRequestId, WriteRequestId};
pub use read::{READ_BYTES_MAX, ReadEnd, spawn_latest_read, spawn_scan};
pub use scrub::FilesVerified;
pub use settings::TabletSettings;
#[cfg(any(test, feature = "testing"))]
pub use storage::factory::MemoryFactory;
pub use storage::factory::{EngineFactory, Note, ReplicaFiles, RocksFactory};
pub use sync::filter::{CopyFilter, CopyOrigin};
pub use sync::state::SyncStatus;
pub use tablet::backup::{BackupMark, BackupPage, BackupPageRequest, BackupPosition};
pub use tablet::{
    CheckAndMutate, Cursor, LatePage, MutateIfUnchanged, ReadModifyWrite, SalvagePage, Store, Tablet, TabletOptions,
    UndoPage, UndoRequest, WriteOptions, WriteOutcome, check_pattern,
};
// Lower-layer types that appear in the handle's signatures, for callers that do not depend on those crates.
pub use peer::late_list::LateTotals;
pub use retirement::Split;
pub use tidemark_consensus::{Group, GroupStatus, Host, Role};
pub use tidemark_engine::entry_batch::EntryBatch;
pub use tidemark_engine::read::digest::cell_hashes;
pub use tidemark_engine::{
    Access, CancelCheck, EntryPage, FeedRecord, Fingerprint, FingerprintRead, RangeDigest, RowSet, Undone,
};
pub use tidemark_records::CopyProgress;
