//! [`StateMachine`], the interface between a Raft group and the replicated state that the layer above provides.

use crate::types::{AppliedState, Entry};
use bytes::Bytes;
use std::path::Path;
use std::sync::Arc;

/// A storage fault of a state machine. It poisons the replica: the group stops on this node, and its status reports the
/// fault.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("state machine fault: {0}")]
pub struct StateMachineFault(pub String);

/// Why [`StateMachine::apply`] did not apply every entry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The disk is full. A prefix of the entries was applied, and the others had no effect. They are retried until
    /// space is available or the group stops.
    #[error("no space left: {reason}")]
    NoSpace {
        /// One response per applied entry.
        responses: Vec<Bytes>,
        /// The storage's error message.
        reason: String,
    },
    /// The replica is poisoned.
    #[error(transparent)]
    Fault(#[from] StateMachineFault),
}

/// Why a checkpoint could not be created or installed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckpointError {
    /// The state, its files and the checkpoint to be installed are unchanged, so the call can be retried.
    #[error("{0}")]
    Retryable(String),
    /// The replica is poisoned.
    #[error(transparent)]
    Fault(#[from] StateMachineFault),
}

/// Why a checkpoint did not pass verification.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    /// A file is damaged or missing.
    #[error("{0}")]
    Corrupt(String),
    /// The verification was cancelled or could not be completed.
    #[error("{0}")]
    Failed(String),
}

/// Writes a self-contained, fsynced copy of the state into a directory, and returns the applied state of the copy. The
/// directory does not exist yet and is on the file system of the snapshot directory, so hard links are allowed. After
/// [`CheckpointError::Retryable`] the caller removes it and retries the transfer.
pub type CheckpointWriter = Box<dyn FnOnce(&Path) -> Result<AppliedState, CheckpointError> + Send>;

/// Verifies every checksum of the checkpoint in a directory without changing it, and returns its applied state. It
/// polls the second argument, and gives up when that returns false.
pub type CheckpointVerifier = Arc<dyn Fn(&Path, &dyn Fn() -> bool) -> Result<AppliedState, VerifyError> + Send + Sync>;

/// A replicated state machine that stores its own state, on disk or (in tests) in memory.
///
/// Calls are never concurrent. The Raft log is its write-ahead log, so it need not sync on apply, but it must report
/// accurately what survives without the log ([`StateMachine::durable_index`]).
pub trait StateMachine: Send + 'static {
    /// The current applied state. Right after open this is the flushed state, and the entries after it are replayed.
    fn applied(&mut self) -> Result<AppliedState, StateMachineFault>;

    /// Applies committed entries in order and returns one response for each (empty for blank and membership entries).
    /// It should be fast. It must fail only on storage faults, never on bad input. A full disk is not a fault: the
    /// remaining entries are retried ([`ApplyError::NoSpace`]).
    fn apply(&mut self, entries: Vec<Entry>) -> Result<Vec<Bytes>, ApplyError>;

    /// True if applying these entries may block, because of a write stall or a disk read. `apply` then runs on a
    /// blocking thread. Must be cheap.
    fn may_wait(&self, _entries: &[Entry]) -> bool {
        false
    }

    /// Estimates the memory that applying a command takes, in bytes. The function must be cheap. Commands that take
    /// much are applied on a blocking thread, and only as many at a time as the node's budget allows (INV-100).
    fn expanded_bytes(&self) -> fn(&[u8]) -> usize {
        <[u8]>::len
    }

    /// The index up to which entries survive a power loss without the log; 0 means none. The log is never purged beyond
    /// it. Must be cheap.
    fn durable_index(&self) -> u64;

    /// Requests a flush so that the durable index advances. Called when the group's log is long. May be asynchronous.
    fn request_flush(&mut self);

    /// The approximate size of a checkpoint, in bytes. Must be cheap.
    fn size_bytes(&self) -> u64 {
        0
    }

    /// Prepares a checkpoint of the current state or a later one. Must be cheap: the result does the work, while
    /// entries are applied.
    fn checkpoint(&mut self) -> CheckpointWriter;

    /// The verifier of checkpoints, both received ones and this replica's own. It runs while entries are applied.
    fn verifier(&self) -> CheckpointVerifier;

    /// Called when a checkpoint of this replica has failed verification, so its files are probably damaged.
    fn report_damage(&self, _why: &str) {}

    /// Replaces the state with the checkpoint in `dir`, which has been verified and which this call may move. It must
    /// be crash-safe: either the old or the new state opens afterwards. The new state is durable on return. After
    /// [`CheckpointError::Retryable`] the old state and `dir` are intact, and the call is retried.
    fn install(&mut self, dir: &Path) -> Result<AppliedState, CheckpointError>;
}
