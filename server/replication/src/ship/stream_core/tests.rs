//! Tests of the stream state machine, driven by lists of events.

use super::*;
use crate::protocol::{RegionIdentity, ShipCodec};
use crate::ship::stream_view::StreamView;
use crate::status::lag::earliest_ms;
use crate::status::report::StreamState;
use bytes::Bytes;
use tidemark_base::{ErrorKind, Hlc, Reason, RegionId, RowRange, TableId, TabletId};
use tidemark_runtime::ClockAnchor;

const NOW_MS: u64 = 1_700_000_000_000;

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// The age of a write that is known only by an HLC of `ms_ago` before now.
fn bound(ms_ago: u64) -> (u64, bool) {
    (NOW_MS - earliest_ms(Hlc::from_ms(NOW_MS - ms_ago)), false)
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
    started(settings, start)
}

fn started(settings: ReplicationSettings, start: StreamStart) -> StreamCore {
    let mut core = StreamCore::new(Arc::new(settings), start, Duration::ZERO);
    core.set_schema_known(true);
    // Most tests concern a stream that has heard from the peer.
    core.peer.probe = Probe::Matched;
    // The stream first observes an empty feed.
    feed(&mut core, start.acked_seq.unwrap_or(0), 0, Duration::ZERO);
    core
}

fn lag(core: &StreamCore, now_ms: u64, now: Duration) -> (u64, bool) {
    let lag = core.lag(now_ms, now);
    (lag.ms, lag.exact)
}

fn quarantine(rows: u64, complete_ms: u64) -> PeerQuarantine {
    PeerQuarantine {
        rows,
        complete_hlc: Hlc::from_ms(complete_ms),
    }
}

fn feed(core: &mut StreamCore, last_seq: u64, last_rows_seq: u64, now: Duration) {
    let end = FeedEnd {
        last_seq,
        last_rows_seq,
        persisted_seq: None,
    };
    core.on_feed_end(end, now);
}

fn message(first_seq: u64, last_seq: u64, rows: u64, now: Duration) -> Message {
    Message {
        ship: Ship {
            from: RegionIdentity {
                name: "east".into(),
                region: RegionId(1),
                cluster_id: "c1".into(),
            },
            table: "t".into(),
            from_table: TableId(1),
            to_table: TableId(2),
            token: 1,
            tablet: TabletId(2),
            range: RowRange::all(),
            first_seq,
            last_seq,
            acked_seq: 0,
            prev_hlc: Hlc::MIN,
            codec: ShipCodec::None,
            records: Bytes::new(),
            records_bytes: 0,
            lag_ms: 0,
            lag_exact: true,
            lag_at_ms: 0,
            unacked_lag_ms: 0,
        },
        rows,
        oldest_rows_ms: (rows > 0).then_some(NOW_MS),
        closed_ms: NOW_MS,
        closed_hlc: Hlc::from_ms(NOW_MS),
        read_at: now,
        seen_at: now,
        memory: None,
    }
}

