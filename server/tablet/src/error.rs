//! The errors that a tablet returns, and the conversion of engine and consensus errors into [`Error`].

use crate::descriptor::TabletDescriptor;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, FamilyId, Reason};
use tidemark_consensus::{ConsensusError, ProposeError, ReadError};
use tidemark_engine::EngineError;

/// Converts an engine error and attaches the tablet's name.
pub(crate) fn engine(descriptor: &TabletDescriptor, error: EngineError) -> Error {
    engine_error(error).object(descriptor.to_string())
}

/// Converts an engine error, for callers that use [`crate::Tablet::engine`] directly.
pub(crate) fn engine_error(error: EngineError) -> Error {
    match error {
        EngineError::Invalid(text) => Error::invalid(Reason::RequestInvalid, text),
        EngineError::Pattern(text) => Error::invalid(Reason::FilterInvalid, text).action(
            "use a simpler expression, in the syntax of the Rust regex crate on raw bytes: \\xFF matches one byte",
        ),
        EngineError::NotANumber(text) => Error::invalid(Reason::TypeMismatch, text).action(
            "select only columns that hold numbers, or compare with text (--value-text); for Java's binary numbers, \
                 see docs/concepts/data-model.md#bytes-from-hbase",
        ),
        EngineError::TooManyTombstones(_) => Error::invalid(Reason::RowTooLarge, error.to_string())
            .action("read a shorter time range, or raise node.memory; garbage collection removes the tombstones later"),
        EngineError::TombstoneMemoryBusy => Error::new(ErrorKind::Busy, Reason::NodeBusy, error.to_string())
            .action("retry after the delay, with fewer concurrent requests")
            .retry_after(Duration::from_millis(200)),
        EngineError::Corruption(text) => Error::unavailable(Reason::ReplicaDamaged, text, Duration::from_millis(200))
            .action("retry; another replica takes over. If the error persists: tidemark cluster health"),
        EngineError::Inconsistent(text) => Error::corruption(Reason::DataCorrupt, text)
            .action("compare the replicas, which replaces one that differs: tidemark table scrub TABLE"),
        EngineError::Unsupported(text) => tidemark_base::version::newer_data(text),
        EngineError::NoSpace(text) => disk_full(text),
        EngineError::Poisoned(text) => {
            Error::unavailable(Reason::ReplicaFailed, text, Duration::from_secs(1)).action("see the node's log")
        }
        EngineError::Io(text) => Error::unavailable(Reason::ReplicaFailed, text, Duration::from_secs(1)),
        EngineError::NotInMemory(text) => {
            Error::internal(format!("a read that may use the disk failed as memory-only: {text}"))
        }
        EngineError::Cancelled => Error::internal("a scan was cancelled while its caller was still waiting"),
    }
}

fn disk_full(text: impl Into<String>) -> Error {
    Error::new(ErrorKind::StorageFull, Reason::DiskFull, text)
        .action("free disk space; writes resume automatically")
        .retry_after(Duration::from_secs(1))
}

/// Apply is blocked by a full disk, so new proposals are rejected. The request had no effect.
pub(crate) fn apply_blocked(descriptor: &TabletDescriptor) -> Error {
    disk_full("the tablet's disk is full; nothing was written").object(descriptor.to_string())
}

/// This node is not the tablet's leader. The request had no effect.
pub(crate) fn not_leader(descriptor: &TabletDescriptor, leader: Option<tidemark_base::NodeId>) -> Error {
    let text = match leader {
        Some(leader) => format!("this node does not lead the tablet; {leader} does"),
        None => "this node does not lead the tablet, and no leader is known".to_owned(),
    };
    Error::new(ErrorKind::NotLeader, Reason::NotLeader, text)
        .object(descriptor.to_string())
        .retry_after(Duration::from_millis(50))
}

