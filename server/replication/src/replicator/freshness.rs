//! Samples the links for [`crate::status::freshness`], so that a read or a probe is judged from memory.

use super::{Inner, Replicator};
use crate::status::freshness::{ANSWER_VALID_FOR, Shortfall, Time};
use futures::future::{join_all, join3};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_catalog::{CatalogView, PeerRecord, TableRecord};
use tidemark_proto::v1;
use tidemark_runtime::{Tasks, next_tick};

const INTERVAL: Duration = Duration::from_secs(1);
/// How often a read looks whether the peers have answered.
const ANSWER_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Replicator {
    /// How current this region's copy of a table is, and the copies of its peers; `None` if the table has no link.
    pub fn freshness(&self, view: &CatalogView, table: &TableRecord) -> Option<v1::Freshness> {
        let report = || self.inner.freshness.lock().report(view, table, self.inner.now());
        (!table.links.is_empty()).then(report)
    }

    /// True if this region's copy of a table may lack writes of a peer.
    pub fn is_stale(&self, view: &CatalogView, table: &TableRecord) -> bool {
        !table.links.is_empty() && self.inner.freshness.lock().is_stale(view, table, self.inner.now())
    }

    /// A peer that responds, and has writes which this region's stale copy of the table lacks (INV-174).
    ///
    /// The first call in a minute waits until the peers have been asked. That takes about a second, or a few seconds if
    /// a peer has only just gone silent.
    pub async fn peer_with_backlog(&self, view: &CatalogView, table: &TableRecord) -> Option<String> {
        let inner = &self.inner;
        let deadline = inner.clock.monotonic() + ANSWER_VALID_FOR;
        loop {
            let now = inner.now();
            let shortfall = inner.freshness.lock().shortfall(view, table, now)?;
            match shortfall {
                Shortfall::Backlog(peer) => return Some(peer),
                Shortfall::Undecided if now.monotonic < deadline => tokio::time::sleep(ANSWER_POLL_INTERVAL).await,
                Shortfall::Undecided | Shortfall::Suspected => return None,
            }
        }
    }

    async fn ask_for_backlogs(self) {
        let view = self.inner.catalog.view();
        join_all(view.peers.values().map(|peer| self.ask_for_backlog(&view, peer))).await;
    }

    async fn ask_for_backlog(&self, view: &CatalogView, peer: &PeerRecord) {
        let inner = &self.inner;
        let tables = inner.freshness.lock().to_ask(view, &peer.name, inner.now());
        if tables.is_empty() {
            return;
        }
        // The streams report why a peer does not respond.
        let facts = self.ask_facts(view, peer, &tables, false).await.unwrap_or_default();
        let mut freshness = inner.freshness.lock();
        for table in tables {
            let mut links = facts.get(&table.name).into_iter().flat_map(|facts| &facts.links);
            let to_here = links.find(|link| link.peer == view.region_name);
            // A peer of 0.3.0 reports only `lag_ms`. Release 0.5.0 deletes this fallback.
            let lag_ms = to_here.and_then(|link| link.certain_lag_ms.or(link.lag_ms));
            freshness.record_answer(table.id, &peer.name, lag_ms, inner.clock.monotonic());
        }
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

/// The three loops run apart, because one that waits for a dead node or peer must not look like a pause.
pub(super) fn spawn(inner: &Arc<Inner>, tasks: &Tasks) {
    let weak = Arc::downgrade(inner);
    let work = join3(tick(weak.clone()), sample(weak.clone()), ask(weak));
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

async fn ask(inner: Weak<Inner>) {
    while let Some(inner) = inner.upgrade() {
        let clock = inner.clock.clone();
        Replicator { inner }.ask_for_backlogs().await;
        next_tick(&clock, INTERVAL).await;
    }
}
