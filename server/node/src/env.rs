//! [`Env`], a node's external dependencies: clock, randomness, network and storage.
//!
//! Each interface has two implementations: the operating system's, here, and the deterministic one in
//! `tests/simulation`, which runs the same node code. Implementations only move and store bytes; they make no decisions
//! for the node.

use crate::identity::DataDir;
use crate::settings::Settings;
use anyhow::{Result, anyhow};
use async_trait::async_trait;
use futures::stream::BoxStream;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use tidemark_consensus::{ConsensusSettings, FileLogOptions, LogDisk, SystemDisk};
use tidemark_control::{PlannerSettings, ScrubSettings, SplitSettings};
use tidemark_engine::{RocksSettings, RocksShared};
use tidemark_proto::{Accepted, Dialer};
use tidemark_replication::{OpenWitness, ReplicationSettings};
use tidemark_runtime::{RngSource, SharedClock, SystemClock};
use tidemark_tablet::{EngineFactory, RocksFactory, TabletSettings};
use tokio::net::TcpListener;

/// A node's external dependencies.
#[derive(Clone)]
pub struct Env {
    /// Wall and monotonic time.
    pub clock: SharedClock,
    /// Randomness.
    pub rng_source: RngSource,
    /// Connections to and from other processes.
    pub network: Arc<dyn Network>,
    /// Persistent storage.
    pub storage: Arc<dyn Storage>,
    /// Settings of the layers.
    pub layer_settings: LayerSettings,
}

impl Env {
    /// The operating system's environment, tuned by `settings`.
    pub fn system(settings: &Settings) -> Env {
        Env {
            clock: SystemClock::shared(),
            rng_source: RngSource::from_os(),
            network: Arc::new(SystemNetwork),
            storage: Arc::new(SystemStorage),
            layer_settings: LayerSettings::of(settings),
        }
    }
}

/// The cores that this process may use, after affinity and cgroup quotas.
pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(2, usize::from)
}

/// Limits and intervals of the layers. Most are not exposed as user settings; only tests change them.
#[derive(Clone, Debug)]
pub struct LayerSettings {
    /// Settings of the Raft groups.
    pub consensus: ConsensusSettings,
    /// Settings of the tablets.
    pub tablet: TabletSettings,
    /// Settings of cross-region replication.
    pub replication: ReplicationSettings,
    /// Settings of the placement controller.
    pub planner: PlannerSettings,
    /// Settings of the scrub.
    pub scrub: ScrubSettings,
    /// Settings of automatic splits.
    pub split: SplitSettings,
}

impl LayerSettings {
    /// Takes the values in `settings`, and defaults for the rest.
    pub fn of(settings: &Settings) -> LayerSettings {
        let (raw, memory) = (&settings.raw, &settings.memory);
        let ms = |duration: std::time::Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let open_log_bytes = crate::open_files::log_segments_max().saturating_mul(raw.storage.log_segment.as_u64());
        LayerSettings {
            consensus: ConsensusSettings {
                heartbeat_ms: ms(raw.consensus.heartbeat_interval),
                election_timeout_min_ms: ms(raw.consensus.election_timeout_min),
                election_timeout_max_ms: ms(raw.consensus.election_timeout_max),
                quiesce_after_ms: ms(raw.consensus.quiesce_after),
                retention_bytes_max: raw
                    .consensus
                    .log_retention
                    .bytes()
                    .unwrap_or(u64::MAX)
                    .min(open_log_bytes),
                retention_memory_bytes_max: memory.log_index,
                snapshot_lag_entries: memory.log_tail_entries,
                log_bytes_before_flush: memory.flush,
                apply_bytes_max: memory.apply as usize,
                snapshot_rate_bytes: raw.cluster.snapshot_rate.as_u64(),
                snapshot_resume_ms: ms(raw.cluster.dead_node_timeout),
                ..ConsensusSettings::default()
            },
            tablet: TabletSettings {
                closed_timestamp_interval_ms: ms(raw.replication.closed_timestamp_interval),
                idle_closed_timestamp_interval_ms: ms(raw.replication.idle_closed_timestamp_interval),
                gc_interval_ms: ms(raw.storage.gc_interval),
                flush_bytes: memory.flush,
                ..TabletSettings::default()
            },
            scrub: ScrubSettings {
                interval: raw.storage.scrub_interval,
                bytes_per_second: raw.storage.scrub_rate.as_u64(),
                ..ScrubSettings::default()
            },
            planner: PlannerSettings {
                dead_node_timeout: raw.cluster.dead_node_timeout,
                moves_per_node: raw.cluster.moves_per_node,
                rebalance: raw.cluster.rebalance,
                ..PlannerSettings::default()
            },
            split: SplitSettings {
                size_bytes: raw.cluster.split_size.as_u64(),
                load_rows_per_second: raw.cluster.split_load,
                load_tablets_per_node: raw.cluster.load_split_tablets_per_node,
            },
            replication: ReplicationSettings {
                backlog_budget_percent: raw.replication.backlog_budget_percent,
                inflight_bytes_max: memory.replication as usize,
                receive_memory_bytes_max: memory.replication as usize,
                copy_memory_bytes_max: memory.copies as usize,
                ..ReplicationSettings::default()
            },
        }
    }
}