fn read(core: &mut StreamCore, last_seq: u64, rows: u64, now: Duration) -> Ship {
    let from_seq = loop {
        match core.next(now) {
            Step::Ack(seq, _) => core.on_ack_done(Some(seq), now),
            Step::Read { from_seq, .. } => break from_seq,
            step => panic!("a read was due, not {step:?}"),
        }
    };
    core.on_read_batch(message(from_seq, last_seq, rows, now), true, NOW_MS, now)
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
fn a_stream_ships_and_persists_the_acknowledged_position() {
    let mut core = core(Some(10));
    feed(&mut core, 14, 14, secs(1));
    assert_eq!(read(&mut core, 12, 2, secs(1)).first_seq, 11);
    assert_eq!(read(&mut core, 14, 1, secs(1)).first_seq, 13);
    assert!(waits(&mut core, secs(1)), "the window is full");
    assert_eq!(core.on_response(13, &applied(10), secs(1)).rows, 0);
    assert_eq!(core.on_response(11, &applied(14), secs(1)).rows, 3);
    assert!(matches!(core.next(secs(2)), Step::Ack(14, _)));
    assert!(waits(&mut core, secs(9)), "one position at a time");
    core.on_ack_done(Some(14), secs(9));
    assert!(waits(&mut core, secs(99)));
    assert_eq!((core.oldest(), lag(&core, NOW_MS + 5_000, secs(9))), (None, (0, true)));
}

#[test]
fn expedited_records_wait_for_neither_the_linger_nor_the_acknowledgement_interval() {
    let (mut core, now) = (core(Some(10)), Duration::ZERO);
    core.reader.linger_until = secs(60);
    feed(&mut core, 12, 12, now);
    assert!(waits(&mut core, now));
    core.set_expedited(12);
    read(&mut core, 12, 1, now);
    core.on_response(11, &applied(12), now);
    assert!(matches!(core.next(now), Step::Ack(12, _)));
    core.on_ack_done(None, now);
    assert!(waits(&mut core, now), "a failure is not retried in a loop");
    assert!(matches!(core.next(secs(1)), Step::Ack(12, _)));
    core.on_ack_done(Some(12), secs(1));

    feed(&mut core, 13, 13, secs(1));
    read(&mut core, 13, 1, secs(1));
    core.on_response(13, &applied(13), secs(1));
    assert!(waits(&mut core, secs(1)), "later records are not expedited");
}

#[test]
fn closed_timestamps_in_flight_are_not_lag() {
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
    assert_eq!(ship.lag_ms, 2, "at least 1 ms, rounded up");
    for failure in 0..5 {
        core.on_send_failed(1, unreachable(), secs(2 + failure));
        assert_eq!(lag(&core, NOW_MS + 30_000, secs(31)), (30_000, true));
        match core.next(secs(2 + failure)) {
            Step::Send(_) => {}
            Step::Read { from_seq: 1, .. } => {
                let now = secs(2 + failure);
                core.on_read_batch(message(1, 1, 1, now), true, NOW_MS, now);
            }
            step => panic!("{step:?}"),
        }
    }
    let clock_set_back = NOW_MS - 3_600_000;
    assert_eq!(lag(&core, clock_set_back, secs(31)), (30_000, true));
    assert!(core.cause().is_some_and(|cause| cause.blocks()));
    core.on_response(1, &applied(1), secs(40));
    assert_eq!((lag(&core, NOW_MS + 99_000, secs(99)), core.cause()), ((0, true), None));
}

#[test]
fn a_paused_stream_ships_nothing_and_peeks_for_its_lag() {
    let mut core = core(Some(0));
    core.set_paused(true);
    feed(&mut core, 9, 8, secs(1));
    assert_eq!(
        lag(&core, NOW_MS, secs(4)),
        (4_000, true),
        "the rows were not there four seconds ago"
    );
    assert!(matches!(core.next(secs(4)), Step::Peek { from_seq: 1 }));
    core.on_peek_done(None, 5, secs(4));
    assert!(waits(&mut core, secs(4)), "peeks are rate limited");
    assert!(matches!(core.next(secs(5)), Step::Peek { from_seq: 6 }));
    core.on_peek_done(Some((7, NOW_MS - 7_000)), 7, secs(5));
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
    core.on_send_failed(1, unreachable(), secs(1));
    for at in [1, 2, 60, 3_600] {
        let next = core.next(secs(at));
        assert!(!matches!(next, Step::Send(_)), "sent again while paused: {next:?}");
        if matches!(next, Step::Peek { .. }) {
            core.on_peek_done(None, 9, secs(at));
        }
    }
    core.set_paused(false);
    assert!(matches!(core.next(secs(3_600)), Step::Read { from_seq: 1, .. }));
}

/// Other streams need the memory that a stopped stream holds.
#[test]
fn a_stopped_stream_frees_its_window_once_nothing_is_in_flight() {
    let two_in_flight = || {
        let mut core = core(Some(0));
        feed(&mut core, 9, 9, secs(0));
        read(&mut core, 4, 1, secs(0));
        read(&mut core, 8, 1, secs(0));
        core
    };
    let held = |core: &StreamCore| [1, 5].map(|seq| core.window().message(seq).is_some());
    // Paused with messages in flight: they are released once both have failed.
    let mut core = two_in_flight();
    core.set_paused(true);
    core.on_send_failed(1, unreachable(), secs(1));
    assert!(waits(&mut core, secs(1)) && held(&core) == [true, true]);
    core.on_send_failed(5, unreachable(), secs(1));
    assert!(waits(&mut core, secs(1)) && held(&core) == [false, false]);
    assert_eq!(
        lag(&core, NOW_MS + 7_000, secs(7)),
        (7_000, true),
        "it is still missing"
    );
    // Paused between retries.
    let mut core = two_in_flight();
    core.on_send_failed(1, unreachable(), secs(9));
    core.on_response(5, &applied(0), secs(1));
    core.set_paused(true);
    assert!(waits(&mut core, secs(1)) && held(&core) == [false, false]);
    core.set_paused(false);
    assert_eq!(read(&mut core, 9, 2, secs(2)).first_seq, 1);
    // Halted.
    let mut core = two_in_flight();
    core.halt(Cause::Moved("m".into()));
    core.on_send_failed(1, unreachable(), secs(1));
    core.on_send_failed(5, unreachable(), secs(1));
    assert!(waits(&mut core, secs(1)) && held(&core) == [false, false]);
}

/// INV-44: while a read waits for memory, the next sequence number can change.
#[test]
fn an_obsolete_read_is_discarded() {
    let reading_from_101 = || {
        let mut core = core(Some(50));
        feed(&mut core, 150, 150, secs(0));
        read(&mut core, 100, 1, secs(0));
        assert!(matches!(core.next(secs(0)), Step::Read { from_seq: 101, .. }));
        core
    };
    let mut core = reading_from_101();
    assert_eq!(core.on_read_returned(), Some(101));
    // The window is reset.
    let mut core = reading_from_101();
    for at in 1..=3 {
        core.on_send_failed(51, unreachable(), secs(at));
        let again = matches!(core.next(secs(at)), Step::Send(ship) if ship.first_seq == 51);
        assert_eq!(again, at < 3);
    }
    assert_eq!(core.on_read_returned(), None);
    assert!(matches!(core.next(secs(3)), Step::Read { from_seq: 51, .. }));
    assert_eq!(core.on_read_returned(), Some(51));
    // The stream is paused.
    let mut core = reading_from_101();
    core.set_paused(true);
    assert_eq!(core.on_read_returned(), None);
    core.set_paused(false);
    assert!(matches!(core.next(secs(0)), Step::Read { from_seq: 101, .. }));
}

/// Returns the size limit of the next read, and completes that read with one record.
fn next_batch_bytes(core: &mut StreamCore, seq: u64, now: Duration) -> usize {
    let Step::Read { bytes_max, .. } = core.next(now) else {
        panic!("a read was due");
    };
    assert_eq!(core.on_read_returned(), Some(seq));
    core.on_read_batch(message(seq, seq, 1, now), true, NOW_MS, now);
    bytes_max
}

/// On an unstable link, smaller batches lose less work with each failure.
#[test]
fn batches_shrink_on_failures_and_grow_on_fast_responses() {
    const FULL: usize = 1 << 20;
    let settings = ReplicationSettings {
        ack_interval_ms: 60_000,
        ..ReplicationSettings::default()
    };
    let mut core = started(settings, StreamStart::default());
    feed(&mut core, 99, 99, secs(0));
    assert_eq!(next_batch_bytes(&mut core, 1, secs(0)), FULL);
    for failure in 1..=3 {
        core.on_send_failed(1, unreachable(), secs(failure));
        assert!(failure == 3 || matches!(core.next(secs(failure)), Step::Send(_)));
    }
    assert_eq!(next_batch_bytes(&mut core, 1, secs(10)), FULL / 8);
    core.on_response(1, &applied(1), secs(20));
    assert_eq!(
        next_batch_bytes(&mut core, 2, secs(20)),
        FULL / 8,
        "the response was slow"
    );
    assert!(waits(&mut core, secs(20)), "one at a time");
    for (seq, bytes) in [(3, FULL / 4), (4, FULL / 2), (5, FULL), (6, FULL)] {
        core.on_response(seq - 1, &applied(seq - 1), secs(21));
        assert_eq!(next_batch_bytes(&mut core, seq, secs(21)), bytes);
    }
    assert_eq!(next_batch_bytes(&mut core, 7, secs(21)), FULL, "and now two");
    assert!(waits(&mut core, secs(21)));
    for failure in 0..40 {
        core.on_send_failed(6, unreachable(), secs(30));
        core.on_send_failed(7, unreachable(), secs(30));
        match core.next(secs(30)) {
            Step::Send(_) => {}
            Step::Read { .. } => _ = core.on_read_batch(message(6, 6, 1, secs(30)), true, NOW_MS, secs(30)),
            step => panic!("failure {failure}: {step:?}"),
        }
    }
    core.on_response(6, &applied(6), secs(40));
    assert_eq!(next_batch_bytes(&mut core, 7, secs(40)), 4 << 10, "never less");
}

/// A PREPARING link is retried several times a second. Shrinking on each rejection would leave it with tiny batches on
/// a busy link.
#[test]
fn rejections_unrelated_to_size_do_not_shrink_batches() {
    let mut core = core(Some(0));
    feed(&mut core, 9, 9, secs(0));
    let full = next_batch_bytes(&mut core, 1, secs(0));
    for at in 1..=3 {
        core.on_send_failed(1, Cause::LinkPreparing("m".into()), secs(at));
        assert!(at == 3 || matches!(core.next(secs(at)), Step::Send(_)));
    }
    assert_eq!(next_batch_bytes(&mut core, 1, secs(3)), full);
}

/// INV-43: writes made while a message is in flight are missing too, so the peer needs the transit time.
#[test]
fn a_message_dates_its_lag_on_the_peers_clock() {
    let mut core = core(Some(0));
    feed(&mut core, 9, 9, secs(0));
    let first = read(&mut core, 1, 1, secs(1));
    assert_eq!((first.lag_at_ms, first.lag_exact), (0, false), "no response yet");
    let response = Shipped {
        responded_at_ms: 5_000,
        ..applied(1)
    };
    core.on_response(1, &response, secs(2));
    let second = read(&mut core, 2, 1, secs(5));
    assert_eq!((second.lag_at_ms, second.lag_exact), (8_000, true));
}

#[test]
fn concurrent_failures_count_once_and_three_reset_the_window() {
    let mut core = core(Some(0));
    feed(&mut core, 20, 20, secs(0));
    read(&mut core, 1, 1, secs(0));
    read(&mut core, 2, 1, secs(0));
    core.on_send_failed(1, unreachable(), secs(1));
    core.on_send_failed(2, unreachable(), secs(1));
    let unavailable = Error::unavailable(Reason::PeerUnreachable, "m", Duration::ZERO);
    assert_eq!(
        core.classify_error(&unavailable).1,
        Duration::from_millis(200),
        "the second failure"
    );
    for at in 1..=2 {
        assert!(matches!(core.next(secs(at)), Step::Send(ship) if ship.first_seq == 1));
        assert!(!matches!(core.next(secs(at)), Step::Send(_)), "one at a time");
        core.on_send_failed(1, unreachable(), secs(at + 1));
    }
    assert!(
        core.window().message(1).is_none(),
        "nothing is held for an unreachable peer"
    );
    assert_eq!(read(&mut core, 1, 1, secs(9)).first_seq, 1);
    core.on_response(1, &applied(1), secs(9));
    assert_eq!(read(&mut core, 2, 1, secs(9)).first_seq, 2);
}

#[test]
fn a_peer_that_has_more_than_was_written_acknowledges_nothing() {
    let mut core = core(Some(5));
    feed(&mut core, 6, 6, secs(0));
    read(&mut core, 6, 1, secs(0));
    assert_eq!(core.on_response(6, &applied(900), secs(0)), Advance::default());
    assert!(core.window().acked_seq() == 5 && core.cause().is_some_and(|cause| cause.blocks()));
    core.halt(Cause::rolled_back(tidemark_catalog::RolledBack::Here, "east", "west"));
    assert_eq!(
        lag(&core, NOW_MS + 1_000, secs(9)),
        (601_000, false),
        "the lag is only a bound"
    );
}

/// A read sees committed records before the tablet publishes them.
#[test]
fn a_peer_that_applied_unpublished_records_is_not_ahead() {
    let mut core = core(Some(5));
    feed(&mut core, 6, 6, secs(0));
    read(&mut core, 9, 4, secs(0));
    assert_eq!(core.on_response(6, &applied(9), secs(0)).rows, 4);
    assert_eq!((core.cause(), core.last_seq()), (None, 9));
}

/// INV-46: the peer must see every record that it claims to have.
#[test]
fn a_new_stream_resends_one_message_at_a_time_until_it_has_passed_the_peer() {
    let mut core = core(Some(5));
    core.peer.probe = Probe::Probing;
    feed(&mut core, 30, 0, secs(0));
    for (first_seq, last_seq) in [(6, 8), (9, 20)] {
        assert_eq!(read(&mut core, last_seq, 0, secs(0)).first_seq, first_seq);
        assert!(waits(&mut core, secs(0)));
        core.on_response(first_seq, &applied(20), secs(0));
        assert_eq!(core.window().acked_seq(), last_seq);
    }
    read(&mut core, 21, 0, secs(0));
    assert_eq!(read(&mut core, 22, 0, secs(0)).first_seq, 22);
}

/// The receiver responds to each message once it is applied, so responses can be reordered.
#[test]
fn a_reordered_response_is_not_data_loss() {
    let mut core = core(Some(0));
    feed(&mut core, 9, 9, secs(0));
    read(&mut core, 4, 4, secs(0));
    read(&mut core, 9, 5, secs(0));
    core.on_response(5, &applied(9), secs(0));
    core.on_response(1, &applied(4), secs(0));
    assert_eq!((core.cause(), core.window().acked_seq()), (None, 9));
}

#[test]
fn a_trimmed_feed_halts_the_stream() {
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
    core.on_feed_trimmed(50);
    assert!(waits(&mut core, secs(0)) || matches!(core.next(secs(9)), Step::Wait(_)));
    assert!(core.cause().is_some_and(|cause| cause.blocks()));
}

#[test]
fn quarantined_rows_count_as_lag() {
    let mut core = core(Some(0));
    feed(&mut core, 1, 1, secs(0));
    read(&mut core, 1, 1, secs(0));
    let response = Shipped {
        applied_seq: 1,
        rows_quarantined: 3,
        complete_hlc: Hlc::from_ms(NOW_MS - 4_000),
        ..Shipped::default()
    };
    core.on_response(1, &response, secs(0));
    assert_eq!(lag(&core, NOW_MS, secs(0)), bound(4_000));
    assert_eq!(core.cause(), Some(Cause::Quarantined(3)));
    feed(&mut core, 2, 1, secs(1));
    read(&mut core, 2, 0, secs(1));
    core.on_response(2, &applied(2), secs(1));
    assert_eq!((lag(&core, NOW_MS, secs(1)), core.cause()), ((0, true), None));
}

/// INV-43: without a complete watermark, the peer cannot report the age of its quarantine.
#[test]
fn a_quarantine_of_unknown_age_makes_the_lag_unknown_and_not_zero() {
    let mut core = core(Some(0));
    feed(&mut core, 1, 1, secs(0));
    read(&mut core, 1, 1, secs(0));
    let response = Shipped {
        applied_seq: 1,
        rows_quarantined: 3,
        ..Shipped::default()
    };
    core.on_response(1, &response, secs(0));
    assert_eq!(lag(&core, NOW_MS, secs(0)), (600_000, false), "not older than the link");
    assert_eq!(core.acknowledged_ms(), 0);
}

/// INV-82.
#[test]
fn a_delayed_response_does_not_hide_a_discard() {
    let mut core = core(Some(0));
    feed(&mut core, 2, 2, secs(0));
    read(&mut core, 1, 1, secs(0));
    read(&mut core, 2, 1, secs(0));
    let discarded = Shipped {
        discarded_ms: Some(NOW_MS),
        ..applied(2)
    };
    core.on_response(2, &discarded, secs(0));
    core.on_response(1, &applied(1), secs(0));
    assert_eq!(core.discarded_ms(), Some(NOW_MS));
    feed(&mut core, 3, 2, secs(1));
    read(&mut core, 3, 0, secs(1));
    core.on_response(3, &applied(3), secs(1));
    assert_eq!(core.discarded_ms(), None);
}

/// INV-43: a new leader reads the peer's quarantine from the log.
#[test]
fn the_quarantine_state_survives_a_leader_change() {
    let mut old = core(Some(0));
    feed(&mut old, 1, 1, secs(0));
    read(&mut old, 1, 1, secs(0));
    let holds = Shipped {
        applied_seq: 1,
        rows_quarantined: 3,
        complete_hlc: Hlc::from_ms(NOW_MS - 4_000),
        ..Shipped::default()
    };
    old.on_response(1, &holds, secs(0));
    let Step::Ack(1, written) = old.next(secs(5)) else {
        panic!("the position is due");
    };
    assert_eq!(written, quarantine(3, NOW_MS - 4_000));
    let start = StreamStart {
        acked_seq: Some(1),
        acked_hlc: Hlc::from_ms(NOW_MS),
        quarantine: written,
        linked_at_ms: NOW_MS - 600_000,
    };
    let mut new = started(ReplicationSettings::default(), start);
    assert_eq!(lag(&new, NOW_MS, secs(0)), bound(4_000));
    assert_eq!(new.cause(), Some(Cause::Quarantined(3)));
    feed(&mut new, 2, 1, secs(1));
    read(&mut new, 2, 0, secs(1));
    new.on_response(
        2,
        &Shipped {
            applied_seq: 2,
            ..holds.clone()
        },
        secs(1),
    );
    assert_eq!(lag(&new, NOW_MS, secs(1)), bound(4_000));
    assert_eq!(new.acknowledged_ms(), earliest_ms(Hlc::from_ms(NOW_MS - 4_000)));
    let nothing = StreamStart {
        quarantine: PeerQuarantine::default(),
        ..start
    };
    let new = started(ReplicationSettings::default(), nothing);
    assert_eq!(lag(&new, NOW_MS, secs(0)), (0, true), "an empty quarantine adds no lag");
}

/// INV-43: a new leader can find rows that have waited for hours.
#[test]
fn rows_that_predate_the_stream_have_only_a_bound_until_peeked() {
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
        acked_hlc: Hlc::from_ms(NOW_MS - 800),
        ..start
    };
    let mut bounded = StreamCore::new(Arc::new(ReplicationSettings::default()), acked, secs(0));
    bounded.set_schema_known(true);
    feed(&mut bounded, 90, 80, secs(0));
    assert_eq!(
        lag(&bounded, NOW_MS, secs(0)),
        bound(800),
        "not older than the acknowledged position"
    );
    assert!(matches!(core.next(secs(0)), Step::Peek { from_seq: 11 }));
    core.on_peek_done(Some((70, NOW_MS - 9_000)), 70, secs(0));
    assert_eq!(lag(&core, NOW_MS, secs(0)), (9_000, true));
    // An unreadable record has no time. It is no older than the read position or the link.
    core.on_peek_done(Some((70, 0)), 70, secs(0));
    assert_eq!(lag(&core, NOW_MS, secs(0)), (600_000, true));
}

