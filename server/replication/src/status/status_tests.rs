//! Tests of the status merge: a missing report never makes a link look healthier than it is.

use super::*;
use crate::status::lag::earliest_ms;
use tidemark_base::Hlc;
use tidemark_catalog::RolledBack;

const NOW: Now = Now {
    ms: 1_000_000,
    monotonic: Duration::from_secs(100),
    requested_at: Duration::from_secs(100),
};

fn link() -> LinkInputs {
    LinkInputs {
        table: "t".into(),
        peer: "west".into(),
        state: LinkState::Enabled,
        linked_at_ms: 400_000,
        tablets: vec![TabletId(2), TabletId(3)],
    }
}

fn stream(tablet: u64, term: u64, state: StreamState, lag_ms: u64) -> StreamStatus {
    StreamStatus {
        table: "t".into(),
        peer: "west".into(),
        tablet,
        term,
        state: state.into(),
        lag_ms,
        lag_exact: true,
        backlog_records: 1,
        backlog_bytes: 10,
        acknowledged_through_micros: 5,
        ..StreamStatus::default()
    }
}

fn node(streams: Vec<StreamStatus>) -> NodeReport {
    NodeReport {
        streams,
        ..NodeReport::default()
    }
}

fn merged(links: &[LinkInputs], reports: &[NodeReport], known: &mut LagCache, now: Now) -> LinkStatus {
    merge(links, None, reports, known, now, true).remove(0)
}

/// The status of a link that streams and has no lag.
pub(super) fn healthy_link() -> LinkStatus {
    let streams = [2, 3].map(|tablet| stream(tablet, 1, StreamState::Streaming, 0));
    let mut link = merged(&[link()], &[node(streams.into())], &mut LagCache::default(), NOW);
    (link.rpo_exact, link.complete_through_micros) = (true, 5);
    link
}

#[test]
fn a_link_shows_its_worst_stream_and_a_stream_its_latest_term() {
    let reports = [
        node(vec![
            stream(2, 1, StreamState::Blocked, 99_000),
            stream(3, 4, StreamState::Streaming, 7),
        ]),
        node(vec![stream(2, 2, StreamState::Lagging, 20_000)]),
    ];
    let merged = merged(&[link()], &reports, &mut LagCache::default(), NOW);
    assert_eq!((merged.state(), merged.lag_ms), (StreamState::Lagging, 20_000));
    assert!(merged.lag_exact);
    assert_eq!((merged.backlog_records, merged.streams.len()), (2, 2));
}

#[test]
fn an_unknown_state_is_blocked() {
    let unknown = StreamStatus {
        state: 99,
        ..stream(2, 1, StreamState::Streaming, 0)
    };
    let reports = [node(vec![unknown, stream(3, 1, StreamState::Streaming, 0)])];
    let merged = merged(&[link()], &reports, &mut LagCache::default(), NOW);
    assert_eq!(merged.state(), StreamState::Blocked);
}

/// Concurrent elections can produce two leaders in one term, and the deposed one may still report.
#[test]
fn the_greater_node_id_wins_within_a_term() {
    let mut reports = [30_000, 7].map(|lag_ms| {
        node(vec![
            stream(2, 5, StreamState::Streaming, lag_ms),
            stream(3, 5, StreamState::Streaming, 0),
        ])
    });
    reports[0].node = 2;
    reports[1].node = 3;
    for _ in 0..2 {
        reports.reverse();
        let merged = merged(&[link()], &reports, &mut LagCache::default(), NOW);
        assert_eq!(merged.lag_ms, 7);
    }
}

#[test]
fn an_unreported_tablet_has_an_upper_bound() {
    let mut known = LagCache::default();
    let all = [node(vec![
        stream(2, 1, StreamState::Streaming, 0),
        stream(3, 1, StreamState::Streaming, 50),
    ])];
    let one = [node(vec![stream(2, 1, StreamState::Streaming, 0)])];
    let never = merged(&[link()], &one, &mut known, NOW);
    assert_eq!((never.state(), never.lag_ms), (StreamState::Connecting, 600_000));
    assert!(!never.lag_exact && never.cause.contains("leads"));
    assert!(merged(&[link()], &all, &mut known, NOW).lag_exact);
    let later = Now {
        ms: NOW.ms + 30_000,
        monotonic: NOW.monotonic + Duration::from_secs(30),
        ..NOW
    };
    assert_eq!(merged(&[link()], &one, &mut known, later).lag_ms, 30_050);
}

