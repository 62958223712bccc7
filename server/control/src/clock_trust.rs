//! Clock trust (R8): decides from the measured clock offsets which nodes may assign commit timestamps.
//!
//! The decision is repeated about twice a second, after each round of pings. A step beyond the maximum offset must
//! first be accepted by `clock_step`; until then the clock is neither trusted nor counted in other nodes' medians.
//!
//! | clocks measured | trusted |
//! |---|---|
//! | three or more | those within the maximum skew of their median |
//! | two that agree | both |
//! | two that differ | this node's if it has not jumped since it was verified, otherwise the other's |
//! | only this node's | this node's unless it has jumped; always in a region of fewer than three nodes |
//!
//! A clock is *verified* when another node's clock agrees with it, so small corrections do not add up to a jump. Of two
//! differing clocks, one that was never verified counts as jumped. A node that restarts with a wrong clock while a
//! third node is down therefore does not trust it. The cost: if both nodes have just started, neither assigns commit
//! timestamps until a clock is fixed.
//!
//! With fewer than three nodes a tablet has one replica, so no node can take over from one that distrusts its clock. A
//! node that restarts next to a wrong clock would then reject every write, so in such a region it trusts its unverified
//! clock. The cost: it also does so if its own clock is the wrong one. It logs a warning that the clocks differ.

use crate::clock_step::{StepMonitor, Witnesses};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_base::limits::MAX_SKEW_MS;
use tidemark_runtime::{ClockAnchor, ClockState, ClockVerdict};
use tracing::warn;

/// With fewer clocks the median is no better than the local clock, and with fewer nodes a tablet has one replica.
const CLOCKS_FOR_A_MEDIAN: usize = 3;
/// The minimum interval between two warnings about the same period of distrust.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// A reading of another node's wall clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeClock {
    pub(crate) node: NodeId,
    pub(crate) time: ClockAnchor,
    pub(crate) state: ClockState,
    pub(crate) round_trip: Duration,
}

/// The catalog's part of a round's inputs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Region {
    /// Nodes of the region, this one included.
    pub(crate) nodes: usize,
    pub(crate) has_peers: bool,
}

/// Keeps this node's [`ClockVerdict`] up to date.
pub(crate) struct ClockMonitor {
    node: NodeId,
    verdict: Arc<ClockVerdict>,
    steps: StepMonitor,
    /// When this node's clock was last verified.
    verified_at: Option<ClockAnchor>,
    /// Monotonic time of the last warning, while the cause lasts.
    warned_at: Option<Duration>,
}

impl ClockMonitor {
    pub(crate) fn new(node: NodeId, verdict: Arc<ClockVerdict>) -> ClockMonitor {
        ClockMonitor {
            node,
            steps: StepMonitor::new(verdict.clone()),
            verdict,
            verified_at: None,
            warned_at: None,
        }
    }

    /// Updates the verdict from one round of readings, and returns the nodes whose clocks are trusted.
    pub(crate) fn update(&mut self, region: Region, readings: &[NodeClock]) -> BTreeSet<NodeId> {
        // The whole decision uses one reading, so that a jump in the middle of it cannot become trusted.
        let wall = ClockAnchor::now(self.verdict.wall());
        let witnesses = Witnesses {
            nodes: readings.iter().map(|other| (other.time, other.state)).collect(),
            is_majority: (readings.len() + 1) * 2 > region.nodes,
            peers: self.verdict.peers().into_iter().collect(),
            has_peers: region.has_peers,
        };
        let steady = readings.iter().filter(|other| other.state != ClockState::Stepped);
        if let Some(reason) = self.steps.update(wall, &witnesses) {
            self.distrust(&reason);
            return steady.map(|other| other.node).collect();
        }
        // A slower round trip cannot measure an offset to within half of the maximum skew.
        let precise = steady
            .clone()
            .filter(|other| other.round_trip <= Duration::from_millis(MAX_SKEW_MS / 2));
        let offsets = precise.map(|other| (other.node, other.time.ahead_of_ms(wall)));
        let offsets_ms: BTreeMap<NodeId, i64> = offsets.chain([(self.node, 0)]).collect();
        let own = OwnClock {
            node: self.node,
            jumped_ms: self.verified_at.map(|anchor| wall.ahead_of_ms(anchor).unsigned_abs()),
            region_nodes: region.nodes,
        };
        let Comparison { trusted, verified } = compare(&own, &offsets_ms);
        let mut certain_ms = Vec::new();
        for other in steady.clone() {
            certain_ms.push(certain_offset_ms(other.time.ahead_of_ms(wall), other.round_trip));
        }
        if trusted.contains(&self.node) && is_contradicted(&certain_ms, region.nodes) {
            self.distrust(&format!(
                "this node's clock is more than {MAX_SKEW_MS} ms from most of the region's clocks"
            ));
            return steady.map(|other| other.node).collect();
        }
        if verified {
            self.verified_at = Some(wall);
        }
        if !trusted.contains(&self.node) {
            self.distrust(&explain_distrust(&own, &offsets_ms));
            if trusted.is_empty() {
                // The others are too slow to compare with, but must take over. Each of them checks its own clock.
                return steady.map(|other| other.node).collect();
            }
            return trusted;
        }
        self.verdict.trust_at(wall);
        if own.jumped_ms.is_some() || verified || offsets_ms.len() == 1 {
            self.warned_at = None;
        } else if self.is_warning_due() {
            let reason = explain_distrust(&own, &offsets_ms);
            warn!(%reason, "accepting writes because no other node can; fix the wrong clock (is NTP running?)");
        }
        trusted
    }

