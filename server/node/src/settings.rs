//! Declares, loads and validates the server's settings.
//!
//! [`RawSettings`] merges defaults, the file, the environment and flags, in increasing precedence. [`check`] validates
//! them into [`Settings`]. `TIDEMARK_NODE__ID=1` sets `node.id`: two underscores stand for the dot. Values that must be
//! equal across a region belong in the catalog instead.
//!
//! Each setting is declared once, with its type, default and description. docs/reference/settings.md is generated from
//! these declarations.

use crate::memory::{AutoSize, MemoryBudget};
use anyhow::{Context, Result, anyhow, bail, ensure};
use bytesize::ByteSize;
use figment::Figment;
use figment::providers::{Env, Format, Serialized, Toml};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidemark_base::names::check_name;
use tidemark_base::{NodeId, RegionId};

/// Declares [`RawSettings`] and a struct for each section, with their defaults and the rows of the reference page.
macro_rules! sections {
    ($($section:ident: $name:ident {
        $($(#[doc = $doc:literal])+ $(#[serde($($serde:tt)*)])? $field:ident: $type:ty = $default:expr,)*
    })*) => {
        /// The settings before validation. Unknown fields are rejected, so a misspelt name is not silently ignored.
        #[derive(Clone, Debug, Default, Serialize, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct RawSettings {
            $(#[doc = concat!("`[", stringify!($section), "]`")] pub $section: $name,)*
            /// The nodes that bootstrap the region. Empty means this node alone, unless it joins.
            pub seeds: Vec<SeedSection>,
        }

        $(
            #[doc = concat!("The `[", stringify!($section), "]` section.")]
            #[derive(Clone, Debug, Serialize, Deserialize)]
            #[serde(deny_unknown_fields, default)]
            pub struct $name {
                $($(#[doc = $doc])+ $(#[serde($($serde)*)])? pub $field: $type,)*
            }

            impl Default for $name {
                fn default() -> Self {
                    $name { $($field: $default,)* }
                }
            }
        )*

        /// The section, field, Rust type and description of every setting.
        #[cfg(test)]
        pub(crate) const DECLARATIONS: &[(&str, &str, &str, &str)] =
            &[$($((stringify!($section), stringify!($field), stringify!($type), concat!($($doc),+)),)*)*];
    };
}

sections! {
    node: NodeSection {
        /// ID of this node in its region, never reused. 0 means the data directory's; for an empty directory, an
        /// assigned ID, or that of the seed with this node's address.
        id: u64 = 0,
        /// Addresses of any nodes of the region to join. A node that has them never bootstraps a region.
        join: Vec<String> = Vec::new(),
        /// How long a seed with an empty directory listens for nodes of an existing region before it bootstraps one.
        #[serde(with = "duration")]
        bootstrap_delay: Duration = Duration::from_secs(2),
        /// Availability zone. The replicas of a tablet are placed in different zones.
        zone: String = "a".into(),
        /// Directory of this node's data. Created with mode 0700 if missing, and bound to this node permanently.
        data_dir: PathBuf = "tidemark-data".into(),
        /// Memory of the process, which sizes all memtables, caches and buffers; at least 256 MiB. `auto` is half of
        /// the machine's memory or of the cgroup's limit.
        memory: AutoSize = AutoSize::AUTO,
    }
    region: RegionSection {
        /// Name of the region, under which peer regions register it.
        name: String = "local".into(),
        /// ID of the region: 1 to 65534, never reused. It is part of every commit timestamp.
        id: u16 = 1,
        /// Name of the cluster; `region.name` if empty. Nodes of another cluster are rejected.
        cluster: String = String::new(),
    }
    listen: ListenSection {
        /// Address of the gRPC listener, for clients, other nodes and peer regions.
        grpc: String = "127.0.0.1:7311".into(),
        /// Address of the HTTP listener for the console, `/metrics`, `/healthz`, `/readyz` and `/status`.
        admin: String = "127.0.0.1:7312".into(),
        /// The `host:port` at which others reach this node; `listen.grpc` if empty.
        advertise: String = String::new(),
        /// Allows listening on non-loopback addresses without TLS, and therefore without access control.
        insecure: bool = false,
    }
    influx: InfluxSection {
        /// Address of the HTTP listener for InfluxDB line protocol, such as `127.0.0.1:8086`; empty for none.
        listen: String = String::new(),
        /// Directory of mapping files: the parameter `mapping=NAME` of an HTTP write uses `NAME.toml`. Empty for none.
        mappings: PathBuf = PathBuf::new(),
    }
    auth: AuthSection {
        /// File with the public keys that sign JWTs, as a JWK set or PEM; reloaded when it changes. If empty, JWTs are
        /// not accepted.
        jwt_keys: PathBuf = PathBuf::new(),
        /// The `iss` claim that a JWT must have.
        jwt_issuer: String = String::new(),
        /// The value that a JWT's `aud` claim must contain.
        jwt_audience: String = String::new(),
        /// The claim that lists the groups of a JWT's subject; empty to ignore groups.
        jwt_groups_claim: String = "groups".into(),
    }
    audit: AuditSection {
        /// The audit log of a node that has TLS; relative to `node.data_dir`.
        file: PathBuf = "audit.log".into(),
        /// Size at which the audit log is rotated; at least 1 MiB. Its four files take up to four times this size.
        size: ByteSize = ByteSize::mib(16),
    }
    tls: TlsSection {
        /// PEM file of the trusted CAs. With `tls.cert`, it enables TLS and access control on all listeners.
        ca: PathBuf = PathBuf::new(),
        /// PEM file of this node's certificate and any intermediates. It supplies `region.cluster` and `region.name`.
        cert: PathBuf = PathBuf::new(),
        /// PEM file of the certificate's key; `tls.cert` with the extension `key` if empty. All three are reloaded.
        key: PathBuf = PathBuf::new(),
    }
    storage: StorageSection {
        /// Overrides the memtables' share of `node.memory`, which is about 30%. The block cache makes up the
        /// difference.
        memtables: AutoSize = AutoSize::AUTO,
        /// The same for the row cache, whose share is about 15%; 0 disables it.
        row_cache: AutoSize = AutoSize::AUTO,
        /// Free disk space below which client writes are rejected, so that the Raft log and flushes always have space.
        /// Writes from peer regions are accepted down to half of it.
        disk_reserve: ByteSize = ByteSize::mib(512),
        /// Size of one segment file of the shared Raft log; at least 1 MiB.
        log_segment: ByteSize = ByteSize::mib(64),
        /// Interval between garbage collections of a tablet; at least 1ms. A node collects one tablet at a time and
        /// examines only the parts of a large one that may hold garbage. Expired series data is dropped regardless.
        #[serde(with = "duration")]
        gc_interval: Duration = Duration::from_secs(3_600),
        /// Interval between background scrubs of a replica, which verify its files and compare it with the other
        /// replicas; at least 1s, or 0s to disable them.
        #[serde(with = "duration")]
        scrub_interval: Duration = Duration::from_secs(7 * 86_400),
        /// Bytes per second that the background scrub reads on this node, on average; at least 1 KiB.
        scrub_rate: ByteSize = ByteSize::mib(16),
    }
    cluster: ClusterSection {
        /// How long a node may be silent before its replicas are replaced; at least 1s.
        #[serde(with = "duration")]
        dead_node_timeout: Duration = Duration::from_secs(300),
        /// Replicas that one node receives at a time; at least 1.
        moves_per_node: usize = 4,
        /// Whether replicas and leaders move to even out the nodes. Repairs and drains do not depend on it.
        rebalance: bool = true,
        /// Bytes per second that this node sends as snapshots, over all transfers; 0 (no limit) or at least 1 MiB.
        snapshot_rate: ByteSize = ByteSize::mib(128),
        /// The size on disk at which a tablet splits; 0 for never, otherwise at least 1MiB.
        split_size: ByteSize = ByteSize::gib(16),
        /// The rows per second that a tablet must take for 12 s to split; 0 for never.
        split_load: u64 = 20_000,
        /// Load splits a table only until it has this many tablets per node; at most 64.
        load_split_tablets_per_node: usize = 2,
    }
    limits: LimitsSection {
        /// Concurrent scans; at least 1. It never exceeds one per 16 MiB of `node.memory`.
        scans: usize = 256,
        /// Cap on incoming gRPC connections; at least 64. It never exceeds a quarter of the open file limit.
        connections: usize = 10_000,
        /// Time from accepting a connection, on any port, to its first request; at least 1s.
        #[serde(with = "duration")]
        handshake_timeout: Duration = Duration::from_secs(10),
        /// Time without an open request after which a client's connection is closed gracefully; at least 1s.
        #[serde(with = "duration")]
        idle_timeout: Duration = Duration::from_secs(600),
    }
    consensus: ConsensusSection {
        /// Interval between Raft heartbeats; at least 10ms.
        #[serde(with = "duration")]
        heartbeat_interval: Duration = Duration::from_millis(150),
        /// Minimum election timeout; at least three heartbeat intervals.
        #[serde(with = "duration")]
        election_timeout_min: Duration = Duration::from_millis(500),
        /// Maximum election timeout; greater than the minimum. A failed leader is replaced after about this long.
        #[serde(with = "duration")]
        election_timeout_max: Duration = Duration::from_millis(750),
        /// Idle time after which a tablet quiesces: coalesced node heartbeats replace its own. `0s` means never.
        #[serde(with = "duration")]
        quiesce_after: Duration = Duration::from_secs(3),
        /// Raft log that this node retains for absent or lagging replicas, so that they need no snapshot; 0 for none.
        /// It never exceeds a quarter of the free space beyond `storage.disk_reserve`.
        log_retention: ByteSize = ByteSize::gib(32),
    }
    replication: ReplicationSection {
        /// Interval at which a replicated tablet advances its closed timestamp just after a write; 20ms to 60s. A node
        /// with many active tablets stretches it up to 16 times.
        #[serde(with = "duration")]
        closed_timestamp_interval: Duration = Duration::from_millis(200),
        /// The same for an idle tablet; at most 1h. Lag and RPO do not depend on it, but garbage collection does.
        #[serde(with = "duration")]
        idle_closed_timestamp_interval: Duration = Duration::from_secs(900),
        /// Share of the disk, less `storage.disk_reserve`, that one link's backlog may take on this node before the
        /// link expires, unless the link has its own budget; 1 to 100.
        backlog_budget_percent: u64 = 25,
    }
    log: LogSection {
        /// A log level, or a filter such as `info,tidemark_replication=debug`.
        level: String = "info".into(),
        /// `text` or `json`.
        format: String = "text".into(),
    }
}

/// One `[[seeds]]` entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SeedSection {
    /// The node's ID.
    pub id: u64,
    /// Its advertised gRPC address, `host:port`.
    pub address: String,
}

/// Durations as text with a unit, such as `150ms` or `1h`.
mod duration {
    use serde::de::{self, Deserializer, Unexpected, Visitor};
    use std::fmt;
    use std::time::Duration;

    pub(super) fn serialize<S: serde::Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&humantime::format_duration(*duration))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        deserializer.deserialize_str(DurationVisitor)
    }

    struct DurationVisitor;

    impl Visitor<'_> for DurationVisitor {
        type Value = Duration;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a duration in whole milliseconds with a unit, such as \"150ms\", \"3s\" or \"1h\"")
        }

        fn visit_str<E: de::Error>(self, text: &str) -> Result<Duration, E> {
            // The layers count milliseconds, and rounding `500us` down to zero would change its meaning.
            let is_whole = |duration: &Duration| duration.subsec_nanos().is_multiple_of(1_000_000);
            let parsed = humantime::parse_duration(text).ok().filter(is_whole);
            parsed.ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))
        }
    }
}

