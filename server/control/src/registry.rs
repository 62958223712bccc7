//! Replica reconciliation: [`TabletRegistry`] keeps the tablets running on this node in line with the catalog.
//!
//! It starts the replicas that the catalog places here, destroys those of dropped tables and reopens those that have
//! failed. The loop is level-triggered: each round compares the whole state, so a missed change is picked up by the
//! next round. The registry also chooses which tablet flushes when the shared memtable budget runs low.

use futures::StreamExt;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{ErrorKind, GroupId, NodeId, TabletId};
use tidemark_catalog::{Catalog, CatalogView, TabletRecord};
use tidemark_consensus::Host;
use tidemark_runtime::{CancellationToken, ClockVerdict, Metrics, SharedClock, Tasks};
use tidemark_tablet::{EngineFactory, Tablet, TabletDescriptor, TabletOptions, TabletSettings};
use tracing::{error, info, warn};

/// Minimum time between two attempts to start or reopen a failed tablet.
const REOPEN_BACKOFF_MS: u64 = 5_000;
/// The fraction of the shared memtable budget above which the largest memtable is flushed. The engine's own flushes
/// start at seven eighths.
const FLUSH_THRESHOLD: (u64, u64) = (5, 8);
/// Calls of [`TabletRegistry::relieve_memory`], 200 ms apart, for which a requested flush is awaited.
const FLUSH_ROUNDS_MAX: u32 = 10;
/// Tablets started concurrently. Each start waits for the disk repeatedly and replays its log on one thread, so
/// starting a few hundred sequentially takes minutes after a crash.
const START_CONCURRENCY: usize = 4;
/// Tablets flushed concurrently at shutdown.
const FLUSH_CONCURRENCY: usize = 4;
/// Time to wait for one tablet to initialize, stop or be destroyed before moving on to the others.
const TABLET_TIMEOUT: Duration = Duration::from_secs(5);

/// The dependencies of every tablet on this node.
pub struct TabletDeps {
    /// This node.
    pub node: NodeId,
    /// The node's Raft host.
    pub host: Host,
    /// Opens and destroys the tablets' engines.
    pub factory: Arc<dyn EngineFactory>,
    /// Wall and monotonic time.
    pub clock: SharedClock,
    /// Whether the wall clock is trusted (R8).
    pub clock_verdict: Arc<ClockVerdict>,
    /// The node's task set.
    pub tasks: Tasks,
    /// Limits and intervals of a tablet.
    pub settings: TabletSettings,
    /// The node's metrics registry.
    pub metrics: Metrics,
}

/// The tablet replicas on this node.
pub struct TabletRegistry {
    deps: TabletDeps,
    catalog: Catalog,
    running: RwLock<BTreeMap<TabletId, Tablet>>,
    /// Each tablet's last failure: the error, and when it occurred in monotonic milliseconds.
    failures: RwLock<BTreeMap<TabletId, (String, u64)>>,
    /// The flush being awaited: the tablet, its unflushed bytes at the request, and the remaining rounds.
    pending_flush: Mutex<Option<(TabletId, u64, u32)>>,
}

