//! The batching [`Writer`], for high-throughput ingest.
//!
//! ```text
//!  write() ── waits for buffer space ──▶ inbox ──▶ batcher: one queue per row ─────▶ concurrent write RPCs
//!     ▲                                              │  an in-flight row holds back its later mutations
//!     └── ticket: one result per write ◀─────────────┘  failed writes are retried, failed over or reported
//! ```
//! `batcher`, with `rows`, `linger` and `flushes`, is a state machine without I/O. `task` owns it and sends the RPCs.
//! `unconfirmed` holds the written rows that wait for the peer regions.

mod batcher;
#[cfg(test)]
mod batcher_tests;
mod flushes;
mod linger;
mod pending;
#[cfg(test)]
mod random_tests;
mod rows;
mod task;
mod unconfirmed;

use crate::error::{ClientError, Result};
use crate::model::mutation::{RowMutation, Written};
use crate::table::Table;
use crate::writer::pending::{Flush, FlushResult, PendingWrite};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason, limits};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;

/// Capacity of the channel to the writer's task. Memory is bounded separately, by `buffer_bytes_max`.
const INBOX_WRITES: usize = 4_096;

/// The batching and buffering limits of a [`Writer`]. Out-of-range values are clamped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriterOptions {
    /// The maximum size of queued and in-flight mutations, above which [`Writer::write`] waits. Default: 64 MiB; range:
    /// 1 KiB to 4 GiB. Encoded in-flight batches can use as much memory again.
    pub buffer_bytes_max: usize,
    /// The target batch size. A larger row is sent alone. Default: 256 KiB; maximum: 16 MiB.
    pub batch_bytes: usize,
    /// The maximum number of rows per batch. Default: 1,000; maximum: 65,536.
    pub batch_rows: usize,
    /// How long a partial batch waits for more rows. Default: 5 ms; maximum: 10 s.
    ///
    /// While writes keep arriving for many tablets, or the servers are slow, it waits up to 100 times as long: each
    /// batch costs the servers a log entry. A flush ends the wait.
    pub linger: Duration,
    /// The maximum number of in-flight batches per tablet. They never share a row. Default: 4; range: 1 to 64.
    pub in_flight_max: usize,
    /// Completes a write only when every peer region has it, and waits this long for that. Default: `None`.
    ///
    /// The wait does not delay later batches, but the write stays in the buffer. If it ends without a confirmation, the
    /// ticket and the next flush fail with the reason `PEER_PENDING`: the write is durable in its region and is still
    /// being replicated. On a table without a live link, writes fail with `NOT_REPLICATED` and have no effect.
    pub wait_for_peer: Option<Duration>,
}

impl Default for WriterOptions {
    fn default() -> WriterOptions {
        WriterOptions {
            buffer_bytes_max: 64 << 20,
            batch_bytes: 256 << 10,
            batch_rows: 1_000,
            linger: Duration::from_millis(5),
            in_flight_max: 4,
            wait_for_peer: None,
        }
    }
}

impl WriterOptions {
    /// Sets [`buffer_bytes_max`](field@Self::buffer_bytes_max).
    pub fn buffer_bytes_max(mut self, buffer_bytes_max: usize) -> WriterOptions {
        self.buffer_bytes_max = buffer_bytes_max;
        self
    }

    /// Sets [`batch_bytes`](field@Self::batch_bytes).
    pub fn batch_bytes(mut self, batch_bytes: usize) -> WriterOptions {
        self.batch_bytes = batch_bytes;
        self
    }

    /// Sets [`batch_rows`](field@Self::batch_rows).
    pub fn batch_rows(mut self, batch_rows: usize) -> WriterOptions {
        self.batch_rows = batch_rows;
        self
    }

    /// Sets [`linger`](field@Self::linger).
    pub fn linger(mut self, linger: Duration) -> WriterOptions {
        self.linger = linger;
        self
    }

    /// Sets [`in_flight_max`](field@Self::in_flight_max).
    pub fn in_flight_max(mut self, in_flight_max: usize) -> WriterOptions {
        self.in_flight_max = in_flight_max;
        self
    }

