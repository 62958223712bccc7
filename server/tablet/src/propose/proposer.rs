//! The one task per tablet that stamps and proposes (R2, R7, O4).
//!
//! ```text
//! write() ─┐                       ┌ coalesce ┐   ┌ stamp ┐   ┌ submit in order ┐
//! cas()   ─┼─ bounded queue ──────►│ writes   ├──►│ HLC   ├──►│ to the log      ├──► answers, as they commit
//! remote()─┘                       └──────────┘   └───────┘   └─────────────────┘
//!                                                     ▲ every remote command is observed first (R7)
//! ```
//! It works only while this node leads and has applied everything of earlier terms: then the published `hlc_max` is above
//! every stamp in the log, and proposals carry the term, so that none can be committed by a later leadership that has seen
//! other stamps. Order of stamps = order of submission = order in the log (INV-20, checked again by apply).
//!
//! Versions that the server gives are given here too, in the same order: who has read a value writes above it. Requests are admitted
//! side by side, so a version from there could be lower than that of a put which is before it in the log. A check-and-mutate that
//! has found the put would then write beneath it, and the next one would find the same and go on as well.
//!
//! A close is due when nothing was stamped for a while, whatever else is proposed meanwhile: a tablet that only receives
//! must tell its peers all the same that it wrote nothing, or their watermarks would stand still (O14). So it comes before
//! the queue, and only what carries a stamp of this region puts it off.

use crate::apply::log_clock::log_micros;
use crate::command::operation::check_and_mutate::CheckAndMutateCommand;
use crate::command::operation::read_modify_write::ReadModifyWriteCommand;
use crate::command::operation::{check_and_mutate, close, read_modify_write, remote, set_schema, write};
use crate::command::response::{self, Failures};
use crate::error;
use crate::shared::Shared;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_base::normalize::normalize;
use tidemark_base::{CommitTs, Error, ErrorKind, PackedBatch, Reason, Result, TableSchema, limits};
use tidemark_consensus::{Group, GroupStatus, LogStore, Pending, ProposeError, Role};
use tidemark_runtime::mutants::{Mutant, is_active};
use tidemark_runtime::{CancellationToken, HlcClock, Permit, hlc_from_ms};
use tokio::sync::{mpsc, oneshot, watch};

/// Requests that wait in the queue, whatever their size; their bytes have a budget of their own.
pub(crate) const QUEUE_LEN: usize = 8_192;
/// How many closing stamps that no peer took pile up before they come ten times slower.
const CLOSES_UNTAKEN_MAX: u64 = 100;
/// How long a schema without an answer counts as on its way at most: a disk that is full stays so for long.
const SETTLED_WITHIN: Duration = Duration::from_secs(24 * 3_600);
/// Bytes of a conditional write in the log. It may be larger than its request, and whoever sends the log on has the limit of a request
/// (24 MiB): an entry above that would stay on the leader, and with it every write of the tablet behind it. Other commands are bounded
/// by their batches.
const CONDITIONAL_BYTES_MAX: usize = 20 << 20;

/// Where an answer goes.
pub(crate) type Answer<T> = oneshot::Sender<Result<T>>;

/// A request to the proposer. The permit stands for its bytes until it is answered.
pub(crate) struct Request {
    pub(crate) what: What,
    pub(crate) permit: Permit,
}

/// What is asked.
pub(crate) enum What {
    /// Rows in normal form, unless the server has to give versions. Answered with the stamp of the first row and the rows that apply
    /// rejected.
    Write(PackedBatch, Answer<(CommitTs, Failures)>),
    /// The stamp, versions and the token's expiry are filled in here.
    CheckAndMutate(Box<CheckAndMutateCommand>, Answer<Bytes>),
    /// The stamp, the version and the token's expiry are filled in here.
    ReadModifyWrite(Box<ReadModifyWriteCommand>, Answer<Bytes>),
    /// An encoded remote batch and the greatest hlc in it.
    Remote(Bytes, u64, Answer<Bytes>),
    /// A schema as the catalog has it, and whether a tablet with rows rejects a new peer.
    SetSchema(Arc<TableSchema>, bool, Answer<Bytes>),
    /// A closing stamp.
    Close(Answer<Bytes>),
    /// A command that needs no stamp.
    Plain(Bytes, Answer<Bytes>),
}