/// The rest of a backlog is about as old as the batch just applied, so the lag does not drop to zero between batches.
#[test]
fn a_backlog_stays_as_old_as_it_is_while_it_is_shipped() {
    let mut core = core(Some(0));
    feed(&mut core, 50, 50, secs(1));
    let mut first = message(1, 5, 5, secs(1));
    first.oldest_rows_ms = Some(NOW_MS - 60_000);
    first.closed_ms = NOW_MS - 59_000;
    // The HLC follows a peer that is eight seconds ahead.
    first.closed_hlc = Hlc::from_ms(NOW_MS - 51_000);
    assert!(matches!(core.next(secs(1)), Step::Read { .. }));
    let ship = core.on_read_batch(first, true, NOW_MS, secs(1));
    assert_eq!((ship.lag_ms, lag(&core, NOW_MS, secs(1))), (60_001, (60_000, true)));
    core.on_response(1, &applied(5), secs(2));
    assert_eq!(lag(&core, NOW_MS, secs(2)), (59_000, true));
    assert_eq!(core.acknowledged_ms(), NOW_MS - 59_000);
    // Rows that are quarantined from now on are no older either.
    read(&mut core, 50, 5, secs(2));
    let holds = Shipped {
        rows_quarantined: 1,
        complete_hlc: Hlc::from_ms(NOW_MS - 51_000),
        ..applied(50)
    };
    core.on_response(6, &holds, secs(2));
    assert_eq!(lag(&core, NOW_MS, secs(2)), (59_000, false));
    assert_eq!(core.acknowledged_ms(), NOW_MS - 59_000);
}

