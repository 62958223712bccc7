//! The stream's decisions, with lists of events.

use super::*;
use crate::protocol::{RegionIdentity, ShipCodec};
use bytes::Bytes;
use tidemark_base::{ErrorKind, Reason, RegionId, RowRange, TableId, TabletId};

const NOW_MS: u64 = 1_700_000_000_000;

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

fn hlc(ms: u64) -> u64 {
    ms << 16
}

fn core(acked: Option<u64>) -> StreamCore {
    let settings = ReplicationSettings {
        ship_window: 2,
        ship_linger_ms: 0,
        ..ReplicationSettings::default()
    };
    let start = StreamStart {
        acked_seq: acked,
        linked_at_ms: NOW_MS - 600_000,
        ..StreamStart::default()
    };
    began(settings, start)
}

fn began(settings: ReplicationSettings, start: StreamStart) -> StreamCore {
    let mut core = StreamCore::new(Arc::new(settings), start, Duration::ZERO);
    core.set_schema_known(true);
    // The stream looks once before there is anything.
    feed(&mut core, start.acked_seq.unwrap_or(0), 0, Duration::ZERO);
    core
}

fn lag(core: &StreamCore, now_ms: u64, now: Duration) -> (u64, bool) {
    let lag = core.lag(now_ms, now);
    (lag.ms, lag.known)
}

fn held(rows: u64, complete_ms: u64) -> PeerQuarantine {
    PeerQuarantine {
        rows,
        complete_hlc: hlc(complete_ms),
    }
}

fn feed(core: &mut StreamCore, last_seq: u64, last_rows_seq: u64, now: Duration) {
    let end = FeedEnd {
        last_seq,
        last_rows_seq,
        persisted_seq: None,
    };
    core.feed_at(end, now);
}

fn message(first_seq: u64, last_seq: u64, rows: u64, now: Duration) -> Message {
    Message {
        ship: Ship {
            from: RegionIdentity {
                name: "east".into(),
                region: RegionId(1),
            },
            table: "t".into(),
            from_table: TableId(1),
            to_table: TableId(2),
            tablet: TabletId(2),
            range: RowRange::all(),
            first_seq,
            last_seq,
            codec: ShipCodec::None,
            records: Bytes::new(),
            records_bytes: 0,
            lag_ms: 0,
            lag_exact: true,
            lag_at_ms: 0,
        },
        rows,
        oldest_rows_hlc: (rows > 0).then_some(hlc(NOW_MS)),
        closed_hlc: hlc(NOW_MS),
        read_at: now,
        seen_at: now,
        memory: None,
    }
}

fn read(core: &mut StreamCore, last_seq: u64, rows: u64, now: Duration) -> Ship {
    let from_seq = loop {
        match core.next(now) {
            Step::Ack(seq, _) => core.ack_done(Some(seq), now),
            Step::Read { from_seq, .. } => break from_seq,
            step => panic!("a read was due, not {step:?}"),
        }
    };
    core.read_done(message(from_seq, last_seq, rows, now), true, NOW_MS, now)
}

fn waits(core: &mut StreamCore, now: Duration) -> bool {
    matches!(core.next(now), Step::Wait(_))
}

fn applied(seq: u64) -> Shipped {
    Shipped {
        applied_seq: seq,
        ..Shipped::default()
    }
}

fn unreachable() -> Cause {
    Cause::PeerUnreachable("down".into())
}

#[test]
fn a_fresh_stream_covers_from_the_first_sequence() {
    let mut core = core(None);
    assert!(waits(&mut core, secs(0)));
    feed(&mut core, 40, 40, secs(0));
    assert!(matches!(
        core.next(secs(0)),
        Step::Read {
            from_seq: 1,
            fresh: true,
            ..
        }
    ));
}

