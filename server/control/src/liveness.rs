//! The liveness loop: pings every other node of the region about twice a second and acts on the responses.
//!
//! ```text
//! each round:
//!     ping all nodes concurrently
//!     update the leader cache, the nodes' health (leader_balance) and this node's clock verdict (clock_trust)
//!     own disk low or hung   -> transfer leaderships away where a majority is healthy; likewise for a stuck apply
//!     slow, unreachable, or without a route to a peer -> transfer them to the nodes that do better
//!     own clock trusted      -> return a few leaderships to their preferred replicas
//!     own clock not trusted  -> transfer all leaderships away
//! ```

use crate::clock_trust::{ClockMonitor, NodeClock, Region, certain_offset_ms};
use crate::leader_balance::{LeaderBalancer, evacuation_target, ships_as_well};
use crate::region::{Pong, RegionState};
use crate::registry::TabletRegistry;
use crate::watchdog::CONFIRMATION;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{GroupId, NodeId, TabletId};
use tidemark_catalog::{Catalog, LeaderCache};
use tidemark_consensus::{Group, GroupStatus};
use tidemark_runtime::{CancellationToken, ClockAnchor, ClockVerdict, SharedClock, next_tick};
use tracing::{info, warn};

/// Delay between two rounds of pings.
const PING_INTERVAL: Duration = Duration::from_millis(500);

/// The most that one round adds to a node's silence, so that a pause of this process declares no other node dead.
const ROUND_MAX: Duration = Duration::from_secs(2);

/// A slower response shows that its node lives, but dates its clock too vaguely to judge a step.
const CLOCK_ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
/// Leaderships that a node returns in one round: few enough not to flood a recovered node, and enough to drain a node
/// with hundreds of tablets within seconds.
const RETURNS_PER_ROUND: usize = 16;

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
    /// The observations to update.
    pub region: RegionState,
    /// This node's own response to a ping.
    pub local: Box<dyn Fn() -> Pong + Send + Sync>,
    /// This node's clock.
    pub clock: SharedClock,
    /// The verdict on that clock to update.
    pub clock_verdict: Arc<ClockVerdict>,
}

impl Liveness {
    /// Runs until `shutdown`. `ping` must time out on its own, and returns `None` for an unreachable node.
    pub async fn run<F>(self, ping: impl Fn(NodeId) -> F, shutdown: CancellationToken)
    where
        F: Future<Output = Option<Pong>>,
    {
        let mut monitor = ClockMonitor::new(self.node, self.clock_verdict.clone());
        let mut balancer = LeaderBalancer::default();
        let (mut observed_at, mut stalled_at) = (self.clock.monotonic(), None);
        loop {
            self.cache_local_leaders();
            let mut others: Vec<NodeId> = self.catalog.view().nodes.keys().copied().collect();
            others.retain(|node| *node != self.node);
            if others.is_empty() {
                // INV-198: no node can register on a slow link until pings have extended the catalog's timeouts.
                let mut voters = self.catalog.group().status().voters;
                voters.retain(|node| *node != self.node);
                join_all(voters.into_iter().map(&ping)).await;
            }
            let probes = join_all(others.iter().map(|node| probe(&self.clock, *node, ping(*node)))).await;
            let mut clocks = Vec::new();
            for probe in &probes {
                self.record(probe, &mut balancer);
                clocks.extend(probe.clock);
            }
            let round = probes.into_iter().map(|probe| (probe.node, probe.report));
            let before = std::mem::replace(&mut observed_at, self.clock.monotonic());
            let elapsed = observed_at.saturating_sub(before).min(ROUND_MAX);
            let own = (self.local)();
            let round = round.chain([(self.node, Some(own.clone()))]);
            let offset_ms = offset_from_median_ms(ClockAnchor::now(self.clock_verdict.wall()), &clocks);
            self.region
                .set(self.region.get().next(round, elapsed), observed_at, offset_ms);
            let trusted = self.check_clock(&mut monitor, &others, &clocks);
            let successors = balancer.observe_own(self.node, &self.region.get(), self.monotonic_ms());
            let is_stalled = !own.health.disk_error.is_empty() || !own.health.failed.is_empty();
            stalled_at = stalled_at.or(Some(observed_at)).filter(|_| is_stalled);
            let is_confirmed = stalled_at.is_some_and(|since| observed_at >= since + CONFIRMATION);
            let is_unfit = |group: GroupId| {
                let is_stuck = !own.health.disk_error.is_empty() || own.health.failed.contains_key(&group);
                (is_stuck && is_confirmed) || (own.disk_low && group != GroupId::CATALOG)
            };
            if !trusted.contains(&self.node) {
                let target = |_: &Group, status: GroupStatus| evacuation_target(&status.matched, &trusted);
                self.evacuate(|group| group != GroupId::CATALOG, target).await;
            } else if own.disk_low || is_confirmed {
                let target = |_: &Group, status: GroupStatus| balancer.healthy_target(&status.voters, &status.matched);
                self.evacuate(is_unfit, target).await;
            }
            self.hand_over(&balancer, &successors & &trusted).await;
            if trusted.contains(&self.node) && !own.disk_low && own.health.disk_error.is_empty() {
                self.return_leaderships(&mut balancer, &trusted).await;
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = next_tick(&self.clock, PING_INTERVAL) => {}
            }
        }
    }

