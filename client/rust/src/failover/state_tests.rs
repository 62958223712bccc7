//! Tests of the failover state machine.

use crate::failover::freshness::Freshness;
use crate::failover::health::Health::{self, Electing, Inconclusive, Lost, Serving, Unable};
use crate::failover::health::Presence::{self, Complete, Denied, Incomplete, Missing};
use crate::failover::health::{Lineage, Report};
use crate::failover::state::{Access, Event, Failover, FailoverTimeouts, Refusal};
use std::time::Duration;
use tokio::time::Instant;

const EAST: usize = 0;
const WEST: usize = 1;
const UNSERVED_TABLET: u64 = 7;

/// A state machine whose times are milliseconds since its start.
struct Rig {
    failover: Failover,
    start: Instant,
}

impl Rig {
    fn new() -> Rig {
        let timeouts = FailoverTimeouts {
            failover_after: Duration::from_millis(200),
            stalled_after: Duration::from_secs(4),
            failback_after: Duration::from_secs(10),
        };
        Rig {
            failover: Failover::new(2, timeouts),
            start: Instant::now(),
        }
    }

    /// A client that failed over to west. East has been serving again since 1 s.
    fn in_west() -> Rig {
        let mut rig = Rig::new();
        rig.probe(0, WEST, Serving);
        assert_eq!(
            rig.probes(&[(0, Lost), (200, Lost), (1_000, Serving)]),
            [EAST, WEST, WEST]
        );
        rig
    }

    fn at(&self, ms: u64) -> Instant {
        self.start + Duration::from_millis(ms)
    }

    /// Applies the event and returns the active region.
    fn apply(&mut self, ms: u64, region: usize, event: Event) -> usize {
        self.failover.apply(region, event, self.at(ms));
        self.failover.active()
    }

    fn report(&mut self, ms: u64, region: usize, report: Report) -> usize {
        let started = self.at(ms);
        self.apply(ms, region, Event::Probed { started, report })
    }

    fn probe(&mut self, ms: u64, region: usize, health: Health) -> usize {
        self.probe_copy(ms, region, health, Complete)
    }

    fn probe_copy(&mut self, ms: u64, region: usize, health: Health, presence: Presence) -> usize {
        let mut report = Report::of(health, &[]);
        report.tables.insert("t".into(), (health != Lost).then_some(presence));
        report.unserved.extend((health != Serving).then_some(UNSERVED_TABLET));
        self.report(ms, region, report)
    }

    /// Applies probes of east.
    fn probes(&mut self, probes: &[(u64, Health)]) -> Vec<usize> {
        probes
            .iter()
            .map(|(ms, health)| self.probe(*ms, EAST, *health))
            .collect()
    }

    fn admit(&mut self, ms: u64, region: usize, access: Access) -> Result<(), Refusal> {
        self.failover.admit(region, access, self.at(ms))
    }

    fn check_copy(&self, ms: u64) -> Result<(), Refusal> {
        self.failover.check_copy("t", self.at(ms))
    }

    fn pause_until(&mut self, ms: u64) {
        self.failover.pause_writes(Some(self.at(ms)));
    }

    fn caught_up(&mut self, ms: u64, through: Option<u64>) -> usize {
        let through = through.map(|ms| self.at(ms));
        self.apply(ms, EAST, Event::CaughtUp { with: WEST, through })
    }
}

/// The active region after each probe of east, given the health of west.
fn replay(west: Health, probes: &[(u64, Health)]) -> Vec<usize> {
    let mut rig = Rig::new();
    rig.probe(0, WEST, west);
    rig.probes(probes)
}

#[test]
fn an_unable_region_is_left_after_failover_after() {
    let probes = [(100, Unable), (299, Lost), (300, Unable)];
    assert_eq!(replay(Serving, &probes), [EAST, EAST, WEST]);
    for interruption in [Serving, Electing, Inconclusive] {
        let probes = [(100, Unable), (200, interruption), (300, Unable), (499, Unable)];
        assert_eq!(replay(Serving, &probes), [EAST; 4]);
    }
}

#[test]
fn one_slow_probe_does_not_cause_failover() {
    let mut rig = Rig::new();
    rig.probe(60_000, WEST, Serving);
    let (started, report) = (rig.at(0), Report::of(Lost, &[]));
    assert_eq!(rig.apply(60_000, EAST, Event::Probed { started, report }), EAST);
}

#[test]
fn an_election_gets_stalled_after_to_finish() {
    let probes = [(100, Electing), (4_099, Electing), (4_100, Electing)];
    assert_eq!(replay(Serving, &probes), [EAST, EAST, WEST]);
    let probes = [(100, Electing), (2_000, Serving), (2_100, Electing), (4_100, Electing)];
    assert_eq!(replay(Serving, &probes), [EAST; 4]);
}

