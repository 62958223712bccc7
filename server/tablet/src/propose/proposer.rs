//! The proposer: one task per tablet that assigns commit timestamps, batches writes (group commit) and submits commands
//! to Raft in order (R2, R7, O4).
//!
//! ```text
//! write() ─┐                       ┌ coalesce ┐   ┌ commit_ts ┐   ┌ submit in order ┐
//! cas()   ─┼─ bounded queue ──────►│ writes   ├──►│ from HLC  ├──►│ to the log      ├──► responses, as they commit
//! remote()─┘                       └──────────┘   └───────────┘   └─────────────────┘
//!                                                       ▲ every remote command is observed first (R7)
//! ```
//! It proposes only while this node is leader and has applied all entries of earlier terms. The published `hlc_max`
//! then covers every commit timestamp in the log. Proposals carry the term, so none can commit under a later leadership
//! that has seen other commit timestamps. Commit timestamp order thus equals submission order and log order (INV-20,
//! checked again at apply).
//!
//! `batcher` decides how long writes are collected. Conditional writes are collected too, and proposed in `rounds`.
//!
//! A closed timestamp is due when no commit timestamp has been assigned for an interval, whatever else is proposed. A
//! tablet that only receives must still report to its peers that it wrote nothing, or their watermarks would stall
//! (O14). Closed timestamps therefore bypass the queue, and only local commit timestamps postpone them.
//! `close_schedule` chooses the interval.

mod derived;
mod rounds;

use crate::command::cold;
use crate::command::expansion;
use crate::command::operation::set_schema::ChangeTime;
use crate::command::operation::write::ClientBatch;
use crate::command::operation::{closed_timestamp, set_schema, write};
use crate::command::response;
use crate::propose::batcher::Batcher;
use crate::propose::close_schedule::{CloseInputs, CloseSchedule};
use crate::propose::deadline::commit_ts_by;
use crate::propose::proposal::{AppliedBatch, Proposal, QueuedWrite, Request, Responder, reject, reply};
use crate::propose::timestamps::TimestampAllocator;
use crate::shared::Shared;
use crate::{clock_lead, error, mutants};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::limits::BATCH_EXPANDED_BYTES_MAX;
use tidemark_base::{Error, Hlc, Result, TableSchema};
use tidemark_consensus::attachments::{Attachment, attach};
use tidemark_consensus::{BatchSlot, Group, LeaderStatus, LogStore, Pending, ProposeError, Role};
use tidemark_records::cold_command::Operation;
use tidemark_runtime::{ByteBudget, CancellationToken, Permit, TimeKind, mutant};
use tokio::sync::{mpsc, oneshot, watch};

/// Maximum number of queued requests. Their total size is limited separately.
pub(crate) const QUEUE_LEN: usize = 8_192;

/// A command, with what its submission needs to know about it.
struct Submission {
    command: Bytes,
    /// The command carries a local commit timestamp.
    has_commit_ts: bool,
    /// 0 if it writes no rows.
    expanded_bytes: usize,
    files: Vec<Attachment>,
}

impl Submission {
    fn timed(command: Bytes, expanded_bytes: usize) -> Submission {
        Submission {
            has_commit_ts: true,
            ..Submission::untimed(command, expanded_bytes)
        }
    }

    fn untimed(command: Bytes, expanded_bytes: usize) -> Submission {
        Submission {
            command,
            has_commit_ts: false,
            expanded_bytes,
            files: Vec::new(),
        }
    }
}

/// The state of a tablet's proposer task.
pub(crate) struct Proposer {
    shared: Arc<Shared>,
    group: Group,
    log: Arc<dyn LogStore>,
    shutdown: CancellationToken,
    queue: mpsc::Receiver<Request>,
    status: watch::Receiver<LeaderStatus>,
    batcher: Batcher,
    /// A request that was dequeued but could not join the previous group commit.
    deferred: Option<Request>,
    /// The conditional writes that wait for a round. Their permits bound them.
    conditionals: VecDeque<rounds::Waiting>,
    /// The node's memory for evaluating them.
    evaluation_memory: ByteBudget,
    /// Submitted proposals. Each resolves to whether it carried a local commit timestamp.
    in_flight: FuturesUnordered<BoxFuture<'static, bool>>,
    /// How many of them carry one. Each of those advances the closed timestamp when it commits.
    local_in_flight: usize,
    timestamps: TimestampAllocator,
    closes: CloseSchedule,
    initial_schema: Option<Arc<TableSchema>>,
}

