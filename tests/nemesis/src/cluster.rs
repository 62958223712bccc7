//! The cluster under test: two regions of three servers and a spare machine, with their network, disks and clocks.
//!
//! ```text
//! Cluster ─┬─ Server × 8   process, disk, sync shim, fake clock   one lock each, so one fault at a time
//!          ├─ Network      namespaces, partitions, WAN link       absent without root: servers use loopback
//!          └─ directory    configurations, logs, data, history
//! ```

use crate::disk::Disk;
use crate::network::{self, Network};
use crate::options::{Options, Profile};
use crate::plan::{Fault, MACHINES, NODES, Offsets, Plan, REGIONS, Timing};
use crate::shim::{self, SyncShim};
use anyhow::{Context, Result, ensure};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_checkers::NodeLog;
use tidemark_harness::fake_clock::{self, FakeClock};
use tidemark_harness::ready::http_get;
use tidemark_harness::{Launch, NodeProcess, NodeSpec, world::binary};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// All nodes use the same ports, on different addresses.
const GRPC_PORT: u16 = 7311;
const ADMIN_PORT: u16 = 7312;
/// Timeout for a node to become ready. Allows for a machine ten times slower.
const READY_TIMEOUT: Duration = Duration::from_secs(90);
/// Size of the disks in the disk-full profile.
const SMALL_DISK_MIB: u32 = 160;
/// These settings fit a small disk, and make log segments roll and memtables flush within a short run.
const SMALL_STORAGE: [Setting; 3] = [
    Setting::new("storage.memtables", "16MiB"),
    Setting::new("storage.disk_reserve", "24MiB"),
    Setting::new("storage.log_segment", "2MiB"),
];
/// With this setting, a node that is down soon needs a snapshot, whatever the size of the disk.
pub const SHORT_LOG_RETENTION: Setting = Setting::new("consensus.log_retention", "4MiB");

/// A setting of every node. It overrides the node's configuration file.
#[derive(Clone, Debug)]
pub struct Setting {
    name: &'static str,
    value: Cow<'static, str>,
}

impl Setting {
    /// A setting with a constant value. `name` has the form `section.key`.
    pub const fn new(name: &'static str, value: &'static str) -> Setting {
        Setting {
            name,
            value: Cow::Borrowed(value),
        }
    }

    /// A setting with a computed value.
    pub fn computed(name: &'static str, value: String) -> Setting {
        Setting {
            name,
            value: Cow::Owned(value),
        }
    }

    fn variable(&self) -> (String, String) {
        let name = self.name.replace('.', "__").to_uppercase();
        (format!("TIDEMARK_{name}"), self.value.to_string())
    }
}

/// Identifies a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeRef {
    /// Region index.
    pub region: usize,
    /// The machine, from 1. It equals the node ID until the machine joins as a new node.
    pub node: u64,
}

impl std::fmt::Display for NodeRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/n{}", REGIONS[self.region], self.node)
    }
}

/// A server process and its fault injectors.
#[derive(Debug)]
pub struct Server {
    // Declared first: fields drop in order, and the process must exit before its disk is unmounted.
    /// The process.
    pub process: NodeProcess,
    /// Its private file system, if the profile needs one.
    pub disk: Option<Disk>,
    /// Its fsync shim, if the profile needs one.
    pub syncs: Option<SyncShim>,
    /// Its fake clock, if the profile needs one.
    pub clock: Option<FakeClock>,
}

/// All servers of a run and their network.
#[derive(Debug)]
pub struct Cluster {
    servers: Vec<Vec<Arc<Mutex<Server>>>>,
    addresses: Vec<Vec<String>>,
    admins: Vec<Vec<String>>,
    /// The machines that run a node of their region.
    members: parking_lot::Mutex<BTreeSet<NodeRef>>,
    /// The zones of the machines that have joined as new nodes.
    zones: parking_lot::Mutex<BTreeMap<NodeRef, String>>,
    network: Option<Network>,
    dir: PathBuf,
}