#[test]
fn it_ships_acknowledges_and_writes_the_position_down() {
    let mut core = core(Some(10));
    feed(&mut core, 14, 14, secs(1));
    assert_eq!(read(&mut core, 12, 2, secs(1)).first_seq, 11);
    assert_eq!(read(&mut core, 14, 1, secs(1)).first_seq, 13);
    assert!(waits(&mut core, secs(1)), "the window is full");
    assert_eq!(core.sent_ok(13, &applied(10), secs(1)).rows, 0);
    assert_eq!(core.sent_ok(11, &applied(14), secs(1)).rows, 3);
    assert!(matches!(core.next(secs(2)), Step::Ack(14, _)));
    assert!(waits(&mut core, secs(9)), "one position at a time");
    core.ack_done(Some(14), secs(9));
    assert!(waits(&mut core, secs(99)));
    assert_eq!((core.oldest(), lag(&core, NOW_MS + 5_000, secs(9))), (None, (0, true)));
}

#[test]
fn an_idle_stream_has_no_lag_though_close_markers_are_under_way() {
    let mut core = core(Some(10));
    feed(&mut core, 12, 9, secs(1));
    assert_eq!(lag(&core, NOW_MS, secs(1)), (0, true));
    read(&mut core, 12, 0, secs(1));
    assert_eq!(lag(&core, NOW_MS + 60_000, secs(61)), (0, true));
}

#[test]
fn the_lag_of_a_stuck_stream_grows_and_no_clock_makes_it_small() {
    let mut core = core(Some(0));
    feed(&mut core, 1, 1, secs(1));
    let ship = read(&mut core, 1, 1, secs(1));
    assert_eq!(ship.lag_ms, 0);
    for failure in 0..5 {
        core.sent_failed(1, unreachable(), secs(2 + failure));
        assert_eq!(lag(&core, NOW_MS + 30_000, secs(31)), (30_000, true));
        match core.next(secs(2 + failure)) {
            Step::Send(_) => {}
            Step::Read { from_seq: 1, .. } => {
                let now = secs(2 + failure);
                core.read_done(message(1, 1, 1, now), true, NOW_MS, now);
            }
            step => panic!("{step:?}"),
        }
    }
    let clock_set_back = NOW_MS - 3_600_000;
    assert_eq!(lag(&core, clock_set_back, secs(31)), (30_000, true));
    assert!(core.cause().is_some_and(|cause| cause.blocks()));
    core.sent_ok(1, &applied(1), secs(40));
    assert_eq!((lag(&core, NOW_MS + 99_000, secs(99)), core.cause()), ((0, true), None));
}

#[test]
fn a_paused_stream_ships_nothing_and_looks_how_old_its_oldest_write_is() {
    let mut core = core(Some(0));
    core.set_paused(true);
    feed(&mut core, 9, 8, secs(1));
    assert_eq!(
        lag(&core, NOW_MS, secs(4)),
        (3_000, true),
        "rows came into sight three seconds ago"
    );
    assert!(matches!(core.next(secs(4)), Step::Peek { from_seq: 1 }));
    core.peeked(None, 5, secs(4));
    assert!(waits(&mut core, secs(4)), "not without rest");
    assert!(matches!(core.next(secs(5)), Step::Peek { from_seq: 6 }));
    core.peeked(Some((7, hlc(NOW_MS - 7_000))), 7, secs(5));
    assert_eq!(lag(&core, NOW_MS, secs(5)), (7_000, true));
    assert!(waits(&mut core, secs(50)));
    core.set_paused(false);
    assert!(matches!(core.next(secs(50)), Step::Read { from_seq: 1, .. }));
}

#[test]
fn a_paused_stream_retries_nothing_until_it_is_resumed() {
    let mut core = core(Some(0));
    feed(&mut core, 9, 9, secs(0));
    read(&mut core, 4, 1, secs(0));
    core.set_paused(true);
    core.sent_failed(1, unreachable(), secs(1));
    for at in [1, 2, 60, 3_600] {
        let next = core.next(secs(at));
        assert!(!matches!(next, Step::Send(_)), "sent again while paused: {next:?}");
        if matches!(next, Step::Peek { .. }) {
            core.peeked(None, 9, secs(at));
        }
    }
    core.set_paused(false);
    assert!(matches!(core.next(secs(3_600)), Step::Read { from_seq: 1, .. }));
}

