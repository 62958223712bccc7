//! Tests of the marks' transitions and of the healer's decisions (INV-60).

use super::healer::{is_granted, may_campaign, successor};
use super::{Marks, Stage};
use crate::region::{LeadingGroup, NodeObservation, Observations, Pong};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{NodeId, RowRange, TableId, TabletId};
use tidemark_catalog::{Operation, TabletRecord};
use tidemark_consensus::{GroupStatus, Role};

const ID: TabletId = TabletId(7);
const NOW: Duration = Duration::from_secs(100);
const HOUR: Duration = Duration::from_secs(3_600);
const ALL: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn fail(marks: &mut Marks, now: Duration) -> Option<Stage> {
    marks.raise(ID, marks.stage_after_failure(ID, now), "bad block", now);
    marks.stage(ID)
}

#[test]
fn one_failure_clears_and_a_recurring_one_is_confirmed() {
    let mut marks = Marks::default();
    assert_eq!(fail(&mut marks, NOW), Some(Stage::Suspected));
    assert_eq!(fail(&mut marks, NOW), Some(Stage::Suspected), "the same incident");
    assert!(marks.verified(ID, NOW));
    assert_eq!(fail(&mut marks, NOW + HOUR), Some(Stage::Suspected), "much later");
    assert!(marks.verified(ID, NOW + HOUR));
    assert_eq!(fail(&mut marks, NOW + HOUR), Some(Stage::Confirmed));
    assert!(!marks.verified(ID, NOW + HOUR), "the reseed gets its chance");
    assert!(marks.verified(ID, NOW + 2 * HOUR));

    let mut marks = Marks::default();
    fail(&mut marks, NOW);
    marks.reopening(ID, NOW);
    assert_eq!(fail(&mut marks, NOW), Some(Stage::Confirmed));
}

#[test]
fn a_mark_survives_in_its_note_and_intact_files_clear_only_file_damage() {
    for stage in [Stage::Suspected, Stage::Confirmed, Stage::Diverged, Stage::Discarding] {
        let (mut marks, mut restarted) = (Marks::default(), Marks::default());
        marks.raise(ID, stage, "x: y", NOW);
        marks.saved(ID, &None);
        assert_eq!(marks.unsaved(), [ID]);
        restarted.load(ID, &marks.note(ID).unwrap());
        assert_eq!((restarted.stage(ID), restarted.causes()), (Some(stage), marks.causes()));
        assert_eq!(restarted.verified(ID, NOW), stage <= Stage::Confirmed);
    }
    let mut marks = Marks::default();
    marks.load(ID, "discardinf: x");
    assert_eq!(marks.stage(ID), Some(Stage::Suspected));
}

/// One letter per node: `L` leads, `l` leads and is damaged, `o` is intact, `d` is damaged, `c` is catching up, and
/// `-` is silent.
fn observed(states: &str) -> Observations {
    let observe = |(node, state): (NodeId, char)| {
        let list = |states: &str| Vec::from_iter(states.contains(state).then_some(ID));
        let led = LeadingGroup {
            group: ID.group(),
            voters: ALL.to_vec(),
            caught_up: ALL.to_vec(),
            ..LeadingGroup::default()
        };
        let pong = Pong {
            damaged: list("dl"),
            catching_up: list("c"),
            leading: Vec::from_iter("Ll".contains(state).then_some(led)),
            ..Pong::default()
        };
        let observation = NodeObservation {
            pong: (state != '-').then(|| Arc::new(pong)),
            ..NodeObservation::default()
        };
        (node, observation)
    };
    let nodes = (1..).map(NodeId).zip(states.chars()).map(observe).collect();
    Observations {
        nodes,
        ..Observations::default()
    }
}

/// The status of node 1 as the leader.
fn status(matched: [u64; 2]) -> GroupStatus {
    GroupStatus {
        group: ID.group(),
        node: NodeId(1),
        role: Role::Leader,
        leader: Some(NodeId(1)),
        leader_ready: true,
        term: 1,
        last_index: Some(1_000),
        committed_index: None,
        applied_index: None,
        durable_index: None,
        snapshot_index: None,
        purged_index: None,
        voters: ALL.to_vec(),
        learners: Vec::new(),
        fault: None,
        matched: ALL[1..].iter().copied().zip(matched).collect(),
    }
}

#[test]
fn leadership_goes_only_to_an_intact_replica_that_has_caught_up() {
    assert_eq!(successor(&observed("loo"), &status([990, 1_000])), Some(NodeId(3)));
    assert_eq!(successor(&observed("lod"), &status([990, 1_000])), Some(NodeId(2)));
    assert_eq!(successor(&observed("lod"), &status([10, 1_000])), None);
    assert_eq!(successor(&observed("lc-"), &status([1_000, 1_000])), None);
}

#[test]
fn a_damaged_replica_campaigns_only_if_no_intact_one_wins() {
    let status = status([0, 0]);
    assert!(!may_campaign(&observed("do-"), &status, Duration::ZERO));
    assert!(may_campaign(&observed("do-"), &status, HOUR));
    assert!(may_campaign(&observed("ddc"), &status, Duration::ZERO));
}

#[test]
fn a_grant_is_used_only_while_a_majority_remains_under_an_intact_leader() {
    let mut record = TabletRecord::new(ID, TableId(1), RowRange::all(), ALL.to_vec());
    assert!(!is_granted(&record, NodeId(1), &observed("dLo")));
    record.operation = Some(Operation::Reseed { node: NodeId(1) });
    for (states, expected) in [
        ("dLo", true),
        ("dLd", true),
        ("dL-", false),
        ("dLc", false),
        ("dlo", false),
        ("loo", false),
        ("doo", false),
    ] {
        assert_eq!(is_granted(&record, NodeId(1), &observed(states)), expected, "{states}");
    }
    assert!(!is_granted(&record, NodeId(3), &observed("dLd")));
    record.operation = Some(Operation::Move {
        target: vec![NodeId(2), NodeId(3), NodeId(4)],
        abandoned: Vec::new(),
    });
    assert!(is_granted(&record, NodeId(4), &observed("dLod")));
    assert!(!is_granted(&record, NodeId(1), &observed("dLod")));
}