/// A reordered response that covers fewer records must not hide the quarantine that another reported.
#[test]
fn a_reordered_response_does_not_clear_the_quarantine_state() {
    let mut core = core(Some(0));
    feed(&mut core, 9, 9, secs(0));
    read(&mut core, 4, 4, secs(0));
    read(&mut core, 9, 5, secs(0));
    let holds = |applied_seq: u64, rows_quarantined: u64, ms: u64| Shipped {
        applied_seq,
        rows_quarantined,
        complete_hlc: Hlc::from_ms(ms),
        ..Shipped::default()
    };
    // Part of the second message was quarantined before the first was applied at every tablet.
    core.on_response(5, &holds(0, 2, NOW_MS - 3_000), secs(0));
    core.on_response(1, &holds(4, 0, NOW_MS), secs(0));
    assert_eq!(core.window().acked_seq(), 9);
    assert_eq!(lag(&core, NOW_MS, secs(0)), bound(3_000));
    assert!(matches!(core.next(secs(9)), Step::Ack(9, held) if held.rows == 2));
    core.on_ack_done(Some(9), secs(9));
    // A response that covers all records clears it.
    feed(&mut core, 10, 9, secs(9));
    read(&mut core, 10, 0, secs(9));
    core.on_response(10, &holds(10, 0, NOW_MS), secs(9));
    assert_eq!(lag(&core, NOW_MS, secs(9)), (0, true));
}

