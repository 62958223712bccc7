//! The node's periodic maintenance loops. They are separate tasks so that a slow one cannot delay a faster one.
//!
//! ```text
//! disk              every 200 ms   never blocks: write admission depends on its latest measurement
//! tablets           every second   waits for proposals: due flushes, quarantine, request IDs
//! seals             every second   encodes finished series blocks, one tablet per four cores
//! small files       every 30 s     merges those of restores and copies, one tablet per four cores
//! feeds             every 3 s      measures the logs of one tablet at a time, and compacts its trimmed feed
//! expiry            every second   deletes the files of expired partitions
//! GC                when due       collects one tablet at a time, which may take hours
//! ```

use crate::env::cores;
use crate::health::status::NodeStatus;
use futures::future::{OptionFuture, join_all};
use futures::{FutureExt, StreamExt};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::TabletId;
use tidemark_consensus::Host;
use tidemark_control::TabletRegistry;
use tidemark_replication::Replicator;
use tidemark_runtime::{CancellationToken, next_tick};
use tidemark_tablet::Tablet;
use tracing::{info, warn};

/// Interval between disk measurements.
const DISK_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between rounds of tablet maintenance.
const TABLET_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between looks for trimmed feeds.
const FEED_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between looks for small files. A tablet whose files have not changed for this long counts as quiet.
const MERGE_INTERVAL: Duration = Duration::from_secs(30);

/// Monitors free disk space until shutdown.
pub(crate) async fn monitor_disk(
    status: Arc<NodeStatus>,
    registry: Arc<TabletRegistry>,
    replicator: Replicator,
    host: Host,
    shutdown: CancellationToken,
) {
    loop {
        if status.disk().measure() {
            let (free, reserve) = (status.disk().free_bytes(), status.disk().reserve_bytes());
            if status.disk().is_low() {
                warn!(
                    free,
                    reserve, "the disk is nearly full: writes are rejected until space is freed"
                );
            } else {
                info!(free, reserve, "disk space recovered: accepting writes again");
            }
        }
        let disk = status.disk();
        replicator.set_disk_space(disk.space());
        replicator.set_can_write(!disk.is_low() && status.is_clock_trusted());
        host.set_spare_disk_bytes(disk.spare_bytes());
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = next_tick(registry.clock(), DISK_INTERVAL) => {}
        }
    }
}

/// Measures the tablets and runs their periodic maintenance until shutdown.
pub(crate) async fn maintain_tablets(
    status: Arc<NodeStatus>,
    registry: Arc<TabletRegistry>,
    shutdown: CancellationToken,
) {
    loop {
        status.measure_tablets();
        let tablets = registry.all();
        status.update_budgets(&tablets);
        // Concurrently, because a tablet without a quorum blocks on its proposal for seconds.
        join_all(tablets.iter().map(|tablet| tablet.maintenance_tick())).await;
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = next_tick(registry.clock(), TABLET_INTERVAL) => {}
        }
    }
}

/// Runs `job` for every tablet, for `at_once` at a time, and again after `interval`, until shutdown.
async fn for_each_tablet<F: Future<Output = ()>>(
    registry: Arc<TabletRegistry>,
    shutdown: CancellationToken,
    interval: Duration,
    at_once: usize,
    job: impl Fn(Tablet) -> F,
) {
    loop {
        let ids: Vec<TabletId> = registry.all().iter().map(|tablet| tablet.descriptor().tablet).collect();
        // A tablet may have been removed or reopened during an earlier job.
        let run = |id| OptionFuture::from(registry.get(id).map(&job)).map(drop);
        futures::stream::iter(ids).for_each_concurrent(at_once, run).await;
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = next_tick(registry.clock(), interval) => {}
        }
    }
}

/// Seals the series heads that are due. All of a table's are due at the end of a time block.
pub(crate) async fn seal_heads(registry: Arc<TabletRegistry>, shutdown: CancellationToken) {
    let job = |tablet: Tablet| async move { tablet.seal_head_if_due().await };
    for_each_tablet(registry, shutdown, TABLET_INTERVAL, cores().div_ceil(4), job).await;
}

/// Updates the summaries of the heads. The seals of a node take minutes, so this does not wait for them.
pub(crate) async fn summarize_heads(registry: Arc<TabletRegistry>, shutdown: CancellationToken) {
    let job = |tablet: Tablet| async move { tablet.summarize_head_if_due().await };
    for_each_tablet(registry, shutdown, TABLET_INTERVAL, cores().div_ceil(4), job).await;
}

/// Merges the small files that restores, copies and frequent flushes leave.
pub(crate) async fn merge_small_files(registry: Arc<TabletRegistry>, shutdown: CancellationToken) {
    let job = |tablet: Tablet| async move { tablet.merge_small_files().await };
    for_each_tablet(registry, shutdown, MERGE_INTERVAL, cores().div_ceil(4), job).await;
}

/// Measures the disk space of feeds and change logs, and returns that of their trimmed records.
pub(crate) async fn compact_feeds(registry: Arc<TabletRegistry>, shutdown: CancellationToken) {
    let job = |tablet: Tablet| async move {
        tablet.measure_logs_if_due().await;
        tablet.compact_feed_if_due().await;
    };
    for_each_tablet(registry, shutdown, FEED_INTERVAL, 1, job).await;
}

