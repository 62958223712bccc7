//! Replica reconciliation: [`TabletRegistry`] keeps the tablets running on this node in line with the catalog.
//!
//! The loop is level-triggered: each round compares the whole state, so a missed change is picked up by the next round.
//! `decide` chooses each tablet's action, this file starts and reopens replicas, `remove` deletes them, and `flush`
//! chooses which tablet flushes when the shared memtable budget runs low.

mod child;
mod decide;
mod flush;
mod remove;
mod reseed;

use crate::damage::Stage;
use decide::{Action, Local, decide, is_founder, record};
use futures::StreamExt;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidemark_base::{ErrorKind, GroupId, NodeId, Reason, TabletId};
use tidemark_catalog::{Catalog, CatalogView, TabletRecord};
use tidemark_consensus::{ConsensusError, Host};
use tidemark_runtime::{ByteBudget, CancellationToken, ClockVerdict, Metrics, SharedClock, Tasks, next_tick};
use tidemark_tablet::{EngineFactory, ReplicaFiles, Tablet, TabletDescriptor, TabletOptions, TabletSettings};
use tracing::{error, info, warn};

/// Minimum time between two attempts to start or reopen a failed tablet.
const REOPEN_BACKOFF_MS: u64 = 5_000;
/// Tablets started concurrently. Each start waits for the disk repeatedly and replays its log on one thread, so
/// starting a few hundred sequentially takes minutes after a crash.
const START_CONCURRENCY: usize = 4;
/// Time to wait for one tablet to initialize, stop or be destroyed before moving on to the others.
const TABLET_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to wait for the catalog's leader before moving on to the next round.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// The memory for evaluating conditional writes.
    pub evaluation_memory: ByteBudget,
    /// The node's memory for the series that backups, restores, copies, comparisons and undos decode.
    pub decoding_memory: ByteBudget,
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
    /// The tablets of which this process has left only a tombstone.
    vacated: Mutex<BTreeSet<TabletId>>,
    /// The tablets that had files at startup, until those are deleted. A clone has files before it has a log.
    stored: Mutex<BTreeSet<TabletId>>,
    /// The running tablets that the next round is to stop and start.
    restarts: Mutex<BTreeSet<TabletId>>,
    /// This process has completed a catalog barrier, so its view is not older than any that an earlier process had.
    has_current_view: AtomicBool,
    /// The node is shutting down, so a start may fail without anything being wrong.
    is_stopping: AtomicBool,
    damage: reseed::Damage,
    round_requested: tokio::sync::Notify,
}