#[test]
fn an_unreported_tablet_is_blocked_once_an_election_would_have_ended() {
    let mut known = LagCache::default();
    let mut state_at = |seconds: u64, tablets: &[u64]| {
        let streams = tablets.iter().map(|id| stream(*id, 1, StreamState::Streaming, 0));
        let now = Now {
            monotonic: NOW.monotonic + Duration::from_secs(seconds),
            ..NOW
        };
        merged(&[link()], &[node(streams.collect())], &mut known, now).state()
    };
    assert_eq!(state_at(0, &[2]), StreamState::Connecting);
    assert_eq!(state_at(9, &[2]), StreamState::Connecting);
    assert_eq!(state_at(10, &[2]), StreamState::Blocked);
    assert_eq!(state_at(11, &[2, 3]), StreamState::Streaming);
    assert_eq!(state_at(12, &[2]), StreamState::Connecting);
}

#[test]
fn only_active_links_can_miss_a_stream() {
    let one = [node(vec![stream(2, 1, StreamState::Streaming, 0)])];
    let other = [node(vec![stream(3, 1, StreamState::Blocked, 0)])];
    let missed = |links: &[LinkInputs], table, reports: &[NodeReport]| any_stream_missing(links, table, reports);
    assert!(missed(&[link()], None, &one) && missed(&[link()], Some("t"), &other));
    assert!(!missed(&[link()], None, &[one, other].concat()));
    assert!(!missed(&[link()], Some("u"), &[]), "another table was requested");
    let paused = LinkInputs {
        state: LinkState::Paused,
        ..link()
    };
    let preparing = LinkInputs {
        state: LinkState::Preparing,
        ..link()
    };
    assert!(!missed(&[paused, preparing], None, &[]));
}

/// INV-43: in simulation seed 239116888862, a write arrived while a status request waited for a dead node.
#[test]
fn a_report_is_dated_at_its_request() {
    let mut known = LagCache::default();
    let all = [node(vec![
        stream(2, 1, StreamState::Streaming, 0),
        stream(3, 1, StreamState::Streaming, 0),
    ])];
    let waited = Now {
        requested_at: NOW.monotonic - Duration::from_secs(1),
        ..NOW
    };
    merged(&[link()], &all, &mut known, waited);
    let later = Now {
        ms: NOW.ms + 2_000,
        monotonic: NOW.monotonic + Duration::from_secs(2),
        ..NOW
    };
    assert_eq!(merged(&[link()], &[], &mut known, later).lag_ms, 3_000);
}

/// INV-43: the last exact lag can tighten a stream's upper bound.
#[test]
fn a_stream_that_does_not_know_its_lag_is_shown_with_the_least_bound() {
    let unknown = |lag_ms: u64| StreamStatus {
        lag_exact: false,
        ..stream(2, 2, StreamState::Streaming, lag_ms)
    };
    let with = |first: StreamStatus| [node(vec![first, stream(3, 1, StreamState::Streaming, 0)])];
    let mut known = LagCache::default();
    let never = merged(&[link()], &with(unknown(600_000)), &mut known, NOW);
    assert_eq!((never.lag_ms, never.lag_exact), (600_000, false));
    merged(
        &[link()],
        &with(stream(2, 1, StreamState::Streaming, 40)),
        &mut known,
        NOW,
    );
    let later = Now {
        ms: NOW.ms + 2_000,
        monotonic: NOW.monotonic + Duration::from_secs(2),
        ..NOW
    };
    let again = merged(&[link()], &with(unknown(602_000)), &mut known, later);
    assert_eq!((again.lag_ms, again.lag_exact), (2_040, false));
    // A bound is not cached, or it would later be treated as exact.
    let third = merged(&[link()], &with(unknown(602_000)), &mut known, later);
    assert_eq!(third.lag_ms, 2_040);
    assert!(!third.streams[0].lag_exact && third.streams[1].lag_exact);
}