/// What a stream holds that sends nothing is memory that the streams of other tables need to read at all.
#[test]
fn a_stream_that_may_not_ship_holds_nothing_once_it_has_heard_of_all() {
    let two_under_way = || {
        let mut core = core(Some(0));
        feed(&mut core, 9, 9, secs(0));
        read(&mut core, 4, 1, secs(0));
        read(&mut core, 8, 1, secs(0));
        core
    };
    let held = |core: &StreamCore| [1, 5].map(|seq| core.window().message(seq).is_some());
    // Paused while they were under way; and only then is nothing left to wait for.
    let mut core = two_under_way();
    core.set_paused(true);
    core.sent_failed(1, unreachable(), secs(1));
    assert!(waits(&mut core, secs(1)) && held(&core) == [true, true]);
    core.sent_failed(5, unreachable(), secs(1));
    assert!(waits(&mut core, secs(1)) && held(&core) == [false, false]);
    assert_eq!(
        lag(&core, NOW_MS + 7_000, secs(7)),
        (7_000, true),
        "it is still missing"
    );
    // Paused between two tries.
    let mut core = two_under_way();
    core.sent_failed(1, unreachable(), secs(9));
    core.sent_ok(5, &applied(0), secs(1));
    core.set_paused(true);
    assert!(waits(&mut core, secs(1)) && held(&core) == [false, false]);
    core.set_paused(false);
    assert_eq!(read(&mut core, 9, 2, secs(2)).first_seq, 1);
    // Stopped for good.
    let mut core = two_under_way();
    core.sent_ok(1, &applied(900), secs(1));
    core.sent_failed(5, unreachable(), secs(1));
    assert!(waits(&mut core, secs(1)) && held(&core) == [false, false]);
}

/// INV-44: a read may wait for memory for as long as it likes; meanwhile another part can have become the next one.
#[test]
fn a_run_is_shipped_under_the_number_that_it_was_read_from_or_not_at_all() {
    let reading_from_101 = || {
        let mut core = core(Some(50));
        feed(&mut core, 150, 150, secs(0));
        read(&mut core, 100, 1, secs(0));
        assert!(matches!(core.next(secs(0)), Step::Read { from_seq: 101, .. }));
        core
    };
    let mut core = reading_from_101();
    assert_eq!(core.read_back(), Some(101));
    // The window is given up and begins again.
    let mut core = reading_from_101();
    for at in 1..=3 {
        core.sent_failed(51, unreachable(), secs(at));
        let again = matches!(core.next(secs(at)), Step::Send(ship) if ship.first_seq == 51);
        assert_eq!(again, at < 3);
    }
    assert_eq!(core.read_back(), None);
    assert!(matches!(core.next(secs(3)), Step::Read { from_seq: 51, .. }));
    assert_eq!(core.read_back(), Some(51));
    // The peer has more than this stream knew. That the feed was cut there meanwhile is no loss either.
    let mut core = reading_from_101();
    core.sent_ok(51, &applied(120), secs(0));
    assert_eq!(core.read_back(), None);
    assert!(matches!(core.next(secs(0)), Step::Read { from_seq: 121, .. }));
    // An operator has stopped it.
    let mut core = reading_from_101();
    core.set_paused(true);
    assert_eq!(core.read_back(), None);
    core.set_paused(false);
    assert!(matches!(core.next(secs(0)), Step::Read { from_seq: 101, .. }));
}

/// The bytes that the stream would read next; the read finds one record of that size.
fn next_run(core: &mut StreamCore, seq: u64, now: Duration) -> usize {
    let Step::Read { bytes_max, .. } = core.next(now) else {
        panic!("a read was due");
    };
    assert_eq!(core.read_back(), Some(seq));
    core.read_done(message(seq, seq, 1, now), true, NOW_MS, now);
    bytes_max
}

