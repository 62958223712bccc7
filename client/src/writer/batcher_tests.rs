//! Deterministic tests of the batcher, driven by scripted and random event sequences.

use super::WriterOptions;
use super::batcher::Batcher;
use crate::error::{ClientError, Delivery, Failure, Result};
use crate::model::mutation::{RowMutation, Written};
use crate::options::RetryPolicy;
use crate::rpc::routing::RoutingView;
use crate::writer::pending::{Batch, BatchResult, Flush, FlushResult, PendingWrite};
use bytes::Bytes;
use std::collections::HashMap;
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
    tickets: Vec<oneshot::Receiver<Result<Written>>>,
}

fn view(region: usize, generation: u64, starts: &[&str]) -> Arc<RoutingView> {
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
        ..v1::Routing::default()
    };
    Arc::new(RoutingView::new(region, generation, wire))
}

fn failure(delivery: Delivery, kind: ErrorKind) -> Failure {
    Failure {
        error: ClientError::new(kind, Reason::Internal, "x"),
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
            let put = RowMutation::new(row).put("m", "q", 7, value);
            let now = self.now();
            self.batcher.push(PendingWrite::new(put, done, None, deadline), now);
            self.tickets.push(ticket);
        }
    }

    /// Flushes as a caller that has seen the result of flush number `acknowledged` (0 for none).
    fn flush(&mut self, acknowledged: u64) -> oneshot::Receiver<FlushResult> {
        let (done, flushed) = oneshot::channel();
        self.batcher.push_flush(Flush { acknowledged, done });
        flushed
    }

    fn poll_at(&mut self, ms: u64) -> Vec<Batch> {
        self.now_ms = ms;
        let now = self.now();
        self.batcher.poll(now)
    }

    /// Completes a batch with one outcome per row: `+` written, `?` lost, `~` busy, `-` rejected.
    fn complete_batch(&mut self, batch: Batch, outcomes: &str) {
        let outcome = |c: char| match c {
            '+' => Ok("east".into()),
            '?' => Err(failure(Delivery::Lost, ErrorKind::Unavailable)),
            '~' => Err(failure(Delivery::Responded, ErrorKind::Busy)),
            _ => Err(failure(Delivery::Responded, ErrorKind::InvalidArgument)),
        };
        assert_eq!(batch.rows.len(), outcomes.len());
        let result = BatchResult {
            region: batch.view.region,
            tablet_id: batch.view.tablets[batch.tablet].id,
            generation: batch.view.generation,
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

/// A flush's state: `+` succeeded, `-` error, `.` pending.
fn flush_state(flushed: &mut oneshot::Receiver<FlushResult>) -> char {
    match flushed.try_recv() {
        Ok(FlushResult { result: Ok(()), .. }) => '+',
        Ok(_) => '-',
        Err(_) => '.',
    }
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
        harness.batcher.wake_at(harness.now()),
        Some(harness.start + Duration::from_millis(5))
    );
    assert!(harness.poll_at(4).is_empty());
    assert_eq!(rows(&harness.poll_at(5)), ["d", "z"], "one batch per tablet");
}

#[test]
fn an_in_flight_row_blocks_only_its_own_later_mutations() {
    let mut harness = Harness::new();
    harness.write("a1 a2 b1 a3 c1 d1 e1");
    let mut first = harness.poll_at(0);
    // The third write to `a` waits, because it did not fit in the batch with the first two.
    assert_eq!(rows(&first), ["aab", "cde"]);
    harness.write("a4");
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
    let mut flushed = harness.flush(0);
    harness.write("b1");
    let mut batches = harness.poll_at(0);
    assert_eq!(rows(&batches), ["ab"], "a flush skips the linger time");
    assert_eq!(flush_state(&mut flushed), '.');
    harness.complete_batch(batches.pop().unwrap(), "-~");
    assert_eq!(flush_state(&mut flushed), '-', "the first error since the last flush");
    let mut flushed = harness.flush(1);
    let batch = harness.poll_at(50).pop().unwrap();
    harness.complete_batch(batch, "+");
    assert_eq!(flush_state(&mut flushed), '+');
}

#[test]
fn a_flush_ignores_errors_of_later_writes() {
    let mut harness = Harness::new();
    harness.write("a1");
    let first = harness.poll_at(5).pop().unwrap();
    let mut before = harness.flush(0);
    harness.write("b1");
    let mut behind = harness.flush(0);
    let second = harness.poll_at(5).pop().unwrap();
    harness.complete_batch(second, "-");
    assert_eq!([flush_state(&mut before), flush_state(&mut behind)], ['.', '.']);
    harness.complete_batch(first, "+");
    assert_eq!([flush_state(&mut before), flush_state(&mut behind)], ['+', '-']);
}

#[test]
fn each_caller_sees_a_flush_error_once() {
    let mut harness = Harness::new();
    // Flushes 1 to 3, then 4 to 6.
    for last in [0, 3] {
        harness.write("a1");
        let now = harness.now_ms + 5;
        let batch = harness.poll_at(now).pop().unwrap();
        harness.complete_batch(batch, "-");
        assert_eq!(flush_state(&mut harness.flush(last)), '-');
        assert_eq!(flush_state(&mut harness.flush(0)), '-', "another caller");
        assert_eq!(flush_state(&mut harness.flush(last + 1)), '+', "the first one again");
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
    harness.batcher.fail_missing_table(&gone, now);
    assert_eq!(harness.results(), "-++---");
    assert!(harness.batcher.is_idle());
}

/// SplitMix64, inlined so that a seed always produces the same schedule.
struct SplitMix(u64);

impl SplitMix {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((x ^ (x >> 31)) % bound as u64) as usize
    }
}

/// The history of one row's mutations, which are numbered from 0 in submission order.
#[derive(Debug, Default)]
struct RowLog {
    pushed: usize,
    /// Mutations that were sent at least once.
    sent: usize,
    /// One more than the highest number that was applied.
    written: usize,
    in_flight: bool,
}

/// A batcher under random load, and the history that the region observed.
struct RandomLoad {
    batcher: Batcher,
    rng: SplitMix,
    rows: HashMap<Bytes, RowLog>,
    in_flight: Vec<Batch>,
    tickets: Vec<oneshot::Receiver<Result<Written>>>,
    generation: u64,
    start: Instant,
    now_ms: u64,
}

impl RandomLoad {
    fn new(seed: u64) -> RandomLoad {
        let mut rng = SplitMix(seed);
        let options = WriterOptions {
            batch_rows: 1 + rng.below(5),
            batch_bytes: 1 + rng.below(60),
            linger: Duration::from_millis(rng.below(4) as u64),
            in_flight_max: 1 + rng.below(3),
            ..WriterOptions::default()
        };
        let start = Instant::now();
        let mut load = RandomLoad {
            batcher: Batcher::new(options, RetryPolicy::default(), 0),
            rng,
            rows: HashMap::new(),
            in_flight: Vec::new(),
            tickets: Vec::new(),
            generation: 0,
            start,
            now_ms: 0,
        };
        load.new_view();
        load
    }

    fn now(&self) -> Instant {
        self.start + Duration::from_millis(self.now_ms)
    }

    fn new_view(&mut self) {
        self.generation += 1;
        let cuts: [&[&str]; 4] = [&[""], &["", "c"], &["", "b", "d"], &["b", "d"]];
        let starts = cuts[self.rng.below(cuts.len())];
        let now = self.now();
        self.batcher.set_view(view(0, self.generation, starts), now);
    }

    fn push(&mut self) {
        let row = Bytes::from_static([&b"a"[..], b"b", b"c", b"d"][self.rng.below(4)]);
        let log = self.rows.entry(row.clone()).or_default();
        let (done, ticket) = oneshot::channel();
        let put = RowMutation::new(&row).put("m", "q", log.pushed as i64, "value");
        log.pushed += 1;
        let now = self.now();
        let deadline = now + Duration::from_secs(1_000_000);
        self.batcher.push(PendingWrite::new(put, done, None, deadline), now);
        self.tickets.push(ticket);
    }

    fn poll(&mut self, seed: u64) {
        let now = self.now();
        for batch in self.batcher.poll(now) {
            let mut within: HashMap<&Bytes, usize> = HashMap::new();
            for pending in &batch.rows {
                let row = pending.mutation.row();
                let log = self.rows.get_mut(row).unwrap();
                let number = number(pending);
                assert!(number <= log.sent, "seed {seed}: {row:?} {number} before {}", log.sent);
                assert!(
                    number >= log.written,
                    "seed {seed}: {row:?} {number} over {}",
                    log.written
                );
                let before = within.insert(row, number);
                assert!(
                    before.is_none_or(|before| before < number),
                    "seed {seed}: {row:?} reordered"
                );
                assert!(
                    before.is_some() || !log.in_flight,
                    "seed {seed}: {row:?} is in two batches"
                );
                log.in_flight = true;
                log.sent = log.sent.max(number + 1);
            }
            self.in_flight.push(batch);
        }
    }

    /// Completes a random in-flight batch, with random outcomes unless `succeed` is set.
    fn respond(&mut self, succeed: bool) {
        if self.in_flight.is_empty() {
            return;
        }
        let batch = self.in_flight.swap_remove(self.rng.below(self.in_flight.len()));
        let whole = self.rng.below(2) == 0;
        let fault = self.rng.below(6);
        let mut rows = Vec::new();
        for pending in batch.rows {
            let fault = if whole { fault } else { self.rng.below(6) };
            let log = self.rows.get_mut(pending.mutation.row()).unwrap();
            log.in_flight = false;
            let outcome = match fault {
                _ if succeed => Ok("east".into()),
                0 => Err(failure(Delivery::Lost, ErrorKind::Unavailable)),
                1 => Err(failure(Delivery::Responded, ErrorKind::Busy)),
                2 => Err(failure(Delivery::Responded, ErrorKind::InvalidArgument)),
                _ => Ok("east".into()),
            };
            if outcome.is_ok() {
                log.written = log.written.max(number(&pending) + 1);
            }
            rows.push((pending, outcome));
        }
        let result = BatchResult {
            region: 0,
            tablet_id: batch.view.tablets[batch.tablet].id,
            generation: batch.view.generation,
            rows,
        };
        let now = self.now();
        self.batcher.complete_batch(result, now, 0.5);
    }
}

/// The mutation's number within its row, which is stored as the timestamp.
fn number(pending: &PendingWrite) -> usize {
    match &pending.mutation.to_wire()[0].mutation {
        Some(v1::mutation::Mutation::Put(put)) => put.timestamp.unwrap() as usize,
        other => panic!("expected a put, got {other:?}"),
    }
}

#[test]
fn per_row_order_holds_under_random_limits_and_faults() {
    for seed in 0..2_000 {
        let mut load = RandomLoad::new(seed);
        for _ in 0..200 {
            match load.rng.below(10) {
                0..=4 => load.push(),
                5 | 6 => load.poll(seed),
                7 => load.respond(false),
                8 if load.rng.below(8) == 0 => load.new_view(),
                _ => load.now_ms += load.rng.below(30) as u64,
            }
        }
        // Without further faults, every write must complete.
        load.generation += 1;
        let (now, whole) = (load.now(), view(0, load.generation, &["", "c"]));
        load.batcher.set_view(whole, now);
        for _ in 0..10_000 {
            load.now_ms += 1_000;
            load.poll(seed);
            load.respond(true);
            if load.batcher.is_idle() {
                break;
            }
        }
        assert!(load.batcher.is_idle(), "seed {seed}: a write never completed");
        assert!(load.tickets.iter_mut().all(|ticket| ticket.try_recv().is_ok()));
        assert!(load.rows.values().all(|log| log.sent == log.pushed), "seed {seed}");
    }
}

#[test]
fn overflow_from_a_full_batch_stays_ahead_of_later_writes() {
    let mut harness = Harness::new();
    harness.write("a1 b1 c1 a2 d1");
    let first = harness.poll_at(0).pop().unwrap();
    harness.write("a3 e1");
    // That batch moves `a2` out of the queue. It must wait behind `a1` and ahead of `a3`.
    let second = harness.poll_at(1).pop().unwrap();
    assert_eq!(rows(std::slice::from_ref(&second)), ["de"]);
    harness.complete_batch(first, "+++");
    let values: Vec<String> = harness.poll_at(20).iter().flat_map(values).collect();
    assert_eq!(values, ["2", "3"]);
}

fn values(batch: &Batch) -> Vec<String> {
    let value = |pending: &PendingWrite| match &pending.mutation.to_wire()[0].mutation {
        Some(v1::mutation::Mutation::Put(put)) => String::from_utf8_lossy(&put.value).into_owned(),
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
    harness.batcher.fail_missing_table(&gone, now);
    assert_eq!(harness.results(), "?-+");
}

#[test]
fn a_stale_view_rejection_is_retried_once_with_a_newer_view() {
    for delivery in [Delivery::Local, Delivery::Responded] {
        let mut harness = Harness::new();
        harness.write("a1 b1");
        let mut batch = harness.poll_at(5).pop().unwrap();
        for generation in [1, 2] {
            assert_eq!(harness.results(), "..");
            let outdated = Failure {
                error: ClientError::new(ErrorKind::InvalidArgument, Reason::FamilyNotFound, "x"),
                delivery,
                leader: None,
            };
            let result = BatchResult {
                region: 0,
                tablet_id: 2,
                generation,
                rows: batch.rows.into_iter().map(|row| (row, Err(outdated.clone()))).collect(),
            };
            let now = harness.now();
            harness.batcher.complete_batch(result, now, 0.0);
            if generation == 2 {
                break;
            }
            assert_eq!(harness.batcher.needs_view(), Some(Some(1)));
            harness.batcher.set_view(view(0, 2, &["", "m"]), now);
            batch = harness.poll_at(100).pop().unwrap();
        }
        assert_eq!(harness.results(), "--");
    }
}