    fn distrust(&mut self, reason: &str) {
        if self.is_warning_due() {
            warn!(%reason, "clock not trusted, rejecting writes; fix the clock if this persists (is NTP running?)");
        }
        self.verdict.distrust(reason);
    }

    fn is_warning_due(&mut self) -> bool {
        let now = self.verdict.wall().monotonic();
        let is_due = self.warned_at.is_none_or(|at| now >= at + WARN_INTERVAL);
        if is_due {
            self.warned_at = Some(now);
        }
        is_due
    }
}

/// What a node knows about its clock without measuring others.
#[derive(Debug, Clone, Copy)]
struct OwnClock {
    node: NodeId,
    /// The size of the jump since the clock was last verified; `None` if it never was.
    jumped_ms: Option<u64>,
    /// Nodes of the region, this one included.
    region_nodes: usize,
}

/// The result of comparing the clocks.
#[derive(Debug, PartialEq, Eq)]
struct Comparison {
    /// Nodes that may assign commit timestamps, in this node's view.
    trusted: BTreeSet<NodeId>,
    /// Another node's clock agrees with this node's.
    verified: bool,
}

/// Applies the table at the top of this file.
fn compare(own: &OwnClock, offsets_ms: &BTreeMap<NodeId, i64>) -> Comparison {
    let median = median(offsets_ms);
    let near = |offset: i64| (offset - median).unsigned_abs() <= MAX_SKEW_MS;
    let agreeing = offsets_ms.iter().filter(|(_, offset)| near(**offset));
    let agreeing: BTreeSet<NodeId> = agreeing.map(|(node, _)| *node).collect();
    if offsets_ms.len() >= CLOCKS_FOR_A_MEDIAN || agreeing.len() == 2 {
        return Comparison {
            verified: agreeing.contains(&own.node),
            trusted: agreeing,
        };
    }
    let is_alone = offsets_ms.len() < 2;
    let is_sole_replica = own.region_nodes < CLOCKS_FOR_A_MEDIAN;
    let trusts_itself = match own.jumped_ms {
        Some(jumped_ms) if jumped_ms <= MAX_SKEW_MS => true,
        Some(_) => is_alone && is_sole_replica,
        None => is_alone || is_sole_replica,
    };
    let trusted = offsets_ms
        .keys()
        .copied()
        .filter(|node| (*node == own.node) == trusts_itself);
    Comparison {
        trusted: trusted.collect(),
        verified: false,
    }
}

/// The part of a measured offset that the round trip cannot explain.
pub(crate) fn certain_offset_ms(measured_ms: i64, round_trip: Duration) -> i64 {
    let error_ms = round_trip.as_millis() as i64 / 2;
    measured_ms - measured_ms.clamp(-error_ms, error_ms)
}

/// True if a majority of the region's clocks is certainly too far ahead, or too far behind. A reading that is too slow
/// to verify a clock can still prove it wrong.
fn is_contradicted(certain_ms: &[i64], region_nodes: usize) -> bool {
    let skew_ms = MAX_SKEW_MS as i64;
    let ahead = certain_ms.iter().filter(|offset| **offset > skew_ms).count();
    let behind = certain_ms.iter().filter(|offset| **offset < -skew_ms).count();
    ahead.max(behind) * 2 > region_nodes
}

/// Explains to the operator why this node's clock is suspect.
fn explain_distrust(own: &OwnClock, offsets_ms: &BTreeMap<NodeId, i64>) -> String {
    if offsets_ms.len() >= CLOCKS_FOR_A_MEDIAN {
        let apart_ms = -median(offsets_ms);
        return format!("this node's clock is {apart_ms} ms from the median of the region's clocks");
    }
    let jumped = match own.jumped_ms {
        Some(jumped_ms) => format!("jumped by {jumped_ms} ms"),
        None => "has not been verified since startup".to_owned(),
    };
    match offsets_ms.iter().find(|(node, _)| **node != own.node) {
        Some((node, offset_ms)) => {
            let apart_ms = -offset_ms;
            format!(
                "this node's clock {jumped} and is {apart_ms} ms from node {node}'s, with no third node to compare with"
            )
        }
        None => format!("this node's clock {jumped}, and no other node is reachable to verify it"),
    }
}