/// Validated settings.
#[derive(Clone, Debug)]
pub struct Settings {
    /// All values as configured.
    pub raw: RawSettings,
    /// This node; 0 if it is to be assigned. At startup, the data directory supplies this and the region.
    pub node: NodeId,
    /// This region.
    pub region: RegionId,
    /// The cluster's name.
    pub cluster: String,
    /// Address of the gRPC listener.
    pub grpc: SocketAddr,
    /// Address of the admin HTTP listener.
    pub admin: SocketAddr,
    /// Address of the line protocol listener, if it is enabled.
    pub influx: Option<SocketAddr>,
    /// The address at which others reach this node.
    pub advertise: String,
    /// The configured seeds' addresses.
    pub seeds: BTreeMap<NodeId, String>,
    /// The division of `node.memory`.
    pub memory: MemoryBudget,
    /// The certificates of a secure node.
    pub tls: Option<tidemark_tls::Tls>,
    /// The origin of each value by its dotted name, for `config check`.
    pub origins: BTreeMap<String, String>,
}

impl Settings {
    /// True if a node with these settings and an empty directory takes part in bootstrapping a region.
    pub fn is_seed(&self) -> bool {
        self.raw.node.join.is_empty() && (self.seeds.is_empty() || self.seeds.contains_key(&self.node))
    }