/// Many streams that share a slow link must not be late together for ever.
#[test]
fn runs_shrink_until_they_come_through_and_grow_while_answers_come_soon() {
    const FULL: usize = 1 << 20;
    let settings = ReplicationSettings {
        ack_interval_ms: 60_000,
        ..ReplicationSettings::default()
    };
    let mut core = began(settings, StreamStart::default());
    feed(&mut core, 99, 99, secs(0));
    assert_eq!(next_run(&mut core, 1, secs(0)), FULL);
    let mut large = message(1, 1, 1, secs(0)).ship;
    large.records_bytes = 16 << 20;
    let small = message(1, 1, 1, secs(0)).ship;
    // One record cannot shrink, so it gets more time.
    for (failure, limit) in [(1, 15), (2, 30), (3, 60)] {
        assert_eq!(core.answer_limit(&large), secs(limit));
        assert_eq!(core.answer_limit(&small), secs(15));
        core.sent_failed(1, unreachable(), secs(failure));
        assert!(failure == 3 || matches!(core.next(secs(failure)), Step::Send(_)));
    }
    assert_eq!(core.answer_limit(&large), secs(120));
    assert_eq!(next_run(&mut core, 1, secs(10)), FULL / 8);
    core.sent_ok(1, &applied(1), secs(20));
    assert_eq!(next_run(&mut core, 2, secs(20)), FULL / 8, "it took most of the time");
    assert!(waits(&mut core, secs(20)), "one at a time");
    for (seq, bytes) in [(3, FULL / 4), (4, FULL / 2), (5, FULL), (6, FULL)] {
        core.sent_ok(seq - 1, &applied(seq - 1), secs(21));
        assert_eq!(next_run(&mut core, seq, secs(21)), bytes);
    }
    assert_eq!(next_run(&mut core, 7, secs(21)), FULL, "and now two");
    assert!(waits(&mut core, secs(21)));
    for failure in 0..40 {
        core.sent_failed(6, unreachable(), secs(30));
        core.sent_failed(7, unreachable(), secs(30));
        match core.next(secs(30)) {
            Step::Send(_) => {}
            Step::Read { .. } => _ = core.read_done(message(6, 6, 1, secs(30)), true, NOW_MS, secs(30)),
            step => panic!("failure {failure}: {step:?}"),
        }
    }
    core.sent_ok(6, &applied(6), secs(40));
    assert_eq!(next_run(&mut core, 7, secs(40)), 4 << 10, "never less");
}

/// A link that is being made is asked several times a second: small runs would be all that it gets over a link that others fill.
#[test]
fn rejections_that_have_nothing_to_do_with_size_do_not_shrink_the_runs() {
    let mut core = core(Some(0));
    feed(&mut core, 9, 9, secs(0));
    let full = next_run(&mut core, 1, secs(0));
    for at in 1..=3 {
        core.sent_failed(1, Cause::LinkPreparing("m".into()), secs(at));
        assert!(at == 3 || matches!(core.next(secs(at)), Step::Send(_)));
    }
    assert_eq!(next_run(&mut core, 1, secs(3)), full);
}

/// INV-43: what is written while a message is under way is missing as well, so the peer must be able to tell for how long that was.
#[test]
fn a_message_says_when_its_lag_was_stated_by_the_clock_of_the_peer() {
    let mut core = core(Some(0));
    feed(&mut core, 9, 9, secs(0));
    let first = read(&mut core, 1, 1, secs(1));
    assert_eq!((first.lag_at_ms, first.lag_exact), (0, false), "nothing was heard yet");
    let answer = Shipped {
        answered_at_ms: 5_000,
        ..applied(1)
    };
    core.sent_ok(1, &answer, secs(2));
    let second = read(&mut core, 2, 1, secs(5));
    assert_eq!((second.lag_at_ms, second.lag_exact), (8_000, true));
}

#[test]
fn messages_that_fail_together_are_one_failure_and_the_window_is_given_up_after_three() {
    let mut core = core(Some(0));
    feed(&mut core, 20, 20, secs(0));
    read(&mut core, 1, 1, secs(0));
    read(&mut core, 2, 1, secs(0));
    core.sent_failed(1, unreachable(), secs(1));
    core.sent_failed(2, unreachable(), secs(1));
    let unavailable = Error::unavailable(Reason::PeerUnreachable, "m", Duration::ZERO);
    assert_eq!(
        core.judge(&unavailable).1,
        Duration::from_millis(200),
        "the second failure"
    );
    for at in 1..=2 {
        assert!(matches!(core.next(secs(at)), Step::Send(ship) if ship.first_seq == 1));
        assert!(!matches!(core.next(secs(at)), Step::Send(_)), "one at a time");
        core.sent_failed(1, unreachable(), secs(at + 1));
    }
    assert!(
        core.window().message(1).is_none(),
        "nothing is held for a peer that is away"
    );
    assert_eq!(read(&mut core, 1, 1, secs(9)).first_seq, 1);
    core.sent_ok(1, &applied(1), secs(9));
    assert_eq!(read(&mut core, 2, 1, secs(9)).first_seq, 2);
}

