//! R8: whose clock may stamp. Decided anew about twice a second, from what the neighbours' clocks say now.
//!
//! | clocks that were measured | trusted |
//! |---|---|
//! | three or more | those within the allowed skew of their median |
//! | two that agree | both |
//! | two that differ | the one that has not jumped since it was found right; each node knows that of its own clock only, and takes the other's for right if its own has jumped or, in a region of three nodes or more, was never found right |
//! | one's own alone | unless it has jumped; in a region of fewer than three nodes always |
//!
//! A clock is found right when a neighbour's agrees with it. So nobody has to be asked about small steps that add up, and a node that was
//! started again with a wrong clock while a neighbour is down does not believe it. The price: two nodes that both have just started, with
//! clocks that differ and nobody else to ask, give no stamps until one of the clocks is mended.
//!
//! With fewer than three nodes a tablet has one replica, and nobody takes over from a node that gives no stamps. There one that was started
//! again beside a wrong clock would reject every write, so it believes its own. The price: it does so too if its own is the wrong one.
//! Its log says that the clocks differ.

use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::limits::MAX_SKEW_MS;
use tidemark_base::{NodeId, Result};
use tidemark_runtime::SharedClock;
use tidemark_services::Pong;

/// With fewer clocks than that there is no median to trust more than one's own clock, and with fewer nodes a tablet has one replica.
const CLOCKS_FOR_A_MEDIAN: usize = 3;

/// What a neighbour answered.
pub(crate) struct Answer {
    pub(crate) node: NodeId,
    /// `None` = nothing in time.
    pub(crate) pong: Option<Pong>,
    /// How far its clock is ahead of this node's, to half of the allowed skew; `None` = the way was too long to tell.
    pub(crate) offset_ms: Option<i64>,
}

/// Waits for one neighbour's answer, and compares the clocks as soon as it is there: others may be silent for a second more, and by that
/// second every neighbour would seem to be behind.
pub(crate) async fn ask(clock: &SharedClock, node: NodeId, ping: impl Future<Output = Result<Pong>>) -> Answer {
    let sent = clock.monotonic();
    let pong = ping.await.ok();
    let round_trip_ms = clock.monotonic().saturating_sub(sent).as_millis() as u64;
    let now_ms = clock.now_ms();
    let measured = pong.as_ref().filter(|_| round_trip_ms <= MAX_SKEW_MS / 2);
    Answer {
        node,
        offset_ms: measured.map(|pong| pong.now_ms as i64 - now_ms.saturating_sub(round_trip_ms / 2) as i64),
        pong,
    }
}

/// What a node knows of its own clock without its neighbours.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OwnClock {
    pub(crate) node: NodeId,
    /// Since it was last found right; `None` = never yet.
    pub(crate) jumped_ms: Option<u64>,
    /// Nodes of the region, this one included.
    pub(crate) region_nodes: usize,
}

/// What came of a comparison.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Comparison {
    /// Nodes that may stamp, as far as this node can tell.
    pub(crate) trusted: BTreeSet<NodeId>,
    /// A neighbour's clock agrees with this node's.
    pub(crate) found_right: bool,
}

/// See the module. `offsets_ms` has this node's own clock, as 0, and those that were measured.
pub(crate) fn compare(own: &OwnClock, offsets_ms: &BTreeMap<NodeId, i64>) -> Comparison {
    let median = median(offsets_ms);
    let near = |offset: i64| (offset - median).unsigned_abs() <= MAX_SKEW_MS;
    let agreeing = offsets_ms.iter().filter(|(_, offset)| near(**offset));
    let agreeing: BTreeSet<NodeId> = agreeing.map(|(node, _)| *node).collect();
    if offsets_ms.len() >= CLOCKS_FOR_A_MEDIAN || agreeing.len() == 2 {
        return Comparison {
            found_right: agreeing.contains(&own.node),
            trusted: agreeing,
        };
    }
    let is_alone = offsets_ms.len() < 2;
    let has_no_substitute = own.region_nodes < CLOCKS_FOR_A_MEDIAN;
    let trusts_itself = match own.jumped_ms {
        Some(jumped_ms) if jumped_ms <= MAX_SKEW_MS => true,
        Some(_) => is_alone && has_no_substitute,
        None => is_alone || has_no_substitute,
    };
    let trusted = offsets_ms
        .keys()
        .copied()
        .filter(|node| (*node == own.node) == trusts_itself);
    Comparison {
        trusted: trusted.collect(),
        found_right: false,
    }
}

