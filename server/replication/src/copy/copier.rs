//! Runs one copy for each tablet that this node leads and each peer that still lacks its entries.
//!
//! ```text
//! owed    = tablets led here x live links of the tables in a round        (catalog view, tablet state)
//! running = those that are not done, while the round is COPYING and the link is not paused, held or rolled back
//! ```
//! Without a round, the copier only wakes for catalog changes.

use super::CopyScope;
use super::task::{CopyState, CopyTask, LinkShare, share_of, weight};
use crate::protocol::RegionIdentity;
use crate::ship::shipper::ShipperDeps;
use crate::status::report::{CopyReport, NodeReport, WHOLE_PPM};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{TableId, TabletId};
use tidemark_catalog::{CatalogView, LinkRecord, LinkState, PeerRecord, SyncPhase, TableRecord};
use tidemark_runtime::{ByteBudget, CancellationToken};
use tidemark_tablet::{CopyProgress, ReplicationState, Tablet};
use tokio::sync::{Semaphore, watch};

/// Scans that the copies of one node run at a time. Each occupies a core.
const SCANS_MAX: usize = 2;
/// How often a node with a throttled copy counts the nodes that share the rate.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(2);

/// Table, peer name and round.
type LinkKey = (TableId, String, u64);

/// The copy of a tablet led here to one peer, in any state.
struct Owed<'a> {
    tablet: Tablet,
    term: u64,
    table: &'a TableRecord,
    link: &'a LinkRecord,
    peer: &'a PeerRecord,
    round: u64,
    had_rows: bool,
    recorded: CopyProgress,
}

impl Owed<'_> {
    fn link_key(&self) -> LinkKey {
        (self.table.id, self.peer.name.clone(), self.round)
    }

    fn key(&self) -> (LinkKey, TabletId) {
        (self.link_key(), self.tablet.descriptor().tablet)
    }

    fn may_run(&self) -> bool {
        is_copying(self.table) && !self.recorded.done && self.link.state() == LinkState::Enabled
    }
}

struct RunningCopy {
    term: u64,
    peer: PeerRecord,
    /// Identifies the tablet handle: a reopened tablet may lead in the same term.
    handle: watch::Receiver<Arc<ReplicationState>>,
    state: Arc<Mutex<CopyState>>,
    stop: CancellationToken,
}

struct RunningLink {
    share: Arc<LinkShare>,
    /// The nodes that are copying over the link, this one included.
    nodes: u64,
}

#[derive(Default)]
struct Running {
    copies: BTreeMap<(LinkKey, TabletId), RunningCopy>,
    links: BTreeMap<LinkKey, RunningLink>,
    /// One memory budget per peer, so that a slow peer cannot starve the others.
    memory: BTreeMap<String, ByteBudget>,
}

/// Owns this node's copies. One task reconciles them; any task may read their reports.
pub(crate) struct Copier {
    deps: ShipperDeps,
    scans: Arc<Semaphore>,
    running: Mutex<Running>,
}

impl Copier {
    pub(crate) fn new(deps: ShipperDeps) -> Copier {
        Copier {
            deps,
            scans: Arc::new(Semaphore::new(SCANS_MAX)),
            running: Mutex::default(),
        }
    }