/// See the module.
pub(crate) struct Proposer {
    shared: Arc<Shared>,
    group: Group,
    log: Arc<dyn LogStore>,
    shutdown: CancellationToken,
    queue: mpsc::Receiver<Request>,
    status: watch::Receiver<GroupStatus>,
    /// Taken from the queue, but could not be joined with what was proposed.
    held: Option<Request>,
    /// True for those that carry a stamp of this region.
    in_flight: FuturesUnordered<BoxFuture<'static, bool>>,
    /// How many of them do: each closes the log up to its stamp when it commits.
    stamped_in_flight: usize,
    hlc: HlcClock,
    /// The greatest version that a server gave to anything in the log, or a little more.
    timestamp_last: i64,
    initial_schema: Option<Arc<TableSchema>>,
    /// The last schema that was proposed, for as long as its answer is waited for.
    schema_under_way: Weak<TableSchema>,
    /// Monotonic time of the last stamp.
    stamped_at: Duration,
}

impl Proposer {
    pub(crate) fn new(
        shared: Arc<Shared>,
        group: Group,
        log: Arc<dyn LogStore>,
        shutdown: CancellationToken,
        queue: mpsc::Receiver<Request>,
        initial_schema: Option<Arc<TableSchema>>,
    ) -> Proposer {
        Proposer {
            status: group.watch(),
            hlc: HlcClock::new(shared.clock.clone(), 0),
            stamped_at: shared.clock.monotonic(),
            in_flight: FuturesUnordered::new(),
            stamped_in_flight: 0,
            timestamp_last: 0,
            schema_under_way: Weak::new(),
            held: None,
            shared,
            group,
            log,
            shutdown,
            queue,
            initial_schema,
        }
    }

    /// Runs until the tablet stops; then answers everything that waits.
    pub(crate) async fn run(mut self) {
        while !self.shutdown.is_cancelled() {
            let status = self.status.borrow_and_update().clone();
            if status.leader_ready {
                self.lead(status.term).await;
                continue;
            }
            let leads = status.role == Role::Leader;
            tokio::select! {
                _ = self.shutdown.cancelled() => break,
                changed = self.status.changed() => if changed.is_err() { break },
                // A leader that is not ready yet lets requests wait: it will be in a moment.
                request = self.queue.recv(), if !leads => match request {
                    Some(request) => reject(request, error::not_leader(&self.shared.descriptor, status.leader)),
                    None => break,
                },
                Some(stamped) = self.in_flight.next() => self.landed(stamped),
            }
            if !leads && let Some(request) = self.held.take() {
                reject(request, error::not_leader(&self.shared.descriptor, status.leader));
            }
        }
        self.queue.close();
        while let Some(request) = self.held.take().or_else(|| self.queue.try_recv().ok()) {
            reject(request, error::stopped("the tablet is stopping on this node"));
        }
        // What is in flight is answered by the group's end, which comes next.
        while self.in_flight.next().await.is_some() {}
    }

