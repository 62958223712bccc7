//! Measures how long each peer takes for a linearizable response, so that a slow peer is not reported as silent.
//!
//! The monitor's ordinary polls cannot tell, because a node answers them from memory. A peer whose nodes are far apart
//! needs several of its own round trips for anything that an operator asks.

use crate::link::monitor::{Monitor, POLL_TIMEOUT};
use crate::protocol::{FamilyQuery, RegionIdentity};
use futures::future::join_all;
use std::time::Duration;
use tidemark_catalog::{CatalogView, PeerRecord};

/// A measurement wakes the peer's catalog, so it is rarer than the polls.
const MEASURE_INTERVAL: Duration = Duration::from_secs(10);
/// The most that a slow peer adds to a timeout.
const SLACK_MAX: Duration = Duration::from_secs(4);

impl Monitor {
    /// How much longer a request that waits for the peer's Raft groups may take. It is zero for a peer that has failed.
    pub(crate) fn peer_slack(&self, peer: &str) -> Duration {
        let took = self.delays.lock().get(peer).copied().unwrap_or_default();
        (took * 2).min(SLACK_MAX)
    }

    /// Measures the linked peers until the future is dropped.
    pub(super) async fn measure_delays(&self) {
        loop {
            tokio::time::sleep(MEASURE_INTERVAL).await;
            let view = self.catalog.view();
            let mut measurements = Vec::new();
            for peer in view.peers.values() {
                if view.tables.values().any(|table| table.links.contains_key(&peer.name)) {
                    measurements.push(self.measure_delay(&view, peer));
                }
            }
            let delays = join_all(measurements).await;
            *self.delays.lock() = delays.into_iter().flatten().collect();
        }
    }

    async fn measure_delay(&self, view: &CatalogView, peer: &PeerRecord) -> Option<(String, Duration)> {
        self.location.check(view).ok()?;
        let link = self.peers.link(peer);
        let query = FamilyQuery {
            linearizable: true,
            ..FamilyQuery::default()
        };
        let sent = self.clock.monotonic();
        let asking = link.identify(RegionIdentity::of(view), query);
        tokio::time::timeout(POLL_TIMEOUT, asking).await.ok()?.ok()?;
        Some((peer.name.clone(), self.clock.monotonic().saturating_sub(sent)))
    }
}
