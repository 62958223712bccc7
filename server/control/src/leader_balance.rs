//! Leader balancing: decides when a tablet's leadership is transferred, and to which node.
//!
//! The catalog spreads leaders by naming a preferred replica for each tablet. After a failover, leadership returns to
//! that replica once its node has been healthy for a while and the replica has caught up. A node whose clock is not
//! trusted cannot accept writes (R8), so it transfers all its leaderships away. So does a node whose disk is low or
//! hangs.
//!
//! A node also hands over if its disk is slow, if no other node can connect to it, or if it has lost a peer region, but
//! only to nodes that do better. A fault that all nodes share therefore moves nothing.

use crate::region::{NodeHealth, Observations};
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::NodeId;

/// How long a node must have been healthy before leaderships return to it.
const HEALTHY_FOR_MS: u64 = 5_000;
/// How long all others must fail to reach a node before it hands over. A restart or a busy moment takes less.
const UNREACHABLE_FOR_MS: u64 = 5_000;
/// A transfer that takes longer has stopped its tablet for more than a balanced load is worth, as on slow disks.
const RETURN_MS_MAX: u64 = 1_000;
/// The pauses after consecutive rounds of such transfers to one node.
const PAUSES_MS: [u64; 5] = [0, 5_000, 20_000, 80_000, 600_000];

/// Tracks which nodes are fit to receive a leadership.
#[derive(Debug, Default)]
pub(crate) struct LeaderBalancer {
    /// Since when each node has responded to every ping without reporting an error, in monotonic milliseconds.
    healthy_since_ms: BTreeMap<NodeId, u64>,
    /// The number of consecutive slow returns to each node, and when the next may be tried.
    slow_returns: BTreeMap<NodeId, (usize, u64)>,
    /// The time since which every node that responds has reported this node as unreachable.
    unreachable_since_ms: Option<u64>,
}

impl LeaderBalancer {
    /// Records the result of a ping, and returns whether the node was healthy before. A node that reports an error,
    /// such as a full disk or a poisoned log, is not healthy: as a leader it would reject writes.
    pub(crate) fn observe(&mut self, node: NodeId, healthy: bool, now_ms: u64) -> bool {
        let was_healthy = self.healthy_since_ms.contains_key(&node);
        if healthy {
            self.healthy_since_ms.entry(node).or_insert(now_ms);
        } else {
            self.healthy_since_ms.remove(&node);
        }
        was_healthy
    }

    /// Whether leaderships may return to `node`. With an untrusted clock it would only transfer them away again.
    pub(crate) fn is_eligible(&self, node: NodeId, trusted: &BTreeSet<NodeId>, now_ms: u64) -> bool {
        let is_paused = self
            .slow_returns
            .get(&node)
            .is_some_and(|(_, until_ms)| now_ms < *until_ms);
        !is_paused && trusted.contains(&node) && self.has_stayed_healthy(node, now_ms)
    }

    fn has_stayed_healthy(&self, node: NodeId, now_ms: u64) -> bool {
        let since_ms = self.healthy_since_ms.get(&node);
        since_ms.is_some_and(|since_ms| now_ms.saturating_sub(*since_ms) >= HEALTHY_FOR_MS)
    }

    /// Records what a round of pings says about this node, and returns the nodes that should lead in its place. There
    /// are none while it commits, accepts connections and ships as well as they do.
    pub(crate) fn observe_own(&mut self, own: NodeId, observed: &Observations, now_ms: u64) -> BTreeSet<NodeId> {
        let Some(ours) = observed.pong(own) else {
            return BTreeSet::new();
        };
        // Its heartbeats still arrive, so no election replaces it. While one node reaches it, requests go through that.
        let is_unreachable = observed.others(own).next().is_some()
            && observed
                .others(own)
                .all(|(_, pong)| pong.health.unreachable.contains(&own));
        let since_ms = self.unreachable_since_ms.unwrap_or(now_ms);
        self.unreachable_since_ms = is_unreachable.then_some(since_ms);
        // Without a route to a peer, it still completes its successor's quorum.
        self.observe(own, ours.error.is_empty() && !is_unreachable, now_ms);
        let cannot_serve = ours.health.disk_slow || (is_unreachable && now_ms >= since_ms + UNREACHABLE_FOR_MS);
        let better = observed.others(own).filter(|(node, theirs)| {
            self.has_stayed_healthy(*node, now_ms) && (cannot_serve || ships_better(&theirs.health, &ours.health))
        });
        better.map(|(node, _)| node).collect()
    }

    /// Records how long the slowest of a round's returns to `node` took, whether or not it succeeded.
    pub(crate) fn returned(&mut self, node: NodeId, took_ms: u64, now_ms: u64) {
        let count = self.slow_returns.remove(&node).map_or(0, |(count, _)| count);
        if took_ms > RETURN_MS_MAX {
            let pause_ms = PAUSES_MS[count.min(PAUSES_MS.len() - 1)];
            self.slow_returns.insert(node, (count + 1, now_ms + pause_ms));
        }
    }