/// Transient errors are retried soon: a backoff of seconds would add to lag and RPO.
#[test]
fn a_leader_change_at_the_peer_keeps_the_backoff_short() {
    let mut core = core(Some(0));
    feed(&mut core, 1, 1, secs(0));
    read(&mut core, 1, 1, secs(0));
    let no_leader = Error::unavailable(Reason::NoLeader, "m", Duration::from_millis(100));
    let away = Error::unavailable(Reason::PeerUnreachable, "m", Duration::from_millis(500));
    for failure in 0..20 {
        let (cause, delay) = core.classify_error(&no_leader);
        assert!(delay <= Duration::from_millis(200), "failure {failure}: {delay:?}");
        core.on_send_failed(1, cause, secs(failure));
        match core.next(secs(failure)) {
            Step::Send(_) => {}
            Step::Read { .. } => _ = core.on_read_batch(message(1, 1, 1, secs(0)), true, NOW_MS, secs(0)),
            step => panic!("{step:?}"),
        }
    }
    assert_eq!(
        core.classify_error(&away).1,
        Duration::from_secs(3),
        "an unreachable peer backs off exponentially"
    );
}

#[test]
fn an_election_at_the_peer_blocks_the_stream_only_if_it_lasts() {
    let state = |core: &StreamCore| {
        let mut view = StreamView::new("t", "west", core, 1, 1, secs(0));
        view.has_response = true;
        let report = view.report(NOW_MS, secs(0), Duration::ZERO, 10_000);
        assert!(!report.action.contains("resync"), "{report:?}");
        report.state()
    };
    for error in [
        Error::new(ErrorKind::NotLeader, Reason::NotLeader, "m"),
        Error::new(ErrorKind::Unavailable, Reason::NoLeader, "m"),
    ] {
        let mut core = core(Some(0));
        feed(&mut core, 1, 1, secs(0));
        read(&mut core, 1, 1, secs(0));
        let electing = Cause::from_error(&error);
        core.on_send_failed(1, electing.clone(), secs(1));
        core.on_send_failed(1, electing.clone(), secs(9));
        assert_eq!(state(&core), StreamState::Connecting);
        core.on_send_failed(1, electing.clone(), secs(10));
        assert_eq!(state(&core), StreamState::Blocked);

        // The next election has its own grace period.
        core.on_response(1, &applied(1), secs(12));
        core.on_send_failed(2, electing, secs(30));
        assert_eq!(state(&core), StreamState::Connecting);
    }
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
    core.on_read_failed("disk".into(), secs(0));
    assert!(waits(&mut core, secs(1)) && core.cause().is_some_and(|cause| cause.blocks()));
    assert!(matches!(core.next(secs(4)), Step::Read { .. }));
    core.on_read_empty(secs(4));
    assert_eq!(
        core.classify_error(&Error::new(ErrorKind::Busy, Reason::NodeBusy, "m"))
            .0,
        Cause::PeerBusy("NODE_BUSY: m".into())
    );
}