    /// Sets [`wait_for_peer`](field@Self::wait_for_peer).
    pub fn wait_for_peer(mut self, wait_for_peer: impl Into<Option<Duration>>) -> WriterOptions {
        self.wait_for_peer = wait_for_peer.into();
        self
    }

    fn bounded(self) -> WriterOptions {
        WriterOptions {
            buffer_bytes_max: self.buffer_bytes_max.clamp(1 << 10, u32::MAX as usize),
            batch_bytes: self.batch_bytes.clamp(1, limits::ROW_MUTATION_BYTES_MAX),
            batch_rows: self.batch_rows.clamp(1, limits::BATCH_ROWS_MAX),
            linger: self.linger.min(Duration::from_secs(10)),
            in_flight_max: self.in_flight_max.clamp(1, 64),
            wait_for_peer: self.wait_for_peer,
        }
    }
}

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
/// When the last clone is dropped, accepted writes complete in the background.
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
    memory: Arc<Semaphore>,
    bytes_max: usize,
    deadline: Duration,
    acknowledged: FlushCursor,
}

/// The last flush whose result a clone of the writer has seen. Tracking it per clone reports an error to each clone
/// exactly once.
#[derive(Debug, Default)]
struct FlushCursor {
    local: AtomicU64,
    /// The maximum over all clones.
    global: Arc<AtomicU64>,
}

impl FlushCursor {
    fn advance(&self, flush: u64) {
        self.local.fetch_max(flush, Ordering::Relaxed);
        self.global.fetch_max(flush, Ordering::Relaxed);
    }
}

impl Clone for FlushCursor {
    /// A new clone sees only errors that no flush has reported yet. Otherwise, a writer that is cloned per request
    /// would report one old error forever.
    fn clone(&self) -> FlushCursor {
        FlushCursor {
            local: AtomicU64::new(self.global.load(Ordering::Relaxed)),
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
    fn start(table: Table, options: WriterOptions) -> Writer {
        let options = options.bounded();
        let (inbox, messages) = mpsc::channel(INBOX_WRITES);
        let writer = Writer {
            inbox,
            memory: Arc::new(Semaphore::new(options.buffer_bytes_max)),
            bytes_max: options.buffer_bytes_max,
            deadline: table.shared.options.retry.deadline,
            acknowledged: FlushCursor::default(),
        };
        tokio::spawn(task::run(table, options, messages));
        writer
    }

    /// Queues a mutation, waiting for buffer space if necessary. Returns a ticket that resolves to the write's result.
    ///
    /// The retry deadline starts when the mutation is queued. Until its first attempt, it starts again whenever the
    /// row's tablet completes a batch, so a writer that is merely saturated fails no writes.
    ///
    /// # Errors
    ///
    /// Fails with the reason `REQUEST_INVALID` if the writer has been closed. The mutation is then not written.
    pub async fn write(&self, mutation: RowMutation) -> Result<WriteTicket> {
        // A mutation that is larger than the buffer reserves all of it.
        let bytes = mutation.bytes_len().min(self.bytes_max);
        let permits = u32::try_from(bytes).expect("the buffer is bounded at 4 GiB");
        let memory = self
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
    /// Returns one of the errors if any of those writes failed. Each existing clone sees the failure once, at its next
    /// flush. A clone created later sees only errors that no flush has reported yet.
    pub async fn flush(&self) -> Result<()> {
        self.flush_with(Message::Flush).await
    }

    /// Flushes, then closes the writer and all its clones.
    pub async fn close(self) -> Result<()> {
        self.flush_with(Message::Close).await
    }

    async fn flush_with(&self, message: fn(Flush) -> Message) -> Result<()> {
        let (done, flushed) = oneshot::channel();
        let acknowledged = self.acknowledged.local.load(Ordering::Relaxed);
        let flush = message(Flush { acknowledged, done });
        self.inbox.send(flush).await.map_err(|_| closed())?;
        let FlushResult { number, result } = flushed.await.map_err(|_| stopped())?;
        // Acknowledge only after receiving the result, so that a cancelled flush does not swallow an error.
        self.acknowledged.advance(number);
        result
    }

    /// The size in bytes of the queued and in-flight mutations.
    pub fn buffered_bytes(&self) -> usize {
        self.bytes_max - self.memory.available_permits()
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
