//! Runs one stream for each tablet that this node leads and each peer of its table, and reconciles them as leaders,
//! schemas, links and peers change.
//!
//! ```text
//! desired = tablets led here x enabled, unexpired links of their tables    (catalog view, group status)
//! running = current tasks; a stream is restarted if its term, tablet handle, peer or table name changed
//! ```
//! A paused, held or rolled-back link keeps its streams. They ship nothing but still measure lag.

use crate::link::location::Location;
use crate::memory::{BatchMemory, TableMemory};
use crate::protocol::{PeerConnector, RegionIdentity, TabletAccess};
use crate::settings::ReplicationSettings;
use crate::ship::pace::ActiveStreams;
use crate::ship::stream::{self, LinkStart, StreamDeps};
use crate::ship::stream_view::StreamView;
use crate::status::cause::Cause;
use crate::status::metrics::ReplicationMetrics;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidemark_base::{TableId, TabletId};
use tidemark_catalog::{Catalog, CatalogView, PeerRecord, TableRecord};
use tidemark_runtime::{CancellationToken, RngSource, SharedClock, Tasks, next_tick};
use tidemark_tablet::{ReplicationState, Tablet};
use tokio::sync::watch;

/// The dependencies of the shipper and the copier.
#[derive(Clone)]
pub(crate) struct ShipperDeps {
    pub(crate) catalog: Catalog,
    pub(crate) location: Location,
    pub(crate) tablets: Arc<dyn TabletAccess>,
    pub(crate) peers: Arc<dyn PeerConnector>,
    pub(crate) clock: SharedClock,
    pub(crate) rng_source: RngSource,
    pub(crate) tasks: Tasks,
    pub(crate) settings: Arc<ReplicationSettings>,
    pub(crate) metrics: Arc<ReplicationMetrics>,
    pub(crate) stop: CancellationToken,
}

/// Without a known change, the streams are reconciled once in this many heartbeat intervals.
const FULL_PASS_HEARTBEATS: u32 = 2;

type StreamKey = (TabletId, String);

/// A stream is restarted when any of these values changes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Identity {
    term: u64,
    table: String,
    peer: PeerRecord,
    /// Link ID. A link that is disabled and enabled again gets a new one.
    link: u64,
    token: u64,
    peer_table: TableId,
    linked_at_ms: u64,
    /// Why the stream must not ship.
    halted: Option<Cause>,
}

struct RunningStream {
    tablet: Tablet,
    identity: Identity,
    /// Identifies the tablet handle. A reopened tablet may lead in the same term, but its old handle refers to an
    /// engine that no longer receives writes.
    feed: watch::Receiver<Arc<ReplicationState>>,
    /// True once the stream's task has returned for any reason.
    ended: Arc<AtomicBool>,
    paused: watch::Sender<bool>,
    view: Arc<Mutex<StreamView>>,
    stop: CancellationToken,
}

struct DesiredStream {
    identity: Identity,
    tablet: Tablet,
    paused: bool,
}

/// Owns this node's streams. One task reconciles them; any task may read their views.
pub(crate) struct Shipper {
    deps: ShipperDeps,
    running: Mutex<BTreeMap<StreamKey, RunningStream>>,
    memory: Mutex<BTreeMap<String, BatchMemory>>,
    active: ActiveStreams,
}

impl Shipper {
    pub(crate) fn new(deps: ShipperDeps) -> Shipper {
        Shipper {
            deps,
            running: Mutex::default(),
            memory: Mutex::default(),
            active: ActiveStreams::default(),
        }
    }

