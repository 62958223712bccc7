//! The tablets of this node: started where the catalog places a replica here, stopped and destroyed where it does not any
//! more, reopened after a fault that reopening can mend.
//!
//! The catalog decides; this module only makes the node agree with it, over and over (a level-triggered loop: what it
//! missed it sees in the next round).

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, GroupId, NodeId, Reason, Result, TableSchema, TabletId};
use tidemark_catalog::{Catalog, CatalogView, TabletRecord};
use tidemark_consensus::{GroupStatus, Host};
use tidemark_replication::{NodeReport, TabletAccess};
use tidemark_runtime::{CancellationToken, ClockVerdict, Metrics, SharedClock, Tasks};
use tidemark_services::{NodeClients, TabletDirectory};
use tidemark_tablet::{EngineFactory, Tablet, TabletDescriptor, TabletOptions, TabletSettings};
use tracing::{error, info, warn};

/// How often the loop looks even if the catalog did not change.
const ROUND: Duration = Duration::from_millis(500);
/// A tablet that is in trouble is reopened at most that often.
const REOPEN_PAUSE_MS: u64 = 5_000;
/// The part of the shared memory, as a fraction, above which the tablet that holds most is asked to flush. The store itself begins at
/// seven eighths.
const RELIEVED_ABOVE: (u64, u64) = (5, 8);
/// Rounds of the disk, a fifth of a second each, for which a flush that was asked for is waited for.
const FLUSH_ROUNDS_MAX: u32 = 10;
/// Tablets that are started at one time. Each waits for the disk again and again, and what it has to apply from the log keeps one thread
/// busy: one after the other, some hundred take minutes after a crash.
const STARTED_AT_ONCE: usize = 4;
/// Tablets whose memory is written out at one time when the node stops.
const FLUSHED_AT_ONCE: usize = 4;
/// How long one tablet may take to stop before the others are looked after again.
const STOP_LIMIT: Duration = Duration::from_secs(5);

/// What a tablet needs to start on this node.
pub struct TabletDeps {
    /// This node.
    pub node: NodeId,
    /// Raft groups.
    pub host: Host,
    /// Engines.
    pub factory: Arc<dyn EngineFactory>,
    /// Time.
    pub clock: SharedClock,
    /// Whether it is believed (R8).
    pub clock_verdict: Arc<ClockVerdict>,
    /// Tasks.
    pub tasks: Tasks,
    /// Bounds of a tablet.
    pub settings: TabletSettings,
    /// Metrics.
    pub metrics: Metrics,
}

/// The tablets that run here.
pub struct TabletRegistry {
    kit: TabletDeps,
    catalog: Catalog,
    running: RwLock<BTreeMap<TabletId, Tablet>>,
    /// Why a tablet that should run does not, and when that was noticed (monotonic milliseconds).
    troubled: RwLock<BTreeMap<TabletId, (String, u64)>>,
    /// The tablet that was last asked to flush for others, what it held, and for how many more rounds it is waited for.
    asked_to_flush: Mutex<Option<(TabletId, u64, u32)>>,
}

impl TabletRegistry {
    /// A keeper with nothing running yet.
    pub fn new(kit: TabletDeps, catalog: Catalog) -> Arc<TabletRegistry> {
        Arc::new(TabletRegistry {
            kit,
            catalog,
            running: RwLock::default(),
            troubled: RwLock::default(),
            asked_to_flush: Mutex::default(),
        })
    }