impl TabletRegistry {
    /// Interval between reconciliation rounds when the catalog does not change.
    pub const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);

    /// Creates a registry with no tablets running.
    pub fn new(deps: TabletDeps, catalog: Catalog) -> Arc<TabletRegistry> {
        Arc::new(TabletRegistry {
            deps,
            catalog,
            running: RwLock::default(),
            failures: RwLock::default(),
            pending_flush: Mutex::default(),
        })
    }

    /// The local replica of a tablet, if it is running.
    pub fn get(&self, tablet: TabletId) -> Option<Tablet> {
        self.running.read().get(&tablet).cloned()
    }

    /// All running replicas.
    pub fn all(&self) -> Vec<Tablet> {
        self.running.read().values().cloned().collect()
    }

    /// Reconciles this node's replicas with the catalog until shutdown.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let mut changes = self.catalog.watch();
        loop {
            self.reconcile().await;
            tokio::select! {
                () = shutdown.cancelled() => return,
                _ = changes.changed() => {}
                () = tokio::time::sleep(Self::RECONCILE_INTERVAL) => {}
            }
        }
    }

    async fn reconcile(&self) {
        let view = self.catalog.view();
        if view.cluster_id.is_none() {
            return;
        }
        let placed: BTreeSet<TabletId> = view.tablets_on(self.deps.node).map(|t| t.id).collect();
        // Remove only tablets known to be dropped: one that is merely absent from a stale view may be newer than the
        // view. Include groups that have a log but do not run, because their table may have been dropped while this
        // node was down.
        let mut known: BTreeSet<TabletId> = self.running.read().keys().copied().collect();
        known.extend(
            self.deps
                .host
                .log()
                .groups()
                .into_iter()
                .filter(|g| *g != GroupId::CATALOG)
                .map(|g| TabletId(g.0)),
        );
        for id in known.into_iter().filter(|id| view.is_dropped(*id)) {
            self.remove(id).await;
        }
        // Start tablets after the removals, because on a full disk a start needs the space that they free.
        futures::stream::iter(placed.iter().copied())
            .for_each_concurrent(START_CONCURRENCY, |id| self.reconcile_tablet(&view, id))
            .await;
        self.failures.write().retain(|id, _| placed.contains(id));
    }

    /// Starts the tablet if it is not running, or reopens it if it has failed.
    async fn reconcile_tablet(&self, view: &CatalogView, id: TabletId) {
        // INV-04: a poisoned log recovers only with a process restart, so reopening engines would be pointless.
        if self.deps.host.log().poisoned().is_some() {
            return;
        }
        let Some(record) = view.tablets.get(&id) else {
            return;
        };
        let known = self.running.read().get(&id).cloned();
        match known {
            None => self.start(view, record).await,
            Some(tablet) => self.reopen_if_failed(view, record, tablet).await,
        }
    }

    async fn start(&self, view: &CatalogView, record: &TabletRecord) {
        if !self.may_retry(record.id) {
            return;
        }
        let Some(table) = view.table_by_id(record.table) else {
            return;
        };
        let descriptor = TabletDescriptor {
            tablet: record.id,
            table: record.table,
            table_name: table.name.clone(),
            range: record.range.clone(),
        };
        let options = TabletOptions {
            descriptor,
            host: self.deps.host.clone(),
            factory: self.deps.factory.clone(),
            clock: self.deps.clock.clone(),
            clock_verdict: self.deps.clock_verdict.clone(),
            tasks: self.deps.tasks.clone(),
            settings: self.deps.settings.clone(),
            initial_schema: view.schema(record.table),
            metrics: self.deps.metrics.clone(),
        };
        match Tablet::start(options).await {
            Ok(tablet) => {
                // Every replica initializes the group with the same voters, so their order does not matter to openraft.
                let voters: BTreeSet<NodeId> = record.replicas.iter().copied().collect();
                let initialized = tokio::time::timeout(TABLET_TIMEOUT, tablet.group().initialize(voters)).await;
                // A timeout means that the log is waiting for disk space. The initialization completes once space is
                // freed, for example by dropping a table.
                if let Ok(Err(e)) = initialized {
                    warn!(tablet = %record.id, error = %e, "cannot initialize the Raft group; will retry");
                    tablet.stop().await;
                    self.record_failure(record.id, e.to_string());
                    return;
                }
                info!(tablet = %record.id, table = %table.name, "tablet started");
                self.failures.write().remove(&record.id);
                self.running.write().insert(record.id, tablet);
            }
            Err(e) if e.kind() == ErrorKind::StorageFull => {
                warn!(tablet = %record.id, table = %table.name, error = %e, "no space to start a tablet; will retry");
                self.record_failure(record.id, e.to_string());
            }
            Err(e) => {
                error!(tablet = %record.id, table = %table.name, error = %e, "a tablet of this node cannot start");
                self.record_failure(record.id, e.to_string());
            }
        }
    }

    /// Reopens a replica that stopped with a poisoned engine or a Raft fault; it replays the log from its last flush.
    /// If the cause persists, such as a corrupt file, reopening fails and is retried every few seconds.
    async fn reopen_if_failed(&self, view: &CatalogView, record: &TabletRecord, tablet: Tablet) {
        let Some(error) = tablet.error() else {
            return;
        };
        if !self.may_retry(record.id) {
            return;
        }
        warn!(tablet = %record.id, %error, "reopening a tablet");
        self.running.write().remove(&record.id);
        // A group cannot stop while the log is waiting for disk space. Leave the tablet for a later round.
        if tokio::time::timeout(TABLET_TIMEOUT, tablet.stop()).await.is_err() {
            self.running.write().insert(record.id, tablet);
            self.record_reopen(record.id);
            return;
        }
        drop(tablet);
        self.failures.write().remove(&record.id);
        self.start(view, record).await;
        if let Some((_, since)) = self.failures.write().get_mut(&record.id) {
            *since = self.monotonic_ms();
        } else {
            self.record_reopen(record.id);
        }
    }

    async fn remove(&self, id: TabletId) {
        let running = self.running.write().remove(&id);
        if let Some(tablet) = running
            && tokio::time::timeout(TABLET_TIMEOUT, tablet.stop()).await.is_err()
        {
            info!(tablet = %id, "timed out stopping a dropped tablet; removing its files anyway");
        }
        // Remove the files first: as long as the group's log exists, a later round retries.
        if let Err(e) = self.deps.factory.destroy(id) {
            warn!(tablet = %id, error = %e, "cannot remove the files of a dropped tablet; will retry");
            return;
        }
        // On a full disk the log records this later, possibly after the next tablet's files have been removed.
        match tokio::time::timeout(TABLET_TIMEOUT, self.deps.host.destroy_group(id.group())).await {
            Ok(Ok(())) => info!(tablet = %id, "tablet removed"),
            Ok(Err(e)) => warn!(tablet = %id, error = %e, "cannot remove the Raft log of a dropped tablet"),
            Err(_) => info!(tablet = %id, "tablet removed; Raft log cleanup deferred until disk space is available"),
        }
    }

    fn monotonic_ms(&self) -> u64 {
        self.deps.clock.monotonic().as_millis() as u64
    }

    fn may_retry(&self, id: TabletId) -> bool {
        let failures = self.failures.read();
        failures
            .get(&id)
            .is_none_or(|(_, since)| self.monotonic_ms().saturating_sub(*since) >= REOPEN_BACKOFF_MS)
    }

    fn record_failure(&self, id: TabletId, message: String) {
        self.failures.write().insert(id, (message, self.monotonic_ms()));
    }

    /// Records only the time of a reopen, so that a tablet that fails again immediately is not reopened in a tight
    /// loop.
    fn record_reopen(&self, id: TabletId) {
        self.failures.write().insert(id, (String::new(), self.monotonic_ms()));
    }

    /// The current error of each failed tablet on this node.
    pub fn errors(&self) -> BTreeMap<TabletId, String> {
        let mut out: BTreeMap<TabletId, String> = self
            .failures
            .read()
            .iter()
            .filter(|(_, (message, _))| !message.is_empty())
            .map(|(id, (message, _))| (*id, message.clone()))
            .collect();
        for tablet in self.all() {
            if let Some(message) = tablet.error() {
                out.insert(tablet.descriptor().tablet, message);
            }
        }
        out
    }

    /// True once every tablet that the catalog places here is running or has failed to start.
    pub fn has_caught_up(&self) -> bool {
        let view = self.catalog.view();
        let running = self.running.read();
        let failures = self.failures.read();
        view.tablets_on(self.deps.node)
            .all(|t| running.contains_key(&t.id) || failures.contains_key(&t.id))
    }

    /// Flushes the largest memtable before the shared memtable budget is exhausted.
    ///
    /// At the limit, the engine flushes the tablet that is writing, however little it holds, while idle tablets keep
    /// their old writes in memory. A busy tablet then writes a file every few hundred kilobytes, and compacting those
    /// costs more than the rest of the write path.
    pub fn relieve_memory(&self) {
        let (used, budget) = self.deps.factory.write_memory();
        let mut pending = self.pending_flush.lock();
        let running = self.running.read();
        // One flush at a time. The tablet's unflushed bytes drop when it completes, unless new writes outpace it, so
        // the wait is bounded.
        if let Some((id, before, rounds_left)) = &mut *pending
            && *rounds_left > 0
            && running
                .get(id)
                .is_some_and(|tablet| tablet.unflushed_bytes() >= *before)
        {
            *rounds_left -= 1;
            return;
        }
        *pending = None;
        if used <= budget / FLUSH_THRESHOLD.1 * FLUSH_THRESHOLD.0 {
            return;
        }
        let held = running
            .iter()
            .map(|(id, tablet)| (tablet.unflushed_bytes(), id, tablet));
        if let Some((bytes, id, tablet)) = held.max_by_key(|(bytes, ..)| *bytes) {
            *pending = Some((*id, bytes, FLUSH_ROUNDS_MAX));
            tablet.request_flush();
        }
    }

    /// Flushes the tablets for up to `flush_timeout`, then stops them. Flushing shortens log replay at the next start,
    /// which dominates the duration of a rolling upgrade.
    pub async fn stop_all(&self, flush_timeout: Duration) {
        let tablets: Vec<Tablet> = std::mem::take(&mut *self.running.write()).into_values().collect();
        let flushing = futures::stream::iter(&tablets).for_each_concurrent(FLUSH_CONCURRENCY, |tablet| async {
            if let Err(error) = tablet.flush().await {
                info!(tablet = %tablet.descriptor().tablet, %error, "tablet not flushed before shutdown");
            }
        });
        if tokio::time::timeout(flush_timeout, flushing).await.is_err() {
            info!("not all tablets were flushed in time; the next start replays the rest from the Raft log");
        }
        for tablet in tablets {
            tablet.stop().await;
        }
    }
}