impl Cluster {
    /// Creates disks and configurations under `dir` without starting the servers. Without a network they use loopback.
    pub fn build(options: &Options, plan: &Plan, network: Option<Network>, dir: &Path) -> Result<Cluster> {
        Cluster::of(Requirements::of(options, plan)?, plan.timing, network, dir)
    }

    /// Like [`Cluster::build`], but with default settings, plain directories and no fault injectors.
    pub fn plain(network: Network, dir: &Path) -> Result<Cluster> {
        let requirements = Requirements {
            disk: DiskKind::Plain,
            shim: false,
            clocks: None,
            binary: binary("tidemarkd")?,
            settings: vec![SHORT_LOG_RETENTION],
            machines: NODES,
        };
        Cluster::of(requirements, Timing::DEFAULT, Some(network), dir)
    }

    /// Like [`Cluster::plain`], but with the given settings. With a network, each node has a disk of `disk_mib` MiB.
    pub fn sized(
        options: &Options,
        timing: Timing,
        settings: Vec<Setting>,
        disk_mib: u32,
        network: Option<Network>,
        dir: &Path,
    ) -> Result<Cluster> {
        let requirements = Requirements {
            disk: match network {
                Some(_) => DiskKind::Small(disk_mib),
                None => DiskKind::Plain,
            },
            shim: false,
            clocks: None,
            binary: options.program("tidemarkd")?,
            settings,
            machines: NODES,
        };
        Cluster::of(requirements, timing, network, dir)
    }

    fn of(requirements: Requirements, timing: Timing, network: Option<Network>, dir: &Path) -> Result<Cluster> {
        let shim = if requirements.shim {
            Some(shim::compile(dir)?)
        } else {
            None
        };
        let mut cluster = Cluster {
            servers: Vec::new(),
            addresses: Vec::new(),
            admins: Vec::new(),
            members: Default::default(),
            zones: Default::default(),
            network,
            dir: dir.to_owned(),
        };
        for region in 0..REGIONS.len() {
            let host = |node| cluster.host(region, node);
            let hosts: Vec<String> = (1..=requirements.machines).map(host).collect();
            cluster
                .addresses
                .push(hosts.iter().map(|h| format!("{h}:{GRPC_PORT}")).collect());
            cluster
                .admins
                .push(hosts.iter().map(|h| format!("{h}:{ADMIN_PORT}")).collect());
            let servers = (1..=requirements.machines)
                .map(|node| {
                    let server = cluster.server(NodeRef { region, node }, &requirements, shim.as_deref(), timing)?;
                    Ok(Arc::new(Mutex::new(server)))
                })
                .collect::<Result<Vec<_>>>()?;
            cluster.servers.push(servers);
            (1..=NODES).for_each(|node| cluster.set_member(NodeRef { region, node }, true));
        }
        Ok(cluster)
    }

    fn host(&self, region: usize, node: u64) -> String {
        if self.network.is_some() {
            return network::node_address(region, node).to_string();
        }
        // All of 127/8 is loopback. The process ID separates concurrent runs.
        let own = std::process::id();
        format!(
            "127.{}.{}.{}",
            16 + (own >> 8) % 200,
            1 + own % 250,
            region as u64 * 20 + node
        )
    }

