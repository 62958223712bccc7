//! The node's slow loops: measuring, flushing, forgetting garbage, and making itself known to the catalog.
//!
//! ```text
//! disk, memory      five times a second     waits for nothing: writes are rejected and taken again by its last look
//! tablets           every second            waits for proposals: flushes that are due, quarantine, tokens
//! garbage           where it is due         waits for one tablet after the other to be rewritten, which may take hours
//! ```

use crate::health::status::NodeStatus;
use crate::identity::DataDir;
use crate::tablets::registry::TabletRegistry;
use anyhow::{Context, Result};
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{GroupId, Reason, TabletId};
use tidemark_catalog::{Catalog, Command};
use tidemark_consensus::{FileLog, LogStore};
use tidemark_runtime::{CancellationToken, RngSource};
use tidemark_services::{NodeClients, NodeIdentity, TabletDirectory};
use tokio::sync::oneshot;
use tracing::{info, warn};

/// Between two looks at the disk.
const DISK_ROUND: Duration = Duration::from_millis(200);
/// Between two rounds of the tablets.
const TABLET_ROUND: Duration = Duration::from_secs(1);
/// Between two attempts to register.
const REGISTER_PAUSE: Duration = Duration::from_millis(300);

/// A group that no catalog gives out: what is written of it says nothing.
const NOBODY: GroupId = GroupId(0);
/// For making the log's first segment durable. Longer means a disk that serves nobody.
const BEGIN_LIMIT: Duration = Duration::from_secs(30);

/// Makes the Raft log exist on disk and notes in the identity that it does, before any group runs: from here on a directory
/// without its log is rejected, and no vote or entry was promised before that. Not by a look now and then, which leaves a
/// moment in which a promise could be lost unseen.
pub async fn begin_log(data: &DataDir, log: &FileLog) -> Result<()> {
    if log.segments() == 0 {
        let (written, done) = oneshot::channel();
        let report = Box::new(move |result| drop(written.send(result)));
        log.destroy(NOBODY, report).context("the Raft log cannot be begun")?;
        let waited = tokio::time::timeout(BEGIN_LIMIT, done).await;
        waited
            .context("the Raft log cannot be begun: the disk does not answer, or has no room")?
            .context("the Raft log was closed while it was begun")?
            .context("the Raft log cannot be begun")?;
    }
    data.note_log_begun()
}

/// Watches the disk, and the memory that all tablets share, until told to stop.
pub async fn watch_disk(status: Arc<NodeStatus>, keeper: Arc<TabletRegistry>, shutdown: CancellationToken) {
    loop {
        if status.measure_disk() {
            let (free, reserve) = (status.disk().free_bytes(), status.disk().reserve_bytes());
            if status.disk().is_low() {
                warn!(
                    free,
                    reserve, "the disk is nearly full: writes are rejected until space returns"
                );
            } else {
                info!(free, reserve, "disk space has returned: writes are taken again");
            }
        }
        keeper.relieve_memory();
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(DISK_ROUND) => {}
        }
    }
}

/// Measures and tends the tablets until told to stop.
pub async fn tend_tablets(status: Arc<NodeStatus>, keeper: Arc<TabletRegistry>, shutdown: CancellationToken) {
    loop {
        status.measure_tablets();
        let tablets = keeper.all();
        // All at once: one without a quorum lets its proposal wait for seconds.
        join_all(tablets.iter().map(|tablet| tablet.tend())).await;
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(TABLET_ROUND) => {}
        }
    }
}

/// Collects garbage where it is due until told to stop: in one tablet at a time, because each collection keeps the disk busy.
pub async fn collect_garbage(keeper: Arc<TabletRegistry>, shutdown: CancellationToken) {
    loop {
        let ids: Vec<TabletId> = keeper.all().iter().map(|tablet| tablet.descriptor().tablet).collect();
        for id in ids {
            // It may have gone, or have been opened anew, while another one was collected.
            if let Some(tablet) = keeper.get(id) {
                tablet.collect_garbage_if_due().await;
            }
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(TABLET_ROUND) => {}
        }
    }
}

