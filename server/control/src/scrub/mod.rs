//! The scrub: finds damage in data that no request reads (ADR 37).
//!
//! Each replica verifies its files, and then each leader compares the replicas' cells. Both proceed in bounded steps
//! ([`ScrubCall`]), which `schedule` runs in the background and `tidemark table scrub` runs on request.
//!
//! | module | responsibility |
//! |---|---|
//! | this file | serves the steps, and verifies suspected replicas at once |
//! | `compare` | collects the replicas' digests and judges them |
//! | `schedule` | which replica is due, the throttle and the saved progress |

mod compare;
mod schedule;

pub(crate) use schedule::may_name_row;

use crate::damage::Stage;
use crate::registry::TabletRegistry;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, NodeId, Reason, Result, TabletId};
use tidemark_records::resume;
use tidemark_runtime::metrics::{Counter, Gauge, GaugeFamily};
use tidemark_runtime::{CancellationToken, Metrics, SharedClock};
use tidemark_tablet::Tablet;
use tracing::info;

/// A step ends with the file that reaches this size.
const FILE_STEP_BYTES: u64 = 32 << 20;
/// Interval between looks for suspected replicas and disputed feed records.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The pace of the scrub.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScrubSettings {
    /// Time from the end of one scrub of a replica to the next; zero disables the background scrub.
    pub interval: Duration,
    /// Bytes per second that the background scrub reads on a node, on average.
    pub bytes_per_second: u64,
    /// The size of the cells that are compared at one log index, counting 64 bytes besides each value.
    pub slice_bytes: u64,
}

impl Default for ScrubSettings {
    fn default() -> ScrubSettings {
        ScrubSettings {
            interval: Duration::from_secs(7 * 86_400),
            bytes_per_second: 16 << 20,
            slice_bytes: 128 << 20,
        }
    }
}

/// One step, on one replica. A cursor is empty at first, and then the previous [`ScrubReply::next`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScrubCall {
    /// Verifies the next files.
    VerifyFiles(Bytes),
    /// Compares the next slice of cells on all voters. Leader only.
    Compare(Bytes),
    /// Digests the slice of the compare command at this log index.
    Digest(u64),
    /// Hashes this feed record.
    HashFeedRecord(u64),
    /// Marks the replica as diverged, with this cause.
    MarkDiverged(String),
}

/// The result of a step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubReply {
    /// Bytes of files covered, or an estimate of the stored size of the cells.
    pub bytes: u64,
    /// The cursor of the next step; empty after the last.
    pub next: Bytes,
    /// The requested hash; `None` if the replica lacks the slice or the record.
    pub hash: Option<u128>,
    /// What is wrong, or could not be checked.
    pub findings: Vec<String>,
}

/// Carries steps to the other nodes.
pub trait ScrubTransport: Send + Sync + 'static {
    /// Calls [`Scrubber::serve`] on `node`. It must time out on its own.
    fn scrub(&self, node: NodeId, tablet: TabletId, call: ScrubCall) -> BoxFuture<'_, Result<ScrubReply>>;
}

/// Scrubs this node's replicas.
pub struct Scrubber {
    node: NodeId,
    tablets: Arc<TabletRegistry>,
    transport: Arc<dyn ScrubTransport>,
    clock: SharedClock,
    settings: ScrubSettings,
    metrics: ScrubMetrics,
}

struct ScrubMetrics {
    verified_bytes: Counter,
    compared_bytes: Counter,
    mismatches: Counter,
    due: Gauge,
    completed_at: GaugeFamily,
}

impl ScrubMetrics {
    fn new(metrics: &Metrics) -> ScrubMetrics {
        let counter = |name, help| metrics.counter(name, help, &[]).unlabelled();
        let gauge = |name, help| metrics.gauge(name, help, &[]).unlabelled();
        ScrubMetrics {
            verified_bytes: counter(
                "tidemark_scrub_verified_bytes",
                "Bytes of files verified against their checksums.",
            ),
            compared_bytes: counter(
                "tidemark_scrub_compared_bytes",
                "Bytes of cells that this node compared between replicas, as their leader.",
            ),
            mismatches: counter(
                "tidemark_scrub_unresolved_slices",
                "Compared slices that no majority of the replicas could read and agree on. An operator must act.",
            ),
            due: gauge(
                "tidemark_scrub_replicas_due",
                "Replicas of this node whose scrub is due or running.",
            ),
            completed_at: metrics.gauge(
                "tidemark_scrub_last_completion_timestamp_seconds",
                "When this process last finished the scrub of a replica; absent if it has not.",
                &[],
            ),
        }
    }
}