impl TabletRegistry {
    /// Interval between reconciliation rounds when the catalog does not change.
    pub const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);

    /// Creates a registry with no tablets running.
    pub fn new(deps: TabletDeps, catalog: Catalog) -> Arc<TabletRegistry> {
        let stored = ReplicaFiles(&*deps.factory).stored();
        let stored = stored.inspect_err(|error| warn!(%error, "cannot look for the files of removed tablets"));
        Arc::new(TabletRegistry {
            stored: Mutex::new(stored.unwrap_or_default()),
            damage: reseed::Damage::load(&deps),
            deps,
            catalog,
            running: RwLock::default(),
            failures: RwLock::default(),
            vacated: Mutex::default(),
            restarts: Mutex::default(),
            has_current_view: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            round_requested: tokio::sync::Notify::new(),
        })
    }

    pub(crate) fn deps(&self) -> &TabletDeps {
        &self.deps
    }

    pub(crate) fn view(&self) -> Arc<CatalogView> {
        self.catalog.view()
    }

    /// Makes the next round stop and start a replica.
    pub(crate) fn request_restart(&self, tablet: TabletId) {
        self.restarts.lock().insert(tablet);
        self.wake();
    }

    /// True if these nodes have registered the same release.
    pub(crate) fn run_one_release(&self, nodes: &[NodeId]) -> bool {
        let view = self.catalog.view();
        let releases = nodes.iter().filter_map(|node| Some(&view.nodes.get(node)?.version));
        releases.collect::<BTreeSet<_>>().len() <= 1
    }

    /// The node's clock.
    pub fn clock(&self) -> &SharedClock {
        &self.deps.clock
    }

    /// The local replica of a tablet, if it is running.
    pub fn get(&self, tablet: TabletId) -> Option<Tablet> {
        self.running.read().get(&tablet).cloned()
    }

    /// All running replicas.
    pub fn all(&self) -> Vec<Tablet> {
        self.running.read().values().cloned().collect()
    }

    /// The replicas that were reset and have not regained their log (INV-55).
    pub fn catching_up(&self) -> Vec<TabletId> {
        let view = self.catalog.view();
        // The log also knows this of a replica that is not running at the moment.
        let is_behind = |id: &TabletId| self.deps.host.log().state(id.group()).is_below_floor();
        view.tablets_on(self.deps.node)
            .map(|t| t.id)
            .filter(is_behind)
            .collect()
    }

    /// Reconciles this node's replicas with the catalog until shutdown.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let mut changes = self.catalog.watch();
        // INV-94: tablets may have been removed while this node was down. Without a quorum it starts the replicas that
        // it has, because local reads and an unsafe recovery need them.
        if self.catalog.view().tablets_on(self.deps.node).next().is_some() {
            shutdown.run_until_cancelled(self.confirm_view()).await;
        }
        while !shutdown.is_cancelled() {
            self.reconcile().await;
            tokio::select! {
                () = shutdown.cancelled() => return,
                _ = changes.changed() => {}
                () = self.round_requested.notified() => {}
                () = next_tick(&self.deps.clock, Self::RECONCILE_INTERVAL) => {}
            }
        }
    }

    /// Tells the registry that the Raft host is about to shut down.
    pub fn set_stopping(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Starts the next round at once.
    pub(crate) fn wake(&self) {
        self.round_requested.notify_one();
    }

    async fn reconcile(&self) {
        let is_current = self.has_current_view.load(Ordering::Relaxed);
        let view = self.catalog.view();
        if view.cluster_id.is_none() {
            return;
        }
        // Groups that have a log but do not run may have been dropped or moved while this node was down.
        let groups = self.deps.host.log().groups().into_iter();
        let mut known: BTreeSet<TabletId> = groups
            .filter(|g| *g != GroupId::CATALOG)
            .map(|g| TabletId(g.0))
            .collect();
        known.extend(self.running.read().keys());
        known.extend(self.stored.lock().iter());
        // A clone that failed to start has files, but no log.
        known.extend(self.failures.read().keys());
        let records = view.tablets.values().chain(view.retired.values());
        let placed: BTreeSet<TabletId> = records.filter(|t| t.is_on(self.deps.node)).map(|t| t.id).collect();
        let action = |id: &TabletId| Some((*id, decide(&view, is_current, *id, &self.local(*id))?));
        let actions: Vec<(TabletId, Action)> = known.union(&placed).filter_map(action).collect();
        // Removals go first, because on a full disk a start needs the space that they free.
        for (id, action) in actions.iter().filter(|(_, action)| action.frees_space()) {
            self.perform(&view, *id, *action).await;
        }
        futures::stream::iter(actions.clone())
            .for_each_concurrent(START_CONCURRENCY, |(id, action)| {
                let view = &view;
                async move {
                    if !action.frees_space() {
                        self.perform(view, id, action).await;
                    }
                }
            })
            .await;
        futures::stream::iter(self.all())
            .for_each_concurrent(START_CONCURRENCY, |tablet| self.restart_if_due(&view, tablet))
            .await;
        self.failures.write().retain(|id, _| placed.contains(id));
        self.vacated
            .lock()
            .retain(|id| known.contains(id) && !placed.contains(id));
        if actions.iter().any(|(_, action)| *action == Action::ConfirmView) {
            self.confirm_view().await;
        }
    }

    async fn confirm_view(&self) {
        let timeout = self.catalog.allow_for_delay(BARRIER_TIMEOUT);
        if let Ok(Ok(())) = tokio::time::timeout(timeout, self.catalog.read_barrier()).await {
            self.has_current_view.store(true, Ordering::Relaxed);
            self.wake();
        }
    }

    /// What this node has of a tablet.
    fn local(&self, id: TabletId) -> Local {
        let running = self.get(id);
        Local {
            node: self.deps.node,
            is_running: running.is_some(),
            has_state: running.is_some() || self.deps.host.has_state(id.group()),
            has_failed: running.is_some_and(|tablet| tablet.error().is_some()),
            is_discarding: self.damage_stage(id) == Some(Stage::Discarding),
            is_vacated: self.vacated.lock().contains(&id),
        }
    }

    async fn perform(&self, view: &CatalogView, id: TabletId, action: Action) {
        match (action, record(view, id)) {
            (Action::Destroy, _) => self.destroy(id).await,
            // INV-04: a poisoned log recovers only with a process restart, so reopening engines would be pointless.
            _ if self.deps.host.log().poisoned().is_some() => {}
            (Action::Discard, _) => self.discard(id).await,
            (Action::Vacate, _) => self.vacate(id).await,
            (Action::Start, Some(record)) => self.start(view, record).await,
            (Action::Reopen, Some(record)) => self.reopen(view, record).await,
            (Action::ConfirmView, _) | (_, None) => {}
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
            decoding_memory: self.deps.decoding_memory.clone(),
            evaluation_memory: self.deps.evaluation_memory.clone(),
            initial_schema: view.schema(record.table),
            metrics: self.deps.metrics.clone(),
        };
        self.marks().reopening(record.id, self.deps.clock.monotonic());
        let started = match self.prepare_child(view, record).await {
            Ok(true) => Tablet::start(options).await,
            Ok(false) => return,
            Err(error) => Err(error),
        };
        self.collect_log_damage(record.id);
        match started {
            Ok(tablet) => {
                if let Err(e) = self.found(record, &tablet).await {
                    warn!(tablet = %record.id, error = %e, "cannot initialize the Raft group; will retry");
                    tablet.stop().await;
                    self.record_failure(record.id, e.to_string());
                    return;
                }
                info!(tablet = %record.id, table = %table.name, "tablet started");
                self.failures.write().remove(&record.id);
                self.campaign_for_child(view, record, &tablet);
                self.running.write().insert(record.id, tablet);
            }
            Err(_) if self.is_stopping.load(Ordering::Relaxed) => {}
            Err(e) if e.reason() == Reason::ReplicaDamaged => {
                self.suspect(record.id, e.message());
                self.record_failure(record.id, e.to_string());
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

    /// Initializes the Raft group if this replica is one of its founders.
    async fn found(&self, record: &TabletRecord, tablet: &Tablet) -> Result<(), ConsensusError> {
        if !is_founder(record, self.deps.node, self.deps.host.has_state(record.id.group())) {
            return Ok(());
        }
        // Every founder initializes the group with the same voters, so their order does not matter to openraft.
        let initializing = tablet.group().initialize(record.replicas.iter().copied().collect());
        // A timeout means that the log is waiting for disk space. The initialization completes once space is freed, for
        // example by dropping a table.
        tokio::time::timeout(TABLET_TIMEOUT, initializing)
            .await
            .unwrap_or(Ok(()))
    }

    /// Reopens a replica that stopped with a poisoned engine or a Raft fault; it replays the log from its last flush.
    /// If the cause persists, such as a corrupt file, reopening fails and is retried every few seconds.
    async fn reopen(&self, view: &CatalogView, record: &TabletRecord) {
        let Some((error, tablet)) = self.get(record.id).and_then(|tablet| Some((tablet.error()?, tablet))) else {
            return;
        };
        if !self.may_retry(record.id) {
            return;
        }
        warn!(tablet = %record.id, %error, "reopening a tablet");
        self.collect_corruption(&tablet);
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

    /// On request, and after a rename: a running replica keeps the table's name in its metric labels and messages.
    async fn restart_if_due(&self, view: &CatalogView, tablet: Tablet) {
        let descriptor = tablet.descriptor();
        let table = view.table_by_id(descriptor.table);
        let is_renamed = table.is_some_and(|table| table.name != descriptor.table_name);
        let is_due = self.restarts.lock().remove(&descriptor.tablet) || is_renamed;
        let record = view.tablets.get(&descriptor.tablet);
        let Some(record) = record.filter(|record| is_due && record.is_on(self.deps.node)) else {
            return;
        };
        // A restore ends with a rename. A replay would add its last files again, and compaction would rewrite them.
        let _ = tokio::time::timeout(TABLET_TIMEOUT, tablet.flush()).await;
        self.running.write().remove(&record.id);
        if tokio::time::timeout(TABLET_TIMEOUT, tablet.stop()).await.is_err() {
            self.running.write().insert(record.id, tablet);
            return;
        }
        drop(tablet);
        self.start(view, record).await;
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
}