    /// The configured addresses of other nodes.
    pub fn contacts(&self) -> Vec<String> {
        let all = self.raw.node.join.iter().chain(self.seeds.values());
        all.filter(|address| **address != self.advertise).cloned().collect()
    }
}

/// Whether a variable, without its `TIDEMARK_` prefix, is a setting. The CLI and the tests use the prefix too.
fn is_setting(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_mutant_switch = cfg!(feature = "mutants") && name == "mutant";
    let others =
        "config log address region_addresses cluster expect_region ca cert key token token_file profile profiles";
    !(others.split(' ').any(|other| other == name) || name.starts_with("test_") || is_mutant_switch)
}

/// Reads defaults, then `file`, then the environment, then `flags` (dotted name -> value).
pub fn load(file: Option<&Path>, flags: &BTreeMap<String, figment::value::Value>) -> Result<Settings> {
    let mut figment = Figment::from(Serialized::defaults(RawSettings::default()));
    if let Some(path) = file {
        ensure!(path.exists(), "configuration file {} does not exist", path.display());
        figment = figment.merge(Toml::file_exact(path));
    }
    figment = figment.merge(
        Env::prefixed("TIDEMARK_")
            .filter(|name| is_setting(name.as_str()))
            .split("__"),
    );
    for (name, value) in flags {
        figment = figment.merge(Serialized::global(name, value.clone()));
    }
    let raw: RawSettings = figment.extract().map_err(explain)?;
    let origins = origins(&figment, &raw, flags);
    check(raw, origins)
}

