//! Proposals: the requests that the tablet handle queues for the proposer, with the channels for their results.

use crate::apply::idempotency::RequestId;
use crate::command::response::BatchOutcome;
use crate::conditional::Attempt;
use bytes::Bytes;
use std::sync::{Arc, Weak};
use tidemark_base::{CommitTs, Error, Hlc, PackedBatch, Result, TableSchema};
use tidemark_consensus::attachments::Attachment;
use tidemark_runtime::Permit;
use tokio::sync::oneshot;

/// The channel that receives a proposal's result.
pub(crate) type Responder<T> = oneshot::Sender<Result<T>>;

/// A queued proposal. The permit holds its share of the queue's byte budget until it completes.
pub(crate) struct Request {
    pub(crate) proposal: Proposal,
    pub(crate) permit: Permit,
}

/// A client batch that waits for its commit timestamps.
pub(crate) struct QueuedWrite {
    /// Already normalised, unless it needs server-assigned timestamps.
    pub(crate) batch: PackedBatch,
    pub(crate) request_id: Option<RequestId>,
    pub(crate) partial_retries: bool,
    pub(crate) commit_deadline_ms: Option<u64>,
}

/// The result of a [`QueuedWrite`].
#[derive(Default)]
pub(crate) struct AppliedBatch {
    /// The commit timestamp that this attempt gave its first row.
    pub(crate) first: CommitTs,
    /// The rows with their final timestamps. `None` if a derived write had none.
    pub(crate) batch: Option<PackedBatch>,
    pub(crate) outcome: BatchOutcome,
}

/// A conditional write that waits for its round.
#[derive(Clone)]
pub(crate) struct QueuedConditional {
    pub(crate) attempt: Attempt,
    pub(crate) commit_deadline_ms: Option<u64>,
    /// Alive while the caller waits.
    pub(crate) caller: Weak<()>,
}

/// What the entries of a peer's batch or of a copy ask of the log and of apply.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Foreign {
    pub(crate) greatest_hlc: Hlc,
    pub(crate) expanded_bytes: usize,
}

/// Computes a normalised batch, on a blocking thread. All earlier proposals have been applied, and later ones wait.
pub(crate) type Derive = Box<dyn FnOnce() -> Result<Option<PackedBatch>> + Send>;

/// An operation for the proposer, with the channel for its result.
pub(crate) enum Proposal {
    /// A client's batch.
    Write(QueuedWrite, Responder<AppliedBatch>),
    /// The result is the body of the response, or `None` if the write must be evaluated again.
    Conditional(Box<QueuedConditional>, Responder<Option<Bytes>>),
    /// A write that is computed from the tablet's latest state; see [`Derive`].
    Derived(Derive, Responder<AppliedBatch>),
    /// An encoded command with a peer's rows.
    Remote(Bytes, Foreign, Responder<Bytes>),
    /// A schema from the catalog.
    SetSchema(Arc<TableSchema>, Responder<Bytes>),
    /// Advances the closed timestamp.
    ClosedTimestamp(Responder<Bytes>),
    /// A function that encodes a command, with a commit timestamp above those of its entries, and its files.
    Timed(
        Foreign,
        Box<dyn FnOnce(CommitTs) -> Bytes + Send>,
        Vec<Attachment>,
        Responder<Bytes>,
    ),
    /// An encoded command that needs no commit timestamp.
    Encoded(Bytes, Responder<Bytes>),
}

/// Fails a request that was never proposed.
pub(crate) fn reject(request: Request, error: Error) {
    match request.proposal {
        Proposal::Write(_, responder) | Proposal::Derived(_, responder) => reply(responder, Err(error)),
        Proposal::Conditional(_, responder) => reply(responder, Err(error)),
        Proposal::Remote(_, _, responder)
        | Proposal::SetSchema(_, responder)
        | Proposal::Timed(.., responder)
        | Proposal::ClosedTimestamp(responder)
        | Proposal::Encoded(_, responder) => reply(responder, Err(error)),
    }
}

/// Sends a result. The caller may have stopped waiting, in which case it is dropped.
pub(crate) fn reply<T>(responder: Responder<T>, outcome: Result<T>) {
    let _ = responder.send(outcome);
}
