//! Tests of the decision. East owns the table in epoch 5.

use super::*;
use crate::status::report::{LinkStatus, StreamState};

const NOW_MS: u64 = 1_000_000;

fn link(peer: &str) -> LinkStatus {
    LinkStatus {
        table: "t".into(),
        peer: peer.into(),
        state: StreamState::Streaming.into(),
        rpo_ms: 300,
        rpo_exact: true,
        ..LinkStatus::default()
    }
}

fn facts(here: &str, links: &[LinkStatus]) -> TableFacts {
    TableFacts {
        epoch: 5,
        links: links
            .iter()
            .map(|link| report::link_facts(here, link, NOW_MS))
            .collect(),
        ..TableFacts::default()
    }
}

fn decide(max_rpo_ms: Option<u64>, responses: &[(&str, Response<'_>)]) -> TableDrStatus {
    decide_again(None, max_rpo_ms, responses).0
}

/// Also returns whether the links allow a switchover to west.
fn decide_again(
    earlier_outage: Option<&Outage>,
    max_rpo_ms: Option<u64>,
    responses: &[(&str, Response<'_>)],
) -> (TableDrStatus, bool) {
    let ownership = Ownership {
        owner_name: "east".into(),
        epoch: 5,
        ..Ownership::default()
    };
    let survey = Survey {
        table: "t",
        ownership: &ownership,
        max_rpo_ms,
        elapsed_ms: 50,
        earlier_outage,
        responses: responses.iter().cloned().collect(),
    };
    (survey.status(), survey.can_switch_over("west"))
}

fn west(east: &TableFacts, west: &TableFacts, max_rpo_ms: Option<u64>) -> Candidate {
    let responses = [("east", Response::Facts(east)), ("west", Response::Facts(west))];
    decide(max_rpo_ms, &responses).candidates.remove(0)
}

#[test]
fn any_defect_on_either_side_of_the_link_is_unsafe() {
    let (owner, standby) = (facts("east", &[link("west")]), facts("west", &[link("east")]));
    assert_eq!(west(&owner, &standby, None).problems, [""; 0]);
    let defects: [fn(&mut LinkStatus); 4] = [
        |link| link.broken = true,
        |link| link.set_state(StreamState::Paused),
        |link| link.rows_quarantined = 1,
        |link| link.schema_pending.push("family m in west".into()),
    ];
    for (index, defect) in defects.into_iter().enumerate() {
        let (mut to_west, mut to_east) = (link("west"), link("east"));
        defect(&mut to_west);
        defect(&mut to_east);
        assert!(!west(&facts("east", &[to_west]), &standby, None).safe, "{index}");
        assert!(!west(&owner, &facts("west", &[to_east]), None).safe, "{index}");
    }
    let changes: [fn(&mut TableFacts); 4] = [
        |facts| facts.epoch = 4,
        |facts| facts.epoch = 6,
        |facts| facts.links.clear(),
        |facts| facts.problems.push("no leader".into()),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut changed = standby.clone();
        change(&mut changed);
        assert!(!west(&owner, &changed, None).safe, "{index}");
    }
}

#[test]
fn the_rpo_must_be_known_and_within_the_limit() {
    let owner = facts("east", &[link("west")]);
    let is_safe = |rpo_ms, rpo_exact, max_rpo_ms| {
        let mut to_east = link("east");
        (to_east.rpo_ms, to_east.rpo_exact) = (rpo_ms, rpo_exact);
        west(&owner, &facts("west", &[to_east]), max_rpo_ms).safe
    };
    assert!(is_safe(30_000, true, None) && !is_safe(30_001, true, None));
    assert!(is_safe(20_000, true, Some(20_000)) && !is_safe(300, true, Some(299)));
    assert!(!is_safe(1, false, None));
}

#[test]
fn a_region_that_was_not_asked_or_did_not_respond_is_unsafe() {
    let owner = facts("east", &[link("north"), link("south"), link("west")]);
    let standby = facts("west", &[link("east"), link("south")]);
    let responses = [
        ("east", Response::Facts(&owner)),
        ("south", Response::Failed("timeout")),
        ("west", Response::Facts(&standby)),
    ];
    let status = decide(None, &responses);
    let verdicts = Vec::from_iter(status.candidates.iter().map(|c| (&c.region[..], c.safe, c.rpo_ms)));
    assert_eq!(
        verdicts,
        [
            ("north", false, None),
            ("south", false, None),
            ("west", true, Some(300))
        ]
    );
}

#[test]
fn a_restarted_standby_of_a_lost_owner_shows_its_durable_watermark() {
    let to_east = LinkStatus {
        state: StreamState::Blocked.into(),
        rpo_ms: 900_000,
        rpo_exact: false,
        complete_through_micros: (NOW_MS as i64 - 4_000) * 1_000,
        ..link("east")
    };
    let standby = facts("west", &[to_east]);
    let responses = [
        ("east", Response::Failed("refused")),
        ("west", Response::Facts(&standby)),
    ];
    let status = decide(None, &responses);
    let candidate = &status.candidates[0];
    assert!(!status.owner_reachable && candidate.safe, "{status:?}");
    assert_eq!(
        (candidate.rpo_ms, candidate.complete_through_ms),
        (Some(4_050), NOW_MS - 4_000)
    );
    assert!(!decide(Some(4_000), &responses).candidates[0].safe);
}

#[test]
fn an_owner_is_gone_only_if_the_same_group_stays_without_a_leader() {
    let outage = |catalog, tablets: &[u64]| {
        let tablets = tablets.to_vec();
        Some(Outage { catalog, tablets })
    };
    let standby = facts("west", &[link("east")]);
    for (earlier, now, is_reachable) in [
        (None, outage(true, &[1]), true),
        (outage(true, &[1]), None, true),
        (outage(true, &[1]), outage(false, &[2]), true),
        (outage(true, &[]), outage(true, &[]), false),
        (outage(false, &[1, 2]), outage(false, &[2]), false),
    ] {
        let mut owner = facts("east", &[link("west")]);
        owner.outage = now;
        let responses = [("east", Response::Facts(&owner)), ("west", Response::Facts(&standby))];
        let (status, _) = decide_again(earlier.as_ref(), None, &responses);
        assert_eq!(status.owner_reachable, is_reachable, "{earlier:?}, {owner:?}");
    }
}

#[test]
fn a_switchover_needs_a_link_that_has_not_expired() {
    let standby = facts("west", &[link("east")]);
    let can_switch_over = |links: &[LinkStatus]| {
        let owner = facts("east", links);
        let responses = [("east", Response::Facts(&owner)), ("west", Response::Facts(&standby))];
        decide_again(None, None, &responses).1
    };
    let mut expired = link("west");
    expired.set_state(StreamState::Expired);
    assert!(can_switch_over(&[link("west")]));
    assert!(!can_switch_over(&[expired]) && !can_switch_over(&[]));
}

#[test]
fn a_rebuilt_region_needs_a_resync() {
    let owner = facts("east", &[link("west")]);
    for response in [Response::NoTable, Response::Mismatch("another cluster")] {
        let status = decide(None, &[("east", Response::Facts(&owner)), ("west", response)]);
        let problem = &status.candidates[0].problems[0];
        assert!(problem.contains("replication resync t --peer west"), "{problem}");
    }
}

/// INV-181.
#[test]
fn a_region_that_would_refer_a_failover_elsewhere_is_not_fit() {
    let ownership = Ownership {
        owner_name: "east".into(),
        epoch: 5,
        ..Ownership::default()
    };
    let fit = |west: &TableFacts| {
        let north = facts("north", &[link("east")]);
        let responses = [
            ("east", Response::Failed("it is down")),
            ("west", Response::Facts(west)),
            ("north", Response::Facts(&north)),
        ];
        let survey = Survey {
            table: "t",
            ownership: &ownership,
            max_rpo_ms: None,
            elapsed_ms: 50,
            earlier_outage: None,
            responses: responses.into(),
        };
        Vec::from_iter(survey.fit_regions())
    };
    let mut west = facts("west", &[link("east")]);
    assert_eq!(fit(&west), ["north", "west"]);
    west.problems.push("its copy is incomplete".into());
    assert_eq!(fit(&west), ["north"]);
    let behind = LinkStatus {
        rpo_ms: 60_000,
        ..link("east")
    };
    assert_eq!(fit(&facts("west", &[behind])), ["north"]);
}