/// Turns parse errors into one message that names each setting and its source.
fn explain(error: figment::Error) -> anyhow::Error {
    let lines: Vec<String> = error
        .into_iter()
        .map(|e| {
            let place = e.metadata.as_ref().map(|m| match &m.source {
                Some(source) => source.to_string(),
                None => m.name.to_string(),
            });
            let path = e.path.join(".");
            format!(
                "{}{}{}",
                if path.is_empty() {
                    String::new()
                } else {
                    format!("{path}: ")
                },
                e.kind,
                place.map(|p| format!(" (in {p})")).unwrap_or_default()
            )
        })
        .collect();
    anyhow!("invalid configuration: {}", lines.join("; "))
}

fn origins(
    figment: &Figment,
    raw: &RawSettings,
    flags: &BTreeMap<String, figment::value::Value>,
) -> BTreeMap<String, String> {
    let mut out = BTreeMap::new();
    let Ok(serde_json::Value::Object(sections)) = serde_json::to_value(raw) else {
        return out;
    };
    for (section, fields) in sections {
        let serde_json::Value::Object(fields) = fields else {
            continue;
        };
        for field in fields.keys() {
            let name = format!("{section}.{field}");
            let origin = if flags.contains_key(&name) {
                "flag".to_owned()
            } else {
                match figment.find_metadata(&name) {
                    Some(m) if m.name.contains("RawSettings") => "default".to_owned(),
                    Some(m) => m.source.as_ref().map_or_else(|| m.name.to_string(), |s| s.to_string()),
                    None => "default".to_owned(),
                }
            };
            out.insert(name, origin);
        }
    }
    out
}

