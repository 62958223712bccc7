//! Tests of the heartbeat and quiesce request encodings, idle detection and tick counting.

use super::*;
use crate::adapter::types::raft_vote;
use crate::group::liveness::{is_heartbeat, tick_interval};
use crate::settings::ConsensusSettings;
use crate::types::Vote;

fn sender(epoch: u64) -> NodeEpoch {
    NodeEpoch { node: NodeId(3), epoch }
}

fn heartbeat() -> AppendEntriesRequest<Types> {
    AppendEntriesRequest {
        vote: raft_vote(&Vote {
            term: 2,
            node: NodeId(3),
            committed: true,
        }),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    }
}

#[test]
fn a_coalesced_heartbeat_has_the_documented_bytes() {
    let mut body = Vec::new();
    sender(9).put(&mut body);
    #[rustfmt::skip]
    assert_eq!(body, [3, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0]);
    let liveness = NodeLiveness::new(NodeId(1), 5);
    liveness.receive(body.clone().into()).unwrap();
    assert_eq!(liveness.last_heard(NodeId(3)).unwrap().epoch, 9);
    assert_eq!(
        liveness.last_heard(NodeId(1)),
        None,
        "a node records no heartbeat of its own"
    );
    for wrong in [&body[..15], &[&body[..], &[0]].concat()[..], &[]] {
        assert!(liveness.receive(Bytes::copy_from_slice(wrong)).is_err());
    }
    assert_eq!(
        liveness.node_epoch(),
        NodeEpoch {
            node: NodeId(1),
            epoch: 5
        }
    );
    liveness.increment_epoch();
    assert_ne!(liveness.node_epoch().epoch, 5);
}

#[test]
fn a_quiesce_request_is_a_node_epoch_and_a_heartbeat() {
    let request = |heartbeat: &AppendEntriesRequest<Types>| {
        let mut body = Vec::new();
        sender(9).put(&mut body);
        body.extend_from_slice(&wire::encode_append(heartbeat));
        Bytes::from(body)
    };
    let body = request(&heartbeat());
    let (from, back) = read_request(body.clone()).unwrap();
    assert_eq!((from, back.vote, back.prev_log_id), (sender(9), heartbeat().vote, None));
    for len in 0..body.len() {
        assert!(read_request(body.slice(..len)).is_err(), "cut at {len}");
    }
}

proptest::proptest! {
    #[test]
    fn decoders_never_panic(bytes in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..80)) {
        let _ = is_heartbeat(bytes.clone().into());
        let _ = is_request(bytes.into());
    }
}

#[test]
fn a_group_is_idle_after_enough_rounds_without_activity() {
    let quiescence = Quiescence::new();
    assert_eq!([quiescence.idle_for(2), quiescence.idle_for(2)], [None, Some(0)]);
    assert_eq!(
        quiescence.idle_for(2),
        None,
        "a failed attempt restarts the idle period"
    );
    quiescence.activity.fetch_add(1, Ordering::SeqCst);
    assert_eq!(
        [quiescence.idle_for(2), quiescence.idle_for(2), quiescence.idle_for(2)],
        [None, None, Some(1)]
    );
    assert!(!quiescence.skips_round(), "an awake group takes part in every round");
    quiescence.quiescent.store(true, Ordering::SeqCst);
    let skipped = (0..2 * QUIESCENT_ROUND_INTERVAL)
        .filter(|_| quiescence.skips_round())
        .count();
    assert_eq!(skipped, 2 * (QUIESCENT_ROUND_INTERVAL as usize - 1));
}

/// Timeouts count ticks, so a paused process does not expire them.
#[test]
fn timeouts_are_counted_in_ticks() {
    let settings = ConsensusSettings::default();
    assert_eq!(tick_interval(&settings), Duration::from_millis(50));
    let (shortest, _) = settings.election_timeout_range();
    assert_eq!(
        (to_ticks(shortest, &settings), to_ticks(settings.lease(), &settings)),
        (12, 8)
    );
    let liveness = NodeLiveness::new(NodeId(1), 1);
    liveness.advance(&settings);
    liveness.record(sender(9));
    for _ in 0..5 {
        liveness.advance(&settings);
    }
    assert_eq!(liveness.now() - liveness.last_heard(NodeId(3)).unwrap().at, 5);
}

#[test]
fn groups_are_ticked_for_heartbeats_timeouts_and_new_epochs() {
    let (settings, liveness) = (ConsensusSettings::default(), NodeLiveness::new(NodeId(1), 1));
    let needed = |ticks: std::ops::RangeInclusive<u64>| Vec::from_iter(ticks.filter(|_| liveness.advance(&settings)));
    assert_eq!(needed(1..=4), [3]);
    liveness.record(sender(9));
    assert_eq!(
        needed(5..=18),
        [6, 9, 12, 15, 16, 18],
        "the sender times out after 12 ticks"
    );
    liveness.record(sender(10));
    assert_eq!(needed(19..=21), [19, 21]);
}

/// INV-195
#[test]
fn late_heartbeats_earn_a_bounded_margin_that_decays() {
    let settings = ConsensusSettings::default();
    let tolerated_after = |gaps: &[u64]| {
        let liveness = NodeLiveness::new(NodeId(1), 1);
        liveness.record(sender(9));
        for gap in gaps {
            for _ in 0..*gap {
                liveness.advance(&settings);
            }
            liveness.record(sender(9));
        }
        let began = liveness.now();
        while liveness.is_live(NodeId(3), 12) {
            liveness.advance(&settings);
        }
        liveness.now() - began
    };
    assert_eq!(tolerated_after(&[3, 4, 2]), 12);
    assert_eq!(tolerated_after(&[8]), 23);
    assert_eq!(tolerated_after(&[50]), 41);
    assert_eq!(tolerated_after(&[200]), 12, "an outage");
    assert_eq!(tolerated_after(&[vec![50], vec![3; 400]].concat()), 12);
}