impl Proposer {
    pub(crate) fn new(
        shared: Arc<Shared>,
        group: Group,
        log: Arc<dyn LogStore>,
        shutdown: CancellationToken,
        queue: mpsc::Receiver<Request>,
        initial_schema: Option<Arc<TableSchema>>,
        evaluation_memory: ByteBudget,
    ) -> Proposer {
        Proposer {
            conditionals: VecDeque::new(),
            evaluation_memory,
            status: group.watch_leader(),
            batcher: Batcher::default(),
            timestamps: TimestampAllocator::new(shared.clone()),
            closes: CloseSchedule::new(&shared.settings, &shared.descriptor),
            in_flight: FuturesUnordered::new(),
            local_in_flight: 0,
            deferred: None,
            shared,
            group,
            log,
            shutdown,
            queue,
            initial_schema,
        }
    }

    /// Runs until the tablet stops, then fails all queued requests.
    pub(crate) async fn run(mut self) {
        while !self.shutdown.is_cancelled() {
            let status = *self.status.borrow_and_update();
            if status.leader_ready {
                self.lead(status).await;
                self.reject_held();
                continue;
            }
            let is_leader = status.role == Role::Leader;
            tokio::select! {
                _ = self.shutdown.cancelled() => break,
                changed = self.status.changed() => if changed.is_err() { break },
                // A leader that is not ready yet leaves requests queued, since it will be ready shortly.
                request = self.queue.recv(), if !is_leader => match request {
                    Some(request) => reject(request, error::not_leader(&self.shared.descriptor, status.leader)),
                    None => break,
                },
                Some(has_commit_ts) = self.in_flight.next() => self.on_completed(has_commit_ts),
            }
            if !is_leader && let Some(request) = self.deferred.take() {
                reject(request, error::not_leader(&self.shared.descriptor, status.leader));
            }
        }
        self.queue.close();
        while let Some(request) = self.deferred.take().or_else(|| self.queue.try_recv().ok()) {
            reject(request, error::stopped("the tablet is stopping on this node"));
        }
        // In-flight proposals complete when the Raft group stops, which happens next.
        while self.in_flight.next().await.is_some() {}
    }

    /// Fails the writes that were held when the leadership ended, and frees their slot.
    fn reject_held(&mut self) {
        let error = if self.shutdown.is_cancelled() {
            error::stopped("the tablet is stopping on this node")
        } else {
            error::not_leader(&self.shared.descriptor, self.status.borrow().leader)
        };
        for (_, responder, _) in std::mem::take(&mut self.batcher).take() {
            reply(responder, Err(error.clone()));
        }
        for (_, responder, _) in self.conditionals.drain(..) {
            reply(responder, Err(error.clone()));
        }
    }

    /// Proposes requests for as long as this node is leader in the term of `ready`.
    async fn lead(&mut self, ready: LeaderStatus) {
        let term = ready.term;
        self.timestamps.begin_term(ready);
        self.closes.on_activity(self.shared.clock.monotonic());
        if self.shared.schema().is_none()
            && let Some(schema) = self.initial_schema.clone()
        {
            let (responder, _) = oneshot::channel();
            self.propose_schema(term, &schema, responder, None).await;
        }
        while !self.shutdown.is_cancelled() {
            let due_in = self.closed_timestamp_due_in();
            // Takes priority over the queue and ignores the in-flight limit; at most one is in flight.
            if due_in == Some(Duration::ZERO) {
                let (responder, _) = oneshot::channel();
                self.propose_closed_timestamp(term, responder, None).await;
            }
            if let Some(request) = self.deferred.take() {
                self.propose(term, request).await;
                continue;
            }
            if !self.conditionals.is_empty() {
                match self.run_round(term).await {
                    Some(()) => continue,
                    None => return,
                }
            }
            let timer = due_in.filter(|wait| !wait.is_zero());
            let has_capacity = self.in_flight.len() < self.shared.settings.proposals_in_flight_max;
            tokio::select! {
                biased;
                _ = self.shutdown.cancelled() => return,
                Some(has_commit_ts) = self.in_flight.next() => self.on_completed(has_commit_ts),
                changed = self.status.changed() => {
                    let status = self.status.borrow_and_update();
                    if changed.is_err() || !status.leader_ready || status.term != term {
                        return;
                    }
                }
                slot = self.batcher.turn(&self.group), if has_capacity => self.propose_writes(term, slot).await,
                request = self.queue.recv(), if has_capacity => match request {
                    Some(request) => self.propose(term, request).await,
                    None => return,
                },
                _ = tokio::time::sleep(timer.unwrap_or(Duration::MAX)), if timer.is_some() => {}
            }
        }
    }