/// Validates the settings. `origins` is only used for display.
pub fn check(mut raw: RawSettings, mut origins: BTreeMap<String, String>) -> Result<Settings> {
    let tls = crate::config::tls::load(&mut raw, &mut origins)?;
    ensure!(
        (1..RegionId::REPAIR.0).contains(&raw.region.id),
        "region.id must be between 1 and 65534"
    );
    for (what, name) in [("region", &raw.region.name), ("zone", &raw.node.zone)] {
        check_name(what, name).map_err(|e| anyhow!("{e}"))?;
    }
    let cluster = if raw.region.cluster.is_empty() {
        raw.region.name.clone()
    } else {
        raw.region.cluster.clone()
    };
    check_name("cluster", &cluster).map_err(|e| anyhow!("{e}"))?;
    let may_expose = tls.is_some() || raw.listen.insecure;
    let grpc = listener("listen.grpc", &raw.listen.grpc, may_expose)?;
    let admin = listener("listen.admin", &raw.listen.admin, may_expose)?;
    let influx = (!raw.influx.listen.is_empty()).then(|| listener("influx.listen", &raw.influx.listen, may_expose));
    let advertise = if raw.listen.advertise.is_empty() {
        raw.listen.grpc.clone()
    } else {
        raw.listen.advertise.clone()
    };
    let (node, seeds) = check_seeds(&raw, &advertise)?;
    check_durations(&raw)?;
    crate::config::access::check(&raw)?;
    check_catch_up(&raw)?;
    check_cluster(&raw.cluster)?;
    check_splits(&raw.cluster)?;
    crate::listeners::check(&raw.limits)?;
    ensure!(
        matches!(raw.log.format.as_str(), "text" | "json"),
        "log.format must be text or json"
    );
    ensure!(
        raw.storage.log_segment.as_u64() >= 1 << 20,
        "storage.log_segment must be at least 1 MiB"
    );
    ensure!(
        !raw.node.data_dir.as_os_str().is_empty(),
        "node.data_dir must not be empty"
    );
    crate::logging::filter(&raw.log.level)?;
    ensure!(
        (1..=100).contains(&raw.replication.backlog_budget_percent),
        "replication.backlog_budget_percent must be between 1 and 100"
    );
    ensure!(raw.limits.scans >= 1, "limits.scans must be at least 1");
    let region = RegionId(raw.region.id);
    Ok(Settings {
        memory: MemoryBudget::of(&raw)?,
        raw,
        node,
        region,
        cluster,
        grpc,
        admin,
        influx: influx.transpose()?,
        advertise,
        seeds,
        tls,
        origins,
    })
}

/// This node's ID if its directory is empty, and the seeds' addresses.
fn check_seeds(raw: &RawSettings, advertise: &str) -> Result<(NodeId, BTreeMap<NodeId, String>)> {
    let mut seeds = BTreeMap::new();
    for seed in &raw.seeds {
        ensure!(seed.id >= 1, "the id of a seed must be at least 1");
        if seeds.insert(NodeId(seed.id), seed.address.clone()).is_some() {
            bail!("two seeds have the id {}", seed.id);
        }
    }
    for address in &raw.node.join {
        tidemark_catalog::check_address(address).map_err(|e| anyhow!("node.join: {e}"))?;
    }
    let own_entry = raw.seeds.iter().find(|seed| seed.address == advertise);
    let node = NodeId(match raw.node.id {
        0 if !raw.node.join.is_empty() => 0,
        0 if seeds.is_empty() => 1,
        0 => own_entry.map_or(0, |seed| seed.id),
        id => id,
    });
    if let Some(address) = seeds.get(&node) {
        ensure!(
            address == advertise,
            "this node (id {}) advertises {advertise}, but its entry in seeds is {address}; make them agree",
            node.0
        );
    }
    Ok((node, seeds))
}