/// INV-198.
#[test]
fn the_wait_for_a_dead_node_does_not_count_as_part_of_an_election() {
    let mut rig = Rig::new();
    for (started_ms, expected) in [(0, EAST), (3_200, EAST), (6_400, WEST)] {
        let ended_ms = started_ms + 3_200;
        rig.probe(ended_ms, WEST, Serving);
        let event = Event::Probed {
            started: rig.at(started_ms),
            report: Report::of(Electing, &[]),
        };
        assert_eq!(rig.apply(ended_ms, EAST, event), expected, "at {ended_ms} ms");
    }
}

#[test]
fn a_slow_region_gets_up_to_twice_as_long_for_an_election() {
    for (latency_ms, limit_ms) in [(100, 5_000), (900, 8_000)] {
        let mut rig = Rig::new();
        let event = Event::Probed {
            started: rig.at(1_000 - latency_ms),
            report: Report::of(Serving, &[]),
        };
        rig.apply(1_000, EAST, event);
        rig.probe(1_000, EAST, Electing);
        rig.probe(limit_ms, WEST, Serving);
        let probes = [(limit_ms + 999, Electing), (limit_ms + 1_000, Electing)];
        assert_eq!(rig.probes(&probes), [EAST, WEST], "{latency_ms} ms");
    }
}

#[test]
fn only_a_lost_region_is_left_for_one_that_cannot_serve() {
    assert_eq!(replay(Unable, &[(0, Unable), (900, Unable)]), [EAST; 2]);
    assert_eq!(replay(Unable, &[(0, Lost), (900, Lost)]), [EAST, WEST]);
    assert_eq!(replay(Lost, &[(0, Lost), (900, Lost)]), [EAST; 2]);
}

#[test]
fn a_missing_or_incomplete_copy_is_no_target_even_for_a_lost_region() {
    for (presence, failure) in [
        (Missing, Unable),
        (Missing, Lost),
        (Incomplete, Unable),
        (Incomplete, Lost),
    ] {
        let mut rig = Rig::new();
        rig.probe(0, EAST, Serving);
        rig.probe_copy(0, WEST, Serving, presence);
        assert_eq!(rig.failover.obstacle(rig.at(0)), None);
        assert_eq!(rig.probes(&[(1, failure), (900, failure)]), [EAST; 2]);
        assert_eq!(rig.failover.obstacle(rig.at(900)), Some((WEST, "t", presence)));
        rig.report(901, WEST, Report::of(Inconclusive, &["t".into()]));
        assert_eq!(rig.probe(902, EAST, failure), EAST, "west's copy is remembered");
        rig.probe(1_000, WEST, Serving);
        assert_eq!(rig.probe(1_001, EAST, failure), WEST);
    }
}

#[test]
fn a_revoked_grant_is_no_reason_to_leave() {
    let mut rig = Rig::new();
    rig.probe(0, EAST, Serving);
    for ms in [1, 3, 5] {
        assert_eq!(rig.probe_copy(ms, EAST, Serving, Denied), EAST);
        rig.probe(ms + 1, WEST, Serving);
    }
    assert_eq!(rig.check_copy(7), Ok(()));
}

#[test]
fn a_missing_or_incomplete_copy_is_left_for_a_complete_one() {
    for presence in [Missing, Incomplete, Denied] {
        let mut rig = Rig::new();
        assert_eq!(rig.probe_copy(0, EAST, Serving, presence), EAST);
        assert_eq!(rig.check_copy(0), Err(Refusal::Leaving), "west is not probed yet");
        rig.probe(1, WEST, Serving);
        assert_eq!(rig.check_copy(1), Err(Refusal::Leaving));
        assert_eq!(rig.probe_copy(2, EAST, Serving, presence), WEST);
        assert_eq!(rig.check_copy(2), Ok(()));
        rig.probe_copy(3, EAST, Serving, presence);
        rig.probe_copy(20_000, EAST, Serving, presence);
        assert!(rig.failover.healthy_again(rig.at(20_000)).is_empty());
    }
}

#[test]
fn the_client_stays_while_both_regions_merge() {
    let mut rig = Rig::new();
    rig.probe(0, WEST, Serving);
    for ms in [1, 300] {
        assert_eq!(
            rig.probe_copy(ms, EAST, Serving, Incomplete),
            EAST,
            "west's probe is older"
        );
    }
    rig.probe_copy(500, WEST, Serving, Incomplete);
    assert_eq!(rig.probe_copy(501, EAST, Serving, Incomplete), EAST);
    assert_eq!(rig.check_copy(501), Ok(()));
}

