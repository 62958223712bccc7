//! Deterministic tests of the batcher, driven by scripted event sequences.

use super::WriterOptions;
use super::batcher::Batcher;
use super::send::encode;
use crate::Timestamp;
use crate::error::{ClientError, Delivery, Failure, Result};
use crate::model::mutation::{RowMutation, family_not_found};
use crate::options::RetryPolicy;
use crate::rpc::routing::RoutingView;
use crate::writer::pending::{Batch, BatchResult, FlushResult, PendingWrite};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A batcher with a manual clock and the tickets of its writes.
struct Harness {
    batcher: Batcher,
    start: Instant,
    now_ms: u64,
    tickets: Vec<oneshot::Receiver<Result<Arc<str>>>>,
}

pub(super) fn view(region: usize, revision: u64, starts: &[&str]) -> Arc<RoutingView> {
    let tablet = |at: usize| v1::TabletRoute {
        tablet: at as u64 + 2,
        range: Some(v1::RowRange {
            start: starts[at].to_owned().into(),
            end: starts.get(at + 1).map(|end| (*end).to_owned().into()),
        }),
        ..v1::TabletRoute::default()
    };
    let wire = v1::Routing {
        tablets: (0..starts.len()).map(tablet).collect(),
        families: vec![v1::Family {
            name: "m".into(),
            id: 1,
            ..v1::Family::default()
        }],
        ..v1::Routing::default()
    };
    Arc::new(RoutingView::new(region, revision, wire))
}

pub(super) fn failure(delivery: Delivery, kind: ErrorKind) -> Failure {
    let reason = if kind == ErrorKind::Unavailable {
        Reason::FailedOver
    } else {
        Reason::Internal
    };
    Failure {
        error: ClientError::new(kind, reason, "x"),
        delivery,
        leader: None,
    }
}

impl Harness {
    /// At most three rows per batch and two in-flight batches per tablet, with the tablets split at `m`.
    fn new() -> Harness {
        let options = WriterOptions {
            batch_rows: 3,
            linger: Duration::from_millis(5),
            in_flight_max: 2,
            ..WriterOptions::default()
        };
        let start = Instant::now();
        let mut batcher = Batcher::new(options, RetryPolicy::default(), 0);
        batcher.set_view(view(0, 1, &["", "m"]), start);
        Harness {
            batcher,
            start,
            now_ms: 0,
            tickets: Vec::new(),
        }
    }

    fn now(&self) -> Instant {
        self.start + Duration::from_millis(self.now_ms)
    }

    /// Submits one write per word. `a1` writes the value `1` to row `a`.
    fn write(&mut self, words: &str) {
        for word in words.split_whitespace() {
            let (row, value) = word.split_at(1);
            let (done, ticket) = oneshot::channel();
            let deadline = self.now() + Duration::from_secs(30);
            let put = RowMutation::new(row).put("m", "q", Timestamp::from_micros(7), value);
            let now = self.now();
            self.batcher.push(PendingWrite::new(put, done, None, deadline), now);
            self.tickets.push(ticket);
        }
    }

    fn flush(&mut self) -> oneshot::Receiver<FlushResult> {
        let (done, flushed) = oneshot::channel();
        self.batcher.push_flush(done, self.now());
        flushed
    }

    fn poll_at(&mut self, ms: u64) -> Vec<Batch> {
        self.now_ms = ms;
        let now = self.now();
        self.batcher.poll(now)
    }

    /// Completes a batch with one outcome per row: `+` written, `?` lost, `~` busy, `!` not encoded, `-` rejected,
    /// `#` refused by an overloaded node.
    fn complete_batch(&mut self, batch: Batch, outcomes: &str) {
        let outcome = |c: char| match c {
            '+' => Ok("east".into()),
            '?' => Err(failure(Delivery::Lost, ErrorKind::Unavailable)),
            '~' => Err(failure(Delivery::Responded, ErrorKind::Busy)),
            '#' => Err(Failure {
                error: ClientError::new(ErrorKind::Busy, Reason::NodeBusy, "x"),
                delivery: Delivery::Responded,
                leader: None,
            }),
            '!' => Err(Failure::local(family_not_found("t", "n"))),
            _ => Err(failure(Delivery::Responded, ErrorKind::InvalidArgument)),
        };
        assert_eq!(batch.rows.len(), outcomes.len());
        let result = BatchResult {
            region: batch.view.region,
            tablet_id: batch.view.tablets[batch.tablet].id,
            revision: batch.view.revision,
            request_id: batch.request_id,
            rows: batch.rows.into_iter().zip(outcomes.chars().map(outcome)).collect(),
        };
        let now = self.now();
        self.batcher.complete_batch(result, now, 0.0);
    }

