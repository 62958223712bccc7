//! `Write`: partitions a request by tablet, sends each part to its tablet's leader and merges the results per row.
//!
//! Tablets are written concurrently, with one RPC per node, and a failing tablet fails only its own rows. A row counts
//! as written once every tablet that it touches has committed it. Only a range delete can touch more than one. A part
//! that a split has rejected is partitioned again and written to the children.
//!
//! ```text
//! results of the row's tablets                result of the row
//! all applied                                 written
//! all failed, or all with unknown outcome     the first tablet's error
//! mixed                                       UNKNOWN_OUTCOME / PARTIALLY_APPLIED, listing the tablets of each kind
//! ```

use crate::context::{ServiceContext, TableView, may_be_stale_view};
use crate::convert::{check_range_deletes, commit_deadline, request_id};
use crate::data::history::commit_interval;
use crate::data::new_columns::Findings;
use crate::data::partition::{Partitioned, SubBatch, partition_packed, partition_rows};
use crate::data::peer_wait::{PeerWait, confirm};
use crate::data::resend::{has_links, sign};
use crate::data::write_order::{OrderSlot, OrderSlots, StreamOrder, Submitted, Turn};
use crate::rpc::absent_peer::name_peers;
use crate::rpc::admission::Admission;
use crate::rpc::call::Call;
use crate::rpc::errors::{Failure, from_wire, row_failures};
use crate::rpc::forward::{
    Forwarding, Idempotency, Outbox, ReplicaChoice, at_leader, forward_write, hint, tablet_split,
};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, PackedBatch, Reason, TabletId, WriteKind, limits};
use tidemark_proto::v1;
use tidemark_tablet::{Tablet, WriteOptions, WriteOutcome};
use tokio::sync::oneshot;

/// How often a request is planned, if it keeps finding columns that have no type yet.
const NEW_COLUMN_ATTEMPTS: usize = 8;
const NEW_COLUMN_RETRY: Duration = Duration::from_millis(50);

/// A validated and partitioned write request.
pub struct Plan {
    table: TableView,
    partitioned: Partitioned,
    options: WriteOptions,
    /// The tablet that the sender expected to hold the rows, if it no longer exists.
    outdated: Option<TabletId>,
    expanded_bytes: usize,
    /// The request's packed batch, if the response has signed commits. The commits need not repeat the batch.
    signed_request: Option<Bytes>,
    /// The caller of [`execute`] takes this, and waits once it has released what the write holds.
    pub peer_wait: Option<PeerWait>,
}

impl Plan {
    /// What a request of this encoded size takes from the write budget.
    pub fn cost(&self, bytes: usize) -> usize {
        Admission::write_cost(bytes, self.expanded_bytes)
    }

    /// Gives the request its place in a stream.
    pub fn append_to(&self, order: &mut StreamOrder) -> (Turn, OrderSlots) {
        order.append(&self.table, self.partitioned.tablets.keys().copied())
    }
}

/// Handles `Write`.
pub async fn write(
    context: &ServiceContext,
    call: &Call,
    request: v1::WriteRequest,
) -> Result<v1::WriteResponse, Failure> {
    let (calls, clock) = (&context.calls, &context.clock);
    let timer = (!call.forwarded).then(|| calls.time_write(clock, clock.monotonic()));
    let outcome = admit_and_write(context, call, request).await;
    if let Some(timer) = timer {
        timer.end(&outcome);
    }
    outcome
}

async fn admit_and_write(
    context: &ServiceContext,
    call: &Call,
    request: v1::WriteRequest,
) -> Result<v1::WriteResponse, Failure> {
    let bytes = request.encoded_len();
    let budget = context.admission.write(call, bytes)?;
    let mut plan = plan(context, &request).await?;
    let expansion = context.admission.write_expansion(bytes, plan.expanded_bytes)?;
    drop(request);
    let wait = plan.peer_wait.take();
    let outbox = Outbox::default();
    let mut response = outbox.run(execute(context, call, &outbox, plan, None)).await?;
    drop((budget, expansion));
    response.peer = confirm(context, call, wait).await;
    Ok(response)
}