fn check_cluster(cluster: &ClusterSection) -> Result<()> {
    let timeout = cluster.dead_node_timeout;
    ensure!(
        timeout >= Duration::from_secs(1),
        "cluster.dead_node_timeout is {timeout:?}; it must be at least 1s"
    );
    ensure!(cluster.moves_per_node >= 1, "cluster.moves_per_node must be at least 1");
    Ok(())
}

fn check_catch_up(raw: &RawSettings) -> Result<()> {
    ensure!(
        !(1..1 << 20).contains(&raw.cluster.snapshot_rate.as_u64()),
        "cluster.snapshot_rate must be 0 (no limit) or at least 1 MiB"
    );
    Ok(())
}

fn check_durations(raw: &RawSettings) -> Result<()> {
    let consensus = &raw.consensus;
    let heartbeat = consensus.heartbeat_interval;
    let (min, max) = (consensus.election_timeout_min, consensus.election_timeout_max);
    ensure!(
        heartbeat >= Duration::from_millis(10),
        "consensus.heartbeat_interval is {heartbeat:?}; it must be at least 10ms"
    );
    ensure!(
        min >= heartbeat.saturating_mul(3),
        "consensus.election_timeout_min is {min:?}; it must be at least three heartbeats of {heartbeat:?}"
    );
    ensure!(
        max > min,
        "consensus.election_timeout_max is {max:?}; it must exceed election_timeout_min ({min:?})"
    );
    let interval = raw.replication.closed_timestamp_interval;
    ensure!(
        (20..=60_000).contains(&interval.as_millis()),
        "replication.closed_timestamp_interval is {interval:?}; it must be between 20ms and 60s"
    );
    let idle = raw.replication.idle_closed_timestamp_interval;
    ensure!(
        (interval..=Duration::from_secs(3_600)).contains(&idle),
        "replication.idle_closed_timestamp_interval is {idle:?}; it must be between {interval:?} and 1h"
    );
    ensure!(
        raw.storage.gc_interval.as_millis() > 0,
        "storage.gc_interval must be at least 1ms"
    );
    ensure!(
        raw.storage.scrub_interval.is_zero() || raw.storage.scrub_interval.as_secs() > 0,
        "storage.scrub_interval must be at least 1s, or 0s to disable the scrub"
    );
    ensure!(
        raw.storage.scrub_rate.as_u64() >= 1 << 10,
        "storage.scrub_rate must be at least 1KiB"
    );
    Ok(())
}

fn check_splits(cluster: &ClusterSection) -> Result<()> {
    let (size, tablets) = (cluster.split_size.as_u64(), cluster.load_split_tablets_per_node);
    ensure!(
        size == 0 || size >= 1 << 20,
        "cluster.split_size is {size} bytes; it must be at least 1MiB, or 0 to disable splits by size"
    );
    ensure!(
        tablets <= 64,
        "cluster.load_split_tablets_per_node is {tablets}; it must be at most 64"
    );
    Ok(())
}

fn listener(name: &str, text: &str, may_expose: bool) -> Result<SocketAddr> {
    let address: SocketAddr = text
        .parse()
        .with_context(|| format!("{name} {text:?} is not an address like 127.0.0.1:7311"))?;
    ensure!(
        address.ip().is_loopback() || may_expose,
        "{name} is {address}, which other machines can reach, and TLS is off; set tls.ca and tls.cert (see tidemark \
         cert --help), bind loopback, or pass --insecure if the network is trusted"
    );
    Ok(address)
}