#[test]
fn preparing_and_paused_links_are_reported() {
    let reports = [node(vec![
        stream(2, 1, StreamState::Streaming, 0),
        stream(3, 1, StreamState::Streaming, 0),
    ])];
    let mut preparing = link();
    preparing.state = LinkState::Preparing;
    let merged_link = merged(&[preparing], &reports, &mut LagCache::default(), NOW);
    assert_eq!(merged_link.state(), StreamState::Blocked);
    assert!(merged_link.action.contains("replication disable t --peer west"));
    let mut paused = link();
    paused.state = LinkState::Paused;
    let merged_link = merged(&[paused], &reports, &mut LagCache::default(), NOW);
    assert_eq!(merged_link.state(), StreamState::Paused);
}

fn watermark(ms: u64) -> Watermark {
    watermark::of_message(ms, ms, 0, ms, ms)
}

fn rpo_report(tablet: u64, start: &str, end: Option<&str>, rpo_ms: u64) -> RpoReport {
    RpoReport {
        table: "t".into(),
        peer: "west".into(),
        tablet,
        start: start.to_owned().into(),
        end: end.map(|end| end.to_owned().into()),
        rpo_ms,
        rpo_exact: true,
        applied: Watermark::default(),
        complete: Watermark::default(),
    }
}

#[test]
fn rpo_is_that_of_the_worst_stream_and_unknown_with_a_gap() {
    let of = |streams: Vec<RpoReport>| rpo(streams.iter()).map(|lag| lag.ms);
    let (left, right) = (rpo_report(7, "", Some("m"), 500), rpo_report(8, "m", None, 90));
    assert_eq!(of(vec![left.clone(), right.clone()]), Some(500));
    assert_eq!(
        of(vec![right.clone(), left.clone(), rpo_report(7, "", Some("m"), 100)]),
        Some(100)
    );
    assert_eq!(of(vec![left.clone()]), None);
    assert_eq!(of(vec![right.clone()]), None);
    assert_eq!(of(vec![]), None);
    let bound = RpoReport {
        rpo_exact: false,
        ..right.clone()
    };
    let whole = |left: &RpoReport, right: &RpoReport| rpo([left, right].into_iter()).unwrap();
    assert!(whole(&left, &right).exact);
    assert!(!whole(&left, &bound).exact, "the peer reported only a bound");
    let report = NodeReport {
        rpo: vec![left],
        ..NodeReport::default()
    };
    let merged = merged(&[link()], &[report], &mut LagCache::default(), NOW);
    assert_eq!((merged.rpo_ms, merged.rpo_exact), (600_000, false));
}

/// INV-59.
#[test]
fn a_tablet_that_has_split_holds_the_rpo_until_all_its_rows_are_reported() {
    let of = |rpo: &[RpoReport]| {
        // Each stream may go to another node.
        let one = |stream: &RpoReport| NodeReport {
            rpo: vec![stream.clone()],
            ..NodeReport::default()
        };
        let reports: Vec<NodeReport> = rpo.iter().map(one).collect();
        merged(&[link()], &reports, &mut LagCache::default(), NOW).rpo_ms
    };
    let streams = [
        rpo_report(7, "", None, 9_000),
        rpo_report(8, "", Some("m"), 5_000),
        rpo_report(10, "", Some("c"), 10),
        rpo_report(9, "m", None, 20),
        rpo_report(11, "c", Some("m"), 30),
    ];
    assert_eq!([3, 4, 5].map(|count| of(&streams[..count])), [9_000, 5_000, 30]);
}