    /// One character per ticket: `+` written, `-` error, `?` unknown outcome, `.` pending.
    fn results(&mut self) -> String {
        let mut out = String::new();
        for ticket in &mut self.tickets {
            out.push(match ticket.try_recv() {
                Ok(Ok(_)) => '+',
                Ok(Err(error)) if error.is_unknown_outcome() => '?',
                Ok(Err(_)) => '-',
                Err(_) => '.',
            });
        }
        out
    }
}

/// A flush's state: the number of writes that have ever failed before it, or `.` if it is pending.
fn flush_state(flushed: &mut oneshot::Receiver<FlushResult>) -> char {
    let Ok(result) = flushed.try_recv() else { return '.' };
    let error = result.failed.into_result(Vec::new()).err();
    char::from(b'0' + error.map_or(0, |error| error.failed_writes().unwrap().rows() as u8))
}

/// The row keys of each batch, concatenated.
fn rows(batches: &[Batch]) -> Vec<String> {
    let row = |pending: &PendingWrite| String::from_utf8_lossy(pending.mutation.row()).into_owned();
    batches
        .iter()
        .map(|batch| batch.rows.iter().map(row).collect())
        .collect()
}

#[test]
fn full_batches_are_sent_immediately_and_others_linger() {
    let mut harness = Harness::new();
    harness.write("a1 b1 z1 c1 d1");
    assert_eq!(rows(&harness.poll_at(0)), ["abc"]);
    assert_eq!(
        harness.batcher.wake_at(),
        Some(harness.start + Duration::from_millis(5))
    );
    assert!(harness.poll_at(4).is_empty());
    assert_eq!(rows(&harness.poll_at(5)), ["d", "z"], "one batch per tablet");
}

#[test]
fn an_in_flight_row_blocks_only_its_own_later_mutations() {
    let mut harness = Harness::new();
    harness.write("a1 b1 a2 c1 a3 a4 d1");
    let mut first = harness.poll_at(0);
    // The fourth write to `a` waits, because it did not fit in the batch with the first three.
    assert_eq!(rows(&first), ["aaa", "bcd"]);
    harness.write("a5");
    assert!(harness.poll_at(10).is_empty(), "the in-flight limit is reached");
    harness.complete_batch(first.pop().unwrap(), "+++");
    assert!(harness.poll_at(20).is_empty(), "`a` is in flight");
    harness.complete_batch(first.pop().unwrap(), "+++");
    assert_eq!(rows(&harness.poll_at(30)), ["aa"]);
}

#[test]
fn a_retry_precedes_later_mutations_of_its_row() {
    let mut harness = Harness::new();
    harness.write("a1 b1 c1");
    let batch = harness.poll_at(0).pop().unwrap();
    harness.write("a2 b2");
    harness.complete_batch(batch, "?+-");
    assert_eq!(rows(&harness.poll_at(6)), ["b"], "`b` is released, `a` is still busy");
    let again = harness.poll_at(20).pop().unwrap();
    assert_eq!(rows(std::slice::from_ref(&again)), ["a"]);
    harness.complete_batch(again, "+");
    assert_eq!(rows(&harness.poll_at(30)), ["a"]);
    assert_eq!(harness.results(), "++-..");
}

#[test]
fn an_overtaken_mutation_is_not_retried() {
    let mut harness = Harness::new();
    harness.write("a1 a2 b1");
    let batch = harness.poll_at(0).pop().unwrap();
    harness.complete_batch(batch, "~+~");
    assert_eq!(harness.results(), "-+.");
    assert_eq!(rows(&harness.poll_at(50)), ["b"]);
}

#[test]
fn failover_resends_outstanding_writes_without_backoff() {
    let mut harness = Harness::new();
    harness.write("a1 b1 z1");
    let mut in_flight = harness.poll_at(5);
    harness.complete_batch(in_flight.remove(0), "??");
    harness.write("A1");
    let now = harness.now();
    harness.batcher.set_region(1, now);
    assert!(harness.poll_at(5).is_empty(), "no view of that region yet");
    assert_eq!(harness.batcher.needs_view(), Some(None));
    harness.complete_batch(in_flight.remove(0), "?");
    harness.batcher.set_view(view(1, 1, &["", "b"]), now);
    let batches = harness.poll_at(10);
    let mut sent = rows(&batches);
    sent.sort();
    assert_eq!(sent, ["A", "a", "b", "z"]);
    assert!(batches.iter().all(|batch| batch.view.region == 1));
}

