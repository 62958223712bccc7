//! Proposes conditional writes in rounds; see [`crate::conditional`].
//!
//! Rounds alternate with everything else that is queued, so neither conditional nor plain writes can starve the other.

use super::{Proposer, Submission};
use crate::command::operation::conditional::{self, Conditional};
use crate::command::response;
use crate::conditional::{Allowance, Decision, READ_TIME_MAX, Round};
use crate::error;
use crate::propose::deadline::commit_ts_by;
use crate::propose::proposal::{Proposal, QueuedConditional, Responder, reply};
use crate::read::{READ_BYTES_MAX, decodes_blocks};
use crate::shared::Shared;
use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::{CommitTs, Error, ErrorKind, Reason, Result};
use tidemark_runtime::{ByteBudget, Permit, SharedClock, spawn_blocking};

/// The attempts of one round.
const ATTEMPTS_MAX: usize = 256;
/// No attempt starts later in a round than this, because plain writes are waiting.
const ROUND_TIME: Duration = Duration::from_millis(50);
/// The most that one step of a read counts towards [`READ_TIME_MAX`]. A longer one is the fault of the disk.
const STEP_TIME_MAX: Duration = Duration::from_millis(200);
/// The least memory that a round reserves while it reads. It also bounds the node's threads for rounds.
const ROUND_MEMORY_BYTES: usize = 2 << 20;
/// New values exist as cells, as a row, in the command and in the response.
const COPIES: usize = 4;

/// A conditional write with its result channel and its queue permit.
pub(super) type Waiting = (Box<QueuedConditional>, Responder<Option<Bytes>>, Permit);

/// The result of evaluating a round.
struct Evaluated {
    read_index: u64,
    /// One for each of the first attempts.
    decisions: Vec<Decision>,
    /// The memory of large results.
    reserved: Vec<Permit>,
}

impl Proposer {
    /// Proposes what is queued, and then one round. Returns `None` if the leadership has ended.
    pub(super) async fn run_round(&mut self, term: u64) -> Option<()> {
        let (mut status, shutdown) = (self.status.clone(), self.shutdown.clone());
        let deposed = async move {
            let ended = status.wait_for(|status| !status.leader_ready || status.term != term);
            drop(shutdown.run_until_cancelled(ended).await);
        };
        let mut deposed = std::pin::pin!(deposed);
        self.propose_queued(term, |_| true).await;
        self.submit_held(term).await;
        self.batcher.cancel_request();
        while !self.in_flight.is_empty() {
            tokio::select! {
                biased;
                () = &mut deposed => return None,
                Some(has_commit_ts) = self.in_flight.next() => self.on_completed(has_commit_ts),
            }
        }
        let memory = self.evaluation_memory.clone();
        let bytes = match self.shared.schema() {
            // INV-131. A quarter leaves room for other tablets and for large results.
            Some(schema) if decodes_blocks(&schema) => {
                (memory.capacity() / 4).clamp(ROUND_MEMORY_BYTES, READ_BYTES_MAX)
            }
            _ => ROUND_MEMORY_BYTES,
        };
        let reading = tokio::select! {
            biased;
            () = &mut deposed => return None,
            permit = memory.acquire(bytes.min(memory.capacity())) => permit,
        };
        self.propose_queued(term, |next| matches!(next, Proposal::Conditional(..)))
            .await;
        let attempts = self.assign_times();
        let Some(closed) = attempts.last().map(|last| last.attempt.commit_ts) else {
            return Some(());
        };
        let shared = self.shared.clone();
        let evaluating = spawn_blocking(move || {
            let _reading = reading;
            evaluate(&shared, &attempts, &memory)
        });
        let evaluated = tokio::select! {
            biased;
            () = &mut deposed => return None,
            evaluated = evaluating => evaluated,
        };
        match evaluated.unwrap_or_else(|e| Err(Error::internal(format!("a conditional write panicked: {e}")))) {
            Ok(evaluated) => self.submit_round(term, closed, evaluated).await,
            Err(error) => self
                .conditionals
                .drain(..)
                .for_each(|waiting| reply(waiting.1, Err(error.clone()))),
        }
        Some(())
    }

    /// Takes the requests that are queued now, up to the first that is not `wanted`.
    async fn propose_queued(&mut self, term: u64, wanted: fn(&Proposal) -> bool) {
        for _ in 0..=self.queue.len() {
            self.deferred = self.deferred.take().or_else(|| self.queue.try_recv().ok());
            let has_capacity = self.in_flight.len() < self.shared.settings.proposals_in_flight_max;
            match self.deferred.take_if(|next| has_capacity && wanted(&next.proposal)) {
                Some(request) => self.propose(term, request).await,
                None => return,
            }
        }
    }

    /// Gives the first waiting writes their times, and returns copies of them. Fails those that cannot get any.
    fn assign_times(&mut self) -> Vec<QueuedConditional> {
        let mut attempts = Vec::new();
        while attempts.len() < ATTEMPTS_MAX
            && let Some((write, responder, _)) = self.conditionals.get(attempts.len())
        {
            // If the caller has given up, committing the write could only surprise it.
            let timed = if responder.is_closed() {
                Err(error::stopped("the caller has left"))
            } else {
                self.with_times((**write).clone())
            };
            match timed {
                Ok(write) => attempts.push(write),
                Err(error) => {
                    if let Some((_, responder, _)) = self.conditionals.remove(attempts.len()) {
                        reply(responder, Err(error));
                    }
                }
            }
        }
        attempts
    }

