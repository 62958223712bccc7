//! The [`Tablet`] handle: the API of one tablet replica.
//!
//! This file starts and stops a replica and enqueues proposals. The operations are in `writes.rs`, `reads.rs`,
//! `replication.rs`, `catch_up.rs`, `rpo.rs`, `split.rs`, `sync.rs`, `late.rs`, `backup.rs`, `files.rs`,
//! `history.rs` and `undo.rs`.
//!
//! An `async` or generic function is compiled in the crate that calls it. So that an edit of the engine does not
//! recompile the layers above, a method that uses the engine returns a boxed future or goes through [`Store`] (ADR 87).

pub(crate) mod backup;
mod catch_up;
mod files;
mod history;
mod late;
mod local_read;
mod reads;
mod replication;
mod rpo;
mod split;
mod store;
mod sync;
mod undo;
mod writes;

pub use late::LatePage;
pub use store::{Cursor, Store, check_pattern};
pub use sync::SalvagePage;
pub use undo::{UndoPage, UndoRequest};
pub use writes::{CheckAndMutate, MutateIfUnchanged, ReadModifyWrite, WriteOptions, WriteOutcome};

use crate::apply::inherit;
use crate::apply::machine::TabletStateMachine;
use crate::descriptor::TabletDescriptor;
use crate::error;
use crate::propose::proposal::{Proposal, Request, Responder};
use crate::propose::proposer::{Proposer, QUEUE_LEN};
use crate::settings::TabletSettings;
use crate::shared::Shared;
use crate::storage::factory::EngineFactory;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::{Error, Result, TableSchema};
use tidemark_consensus::{Group, Host};
use tidemark_engine::{Engine, EngineError};
use tidemark_runtime::{ByteBudget, CancellationToken, ClockVerdict, Metrics, SharedClock, Tasks};
use tokio::sync::{mpsc, oneshot};

/// Overhead charged to the queue budget for each request, in addition to its payload.
const REQUEST_BYTES: usize = 256;

/// The parameters of [`Tablet::start`].
pub struct TabletOptions {
    /// The tablet's identity and key range.
    pub descriptor: TabletDescriptor,
    /// The node's Raft host.
    pub host: Host,
    /// Opens the tablet's engine.
    pub factory: Arc<dyn EngineFactory>,
    /// Wall and monotonic time.
    pub clock: SharedClock,
    /// Whether this node's clock is trusted (R8). While it is not, writes fail with `CLOCK_SKEW`; reads and remote
    /// batches continue.
    pub clock_verdict: Arc<ClockVerdict>,
    /// Runs the tablet's background tasks.
    pub tasks: Tasks,
    /// Limits and intervals.
    pub settings: TabletSettings,
    /// The node's memory for evaluating conditional writes.
    pub evaluation_memory: ByteBudget,
    /// The node's memory for the series that backups, restores, copies, comparisons and undos decode.
    pub decoding_memory: ByteBudget,
    /// The schema that the leader proposes if the tablet has none yet.
    pub initial_schema: Option<Arc<TableSchema>>,
    /// The metrics registry.
    pub metrics: Metrics,
}

/// A handle to this node's replica of a tablet. Clones refer to the same replica.
#[derive(Clone)]
pub struct Tablet {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Arc<Shared>,
    host: Host,
    group: Group,
    queue: mpsc::Sender<Request>,
    budget: ByteBudget,
    decoding_memory: ByteBudget,
    shutdown: CancellationToken,
}

fn spawn_tasks(tasks: &Tasks, proposer: Proposer, shared: &Arc<Shared>, shutdown: &CancellationToken) {
    let tablet = shared.descriptor.tablet;
    tasks.spawn(format!("proposer {tablet}"), proposer.run());
    let flusher = run_flusher(shared.clone(), shutdown.child_token());
    tasks.spawn(format!("flusher {tablet}"), flusher);
    let sweeper = crate::sync::sweeper::run(shared.clone(), shutdown.child_token());
    tasks.spawn(format!("sweeper {tablet}"), sweeper);
}

