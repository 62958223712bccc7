//! Leader balancing: decides when a tablet's leadership is transferred, and to which node.
//!
//! The catalog spreads leaders by naming a preferred replica for each tablet. After a failover, leadership returns to
//! that replica once its node has been healthy for a while and the replica has caught up. A node whose clock is not
//! trusted cannot accept writes (R8), so it transfers all its leaderships away. So does a node whose disk is low or
//! hangs.

use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::NodeId;

/// How long a node must have been healthy before leaderships return to it.
const HEALTHY_FOR_MS: u64 = 5_000;
/// A transfer that takes longer has stopped its tablet for more than a balanced load is worth, as on slow disks.
const RETURN_MS_MAX: u64 = 1_000;
/// The pauses after consecutive rounds of such transfers to one node.
const PAUSES_MS: [u64; 5] = [0, 5_000, 20_000, 80_000, 600_000];

/// Tracks which other nodes are fit to receive a leadership.
#[derive(Debug, Default)]
pub(crate) struct LeaderBalancer {
    /// Since when each node has responded to every ping without reporting an error, in monotonic milliseconds.
    healthy_since_ms: BTreeMap<NodeId, u64>,
    /// The number of consecutive slow returns to each node, and when the next may be tried.
    slow_returns: BTreeMap<NodeId, (usize, u64)>,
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
        let since_ms = self.healthy_since_ms.get(&node);
        let is_paused = self
            .slow_returns
            .get(&node)
            .is_some_and(|(_, until_ms)| now_ms < *until_ms);
        !is_paused
            && trusted.contains(&node)
            && since_ms.is_some_and(|since_ms| now_ms.saturating_sub(*since_ms) >= HEALTHY_FOR_MS)
    }

    /// Records how long the slowest of a round's returns to `node` took, whether or not it succeeded.
    pub(crate) fn returned(&mut self, node: NodeId, took_ms: u64, now_ms: u64) {
        let count = self.slow_returns.remove(&node).map_or(0, |(count, _)| count);
        if took_ms > RETURN_MS_MAX {
            let pause_ms = PAUSES_MS[count.min(PAUSES_MS.len() - 1)];
            self.slow_returns.insert(node, (count + 1, now_ms + pause_ms));
        }
    }

    /// The replica to take over from a leader that is stuck or whose disk is low: the most up-to-date healthy one.
    /// There is none unless a majority of the voters is healthy. An election could not finish, or further writes would
    /// use up the reserve of a disk that the quorum needs.
    pub(crate) fn healthy_target(&self, voters: &[NodeId], matched: &BTreeMap<NodeId, u64>) -> Option<NodeId> {
        let healthy = voters.iter().filter(|node| self.healthy_since_ms.contains_key(node));
        let healthy: BTreeSet<NodeId> = healthy.copied().collect();
        evacuation_target(matched, &healthy).filter(|_| healthy.len() > voters.len() / 2)
    }
}

/// The replica to take over from a leader with an untrusted clock: the most up-to-date one with a trusted clock.
pub(crate) fn evacuation_target(matched: &BTreeMap<NodeId, u64>, trusted: &BTreeSet<NodeId>) -> Option<NodeId> {
    let candidates = matched.iter().filter(|(node, _)| trusted.contains(node));
    candidates.max_by_key(|(_, index)| **index).map(|(node, _)| *node)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(2);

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