    /// Makes the node agree with the catalog until told to stop.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let mut changes = self.catalog.watch();
        loop {
            self.round().await;
            tokio::select! {
                () = shutdown.cancelled() => return,
                _ = changes.changed() => {}
                () = tokio::time::sleep(ROUND) => {}
            }
        }
    }

    async fn round(&self) {
        let view = self.catalog.view();
        if view.cluster_id.is_none() {
            return;
        }
        let wanted: BTreeSet<TabletId> = view
            .tablets
            .values()
            .filter(|t| t.replicas.contains(&self.kit.node))
            .map(|t| t.id)
            .collect();
        // "Dropped" is sound in an old view of the catalog; "not there" is not. Logs of groups that this node no longer
        // runs are looked at as well: a table may have been dropped while the node was down.
        let mut known: BTreeSet<TabletId> = self.running.read().keys().copied().collect();
        known.extend(
            self.kit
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
        // After the removals: on a full disk a start waits for the room that they make.
        futures::stream::iter(wanted.iter().copied())
            .for_each_concurrent(STARTED_AT_ONCE, |id| self.keep(&view, id))
            .await;
        self.troubled.write().retain(|id, _| wanted.contains(id));
    }

    /// Starts a tablet of this node, or mends it, where that is to be done.
    async fn keep(&self, view: &CatalogView, id: TabletId) {
        // INV-04: on this log nothing starts before the process does. To open the stores again and again would be vain.
        if self.kit.host.log().poisoned().is_some() {
            return;
        }
        let Some(record) = view.tablets.get(&id) else {
            return;
        };
        let known = self.running.read().get(&id).cloned();
        match known {
            None => self.start(view, record).await,
            Some(tablet) => self.mend(view, record, tablet).await,
        }
    }

    async fn start(&self, view: &CatalogView, record: &TabletRecord) {
        if !self.may_try_again(record.id) {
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
            host: self.kit.host.clone(),
            factory: self.kit.factory.clone(),
            clock: self.kit.clock.clone(),
            clock_verdict: self.kit.clock_verdict.clone(),
            tasks: self.kit.tasks.clone(),
            settings: self.kit.settings.clone(),
            initial_schema: view.schema(record.table),
            metrics: self.kit.metrics.clone(),
        };
        match Tablet::start(options).await {
            Ok(tablet) => {
                // Every replica asks for the same members, so it does not matter who comes first (openraft's rule).
                let voters: BTreeSet<NodeId> = record.replicas.iter().copied().collect();
                let initialized = tokio::time::timeout(STOP_LIMIT, tablet.group().initialize(voters)).await;
                // Without an answer in time the log waits for space. What was asked is done when there is some; tables that are dropped
                // meanwhile make it.
                if let Ok(Err(e)) = initialized {
                    warn!(tablet = %record.id, error = %e, "cannot initialise the group; the next round tries again");
                    tablet.stop().await;
                    self.note_trouble(record.id, e.to_string());
                    return;
                }
                info!(tablet = %record.id, table = %table.name, "tablet started");
                self.troubled.write().remove(&record.id);
                self.running.write().insert(record.id, tablet);
            }
            Err(e) if e.kind() == ErrorKind::StorageFull => {
                warn!(tablet = %record.id, table = %table.name, error = %e, "no room to start a tablet; it is tried again");
                self.note_trouble(record.id, e.to_string());
            }
            Err(e) => {
                error!(tablet = %record.id, table = %table.name, error = %e, "a tablet of this node cannot start");
                self.note_trouble(record.id, e.to_string());
            }
        }
    }

    /// A poisoned engine or a fault of the group ends the replica; reopening replays from the flushed cut. Where the
    /// cause has not gone (a damaged file) the reopening fails, and says so again at most every few seconds.
    async fn mend(&self, view: &CatalogView, record: &TabletRecord, tablet: Tablet) {
        let Some(trouble) = tablet.error() else {
            return;
        };
        if !self.may_try_again(record.id) {
            return;
        }
        warn!(tablet = %record.id, %trouble, "reopening a tablet");
        self.running.write().remove(&record.id);
        // A group cannot stop while the log waits for space; then the tablet stays as it is until a later round.
        if tokio::time::timeout(STOP_LIMIT, tablet.stop()).await.is_err() {
            self.running.write().insert(record.id, tablet);
            self.note_trouble_quietly(record.id);
            return;
        }
        drop(tablet);
        self.troubled.write().remove(&record.id);
        self.start(view, record).await;
        if let Some((_, since)) = self.troubled.write().get_mut(&record.id) {
            *since = self.monotonic_ms();
        } else {
            self.note_trouble_quietly(record.id);
        }
    }

    async fn remove(&self, id: TabletId) {
        let running = self.running.write().remove(&id);
        if let Some(tablet) = running
            && tokio::time::timeout(STOP_LIMIT, tablet.stop()).await.is_err()
        {
            info!(tablet = %id, "a dropped tablet does not stop; its files go all the same");
        }
        // The files first: what makes a later round come back here is the group's log.
        if let Err(e) = self.kit.factory.destroy(id) {
            warn!(tablet = %id, error = %e, "cannot remove the files of a dropped tablet; the next round tries again");
            return;
        }
        // On a full disk the log writes that down once there is room, which the next tablet's files may make.
        match tokio::time::timeout(STOP_LIMIT, self.kit.host.destroy_group(id.group())).await {
            Ok(Ok(())) => info!(tablet = %id, "tablet removed"),
            Ok(Err(e)) => warn!(tablet = %id, error = %e, "cannot forget the log of a dropped tablet"),
            Err(_) => info!(tablet = %id, "tablet removed; its log is forgotten when there is room to say so"),
        }
    }

    fn monotonic_ms(&self) -> u64 {
        self.kit.clock.monotonic().as_millis() as u64
    }

    fn may_try_again(&self, id: TabletId) -> bool {
        let troubled = self.troubled.read();
        troubled
            .get(&id)
            .is_none_or(|(_, since)| self.monotonic_ms().saturating_sub(*since) >= REOPEN_PAUSE_MS)
    }

    fn note_trouble(&self, id: TabletId, why: String) {
        self.troubled.write().insert(id, (why, self.monotonic_ms()));
    }

    /// Remembers only when it was reopened, so that a tablet that fails at once is not reopened in a tight loop.
    fn note_trouble_quietly(&self, id: TabletId) {
        self.troubled.write().insert(id, (String::new(), self.monotonic_ms()));
    }

    /// What is wrong with tablets of this node, in words; empty = nothing.
    pub fn errors(&self) -> BTreeMap<TabletId, String> {
        let mut out: BTreeMap<TabletId, String> = self
            .troubled
            .read()
            .iter()
            .filter(|(_, (why, _))| !why.is_empty())
            .map(|(id, (why, _))| (*id, why.clone()))
            .collect();
        for tablet in self.all() {
            if let Some(why) = tablet.error() {
                out.insert(tablet.descriptor().tablet, why);
            }
        }
        out
    }

    /// True once every tablet that the catalog places here runs or is known to be in trouble.
    pub fn has_caught_up(&self) -> bool {
        let view = self.catalog.view();
        let running = self.running.read();
        let troubled = self.troubled.read();
        view.tablets
            .values()
            .filter(|t| t.replicas.contains(&self.kit.node))
            .all(|t| running.contains_key(&t.id) || troubled.contains_key(&t.id))
    }

    /// Keeps room in the memory that all tablets share for what is not in files yet. When it is used up, the store flushes whoever
    /// writes, however little that one has, while others hold what they wrote long ago: then a busy tablet made a file of every few
    /// hundred kilobytes, and uniting these cost more than all the rest of a write. So whoever holds most is asked before that.
    pub fn relieve_memory(&self) {
        let (used, most) = self.kit.factory.write_memory();
        let mut asked = self.asked_to_flush.lock();
        let running = self.running.read();
        // One at a time: it shows less once it is flushed, unless it was written to faster than that. So it is not waited for without end.
        if let Some((id, before, rounds_left)) = &mut *asked
            && *rounds_left > 0
            && running
                .get(id)
                .is_some_and(|tablet| tablet.engine().unflushed_bytes() >= *before)
        {
            *rounds_left -= 1;
            return;
        }
        *asked = None;
        if used <= most / RELIEVED_ABOVE.1 * RELIEVED_ABOVE.0 {
            return;
        }
        let held = running
            .iter()
            .map(|(id, tablet)| (tablet.engine().unflushed_bytes(), id, tablet));
        if let Some((bytes, id, tablet)) = held.max_by_key(|(bytes, ..)| *bytes) {
            *asked = Some((*id, bytes, FLUSH_ROUNDS_MAX));
            tablet.ask_for_flush();
        }
    }

    /// Stops every tablet. What they hold in memory goes into files first, as far as that is done in time, so that the next
    /// start does not have to apply it again: a rolling upgrade is as long as its starts.
    pub async fn stop_all(&self, flush_limit: Duration) {
        let tablets: Vec<Tablet> = std::mem::take(&mut *self.running.write()).into_values().collect();
        let flushing = futures::stream::iter(&tablets).for_each_concurrent(FLUSHED_AT_ONCE, |tablet| async {
            if let Err(error) = tablet.flush().await {
                info!(tablet = %tablet.descriptor().tablet, %error, "not flushed before the stop");
            }
        });
        if tokio::time::timeout(flush_limit, flushing).await.is_err() {
            info!("not all tablets were flushed in time; the next start applies the rest again from the log");
        }
        for tablet in tablets {
            tablet.stop().await;
        }
    }
}

