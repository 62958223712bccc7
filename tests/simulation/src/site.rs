//! A simulated node: its persistent state, its process lifecycle, and access to the running process for the invariants.

mod service;

pub use service::{Request, Startup};

use crate::disk::SimulatedDisk;
use crate::logs;
use crate::network::{PORT, SimulatedNetwork};
use crate::rng;
use crate::storage::{SimulatedEngines, SimulatedStorage};
use crate::time::SiteClock;
use crate::trace::Trace;
use bytesize::ByteSize;
use parking_lot::Mutex;
use rand::RngExt;
use service::Service;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_base::limits::MAX_SKEW_MS;
use tidemark_catalog::Catalog;
use tidemark_control::TabletRegistry;
use tidemark_node::config::validate;
use tidemark_node::env::{Env, LayerSettings};
use tidemark_node::serve::Node;
use tidemark_node::settings::{RawSettings, SeedSection, Settings};
use tidemark_tablet::Tablet;

/// Region names; a run uses the first two or all three. A node's name is its region's initial and its host's number.
pub const REGIONS: [&str; 3] = ["east", "west", "north"];
/// The nodes that found each region, on hosts 1 to 3, and the replicas of each tablet.
pub const NODES: u64 = 3;
/// The host that one region may have in addition. It is off until the operator starts a node on it.
pub const SPARE: u64 = NODES + 1;
/// How long all nodes must respond before balancing starts, and how long a silent one takes to count as down.
pub const STABLE_FOR: Duration = Duration::from_secs(1);

/// The size of each node's disk. It is small so that leaked space shows.
const DISK_BYTES: u64 = 64 << 20;

/// A quarantine limit that the workload exceeds, so that batches are rejected. An entry counts as 1 KiB.
const SMALL_QUARANTINE_BYTES: u64 = 3 << 10;
/// The smallest shipping batch size, so that a backlog needs several batches.
const SMALL_BATCH_BYTES: usize = 4 << 10;
/// A scrub that runs during the faults, and takes several slices for a large tablet.
const SCRUB_INTERVAL: Duration = Duration::from_secs(5);
const SCRUB_SLICE_BYTES: u64 = 16 << 10;

/// The settings of all nodes.
#[derive(Clone, Debug)]
pub struct Shape {
    /// The run's seed.
    pub seed: u64,
    /// How many regions there are.
    pub regions: usize,
    /// Unflushed bytes after which a tablet flushes.
    pub flush_bytes: u64,
    /// Entries that the logs keep for followers that lag.
    pub lag_entries: u64,
    /// The log segment size. It is small so that a run seals and removes many segments.
    pub segment_bytes: u64,
    /// The GC interval in milliseconds.
    pub gc_interval_ms: u64,
    /// Shipping batches are small and some values are large.
    pub small_batches: bool,
    /// The quarantine holds only a few rows before it rejects batches.
    pub small_quarantine: bool,
    /// Raft groups quiesce in every pause between commands.
    pub quiesces_quickly: bool,
    /// The maximum constant skew of each node's clock, within the allowed offset (R8).
    pub skew: Duration,
    /// It is shorter than many faults, so that nodes also return after they have been replaced.
    pub dead_node_timeout: Duration,
    /// Every replica is scrubbed every few seconds.
    pub scrubs: bool,
    /// What makes tablets split by themselves, if anything does.
    pub auto_split: Option<AutoSplit>,
    /// Tablets use the production engine. Faults of engines, and copies of nodes, need the one in memory.
    pub uses_rocksdb: bool,
}

/// A threshold that the workload exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoSplit {
    /// The size of a tablet.
    Size,
    /// Its rate of writes.
    Load,
}

/// The maximum skew. Two clocks can differ by twice this, which must stay below the allowed offset.
const SKEW_MAX_MS: u64 = MAX_SKEW_MS * 2 / 5;

/// The maximum one-way latency of a healthy link between regions.
pub const WAN_MS_MAX: u64 = 80;