    /// Runs until the replicator or the catalog stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let interval = Duration::from_millis(self.deps.settings.reconcile_interval_ms);
        let reconciling = async {
            let mut changes = self.deps.catalog.watch();
            loop {
                let view = self.deps.catalog.view();
                self.reconcile(&view);
                self.update_gauges();
                tokio::select! {
                    biased;
                    changed = changes.changed() => if changed.is_err() { break },
                    () = tokio::time::sleep(interval), if view.tables.values().any(is_copying) => {}
                }
            }
        };
        tokio::select! {
            biased;
            () = self.deps.stop.cancelled() => {}
            () = reconciling => {}
            () = self.count_nodes() => {}
        }
        let running = std::mem::take(&mut *self.running.lock());
        running.copies.values().for_each(|copy| copy.stop.cancel());
    }

    /// The progress of every copy that the tablets led here owe, or have finished, in the current rounds.
    pub(crate) fn reports(&self) -> Vec<CopyReport> {
        let view = self.deps.catalog.view();
        let owed = self.owed(&view);
        let running = self.running.lock();
        let mut reports: Vec<CopyReport> = owed.iter().map(|owed| report(owed, &running)).collect();
        let mut bytes_left: BTreeMap<LinkKey, u64> = BTreeMap::new();
        for (owed, report) in owed.iter().zip(&reports) {
            *bytes_left.entry(owed.link_key()).or_default() += bytes_left_of(report);
        }
        let now = self.deps.clock.monotonic();
        for (owed, report) in owed.iter().zip(&mut reports) {
            let key = owed.link_key();
            if let (Some(link), Some(bytes_left)) = (running.links.get(&key), bytes_left.get(&key)) {
                report.seconds_left = link.share.speed.lock().seconds_left(*bytes_left, now);
            }
        }
        reports
    }

    fn owed<'a>(&self, view: &'a CatalogView) -> Vec<Owed<'a>> {
        let mut owed = Vec::new();
        if view.tables.values().all(|table| table.unfinished_round().is_none()) {
            return owed;
        }
        for tablet in self.deps.tablets.not_retired() {
            let Some(table) = view.table_by_id(tablet.descriptor().table) else {
                continue;
            };
            let Some(round) = table.unfinished_round() else {
                continue;
            };
            // Leadership is read first: once it is ready, the state has all that earlier leaders recorded.
            let leadership = tablet.group().leadership();
            let sync = tablet.replication_state().sync.clone();
            let Some(sync) = sync.filter(|sync| leadership.ready && sync.round == round.id) else {
                continue;
            };
            for (name, link) in table.live_links() {
                owed.extend(view.peers.get(name).map(|peer| Owed {
                    tablet: tablet.clone(),
                    term: leadership.term,
                    table,
                    link,
                    peer,
                    round: round.id,
                    had_rows: sync.had_rows,
                    recorded: sync.copies.get(&link.peer).cloned().unwrap_or_default(),
                }));
            }
        }
        owed
    }

    fn reconcile(&self, view: &CatalogView) {
        let is_confirmed = self.deps.location.check(view).is_ok();
        let wanted = self
            .owed(view)
            .into_iter()
            .filter(|owed| is_confirmed && owed.may_run());
        let wanted: BTreeMap<_, _> = wanted.map(|owed| (owed.key(), owed)).collect();
        let mut running = self.running.lock();
        running.copies.retain(|key, copy| {
            let keep = wanted.get(key).is_some_and(|owed| {
                (owed.term, owed.peer) == (copy.term, &copy.peer)
                    && owed.tablet.watch_replication().same_channel(&copy.handle)
            });
            if !keep {
                copy.stop.cancel();
            }
            keep
        });
        let links: BTreeSet<&LinkKey> = wanted.keys().map(|(link, _)| link).collect();
        running.links.retain(|key, _| links.contains(key));
        running.memory.retain(|peer, _| view.peers.contains_key(peer));
        let now = self.deps.clock.monotonic();
        for (key, owed) in wanted {
            let link = running.links.entry(key.0.clone()).or_insert_with(|| RunningLink {
                share: Arc::new(LinkShare::new(&self.deps.settings, now)),
                // Until they are counted, assume that all nodes that could are copying.
                nodes: view.nodes.len().min(view.tablets_of(owed.table.id).count()).max(1) as u64,
            });
            let (share, rate) = (link.share.clone(), owed.link.copy_rate.map(|rate| rate / link.nodes));
            share.bucket.lock().set_rate(rate, now);
            if running.copies.contains_key(&key) {
                continue;
            }
            let memory = running.memory.entry(owed.peer.name.clone());
            let memory = memory.or_insert_with(|| ByteBudget::new(self.deps.settings.copy_memory_bytes_max));
            let copy = self.start(view, owed, share, memory.clone());
            running.copies.insert(key, copy);
        }
    }

    fn start(&self, view: &CatalogView, owed: Owed<'_>, share: Arc<LinkShare>, memory: ByteBudget) -> RunningCopy {
        let (deps, descriptor) = (&self.deps, owed.tablet.descriptor());
        let state = Arc::new(Mutex::new(CopyState::new(owed.recorded, deps.clock.monotonic())));
        let task = CopyTask {
            tablet: owed.tablet.clone(),
            had_rows: owed.had_rows,
            from: RegionIdentity::of(view),
            peer: owed.link.peer,
            scope: CopyScope {
                table: owed.table.name.clone(),
                from_table: owed.table.id.0,
                to_table: owed.link.peer_table.map_or(0, |table| table.0),
                token: owed.link.token,
                round: owed.round,
                start: descriptor.range.start.clone(),
                end: descriptor.range.end.clone(),
                ..CopyScope::default()
            },
            link: deps.peers.link(owed.peer),
            share,
            scans: self.scans.clone(),
            memory,
            state: state.clone(),
            sent_bytes: deps.metrics.copy_sent_bytes(&owed.table.name, &owed.peer.name),
            settings: deps.settings.clone(),
            clock: deps.clock.clone(),
            rng_source: deps.rng_source.clone(),
        };
        let stop = deps.stop.child_token();
        let (name, stopped) = (
            format!("copy {} to {}", descriptor.tablet, owed.peer.name),
            stop.clone(),
        );
        deps.tasks.spawn(name, async move {
            stopped.run_until_cancelled(task.run()).await;
        });
        RunningCopy {
            term: owed.term,
            peer: owed.peer.clone(),
            handle: owed.tablet.watch_replication(),
            state,
            stop,
        }
    }

    /// A link's rate is for the whole region, so it is divided among the nodes that still have something to send.
    async fn count_nodes(&self) {
        let is_throttled = |link: &RunningLink| link.share.bucket.lock().rate().is_some();
        loop {
            tokio::time::sleep(RECOUNT_INTERVAL).await;
            if !self.running.lock().links.values().any(is_throttled) {
                continue;
            }
            let others: Vec<NodeReport> = self.deps.tablets.remote_reports().await.into_iter().flatten().collect();
            let view = self.deps.catalog.view();
            for ((table, peer, _), link) in &mut self.running.lock().links {
                let Some(table) = view.table_by_id(*table) else {
                    continue;
                };
                let is_sending =
                    |copy: &CopyReport| copy.table == table.name && copy.peer == *peer && copy.fraction_ppm < WHOLE_PPM;
                link.nodes = 1 + others.iter().filter(|node| node.copies.iter().any(is_sending)).count() as u64;
            }
        }
    }

    fn update_gauges(&self) {
        let mut links: BTreeMap<(String, String), (u64, u64)> = BTreeMap::new();
        for report in self.reports() {
            let (tablets, bytes) = (u64::from(!report.done), bytes_left_of(&report));
            let left = links.entry((report.table, report.peer)).or_default();
            *left = (left.0 + tablets, left.1 + bytes);
        }
        self.deps.metrics.set_copy_gauges(&links);
    }
}