    /// Updates the verdict on this node's clock, and returns the nodes whose clocks are trusted.
    fn check_clock(&self, monitor: &mut ClockMonitor, others: &[NodeId], clocks: &[NodeClock]) -> BTreeSet<NodeId> {
        // A node that is still joining would find itself alone, and confirm its own clock for the whole region.
        let view = self.catalog.view();
        if others.is_empty() && !view.nodes.keys().eq([&self.node]) {
            return BTreeSet::from([self.node]);
        }
        let region = Region {
            nodes: 1 + others.len(),
            has_peers: !view.peers.is_empty(),
        };
        monitor.update(region, clocks)
    }

    /// Adds the leaders that this node's own replicas know to the cache, and evicts the tablets that are gone.
    fn cache_local_leaders(&self) {
        let view = self.catalog.view();
        self.leaders
            .retain(|group: GroupId| !view.is_dropped(TabletId(group.0)));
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
        let healthy = probe.report.as_ref().is_some_and(|report| report.error.is_empty());
        let was_healthy = balancer.observe(node, healthy, self.monotonic_ms());
        let Some(report) = &probe.report else {
            if was_healthy {
                info!(%node, "a node stopped responding");
            }
            return self.leaders.invalidate(node);
        };
        for led in &report.leading {
            self.leaders.report(led.group, led.term, node);
        }
    }

    /// Transfers the leadership of each chosen group for which `target` names a voter, given a status that has the
    /// match indexes of the candidates. The transfers run concurrently, because clients leave the region if a tablet
    /// rejects writes for a few seconds.
    async fn evacuate(
        &self,
        is_chosen: impl Fn(GroupId) -> bool,
        target: impl Fn(&Group, GroupStatus) -> Option<NodeId>,
    ) {
        let (tablets, observed) = (self.tablets.all(), self.region.get());
        let groups = tablets
            .iter()
            .map(|tablet| tablet.group())
            .chain([self.catalog.group()]);
        // A replica with a hung disk cannot store its successor's vote, and still has the role of a leader.
        let leads = |group: &&Group| group.leader() == Some(self.node) && is_chosen(group.id());
        let transfers = groups.filter(leads).filter_map(|group| {
            // A damaged replica would pass the leadership back.
            let (mut status, id) = (group.status(), TabletId(group.id().0));
            status
                .matched
                .retain(|node, _| status.voters.contains(node) && !observed.is_damaged(*node, id));
            let to = target(group, status)?;
            Some(async move {
                if let Err(error) = group.transfer_leader(to).await {
                    warn!(group = %group.id(), %to, %error, "leader transfer failed");
                }
            })
        });
        join_all(transfers.collect::<Vec<_>>()).await;
    }

    /// Transfers all leaderships to `successors`. This node still commits, so it waits for a replica that could serve
    /// at once: a transfer that fails in every round would stop the tablet.
    async fn hand_over(&self, balancer: &LeaderBalancer, successors: BTreeSet<NodeId>) {
        if successors.is_empty() {
            return;
        }
        let target = |group: &Group, mut status: GroupStatus| {
            let members = group.members()?;
            status
                .matched
                .retain(|node, _| successors.contains(node) && members.may_lead(*node));
            balancer.healthy_target(&status.voters, &status.matched)
        };
        self.evacuate(|_| true, target).await;
    }

