//! Member states for the tests of a round's decisions.

use super::MemberState;
use serde_json::{from_value, json};
use tidemark_catalog::{LinkRecord, Membership, SyncPhase, TableRecord};

/// The regions r0, r1, … with IDs from 1. Each has table `t` and has registered the others.
pub(super) fn unlinked(count: usize) -> Vec<MemberState> {
    let peer = |at: usize| {
        let record = json!({"name": format!("r{at}"), "region": at + 1, "addresses": [], "cluster_id": at.to_string()});
        from_value(record).unwrap()
    };
    let table = json!({
        "id": 1, "name": "t", "revision": 1, "families": [], "next_generations": {}, "max_future_micros": 1
    });
    let member = |at: usize| MemberState {
        name: format!("r{at}"),
        region: at as u16 + 1,
        cluster_id: at.to_string(),
        addresses: vec![format!("r{at}:1")],
        peers: (0..count).filter(|other| *other != at).map(peer).collect(),
        table: Some(from_value(table.clone()).unwrap()),
        had_rows: None,
        has_rows: Some(true),
        has_raise: Some(false),
    };
    (0..count).map(member).collect()
}

/// Returns members like [`unlinked`], but with a healthy link between every pair.
pub(super) fn mesh(count: usize) -> Vec<MemberState> {
    let mut members = unlinked(count);
    for one in 0..count {
        (0..one).for_each(|other| link(&mut members, one, other, 7));
    }
    members
}

pub(super) fn link(members: &mut [MemberState], one: usize, other: usize, token: u64) {
    for (at, peer) in [(one, other), (other, one)] {
        let record = json!({
            "region": peer + 1, "state": "enabled", "since_ms": 1, "linked_at_ms": 1, "link": 1, "token": token
        });
        let table = table_mut(members, at);
        table.links.insert(format!("r{peer}"), from_value(record).unwrap());
        table.regions.insert(format!("r{peer}"), Membership::Linked);
    }
}

pub(super) fn link_mut(members: &mut [MemberState], at: usize, peer: usize) -> &mut LinkRecord {
    let links = &mut members[at].table.as_mut().unwrap().links;
    links.get_mut(&format!("r{peer}")).unwrap()
}

pub(super) fn table_mut(members: &mut [MemberState], at: usize) -> &mut TableRecord {
    members[at].table.as_mut().unwrap()
}

/// Lets member `at` finish a round that has given it a new link with `peer`. The peer's record stays as it was.
pub(super) fn finish_round(members: &mut [MemberState], at: usize, peer: usize, round: u64) {
    link_mut(members, at, peer).token = round;
    let record = json!({
        "id": round, "completed": round, "coordinator": 1, "phase": SyncPhase::Done, "started_ms": 1,
        "plan": {"members": []}
    });
    table_mut(members, at).sync = Some(from_value(record).unwrap());
}