/// Validates a request and partitions it by tablet. Adds its new columns to families with automatic types.
pub async fn plan(context: &ServiceContext, request: &v1::WriteRequest) -> Result<Plan, Failure> {
    for _ in 0..NEW_COLUMN_ATTEMPTS {
        let plan = partition(context, request).await?;
        let findings = Findings::of(&plan.partitioned, &plan.table, &context.type_votes);
        if !findings.has_new_columns() {
            return Ok(plan);
        }
        // Boxed, because it is rare and every write would carry its state.
        Box::pin(findings.add_columns(context, &plan.table)).await?;
    }
    let message = "many requests are adding columns to the table";
    Err(Error::unavailable(Reason::TabletBehind, message, NEW_COLUMN_RETRY).into())
}

async fn partition(context: &ServiceContext, request: &v1::WriteRequest) -> Result<Plan, Failure> {
    let packed = match (request.rows.is_empty(), request.packed.is_empty()) {
        (true, false) => Some(PackedBatch::parse(request.packed.clone())?),
        (false, true) => None,
        (true, true) => return Err(Error::invalid(Reason::RequestInvalid, "the request has no rows").into()),
        (false, false) => {
            let error = Error::invalid(Reason::RequestInvalid, "the request sets both `rows` and `packed`");
            return Err(error.action("set only one of them").into());
        }
    };
    if let Some(batch) = &packed {
        check_range_deletes(batch, request.all_rows)?;
    }
    if request.rows.len() > limits::BATCH_ROWS_MAX {
        let message = format!(
            "{} rows exceed the limit of {}",
            request.rows.len(),
            limits::BATCH_ROWS_MAX
        );
        return Err(Error::invalid(Reason::BatchTooLarge, message)
            .action("send smaller batches")
            .into());
    }
    let options = WriteOptions {
        request_id: request_id(&request.request_id)?,
        partial_retries: request.partial_retries,
        commit_deadline_ms: commit_deadline(request.commit_deadline_ms),
        epoch: request.epoch,
    };
    let partition = |table: &TableView| -> Result<Plan, Failure> {
        let partitioned = match &packed {
            Some(batch) => partition_packed(batch.clone(), table)?,
            None => partition_rows(&request.rows, &table.schema, &table.name, table),
        };
        let is_outdated = |tablet: &TabletId| {
            let view = &table.view;
            !view.tablets.contains_key(tablet) && (view.retired.contains_key(tablet) || view.is_dropped(*tablet))
        };
        let parts = partitioned.tablets.values().flatten();
        let expanded_bytes = parts.map(|part| part.batch.expanded_bytes()).sum();
        let written = partitioned
            .tablets
            .keys()
            .filter_map(|tablet| table.view.tablets.get(tablet));
        let ranges = written.map(|tablet| tablet.range.clone());
        let signs = request.sign_commits && has_links(table);
        let peer_wait = match request.wait_for_peer_ms {
            None if signs => Some(PeerWait::new(table, 0, ranges)),
            timeout_ms => PeerWait::prepare(table, timeout_ms, ranges)?,
        };
        Ok(Plan {
            peer_wait,
            signed_request: signs.then(|| request.packed.clone()),
            expanded_bytes,
            table: table.clone(),
            partitioned,
            options,
            outdated: Some(TabletId(request.tablet)).filter(is_outdated),
        })
    };
    let mut plan = context.with_table(&request.table, partition).await?;
    if !plan.partitioned.failures.values().any(may_be_stale_view) {
        return Ok(plan);
    }
    match context.refresh_catalog(plan.table.view.revision).await {
        Ok(false) => {}
        Ok(true) => return context.with_table(&request.table, partition).await,
        // It is unknown whether the families of these rows exist. The other rows are still written.
        Err(unavailable) => {
            let failures = plan.partitioned.failures.values_mut();
            let unknown = failures.filter(|error| may_be_stale_view(error));
            unknown.for_each(|error| *error = unavailable.clone());
        }
    }
    Ok(plan)
}

