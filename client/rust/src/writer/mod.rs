//! The batching [`Writer`], for high-throughput ingest.
//!
//! ```text
//!  write() ── waits for buffer space ──▶ inbox ──▶ batcher: one queue per row ─────▶ concurrent write RPCs
//!     ▲                                              │  an in-flight row holds back its later mutations
//!     └── ticket: one result per write ◀─────────────┘  failed writes are retried, failed over or reported
//! ```
//! `batcher`, with `rows`, `linger` and `flushes`, is a state machine without I/O. `task` owns it, and `send` makes the
//! RPCs. `unconfirmed` holds the writes that wait for the peer regions, and `resend` the rows of those that do not.

mod batcher;
#[cfg(test)]
mod batcher_tests;
mod flushes;
mod linger;
mod options;
mod outcomes;
mod pending;
#[cfg(test)]
mod random_tests;
mod resend;
mod rows;
mod send;
mod stats;
mod task;
mod unconfirmed;

pub use options::{WhenFull, WriterOptions};
pub use stats::WriterStats;

use crate::error::{ClientError, Result};
use crate::model::mutation::{RowMutation, Written};
use crate::table::Table;
use crate::writer::pending::{Flush, FlushResult, PendingWrite};
use batcher::Batcher;
use parking_lot::Mutex;
use resend::Resender;
use stats::Gauges;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use task::Task;
use tidemark_base::{ErrorKind, Reason};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tracing::Instrument;

/// Capacity of the channel to the writer's task. Memory is bounded separately, by `buffer_bytes_max`.
const INBOX_WRITES: usize = 4_096;

/// Batches writes to one table. Clones are cheap and share the buffer and the ordering guarantee.
///
/// **Ordering:** mutations of the same row are applied in the order of the [`write`](Self::write) calls. Different rows
/// are independent. Consecutive mutations of a row share a batch, so batches stay full even if there are few rows.
///
/// **Backpressure:** `write` waits while the buffer ([`WriterOptions::buffer_bytes_max`]) is full.
///
/// **Errors:** each write's [`WriteTicket`] resolves to its result. Tickets may be dropped, because
/// [`flush`](Self::flush) and [`close`](Self::close) also report failed writes.
///
/// **Retries:** [idempotent](RowMutation::is_idempotent) mutations are retried after a lost response, in another region
/// if necessary. Other mutations then fail with [`ErrorKind::UnknownOutcome`].
///
/// **Regions:** the writer follows the table's owner and its [weights](Table::set_region_weights), and keeps the
/// order of each row's mutations when they change.
///
/// **Loss of a region:** if the client knows several regions, the writer keeps each acknowledged row until the peers
/// have it. If its region fails before that, the writer sends the row to the others, with its original commit
/// timestamp. So it undoes no later write or delete, and does not count twice. A row that cannot be resent fails the
/// next flush with `PEER_PENDING`. See [`WhenFull`] and [`WriterStats`]. A [pinned](Table::in_region) table keeps none.
///
/// **End with [`close`](Self::close).** If the last clone is dropped instead, accepted writes complete in the
/// background, and the end of the process can lose them. The writer logs that as an error.
///
/// ```no_run
/// # async fn example(table: tidemark_client::Table) -> Result<(), tidemark_client::ClientError> {
/// use tidemark_client::{RowMutation, Timestamp, WriterOptions};
/// let writer = table.writer(WriterOptions::default());
/// for device in 0..10_000 {
///     let row = RowMutation::new(format!("device-{device:05}")).put("m", "temperature", Timestamp::now(), 21.5);
///     let _ticket = writer.write(row).await?;
/// }
/// writer.close().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Writer {
    inbox: mpsc::Sender<Message>,
    gauges: Gauges,
    deadline: Duration,
    seen: FlushCursor,
    _last_clone: Arc<DropCheck>,
}