/// Bootstraps the catalog if it is new, and registers this node (again with each start: address, zone and version may have
/// changed). Tries until it is done, or rejected for good because the number belongs to another incarnation; readiness waits
/// for it.
pub async fn register(
    status: Arc<NodeStatus>,
    catalog: Catalog,
    peers: Arc<NodeClients>,
    identity: NodeIdentity,
    rng_source: RngSource,
    shutdown: CancellationToken,
) {
    let settings = status.settings();
    loop {
        let step = async {
            // Only founders found; a node that joins later sees the catalog after it has registered.
            if settings.seeds.contains_key(&settings.node) && catalog.view().cluster_id.is_none() {
                let cluster_id = format!("{:016x}{:016x}", rng_source.next_u64(), rng_source.next_u64());
                catalog.execute(Command::Bootstrap { cluster_id }).await?;
            }
            catalog
                .execute(Command::RegisterNode {
                    id: settings.node,
                    address: settings.advertise.clone(),
                    zone: settings.typed.node.zone.clone(),
                    version: env!("CARGO_PKG_VERSION").to_owned(),
                    now_ms: status.now_ms(),
                    incarnation: identity.incarnation.clone(),
                })
                .await
        };
        match step.await {
            Ok(_) => {
                status.set_registered();
                info!(node = settings.node.0, "registered in the catalog");
                return;
            }
            Err(e) if e.reason() == Reason::NodeIdInUse => return peers.note_rejection(&e),
            Err(e) => tracing::debug!(error = %e, "cannot register yet"),
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(REGISTER_PAUSE) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{Env, Space, Storage, SystemStorage};
    use crate::serve::Node;
    use crate::settings::{self, Settings};
    use std::path::Path;
    use std::sync::atomic::{AtomicU64, Ordering};
    use tidemark_catalog::RequestId;
    use tidemark_consensus::{FileLogOptions, LogDisk};
    use tidemark_runtime::SharedClock;
    use tidemark_services::DiskGuard;
    use tidemark_tablet::{EngineFactory, MemoryFactory};

    /// Less than a proposal waits for apply.
    const SOON: Duration = Duration::from_secs(5);

    /// Tablets in memory, and a file system that is as full as the test says.
    #[derive(Clone)]
    struct Full {
        engines: MemoryFactory,
        free_bytes: Arc<AtomicU64>,
    }

    impl Storage for Full {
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

    /// A node with all the room that there is, for now.
    async fn started(settings: Settings) -> (Node, Full) {
        let storage = Full {
            engines: MemoryFactory::new(),
            free_bytes: Arc::new(AtomicU64::new(u64::MAX)),
        };
        let env = Env {
            storage: Arc::new(storage.clone()),
            ..Env::system(&settings)
        };
        let node = Node::start_in(settings, env).await.unwrap();
        (node, storage)
    }

    async fn soon(what: &str, holds: impl Fn() -> bool) {
        let waiting = async {
            while !holds() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let waited = tokio::time::timeout(SOON, waiting).await;
        assert!(waited.is_ok(), "in time: {what}");
    }

    /// Two regions that ran full behind a cut: a feed is cut only when the other has taken it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn half_of_the_reserve_is_for_what_peers_ship() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings::alone_in(dir.path());
        let (node, storage) = started(settings).await;
        let status = node.status().clone();
        let reserve = status.disk().reserve_bytes();
        storage.free_bytes.store(reserve - 1, Ordering::Relaxed);
        soon("clients are rejected", || status.is_low()).await;
        assert!(!status.is_low_for_peers());
        storage.free_bytes.store(reserve / 2 - 1, Ordering::Relaxed);
        soon("peers are rejected too", || status.is_low_for_peers()).await;
        node.stop("the test is over").await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_disk_is_watched_while_a_collection_takes_long() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = settings::alone_in(dir.path());
        settings.gc_interval = Duration::from_millis(1);
        let (node, storage) = started(settings).await;
        let create = Command::CreateTable {
            request_id: RequestId::random(&RngSource::from_os()),
            name: "t".into(),
            families: Vec::new(),
            split_at: Vec::new(),
            max_future_micros: None,
            if_not_exists: false,
            generations: None,
        };
        node.catalog().execute(create).await.unwrap();
        let tablet = || node.tablets().all().pop();
        let ready = || tablet().is_some_and(|tablet| tablet.leads() && tablet.schema().is_some());
        soon("the tablet is ready", ready).await;

        // A collection begins with an entry that says how late it is. This one is not applied before its proposer gives up.
        let engine = storage.engines.engine(tablet().unwrap().descriptor().tablet).unwrap();
        engine.reject_commits(0, u64::MAX);
        soon("a collection is under way", || engine.rejections_left() < u64::MAX).await;
        storage.free_bytes.store(0, Ordering::Relaxed);
        soon("writes are rejected", || node.status().disk().is_low()).await;
        storage.free_bytes.store(u64::MAX, Ordering::Relaxed);
        soon("writes are taken again", || !node.status().disk().is_low()).await;

        engine.reject_commits(0, 0);
        node.stop("the test is over").await.unwrap();
    }
}