    /// Proposes while this node leads in that term.
    async fn lead(&mut self, term: u64) {
        self.observe(self.shared.replication().hlc_max);
        self.stamped_at = self.shared.clock.monotonic();
        if self.shared.schema().is_none()
            && let Some(schema) = self.initial_schema.clone()
        {
            let (answer, _) = oneshot::channel();
            self.propose_schema(term, &schema, false, answer, None).await;
        }
        while !self.shutdown.is_cancelled() {
            let close_in = self.close_in();
            // Before everything else, and above the bound on proposals in flight: there is one at most.
            if close_in == Some(Duration::ZERO) {
                let (answer, _) = oneshot::channel();
                self.propose_close(term, answer, None).await;
            }
            if let Some(request) = self.held.take() {
                self.propose(term, request).await;
                continue;
            }
            let room = self.in_flight.len() < self.shared.settings.proposals_in_flight_max;
            tokio::select! {
                biased;
                _ = self.shutdown.cancelled() => return,
                Some(stamped) = self.in_flight.next() => self.landed(stamped),
                changed = self.status.changed() => {
                    let status = self.status.borrow_and_update();
                    if changed.is_err() || !status.leader_ready || status.term != term {
                        return;
                    }
                }
                request = self.queue.recv(), if room => match request {
                    Some(request) => self.propose(term, request).await,
                    None => return,
                },
                _ = tokio::time::sleep(close_in.unwrap_or(Duration::MAX)), if close_in.is_some_and(|wait| !wait.is_zero()) => {}
            }
        }
    }

    fn landed(&mut self, stamped: bool) {
        self.stamped_in_flight -= usize::from(stamped);
    }

    /// How long until the tablet is due to say that nothing was written. Only with peers, and only if nothing is in flight
    /// that says more.
    fn close_in(&self) -> Option<Duration> {
        let schema = self.shared.schema()?;
        if schema.peers.is_empty() || self.stamped_in_flight > 0 || self.rejected_stamping().is_some() {
            return None;
        }
        let state = self.shared.replication();
        let taken = schema
            .peers
            .iter()
            .map(|p| state.acked.get(p).copied().unwrap_or(0))
            .min();
        let untaken = state.feed_last_seq - taken.unwrap_or(0).max(state.last_rows_seq).min(state.feed_last_seq);
        let slower = if untaken > CLOSES_UNTAKEN_MAX { 10 } else { 1 };
        let interval = Duration::from_millis(self.shared.settings.closed_timestamp_interval_ms * slower);
        let since = self.shared.clock.monotonic().saturating_sub(self.stamped_at);
        Some(interval.saturating_sub(since))
    }

    async fn propose(&mut self, term: u64, request: Request) {
        let Request { what, permit } = request;
        match what {
            What::Write(batch, answer) => self.propose_writes(term, batch, answer, permit).await,
            What::CheckAndMutate(command, answer) => match self.complete_check(*command) {
                Ok(command) => self.submit_answered(term, command, true, answer, Some(permit)).await,
                Err(error) => {
                    drop(permit);
                    reply(answer, Err(error));
                }
            },
            What::ReadModifyWrite(command, answer) => match self.complete_modify(*command) {
                Ok(command) => self.submit_answered(term, command, true, answer, Some(permit)).await,
                Err(error) => {
                    drop(permit);
                    reply(answer, Err(error));
                }
            },
            What::Remote(batch, greatest_hlc, answer) => {
                // R8 before R7: a peer whose clock runs ahead must not drag ours along.
                let offset_max = Duration::from_millis(limits::MAX_OFFSET_MS);
                // Planted: facts of a peer come in, and our own time stays where it is.
                let greatest_hlc = match is_active(Mutant::HlcNotMerged) {
                    true => 0,
                    false => greatest_hlc,
                };
                if let Err(ahead) = self.hlc.observe_within(greatest_hlc, offset_max) {
                    let text = ahead.to_string();
                    let error = Error::unavailable(Reason::PeerClockAhead, text, Duration::from_secs(1));
                    return reply(answer, Err(error));
                }
                self.observe(greatest_hlc);
                let command = remote::encode(self.shared.settings.quarantine_bytes_max, &batch);
                self.submit_answered(term, command, false, answer, Some(permit)).await;
            }
            What::SetSchema(schema, require_empty, answer) => {
                self.propose_schema(term, &schema, require_empty, answer, Some(permit))
                    .await;
            }
            What::Close(answer) => self.propose_close(term, answer, Some(permit)).await,
            What::Plain(command, answer) => self.submit_answered(term, command, false, answer, Some(permit)).await,
        }
    }