    fn with_times(&mut self, mut write: QueuedConditional) -> Result<QueuedConditional> {
        let attempt = &mut write.attempt;
        attempt.clock_micros = self.shared.clock.now_micros();
        attempt.now_micros = if attempt.needs_timestamp() {
            self.timestamps.next_timestamp()?
        } else {
            attempt.clock_micros
        };
        attempt.commit_ts = commit_ts_by(write.commit_deadline_ms, 1, &mut self.timestamps, &self.shared)?;
        attempt.request_id_params.expiry_ms = attempt
            .commit_ts
            .ms()
            .saturating_add(self.shared.settings.request_id_ttl_ms);
        Ok(write)
    }

    /// Submits the command even if it writes nothing: a failure may be reported only if it was read from current state.
    async fn submit_round(&mut self, term: u64, closed: CommitTs, evaluated: Evaluated) {
        let (mut writes, mut responses, mut later) = (Vec::new(), Vec::new(), Vec::new());
        let waiting = self.conditionals.drain(..evaluated.decisions.len());
        for ((write, responder, permit), decision) in waiting.zip(evaluated.decisions) {
            match decision {
                Decision::Later => later.push((write, responder, permit)),
                Decision::Known(response) => reply(responder, response.map(Some)),
                Decision::Fail(error) => responses.push((Err(error), responder, permit)),
                Decision::Changed => responses.push((Ok(Bytes::new()), responder, permit)),
                // Even if its caller has left meanwhile, because later attempts may depend on it.
                Decision::Write(decided) => {
                    responses.push((response::body(&decided.response()), responder, permit));
                    writes.push(*decided);
                }
            }
        }
        later
            .into_iter()
            .rev()
            .for_each(|waiting| self.conditionals.push_front(waiting));
        let expanded = writes.iter().map(|write| write.sizes().1).sum();
        let command = conditional::encode(&Conditional {
            read_index: evaluated.read_index,
            closed,
            writes,
        });
        let reserved = evaluated.reserved;
        let done = move |outcome: Result<Bytes>| {
            for (response, responder, _permit) in responses {
                let result = match &outcome {
                    Ok(body) if body == conditional::APPLIED => response.map(Some),
                    Ok(_) => Ok(None),
                    Err(error) => Err(error.clone()),
                };
                reply(responder, result);
            }
            drop(reserved);
        };
        self.submit(term, Submission::timed(command, expanded), done).await;
    }
}

/// Blocks.
fn evaluate(shared: &Shared, attempts: &[QueuedConditional], memory: &ByteBudget) -> Result<Evaluated> {
    // INV-101: before everything that is read.
    let read_index = shared.applied_index.load(Ordering::SeqCst);
    let schema = shared.schema().ok_or_else(error::schema_pending)?;
    let engine = shared.engine().map_err(error::engine_error)?;
    let mut round = Round::new(&*engine, &schema, shared.replication().purge_horizon);
    let (began, mut decisions, reserved) = (shared.clock.monotonic(), Vec::new(), Mutex::new(Vec::new()));
    for QueuedConditional { attempt, caller, .. } in attempts {
        let stopwatch = Stopwatch::start(&shared.clock);
        let allowance = Allowance {
            should_continue: &|| caller.strong_count() > 0 && stopwatch.elapsed() < READ_TIME_MAX,
            reserve: &|bytes| reserve(memory, &mut reserved.lock(), bytes * COPIES),
        };
        decisions.push(round.decide(attempt, allowance));
        if shared.clock.monotonic() >= began + ROUND_TIME {
            break;
        }
    }
    Ok(Evaluated {
        read_index,
        decisions,
        reserved: reserved.into_inner(),
    })
}

/// Raises a round's memory to `bytes`. Half of the budget is enough for anything, so that small rounds leave room.
fn reserve(memory: &ByteBudget, reserved: &mut Vec<Permit>, bytes: usize) -> Result<()> {
    let held = ROUND_MEMORY_BYTES + reserved.iter().map(Permit::bytes).sum::<usize>();
    let missing = bytes.min(memory.capacity() / 2).saturating_sub(held);
    if missing > 0 {
        reserved.push(memory.try_acquire(missing).ok_or_else(|| {
            let message = format!(
                "other appends to large values hold the {} bytes for them",
                memory.capacity()
            );
            Error::new(ErrorKind::Busy, Reason::NodeBusy, message)
                .action("retry after the delay, with fewer concurrent requests")
                .retry_after(Duration::from_millis(100))
        })?);
    }
    Ok(())
}

/// Adds up the time between its readings, each up to [`STEP_TIME_MAX`].
struct Stopwatch<'a> {
    clock: &'a SharedClock,
    /// The time of the last reading, and the sum until then.
    state: Mutex<(Duration, Duration)>,
}

impl Stopwatch<'_> {
    fn start(clock: &SharedClock) -> Stopwatch<'_> {
        let state = Mutex::new((clock.monotonic(), Duration::ZERO));
        Stopwatch { clock, state }
    }

    fn elapsed(&self) -> Duration {
        let (now, mut state) = (self.clock.monotonic(), self.state.lock());
        *state = (now, state.1 + now.saturating_sub(state.0).min(STEP_TIME_MAX));
        state.1
    }
}