    fn on_completed(&mut self, has_commit_ts: bool) {
        self.local_in_flight -= usize::from(has_commit_ts);
        if has_commit_ts {
            self.batcher.on_completed();
        }
    }

    /// Time until the next closed timestamp is due. `None` if the table has no peers, the tablet is retired, the clock
    /// is untrusted, or a proposal with a local commit timestamp is held or in flight.
    fn closed_timestamp_due_in(&mut self) -> Option<Duration> {
        if self.local_in_flight > 0 || !self.batcher.is_empty() {
            return None;
        }
        let schema = self.shared.schema().filter(|_| !self.shared.is_retired())?;
        if schema.peers.is_empty() || self.shared.clock_distrust().is_some() {
            return None;
        }
        let state = self.shared.replication();
        let acked = schema
            .peers
            .iter()
            .map(|p| state.acked.get(p).copied().unwrap_or(0))
            .min();
        let unacked = state.feed_last_seq - acked.unwrap_or(0).max(state.last_rows_seq).min(state.feed_last_seq);
        Some(self.closes.due_in(CloseInputs {
            now: self.shared.clock.monotonic(),
            now_ms: self.shared.clock.now_ms(),
            since_assigned: self.timestamps.idle_time(),
            is_unapplied: Hlc(self.shared.assigned_hlc.load(Ordering::SeqCst)) > state.closed_hlc,
            rows_applied: state.rows_applied,
            unacked,
            stretch: self.shared.close_stretch.load(Ordering::Relaxed) as u32,
        }))
    }

    async fn propose(&mut self, term: u64, request: Request) {
        if let Err(error) = self.shared.check_not_retired() {
            return reject(request, error);
        }
        let Request { proposal, permit } = request;
        // These count as activity only if they apply rows. A failed heartbeat requests a closed timestamp, and must
        // add little load: overload may be why it failed.
        if !matches!(
            proposal,
            Proposal::Remote(..) | Proposal::Encoded(..) | Proposal::ClosedTimestamp(_)
        ) {
            self.closes.on_activity(self.shared.clock.monotonic());
            // These follow the held writes. The others may overtake them, or replication would cut every batch short.
            if !matches!(proposal, Proposal::Write(..) | Proposal::Conditional(..)) {
                self.submit_held(term).await;
            }
        }
        match proposal {
            Proposal::Write(write, responder) => {
                self.batcher.hold((write, responder, permit));
                if self.batcher.is_full() {
                    self.propose_writes(term, None).await;
                }
            }
            Proposal::Conditional(write, responder) => self.conditionals.push_back((write, responder, permit)),
            Proposal::Derived(derive, responder) => self.propose_derived(term, derive, responder, permit).await,
            Proposal::Remote(command, foreign, responder) => {
                let greatest_hlc = mutant!(HlcNotMerged => Hlc::MIN, else foreign.greatest_hlc);
                if let Err(error) = self.timestamps.observe_remote(greatest_hlc) {
                    return reply(responder, Err(error));
                }
                let submission = Submission::untimed(command, foreign.expanded_bytes);
                self.submit_and_reply(term, submission, responder, Some(permit)).await;
            }
            Proposal::SetSchema(schema, responder) => {
                self.propose_schema(term, &schema, responder, Some(permit)).await;
            }
            Proposal::ClosedTimestamp(responder) => self.propose_closed_timestamp(term, responder, Some(permit)).await,
            Proposal::Timed(foreign, encode, files, responder) => {
                let observed = self.timestamps.observe_remote(foreign.greatest_hlc);
                match observed.and_then(|()| self.timestamps.commit_ts(1)) {
                    Ok(commit_ts) => {
                        let submission = Submission {
                            files,
                            ..Submission::timed(encode(commit_ts), foreign.expanded_bytes)
                        };
                        self.submit_and_reply(term, submission, responder, Some(permit)).await;
                    }
                    Err(error) => reply(responder, Err(error)),
                }
            }
            Proposal::Encoded(command, responder) => {
                let replays = matches!(cold::operation(&command), Some(Operation::Replay(_)));
                let submission = Submission::untimed(command, if replays { self.replayed_bytes() } else { 0 });
                self.submit_and_reply(term, submission, responder, Some(permit)).await;
            }
        }
    }