#[test]
fn expired_writes_distinguish_lost_from_unsent() {
    let mut harness = Harness::new();
    harness.write("a1 b1");
    let batch = harness.poll_at(5).pop().unwrap();
    harness.write("a2");
    harness.complete_batch(batch, "?~");
    assert!(harness.poll_at(30_000).is_empty());
    assert_eq!(harness.results(), "?-.", "the blocked write has a later deadline");
    assert!(harness.poll_at(30_100).is_empty());
    assert_eq!(harness.results().chars().last(), Some('-'));
    assert!(harness.batcher.is_idle());
}

#[test]
fn a_flush_reports_on_earlier_writes() {
    let mut harness = Harness::new();
    harness.write("a1");
    let mut flushed = harness.flush();
    harness.write("b1");
    let mut batches = harness.poll_at(0);
    assert_eq!(rows(&batches), ["ab"], "a flush skips the linger time");
    assert_eq!(flush_state(&mut flushed), '.');
    harness.complete_batch(batches.pop().unwrap(), "-~");
    assert_eq!(flush_state(&mut flushed), '1');
    let mut flushed = harness.flush();
    let batch = harness.poll_at(50).pop().unwrap();
    harness.complete_batch(batch, "+");
    assert_eq!(flush_state(&mut flushed), '1');
}

#[test]
fn a_flush_ignores_errors_of_later_writes() {
    let mut harness = Harness::new();
    harness.write("a1");
    let first = harness.poll_at(5).pop().unwrap();
    let mut before = harness.flush();
    harness.write("b1");
    let mut behind = harness.flush();
    let second = harness.poll_at(5).pop().unwrap();
    harness.complete_batch(second, "-");
    assert_eq!([flush_state(&mut before), flush_state(&mut behind)], ['.', '.']);
    harness.complete_batch(first, "+");
    assert_eq!([flush_state(&mut before), flush_state(&mut behind)], ['0', '1']);
}

#[test]
fn a_flush_has_the_totals_of_all_earlier_ones() {
    let mut harness = Harness::new();
    for total in ['1', '2'] {
        harness.write("a1");
        let now = harness.now_ms + 5;
        let batch = harness.poll_at(now).pop().unwrap();
        harness.complete_batch(batch, "-");
        assert_eq!(flush_state(&mut harness.flush()), total);
        assert_eq!(flush_state(&mut harness.flush()), total);
    }
}

#[test]
fn a_dropped_table_fails_all_queued_writes() {
    let mut harness = Harness::new();
    harness.write("a1 b1 c1 d1");
    let batch = harness.poll_at(0).pop().unwrap();
    harness.write("a2 z1");
    harness.complete_batch(batch, "~++");
    let gone = ClientError::new(ErrorKind::NotFound, Reason::TableNotFound, "gone");
    let now = harness.now();
    harness.batcher.fail_waiting(&gone, now);
    assert_eq!(harness.results(), "-++---");
    assert!(harness.batcher.is_idle());
}

#[test]
fn overflow_from_a_full_batch_stays_ahead_of_later_writes() {
    let mut harness = Harness::new();
    harness.write("b1 c1 a1 a2 d1");
    let first = harness.poll_at(0).pop().unwrap();
    harness.write("a3 e1");
    assert_eq!(rows(&harness.poll_at(5)), ["de"], "`a2` waits behind `a1`");
    harness.complete_batch(first, "+++");
    let values: Vec<String> = harness.poll_at(20).iter().flat_map(values).collect();
    assert_eq!(values, ["2", "3"]);
}

#[test]
fn a_backlog_of_few_rows_gives_full_concurrent_batches_in_turn() {
    let mut harness = Harness::new();
    harness.write(&"a1 b1 c1 ".repeat(6));
    for expected in [["aaa", "bbb"], ["ccc", "aaa"], ["bbb", "ccc"]] {
        let batches = harness.poll_at(0);
        assert_eq!(rows(&batches), expected);
        for batch in batches {
            harness.complete_batch(batch, "+++");
        }
    }
    assert!(harness.batcher.is_idle());
    assert_eq!(harness.batcher.wake_at(), None);
}