impl Scrubber {
    /// Creates the scrubber of the node that `tablets` belongs to.
    pub fn new(
        tablets: Arc<TabletRegistry>,
        transport: Arc<dyn ScrubTransport>,
        settings: ScrubSettings,
    ) -> Arc<Scrubber> {
        let deps = tablets.deps();
        Arc::new(Scrubber {
            node: deps.node,
            clock: deps.clock.clone(),
            metrics: ScrubMetrics::new(&deps.metrics),
            tablets,
            transport,
            settings,
        })
    }

    /// Runs the background scrub and the checks of suspected replicas until `shutdown`.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let loops = futures::future::join(self.scrub_periodically(), self.recheck_periodically());
        shutdown.run_until_cancelled(loops).await;
    }

    /// Runs a step on any node's replica.
    pub fn call(&self, node: NodeId, id: TabletId, call: ScrubCall) -> BoxFuture<'_, Result<ScrubReply>> {
        if node == self.node {
            Box::pin(self.serve(id, call))
        } else {
            self.transport.scrub(node, id, call)
        }
    }

    /// Runs a step on this node's replica.
    pub async fn serve(&self, id: TabletId, call: ScrubCall) -> Result<ScrubReply> {
        let mut reply = ScrubReply::default();
        match call {
            ScrubCall::VerifyFiles(cursor) => {
                if !self.tablets.is_damaged(id) {
                    match self.verify_files(id, &cursor).await {
                        Err(e) if e.reason() == Reason::ReplicaDamaged => self.tablets.suspect(id, e.message()),
                        other => return other,
                    }
                }
                let cause = self.tablets.damaged().remove(&id).unwrap_or_default();
                reply.findings = vec![format!("the replica on {} is damaged: {cause}", self.node)];
            }
            ScrubCall::Compare(cursor) => return self.compare(&self.replica(id)?, &cursor).await,
            ScrubCall::Digest(index) => {
                if let Some(slice) = self.replica(id)?.slice_digest(index).await? {
                    (reply.bytes, reply.hash) = (slice.stored_bytes, Some(slice.hash.into()));
                    reply.next = slice.next.as_ref().map(resume::encode).unwrap_or_default();
                }
            }
            ScrubCall::HashFeedRecord(seq) => reply.hash = self.replica(id)?.feed_record_hash(seq).await?,
            ScrubCall::MarkDiverged(cause) => {
                self.replica(id)?;
                self.tablets.mark(id, Stage::Diverged, &cause);
            }
        }
        Ok(reply)
    }

    fn replica(&self, id: TabletId) -> Result<Tablet> {
        let message = || format!("{} runs no replica of {id}", self.node);
        let stopped = || Error::unavailable(Reason::ReplicaStopped, message(), Duration::from_millis(200));
        self.tablets.get(id).ok_or_else(stopped)
    }

    async fn verify_files(&self, id: TabletId, cursor: &[u8]) -> Result<ScrubReply> {
        let verified = self.replica(id)?.verify_files(cursor, FILE_STEP_BYTES).await?;
        self.metrics.verified_bytes.add(verified.bytes);
        Ok(ScrubReply {
            bytes: verified.bytes,
            next: verified.next,
            ..ScrubReply::default()
        })
    }

    async fn recheck_periodically(&self) {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            let marked = self.tablets.marks().to_verify(self.clock.monotonic());
            for id in marked {
                self.verify_marked(id).await;
            }
            for tablet in self.tablets.all() {
                self.settle_feed_disputes(&tablet).await;
            }
        }
    }

    /// Verifies all files without a throttle, and confirms or clears the mark.
    async fn verify_marked(&self, id: TabletId) {
        let mut cursor = Bytes::new();
        loop {
            cursor = match self.verify_files(id, &cursor).await {
                Ok(reply) if reply.next.is_empty() => break,
                Ok(reply) => reply.next,
                Err(error) if error.reason() == Reason::ReplicaDamaged && self.tablets.is_damaged(id) => {
                    self.tablets.mark(id, Stage::Confirmed, error.message());
                    return self.tablets.marks().postpone_verification(id, self.clock.monotonic());
                }
                Err(error) => return tracing::debug!(tablet = %id, %error, "cannot verify the replica; will retry"),
            };
        }
        if self.tablets.marks().verified(id, self.clock.monotonic()) {
            info!(tablet = %id, "all files of the replica are intact; it is no longer marked as damaged");
        }
    }
}