    /// The expanded size of a command that may move rows out of the quarantine.
    fn replayed_bytes(&self) -> usize {
        match self.shared.replication().quarantine_bytes {
            0 => 0,
            _ => BATCH_EXPANDED_BYTES_MAX,
        }
    }

    /// Group commit: coalesces the held writes and those queued behind them into one entry, up to `proposal_bytes_max`.
    async fn propose_writes(&mut self, term: u64, slot: Option<BatchSlot>) {
        if self.batcher.is_empty() {
            return;
        }
        let bytes_max = self.shared.settings.proposal_bytes_max;
        while self.batcher.bytes() < bytes_max && self.deferred.is_none() {
            match self.queue.try_recv() {
                Ok(Request {
                    proposal: Proposal::Write(write, responder),
                    permit,
                }) if self.batcher.bytes() + write.batch.bytes().len() <= bytes_max => {
                    self.batcher.hold((write, responder, permit));
                }
                Ok(other) => self.deferred = Some(other),
                Err(_) => break,
            }
        }
        let in_flight = self.local_in_flight;
        self.submit_held(term).await;
        if self.local_in_flight > in_flight {
            self.batcher.on_submitted(self.local_in_flight, slot);
        }
    }

    /// Assigns timestamps to the held writes and submits them.
    async fn submit_held(&mut self, term: u64) {
        let writes = self.batcher.take();
        let mut batches = Vec::with_capacity(writes.len());
        let mut responders = Vec::with_capacity(writes.len());
        let (mut bytes, mut expanded) = (0, 0);
        for (write, responder, permit) in writes {
            if responder.is_closed() {
                continue;
            }
            match self.assign_timestamps(write) {
                Ok(assigned) => {
                    // Assigning timestamps re-encodes a batch, which can make it many times larger. Coalescing by the
                    // original sizes alone could produce an entry too large for a Raft message.
                    bytes += assigned.batch.bytes().len();
                    expanded += assigned.batch.expanded_bytes();
                    if bytes > self.shared.settings.proposal_bytes_max || expanded > BATCH_EXPANDED_BYTES_MAX {
                        (bytes, expanded) = (assigned.batch.bytes().len(), assigned.batch.expanded_bytes());
                        let full = (std::mem::take(&mut batches), std::mem::take(&mut responders));
                        self.submit_writes(term, full.0, full.1).await;
                    }
                    responders.push((assigned.clone(), responder, permit));
                    batches.push(assigned);
                }
                Err(error) => reply(responder, Err(error)),
            }
        }
        self.submit_writes(term, batches, responders).await;
    }

    fn assign_timestamps(&mut self, write: QueuedWrite) -> Result<ClientBatch> {
        let server_timestamps = write.request_id.is_some() && write.batch.has_server_timestamps();
        let batch = self.timestamps.with_timestamps(write.batch)?;
        Ok(ClientBatch {
            first: commit_ts_by(
                write.commit_deadline_ms,
                batch.rows_len(),
                &mut self.timestamps,
                &self.shared,
            )?,
            request_id: write.request_id,
            server_timestamps,
            partial: write.request_id.is_some() && write.partial_retries,
            batch,
        })
    }

    async fn submit_writes(&mut self, term: u64, batches: Vec<ClientBatch>, responders: Vec<ProposedWrite>) {
        if !batches.is_empty() {
            let done = move |outcome: Result<Bytes>| reply_to_writes(responders, outcome);
            let expanded = batches.iter().map(|client| client.batch.expanded_bytes()).sum();
            let submission = Submission::timed(write::encode_batches(&batches), expanded);
            self.submit(term, submission, done).await;
        }
    }

    /// Proposes a catalog schema, with the time if the clock is trusted. Apply decides whether the change needs one.
    async fn propose_schema(
        &mut self,
        term: u64,
        schema: &TableSchema,
        responder: Responder<Bytes>,
        permit: Option<Permit>,
    ) {
        // After a step back, the tombstone of a raised TTL would miss cells that some replicas have purged. A peer will
        // confirm or contradict the step.
        let in_doubt = !schema.peers.is_empty() && self.shared.clock_verdict.holdback().commit_ms < 0;
        let time = self
            .timestamps
            .commit_ts_under(schema, 1)
            .ok()
            .filter(|_| !in_doubt)
            .map(|commit_ts| ChangeTime {
                commit_ts,
                expiry_micros: self.shared.clock_verdict.now_micros(TimeKind::Expiry),
            });
        let submission = Submission {
            has_commit_ts: time.is_some(),
            ..Submission::untimed(set_schema::encode(schema, time), self.replayed_bytes())
        };
        self.group.announce_commits();
        self.submit_and_reply(term, submission, responder, permit).await;
    }