#[test]
fn an_incomplete_copy_is_refused_unless_it_was_in_use_before() {
    // The client starts while east is down, so it moves before it knows its tables.
    let mut rig = Rig::new();
    for (ms, region, health) in [(0, WEST, Serving), (0, EAST, Lost), (200, EAST, Lost)] {
        rig.report(ms, region, Report::of(health, &[]));
    }
    assert_eq!(rig.probe(201, EAST, Lost), WEST);
    rig.probe_copy(201, WEST, Serving, Incomplete);
    assert_eq!(rig.check_copy(201), Err(Refusal::Incomplete));
    rig.probe(300, WEST, Serving);
    rig.probe_copy(400, WEST, Serving, Incomplete);
    assert_eq!(rig.check_copy(400), Ok(()));
}

#[test]
fn only_an_uninterrupted_stall_causes_failover() {
    let mut rig = Rig::new();
    let mut apply = |ms, event| {
        rig.probe(ms, WEST, Serving);
        rig.apply(ms, EAST, event)
    };
    assert_eq!(apply(0, Event::Stalled), EAST);
    assert_eq!(apply(2_000, Event::Served), EAST);
    assert_eq!(apply(3_000, Event::Stalled), EAST);
    assert_eq!(apply(5_000, Event::Stalled), EAST);
    // Requests are rare, and each one hits a brief election.
    assert_eq!(apply(60_000, Event::Stalled), EAST);
    assert_eq!(apply(63_999, Event::Stalled), EAST);
    assert_eq!(apply(64_000, Event::Stalled), WEST);
    assert!(rig.failover.is_abandoned(EAST));
}

#[test]
fn a_write_that_cannot_be_repeated_is_held_back_while_there_is_an_alternative() {
    let mut rig = Rig::new();
    let doomed = Access::SingleWrite(UNSERVED_TABLET);
    rig.probe(0, WEST, Serving);
    rig.probe(0, EAST, Electing);
    assert_eq!(rig.admit(1, EAST, doomed), Err(Refusal::NotServing));
    for access in [Access::Read, Access::RepeatableWrite, Access::SingleWrite(8)] {
        assert_eq!(rig.admit(1, EAST, access), Ok(()));
    }
    rig.probe(2, WEST, Lost);
    assert_eq!(rig.admit(3, EAST, doomed), Ok(()));
}

#[test]
fn failback_requires_continuous_health() {
    let mut rig = Rig::in_west();
    rig.probes(&[(9_000, Electing), (10_000, Serving), (19_000, Serving)]);
    rig.pause_until(21_000);
    assert_eq!(rig.caught_up(19_999, None), WEST);
    assert_eq!(rig.caught_up(20_000, None), EAST);
    assert!(!rig.failover.is_abandoned(EAST) && !rig.failover.is_abandoned(WEST));
}

/// INV-50.
#[test]
fn failback_waits_until_the_last_write_is_replicated() {
    let mut rig = Rig::in_west();
    rig.probe(20_000, EAST, Serving);
    assert_eq!(rig.caught_up(20_000, None), WEST, "writes are not paused");
    assert_eq!(rig.admit(20_000, WEST, Access::RepeatableWrite), Ok(()));
    rig.pause_until(22_000);
    assert_eq!(rig.admit(20_001, WEST, Access::RepeatableWrite), Err(Refusal::Paused));
    assert_eq!(rig.admit(20_001, WEST, Access::Read), Ok(()));
    assert_eq!(rig.caught_up(20_002, None), WEST, "a write is in flight");
    rig.failover.end_write(WEST, rig.at(20_003));
    assert_eq!(rig.caught_up(20_004, None), WEST, "the status predates the write");
    assert_eq!(rig.caught_up(22_000, Some(20_003)), WEST, "the pause has expired");
    rig.pause_until(24_000);
    assert_eq!(rig.caught_up(22_001, Some(20_003)), EAST);
    assert_eq!(rig.admit(22_002, WEST, Access::RepeatableWrite), Err(Refusal::Inactive));
    assert_eq!(rig.admit(22_002, EAST, Access::RepeatableWrite), Ok(()));
}