    /// The replica to take over from a leader that is stuck or unfit: the most up-to-date healthy one.
    /// There is none unless a majority of the voters is healthy. An election could not finish, or further writes would
    /// use up the reserve of a disk that the quorum needs.
    pub(crate) fn healthy_target(&self, voters: &[NodeId], matched: &BTreeMap<NodeId, u64>) -> Option<NodeId> {
        let healthy = voters.iter().filter(|node| self.healthy_since_ms.contains_key(node));
        let healthy: BTreeSet<NodeId> = healthy.copied().collect();
        evacuation_target(matched, &healthy).filter(|_| healthy.len() > voters.len() / 2)
    }
}

/// True if the other node reaches a peer that this one has lost, and has lost no further one. So a leadership never
/// moves in a circle.
fn ships_better(theirs: &NodeHealth, ours: &NodeHealth) -> bool {
    let mut regained = ours.lost_peers.difference(&theirs.lost_peers);
    theirs.lost_peers.is_subset(&ours.lost_peers) && regained.any(|peer| theirs.reached_peers.contains(peer))
}

/// Whether the routes of `node` allow leaderships to return to it from `own`. It must also reach the same peers now,
/// because a node that has just restarted does not know yet that it has lost one.
pub(crate) fn ships_as_well(observed: &Observations, node: NodeId, own: NodeId) -> bool {
    let pongs = observed.pong(node).zip(observed.pong(own));
    pongs.is_some_and(|(theirs, ours)| {
        theirs.health.lost_peers.is_empty() && ours.health.reached_peers.is_subset(&theirs.health.reached_peers)
    })
}