/// Drops expired partitions.
pub(crate) async fn drop_expired(registry: Arc<TabletRegistry>, shutdown: CancellationToken) {
    let job = |tablet: Tablet| async move { tablet.drop_expired().await };
    for_each_tablet(registry, shutdown, TABLET_INTERVAL, 1, job).await;
}

/// Runs due garbage collections, one tablet at a time because each one keeps the disk busy.
pub(crate) async fn collect_garbage(registry: Arc<TabletRegistry>, shutdown: CancellationToken) {
    let job = |tablet: Tablet| async move { tablet.collect_garbage_if_due().await };
    for_each_tablet(registry, shutdown, TABLET_INTERVAL, 1, job).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::validate;
    use crate::env::{Env, Space, Storage, SystemStorage};
    use crate::identity::DataDir;
    use crate::serve::Node;
    use crate::settings::Settings;
    use anyhow::Result;
    use std::path::Path;
    use std::sync::atomic::{AtomicU64, Ordering};
    use tidemark_catalog::{Command, RequestId};
    use tidemark_consensus::{FileLogOptions, LogDisk};
    use tidemark_runtime::{RngSource, SharedClock};
    use tidemark_services::DiskGuard;
    use tidemark_tablet::{EngineFactory, MemoryFactory};

    /// A generous deadline, against hanging.
    const TIMEOUT: Duration = Duration::from_secs(60);

    /// In-memory tablets on a file system whose free space the test sets.
    #[derive(Clone)]
    struct TestStorage {
        engines: MemoryFactory,
        free_bytes: Arc<AtomicU64>,
    }

    impl Storage for TestStorage {
        fn log_disk(&self) -> Arc<dyn LogDisk> {
            SystemStorage.log_disk()
        }

        fn log_options(&self, settings: &Settings) -> FileLogOptions {
            SystemStorage.log_options(settings)
        }

        fn engines(&self, _: &Settings, _: &DataDir, _: &SharedClock) -> Result<Arc<dyn EngineFactory>> {
            Ok(Arc::new(self.engines.clone()))
        }

        fn space(&self, _: &Path) -> Option<Space> {
            Some(Space {
                free_bytes: self.free_bytes.load(Ordering::Relaxed),
                used_bytes: 0,
            })
        }
    }

    /// Starts a node with unlimited free space.
    async fn started(settings: Settings) -> (Node, TestStorage) {
        let storage = TestStorage {
            engines: MemoryFactory::new(),
            free_bytes: Arc::new(AtomicU64::new(u64::MAX)),
        };
        let mut env = Env {
            storage: Arc::new(storage.clone()),
            ..Env::system(&settings)
        };
        // A blocked proposal must outlast the deadline, so that a loop that waits for it fails the test.
        env.layer_settings.tablet.write_timeout_ms = 10 * TIMEOUT.as_millis() as u64;
        let node = Node::start_in(settings, env).await.unwrap();
        (node, storage)
    }

    async fn wait_until(what: &str, holds: impl Fn() -> bool) {
        let waiting = async {
            while !holds() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let waited = tokio::time::timeout(TIMEOUT, waiting).await;
        assert!(waited.is_ok(), "timed out waiting until {what}");
    }

    /// Two regions may both fill up during a partition, and a feed is trimmed only after the peer has accepted it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn half_of_the_reserve_is_available_to_peers() {
        let dir = tempfile::tempdir().unwrap();
        let settings = validate::single_node(dir.path());
        let (node, storage) = started(settings).await;
        let status = node.status().clone();
        let reserve = status.disk().reserve_bytes();
        storage.free_bytes.store(reserve - 1, Ordering::Relaxed);
        wait_until("clients are rejected", || status.is_low()).await;
        assert!(!status.is_low_for_peers());
        storage.free_bytes.store(reserve / 2 - 1, Ordering::Relaxed);
        wait_until("peers are rejected too", || status.is_low_for_peers()).await;
        node.stop("the test is over").await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_disk_is_monitored_during_a_slow_collection() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = validate::single_node(dir.path());
        settings.raw.storage.gc_interval = Duration::from_millis(1);
        let (node, storage) = started(settings).await;
        let create = Command::CreateTable {
            request_id: RequestId::random(&RngSource::from_os()),
            name: "t".into(),
            families: Vec::new(),
            split_at: Vec::new(),
            max_future_micros: None,
            precision: None,
            if_not_exists: false,
            is_restore: false,
            settings: Default::default(),
        };
        node.catalog().execute(create).await.unwrap();
        let tablet = || node.tablets().all().pop();
        let ready = || tablet().is_some_and(|tablet| tablet.is_leader() && tablet.schema().is_some());
        wait_until("the tablet is ready", ready).await;

        // A collection starts by proposing an entry with the current time. Rejected commits keep that entry from being
        // applied, so the collection blocks.
        let engine = storage.engines.engine(tablet().unwrap().descriptor().tablet).unwrap();
        engine.reject_commits(0, u64::MAX);
        wait_until("a collection is running", || engine.rejections_left() < u64::MAX).await;
        storage.free_bytes.store(0, Ordering::Relaxed);
        wait_until("writes are rejected", || node.status().disk().is_low()).await;
        storage.free_bytes.store(u64::MAX, Ordering::Relaxed);
        wait_until("writes are accepted again", || !node.status().disk().is_low()).await;

        engine.reject_commits(0, 0);
        node.stop("the test is over").await.unwrap();
    }
}