/// Reports the writes that are incomplete when the last clone of a writer is dropped. A drop cannot wait for them.
#[derive(Debug)]
struct DropCheck {
    table: Arc<str>,
    gauges: Gauges,
}

impl Drop for DropCheck {
    fn drop(&mut self) {
        let buffered_bytes = self.gauges.read().buffered_bytes;
        if buffered_bytes > 0 {
            tracing::error!(
                table = %self.table,
                buffered_bytes,
                "a writer was dropped with incomplete writes, which are lost if the process ends; await Writer::close"
            );
        }
    }
}

/// The last flush whose result a clone of the writer has seen. Tracking it per clone reports a failure to each clone
/// exactly once.
#[derive(Debug, Default)]
struct FlushCursor {
    local: Mutex<Arc<FlushResult>>,
    /// The latest of all clones.
    global: Arc<Mutex<Arc<FlushResult>>>,
}

impl FlushCursor {
    fn advance(&self, flush: FlushResult) {
        let flush = Arc::new(flush);
        for cursor in [&self.local, &*self.global] {
            let mut seen = cursor.lock();
            if seen.number < flush.number {
                *seen = flush.clone();
            }
        }
    }
}

impl Clone for FlushCursor {
    /// A new clone sees only errors that no flush has reported yet. Otherwise, a writer that is cloned per request
    /// would report one old error forever.
    fn clone(&self) -> FlushCursor {
        FlushCursor {
            local: Mutex::new(self.global.lock().clone()),
            global: self.global.clone(),
        }
    }
}

/// A message to the writer's task.
#[derive(Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "nearly every message is a write, and boxing it would allocate"
)]
pub(crate) enum Message {
    Write(PendingWrite),
    Flush(Flush),
    Close(Flush),
}

impl Table {
    /// Creates a batching [`Writer`] for this table. Must be called within a Tokio runtime.
    pub fn writer(&self, options: WriterOptions) -> Writer {
        Writer::start(self.clone(), options)
    }
}

impl Writer {
    fn start(mut table: Table, options: WriterOptions) -> Writer {
        let options = options.bounded();
        let may_fail_over = table.region.is_none() && table.shared.regions.len() > 1;
        table.signs_commits = may_fail_over && options.wait_for_peer.is_none() && options.retained_bytes_max > 0;
        let (inbox, messages) = mpsc::channel(INBOX_WRITES);
        let retry = &table.shared.options.retry;
        let batcher = Batcher::new(options.clone(), retry.clone(), table.shared.active());
        let resender = Arc::new(Resender::new(table.clone(), &options));
        let gauges = Gauges {
            memory: Arc::new(Semaphore::new(options.buffer_bytes_max)),
            bytes_max: options.buffer_bytes_max,
            outcomes: batcher.outcomes.clone(),
            resender: resender.clone(),
        };
        let writer = Writer {
            inbox,
            gauges: gauges.clone(),
            deadline: retry.deadline,
            seen: FlushCursor::default(),
            _last_clone: Arc::new(DropCheck {
                table: table.name.clone(),
                gauges,
            }),
        };
        let task = Task {
            table,
            batcher,
            resender,
            inbox: messages,
            peer_timeout: options.wait_for_peer,
            closing: Vec::new(),
        };
        tokio::spawn(task.run(writer.gauges.clone()));
        writer
    }