    /// Joins the writes that wait behind this one into one entry, up to the bound.
    async fn propose_writes(
        &mut self,
        term: u64,
        batch: PackedBatch,
        answer: Answer<(CommitTs, Failures)>,
        permit: Permit,
    ) {
        let mut bytes = batch.bytes().len();
        let mut writes = vec![(batch, answer, permit)];
        while bytes < self.shared.settings.proposal_bytes_max {
            match self.queue.try_recv() {
                Ok(Request {
                    what: What::Write(batch, answer),
                    permit,
                }) if bytes + batch.bytes().len() <= self.shared.settings.proposal_bytes_max => {
                    bytes += batch.bytes().len();
                    writes.push((batch, answer, permit));
                }
                Ok(other) => {
                    self.held = Some(other);
                    break;
                }
                Err(_) => break,
            }
        }
        let mut stamped = Vec::with_capacity(writes.len());
        let mut answers = Vec::with_capacity(writes.len());
        let mut bytes = 0;
        for (batch, answer, permit) in writes {
            let batch = self.with_timestamps(batch);
            match batch.and_then(|batch| Ok((self.commit_ts(batch.rows_len())?, batch))) {
                Ok((first, batch)) => {
                    // Given its versions a batch is written anew, and may be many times as large as it came: joined by their first size,
                    // a few would make an entry that no message between nodes can carry.
                    bytes += batch.bytes().len();
                    if bytes > self.shared.settings.proposal_bytes_max {
                        bytes = batch.bytes().len();
                        let full = (std::mem::take(&mut stamped), std::mem::take(&mut answers));
                        self.submit_writes(term, full.0, full.1).await;
                    }
                    stamped.push((first, batch));
                    answers.push((first, answer, permit));
                }
                Err(error) => reply(answer, Err(error)),
            }
        }
        self.submit_writes(term, stamped, answers).await;
    }

    async fn submit_writes(&mut self, term: u64, stamped: Vec<(CommitTs, PackedBatch)>, answers: Vec<Proposed>) {
        if !stamped.is_empty() {
            let done = move |outcome: Result<Bytes>| answer_writes(answers, outcome);
            self.submit(term, write::encode(&stamped), true, done).await;
        }
    }

    fn complete_check(&mut self, mut command: CheckAndMutateCommand) -> Result<Bytes> {
        for batch in [&mut command.on_match, &mut command.on_mismatch] {
            *batch = batch.take().map(|batch| self.with_timestamps(batch)).transpose()?;
        }
        command.commit_ts = self.commit_ts(1)?;
        command.terms.expiry_ms = self.expiry_ms(command.commit_ts);
        bounded(check_and_mutate::encode(&command))
    }

    fn complete_modify(&mut self, mut command: ReadModifyWriteCommand) -> Result<Bytes> {
        command.now_micros = self.next_timestamp()?;
        command.commit_ts = self.commit_ts(1)?;
        command.terms.expiry_ms = self.expiry_ms(command.commit_ts);
        bounded(read_modify_write::encode(&command))
    }

    /// Proposes a schema of the catalog with the limits that this tablet has gone by (see `set_schema.rs`).
    async fn propose_schema(
        &mut self,
        term: u64,
        wanted: &TableSchema,
        require_empty: bool,
        answer: Answer<Bytes>,
        permit: Option<Permit>,
    ) {
        let applied = self.shared.schema();
        let known = applied.as_ref().map_or(0, |schema| schema.revision);
        let under_way = self.schema_under_way.upgrade().map_or(0, |schema| schema.revision);
        // Whether the tablet will go by that one is for apply to say, and the history follows from it.
        if known < under_way && under_way < wanted.revision {
            let text = "an earlier schema is on its way to the tablet";
            let error = Error::unavailable(Reason::SchemaChanging, text, Duration::from_millis(50));
            return reply(answer, Err(error));
        }
        let mut schema = wanted.clone();
        if let Some(applied) = applied {
            set_schema::keep_history(&mut schema, &applied, self.hlc.last(), self.shared.clock.now_micros());
        }
        let schema = Arc::new(schema);
        self.schema_under_way = Arc::downgrade(&schema);
        let command = set_schema::encode(&schema, require_empty);
        let (group, shutdown) = (self.group.clone(), self.shutdown.child_token());
        let done = move |outcome: Result<Bytes>| {
            let unknown = outcome.as_ref().is_err_and(|e| e.kind() == ErrorKind::UnknownOutcome);
            reply(answer, outcome);
            drop(permit);
            if unknown {
                tokio::spawn(async move {
                    tokio::select! {
                        () = keep_until_settled(schema, group, term) => {}
                        _ = shutdown.cancelled() => {}
                    }
                });
            }
        };
        self.submit(term, command, false, done).await;
    }