impl Shape {
    /// Derives the settings from a seed. A scenario then changes those that it depends on.
    pub fn of(seed: u64) -> Shape {
        let mut rng = rng::stream(seed, "shape");
        // Often keep few entries, so that logs are purged constantly and lagging followers need snapshots.
        let lag_entries_below = if rng.random_bool(0.5) { 40 } else { 200 };
        Shape {
            seed,
            regions: 2,
            flush_bytes: rng.random_range(2..40) << 10,
            lag_entries: rng.random_range(8..lag_entries_below),
            segment_bytes: rng::stream(seed, "segments").random_range(2..20) << 10,
            gc_interval_ms: if rng.random_bool(0.5) {
                3_600_000
            } else {
                rng.random_range(2_000..10_000)
            },
            small_batches: rng.random_bool(0.5),
            small_quarantine: rng.random_bool(0.25),
            quiesces_quickly: rng::stream(seed, "rest").random_bool(0.5),
            skew: Duration::from_millis(if rng.random_bool(0.4) { SKEW_MAX_MS } else { 0 }),
            dead_node_timeout: Duration::from_millis(rng.random_range(2_000..4_000)),
            scrubs: false,
            auto_split: None,
            uses_rocksdb: false,
        }
    }

    /// The size of a copy's entry batches. A copy takes several, so that it can resume between them.
    pub fn chunk_bytes(&self) -> usize {
        if self.small_batches { 12 << 10 } else { 3 << 10 }
    }

    /// A tablet size that the shared table exceeds in the middle of a run.
    fn split_bytes(&self) -> u64 {
        if self.small_batches { 64 << 10 } else { 16 << 10 }
    }

    /// The one-way latency of the healthy link between two regions.
    pub fn wan_latency(&self, a: usize, b: usize) -> Duration {
        let mut rng = rng::stream(self.seed, &format!("wan {a} {b}"));
        Duration::from_millis(rng.random_range(5..WAN_MS_MAX))
    }

    fn skew_micros(&self, site: &str) -> i64 {
        let most = self.skew.as_micros() as i64;
        rng::stream(self.seed, &format!("clock {site}")).random_range(-most..=most)
    }
}

/// The host that the seed's story replaces, drains or relieves.
pub fn replaced_host(seed: u64) -> u64 {
    rng::stream(seed, "replaced host").random_range(1..=NODES)
}

/// A host and the node that it runs.
pub struct Site {
    /// `e1`.
    pub name: String,
    /// Index into [`REGIONS`].
    pub region: usize,
    /// Its number in the region.
    pub host: u64,
    /// Its clock.
    pub clock: SiteClock,
    /// Its disk and engines.
    pub storage: SimulatedStorage,
    pub(crate) shape: Shape,
    /// Ends the host names of all nodes of its cluster. It is empty except in a copy.
    suffix: &'static str,
    data_dir: PathBuf,
    trace: Trace,
    incarnations: AtomicU64,
    running: Mutex<Option<Running>>,
    rejected: Mutex<Option<String>>,
    service: Mutex<Service>,
}

/// The parts of a running node that the invariants inspect.
#[derive(Clone)]
pub struct Running {
    /// Its tablets.
    pub tablets: Arc<TabletRegistry>,
    /// Its catalog.
    pub catalog: Catalog,
    /// The log of all its groups.
    pub log: Arc<dyn tidemark_consensus::LogStore>,
}

/// A site's name.
pub fn name(region: usize, node: u64) -> String {
    format!("{}{node}", &REGIONS[region][..1])
}

/// The region of a site.
pub fn region_of(site: &str) -> usize {
    let found = REGIONS.iter().position(|region| region[..1] == site[..1]);
    found.expect("a site is named after its region")
}

/// All hosts that a region may have.
pub fn names(region: usize) -> impl Iterator<Item = String> {
    (1..=SPARE).map(move |host| name(region, host))
}

/// Whether this is the name of a spare host.
pub fn is_spare(host: &str) -> bool {
    (0..REGIONS.len()).any(|region| name(region, SPARE) == host)
}

/// Its address.
pub fn address(region: usize, node: u64) -> String {
    format!("{}:{PORT}", name(region, node))
}