impl TabletDirectory for TabletRegistry {
    fn get(&self, tablet: TabletId) -> Option<Tablet> {
        self.running.read().get(&tablet).cloned()
    }

    fn all(&self) -> Vec<Tablet> {
        self.running.read().values().cloned().collect()
    }
}

/// The replication layer's way to tablets: local ones directly, the others at their leaders.
pub struct TabletRouter {
    /// This node's tablets.
    pub keeper: Arc<TabletRegistry>,
    /// The other nodes.
    pub peers: Arc<NodeClients>,
    /// Placement.
    pub catalog: Catalog,
    /// Known leaders.
    pub leaders: tidemark_catalog::Leaders,
    /// This node.
    pub node: NodeId,
}

impl TabletRouter {
    /// The local replica if it leads, else the node that should be asked.
    fn leader_of(&self, tablet: TabletId) -> Result<std::result::Result<Tablet, NodeId>> {
        let local = self.keeper.get(tablet);
        if let Some(tablet) = &local
            && tablet.group().leader() == Some(self.node)
        {
            return Ok(Ok(tablet.clone()));
        }
        let hint = local
            .and_then(|t| t.group().leader())
            .or_else(|| self.leaders.leader(tablet.group()));
        if let Some(node) = hint
            && node != self.node
        {
            return Ok(Err(node));
        }
        Err(Error::unavailable(
            Reason::NoLeader,
            format!("{tablet} has no known leader right now"),
            Duration::from_millis(100),
        ))
    }
}