    /// Transfers a few leaderships to their preferred replicas.
    async fn return_leaderships(&self, balancer: &mut LeaderBalancer, trusted: &BTreeSet<NodeId>) {
        let (view, observed, tablets) = (self.catalog.view(), self.region.get(), self.tablets.all());
        let (began_ms, mut candidates) = (self.monotonic_ms(), trusted.clone());
        candidates.retain(|node| ships_as_well(&observed, *node, self.node));
        let transfers = tablets.iter().filter_map(|tablet| {
            let (id, group) = (tablet.descriptor().tablet, tablet.group());
            let to = *view.tablets.get(&id)?.target().first().filter(|to| **to != self.node)?;
            let is_fit = balancer.is_eligible(to, &candidates, began_ms) && observed.is_intact(to, id);
            let members = is_fit.then(|| group.members())??;
            let transfer = async move {
                match group.transfer_leader(to).await {
                    Ok(()) => info!(tablet = %id, %to, "leadership returned"),
                    Err(error) => info!(tablet = %id, %to, %error, "leadership not returned"),
                }
                (to, self.monotonic_ms())
            };
            // A new leader would restart the snapshots of the learners.
            (members.may_lead(to) && members.learners.is_empty()).then_some(transfer)
        });
        let mut ended = join_all(transfers.take(RETURNS_PER_ROUND).collect::<Vec<_>>()).await;
        // The map keeps each node's last.
        ended.sort_unstable();
        for (to, ended_ms) in BTreeMap::from_iter(ended) {
            balancer.returned(to, ended_ms - began_ms, ended_ms);
        }
    }

    fn monotonic_ms(&self) -> u64 {
        self.clock.monotonic().as_millis() as u64
    }
}

/// How far `own` is ahead of the median of all clocks. A slow ping widens the error, and so never shows as an offset.
fn offset_from_median_ms(own: ClockAnchor, others: &[NodeClock]) -> i64 {
    let certain = |other: &NodeClock| certain_offset_ms(own.ahead_of_ms(other.time), other.round_trip);
    let mut offsets: Vec<i64> = others.iter().map(certain).chain([0]).collect();
    offsets.sort_unstable();
    offsets[offsets.len() / 2]
}

/// The result of pinging one node.
struct Probe {
    node: NodeId,
    /// `None` if the node did not respond in time.
    report: Option<Pong>,
    clock: Option<NodeClock>,
}

/// Awaits one ping and dates its response immediately. Another ping of the round may take a second to time out, and
/// dating it after that would make every node seem a second behind.
async fn probe(clock: &SharedClock, node: NodeId, ping: impl Future<Output = Option<Pong>>) -> Probe {
    let sent = clock.monotonic();
    let report = ping.await;
    let received = clock.monotonic();
    let is_prompt = received.saturating_sub(sent) <= CLOCK_ROUND_TRIP_MAX;
    let clock = report.as_ref().filter(|_| is_prompt).map(|report| NodeClock {
        node,
        time: ClockAnchor::remote(report.now_ms, sent, received),
        state: report.clock_state,
        round_trip: received.saturating_sub(sent),
    });
    Probe { node, report, clock }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_runtime::ManualClock;

    #[test]
    fn only_the_node_that_differs_from_the_median_has_an_offset() {
        let at = |ms: i64| ClockAnchor::at(1_000_000_000 + ms * 1_000, Duration::ZERO);
        let other = |ms, round_trip_ms| NodeClock {
            node: NodeId(2),
            time: at(ms),
            state: Default::default(),
            round_trip: Duration::from_millis(round_trip_ms),
        };
        assert_eq!(offset_from_median_ms(at(200), &[other(0, 20), other(0, 20)]), 190);
        assert_eq!(offset_from_median_ms(at(0), &[other(200, 20), other(0, 20)]), 0);
        assert_eq!(offset_from_median_ms(at(0), &[other(300, 800), other(300, 800)]), 0);
    }

    /// One of four nodes has lost power. The second that its ping takes to time out must not skew the other offsets.
    #[tokio::test]
    async fn an_unreachable_node_does_not_skew_other_offsets() {
        let manual = ManualClock::new(1_700_000_000_000_000);
        let clock = manual.shared();
        let probes = (2..=4).map(|id| {
            let (clock, manual) = (&clock, &manual);
            probe(clock, NodeId(id), async move {
                let report = Pong {
                    now_ms: clock.now_ms() + 10,
                    ..Pong::default()
                };
                manual.advance(Duration::from_millis(20));
                if id < 4 {
                    return Some(report);
                }
                manual.advance(Duration::from_secs(1));
                None
            })
        });
        let offset = |probe: &Probe| {
            probe
                .clock
                .map(|other| other.time.ahead_of_ms(ClockAnchor::now(&clock)))
        };
        let offsets: Vec<_> = join_all(probes).await.iter().map(offset).collect();
        assert_eq!(offsets, [Some(0), Some(0), None]);
    }
}