/// Writes the sub-batches of a plan and merges their results. Without an `order`, a write that the local replica
/// rejects may be retried on another node.
pub async fn execute(
    context: &ServiceContext,
    call: &Call,
    outbox: &Outbox,
    plan: Plan,
    order: Option<(&Turn, OrderSlots)>,
) -> Result<v1::WriteResponse, Failure> {
    let Plan {
        table,
        partitioned,
        options,
        outdated,
        signed_request,
        ..
    } = plan;
    // This node may lead only some of the children, and cannot forward the rest.
    if let Some(parent) = outdated.filter(|_| call.forwarded) {
        return Err(tablet_split(parent).into());
    }
    let (turn, mut slots) = order.unzip();
    let committed = Mutex::new(None);
    let commits = Mutex::new(Vec::new());
    let parts = partitioned.tablets.iter().map(|(tablet, sub_batches)| {
        let slot = slots
            .as_mut()
            .and_then(|slots| slots.remove(tablet))
            .unwrap_or_default();
        // INV-23: with a request ID, a tablet must receive every row between the smallest and the greatest key at once.
        let is_whole = partitioned.failures.is_empty() && sub_batches.len() == 1;
        let tablet_write = TabletWrite {
            context,
            call,
            outbox,
            table: &table,
            tablet: *tablet,
            options: WriteOptions {
                request_id: options.request_id.filter(|_| is_whole),
                ..options
            },
            turn,
            committed: &committed,
            commits: signed_request.is_some().then_some(&commits),
        };
        tablet_write.write(sub_batches, slot)
    });
    let parts: Vec<TabletResult> = join_all(parts).await;
    if !call.forwarded {
        let failures = parts
            .iter()
            .flat_map(|part| part.failures.iter().map(|(_, error)| error));
        for error in failures.chain(partitioned.failures.values()) {
            context.activity.rejected(table.id, error, 1, context.clock.monotonic());
        }
    }
    let mut response = merge(&partitioned, parts)?;
    response.committed = committed.into_inner();
    response.commits = commits.into_inner();
    if let [commit] = &mut response.commits[..]
        && signed_request.as_ref() == Some(&commit.packed)
    {
        commit.packed = Bytes::new();
    }
    // A redirect to a tablet that the client does not know makes it refresh its routing.
    if outdated.is_some() && response.redirect.is_none() {
        let child = partitioned.tablets.keys().find_map(|tablet| hint(context, *tablet));
        response.redirect = child.map(|child| child.redirect());
    }
    Ok(response)
}

/// The result of one tablet's part of a request.
#[derive(Debug)]
struct TabletResult {
    tablet: TabletId,
    /// The failed rows, by request index.
    failures: Vec<(u32, Error)>,
    /// The failure, if every sub-batch for this tablet failed as a whole.
    tablet_failure: Option<Failure>,
    redirect: Option<v1::Redirect>,
}

/// Writes one tablet's part of a request.
struct TabletWrite<'a> {
    context: &'a ServiceContext,
    call: &'a Call,
    outbox: &'a Outbox,
    table: &'a TableView,
    tablet: TabletId,
    options: WriteOptions,
    /// The write's turn, if the write belongs to a stream.
    turn: Option<&'a Turn>,
    /// See [`v1::WriteResponse::committed`]. All tablets of the request share it.
    committed: &'a Mutex<Option<v1::TimestampRange>>,
    /// Collects [`v1::WriteResponse::commits`], if they are wanted. All tablets of the request share the list.
    commits: Option<&'a Mutex<Vec<v1::SignedCommit>>>,
}

/// The failed rows of a sub-batch by their index in it, and the node that served it if it was forwarded.
type Written = Result<(Vec<(u32, Error)>, Option<v1::Redirect>), Failure>;