    /// Queues a mutation, waiting for buffer space if necessary. Returns a ticket that resolves to the write's result.
    ///
    /// The retry deadline starts when the mutation is queued. Until its first attempt, it starts again whenever the
    /// row's tablet completes a batch, so a writer that is merely saturated fails no writes. For up to 60 attempts that
    /// a node refuses with `NODE_BUSY`, it counts from the writer's last acknowledged batch.
    ///
    /// # Errors
    ///
    /// Fails with the reason `REQUEST_INVALID` if the writer has been closed, and with `RPO_EXCEEDED` as
    /// [`WhenFull::Wait`] describes. The mutation is then not written.
    pub async fn write(&self, mutation: RowMutation) -> Result<WriteTicket> {
        let resender = &self.gauges.resender;
        if resender.is_blocking()
            && let Err(error) = Box::pin(resender.wait_for_room()).await
        {
            return Err(error.giving_back(mutation));
        }
        // A mutation that is larger than the buffer reserves all of it.
        let bytes = mutation.bytes_len().min(self.gauges.bytes_max);
        let permits = u32::try_from(bytes).expect("the buffer is bounded at 4 GiB");
        let memory = self
            .gauges
            .memory
            .clone()
            .acquire_many_owned(permits)
            .await
            .map_err(|_| closed())?;
        let (done, result) = oneshot::channel();
        let pending = PendingWrite::new(mutation, done, Some(memory), Instant::now() + self.deadline);
        self.inbox.send(Message::Write(pending)).await.map_err(|_| closed())?;
        Ok(WriteTicket { result })
    }

    /// Sends all queued writes, and waits until every write accepted so far by any clone has completed.
    ///
    /// # Errors
    ///
    /// If any of those writes failed, returns the most urgent error. So [`ClientError::is_invalid_input`] holds only if
    /// all valid rows are stored. [`ClientError::failed_writes`] has the counts by reason, and the mutations.
    ///
    /// Each existing clone sees a failure once, at its next flush, and the first of them gets the mutation. A clone
    /// created later sees only failures that no flush has reported yet.
    pub async fn flush(&self) -> Result<()> {
        self.flush_with(Message::Flush)
            .instrument(tracing::debug_span!("tidemark.flush"))
            .await
    }

    /// Flushes, then closes the writer and all its clones.
    ///
    /// It also waits until a peer has the rows: for up to 5 s, or until the retry deadline if their region has failed.
    /// In that case, rows that no peer has taken fail with `PEER_PENDING`. Otherwise they stay in
    /// [`WriterStats::rows_at_risk`], and their region ships them when it can.
    pub async fn close(self) -> Result<()> {
        self.flush_with(Message::Close)
            .instrument(tracing::debug_span!("tidemark.close"))
            .await
    }

    async fn flush_with(&self, message: fn(Flush) -> Message) -> Result<()> {
        let (done, flushed) = oneshot::channel();
        let seen = self.seen.local.lock().clone();
        self.inbox.send(message(done)).await.map_err(|_| closed())?;
        let result = flushed.await.map_err(|_| stopped())?;
        // Only now, so that a cancelled flush swallows nothing.
        let mutations = self.gauges.outcomes.lock().take(result.number);
        self.seen.advance(result.clone());
        result.failed.since(&seen.failed).into_result(mutations)
    }

    /// The size in bytes of the queued and in-flight mutations.
    pub fn buffered_bytes(&self) -> usize {
        self.stats().buffered_bytes
    }

    /// The totals so far, and how many rows are at risk.
    pub fn stats(&self) -> WriterStats {
        self.gauges.read()
    }
}

/// A future for the result of one write. Dropping it does not cancel the write.
#[derive(Debug)]
pub struct WriteTicket {
    result: oneshot::Receiver<Result<Arc<str>>>,
}

impl Future for WriteTicket {
    type Output = Result<Written>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<Written>> {
        let result = ready!(Pin::new(&mut self.result).poll(cx));
        let region = result.unwrap_or_else(|_| Err(stopped()))?.to_string();
        Poll::Ready(Ok(Written {
            region,
            committed: None,
        }))
    }
}

fn closed() -> ClientError {
    ClientError::new(
        ErrorKind::FailedPrecondition,
        Reason::RequestInvalid,
        "the writer is closed",
    )
    .with_action("create a new writer")
}

/// The writer's task ended early, through runtime shutdown or a bug, so the write's outcome is unknown.
fn stopped() -> ClientError {
    ClientError::new(
        ErrorKind::UnknownOutcome,
        Reason::Interrupted,
        "the writer stopped before the write completed",
    )
}