    async fn propose_close(&mut self, term: u64, answer: Answer<Bytes>, permit: Option<Permit>) {
        match self.commit_ts(1) {
            Ok(commit_ts) => {
                self.submit_answered(term, close::encode(commit_ts), true, answer, permit)
                    .await;
            }
            Err(error) => reply(answer, Err(error)),
        }
    }

    async fn submit_answered(
        &mut self,
        term: u64,
        command: Bytes,
        stamped: bool,
        answer: Answer<Bytes>,
        permit: Option<Permit>,
    ) {
        let done = move |outcome| {
            reply(answer, outcome);
            drop(permit);
        };
        self.submit(term, command, stamped, done).await;
    }

    /// Gives a command its place in the log's order; `done` gets the body of its response.
    async fn submit(
        &mut self,
        term: u64,
        command: Bytes,
        stamped: bool,
        done: impl FnOnce(Result<Bytes>) + Send + 'static,
    ) {
        let hasty = crate::mutants::hasty_answer(&command);
        let submitted = tokio::select! {
            submitted = self.group.submit_in_term(term, command) => submitted,
            _ = self.shutdown.cancelled() => Err(ProposeError::Unknown("the tablet is stopping on this node".to_owned())),
        };
        match submitted {
            Ok(pending) => {
                self.shared.counters.entries_proposed.inc();
                let (shared, log) = (self.shared.clone(), self.log.clone());
                self.stamped_in_flight += usize::from(stamped);
                self.in_flight.push(Box::pin(async move {
                    let outcome = outcome(&shared, &*log, pending);
                    done(match hasty {
                        None => outcome.await,
                        Some(answer) => crate::mutants::answer_in_haste(outcome, answer).await,
                    });
                    stamped
                }));
            }
            Err(error) => {
                let no_space = self.log.stalled_no_space();
                done(Err(error::propose(&self.shared.descriptor, error, no_space)));
            }
        }
    }

    /// A fact with that stamp stands in the log before everything that is proposed from now on.
    fn observe(&mut self, hlc: u64) {
        self.hlc.observe(hlc);
        // The end of the stamp's millisecond: what got its version together with the stamp has none above it.
        self.timestamp_last = self.timestamp_last.max(log_micros(hlc).saturating_add(999));
    }

    /// The batch in normal form (R5). What names all its versions was brought into it when it was admitted.
    fn with_timestamps(&mut self, batch: PackedBatch) -> Result<PackedBatch> {
        match batch.has_server_timestamps() {
            true => normalize(&batch, self.next_timestamp()?),
            false => Ok(batch),
        }
    }

    /// The version of what names none: the time, and above every version that a server gave before.
    fn next_timestamp(&mut self) -> Result<i64> {
        self.check_clock()?;
        let now = self.shared.clock.now_micros();
        let next = self.timestamp_last.saturating_add(1);
        // A log that is further ahead comes of a clock that was badly wrong. To follow it would be worse: nothing would expire in time.
        let follows = next.saturating_sub(now) <= limits::MAX_FUTURE_MICROS_DEFAULT;
        self.timestamp_last = if follows { next.max(now) } else { now.max(0) };
        // Of the versions before it the next leader knows only what the stamps say.
        self.hlc
            .observe(hlc_from_ms(self.timestamp_last.unsigned_abs() / 1_000));
        Ok(self.timestamp_last)
    }