impl TabletWrite<'_> {
    async fn write(self, sub_batches: &[SubBatch], mut slot: OrderSlot) -> TabletResult {
        let mut part = TabletResult {
            tablet: self.tablet,
            failures: Vec::new(),
            tablet_failure: None,
            redirect: None,
        };
        let mut failed = Vec::new();
        let predecessor_result = slot.wait().await;
        let submitted = Mutex::new(slot.submitted.take());
        for (at, sub_batch) in sub_batches.iter().enumerate() {
            // Only the last sub-batch unblocks the next request. The earlier ones complete before it starts.
            let signal = (at + 1 == sub_batches.len()).then_some(&submitted);
            let written = match &predecessor_result {
                Ok(()) => match self.write_sub_batch(sub_batch, signal).await {
                    Err(failure) => self.reroute(sub_batch, failure).await,
                    written => written,
                },
                Err(leaderless) => Err(leaderless.clone().into()),
            };
            match written {
                Ok((failures, redirect)) => {
                    let rows = failures
                        .into_iter()
                        .map(|(row, error)| (sub_batch.request_row(row), error));
                    part.failures.extend(rows);
                    part.redirect = redirect.or(part.redirect);
                }
                Err(mut failure) => {
                    failure.error = with_advice(failure.error);
                    let rows = sub_batch.request_rows().map(|row| (row, failure.error.clone()));
                    part.failures.extend(rows);
                    failed.push(failure);
                }
            }
        }
        if failed.len() == sub_batches.len() {
            // Prefer a failure with an unknown outcome, because it is the weakest guarantee.
            part.tablet_failure = failed.into_iter().max_by_key(|failure| is_uncertain(&failure.error));
        }
        slot.submitted = submitted.into_inner();
        let leaderless = part
            .tablet_failure
            .as_ref()
            .filter(|failure| failure.error.reason() == Reason::NoLeader);
        slot.signal(leaderless.map_or(Ok(()), |failure| Err(failure.error.clone())));
        part
    }

    /// Writes a sub-batch to the tablet's children, if `failure` says that it has split.
    fn reroute<'b>(&'b self, sub_batch: &'b SubBatch, failure: Failure) -> BoxFuture<'b, Written> {
        Box::pin(async move {
            let table = self.context.after_split(self.call, self.table, self.tablet, failure)?;
            if let Some(turn) = self.turn {
                turn.wait_for_earlier().await;
            }
            let plan = Plan {
                // The request has been admitted already.
                expanded_bytes: 0,
                peer_wait: None,
                signed_request: self.commits.is_some().then(|| sub_batch.batch.bytes().clone()),
                partitioned: partition_packed(sub_batch.batch.clone(), &table)?,
                table,
                options: self.options,
                outdated: Some(self.tablet),
            };
            let response = execute(self.context, self.call, self.outbox, plan, None).await?;
            self.note_committed(response.committed);
            self.note_commits(sub_batch, response.commits);
            Ok((failed_rows(response.failures), response.redirect))
        })
    }

    fn note_committed(&self, interval: Option<v1::TimestampRange>) {
        let Some(interval) = interval else { return };
        let mut committed = self.committed.lock();
        let all = committed.get_or_insert(interval);
        (all.start, all.end) = (all.start.min(interval.start), all.end.max(interval.end));
    }

    /// Takes over the commits of a request that had only `sent`.
    fn note_commits(&self, sent: &SubBatch, commits: Vec<v1::SignedCommit>) {
        let Some(all) = self.commits else { return };
        for mut commit in commits {
            if commit.packed.is_empty() {
                commit.packed = sent.batch.bytes().clone();
            }
            all.lock().push(commit);
        }
    }

    async fn write_sub_batch(
        &self,
        sub_batch: &SubBatch,
        signal: Option<&Mutex<Option<oneshot::Sender<Submitted>>>>,
    ) -> Written {
        let record = self.table.view.tablets.get(&self.tablet);
        let record = record.ok_or_else(|| Error::internal("the tablet is missing from the catalog view"))?;
        let policy = Forwarding {
            idempotency: Idempotency::None,
            replicas: ReplicaChoice::Leader,
            retry_elsewhere: self.turn.is_none(),
        };
        let local = |tablet: Tablet| {
            let batch = sub_batch.batch.clone();
            let signal = signal.and_then(|signal| signal.lock().take());
            async move {
                let started_at = self.context.clock.monotonic();
                self.context.admission.check_disk()?;
                tablet.throttle(WriteKind::Plain).await?;
                tablet.wait_for_timestamps(&batch).await;
                let cost = Admission::write_cost(batch.bytes().len(), batch.expanded_bytes());
                let _share = self
                    .context
                    .admission
                    .tablet_share(self.call, self.tablet, cost)
                    .await?;
                self.context.admission.pace(&self.context.clock, cost).await?;
                self.call.check_deadline()?;
                let admitted = self.context.replicator.check_tablet_writer(&tablet, WriteKind::Plain)?;
                let outcome = submit(tablet.clone(), batch, self.options, signal).await?;
                self.context.replicator.check_committed(&tablet, admitted).await?;
                let first = outcome
                    .first_commit_ts
                    .filter(|_| self.table.schema.history_ms.is_some());
                self.note_committed(first.map(|first| commit_interval(first.hlc, sub_batch.batch.rows_len())));
                if let Some(commits) = self.commits {
                    commits.lock().extend(sign(self.table, &outcome));
                }
                let failures = outcome.failures.into_iter();
                let rows = sub_batch.batch.rows_len().saturating_sub(failures.len()) as u64;
                let (activity, now) = (&self.context.activity, self.context.clock.monotonic());
                activity.written(self.table.id, rows, now);
                activity
                    .writers
                    .count(self.table.id, &self.call.principal, &sub_batch.batch, now);
                activity.written_to_tablet(self.tablet, rows, started_at, now);
                Ok(failures
                    .map(|(row, error)| (row, name_peers(self.context, &tablet, error)))
                    .collect())
            }
        };
        let remote = |client, hop| {
            let request = v1::WriteRequest {
                table: self.table.name.clone(),
                rows: Vec::new(),
                packed: sub_batch.batch.bytes().clone(),
                tablet: self.tablet.0,
                // This node has checked the client's request.
                all_rows: true,
                wait_for_peer_ms: None,
                sign_commits: self.commits.is_some(),
                epoch: self.options.epoch,
                partial_retries: self.options.partial_retries,
                commit_deadline_ms: self.options.commit_deadline_ms.unwrap_or(0),
                request_id: self
                    .options
                    .request_id
                    .map(|request_id| request_id.to_vec().into())
                    .unwrap_or_default(),
            };
            async move {
                let response = forward_write(self.context, self.outbox, client, hop, request).await?;
                self.note_committed(response.committed);
                self.note_commits(sub_batch, response.commits);
                Ok(failed_rows(response.failures))
            }
        };
        at_leader(self.context, self.call, record, policy, local, remote).await
    }
}