/// Outgoing and incoming connections.
#[async_trait]
pub trait Network: Send + Sync + 'static {
    /// Opens outgoing connections.
    fn dialer(&self) -> Dialer;

    /// Binds the gRPC listener.
    async fn listen(&self, address: SocketAddr) -> io::Result<Listener>;

    /// Binds an HTTP/1 listener; `None` if this environment has none.
    async fn listen_http(&self, address: SocketAddr) -> io::Result<Option<TcpListener>>;
    /// Opens the witnesses of automatic failover.
    fn witnesses(&self) -> OpenWitness;
}

/// A source of incoming gRPC connections.
pub enum Listener {
    /// A TCP socket.
    Socket(TcpListener),
    /// A stream of connections, from a simulated network.
    Connections(BoxStream<'static, io::Result<Accepted>>),
}

/// The operating system's sockets.
#[derive(Clone, Copy, Debug)]
pub struct SystemNetwork;

#[async_trait]
impl Network for SystemNetwork {
    fn dialer(&self) -> Dialer {
        Dialer::system()
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Listener> {
        tidemark_listener::bind(address).map(Listener::Socket)
    }

    async fn listen_http(&self, address: SocketAddr) -> io::Result<Option<TcpListener>> {
        tidemark_listener::bind(address).map(Some)
    }

    fn witnesses(&self) -> OpenWitness {
        Arc::new(crate::witness::open)
    }
}

/// Free and used bytes of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Bytes available to this process.
    pub free_bytes: u64,
    /// Bytes used by all processes.
    pub used_bytes: u64,
}

/// Persistent storage: the Raft log's files, the tablets' engines and the free space.
pub trait Storage: Send + Sync + 'static {
    /// The files of the Raft log.
    fn log_disk(&self) -> Arc<dyn LogDisk>;

    /// Options of the Raft log.
    fn log_options(&self, settings: &Settings) -> FileLogOptions;

    /// The tablets' engines.
    fn engines(&self, settings: &Settings, data: &DataDir, clock: &SharedClock) -> Result<Arc<dyn EngineFactory>>;

    /// The space of the file system that holds `path`; `None` if it cannot be measured now.
    fn space(&self, path: &Path) -> Option<Space>;

    /// True if the data directory's disk should be probed from a thread.
    fn is_probed(&self) -> bool {
        false
    }
}

/// The operating system's files, with RocksDB as the engine.
#[derive(Clone, Copy, Debug)]
pub struct SystemStorage;

impl Storage for SystemStorage {
    fn log_disk(&self) -> Arc<dyn LogDisk> {
        Arc::new(SystemDisk)
    }

    fn log_options(&self, settings: &Settings) -> FileLogOptions {
        FileLogOptions {
            segment_bytes: settings.raw.storage.log_segment.as_u64(),
            // Startup reads the whole log, so a mostly idle group must not pin old segments for long.
            rewrite_above_bytes: settings.raw.storage.log_segment.as_u64().saturating_mul(2),
            cache_bytes: settings.memory.log_cache as usize,
            queue_bytes: settings.memory.log_cache as usize,
            disk: self.log_disk(),
            ..FileLogOptions::default()
        }
    }

    fn engines(&self, settings: &Settings, data: &DataDir, clock: &SharedClock) -> Result<Arc<dyn EngineFactory>> {
        let memory = &settings.memory;
        let mut rocks = RocksSettings {
            block_cache_bytes: memory.block_cache as usize,
            // A single tablet may use the whole memtable budget.
            memtables_bytes: memory.memtables as usize,
            memtable_bytes: memory.memtables as usize,
            row_cache_bytes: memory.row_cache,
            result_bytes: memory.results as usize,
            // At least two, so that one long compaction does not hold up those of all other tablets.
            background_threads: (cores() / 2).clamp(2, 32) as i32,
            files_open_max: crate::open_files::per_tablet_max(memory.total),
            ..RocksSettings::default()
        };
        // A test builds a tablet with as many files as a full one has.
        if cfg!(debug_assertions) && std::env::var_os("TEST_SMALL_FILES").is_some() {
            rocks.block_file_bytes = 4 << 10;
        }
        let shared = RocksShared::new(rocks).map_err(|e| anyhow!("cannot set up storage: {e}"))?;
        let root = data.join("tablets");
        let factory =
            RocksFactory::new(root, shared, clock.clone()).map_err(|e| anyhow!("cannot open tablets: {e}"))?;
        Ok(Arc::new(factory))
    }

    fn is_probed(&self) -> bool {
        true
    }

    fn space(&self, path: &Path) -> Option<Space> {
        let stat = rustix::fs::statvfs(path).ok()?;
        Some(Space {
            free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            used_bytes: stat.f_blocks.saturating_sub(stat.f_bfree).saturating_mul(stat.f_frsize),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::validate;
    use crate::identity::Identity;
    use crate::memory::AutoSize;
    use bytesize::ByteSize;

    #[test]
    fn the_memtables_setting_is_the_shared_budget() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = validate::single_node(dir.path());
        settings.raw.storage.memtables = AutoSize(Some(ByteSize::mib(48)));
        let settings = validate::check(settings.raw, settings.origins).unwrap();
        let identity = Identity::default();
        let data = DataDir::open(&settings.raw.node.data_dir, &identity, &SystemDisk).unwrap();
        let engines = SystemStorage.engines(&settings, &data, &SystemClock::shared()).unwrap();
        assert_eq!(engines.write_memory().1, 48 << 20);
    }
}