/// What speaks against this node's clock, for its operator.
pub(crate) fn why_distrusted(own: &OwnClock, offsets_ms: &BTreeMap<NodeId, i64>) -> String {
    if offsets_ms.len() >= CLOCKS_FOR_A_MEDIAN {
        let apart_ms = -median(offsets_ms);
        return format!("this node's clock is {apart_ms} ms from the median of its neighbours'");
    }
    let jumped = match own.jumped_ms {
        Some(jumped_ms) => format!("jumped by {jumped_ms} ms"),
        None => "has not been found right since the start".to_owned(),
    };
    match offsets_ms.iter().find(|(node, _)| **node != own.node) {
        Some((node, offset_ms)) => {
            let apart_ms = -offset_ms;
            format!("this node's clock {jumped} and is {apart_ms} ms from node {node}'s, with no third node to ask")
        }
        None => format!("this node's clock {jumped}, and no neighbour answers to say that it is right"),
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
    use std::time::Duration;
    use tidemark_base::Error;
    use tidemark_runtime::ManualClock;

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

    /// Seen by node 1 of three, whose own offset is 0.
    fn trusted(jumped_ms: Option<u64>, offsets_ms: &[i64]) -> Vec<u64> {
        let trusted = compared(jumped_ms, 3, offsets_ms).trusted;
        trusted.into_iter().map(|n| n.0).collect()
    }

    #[test]
    fn one_wrong_clock_of_three_is_found_by_all() {
        let skew = MAX_SKEW_MS as i64;
        // Node 3 is wrong, then node 1 itself is, whatever it thinks of its own clock.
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
        assert_eq!(trusted(Some(60_000), &[0, 10]), [1, 2], "both were set right");
    }

    #[test]
    fn a_node_alone_trusts_its_clock_until_it_jumps() {
        assert_eq!(trusted(Some(0), &[0]), [1]);
        assert_eq!(trusted(None, &[0]), [1], "its neighbours are still starting");
        assert!(
            trusted(Some(60_000), &[0]).is_empty(),
            "nobody can say that it is right"
        );
        for region_nodes in [1, 2] {
            let left = compared(Some(60_000), region_nodes, &[0]);
            assert!(left.trusted.contains(&NodeId(1)), "nobody can take over");
        }
    }

    /// A healthy one of two nodes is started again, and the other's clock is wrong.
    #[test]
    fn a_node_without_substitute_distrusts_its_clock_only_after_a_jump() {
        let trusts_itself = |jumped_ms| compared(jumped_ms, 2, &[0, 60_000]).trusted.contains(&NodeId(1));
        assert!(trusts_itself(None) && trusts_itself(Some(0)));
        assert!(!trusts_itself(Some(60_000)));
    }

    #[test]
    fn only_a_neighbour_finds_a_clock_right() {
        assert!(compared(None, 3, &[0, 10]).found_right);
        assert!(compared(None, 3, &[0, 10, 60_000]).found_right);
        for offsets in [&[0][..], &[0, 60_000], &[0, 60_000, 60_000]] {
            for jumped_ms in JUMPS {
                assert!(!compared(jumped_ms, 3, offsets).found_right, "{offsets:?}");
            }
        }
    }

    /// Four nodes, one of them without power: its silence lasts a second, which the others' clocks are not to be blamed for.
    #[tokio::test]
    async fn a_silent_neighbour_makes_no_clock_wrong() {
        let manual = ManualClock::new(1_700_000_000_000_000);
        let clock = manual.shared();
        let answers = (2..=4).map(|id| {
            let (clock, manual) = (&clock, &manual);
            ask(clock, NodeId(id), async move {
                let pong = Pong {
                    now_ms: clock.now_ms() + 10,
                    ..Pong::default()
                };
                manual.advance(Duration::from_millis(20));
                if id < 4 {
                    return Ok(pong);
                }
                manual.advance(Duration::from_secs(1));
                Err(Error::internal("no answer within a second"))
            })
        });
        let answers = futures::future::join_all(answers).await;
        let offsets: Vec<_> = answers.iter().map(|answer| answer.offset_ms).collect();
        assert_eq!(offsets, [Some(0), Some(0), None]);
    }
}