fn failed_rows(failures: Vec<v1::RowFailure>) -> Vec<(u32, Error)> {
    let decode = |row: v1::RowFailure| (row.index, from_wire(&row.error.unwrap_or_default()));
    failures.into_iter().map(decode).collect()
}

/// Submits a batch to the local replica. The first poll of the write enqueues it, so the signal is sent after that poll
/// and the next request is ordered behind this one.
async fn submit(
    tablet: Tablet,
    batch: PackedBatch,
    options: WriteOptions,
    signal: Option<oneshot::Sender<Submitted>>,
) -> tidemark_base::Result<WriteOutcome> {
    let mut write = std::pin::pin!(tablet.write_with(batch, options));
    let first = futures::poll!(write.as_mut());
    if let Some(signal) = signal {
        let _ = signal.send(Ok(()));
    }
    match first {
        std::task::Poll::Ready(outcome) => outcome,
        std::task::Poll::Pending => write.await,
    }
}

/// Merges the tablets' results. If the request went to a single tablet and failed there as a whole, the RPC itself
/// fails, so that the caller receives the leader hint and the retry delay.
fn merge(partitioned: &Partitioned, parts: Vec<TabletResult>) -> Result<v1::WriteResponse, Failure> {
    let mut failed: BTreeMap<u32, RowOutcome> = BTreeMap::new();
    let mut redirect = None;
    let single_tablet = parts.len() == 1 && partitioned.failures.is_empty();
    for part in parts {
        if let Some(failure) = part.tablet_failure.filter(|_| single_tablet) {
            return Err(failure);
        }
        redirect = redirect.or(part.redirect);
        for (row, error) in part.failures {
            failed.entry(row).or_default().errors.push((part.tablet, error));
        }
    }
    if !failed.is_empty() && partitioned.tablets.len() > 1 {
        for (tablet, sub_batches) in &partitioned.tablets {
            for row in sub_batches.iter().flat_map(SubBatch::request_rows) {
                if let Some(outcome) = failed.get_mut(&row) {
                    outcome.tablets.push(*tablet);
                }
            }
        }
    }
    let mut failures: BTreeMap<u32, Error> = failed
        .into_iter()
        .map(|(row, outcome)| (row, outcome.error()))
        .collect();
    failures.extend(partitioned.failures.iter().map(|(row, error)| (*row, error.clone())));
    let failed = u32::try_from(failures.len()).unwrap_or(u32::MAX);
    Ok(v1::WriteResponse {
        rows_written: partitioned.rows.saturating_sub(failed),
        failures: row_failures(&failures),
        redirect,
        peer: None,
        committed: None,
        commits: Vec::new(),
    })
}