    fn server(
        &self,
        at: NodeRef,
        requirements: &Requirements,
        library: Option<&Path>,
        timing: Timing,
    ) -> Result<Server> {
        let dir = self.dir.join(REGIONS[at.region]).join(format!("node-{}", at.node));
        std::fs::create_dir_all(&dir)?;
        let disk = match requirements.disk {
            DiskKind::Plain => None,
            DiskKind::Durable => Some(Disk::durable(&dir)?),
            DiskKind::Small(mib) => Some(Disk::small(&dir, mib)?),
        };
        let syncs = match library {
            Some(library) => Some(SyncShim::new(library, &dir.join("syncs"))?),
            None => None,
        };
        let clock = match (requirements.clocks, fake_clock::library()) {
            (Some(offsets_ms), Some(library)) => {
                let base_offset_ms = offsets_ms[at.region][((at.node - 1) % NODES) as usize];
                Some(FakeClock::new(&library, &dir.join("clock"), base_offset_ms)?)
            }
            _ => None,
        };
        let mut launch = Launch {
            prefix: self
                .network
                .as_ref()
                .map(|n| n.launcher(at.region, at.node))
                .unwrap_or_default(),
            environment: vec![
                ("TIDEMARK_LISTEN__INSECURE".into(), "true".into()),
                ("FAILPOINT_DIR".into(), dir.display().to_string()),
            ],
            data_dir: disk.as_ref().map(|d| d.mount_point().join("data")),
        };
        launch
            .environment
            .extend(requirements.settings.iter().map(Setting::variable));
        let mut preloads = Vec::new();
        let added = syncs.iter().flat_map(SyncShim::environment);
        for (name, value) in added.chain(clock.iter().flat_map(FakeClock::environment)) {
            match name.as_str() {
                "LD_PRELOAD" => preloads.push(value),
                _ => launch.environment.push((name, value)),
            }
        }
        if !preloads.is_empty() {
            launch.environment.push(("LD_PRELOAD".into(), preloads.join(":")));
        }
        let process = NodeProcess::with_launch(&requirements.binary, &dir, self.spec(at, timing), launch)?;
        Ok(Server {
            process,
            disk,
            syncs,
            clock,
        })
    }

    fn spec(&self, at: NodeRef, timing: Timing) -> NodeSpec {
        let addresses = &self.addresses[at.region];
        let index = at.node as usize - 1;
        NodeSpec {
            region: REGIONS[at.region].into(),
            region_id: at.region as u16 + 1,
            id: at.node,
            zone: self.zone(at),
            grpc: addresses[index].clone(),
            admin: self.admins[at.region][index].clone(),
            seeds: (1..=NODES).zip(addresses.iter().cloned()).collect(),
            join: Vec::new(),
            extra: format!(
                "[consensus]\nheartbeat_interval = \"{}ms\"\nelection_timeout_min = \"{}ms\"\n\
                 election_timeout_max = \"{}ms\"\n",
                timing.heartbeat_ms, timing.election_min_ms, timing.election_max_ms
            ),
        }
    }

    /// Starts every server and waits until all are ready.
    pub async fn start(&self) -> Result<()> {
        for at in self.all() {
            self.lock(at).await.process.start()?;
        }
        for at in self.all() {
            let mut server = self.lock(at).await;
            self.wait_ready(at, &mut server).await?;
        }
        Ok(())
    }

    /// The servers that run a node.
    pub fn all(&self) -> Vec<NodeRef> {
        self.members.lock().iter().copied().collect()
    }

    /// The servers that run a node of this region.
    pub fn members(&self, region: usize) -> Vec<NodeRef> {
        self.all().into_iter().filter(|at| at.region == region).collect()
    }

    /// All servers, including the spare ones.
    pub fn machines(&self) -> Vec<NodeRef> {
        let regions = self.servers.iter().enumerate();
        regions
            .flat_map(|(region, servers)| (1..=servers.len() as u64).map(move |node| NodeRef { region, node }))
            .collect()
    }

    /// The machine of a region that runs no node.
    pub fn spare(&self, region: usize) -> NodeRef {
        let mut machines = (1..=MACHINES).map(|node| NodeRef { region, node });
        let spare = machines.find(|at| !self.members.lock().contains(at));
        spare.expect("a region has more machines than nodes")
    }

    /// Records whether a machine runs a node.
    pub fn set_member(&self, at: NodeRef, is_member: bool) {
        if is_member {
            self.members.lock().insert(at)
        } else {
            self.members.lock().remove(&at)
        };
    }

    /// The zone of a machine's node.
    pub fn zone(&self, at: NodeRef) -> String {
        let first = || format!("{}-{}", REGIONS[at.region], (b'a' + at.node as u8 - 1) as char);
        self.zones.lock().get(&at).cloned().unwrap_or_else(first)
    }

    /// Records the zone that a machine has joined.
    pub fn set_zone(&self, at: NodeRef, zone: &str) {
        self.zones.lock().insert(at, zone.to_owned());
    }