/// Converts a proposal error. `no_space` is true if the Raft log is blocked by a full disk.
pub(crate) fn propose(descriptor: &TabletDescriptor, error: ProposeError, no_space: bool) -> Error {
    let error = match error {
        ProposeError::NotLeader { leader } => return not_leader(descriptor, leader),
        ProposeError::Busy if no_space => disk_full("the Raft log's disk is full; nothing was written"),
        ProposeError::Busy => Error::new(ErrorKind::Busy, Reason::NodeBusy, "too many writes are in flight")
            .retry_after(Duration::from_millis(50)),
        ProposeError::Unknown(text) => unknown_outcome(text),
        ProposeError::Stopped(text) => stopped(text),
    };
    error.object(descriptor.to_string())
}

/// Converts a read-index error.
pub(crate) fn read(descriptor: &TabletDescriptor, error: ReadError) -> Error {
    match error {
        ReadError::NotLeader { leader } => not_leader(descriptor, leader),
        ReadError::Unavailable(text) => Error::unavailable(Reason::NoQuorum, text, Duration::from_millis(100)),
        ReadError::Stopped(text) => stopped(text),
    }
    .object(descriptor.to_string())
}

/// Converts an error from starting the Raft group.
pub(crate) fn consensus(descriptor: &TabletDescriptor, error: ConsensusError) -> Error {
    let text = error.to_string();
    let error = match error {
        ConsensusError::NoSpace(_) => disk_full(text),
        _ => Error::unavailable(Reason::ReplicaFailed, text, Duration::from_secs(1)),
    };
    error.object(descriptor.to_string())
}

/// The tablet is not running on this node. The request had no effect.
pub(crate) fn stopped(text: impl Into<String>) -> Error {
    Error::unavailable(Reason::ReplicaStopped, text, Duration::from_millis(200))
}

/// The tablet is retired. The request had no effect, and belongs to the children.
pub(crate) fn retired() -> Error {
    Error::unavailable(Reason::TabletSplit, "the tablet has split", Duration::from_millis(10))
}

/// The write may or may not take effect.
pub(crate) fn unknown_outcome(text: impl Into<String>) -> Error {
    Error::new(ErrorKind::UnknownOutcome, Reason::UnknownOutcome, text)
        .action("a put with an explicit timestamp is safe to retry; retry an increment only with its request ID")
}

/// The proposal queue is full. The request had no effect.
pub(crate) fn queue_full(descriptor: &TabletDescriptor) -> Error {
    Error::new(ErrorKind::Busy, Reason::NodeBusy, "the tablet's write queue is full")
        .object(descriptor.to_string())
        .retry_after(Duration::from_millis(50))
}

/// This node's clock is not trusted (R8). The request had no effect.
pub(crate) fn clock_skew(reason: &str) -> Error {
    let text = format!("this node's clock is not trusted: {reason}");
    Error::unavailable(Reason::ClockSkew, text, Duration::from_millis(500))
        .action("correct the clock (is NTP running?); writes resume automatically")
}

/// The tablet has not applied its first schema yet, so it cannot accept writes.
pub(crate) fn schema_pending() -> Error {
    Error::unavailable(
        Reason::TabletBehind,
        "the tablet has not received its schema yet",
        Duration::from_millis(100),
    )
}

/// The tablet is not ready for a step of a copy. The request had no effect.
pub(crate) fn sync_pending(text: impl Into<String>) -> Error {
    Error::unavailable(Reason::SyncPending, text, Duration::from_millis(50))
}

/// A row refers to a family that the table does not have.
pub(crate) fn family_not_found(family: FamilyId) -> Error {
    Error::invalid(
        Reason::FamilyNotFound,
        format!("family {family} does not belong to the table"),
    )
    .action("list the families: tidemark table describe TABLE")
}

/// The request ID belongs to a different request. This one had no effect.
pub(crate) fn request_id_reused() -> Error {
    let message = "the request ID was already used for a different request; this one was not applied";
    Error::new(ErrorKind::FailedPrecondition, Reason::RequestIdReused, message)
        .action("generate a new request ID for each request, and reuse it only for retries")
}

pub(crate) fn request_id_evicted() -> Error {
    let message = "an earlier attempt has been applied, and its result is no longer known; this one had no effect";
    Error::new(ErrorKind::FailedPrecondition, Reason::RequestIdEvicted, message)
        .action("do not repeat the write; read the row for its value")
}