#[test]
fn a_peer_that_has_more_than_was_written_stops_the_stream() {
    let mut core = core(Some(5));
    feed(&mut core, 6, 6, secs(0));
    read(&mut core, 6, 1, secs(0));
    assert_eq!(core.sent_ok(6, &applied(900), secs(0)), Advance::default());
    assert!(matches!(
        core.cause(),
        Some(Cause::PeerAhead {
            applied_seq: 900,
            last_seq: 6
        })
    ));
    assert!(core.window().acked_seq() == 5 && waits(&mut core, secs(9)));
    assert!(
        lag(&core, NOW_MS + 1_000, secs(9)) == (601_000, false),
        "what it lacks is not known"
    );
}

/// Reading sees what the engine has committed, before the tablet has published it.
#[test]
fn a_peer_that_took_what_was_read_before_it_was_published_is_not_ahead() {
    let mut core = core(Some(5));
    feed(&mut core, 6, 6, secs(0));
    read(&mut core, 9, 4, secs(0));
    assert_eq!(core.sent_ok(6, &applied(9), secs(0)).rows, 4);
    assert_eq!((core.cause(), core.last_seq()), (None, 9));
}

#[test]
fn a_peer_that_lost_what_it_had_acknowledged_is_shown() {
    let mut core = core(Some(5));
    feed(&mut core, 6, 6, secs(0));
    read(&mut core, 6, 1, secs(0));
    core.sent_ok(6, &applied(0), secs(0));
    assert!(matches!(
        core.cause(),
        Some(Cause::PeerBehind {
            applied_seq: 0,
            acked_seq: 5
        })
    ));
    assert_eq!(lag(&core, NOW_MS, secs(0)), (600_000, false));
}

/// The receiver answers each message when it has applied it; answers may overtake each other.
#[test]
fn an_answer_that_was_overtaken_is_no_loss() {
    let mut core = core(Some(0));
    feed(&mut core, 9, 9, secs(0));
    read(&mut core, 4, 4, secs(0));
    read(&mut core, 9, 5, secs(0));
    core.sent_ok(5, &applied(9), secs(0));
    core.sent_ok(1, &applied(4), secs(0));
    assert_eq!((core.cause(), core.window().acked_seq()), (None, 9));
}

#[test]
fn a_feed_that_lacks_what_the_peer_needs_is_never_shipped_past() {
    let mut core = core(Some(5));
    feed(&mut core, 90, 90, secs(0));
    assert!(matches!(
        core.next(secs(0)),
        Step::Read {
            from_seq: 6,
            fresh: false,
            ..
        }
    ));
    core.feed_trimmed(50);
    assert!(waits(&mut core, secs(0)) || matches!(core.next(secs(9)), Step::Wait(_)));
    assert!(core.cause().is_some_and(|cause| cause.blocks()));
}

#[test]
fn what_waits_in_the_peers_quarantine_is_lag() {
    let mut core = core(Some(0));
    feed(&mut core, 1, 1, secs(0));
    read(&mut core, 1, 1, secs(0));
    let answer = Shipped {
        applied_seq: 1,
        rows_quarantined: 3,
        complete_hlc: hlc(NOW_MS - 4_000),
        ..Shipped::default()
    };
    core.sent_ok(1, &answer, secs(0));
    assert_eq!(lag(&core, NOW_MS, secs(0)), (4_000, true));
    assert_eq!(core.cause(), Some(Cause::Quarantined(3)));
    feed(&mut core, 2, 1, secs(1));
    read(&mut core, 2, 0, secs(1));
    core.sent_ok(2, &applied(2), secs(1));
    assert_eq!((lag(&core, NOW_MS, secs(1)), core.cause()), ((0, true), None));
}