/// Settings of a single-node test region with its data under `dir`.
#[cfg(test)]
pub(crate) fn single_node(dir: &Path) -> Settings {
    let mut raw = RawSettings::default();
    raw.node.data_dir = dir.join("node");
    raw.node.bootstrap_delay = Duration::ZERO;
    raw.listen.grpc = "127.0.0.1:0".into();
    raw.listen.admin = "127.0.0.1:0".into();
    raw.listen.advertise = "unused.invalid:1".into();
    check(raw, BTreeMap::new()).expect("the test settings are valid")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("t.toml");
        std::fs::write(&path, text).unwrap();
        (dir, path)
    }

    #[test]
    fn defaults_are_one_node_on_loopback() {
        let s = load(None, &BTreeMap::new()).unwrap();
        assert_eq!(
            (s.node, s.region, s.cluster.as_str()),
            (NodeId(1), RegionId(1), "local")
        );
        assert!(s.grpc.ip().is_loopback() && s.is_seed());
    }

    #[test]
    fn flags_override_the_file_and_origins_are_reported() {
        let (_dir, path) = file("[node]\nid = 3\nzone = \"c\"\n");
        let flags = BTreeMap::from([("node.zone".to_owned(), figment::value::Value::from("d"))]);
        let s = load(Some(&path), &flags).unwrap();
        assert_eq!((s.raw.node.id, s.raw.node.zone.as_str()), (3, "d"));
        assert_eq!(s.origins["node.zone"], "flag");
        assert!(s.origins["node.id"].contains("t.toml"), "{:?}", s.origins["node.id"]);
        assert_eq!(s.origins["region.name"], "default");
    }

    #[test]
    fn durations_reach_the_layers_in_milliseconds() {
        let (_dir, path) = file("[consensus]\nelection_timeout_max = \"1s 500ms\"\nquiesce_after = \"0s\"\n");
        let consensus = crate::env::LayerSettings::of(&load(Some(&path), &BTreeMap::new()).unwrap()).consensus;
        assert_eq!(
            (consensus.heartbeat_ms, consensus.election_timeout_max_ms),
            (150, 1_500)
        );
        assert_eq!(consensus.quiesce_after_ms, 0);
    }

    #[test]
    fn errors_name_the_setting() {
        for (text, part) in [
            ("[node]\nidd = 3\n", "idd"),
            ("[node]\nid = \"x\"\n", "node.id"),
            ("[listen]\ngrpc = \"0.0.0.0:1\"\n", "--insecure"),
            ("[listen]\ngrpc = \"nowhere\"\n", "listen.grpc"),
            ("[region]\nname = \"a b\"\n", "region"),
            ("[consensus]\nheartbeat_interval = \"400ms\"\n", "heartbeats"),
            ("[consensus]\nheartbeat_interval = 150\n", "such as \"150ms\""),
            (
                "[consensus]\nheartbeat_interval = \"fast\"\n",
                "consensus.heartbeat_interval",
            ),
            (
                "[consensus]\nelection_timeout_max = \"500ms\"\n",
                "election_timeout_max",
            ),
            ("[consensus]\nquiesce_after = \"500us\"\n", "whole milliseconds"),
            (
                "[replication]\nclosed_timestamp_interval = \"2m\"\n",
                "between 20ms and 60s",
            ),
            ("[storage]\ngc_interval = \"0s\"\n", "storage.gc_interval"),
            ("[consensus]\nheartbeat_ms = 150\n", "unknown field"),
            ("[cluster]\nsnapshot_rate = 100\n", "cluster.snapshot_rate"),
            ("[region]\nnumber = 1\n", "unknown field"),
            (
                "[node]\nid = 1\n[[seeds]]\nid = 1\naddress = \"127.0.0.1:9\"\n",
                "make them agree",
            ),
            ("[node]\njoin = [\"no-port\"]\n", "node.join"),
            (
                "[cluster]\ndead_node_timeout = \"500ms\"\n",
                "cluster.dead_node_timeout",
            ),
            ("[node]\nmemory = \"64MiB\"\n", "node.memory must be"),
            ("[node]\nmemory = \"plenty\"\n", "\"auto\" or a size"),
            ("[storage]\nrow_cache = -1\n", "storage.row_cache"),
            ("[limits]\nconnections = 3\n", "limits.connections"),
            ("[limits]\nidle_timeout = \"0s\"\n", "limits.idle_timeout"),
            ("[cluster]\nmoves_per_node = 0\n", "cluster.moves_per_node"),
        ] {
            let (_dir, path) = file(text);
            let error = load(Some(&path), &BTreeMap::new()).unwrap_err().to_string();
            assert!(error.contains(part), "{text:?}: {error}");
        }
    }
}