/// INV-87.
#[test]
fn a_table_that_replaces_a_lost_one_is_never_read() {
    let probe = |rig: &mut Rig, ms, region: usize, history: &str, peer: Option<&str>| {
        let mut report = Report::of(Serving, &[]);
        let lineage = Lineage {
            region: ["east", "west"][region].into(),
            history: history.into(),
            members: peer.iter().map(|peer| peer.to_string()).collect(),
            known: peer.iter().map(|peer| peer.to_string()).collect(),
        };
        report.tables.insert("t".into(), Some(Complete));
        report.lineages.insert("t".into(), lineage);
        let started = rig.at(ms);
        rig.apply(ms, region, Event::Probed { started, report });
        rig.failover.check_copy("t", started)
    };
    // Created again, and rolled back to a time before the link.
    for history in ["new", "old"] {
        let mut rig = Rig::new();
        assert_eq!(probe(&mut rig, 0, EAST, history, None), Err(Refusal::Leaving));
        assert_eq!(probe(&mut rig, 10, WEST, "old", Some("east")), Err(Refusal::Leaving));
        assert_eq!(probe(&mut rig, 20, EAST, history, None), Ok(()));
        assert_eq!(rig.failover.active(), WEST);
    }
    let mut rig = Rig::new();
    probe(&mut rig, 0, EAST, "one", None).unwrap_err();
    assert_eq!(probe(&mut rig, 10, WEST, "other", None), Ok(()), "unrelated tables");
}

/// A serving region with a complete copy, whose peer lacks its writes of the last `peer_lag_ms`.
fn current(region: usize, peer_lag_ms: u64) -> Freshness {
    let names = ["east", "west"];
    Freshness {
        region: names[region].into(),
        lags_ms: [(names[1 - region].into(), peer_lag_ms)].into(),
        max_rpo_ms: 30_000,
        ..Freshness::default()
    }
}

impl Rig {
    fn probe_freshness(&mut self, ms: u64, region: usize, freshness: Freshness) -> usize {
        let report = Report {
            tables: [("t".into(), Some(Complete))].into(),
            freshness: [("t".into(), freshness)].into(),
            ..Report::of(Serving, &[])
        };
        self.report(ms, region, report)
    }
}

#[test]
fn a_new_client_starts_in_the_more_current_region() {
    let chosen = |east: Freshness, west: Freshness| {
        let mut rig = Rig::new();
        rig.probe_freshness(0, EAST, east);
        rig.probe_freshness(1, WEST, west)
    };
    let recovering = Freshness {
        is_recovering: true,
        ..current(EAST, 0)
    };
    let behind = Freshness {
        behind: vec!["west".into()],
        ..current(EAST, 0)
    };
    let promoted = Freshness {
        epoch: 2,
        ..current(WEST, 5_000)
    };
    assert_eq!(chosen(current(EAST, 0), current(WEST, 29_000)), EAST);
    assert_eq!(chosen(current(EAST, 0), current(WEST, 31_000)), WEST);
    assert_eq!(chosen(current(EAST, 31_000), current(WEST, 31_000)), EAST, "no link");
    assert_eq!(chosen(current(EAST, 0), promoted), WEST, "east was replaced");
    assert_eq!(chosen(behind.clone(), current(WEST, 5_000)), WEST);
    assert_eq!(chosen(behind, current(WEST, 0)), EAST, "west has written nothing");
    let cut_off = Freshness {
        unheard: vec!["west".into()],
        ..current(EAST, 0)
    };
    assert_eq!(chosen(cut_off.clone(), current(WEST, 12_000)), WEST);
    assert_eq!(chosen(cut_off, current(WEST, 50)), EAST, "west still ships");
    let with_late_writes = Freshness {
        lags_ms: [("west".into(), 60_000)].into(),
        ..recovering.clone()
    };
    assert_eq!(chosen(recovering, current(WEST, 5_000)), WEST);
    assert_eq!(chosen(with_late_writes, current(WEST, 5_000)), WEST);
}

#[test]
fn a_stale_region_is_used_once_the_other_has_failed_two_probes() {
    let mut rig = Rig::new();
    let recovering = Freshness {
        is_recovering: true,
        ..current(EAST, 0)
    };
    rig.probe_freshness(0, EAST, recovering);
    rig.probe(1, WEST, Lost);
    assert_eq!(rig.check_copy(1), Err(Refusal::Leaving));
    assert_eq!(rig.failover.stale_table_in_use(rig.at(1)), None);
    rig.probe(300, WEST, Lost);
    assert_eq!(rig.check_copy(300), Ok(()));
    assert_eq!(rig.failover.stale_table_in_use(rig.at(300)), Some("t"));
    assert_eq!(rig.probe_freshness(400, WEST, current(WEST, 5_000)), WEST);
}

#[test]
fn a_client_does_not_leave_its_own_writes_behind() {
    let mut rig = Rig::new();
    rig.probe_freshness(0, EAST, current(EAST, 29_000));
    assert_eq!(rig.admit(1, EAST, Access::RepeatableWrite), Ok(()));
    assert_eq!(rig.probe_freshness(2, WEST, current(WEST, 31_000)), EAST);
    assert_eq!(rig.probe_freshness(3, EAST, current(EAST, 50)), WEST);
}