    /// Reconciles the streams periodically and on every catalog change, until cancelled.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut changes = self.deps.catalog.watch();
        let interval = Duration::from_millis(self.deps.settings.reconcile_interval_ms);
        // The leaders' terms at the last pass, and when the next is due whatever they are.
        let (mut terms, mut due) = (BTreeMap::new(), Duration::ZERO);
        loop {
            let now = self.deps.clock.monotonic();
            if now >= due || self.is_outdated(&terms) {
                let term = |tablet: &Tablet| Some((tablet.descriptor().tablet, self.linked_term(tablet)?));
                terms = self.deps.tablets.not_retired().iter().filter_map(term).collect();
                due = now + FULL_PASS_HEARTBEATS * self.deps.settings.heartbeat_interval();
                self.reconcile();
            }
            tokio::select! {
                _ = self.deps.stop.cancelled() => break,
                changed = changes.changed() => match changed {
                    Ok(()) => due = Duration::ZERO,
                    Err(_) => break,
                },
                _ = next_tick(&self.deps.clock, interval) => {}
            }
        }
        for running in std::mem::take(&mut *self.running.lock()).into_values() {
            running.stop.cancel();
        }
    }

    /// The status of every running stream.
    pub(crate) fn views(&self) -> Vec<StreamView> {
        let running = self.running.lock();
        let current = |stream: &RunningStream| {
            let view = stream.view.lock().clone();
            view.with_feed(&stream.feed.borrow(), stream.tablet.disk_ratios())
        };
        // INV-43: a retired tablet knows nothing of its children's writes.
        let not_retired = running.values().filter(|stream| !stream.tablet.is_retired());
        not_retired.map(current).collect()
    }

    /// The status of each link without a stream, for the tablets led here. While a link is PREPARING its feed is
    /// written but not shipped, so its lag still grows.
    pub(crate) fn idle_views(&self) -> Vec<StreamView> {
        let view = self.deps.catalog.view();
        let led = self.led(&view);
        let running = self.running.lock();
        let mut idle = Vec::new();
        for (tablet, table, term) in led {
            let id = tablet.descriptor().tablet;
            for (peer, link) in &table.links {
                if !running.contains_key(&(id, peer.clone())) {
                    let start = LinkStart {
                        peer: link.peer,
                        number: link.link,
                        linked_at_ms: link.linked_at_ms,
                    };
                    idle.push(self.initial_view(&tablet, term, &table.name, peer, start));
                }
            }
        }
        idle
    }

    /// Bytes of batches held in memory for each peer.
    pub(crate) fn inflight_bytes(&self) -> Vec<(String, usize)> {
        let memory = self.memory.lock();
        memory
            .iter()
            .map(|(peer, budget)| (peer.clone(), budget.used()))
            .collect()
    }

    /// True if a stream has ended, or a leadership differs from `terms`. A quiescent replica wakes
    /// before its leadership changes, so an idle node finds that out cheaply.
    fn is_outdated(&self, terms: &BTreeMap<TabletId, u64>) -> bool {
        let differs = |tablet: &Tablet| self.linked_term(tablet) != terms.get(&tablet.descriptor().tablet).copied();
        let has_ended = |stream: &RunningStream| stream.ended.load(Ordering::Relaxed);
        let tablets = self.deps.tablets.not_retired();
        let mut awake = tablets
            .iter()
            .filter(|tablet| !tablet.group().is_dormant(Duration::from_secs(1)));
        awake.any(differs) || self.running.lock().values().any(has_ended)
    }

    /// The term in which this node leads a tablet that has peers.
    fn linked_term(&self, tablet: &Tablet) -> Option<u64> {
        tablet.schema().filter(|schema| !schema.peers.is_empty())?;
        let leadership = tablet.group().leadership();
        leadership.ready.then_some(leadership.term)
    }

    fn reconcile(&self) {
        let view = self.deps.catalog.view();
        let mut desired = self.desired(&view);
        let mut running = self.running.lock();
        running.retain(|key, stream| {
            let keep = desired.get(key).is_some_and(|desired| {
                desired.identity == stream.identity
                    && desired.tablet.watch_replication().same_channel(&stream.feed)
                    && !stream.ended.load(Ordering::Relaxed)
            });
            if !keep {
                stream.stop.cancel();
            }
            keep
        });
        let known: Vec<StreamKey> = running.keys().cloned().collect();
        for key in known {
            if let (Some(stream), Some(desired)) = (running.get(&key), desired.remove(&key)) {
                stream
                    .paused
                    .send_if_modified(|paused| std::mem::replace(paused, desired.paused) != desired.paused);
            }
        }
        for (key, desired) in desired {
            let stream = self.start(&view, desired);
            running.insert(key, stream);
        }
    }

    fn desired(&self, view: &CatalogView) -> BTreeMap<StreamKey, DesiredStream> {
        let mut desired = BTreeMap::new();
        if view.peers.is_empty() {
            return desired;
        }
        let moved = self.deps.location.check(view).err();
        let moved = moved.map(|error| Cause::Moved(error.message().to_owned()));
        for (tablet, table, term) in self.led(view) {
            for (name, link) in table.live_links() {
                let Some(peer) = view.peers.get(name) else { continue };
                let (true, Some(peer_table)) = (link.was_established(), link.peer_table) else {
                    continue;
                };
                let rolled_back = link
                    .state()
                    .rolled_back()
                    .map(|side| Cause::rolled_back(side, &view.region_name, name));
                let identity = Identity {
                    term,
                    table: table.name.clone(),
                    peer: peer.clone(),
                    link: link.link,
                    token: link.token,
                    peer_table,
                    linked_at_ms: link.linked_at_ms,
                    halted: rolled_back.or_else(|| moved.clone()),
                };
                let key = (tablet.descriptor().tablet, name.clone());
                let (tablet, paused) = (tablet.clone(), link.paused);
                desired.insert(
                    key,
                    DesiredStream {
                        identity,
                        tablet,
                        paused,
                    },
                );
            }
        }
        desired
    }

    /// The tablets of replicated tables that this node leads, with their terms.
    fn led<'a>(&self, view: &'a CatalogView) -> Vec<(Tablet, &'a TableRecord, u64)> {
        let led = |tablet: Tablet| {
            let table = view.table_by_id(tablet.descriptor().table)?;
            // Fast path: most tables have no links, and this runs several times a second.
            if table.links.is_empty() {
                return None;
            }
            let leadership = tablet.group().leadership();
            leadership.ready.then_some((tablet, table, leadership.term))
        };
        self.deps.tablets.not_retired().into_iter().filter_map(led).collect()
    }

    /// The status of a link before its stream has run.
    fn initial_view(&self, tablet: &Tablet, term: u64, table: &str, peer: &str, link: LinkStart) -> StreamView {
        let now = self.deps.clock.monotonic();
        let first = stream::initial_core(tablet, link, self.deps.settings.clone(), now);
        StreamView::new(table, peer, &first, tablet.descriptor().tablet.0, term, now)
    }

    fn start(&self, view: &CatalogView, desired: DesiredStream) -> RunningStream {
        let deps = &self.deps;
        let DesiredStream {
            identity,
            tablet,
            paused,
        } = desired;
        let stop = deps.stop.child_token();
        let (pause, paused) = watch::channel(paused);
        let link = LinkStart {
            peer: identity.peer.region,
            number: identity.link,
            linked_at_ms: identity.linked_at_ms,
        };
        let initial = self.initial_view(&tablet, identity.term, &identity.table, &identity.peer.name, link);
        let stream_view = Arc::new(Mutex::new(initial));
        let name = format!("stream {} to {}", tablet.descriptor().tablet, identity.peer.name);
        let feed = tablet.watch_replication();
        let ended = Arc::new(AtomicBool::new(false));
        let memory = self.memory_for(&identity.peer.name, tablet.descriptor().table);
        let stream = stream::run(StreamDeps {
            tablet: tablet.clone(),
            term: identity.term,
            from: RegionIdentity::of(view),
            catalog: deps.catalog.clone(),
            halted: identity.halted.clone(),
            table: identity.table.clone(),
            peer: identity.peer.name.clone(),
            peer_region: identity.peer.region,
            token: identity.token,
            peer_table: identity.peer_table,
            link_number: identity.link,
            linked_at_ms: identity.linked_at_ms,
            link: deps.peers.link(&identity.peer),
            settings: deps.settings.clone(),
            memory,
            active: self.active.clone(),
            clock: deps.clock.clone(),
            rng_source: deps.rng_source.clone(),
            metrics: deps.metrics.clone(),
            paused,
            view: stream_view.clone(),
            stop: stop.clone(),
        });
        let flag = ended.clone();
        deps.tasks.spawn(name, async move {
            stream.await;
            flag.store(true, Ordering::Relaxed);
        });
        RunningStream {
            tablet,
            identity,
            feed,
            ended,
            paused: pause,
            view: stream_view,
            stop,
        }
    }

    /// Budgets are per peer, so that an unreachable peer cannot starve the others.
    fn memory_for(&self, peer: &str, table: TableId) -> TableMemory {
        let mut memory = self.memory.lock();
        memory
            .entry(peer.to_owned())
            .or_insert_with(|| BatchMemory::new(self.deps.settings.inflight_bytes_max))
            .for_table(table)
    }
}