/// INV-43: the peer cannot say how old what it holds is, while it is complete through nothing.
#[test]
fn a_quarantine_of_unknown_age_makes_the_lag_unknown_and_not_zero() {
    let mut core = core(Some(0));
    feed(&mut core, 1, 1, secs(0));
    read(&mut core, 1, 1, secs(0));
    let answer = Shipped {
        applied_seq: 1,
        rows_quarantined: 3,
        ..Shipped::default()
    };
    core.sent_ok(1, &answer, secs(0));
    assert_eq!(lag(&core, NOW_MS, secs(0)), (600_000, false), "not older than the link");
    assert_eq!(core.acknowledged_hlc(1, hlc(NOW_MS)), 0);
}

/// INV-43: a leader that comes knows from the log what the peer held; until it has heard the peer that is a bound.
#[test]
fn what_a_peer_holds_survives_a_change_of_leaders() {
    let mut old = core(Some(0));
    feed(&mut old, 1, 1, secs(0));
    read(&mut old, 1, 1, secs(0));
    let holds = Shipped {
        applied_seq: 1,
        rows_quarantined: 3,
        complete_hlc: hlc(NOW_MS - 4_000),
        ..Shipped::default()
    };
    old.sent_ok(1, &holds, secs(0));
    let Step::Ack(1, written) = old.next(secs(5)) else {
        panic!("the position is due");
    };
    assert_eq!(written, held(3, NOW_MS - 4_000));
    let start = StreamStart {
        acked_seq: Some(1),
        acked_hlc: hlc(NOW_MS),
        held: written,
        linked_at_ms: NOW_MS - 600_000,
    };
    let mut new = began(ReplicationSettings::default(), start);
    assert_eq!(lag(&new, NOW_MS, secs(0)), (4_000, false));
    assert_eq!(new.cause(), Some(Cause::Quarantined(3)));
    feed(&mut new, 2, 1, secs(1));
    read(&mut new, 2, 0, secs(1));
    new.sent_ok(
        2,
        &Shipped {
            applied_seq: 2,
            ..holds.clone()
        },
        secs(1),
    );
    assert_eq!(lag(&new, NOW_MS, secs(1)), (4_000, true), "now it is heard");
    assert_eq!(new.acknowledged_hlc(2, hlc(NOW_MS)), hlc(NOW_MS - 4_000));
    let nothing = StreamStart {
        held: PeerQuarantine::default(),
        ..start
    };
    let new = began(ReplicationSettings::default(), nothing);
    assert_eq!(
        lag(&new, NOW_MS, secs(0)),
        (0, true),
        "and where nothing was held nothing is"
    );
}

/// INV-43: a leader that comes finds rows that may have waited for hours.
#[test]
fn what_lay_unread_before_a_stream_began_has_no_age_until_it_was_looked_at() {
    let settings = Arc::new(ReplicationSettings::default());
    let start = StreamStart {
        acked_seq: Some(10),
        linked_at_ms: NOW_MS - 600_000,
        ..StreamStart::default()
    };
    let mut core = StreamCore::new(settings, start, secs(0));
    core.set_paused(true);
    assert_eq!(
        lag(&core, NOW_MS, secs(0)),
        (600_000, false),
        "the schema was not seen yet"
    );
    core.set_schema_known(true);
    feed(&mut core, 90, 80, secs(0));
    assert_eq!(lag(&core, NOW_MS, secs(0)), (600_000, false), "not older than the link");
    let acked = StreamStart {
        acked_hlc: hlc(NOW_MS - 800),
        ..start
    };
    let mut bounded = StreamCore::new(Arc::new(ReplicationSettings::default()), acked, secs(0));
    bounded.set_schema_known(true);
    feed(&mut bounded, 90, 80, secs(0));
    assert_eq!(
        lag(&bounded, NOW_MS, secs(0)),
        (800, false),
        "nor than what the peer has"
    );
    assert!(matches!(core.next(secs(0)), Step::Peek { from_seq: 11 }));
    core.peeked(Some((70, hlc(NOW_MS - 9_000))), 70, secs(0));
    assert_eq!(lag(&core, NOW_MS, secs(0)), (9_000, true));
    // A record that cannot be read has no time: it is not older than what was read, or than the link.
    core.peeked(Some((70, 0)), 70, secs(0));
    assert_eq!(lag(&core, NOW_MS, secs(0)), (600_000, true));
}