fn is_copying(table: &TableRecord) -> bool {
    table
        .sync
        .as_ref()
        .is_some_and(|round| round.phase == SyncPhase::Copying)
}

fn bytes_left_of(report: &CopyReport) -> u64 {
    share_of(report.size_bytes, WHOLE_PPM.saturating_sub(report.fraction_ppm))
}

fn report(owed: &Owed<'_>, running: &Running) -> CopyReport {
    let copy = running.copies.get(&owed.key()).filter(|_| !owed.recorded.done);
    let state = copy.map(|copy| copy.state.lock());
    let progress = state.as_ref().map_or(&owed.recorded, |state| &state.progress);
    let setback = state.as_ref().and_then(|state| state.setback.as_ref());
    let explained = setback.map(|setback| setback.explain(&owed.table.name, &owed.peer.name));
    let (cause, action) = explained.unwrap_or_default();
    CopyReport {
        table: owed.table.name.clone(),
        peer: owed.peer.name.clone(),
        tablet: owed.tablet.descriptor().tablet.0,
        term: owed.term,
        round: owed.round,
        size_bytes: weight(&owed.tablet, owed.had_rows),
        bytes_sent: progress.bytes,
        fraction_ppm: progress.fraction_ppm,
        done: progress.done,
        seconds_left: None,
        failing: setback.is_some_and(|setback| !setback.is_wait()),
        cause,
        action,
    }
}