    async fn propose_closed_timestamp(&mut self, term: u64, responder: Responder<Bytes>, permit: Option<Permit>) {
        match self.timestamps.commit_ts(1) {
            Ok(commit_ts) => {
                let submission = Submission::timed(closed_timestamp::encode(commit_ts), 0);
                self.submit_and_reply(term, submission, responder, permit).await;
            }
            Err(error) => reply(responder, Err(error)),
        }
    }

    async fn submit_and_reply(
        &mut self,
        term: u64,
        submission: Submission,
        responder: Responder<Bytes>,
        permit: Option<Permit>,
    ) {
        let done = move |outcome| {
            reply(responder, outcome);
            drop(permit);
        };
        self.submit(term, submission, done).await;
    }

    /// Submits a command to the Raft log. `done` receives the body of its response.
    async fn submit(&mut self, term: u64, submission: Submission, done: impl FnOnce(Result<Bytes>) + Send + 'static) {
        let (command, has_commit_ts) = (submission.command, submission.has_commit_ts);
        self.shared
            .clock_verdict
            .record_commit_ms(self.timestamps.last_hlc().ms());
        let early = mutant!(AckBeforeQuorum => mutants::early_write_response(&command), else None);
        let versions = self.shared.schema().map(|schema| schema.versions).unwrap_or_default();
        let version = mutant!(CommandNotGated => tidemark_runtime::release::TEST_VERSION, else versions.local);
        let prefixed = has_commit_ts.then(|| clock_lead::prefixed(version, self.timestamps.lead_ms(), &command));
        let command = expansion::prefix(submission.expanded_bytes, prefixed.flatten().unwrap_or(command));
        let command = attach(command, &submission.files);
        let submitted = tokio::select! {
            submitted = self.group.submit_in_term(term, command) => submitted,
            _ = self.shutdown.cancelled() => {
                Err(ProposeError::Unknown("the tablet is stopping on this node".to_owned()))
            }
        };
        match submitted {
            Ok(pending) => {
                self.shared.counters.entries_proposed.inc();
                let (shared, log) = (self.shared.clone(), self.log.clone());
                self.local_in_flight += usize::from(has_commit_ts);
                self.in_flight.push(Box::pin(async move {
                    let outcome = outcome(&shared, &*log, pending);
                    done(mutant!(AckBeforeQuorum => mutants::ack_early(outcome, early).await, else outcome.await));
                    has_commit_ts
                }));
            }
            Err(error) => {
                let no_space = self.log.stalled_no_space();
                done(Err(error::propose(&self.shared.descriptor, error, no_space)));
            }
        }
    }
}

async fn outcome(shared: &Shared, log: &dyn LogStore, pending: Pending) -> Result<Bytes> {
    match pending.outcome().await {
        Ok(proposed) => response::body(&proposed.response),
        Err(error) => Err(error::propose(&shared.descriptor, error, log.stalled_no_space())),
    }
}

/// A proposed write: its batch, its result channel and its queue permit.
type ProposedWrite = (ClientBatch, Responder<AppliedBatch>, Permit);

fn reply_to_writes(responders: Vec<ProposedWrite>, outcome: Result<Bytes>) {
    let decoded = outcome.and_then(|body| response::decode_write(&body).map_err(response::decode_error));
    match decoded {
        Ok(outcomes) if outcomes.len() == responders.len() => {
            for ((proposed, responder, _permit), outcome) in responders.into_iter().zip(outcomes) {
                let applied = AppliedBatch {
                    first: proposed.first,
                    batch: Some(proposed.batch),
                    outcome,
                };
                reply(responder, Ok(applied));
            }
        }
        Ok(_) => responders.into_iter().for_each(|(_, responder, _)| {
            reply(
                responder,
                Err(Error::internal(
                    "apply returned results for the wrong number of batches",
                )),
            );
        }),
        Err(error) => responders
            .into_iter()
            .for_each(|(_, responder, _)| reply(responder, Err(error.clone()))),
    }
}