fn copy_dir(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

impl Site {
    /// A node that has never run.
    pub fn new(shape: &Shape, region: usize, node: u64, trace: &Trace) -> Arc<Site> {
        Site::with_suffix(shape, region, node, "", trace)
    }

    /// Copies this stopped node to another host, whose seeds are the copies of the region's `nodes`.
    pub fn copy(&self, nodes: &[Arc<Site>]) -> anyhow::Result<Arc<Site>> {
        let copy = Site::with_suffix(&self.shape, self.region, self.host, "-copy", &self.trace);
        copy.copy_from(self)?;
        copy.service.lock().node = self.node();
        copy.set_startup(Startup::Copy(
            nodes.iter().map(|site| (site.node(), site.host)).collect(),
        ));
        Ok(copy)
    }

    /// Replaces all persistent state with that of `other`. Both nodes must be stopped.
    pub fn copy_from(&self, other: &Site) -> anyhow::Result<()> {
        self.storage.disk.copy_from(&other.storage.disk);
        self.storage.engines.copy_from(&other.storage.engines)?;
        if self.data_dir.exists() {
            std::fs::remove_dir_all(&self.data_dir)?;
        }
        Ok(copy_dir(&other.data_dir, &self.data_dir)?)
    }

    /// Destroys all persistent state of this stopped node.
    pub fn wipe(&self) -> anyhow::Result<()> {
        let blank = Site::with_suffix(&self.shape, self.region, self.host, "-blank", &self.trace);
        std::fs::create_dir_all(&blank.data_dir)?;
        self.copy_from(&blank)
    }

    fn with_suffix(shape: &Shape, region: usize, node: u64, suffix: &'static str, trace: &Trace) -> Arc<Site> {
        let name = name(region, node) + suffix;
        let rng = rng::stream(shape.seed, &format!("disk {name}"));
        Arc::new(Site {
            region,
            host: node,
            clock: SiteClock::skewed(shape.skew_micros(&name)),
            storage: SimulatedStorage {
                disk: SimulatedDisk::new(&name, rng, DISK_BYTES, trace.clone()),
                engines: SimulatedEngines::default(),
                rocks: shape.uses_rocksdb.then(Arc::default),
                segment_bytes: shape.segment_bytes,
            },
            shape: shape.clone(),
            suffix,
            data_dir: PathBuf::from(&name),
            trace: trace.clone(),
            incarnations: AtomicU64::new(0),
            running: Mutex::new(None),
            rejected: Mutex::new(None),
            service: Mutex::new(Service::first(node)),
            name,
        })
    }

    /// Runs one incarnation of the node's process as a turmoil host.
    pub async fn live(self: Arc<Site>) -> turmoil::Result {
        if !self.is_in_service() {
            return std::future::pending().await;
        }
        logs::attribute_to(&self.name);
        let incarnation = self.incarnations.fetch_add(1, Ordering::Relaxed);
        let settings = self.settings().map_err(|e| e.to_string())?;
        let env = self.env(&settings, incarnation);
        let node = match Node::start_in(settings, env).await {
            Ok(node) => node,
            Err(error) => {
                // Models a process that exits with an error and is not restarted.
                *self.rejected.lock() = Some(format!("{error:#}"));
                return std::future::pending().await;
            }
        };
        self.service.lock().node = node.id();
        *self.running.lock() = Some(Running {
            tablets: node.tablets().clone(),
            catalog: node.catalog().clone(),
            log: node.host().log().clone(),
        });
        let why = node.ended().await;
        // The fault that has poisoned the log ends with a restart.
        if node.host().log().poisoned().is_some() {
            return std::future::pending().await;
        }
        if !self.is_removal(&why) {
            return Err(format!("{} ended by itself: {why}", self.name).into());
        }
        *self.running.lock() = None;
        // It reports the removal as an error.
        let _ = node.stop(&why).await;
        *self.rejected.lock() = Some(why);
        std::future::pending().await
    }

    /// Drops all references into the process before it is killed.
    pub fn detach(&self) {
        *self.running.lock() = None;
        *self.rejected.lock() = None;
    }

    /// The running process, if it is up.
    pub fn running(&self) -> Option<Running> {
        self.running.lock().clone()
    }

    /// The error with which the process has exited, if it has.
    pub fn rejected(&self) -> Option<String> {
        self.rejected.lock().clone()
    }

    /// How often it was started.
    pub fn incarnations(&self) -> u64 {
        self.incarnations.load(Ordering::Relaxed)
    }

    /// Its tablets, while it runs.
    pub fn tablets(&self) -> Vec<Tablet> {
        self.running().map_or_else(Vec::new, |running| running.tablets.all())
    }

    /// The spare host is in the zone of the host that it is to replace, or in a fourth zone.
    fn zone(&self) -> u64 {
        let shares_zone = self.host == SPARE && rng::stream(self.shape.seed, "spare zone").random_ratio(2, 3);
        if shares_zone {
            replaced_host(self.shape.seed)
        } else {
            self.host
        }
    }

    fn settings(&self) -> anyhow::Result<Settings> {
        let address = |node| format!("{}{}:{PORT}", name(self.region, node), self.suffix);
        let mut raw = RawSettings::default();
        let seed = |(id, host): (NodeId, u64)| SeedSection {
            id: id.0,
            address: address(host),
        };
        match self.service.lock().startup.clone() {
            Startup::Off | Startup::Found => raw.seeds = (1..=NODES).map(|host| seed((NodeId(host), host))).collect(),
            Startup::Join => raw.node.join = (1..=NODES).map(address).collect(),
            Startup::Copy(nodes) => raw.seeds = nodes.into_iter().map(seed).collect(),
        }
        raw.node.bootstrap_delay = Duration::from_millis(200);
        // A run must not depend on the machine.
        raw.node.memory = tidemark_node::memory::AutoSize(Some(ByteSize::gib(4)));
        raw.node.zone = format!("zone-{}", self.zone());
        raw.node.data_dir.clone_from(&self.data_dir);
        raw.region.name = REGIONS[self.region].to_owned();
        raw.region.id = self.region as u16 + 1;
        raw.listen.grpc = format!("0.0.0.0:{PORT}");
        raw.listen.admin = format!("0.0.0.0:{}", PORT + 1);
        raw.listen.advertise = address(self.host);
        raw.listen.insecure = true;
        raw.cluster.dead_node_timeout = self.shape.dead_node_timeout;
        raw.cluster.moves_per_node = 2;
        raw.storage.disk_reserve = ByteSize::kib(256);
        raw.storage.gc_interval = Duration::from_millis(self.shape.gc_interval_ms);
        validate::check(raw, Default::default())
    }

    fn env(&self, settings: &Settings, incarnation: u64) -> Env {
        let mut bounds = LayerSettings::of(settings);
        bounds.planner.down_node_timeout = STABLE_FOR;
        bounds.planner.stable_for = STABLE_FOR;
        if self.shape.scrubs {
            bounds.scrub.interval = SCRUB_INTERVAL;
            bounds.scrub.slice_bytes = SCRUB_SLICE_BYTES;
        }
        match self.shape.auto_split {
            Some(AutoSplit::Size) => bounds.split.size_bytes = self.shape.split_bytes(),
            Some(AutoSplit::Load) => (bounds.split.load_rows_per_second, bounds.split.load_tablets_per_node) = (5, 1),
            None => {}
        }
        bounds.tablet.flush_bytes = self.shape.flush_bytes;
        bounds.consensus.snapshot_lag_entries = self.shape.lag_entries;
        bounds.consensus.snapshot_lag_bytes = self.shape.lag_entries * 512;
        // Short outages are then bridged by the log, and longer ones need a snapshot.
        bounds.consensus.retention_bytes_max = self.shape.lag_entries * 256;
        bounds.consensus.log_bytes_before_flush = self.shape.flush_bytes;
        if self.shape.quiesces_quickly {
            bounds.consensus.housekeeping_ms = 40;
            bounds.consensus.quiesce_after_ms = 40;
            bounds.tablet.idle_closed_timestamp_interval_ms = 5_000;
        }
        bounds.replication.copy_entry_batch_bytes_max = self.shape.chunk_bytes();
        bounds.replication.copy_record_interval_ms = 100;
        if self.shape.small_batches {
            bounds.replication.ship_bytes_max = SMALL_BATCH_BYTES;
        }
        if self.shape.small_quarantine {
            bounds.tablet.quarantine_bytes_max = SMALL_QUARANTINE_BYTES;
        }
        Env {
            clock: Arc::new(self.clock.clone()),
            rng_source: rng::rng_source(self.shape.seed, &format!("{} life {incarnation}", self.name)),
            network: Arc::new(SimulatedNetwork::of(&self.name)),
            storage: Arc::new(self.storage.clone()),
            layer_settings: bounds,
        }
    }
}