#[test]
fn watermarks_are_the_least_over_all_tablets_and_unknown_without_one() {
    let incoming = |tablet, covered, complete_ms: u64| IncomingReport {
        table: "t".into(),
        peer: "west".into(),
        tablet,
        term: 1,
        covered,
        applied_hlc: (complete_ms + 5) << 16,
        complete_hlc: complete_ms << 16,
        rows_quarantined: 1,
        rows_applied: 10,
    };
    let with = |incoming: Vec<IncomingReport>| {
        let report = NodeReport {
            incoming,
            ..NodeReport::default()
        };
        merged(&[link()], &[report], &mut LagCache::default(), NOW)
    };
    let both = with(vec![incoming(2, true, 70_000), incoming(3, true, 60_000)]);
    assert_eq!(
        (both.applied_through_micros, both.complete_through_micros),
        (49_755_000, 49_750_000)
    );
    assert_eq!((both.rows_quarantined, both.rows_applied), (2, 20));
    assert_eq!(with(vec![incoming(2, true, 70_000)]).complete_through_micros, 0);
    assert_eq!(
        with(vec![incoming(2, true, 70_000), incoming(3, false, 0)]).complete_through_micros,
        0
    );
}

/// INV-43: the peer's HLC may be ahead of its clock.
#[test]
fn a_watermark_is_never_later_than_the_peers_clock_was() {
    let stream = |tablet, start, end, applied_ms| RpoReport {
        applied: watermark(applied_ms),
        ..rpo_report(tablet, start, end, 0)
    };
    let hlc = 108_000 << 16;
    let ms = |streams: &[RpoReport]| watermark_micros(Hlc(hlc), streams.iter(), |stream| stream.applied) as u64 / 1_000;
    let streams = [
        stream(7, "", Some("m"), 100_000),
        stream(7, "", Some("m"), 99_000),
        stream(8, "m", None, 100_200),
    ];
    assert_eq!(ms(&streams), 100_000);
    assert_eq!(ms(&streams[..2]), earliest_ms(Hlc(hlc)), "a stream is missing");
    assert_eq!(ms(&[]), earliest_ms(Hlc(hlc)), "after a restart");
}

#[test]
fn an_unconfirmed_stream_or_a_quarantine_is_not_hidden_by_other_streams() {
    let quarantined = StreamStatus {
        peer_rows_quarantined: 3,
        ..stream(2, 1, StreamState::Lagging, 20_000)
    };
    let reports = [node(vec![quarantined, stream(3, 1, StreamState::Connecting, 0)])];
    let merged = merged(&[link()], &reports, &mut LagCache::default(), NOW);
    assert_eq!(
        (merged.state(), merged.peer_rows_quarantined),
        (StreamState::Connecting, 3)
    );
}

/// INV-43: the last exact lag did not include the writes that the peer had acknowledged.
#[test]
fn the_last_exact_lag_is_no_bound_once_the_peer_may_have_lost_the_table() {
    let mut known = LagCache::default();
    let with = |first: StreamStatus| [node(vec![first, stream(3, 1, StreamState::Streaming, 0)])];
    let mut lag = |reports: &[NodeReport]| {
        let status = merged(&[link()], reports, &mut known, NOW);
        (status.lag_ms, status.lag_exact)
    };
    assert_eq!(lag(&with(stream(2, 1, StreamState::Streaming, 0))), (0, true));
    let lost = StreamStatus {
        lag_exact: false,
        acked_in_doubt: true,
        ..stream(2, 1, StreamState::Blocked, 600_000)
    };
    assert_eq!(lag(&with(lost)), (600_000, false));
    assert_eq!(lag(&[]), (600_000, false), "nor after the leader has failed");
}

/// INV-43.
#[test]
fn after_a_rollback_lag_and_rpo_are_bounds_of_at_least_the_links_age() {
    let mut known = LagCache::default();
    let healthy = [NodeReport {
        rpo: vec![rpo_report(7, "", None, 90)],
        ..node([2, 3].map(|tablet| stream(tablet, 1, StreamState::Streaming, 0)).into())
    }];
    let before = merged(&[link()], &healthy, &mut known, NOW);
    assert!(before.lag_exact && before.rpo_exact);
    let links = [LinkInputs {
        state: LinkState::RolledBack(RolledBack::Peer),
        ..link()
    }];
    for reports in [&[], &healthy[..]] {
        let after = merged(&links, reports, &mut known, NOW);
        assert_eq!((after.lag_ms, after.lag_exact), (600_000, false));
        assert_eq!((after.rpo_ms, after.rpo_exact), (600_000, false));
        assert!(after.streams.iter().all(|one| one.lag_ms == 600_000 && !one.lag_exact));
    }
}