    /// Locks a server, so that no other fault affects it until the guard is dropped.
    pub async fn lock(&self, at: NodeRef) -> OwnedMutexGuard<Server> {
        self.servers[at.region][at.node as usize - 1].clone().lock_owned().await
    }

    /// gRPC addresses of a region's nodes.
    pub fn addresses(&self, region: usize) -> Vec<String> {
        let address = |at: &NodeRef| self.addresses[region][at.node as usize - 1].clone();
        self.members(region).iter().map(address).collect()
    }

    /// HTTP admin address of a server.
    pub fn admin(&self, at: NodeRef) -> &str {
        &self.admins[at.region][at.node as usize - 1]
    }

    /// The namespaces and the WAN link. Fails in a run without root.
    pub fn network(&self) -> Result<&Network> {
        self.network.as_ref().context("network faults need root")
    }

    /// Log file of a server.
    pub fn log_path(&self, at: NodeRef) -> PathBuf {
        self.dir
            .join(REGIONS[at.region])
            .join(format!("node-{}", at.node))
            .join("tidemarkd.log")
    }

    /// The logs of all servers that have run.
    pub fn logs(&self) -> Result<Vec<NodeLog>> {
        let log = |at| {
            let bytes = std::fs::read(self.log_path(at)).with_context(|| format!("no log of {at}"))?;
            Ok(NodeLog {
                node: format!("{at}"),
                text: String::from_utf8_lossy(&bytes).into_owned(),
            })
        };
        let members = self.all();
        let has_run = |at: &NodeRef| members.contains(at) || self.log_path(*at).exists();
        self.machines().into_iter().filter(has_run).map(log).collect()
    }

    /// Waits until a server reports ready and returns the elapsed time. Fails immediately if the process exits.
    pub async fn wait_ready(&self, at: NodeRef, server: &mut Server) -> Result<Duration> {
        let began = Instant::now();
        loop {
            server.process.check_alive()?;
            let response = tokio::time::timeout(Duration::from_secs(2), http_get(self.admin(at), "/readyz")).await;
            let last_error = match response {
                Ok(Ok((200, _))) => return Ok(began.elapsed()),
                Ok(Ok((code, body))) => format!("{code} {}", body.trim()),
                Ok(Err(error)) => format!("{error:#}"),
                Err(_) => "no response".into(),
            };
            ensure!(
                began.elapsed() < READY_TIMEOUT,
                "{at} was not ready within {READY_TIMEOUT:?}: {last_error}\n{}",
                server.process.log_tail(20)
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// The prefix of a run's namespace names.
pub fn run_name(process: u32) -> String {
    format!("tm{process}")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskKind {
    Plain,
    Durable,
    /// The size is in MiB.
    Small(u32),
}

/// The fault injectors and settings that a profile needs.
#[derive(Clone, Debug)]
struct Requirements {
    disk: DiskKind,
    shim: bool,
    /// Each node's constant clock offset, if clocks are faked.
    clocks: Option<Offsets>,
    binary: PathBuf,
    settings: Vec<Setting>,
    /// Machines per region.
    machines: u64,
}

impl Requirements {
    fn of(options: &Options, plan: &Plan) -> Result<Requirements> {
        let profile = options.profile;
        let mix = profile == Profile::Mix;
        let disk = match profile {
            Profile::DiskFull => DiskKind::Small(SMALL_DISK_MIB),
            // Ignoring a failed fsync loses data only after a power loss.
            Profile::PowerLoss | Profile::Mix | Profile::Fsync if !options.without_root => DiskKind::Durable,
            _ => DiskKind::Plain,
        };
        Ok(Requirements {
            disk,
            shim: mix || profile == Profile::Fsync,
            clocks: (mix || profile == Profile::Clock).then_some(plan.offsets_ms),
            binary: options.program("tidemarkd")?,
            settings: SMALL_STORAGE.into_iter().chain([SHORT_LOG_RETENTION]).collect(),
            machines: if plan.faults().any(Fault::moves_replicas) {
                MACHINES
            } else {
                NODES
            },
        })
    }
}
