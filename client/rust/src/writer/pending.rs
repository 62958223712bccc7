//! The inputs and outputs of the batcher: pending writes, flushes, batches and their results.

use crate::error::{ClientError, Failure, Result, Tally};
use crate::model::mutation::RowMutation;
use crate::rpc::retry::RejectedView;
use crate::rpc::routing::RoutingView;
use std::sync::Arc;
use tidemark_base::limits;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

/// The request ID of a batch.
pub(crate) type RequestId = [u8; limits::REQUEST_ID_BYTES];

/// A write that has not completed.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    /// Identifies the write's row among the rows with incomplete writes.
    pub(super) slot: usize,
    pub(crate) mutation: RowMutation,
    /// Receives the name of the region that acknowledged the write.
    pub(super) done: oneshot::Sender<Result<Arc<str>>>,
    /// The write's share of the buffer, released on completion.
    pub(super) memory: Option<OwnedSemaphorePermit>,
    pub(super) deadline: Instant,
    pub(super) flush: u64,
    pub(super) attempts: u32,
    /// How often its backoff has grown.
    pub(super) backoffs: u32,
    /// Whether an attempt may have been applied.
    pub(super) uncertain: bool,
    /// The routing view with which the write was first rejected.
    pub(super) rejected_view: RejectedView,
    pub(super) last_error: Option<ClientError>,
}

impl PendingWrite {
    pub(crate) fn new(
        mutation: RowMutation,
        done: oneshot::Sender<Result<Arc<str>>>,
        memory: Option<OwnedSemaphorePermit>,
        deadline: Instant,
    ) -> PendingWrite {
        PendingWrite {
            slot: 0,
            mutation,
            done,
            memory,
            deadline,
            flush: 0,
            attempts: 0,
            backoffs: 0,
            uncertain: false,
            rejected_view: RejectedView::default(),
            last_error: None,
        }
    }
}

/// A request to be notified when all earlier writes have completed.
pub(crate) type Flush = oneshot::Sender<FlushResult>;

/// The result of a flush.
#[derive(Clone, Debug, Default)]
pub(crate) struct FlushResult {
    /// The flush number, starting at 1.
    pub(crate) number: u64,
    /// The failures of all writes before it, since the writer began.
    pub(crate) failed: Tally,
}

/// Rows to send in one request.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) view: Arc<RoutingView>,
    /// The tablet's index in the view.
    pub(crate) tablet: usize,
    pub(crate) request_id: RequestId,
    pub(crate) rows: Vec<PendingWrite>,
}

/// The result of a batch: one outcome per row, in batch order.
#[derive(Debug)]
pub(crate) struct BatchResult {
    pub(crate) region: usize,
    pub(crate) tablet_id: u64,
    /// The revision of the routing view that the batch used.
    pub(crate) revision: u64,
    /// The batch's request ID, even if the request did not carry it.
    pub(crate) request_id: RequestId,
    /// Each write with the name of the region that acknowledged it, or its failure.
    pub(crate) rows: Vec<(PendingWrite, std::result::Result<Arc<str>, Failure>)>,
}