fn median(offsets_ms: &BTreeMap<NodeId, i64>) -> i64 {
    let mut sorted: Vec<i64> = offsets_ms.values().copied().collect();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const JUMPS: [Option<u64>; 3] = [None, Some(0), Some(60_000)];

    fn compared(jumped_ms: Option<u64>, region_nodes: usize, offsets_ms: &[i64]) -> Comparison {
        let offsets = offsets_ms.iter().enumerate();
        let offsets = offsets.map(|(at, offset)| (NodeId(at as u64 + 1), *offset)).collect();
        let own = OwnClock {
            node: NodeId(1),
            jumped_ms,
            region_nodes,
        };
        compare(&own, &offsets)
    }

    /// The nodes trusted by node 1 of three, whose own offset is 0.
    fn trusted(jumped_ms: Option<u64>, offsets_ms: &[i64]) -> Vec<u64> {
        let trusted = compared(jumped_ms, 3, offsets_ms).trusted;
        trusted.into_iter().map(|n| n.0).collect()
    }

    #[test]
    fn one_wrong_clock_of_three_is_detected_by_all() {
        let skew = MAX_SKEW_MS as i64;
        // First node 3 is wrong, then node 1 itself, whether or not its clock has jumped.
        for jumped_ms in JUMPS {
            assert_eq!(trusted(jumped_ms, &[0, 10, skew + 11]), [1, 2]);
            assert_eq!(trusted(jumped_ms, &[0, skew + 100, skew + 120]), [2, 3]);
            assert_eq!(trusted(jumped_ms, &[0, skew, -skew]), [1, 2, 3]);
        }
    }

    #[test]
    fn of_two_clocks_the_one_that_jumped_is_wrong() {
        for apart in [60_000, -60_000] {
            assert_eq!(trusted(Some(0), &[0, apart]), [1], "the other one jumped");
            assert_eq!(trusted(Some(60_000), &[0, apart]), [2], "this one jumped");
            assert_eq!(trusted(None, &[0, apart]), [2], "started with a wrong clock");
        }
        assert_eq!(trusted(Some(60_000), &[0, 10]), [1, 2], "both were corrected");
    }

    #[test]
    fn a_node_alone_trusts_its_clock_until_it_jumps() {
        assert_eq!(trusted(Some(0), &[0]), [1]);
        assert_eq!(trusted(None, &[0]), [1], "the other nodes are still starting");
        assert!(trusted(Some(60_000), &[0]).is_empty(), "no node can verify it");
        for region_nodes in [1, 2] {
            let left = compared(Some(60_000), region_nodes, &[0]);
            assert!(left.trusted.contains(&NodeId(1)), "no node can take over");
        }
    }

    /// The healthy one of two nodes restarts while the other's clock is wrong.
    #[test]
    fn a_sole_replica_distrusts_its_clock_only_after_a_jump() {
        let trusts_itself = |jumped_ms| compared(jumped_ms, 2, &[0, 60_000]).trusted.contains(&NodeId(1));
        assert!(trusts_itself(None) && trusts_itself(Some(0)));
        assert!(!trusts_itself(Some(60_000)));
    }

    #[test]
    fn slow_readings_can_prove_a_clock_wrong() {
        let is_wrong = |measured_ms: [i64; 2]| {
            let certain_ms = measured_ms.map(|ms| certain_offset_ms(ms, Duration::from_millis(800)));
            is_contradicted(&certain_ms, 3)
        };
        assert!(is_wrong([651, 5_000]) && is_wrong([-651, -5_000]));
        assert!(!is_wrong([650, 650]), "the round trip may explain it");
        assert!(
            !is_wrong([0, 5_000]) && !is_wrong([-5_000, 5_000]),
            "the others are wrong"
        );
        assert!(!is_contradicted(&[5_000], 2), "no majority");
    }

    #[test]
    fn only_another_node_verifies_a_clock() {
        assert!(compared(None, 3, &[0, 10]).verified);
        assert!(compared(None, 3, &[0, 10, 60_000]).verified);
        for offsets in [&[0][..], &[0, 60_000], &[0, 60_000, 60_000]] {
            for jumped_ms in JUMPS {
                assert!(!compared(jumped_ms, 3, offsets).verified, "{offsets:?}");
            }
        }
    }
}
