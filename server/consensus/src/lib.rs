//! Multi-Raft: runs many Raft groups of opaque entries on one node, with one shared log store.
//!
//! **Architecture invariant.** This layer must not know about keys, tables, gRPC or RocksDB. It depends on base and
//! runtime. openraft is used only here, and none of its types leaves this crate.
//!
//! A command enters at [`Group::propose`], is replicated through the [`Transport`], becomes durable in the [`LogStore`]
//! of a quorum, and is applied to each replica's [`StateMachine`] in the same order. The state machine is the source of
//! truth for what is applied; the Raft log is its write-ahead log.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `host` | all groups of a node: start, stop, message routing, periodic tasks, shutdown |
//! | `group` | one replica: proposals, reads, membership, leader transfer, quiescence, log purging, status |
//! | `members` | the steps from any membership to a target |
//! | `read` | leadership confirmation for linearizable reads: ReadIndex batching and vote checks |
//! | `snapshot` | sending and receiving checkpoints, reservations, throttling |
//! | `retention` | keeping the log for absent members, under a budget for the node |
//! | `log` | the shared log store: segment files, group commit, recovery, an in-memory implementation |
//! | `attachments` | files that travel with a command, and that the log stores apart |
//! | `transport` | the interface for messages between nodes, and their wire format |
//! | `state_machine` | the interface that the layer above implements |
//! | `adapter` | implementations of openraft's traits |
//! | `types`, `settings`, `error`, `codec`, `metrics` | shared types and encoding primitives |
//! | `testing`, `decoders` | test doubles and fuzzing entry points (feature `testing`) |
//! | `mutants` | faulty logic for mutation tests |
//!
//! Log compaction: the state machine reports what survives without the log ([`StateMachine::durable_index`]).
//! Housekeeping purges up to there, keeps a tail for slightly lagging followers, and requests a flush when a log grows
//! long. It retains more for a member that is absent or lags, while the node's budget allows. A follower that needs
//! purged entries receives a checkpoint.
//!
//! INV-01 to INV-06 are stated in `log`, INV-07 in `group::quiesce`, INV-08 in `read::vote_check`, INV-55 in
//! `group::candidacy`, INV-130 in `group::freshness` and INV-193 in `group::leader_contact`; see also
//! docs/internals/invariants.md.
//!
//! When you change a message or a log record, update the grammar and the golden test in
//! `transport::wire` or `log::record`. When you change a setting, update the documentation of [`ConsensusSettings`].
//!
//! Public functions that call into openraft return a boxed future instead of being `async fn`. The body of an `async
//! fn` is compiled by the crate that awaits it, so every dependent crate and test would compile openraft again, at its
//! own optimisation level.

mod adapter;
pub mod attachments;
mod codec;
#[cfg(any(test, feature = "testing"))]
pub mod decoders;
mod error;
mod group;
mod host;
mod log;
mod members;
mod metrics;
mod mutants;
mod read;
mod retention;
mod settings;
mod snapshot;
mod state_machine;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod transport;
mod types;

pub use error::{ConsensusError, HandleError, ProposeError, ReadError};
pub use group::Group;
pub use group::batch_slots::BatchSlot;
pub use group::force::FORCED_TERM_GAP;
pub use group::propose::Pending;
pub use group::status::{LeaderStatus, Leadership};
pub use host::{Host, HostOptions};
#[cfg(any(test, feature = "testing"))]
pub use log::MemoryLog;
pub use log::{
    Completion, FileLog, FileLogOptions, LogDisk, LogError, LogFile, LogState, LogStore, LogWriter, SystemDisk,
};
pub use members::{MemberChange, MemberStep, MemberTarget, Members};
pub use retention::budget::RetentionLimit;
pub use settings::ConsensusSettings;
pub use state_machine::{
    ApplyError, CheckpointError, CheckpointVerifier, CheckpointWriter, StateMachine, StateMachineFault, VerifyError,
};
pub use transport::{MessageKind, RaftMessage, Transport, TransportError};
pub use types::{AppliedState, Entry, GroupStatus, LogPosition, LogSize, Payload, Proposed, Role, Vote};