impl TabletRouter {
    /// Returns when the replica here hears of another leader; never where there is none to hear it.
    async fn leader_moves(&self, tablet: TabletId, from: NodeId) {
        let Some(local) = self.keeper.get(tablet) else {
            return std::future::pending().await;
        };
        let moved = |status: &GroupStatus| status.leader.is_some_and(|leader| leader != from);
        let mut status = local.group().watch();
        if status.wait_for(moved).await.is_err() {
            std::future::pending().await
        }
    }
}

#[async_trait]
impl TabletAccess for TabletRouter {
    fn local(&self) -> Vec<Tablet> {
        self.keeper.all()
    }

    async fn apply_remote(&self, tablet: TabletId, command: Bytes) -> Result<Bytes> {
        match self.leader_of(tablet)? {
            Ok(local) => local.apply_remote(command).await,
            // A leader that hangs would be waited for until its own limit; a repeat at the next one takes nothing twice.
            Err(node) => tokio::select! {
                answer = self.peers.apply_remote(node, tablet, command) => answer,
                () = self.leader_moves(tablet, node) => Err(Error::unavailable(
                    Reason::LeaderMoved,
                    format!("{tablet} has another leader than {node} now"),
                    Duration::from_millis(50),
                )),
            },
        }
    }

    async fn set_schema(&self, tablet: TabletId, schema: Arc<TableSchema>, require_empty: bool) -> Result<()> {
        match self.leader_of(tablet)? {
            Ok(local) => local.set_schema(schema, require_empty).await,
            Err(node) => self.peers.set_schema(node, tablet, schema, require_empty).await,
        }
    }

