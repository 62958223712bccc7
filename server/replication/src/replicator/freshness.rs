//! Samples the links for [`crate::status::freshness`], so that a client's probe is answered from memory.

use super::{Inner, Replicator};
use crate::status::freshness::Time;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_catalog::{CatalogView, TableRecord};
use tidemark_proto::v1;
use tidemark_runtime::{Tasks, next_tick};

const INTERVAL: Duration = Duration::from_secs(1);

impl Replicator {
    /// How current this region's copy of a table is, and the copies of its peers; `None` if the table has no link.
    pub fn freshness(&self, view: &CatalogView, table: &TableRecord) -> Option<v1::Freshness> {
        let report = || self.inner.freshness.lock().report(view, table, self.inner.now());
        (!table.links.is_empty()).then(report)
    }

    async fn sample_if_due(self) {
        let inner = &self.inner;
        let requested = inner.now();
        if !inner.freshness.lock().is_sample_due(&inner.catalog.view(), requested) {
            return;
        }
        if let Ok((view, links)) = self.merge_streams(None, false).await {
            inner.freshness.lock().record(&view, &links, requested.monotonic);
        }
    }
}

impl Inner {
    fn now(&self) -> Time {
        Time {
            monotonic: self.clock.monotonic(),
            wall_ms: self.clock.now_ms(),
        }
    }
}

/// The ticks run apart from the samples, because a sample that waits for a dead node must not look like a pause.
pub(super) fn spawn(inner: &Arc<Inner>, tasks: &Tasks) {
    let work = futures::future::join(tick(Arc::downgrade(inner)), sample(Arc::downgrade(inner)));
    let stop = inner.stop.clone();
    tasks.spawn("freshness", async move {
        stop.run_until_cancelled(work).await;
    });
}

async fn tick(inner: Weak<Inner>) {
    while let Some(inner) = inner.upgrade() {
        let view = inner.catalog.view();
        let responding = view.peers.keys().filter(|peer| inner.monitor.is_in_contact(peer));
        inner.freshness.lock().tick(responding, inner.clock.monotonic());
        let clock = inner.clock.clone();
        drop((inner, view));
        next_tick(&clock, INTERVAL).await;
    }
}

async fn sample(inner: Weak<Inner>) {
    while let Some(inner) = inner.upgrade() {
        let clock = inner.clock.clone();
        Replicator { inner }.sample_if_due().await;
        next_tick(&clock, INTERVAL).await;
    }
}
