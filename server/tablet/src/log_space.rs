//! The disk space of the feed and of the change log, which is what their budgets count (INV-191).
//!
//! Apply counts the bytes of both logs before compression, so that all replicas and releases store the same numbers.
//! How well those bytes compress differs between replicas: it depends on when each one flushed, and on the release that
//! wrote its files. Each replica therefore measures its own [`DiskRatios`], and apply never reads them (INV-21).

use crate::changes::durable_log;
use crate::shared::Shared;
use crate::tablet::Tablet;
use futures::future::BoxFuture;
use std::sync::atomic::Ordering;
use tidemark_engine::{DiskRatio, Engine};

/// The disk space that a byte of each log takes on one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct DiskRatios {
    /// The ratio of the feed.
    pub feed: DiskRatio,
    /// The ratio of the change log.
    pub changes: DiskRatio,
}

/// The ratios of a replica, and the state of the replica when they were measured.
#[derive(Default)]
pub(crate) struct LogSpace {
    ratios: DiskRatios,
    applied_index: u64,
    file_bytes: u64,
}

fn file_bytes(engine: &dyn Engine) -> u64 {
    engine.feed_disk_bytes() + engine.changes_disk_bytes()
}

fn changes_ratio(engine: &dyn Engine) -> Option<DiskRatio> {
    // The durable state describes exactly the records that are in files (INV-11).
    let log = durable_log(engine)?;
    let disk_bytes = engine.changes_disk_bytes_in(log.trimmed.seq + 1..log.last.seq + 1);
    DiskRatio::of_files(disk_bytes, log.kept_bytes())
}

impl Shared {
    /// Measures the ratios. A log that is too short for a measurement keeps its previous ratio. Blocks.
    ///
    /// INV-191: call it before a new engine's state is published. At the default ratio, a backlog that fits its budget
    /// could exceed it, and a restart would expire the link.
    pub(crate) fn measure_logs(&self, engine: &dyn Engine) {
        let applied_index = self.applied_index.load(Ordering::SeqCst);
        let file_bytes = file_bytes(engine);
        let feed = engine.feed_disk_ratio();
        let changes = changes_ratio(engine);
        let mut space = self.log_space.lock();
        let ratios = DiskRatios {
            feed: feed.unwrap_or(space.ratios.feed),
            changes: changes.unwrap_or(space.ratios.changes),
        };
        *space = LogSpace {
            ratios,
            applied_index,
            file_bytes,
        };
    }

    fn is_log_measurement_due(&self, engine: &dyn Engine) -> bool {
        let state = self.replication();
        if state.feed_bytes == 0 && state.changes.is_none() {
            return false;
        }
        let file_bytes = file_bytes(engine);
        let space = self.log_space.lock();
        space.applied_index != self.applied_index.load(Ordering::SeqCst) || space.file_bytes != file_bytes
    }
}

impl Tablet {
    /// The ratios of this replica, as last measured.
    pub fn disk_ratios(&self) -> DiskRatios {
        self.shared().log_space.lock().ratios
    }

    /// The disk space of the feed's untrimmed records. Those in memory count with the space that they will take.
    pub fn feed_disk_bytes(&self) -> u64 {
        self.disk_ratios().feed.disk_bytes(self.replication_state().feed_bytes)
    }

    /// Measures the [`DiskRatios`] again, if the logs or their files have changed.
    pub fn measure_logs_if_due(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let shared = self.shared().clone();
            let Ok(engine) = shared.engine() else { return };
            if !shared.is_log_measurement_due(&*engine) {
                return;
            }
            if let Err(error) = tidemark_runtime::spawn_blocking(move || shared.measure_logs(&*engine)).await {
                tracing::error!(tablet = %self.descriptor(), %error, "measuring the feed and the change log panicked");
            }
        })
    }
}