    async fn remote_reports(&self) -> Vec<Result<NodeReport>> {
        let nodes: Vec<NodeId> = self
            .catalog
            .view()
            .nodes
            .keys()
            .copied()
            .filter(|n| *n != self.node)
            .collect();
        futures::future::join_all(nodes.into_iter().map(|node| self.peers.streams(node))).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{Env, Space, Storage, SystemStorage};
    use crate::identity::DataDir;
    use crate::serve::Node;
    use crate::settings::{self, Settings};
    use parking_lot::Condvar;
    use std::path::Path;
    use tidemark_catalog::{Command, RequestId};
    use tidemark_consensus::testing::FaultyDisk;
    use tidemark_consensus::{FileLogOptions, LogDisk};
    use tidemark_engine::{Engine, EngineError};
    use tidemark_runtime::RngSource;
    use tidemark_tablet::MemoryFactory;

    const SOON: Duration = Duration::from_secs(5);

    /// Opens no tablet before two are asked for, says that all memory for writes is used, and has no room for the log from the moment
    /// on when a tablet's files are removed.
    #[derive(Clone, Default)]
    struct InPairs {
        engines: MemoryFactory,
        log: FaultyDisk,
        destroyed: Arc<Mutex<BTreeSet<TabletId>>>,
        asked: Arc<(Mutex<usize>, Condvar)>,
    }

    impl EngineFactory for InPairs {
        fn open(&self, tablet: TabletId) -> std::result::Result<Arc<dyn Engine>, EngineError> {
            let (asked, more) = &*self.asked;
            let mut asked = asked.lock();
            *asked += 1;
            more.notify_all();
            // Not for ever, or a test that fails would not end.
            more.wait_while_for(&mut asked, |asked| *asked < 2, 2 * SOON);
            self.engines.open(tablet)
        }

        fn install(&self, tablet: TabletId, from: &Path) -> std::result::Result<Arc<dyn Engine>, EngineError> {
            self.engines.install(tablet, from)
        }

        fn destroy(&self, tablet: TabletId) -> std::result::Result<(), EngineError> {
            self.log.set_no_space(true);
            self.destroyed.lock().insert(tablet);
            self.engines.destroy(tablet)
        }

        fn write_memory(&self) -> (u64, u64) {
            (8, 8)
        }
    }

    impl Storage for InPairs {
        fn log_disk(&self) -> Arc<dyn LogDisk> {
            Arc::new(self.log.clone())
        }

        fn log_options(&self, settings: &Settings) -> FileLogOptions {
            FileLogOptions {
                disk: self.log_disk(),
                ..SystemStorage.log_options(settings)
            }
        }

        fn engines(&self, _: &Settings, _: &DataDir, _: &SharedClock) -> anyhow::Result<Arc<dyn EngineFactory>> {
            Ok(Arc::new(self.clone()))
        }

        fn space(&self, path: &Path) -> Option<Space> {
            SystemStorage.space(path)
        }
    }

    /// A node that begins to start two tablets.
    async fn node_with_two(dir: &Path) -> (Node, InPairs) {
        let storage = InPairs::default();
        let settings = settings::alone_in(dir);
        let env = Env {
            storage: Arc::new(storage.clone()),
            ..Env::system(&settings)
        };
        let node = Node::start_in(settings, env).await.unwrap();
        let create = Command::CreateTable {
            request_id: RequestId::random(&RngSource::from_os()),
            name: "t".into(),
            families: Vec::new(),
            split_at: vec![Bytes::from_static(b"m")],
            max_future_micros: None,
            if_not_exists: false,
            generations: None,
        };
        node.catalog().execute(create).await.unwrap();
        (node, storage)
    }

    async fn both_run(node: &Node) {
        while node.tablets().all().len() < 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn dropped_tablets_make_room_although_the_log_has_none() {
        let dir = tempfile::tempdir().unwrap();
        let (node, storage) = node_with_two(dir.path()).await;
        both_run(&node).await;
        let drop = Command::DropTable { name: "t".into() };
        node.catalog().execute(drop).await.unwrap();
        let all_gone = async {
            while storage.destroyed.lock().len() < 2 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let waited = tokio::time::timeout(6 * STOP_LIMIT, all_gone).await;
        assert!(waited.is_ok(), "the second tablet waits for room that it would make");
        storage.log.set_no_space(false);
        node.stop("the test is over").await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_tablet_that_takes_long_to_start_keeps_no_other_waiting() {
        let dir = tempfile::tempdir().unwrap();
        let (node, _) = node_with_two(dir.path()).await;
        let waited = tokio::time::timeout(SOON, both_run(&node)).await;
        assert!(
            waited.is_ok(),
            "the first one waits for the second, and the second for the first"
        );
        node.stop("the test is over").await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_store_is_opened_anew_on_a_log_that_takes_nothing_more() {
        let dir = tempfile::tempdir().unwrap();
        let (node, storage) = node_with_two(dir.path()).await;
        both_run(&node).await;
        storage.log.fail_next_sync();
        let poisoned = async {
            while node.host().log().poisoned().is_none() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let rejected = node.catalog().execute(Command::DropTable { name: "t".into() });
        let both = async { tokio::join!(rejected, poisoned) };
        let (rejected, ()) = tokio::time::timeout(6 * SOON, both).await.unwrap();
        assert!(rejected.is_err(), "its log is of no use");
        let opened = || *storage.asked.0.lock();
        let before = opened();
        tokio::time::sleep(4 * ROUND).await;
        assert_eq!(opened(), before);
        let _ = node.stop("the test is over").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_tablet_that_shows_no_flush_keeps_no_other_from_being_asked() {
        let dir = tempfile::tempdir().unwrap();
        let (node, _) = node_with_two(dir.path()).await;
        let keeper = node.tablets();
        let flushed = |tablet: &Tablet| tablet.schema().is_some() && tablet.engine().unflushed_bytes() == 0;
        let all_flushed = async || {
            while keeper.all().len() < 2 || !keeper.all().iter().all(flushed) {
                keeper.relieve_memory();
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let waited = tokio::time::timeout(SOON, all_flushed()).await;
        assert!(waited.is_ok(), "what a new tablet writes is flushed");
        // With nothing in either, the last one is asked, and cannot show less than nothing.
        keeper.relieve_memory();
        keeper.relieve_memory();
        let engine = keeper.all()[0].engine();
        let mut batch = engine.write_batch();
        batch.put_state(b"test", b"written");
        batch.commit().unwrap();
        let waited = tokio::time::timeout(SOON, all_flushed()).await;
        assert!(
            waited.is_ok(),
            "the first one waits for the last one's flush without end"
        );
        node.stop("the test is over").await.unwrap();
    }
}