#[test]
fn writes_expire_without_a_view_and_are_never_sent_late() {
    let mut harness = Harness::new();
    harness.batcher.set_region(1, harness.now());
    harness.write("a1");
    harness.now_ms = 10;
    harness.write("a2 b1 c1");
    assert!(harness.poll_at(10).is_empty());
    assert_eq!(harness.batcher.wake_at(), Some(harness.start + Duration::from_secs(30)));
    assert!(harness.poll_at(30_000).is_empty());
    assert!(!harness.batcher.is_idle());
    // The other deadlines pass before the next scan.
    harness.batcher.set_view(view(1, 1, &[""]), harness.now());
    assert!(harness.poll_at(30_010).is_empty());
    assert_eq!(harness.results(), "----");
}

#[test]
fn writes_keep_their_request_id_across_retries_regions_and_tablets() {
    let mut harness = Harness::new();
    harness.write("a1 c1 b1");
    let batch = harness.poll_at(0).pop().unwrap();
    let request_id = batch.request_id;
    harness.complete_batch(batch, "???");
    let batch = harness.poll_at(50).pop().unwrap();
    assert_eq!(encode("t", &batch).sent_request_id, Some(request_id));
    harness.complete_batch(batch, "~~~");
    harness.write("d1");
    harness.batcher.set_region(1, harness.now());
    harness.batcher.set_view(view(1, 1, &["", "c"]), harness.now());
    let batches = harness.poll_at(60);
    assert_eq!(rows(&batches), ["ab", "c", "d"], "a new write does not join a retry");
    let kept: Vec<bool> = batches.iter().map(|batch| batch.request_id == request_id).collect();
    assert_eq!(kept, [true, true, false]);
}

#[test]
fn a_retry_keeps_its_request_id_if_the_children_of_a_split_fared_differently() {
    for outcomes in ["++?", "+~+", "?~?", "?!?", "+!+"] {
        let mut harness = Harness::new();
        harness.write("a1 b1 c1");
        let batch = harness.poll_at(0).pop().unwrap();
        let request_id = batch.request_id;
        harness.complete_batch(batch, outcomes);
        assert_eq!(harness.poll_at(50)[0].request_id, request_id, "{outcomes}");
    }
}

#[test]
fn a_redirect_to_an_unknown_tablet_refreshes_the_routing_and_keeps_the_order_of_rows() {
    let mut harness = Harness::new();
    harness.write("a1 c1");
    let batch = harness.poll_at(5).pop().unwrap();
    assert_eq!(harness.batcher.needs_view(), None);
    batch.view.set_leader(999, "child:7311");
    assert_eq!(harness.batcher.needs_view(), Some(Some(batch.view.revision)));
    harness.batcher.set_view(view(0, 9, &["", "b"]), harness.now());
    harness.write("a2 c2");
    assert!(harness.poll_at(10).is_empty(), "the rows are in flight to the parent");
    harness.complete_batch(batch, "++");
    assert_eq!(rows(&harness.poll_at(20)), ["a", "c"]);
    assert_eq!(harness.batcher.needs_view(), None);
}

#[test]
fn a_request_that_omits_a_row_has_no_request_id() {
    let mut harness = Harness::new();
    harness.write("a1 b1 c1");
    let mut batch = harness.poll_at(0).pop().unwrap();
    batch.rows[1].mutation = RowMutation::new("b").put("unknown", "q", Timestamp::from_micros(7), "1");
    assert_eq!(encode("t", &batch).sent_request_id, None);
}

#[test]
fn a_retry_is_not_divided_by_gaps_in_the_routing() {
    let mut harness = Harness::new();
    harness.write("a1 c1 e1");
    let batch = harness.poll_at(0).pop().unwrap();
    harness.complete_batch(batch, "???");
    // Only `c` has a tablet. A later request with `a` and `e` would span it.
    let mut gaps = Arc::into_inner(view(0, 2, &["b", "d"])).unwrap();
    gaps.tablets.pop();
    harness.batcher.set_view(Arc::new(gaps), harness.now());
    assert!(harness.poll_at(50).is_empty());
    assert_eq!(harness.batcher.needs_view(), Some(Some(2)));
    harness.batcher.set_view(view(0, 3, &[""]), harness.now());
    assert_eq!(rows(&harness.poll_at(50)), ["ace"]);
}