    /// R8: nothing is given out by a clock that is not believed.
    fn check_clock(&self) -> Result<()> {
        let Some(reason) = self.rejected_stamping() else {
            return Ok(());
        };
        let text = format!("this node's clock is not trusted: {reason}");
        Err(Error::unavailable(Reason::ClockSkew, text, Duration::from_millis(500)))
    }

    /// The first of `count` stamps, above every stamp given or observed before.
    fn commit_ts(&mut self, count: usize) -> Result<CommitTs> {
        let schema = self.shared.schema().ok_or_else(crate::apply::context::schema_pending)?;
        self.check_clock()?;
        self.stamped_at = self.shared.clock.monotonic();
        let count =
            u32::try_from(count).map_err(|_| Error::internal("a batch with more rows than a batch can have"))?;
        Ok(CommitTs {
            epoch: schema.epoch,
            hlc: self.hlc.reserve(count),
            region: schema.region,
        })
    }

    fn rejected_stamping(&self) -> Option<String> {
        self.shared.rejected_stamping()
    }

    fn expiry_ms(&self, commit_ts: CommitTs) -> u64 {
        commit_ts.ms().saturating_add(self.shared.settings.token_ttl_ms)
    }
}

fn bounded(command: Bytes) -> Result<Bytes> {
    if command.len() <= CONDITIONAL_BYTES_MAX {
        return Ok(command);
    }
    let text = format!(
        "the operation takes {} bytes in the log, over the limit of {CONDITIONAL_BYTES_MAX}",
        command.len()
    );
    Err(Error::invalid(Reason::OperationTooLarge, text).action("change less of the row at a time"))
}

async fn outcome(shared: &Shared, log: &dyn LogStore, pending: Pending) -> Result<Bytes> {
    match pending.outcome().await {
        Ok(proposed) => response::body(&proposed.response),
        Err(error) => Err(error::propose(&shared.descriptor, error, log.stalled_no_space())),
    }
}

/// A schema that was not answered for in time is on its way until everything that the log holds now is applied, or until a later
/// leadership, which begins when all before it is.
async fn keep_until_settled(schema: Arc<TableSchema>, group: Group, term: u64) {
    let last = group.status().last_index;
    let settled = |status: &GroupStatus| status.applied_index >= last || status.term != term;
    // An error: that long was not enough.
    let _ = group.wait(SETTLED_WITHIN, "to settle a schema", settled).await;
    drop(schema);
}

/// A write that was proposed: its first stamp, where its answer goes, and its bytes in the budget.
type Proposed = (CommitTs, Answer<(CommitTs, Failures)>, Permit);

fn answer_writes(answers: Vec<Proposed>, outcome: Result<Bytes>) {
    let decoded = outcome.and_then(|body| response::decode_write(&body).map_err(response::defect));
    match decoded {
        Ok(failures) if failures.len() == answers.len() => {
            for ((first, answer, _permit), failures) in answers.into_iter().zip(failures) {
                reply(answer, Ok((first, failures)));
            }
        }
        Ok(_) => answers.into_iter().for_each(|(_, answer, _)| {
            reply(
                answer,
                Err(Error::internal("apply answered for another number of batches")),
            );
        }),
        Err(error) => answers
            .into_iter()
            .for_each(|(_, answer, _)| reply(answer, Err(error.clone()))),
    }
}

fn reject(request: Request, error: Error) {
    match request.what {
        What::Write(_, answer) => reply(answer, Err(error)),
        What::CheckAndMutate(_, answer)
        | What::ReadModifyWrite(_, answer)
        | What::Remote(_, _, answer)
        | What::SetSchema(_, _, answer)
        | What::Close(answer)
        | What::Plain(_, answer) => reply(answer, Err(error)),
    }
}

/// The caller may have stopped waiting; then nobody needs the answer.
fn reply<T>(answer: Answer<T>, outcome: Result<T>) {
    let _ = answer.send(outcome);
}