/// INV-43.
#[test]
fn a_peer_without_the_link_may_have_lost_everything_until_it_responds() {
    for cause in [Cause::LinkMissing("m".into()), Cause::TableMismatch("m".into())] {
        let mut core = core(Some(5));
        feed(&mut core, 6, 0, secs(0));
        read(&mut core, 6, 0, secs(0));
        for cause in [cause, unreachable()] {
            core.on_send_failed(6, cause, secs(0));
            assert_eq!(lag(&core, NOW_MS, secs(0)), (600_000, false));
            assert!(core.lag_state().acked_in_doubt);
            assert!(matches!(core.next(secs(0)), Step::Send(_)));
        }
        core.on_response(6, &applied(6), secs(0));
        assert_eq!(lag(&core, NOW_MS, secs(0)), (0, true));
    }
}

/// INV-43: the peer derives its watermarks from the lag.
#[test]
fn a_backlog_that_predates_a_clock_correction_keeps_its_age() {
    let clock = |ms: u64, now| ClockAnchor::at(ms as i64 * 1_000, now);
    let mut core = core(Some(5));
    feed(&mut core, 7, 7, secs(0));
    core.on_clock(clock(NOW_MS, secs(0)));
    // Eight seconds later, the clock is set back by as much.
    core.on_clock(clock(NOW_MS, secs(8)));
    for seq in [6, 7] {
        let ship = read(&mut core, seq, 1, secs(8));
        assert!(ship.lag_ms >= 8_000 && !ship.lag_exact, "{ship:?}");
        core.on_response(seq, &applied(seq), secs(8));
    }
    assert_eq!(lag(&core, NOW_MS, secs(8)), (0, true));
}

#[test]
fn the_unacknowledged_lag_omits_the_quarantine() {
    let mut core = core(Some(5));
    core.quarantine.held = quarantine(1, 0);
    feed(&mut core, 6, 0, secs(0));
    let ship = read(&mut core, 6, 0, secs(0));
    assert_eq!((ship.lag_ms, ship.unacked_lag_ms), (600_001, 0));
}

#[test]
fn a_stretch_delays_partial_batches_and_acknowledgements() {
    let ms = Duration::from_millis;
    let mut core = started(ReplicationSettings::default(), StreamStart::default());
    core.set_pace(ms(200), 10);
    feed(&mut core, 2, 2, ms(0));
    assert!(matches!(core.next(ms(0)), Step::Read { .. }));
    core.on_read_batch(message(1, 1, 1, ms(0)), false, NOW_MS, ms(0));
    core.on_response(1, &applied(1), ms(1));
    assert!(matches!(core.next(ms(199)), Step::Wait(Some(at)) if at == ms(200)));
    assert!(matches!(core.next(ms(200)), Step::Read { .. }));
    assert!(waits(&mut core, ms(4_999)));
    assert!(matches!(core.next(ms(5_000)), Step::Ack(1, _)));
}