fn values(batch: &Batch) -> Vec<String> {
    let value = |pending: &PendingWrite| match &pending.mutation.to_wire()[0].mutation {
        Some(v1::mutation::Mutation::Put(v1::Put {
            data: Some(v1::put::Data::Value(value)),
            ..
        })) => String::from_utf8_lossy(value).into_owned(),
        other => panic!("expected a put, got {other:?}"),
    };
    batch.rows.iter().map(value).collect()
}

#[test]
fn an_unknown_outcome_survives_a_dropped_table() {
    let mut harness = Harness::new();
    harness.write("a1 b1 c1");
    let batch = harness.poll_at(0).pop().unwrap();
    harness.complete_batch(batch, "?~+");
    let gone = ClientError::new(ErrorKind::NotFound, Reason::TableNotFound, "gone");
    let now = harness.now();
    harness.batcher.fail_waiting(&gone, now);
    assert_eq!(harness.results(), "?-+");
}

#[test]
fn a_stale_view_rejection_is_retried_once_with_a_newer_view() {
    for delivery in [Delivery::Local, Delivery::Responded] {
        let mut harness = Harness::new();
        harness.write("a1 b1");
        let mut batch = harness.poll_at(5).pop().unwrap();
        for revision in [1, 2] {
            assert_eq!(harness.results(), "..");
            let outdated = Failure {
                error: ClientError::new(ErrorKind::InvalidArgument, Reason::FamilyNotFound, "x"),
                delivery,
                leader: None,
            };
            let result = BatchResult {
                region: 0,
                tablet_id: 2,
                revision,
                request_id: batch.request_id,
                rows: batch.rows.into_iter().map(|row| (row, Err(outdated.clone()))).collect(),
            };
            let now = harness.now();
            harness.batcher.complete_batch(result, now, 0.0);
            if revision == 2 {
                break;
            }
            assert_eq!(harness.batcher.needs_view(), Some(Some(1)));
            harness.batcher.set_view(view(0, 2, &["", "m"]), now);
            batch = harness.poll_at(100).pop().unwrap();
        }
        assert_eq!(harness.results(), "--");
    }
}

#[test]
fn waiting_writes_expire_only_if_their_tablet_makes_no_progress() {
    let mut harness = Harness::new();
    harness.write(&"a1 ".repeat(12));
    harness.write("z1 z2 z3 z4");
    let mut batches = harness.poll_at(0);
    let _stuck = batches.pop().unwrap();
    for ms in [20_000, 40_000, 60_000, 80_000] {
        assert!(harness.poll_at(ms).is_empty());
        harness.complete_batch(batches.pop().unwrap(), "+++");
        if ms == 40_000 {
            harness.batcher.set_view(view(0, 2, &["", "b", "m"]), harness.now());
        }
        batches = harness.poll_at(ms);
    }
    assert_eq!(harness.results(), "++++++++++++...-");
}

#[test]
fn a_steady_stream_over_many_tablets_leaves_in_few_rounds() {
    let mut harness = Harness::new();
    let starts: Vec<String> = ('a'..='t').map(String::from).collect();
    let view = view(0, 2, &starts.iter().map(String::as_str).collect::<Vec<_>>());
    harness.batcher.set_view(view, harness.now());
    for ms in 0..40 {
        harness.write(&format!("{}1", starts[ms as usize % 20]));
        assert!(harness.poll_at(ms).is_empty(), "{ms}");
    }
    let batches = harness.poll_at(40);
    assert_eq!(
        batches.iter().map(|batch| batch.rows.len()).collect::<Vec<_>>(),
        [2; 20]
    );
}

#[test]
fn writes_after_a_pending_flush_still_linger() {
    let mut harness = Harness::new();
    harness.write("a1");
    let _flushed = harness.flush();
    assert_eq!(rows(&harness.poll_at(0)), ["a"]);
    harness.write("b1");
    assert!(harness.poll_at(4).is_empty());
    assert_eq!(rows(&harness.poll_at(5)), ["b"]);
}

#[test]
fn a_refused_write_outlasts_its_deadline_only_while_others_succeed() {
    for (other, expected) in [("+++", "..."), ("---", "---")] {
        let mut harness = Harness::new();
        harness.write("a1 b1 c1");
        // The harness gives a write 30 s.
        for second in (0..40).step_by(4) {
            harness.write("x1 y1 z1");
            for batch in harness.poll_at(second * 1_000) {
                let outcomes = if batch.tablet == 0 { "###" } else { other };
                harness.complete_batch(batch, outcomes);
            }
        }
        assert_eq!(&harness.results()[..3], expected);
    }
}
