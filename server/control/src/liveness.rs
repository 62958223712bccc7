//! The liveness loop: pings every other node of the region about twice a second and acts on the responses.
//!
//! ```text
//! each round:
//!     ping all nodes concurrently
//!     update the leader cache, the nodes' health (leader_balance) and this node's clock verdict (clock_trust)
//!     own clock trusted      -> return at most one leadership to its preferred replica
//!     own clock not trusted  -> transfer all leaderships away
//! ```

use crate::clock_trust::{ClockMonitor, estimate_offset_ms};
use crate::leader_balance::{LeaderBalancer, evacuation_target, is_caught_up};
use crate::registry::TabletRegistry;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};
use tidemark_catalog::{Catalog, LeaderCache};
use tidemark_consensus::Group;
use tidemark_runtime::{CancellationToken, ClockVerdict, SharedClock};
use tracing::{info, warn};

/// Delay between two rounds of pings.
const PING_INTERVAL: Duration = Duration::from_millis(500);

/// The parts of a node's ping response that the controllers use.
#[derive(Clone, Debug, Default)]
pub struct PingReport {
    /// The node's wall clock, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The node reports no error.
    pub healthy: bool,
    /// The groups that it leads, each with its term.
    pub leading: Vec<(GroupId, u64)>,
}

/// The liveness loop and its dependencies.
pub struct Liveness {
    /// This node.
    pub node: NodeId,
    /// The source of the node list and of each tablet's preferred leader.
    pub catalog: Catalog,
    /// This node's tablets.
    pub tablets: Arc<TabletRegistry>,
    /// The leader cache to update.
    pub leaders: LeaderCache,
    /// This node's clock.
    pub clock: SharedClock,
    /// The verdict on that clock to update.
    pub clock_verdict: Arc<ClockVerdict>,
}

impl Liveness {
    /// Runs until `shutdown`. `ping` must time out on its own, and returns `None` for an unreachable node.
    pub async fn run<F>(self, ping: impl Fn(NodeId) -> F, shutdown: CancellationToken)
    where
        F: Future<Output = Option<PingReport>>,
    {
        let mut monitor = ClockMonitor::new(self.node, self.clock.clone(), self.clock_verdict.clone());
        let mut balancer = LeaderBalancer::default();
        loop {
            self.cache_local_leaders();
            let mut others: Vec<NodeId> = self.catalog.view().nodes.keys().copied().collect();
            others.retain(|node| *node != self.node);
            let probes = join_all(others.iter().map(|node| probe(&self.clock, *node, ping(*node)))).await;
            let mut offsets_ms = BTreeMap::from([(self.node, 0)]);
            for probe in probes {
                self.record(&probe, &mut balancer);
                offsets_ms.extend(probe.offset_ms.map(|offset| (probe.node, offset)));
            }
            let trusted = monitor.update(1 + others.len(), &offsets_ms);
            if trusted.contains(&self.node) {
                self.return_one_leadership(&balancer, &trusted).await;
            } else {
                self.evacuate_leaderships(&trusted).await;
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(PING_INTERVAL) => {}
            }
        }
    }

    /// Adds the leaders that this node's own replicas know to the cache.
    fn cache_local_leaders(&self) {
        let report = |group: &Group| {
            let leadership = group.leadership();
            if let Some(leader) = leadership.leader {
                self.leaders.report(group.id(), leadership.term, leader);
            }
        };
        self.tablets.all().iter().for_each(|tablet| report(tablet.group()));
        report(self.catalog.group());
    }

    /// Updates a node's health and its entries in the leader cache.
    fn record(&self, probe: &Probe, balancer: &mut LeaderBalancer) {
        let node = probe.node;
        let healthy = probe.report.as_ref().is_some_and(|report| report.healthy);
        let was_healthy = balancer.observe(node, healthy, self.monotonic_ms());
        let Some(report) = &probe.report else {
            if was_healthy {
                info!(%node, "a node stopped responding");
            }
            return self.leaders.invalidate(node);
        };
        for (group, term) in &report.leading {
            self.leaders.report(*group, *term, node);
        }
    }

    /// Transfers every leadership to a replica that can assign commit timestamps.
    async fn evacuate_leaderships(&self, trusted: &BTreeSet<NodeId>) {
        for tablet in self.tablets.all() {
            let group = tablet.group();
            if group.leadership().is_leader()
                && let Some(to) = evacuation_target(&group.status().matched, trusted)
                && let Err(error) = group.transfer_leader(to).await
            {
                warn!(group = %group.id(), %to, %error, "leader transfer failed");
            }
        }
    }

    /// Transfers at most one leadership to its preferred replica, so that a recovered node is not flooded.
    async fn return_one_leadership(&self, balancer: &LeaderBalancer, trusted: &BTreeSet<NodeId>) {
        let view = self.catalog.view();
        for tablet in self.tablets.all() {
            let (id, group) = (tablet.descriptor().tablet, tablet.group());
            let Some(&to) = view.tablets.get(&id).and_then(|record| record.replicas.first()) else {
                continue;
            };
            if to == self.node
                || !group.leadership().is_leader()
                || !balancer.is_eligible(to, trusted, self.monotonic_ms())
            {
                continue;
            }
            let status = group.status();
            if is_caught_up(status.matched.get(&to).copied(), status.last_index) {
                match group.transfer_leader(to).await {
                    Ok(()) => info!(tablet = %id, %to, "leadership returned"),
                    Err(error) => info!(tablet = %id, %to, %error, "leadership not returned"),
                }
                return;
            }
        }
    }

    fn monotonic_ms(&self) -> u64 {
        self.clock.monotonic().as_millis() as u64
    }
}

/// The result of pinging one node.
struct Probe {
    node: NodeId,
    /// `None` if the node did not respond in time.
    report: Option<PingReport>,
    /// How far its clock is ahead of this node's, if that could be measured.
    offset_ms: Option<i64>,
}

/// Awaits one ping and compares the clocks immediately. Another ping of the round may take a second to time out, and
/// comparing after that would make every node seem a second behind.
async fn probe(clock: &SharedClock, node: NodeId, ping: impl Future<Output = Option<PingReport>>) -> Probe {
    let sent = clock.monotonic();
    let report = ping.await;
    let round_trip_ms = clock.monotonic().saturating_sub(sent).as_millis() as u64;
    let now_ms = clock.now_ms();
    let offset_ms = report
        .as_ref()
        .and_then(|report| estimate_offset_ms(report.now_ms, now_ms, round_trip_ms));
    Probe {
        node,
        report,
        offset_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_runtime::ManualClock;

    /// One of four nodes has lost power. The second that its ping takes to time out must not skew the other offsets.
    #[tokio::test]
    async fn an_unreachable_node_does_not_skew_other_offsets() {
        let manual = ManualClock::new(1_700_000_000_000_000);
        let clock = manual.shared();
        let probes = (2..=4).map(|id| {
            let (clock, manual) = (&clock, &manual);
            probe(clock, NodeId(id), async move {
                let report = PingReport {
                    now_ms: clock.now_ms() + 10,
                    ..PingReport::default()
                };
                manual.advance(Duration::from_millis(20));
                if id < 4 {
                    return Some(report);
                }
                manual.advance(Duration::from_secs(1));
                None
            })
        });
        let offsets: Vec<_> = join_all(probes).await.iter().map(|probe| probe.offset_ms).collect();
        assert_eq!(offsets, [Some(0), Some(0), None]);
    }
}
