//! Declares the server's settings.
//!
//! `config::load` reads [`RawSettings`], and [`crate::config::validate`] turns them into [`Settings`]. Values that must
//! be equal across a region belong in the catalog instead.
//!
//! Each setting is declared once, with its type, default and description. docs/reference/settings.md is generated from
//! these declarations.

use crate::memory::{AutoSize, MemoryBudget};
use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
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
        /// Limit for the anonymous memory of the process, which sizes all memtables, caches and buffers; at least
        /// 256 MiB, and 2 GiB in production. `auto` is half of the machine's memory or of the cgroup's limit.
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
        /// difference, and larger memtables also leave less memory for reads.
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
        /// How long a node may be silent before its replicas are replaced, and before a snapshot that it was receiving
        /// is given up; at least 1s.
        #[serde(with = "duration")]
        dead_node_timeout: Duration = Duration::from_secs(300),
        /// Replicas that one node receives at a time; at least 1.
        moves_per_node: usize = 4,
        /// Whether replicas and leaders move to even out the nodes. Repairs and drains do not depend on it.
        rebalance: bool = true,
        /// Bytes per second that this node sends as snapshots, over all transfers; 0 (no limit) or at least 1 MiB.
        snapshot_rate: ByteSize = ByteSize::mib(128),
        /// The size on disk at which a tablet splits, or up to 16 times that in a large table of series; 0 for never,
        /// otherwise at least 1MiB.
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
        /// It need not exceed the round trip between the nodes.
        #[serde(with = "duration")]
        election_timeout_max: Duration = Duration::from_millis(750),
        /// Idle time after which a tablet quiesces: coalesced node heartbeats replace its own. `0s` means never.
        #[serde(with = "duration")]
        quiesce_after: Duration = Duration::from_secs(3),
        /// Raft log that this node retains for absent or lagging replicas, so that they need no snapshot; 0 for none.
        /// The limit is at most a quarter of the free space beyond `storage.disk_reserve`; `auto` allows all of that.
        log_retention: AutoSize = AutoSize::AUTO,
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
    use tidemark_base::duration::{format_duration, parse_duration};

    pub(super) fn serialize<S: serde::Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        let micros = i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
        serializer.collect_str(&format_duration(micros))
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
            let parsed = parse_duration(text).filter(is_whole);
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
    /// What the node is for.
    pub purpose: Purpose,
}

/// What a node is for, according to its command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Without `--dev`.
    Production,
    /// With `--dev`.
    Development,
    /// With `--dev --sample`.
    DevelopmentWithSample,
}

impl Settings {
    /// True if no file, variable or flag has set the setting with this dotted name.
    pub(crate) fn is_default(&self, name: &str) -> bool {
        self.origins.get(name).is_some_and(|origin| origin == "default")
    }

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
