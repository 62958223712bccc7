//! Tests of the batcher's ordering and request ID guarantees under seeded random limits, faults and routing changes.

use super::WriterOptions;
use super::batcher::Batcher;
use super::batcher_tests::{failure, view};
use crate::Timestamp;
use crate::error::{Delivery, Result};
use crate::model::mutation::RowMutation;
use crate::options::RetryPolicy;
use crate::writer::pending::{Batch, BatchResult, PendingWrite, RequestId};
use bytes::Bytes;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::ErrorKind;
use tidemark_proto::v1;
use tokio::sync::oneshot;
use tokio::time::Instant;

const NEVER: Duration = Duration::from_secs(1_000_000);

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
    tickets: Vec<oneshot::Receiver<Result<Arc<str>>>>,
    /// The request ID with which each write was last sent, by row and number.
    request_ids: HashMap<(Bytes, usize), RequestId>,
    timeout: Duration,
    revision: u64,
    start: Instant,
    now_ms: u64,
}

impl RandomLoad {
    fn new(seed: u64, timeout: Duration) -> RandomLoad {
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
            batcher: Batcher::new(
                options,
                RetryPolicy {
                    deadline: timeout,
                    ..RetryPolicy::default()
                },
                0,
            ),
            rng,
            rows: HashMap::new(),
            in_flight: Vec::new(),
            tickets: Vec::new(),
            request_ids: HashMap::new(),
            timeout,
            revision: 0,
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
        self.revision += 1;
        let cuts: [&[&str]; 4] = [&[""], &["", "c"], &["", "b", "d"], &["b", "d"]];
        let starts = cuts[self.rng.below(cuts.len())];
        let now = self.now();
        self.batcher.set_view(view(0, self.revision, starts), now);
    }

    fn push(&mut self) {
        let row = Bytes::from_static([&b"a"[..], b"b", b"c", b"d"][self.rng.below(4)]);
        let log = self.rows.entry(row.clone()).or_default();
        let (done, ticket) = oneshot::channel();
        let put = RowMutation::new(&row).put("m", "q", Timestamp::from_micros(log.pushed as i64), "value");
        log.pushed += 1;
        let now = self.now();
        let deadline = now + self.timeout;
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
                assert!(pending.deadline > now, "seed {seed}: an expired write was sent");
                let in_turn = number <= log.sent || self.timeout != NEVER;
                assert!(in_turn, "seed {seed}: {row:?} {number} before {}", log.sent);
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
            self.check_request_id(&batch, seed);
            self.in_flight.push(batch);
        }
    }

    /// Checks that the batch has every write that will be retried with its request ID between its smallest and greatest
    /// key.
    fn check_request_id(&mut self, batch: &Batch, seed: u64) {
        let write = |pending: &PendingWrite| (pending.mutation.row().clone(), number(pending));
        let writes: Vec<_> = batch.rows.iter().map(write).collect();
        let keys = &writes.iter().min().unwrap().0..=&writes.iter().max().unwrap().0;
        let mut known = self
            .request_ids
            .iter()
            .filter(|(_, request_id)| **request_id == batch.request_id);
        let omitted = known.any(|(write, _)| keys.contains(&&write.0) && !writes.contains(write));
        assert!(!omitted || self.timeout != NEVER, "seed {seed}: a write is omitted");
        let before: Vec<_> = writes.iter().map(|write| self.request_ids.get(write)).collect();
        assert!(
            before.iter().all(|request_id| *request_id == before[0]),
            "seed {seed}: request IDs are mixed"
        );
        self.request_ids
            .extend(writes.into_iter().map(|write| (write, batch.request_id)));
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
            if outcome
                .as_ref()
                .err()
                .is_none_or(|failure| failure.error.kind() == ErrorKind::InvalidArgument)
            {
                self.request_ids
                    .remove(&(pending.mutation.row().clone(), number(&pending)));
            }
            rows.push((pending, outcome));
        }
        // A failed write that a later one overtook is not retried.
        let rows_written = &self.rows;
        self.request_ids
            .retain(|(row, number), _| *number >= rows_written[row].written);
        let result = BatchResult {
            region: 0,
            tablet_id: batch.view.tablets[batch.tablet].id,
            revision: batch.view.revision,
            request_id: batch.request_id,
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
        let mut load = RandomLoad::new(seed, NEVER);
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
        load.revision += 1;
        let (now, whole) = (load.now(), view(0, load.revision, &["", "c"]));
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
fn every_write_completes_when_deadlines_pass_at_random() {
    for seed in 0..500 {
        let mut load = RandomLoad::new(seed, Duration::from_millis(150));
        for _ in 0..300 {
            match load.rng.below(10) {
                0..=4 => load.push(),
                5 | 6 => load.poll(seed),
                7 => load.respond(false),
                8 => load.new_view(),
                _ => load.now_ms += load.rng.below(100) as u64,
            }
        }
        // Polling only when the batcher asks for it must be enough.
        for _ in 0..10_000 {
            while !load.in_flight.is_empty() {
                load.respond(false);
            }
            let Some(at) = load.batcher.wake_at() else { break };
            load.now_ms = load.now_ms.max((at - load.start).as_micros().div_ceil(1_000) as u64);
            load.poll(seed);
        }
        assert!(load.batcher.is_idle(), "seed {seed}: a write never completed");
        assert!(load.tickets.iter_mut().all(|ticket| ticket.try_recv().is_ok()));
    }
}