/// Behind a run that was read and taken lies more of the backlog, about as old: the lag does not fall to zero between two.
#[test]
fn a_backlog_stays_as_old_as_it_is_while_it_is_shipped() {
    let mut core = core(Some(0));
    feed(&mut core, 50, 50, secs(1));
    let mut first = message(1, 5, 5, secs(1));
    first.oldest_rows_hlc = Some(hlc(NOW_MS - 60_000));
    first.closed_hlc = hlc(NOW_MS - 59_000);
    assert!(matches!(core.next(secs(1)), Step::Read { .. }));
    let ship = core.read_done(first, true, NOW_MS, secs(1));
    assert_eq!((ship.lag_ms, lag(&core, NOW_MS, secs(1))), (60_000, (60_000, true)));
    core.sent_ok(1, &applied(5), secs(2));
    assert_eq!(lag(&core, NOW_MS, secs(2)), (59_000, true));
}

/// Answers come in any order; one that speaks of less must not hide what another said.
#[test]
fn an_answer_that_was_overtaken_does_not_empty_the_peers_quarantine() {
    let mut core = core(Some(0));
    feed(&mut core, 9, 9, secs(0));
    read(&mut core, 4, 4, secs(0));
    read(&mut core, 9, 5, secs(0));
    let holds = |applied_seq: u64, rows_quarantined: u64, ms: u64| Shipped {
        applied_seq,
        rows_quarantined,
        complete_hlc: hlc(ms),
        ..Shipped::default()
    };
    // The second message was put aside, in part, before the first was taken everywhere.
    core.sent_ok(5, &holds(0, 2, NOW_MS - 3_000), secs(0));
    core.sent_ok(1, &holds(4, 0, NOW_MS), secs(0));
    assert_eq!(core.window().acked_seq(), 9);
    assert_eq!(lag(&core, NOW_MS, secs(0)), (3_000, true));
    assert!(matches!(core.next(secs(9)), Step::Ack(9, held) if held.rows == 2));
    core.ack_done(Some(9), secs(9));
    // One that speaks of all of it ends it.
    feed(&mut core, 10, 9, secs(9));
    read(&mut core, 10, 0, secs(9));
    core.sent_ok(10, &holds(10, 0, NOW_MS), secs(9));
    assert_eq!(lag(&core, NOW_MS, secs(9)), (0, true));
}

/// What passes within a moment is asked for again soon: a pause of seconds would be lag, and RPO if this region is lost.
#[test]
fn a_change_of_leaders_at_the_peer_never_makes_a_stream_wait_for_long() {
    let mut core = core(Some(0));
    feed(&mut core, 1, 1, secs(0));
    read(&mut core, 1, 1, secs(0));
    let no_leader = Error::unavailable(Reason::NoLeader, "m", Duration::from_millis(100));
    let away = Error::unavailable(Reason::PeerUnreachable, "m", Duration::from_millis(500));
    for failure in 0..20 {
        let (cause, delay) = core.judge(&no_leader);
        assert!(delay <= Duration::from_millis(200), "failure {failure}: {delay:?}");
        core.sent_failed(1, cause, secs(failure));
        match core.next(secs(failure)) {
            Step::Send(_) => {}
            Step::Read { .. } => _ = core.read_done(message(1, 1, 1, secs(0)), true, NOW_MS, secs(0)),
            step => panic!("{step:?}"),
        }
    }
    assert_eq!(
        core.judge(&away).1,
        Duration::from_secs(3),
        "who does not answer is asked rarely"
    );
}

#[test]
fn nothing_is_read_before_the_tablet_knows_the_peer() {
    let mut core = core(None);
    core.set_schema_known(false);
    feed(&mut core, 9, 0, secs(0));
    assert!(waits(&mut core, secs(0)));
    assert_eq!(core.cause(), Some(Cause::SchemaPending));
    core.set_schema_known(true);
    assert!(matches!(core.next(secs(0)), Step::Read { .. }));
    core.read_failed("disk".into(), secs(0));
    assert!(waits(&mut core, secs(1)) && core.cause().is_some_and(|cause| cause.blocks()));
    assert!(matches!(core.next(secs(4)), Step::Read { .. }));
    core.read_empty(secs(4));
    assert_eq!(
        core.judge(&Error::new(ErrorKind::Busy, Reason::ReceiverBusy, "m")).0,
        Cause::PeerBusy("B: m".into())
    );
}