/// Gives the next step to an error of the transport or of Raft, which do not know that they carried a write.
fn with_advice(error: Error) -> Error {
    if !error.next_action().is_empty() {
        error
    } else if is_uncertain(&error) {
        error.action("repeat puts that have timestamps; read the rows before you repeat anything else")
    } else if error.kind() == ErrorKind::NotLeader {
        error.action("send the rows again; any node forwards them to the new leader")
    } else {
        error
    }
}

/// True if the write may have been applied despite the error.
fn is_uncertain(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::UnknownOutcome | ErrorKind::DeadlineExceeded)
}

/// The per-tablet results of a row that failed on at least one tablet.
#[derive(Default)]
struct RowOutcome {
    /// The tablets that the row touches. Empty if the whole request touches only one.
    tablets: Vec<TabletId>,
    /// The tablets that failed, with their errors.
    errors: Vec<(TabletId, Error)>,
}

impl RowOutcome {
    fn error(mut self) -> Error {
        let uncertain = self.errors.iter().filter(|(_, error)| is_uncertain(error)).count();
        let done = self.tablets.len().saturating_sub(self.errors.len());
        if done == 0 && (uncertain == 0 || uncertain == self.errors.len()) {
            return self.errors.swap_remove(0).1;
        }
        self.tablets
            .retain(|tablet| self.errors.iter().all(|(failed, _)| failed != tablet));
        let (unknown, not_applied): (Vec<_>, Vec<_>) = self.errors.iter().partition(|(_, error)| is_uncertain(error));
        let describe = |(tablet, error): &(TabletId, Error)| format!("{tablet} ({})", error.reason());
        let parts = [
            ("applied in", self.tablets.iter().map(TabletId::to_string).collect()),
            ("not applied in", not_applied.into_iter().map(describe).collect()),
            ("possibly applied in", unknown.into_iter().map(describe).collect()),
        ];
        let parts: Vec<String> = parts
            .iter()
            .filter(|(_, tablets): &&(&str, Vec<String>)| !tablets.is_empty())
            .map(|(what, tablets)| format!("{what} {}", listed(tablets)))
            .collect();
        Error::new(ErrorKind::UnknownOutcome, Reason::PartiallyApplied, parts.join("; "))
            .action("retry only if these rows have not been written since: a retry would also delete the newer writes")
    }
}

/// Joins the first few names of a possibly long list.
fn listed(names: &[String]) -> String {
    const SHOWN: usize = 8;
    let shown = names[..names.len().min(SHOWN)].join(", ");
    match names.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

#[cfg(test)]
#[path = "write_tests.rs"]
mod tests;