/// The replica to take over from a leader with an untrusted clock: the most up-to-date one with a trusted clock.
pub(crate) fn evacuation_target(matched: &BTreeMap<NodeId, u64>, trusted: &BTreeSet<NodeId>) -> Option<NodeId> {
    let candidates = matched.iter().filter(|(node, _)| trusted.contains(node));
    candidates.max_by_key(|(_, index)| **index).map(|(node, _)| *node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::Pong;

    const NODE: NodeId = NodeId(2);
    const OWN: NodeId = NodeId(1);

    /// What a node reports; `None` if it is silent.
    type Report = fn(Pong) -> Option<Pong>;

    const WELL: Report = Some;
    const SILENT: Report = |_| None;
    const IN_DOUBT: Report = |mut pong| {
        pong.error = "its disk has stalled recently".into();
        Some(pong)
    };
    const SLOW: Report = |mut pong| {
        pong.health.disk_slow = true;
        IN_DOUBT(pong)
    };
    const WITHOUT_WEST: Report = |mut pong| {
        pong.health.reached_peers.clear();
        Some(pong)
    };
    const LOST_WEST: Report = |mut pong| {
        pong.health.lost_peers = std::mem::take(&mut pong.health.reached_peers);
        Some(pong)
    };
    const REGAINING_WEST: Report = |mut pong| {
        pong.health.lost_peers.insert("west".into());
        Some(pong)
    };
    const WITHOUT_OWN: Report = |mut pong| {
        pong.health.unreachable.push(OWN);
        Some(pong)
    };

    fn observations(reports: [Report; 3]) -> Observations {
        let mut well = Pong::default();
        well.health.reached_peers.insert("west".into());
        let round = (1..).map(NodeId).zip(reports.map(|report| report(well.clone())));
        Observations::default().next(round, std::time::Duration::ZERO)
    }

    /// The node to which the first of three hands a leadership after each of these rounds. The third has the most log.
    fn targets(rounds: &[(u64, [Report; 3])]) -> Vec<Option<u64>> {
        let (mut balancer, mut targets) = (LeaderBalancer::default(), Vec::new());
        for (now_ms, reports) in rounds {
            let observed = observations(*reports);
            for node in [2, 3].map(NodeId) {
                balancer.observe(
                    node,
                    observed.pong(node).is_some_and(|pong| pong.error.is_empty()),
                    *now_ms,
                );
            }
            let successors = balancer.observe_own(OWN, &observed, *now_ms);
            let matched: BTreeMap<NodeId, u64> = successors.into_iter().map(|node| (node, node.0)).collect();
            let target = balancer.healthy_target(&[1, 2, 3].map(NodeId), &matched);
            targets.push(target.map(|node| node.0));
        }
        targets
    }

    #[test]
    fn an_unfit_node_hands_over_only_to_one_that_does_better() {
        let cases: [([Report; 3], Option<u64>); 13] = [
            ([WELL, WELL, WELL], None),
            ([SLOW, WELL, WELL], Some(3)),
            ([SLOW, IN_DOUBT, IN_DOUBT], None),
            ([SLOW, SLOW, SLOW], None),
            ([SLOW, WELL, SILENT], None),
            ([LOST_WEST, WELL, WELL], Some(3)),
            ([LOST_WEST, WELL, LOST_WEST], Some(2)),
            ([LOST_WEST, WELL, SILENT], Some(2)),
            ([LOST_WEST, SLOW, REGAINING_WEST], None),
            ([LOST_WEST, WITHOUT_WEST, WITHOUT_WEST], None),
            ([WELL, WITHOUT_OWN, WITHOUT_OWN], Some(3)),
            ([WELL, WITHOUT_OWN, WELL], None),
            ([WELL, WITHOUT_OWN, SILENT], None),
        ];
        for (case, (reports, expected)) in cases.into_iter().enumerate() {
            assert_eq!(
                targets(&[(0, reports), (5_000, reports)]),
                [None, expected],
                "case {case}"
            );
        }
    }

    #[test]
    fn a_node_that_was_unreachable_for_a_moment_keeps_its_leaderships() {
        let (well, blocked) = ([WELL; 3], [WELL, WITHOUT_OWN, WITHOUT_OWN]);
        let rounds = [
            (0, well),
            (60_000, blocked),
            (61_000, well),
            (62_000, blocked),
            (66_000, blocked),
            (67_000, blocked),
        ];
        assert_eq!(targets(&rounds), [None, None, None, None, None, Some(3)]);
    }

    #[test]
    fn leaderships_return_only_to_a_node_that_has_its_routes() {
        let may_return = |ours: Report, theirs: Report| ships_as_well(&observations([ours, theirs, WELL]), NODE, OWN);
        assert!(may_return(WELL, WELL) && may_return(WITHOUT_WEST, WITHOUT_WEST));
        assert!(!may_return(WELL, WITHOUT_WEST) && !may_return(WELL, REGAINING_WEST));
        assert!(!may_return(WITHOUT_WEST, LOST_WEST));
    }

    #[test]
    fn a_node_is_eligible_only_while_continuously_healthy_and_trusted() {
        let (mut balancer, trusted) = (LeaderBalancer::default(), BTreeSet::from([NODE]));
        assert!(!balancer.observe(NODE, true, 1));
        assert!(balancer.observe(NODE, true, 2));
        assert!(!balancer.is_eligible(NODE, &trusted, HEALTHY_FOR_MS));
        assert!(balancer.is_eligible(NODE, &trusted, HEALTHY_FOR_MS + 1));
        assert!(!balancer.is_eligible(NODE, &BTreeSet::new(), HEALTHY_FOR_MS + 1));

        assert!(balancer.observe(NODE, false, 3));
        assert!(!balancer.is_eligible(NODE, &trusted, u64::MAX));
        assert!(!balancer.observe(NODE, true, 4));
        assert!(!balancer.is_eligible(NODE, &trusted, HEALTHY_FOR_MS + 3));
    }

    #[test]
    fn slow_returns_become_rare_until_one_is_quick() {
        let (mut balancer, trusted) = (LeaderBalancer::default(), BTreeSet::from([NODE]));
        balancer.observe(NODE, true, 0);
        let mut attempts = Vec::new();
        for second in 10..716 {
            if balancer.is_eligible(NODE, &trusted, second * 1_000) {
                attempts.push(second);
                balancer.returned(NODE, 1_500, second * 1_000);
            }
        }
        assert_eq!(attempts, [10, 11, 16, 36, 116]);
        balancer.returned(NODE, 20, 716_000);
        balancer.returned(NODE, 1_500, 717_000);
        assert!(balancer.is_eligible(NODE, &trusted, 717_000));
    }

    #[test]
    fn a_leader_with_a_low_disk_hands_over_only_to_a_healthy_majority() {
        let voters = [1, 2, 3].map(NodeId);
        let matched = BTreeMap::from([(NodeId(1), 9), (NodeId(2), 7), (NodeId(3), 8)]);
        let mut balancer = LeaderBalancer::default();
        balancer.observe(NodeId(2), true, 0);
        balancer.observe(NodeId(4), true, 0);
        assert_eq!(balancer.healthy_target(&voters, &matched), None);
        balancer.observe(NodeId(3), true, 0);
        assert_eq!(balancer.healthy_target(&voters, &matched), Some(NodeId(3)));
    }

    #[test]
    fn evacuation_picks_the_most_up_to_date_trusted_replica() {
        let matched = BTreeMap::from([(NodeId(2), 7), (NodeId(3), 5), (NodeId(4), 9)]);
        assert_eq!(
            evacuation_target(&matched, &[NodeId(2), NodeId(3)].into()),
            Some(NodeId(2))
        );
        assert_eq!(evacuation_target(&matched, &BTreeSet::new()), None);
    }
}