impl Tablet {
    /// Opens the engine and starts the Raft replica and background tasks. For a new tablet, the caller must then
    /// initialise the Raft group ([`Tablet::group`]).
    pub fn start(options: TabletOptions) -> BoxFuture<'static, Result<Tablet>> {
        Box::pin(Tablet::open(options))
    }

    async fn open(options: TabletOptions) -> Result<Tablet> {
        let TabletOptions {
            descriptor,
            host,
            factory,
            clock,
            clock_verdict,
            tasks,
            settings,
            evaluation_memory,
            decoding_memory,
            initial_schema,
            metrics,
        } = options;
        settings.validate()?;
        let budget = ByteBudget::new(settings.queue_bytes_max);
        let log = host.log().clone();
        let purged = log.state(descriptor.tablet.group()).purged;
        let open = move || -> Result<(Arc<Shared>, TabletStateMachine)> {
            let engine = factory
                .open(descriptor.tablet)
                .and_then(|engine| inherit::run(&*engine, &descriptor).map(|()| engine))
                .map_err(|e| error::engine(&descriptor, e))?;
            let shared = Arc::new(Shared::new(
                descriptor,
                settings,
                clock,
                clock_verdict,
                factory,
                engine,
                &metrics,
            ));
            let machine = TabletStateMachine::open(shared.clone(), log).map_err(|f| {
                let cause = if tidemark_base::version::is_about_newer_data(&f.0) {
                    EngineError::Unsupported("a state record has a format that this release does not know".to_owned())
                } else {
                    EngineError::Inconsistent(f.0)
                };
                start_error(&shared, error::engine(&shared.descriptor, cause))
            })?;
            machine
                .check_covers(purged)
                .map_err(|e| error::engine(&shared.descriptor, e))?;
            Ok((shared, machine))
        };
        let opened = tidemark_runtime::spawn_blocking(open).await;
        let (shared, machine) = opened.map_err(|e| Error::internal(format!("opening a tablet panicked: {e}")))??;
        let group = host
            .start_group(shared.descriptor.tablet.group(), Box::new(machine))
            .await
            .map_err(|e| start_error(&shared, error::consensus(&shared.descriptor, e)))?;
        let (queue, requests) = mpsc::channel(QUEUE_LEN);
        let shutdown = CancellationToken::new();
        let proposer = Proposer::new(
            shared.clone(),
            group.clone(),
            host.log().clone(),
            shutdown.child_token(),
            requests,
            initial_schema,
            evaluation_memory,
        );
        spawn_tasks(&tasks, proposer, &shared, &shutdown);
        Ok(Tablet {
            inner: Arc::new(Inner {
                shared,
                host,
                group,
                queue,
                budget,
                decoding_memory,
                shutdown,
            }),
        })
    }

    /// The tablet's identity and key range.
    pub fn descriptor(&self) -> &TabletDescriptor {
        &self.inner.shared.descriptor
    }

    /// The tablet's Raft group.
    pub fn group(&self) -> &Group {
        &self.inner.group
    }

    /// Flushes a consistent snapshot of the applied state to disk, so that a restart replays only later entries.
    pub fn flush(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let shared = self.inner.shared.clone();
            match tidemark_runtime::spawn_blocking(move || shared.flush()).await {
                Ok(flushed) => flushed.map_err(error::engine_error),
                Err(error) => Err(Error::internal(format!("the flush task failed: {error}"))),
            }
        })
    }

    /// Requests a background flush, unless one is running.
    pub fn request_flush(&self) {
        self.inner.shared.flush_requested.notify_one();
    }

    /// Stops this replica and fails pending requests. The log and the engine's files remain. The engine closes when its
    /// last cursor is dropped.
    pub async fn stop(&self) {
        self.inner.shutdown.cancel();
        self.inner.host.stop_group(self.inner.group.id()).await;
        // Other tasks may keep handles. Release the engine regardless, or it could not be reopened.
        self.inner.shared.replace_engine(None);
    }

    /// The schema as applied from the log.
    pub fn schema(&self) -> Option<Arc<TableSchema>> {
        self.inner.shared.schema()
    }

    /// True if this node believes that it is the leader.
    pub fn is_leader(&self) -> bool {
        self.inner.group.leadership().is_leader()
    }

    /// True if this replica leads, has applied the entries of earlier terms, and is not blocked, faulty or retired.
    pub fn accepts_writes(&self) -> bool {
        let leadership = self.inner.group.leadership();
        leadership.is_leader()
            && leadership.leader.is_some()
            && leadership.ready
            && !self.inner.shared.no_space.load(Ordering::Relaxed)
            && !self.is_retired()
            && self.error().is_none()
    }

    /// Proposes a schema if it is newer than the applied one.
    ///
    /// A change of retention or a new peer fails with `CLOCK_SKEW` while the clock is not trusted; retry.
    pub async fn set_schema(&self, schema: Arc<TableSchema>) -> Result<()> {
        if self.schema().is_some_and(|applied| applied.revision >= schema.revision) {
            return Ok(());
        }
        let bytes = tidemark_records::schema::encode(&schema).len();
        self.propose_and_wait(bytes, |responder| Proposal::SetSchema(schema, responder))
            .await
            .map(drop)
    }

    /// The current engine, for this crate and for tests. The layers above use [`Tablet::store`].
    pub fn engine(&self) -> std::result::Result<Arc<dyn Engine>, EngineError> {
        self.inner.shared.engine()
    }

    /// Bytes written to the engine since its last flush; 0 once the tablet has stopped.
    pub fn unflushed_bytes(&self) -> u64 {
        self.engine().map_or(0, |engine| engine.unflushed_bytes())
    }

    /// Size of the engine's files in bytes; 0 once the tablet has stopped.
    pub fn disk_bytes(&self) -> u64 {
        self.engine().map_or(0, |engine| engine.disk_bytes())
    }

    /// About how many of those bytes belong to families with the cells layout, or are tombstones.
    pub fn cell_bytes(&self) -> u64 {
        self.engine().map_or(0, |engine| engine.cell_bytes())
    }

    /// A failure that needs an operator: a fault in apply or in the Raft group, or a poisoned engine.
    pub fn error(&self) -> Option<String> {
        let shared = &self.inner.shared;
        let fault = shared.fault.lock().clone();
        let fault = fault.or_else(|| self.inner.group.fault());
        fault.or_else(|| shared.engine().ok()?.poisoned())
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.inner.shared
    }

    /// Enqueues a proposal and waits for the body of its response.
    pub(crate) async fn propose_and_wait(
        &self,
        bytes: usize,
        proposal: impl FnOnce(Responder<Bytes>) -> Proposal,
    ) -> Result<Bytes> {
        let (responder, outcome) = oneshot::channel();
        self.enqueue(bytes, proposal(responder))?;
        self.wait(outcome).await
    }

    /// Adds a proposal to the queue without waiting. Fails if the queue or the disk is full.
    fn enqueue(&self, bytes: usize, proposal: Proposal) -> Result<()> {
        self.inner.shared.check_not_retired()?;
        let descriptor = &self.inner.shared.descriptor;
        if self.inner.shared.no_space.load(Ordering::Relaxed) {
            return Err(error::apply_blocked(descriptor));
        }
        let bytes = (bytes + REQUEST_BYTES).min(self.inner.budget.capacity());
        let permit = self.inner.budget.try_acquire(bytes);
        let permit = permit.ok_or_else(|| error::queue_full(descriptor))?;
        self.inner
            .queue
            .try_send(Request { proposal, permit })
            .map_err(|e| match e {
                mpsc::error::TrySendError::Full(_) => error::queue_full(descriptor),
                mpsc::error::TrySendError::Closed(_) => error::stopped("the tablet is no longer running on this node"),
            })
    }

    /// Waits for a proposal's result, up to the write timeout. If the caller stops waiting, a write that is still
    /// queued is dropped; everything else proceeds.
    async fn wait<T>(&self, outcome: oneshot::Receiver<Result<T>>) -> Result<T> {
        let timeout = Duration::from_millis(self.inner.shared.settings.write_timeout_ms);
        match tokio::time::timeout(timeout, outcome).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(error::unknown_outcome(
                "the tablet stopped before the proposal completed",
            )),
            Err(_) => Err(error::unknown_outcome(format!(
                "the proposal timed out after {} ms",
                timeout.as_millis()
            ))),
        }
        .map_err(|e| {
            if e.object_name().is_empty() {
                e.object(self.descriptor().to_string())
            } else {
                e
            }
        })
    }
}

/// `REPLICA_DAMAGED` if loading the state or replaying the log met a damaged file; otherwise `error`.
fn start_error(shared: &Shared, error: Error) -> Error {
    let corruption = shared.engine().ok().and_then(|engine| engine.take_corruption());
    corruption.map_or(error, |text| {
        error::engine(&shared.descriptor, EngineError::Corruption(text))
    })
}

/// The flusher task: runs requested flushes one at a time.
async fn run_flusher(shared: Arc<Shared>, shutdown: CancellationToken) {
    loop {
        tokio::select! {
            _ = shutdown.cancelled() => return,
            _ = shared.flush_requested.notified() => {}
        }
        let flushing = shared.clone();
        match tidemark_runtime::spawn_blocking(move || flushing.flush()).await {
            Ok(Ok(()) | Err(EngineError::Cancelled)) => {}
            Ok(Err(error)) => tracing::warn!(tablet = %shared.descriptor, %error, "flush failed; will retry"),
            Err(error) => tracing::error!(tablet = %shared.descriptor, %error, "flush panicked"),
        }
        // Requests are repeated while their reason holds. Those made during this flush would only add a tiny file.
        let _ = futures::FutureExt::now_or_never(shared.flush_requested.notified());
    }
}
