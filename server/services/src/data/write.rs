//! `Write`: partitions a request by tablet, sends each part to its tablet's leader and merges the results per row.
//!
//! Tablets are written concurrently, and a failing tablet fails only its own rows. A row counts as written once every
//! tablet that it touches has committed it. Only a range delete can touch more than one.
//!
//! ```text
//! results of the row's tablets                result of the row
//! all applied                                 written
//! all failed, or all with unknown outcome     the first tablet's error
//! mixed                                       UNKNOWN_OUTCOME / PARTIALLY_APPLIED, listing the tablets of each kind
//! ```

use crate::context::{ServiceContext, TableView, may_be_stale_view};
use crate::convert::{check_range_deletes, commit_deadline, token};
use crate::data::partition::{Partitioned, SubBatch, partition_packed, partition_rows};
use crate::rpc::absent_peer::name_peers;
use crate::rpc::call::{Call, record_leader_time};
use crate::rpc::errors::{Failure, from_wire, row_failures};
use crate::rpc::forward::{Forwarding, Idempotency, ReplicaChoice, at_leader, forwarded_request};
use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use tidemark_base::{Error, ErrorKind, PackedBatch, Reason, TabletId, limits};
use tidemark_proto::v1;
use tidemark_tablet::{Tablet, WriteOptions};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

/// A validated and partitioned write request.
pub struct Plan {
    table: TableView,
    partitioned: Partitioned,
    options: WriteOptions,
}

impl Plan {
    /// The tablets that the request touches.
    pub fn tablets(&self) -> impl Iterator<Item = TabletId> + '_ {
        self.partitioned.tablets.keys().copied()
    }
}

/// The signal from a stream's write to the next write for the same tablet: `Ok` once the write was enqueued or has
/// finished, or the error if no leader was found.
type Submitted = Result<(), Error>;

/// Resolves when the stream's most recent write to one tablet has been enqueued.
pub type OrderTail = Option<oneshot::Receiver<Submitted>>;

/// Keeps a stream's writes to one tablet in order. A write waits until its predecessor has been enqueued, and then
/// signals its successor.
#[derive(Debug, Default)]
pub struct OrderSlot {
    predecessor: OrderTail,
    submitted: Option<oneshot::Sender<Submitted>>,
}

impl OrderSlot {
    /// Appends a slot after `tail`.
    pub fn next(tail: &mut OrderTail) -> OrderSlot {
        let (sender, receiver) = oneshot::channel();
        OrderSlot {
            predecessor: tail.replace(receiver),
            submitted: Some(sender),
        }
    }

    /// Waits for the predecessor.
    ///
    /// Fails if the predecessor's leader search failed while this write was waiting. If every waiting write repeated
    /// that search in turn, most would time out. A search that failed before this call is outdated and ignored.
    async fn wait(&mut self) -> Submitted {
        let Some(mut predecessor) = self.predecessor.take() else {
            return Ok(());
        };
        match predecessor.try_recv() {
            Err(TryRecvError::Empty) => predecessor.await.unwrap_or(Ok(())),
            // The predecessor finished earlier, or was dropped without being enqueued.
            Ok(_) | Err(TryRecvError::Closed) => Ok(()),
        }
    }

    fn signal(&mut self, submitted: Submitted) {
        if let Some(sender) = self.submitted.take() {
            let _ = sender.send(submitted);
        }
    }
}

/// A request's order slots by tablet. `None` means that order does not matter, so a write that the local replica
/// rejects may be retried on another node.
pub type OrderSlots = Option<BTreeMap<TabletId, OrderSlot>>;

/// Handles `Write`.
pub async fn write(
    context: &ServiceContext,
    call: &Call,
    request: v1::WriteRequest,
) -> Result<v1::WriteResponse, Failure> {
    let _bytes = context.admission.write(request.encoded_len())?;
    let plan = plan(context, &request).await?;
    drop(request);
    execute(context, call, plan, None).await
}

/// Validates a request and partitions it by tablet.
pub async fn plan(context: &ServiceContext, request: &v1::WriteRequest) -> Result<Plan, Failure> {
    let packed = match (request.rows.is_empty(), request.packed.is_empty()) {
        (true, false) => Some(PackedBatch::parse(request.packed.clone())?),
        (false, true) => None,
        (true, true) => return Err(Error::invalid(Reason::BatchEmpty, "the request has no rows").into()),
        (false, false) => {
            let error = Error::invalid(Reason::BatchAmbiguous, "the request sets both `rows` and `packed`");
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
        token: token(&request.token)?,
        partial_retries: request.partial_retries,
        commit_deadline_ms: commit_deadline(request.commit_deadline_ms),
        epoch: request.epoch,
    };
    let partition = |table: &TableView| -> Result<Plan, Failure> {
        let partitioned = match &packed {
            Some(batch) => partition_packed(batch.clone(), table)?,
            None => partition_rows(&request.rows, &table.schema, &table.name, table),
        };
        Ok(Plan {
            table: table.clone(),
            partitioned,
            options,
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

/// Writes the sub-batches of a plan and merges their results.
pub async fn execute(
    context: &ServiceContext,
    call: &Call,
    plan: Plan,
    mut slots: OrderSlots,
) -> Result<v1::WriteResponse, Failure> {
    let Plan {
        table,
        partitioned,
        options,
    } = plan;
    let ordered = slots.is_some();
    let parts = partitioned.tablets.iter().map(|(tablet, sub_batches)| {
        let slot = slots
            .as_mut()
            .and_then(|slots| slots.remove(tablet))
            .unwrap_or_default();
        // INV-23: with a token, a tablet must receive every row between the smallest and the greatest key at once.
        let is_whole = partitioned.failures.is_empty() && sub_batches.len() == 1;
        let tablet_write = TabletWrite {
            context,
            call,
            table: &table,
            tablet: *tablet,
            options: WriteOptions {
                token: options.token.filter(|_| is_whole),
                ..options
            },
            ordered,
        };
        tablet_write.write(sub_batches, slot)
    });
    let parts: Vec<TabletResult> = join_all(parts).await;
    merge(&partitioned, parts)
}

/// The result of one tablet's part of a request.
#[derive(Debug)]
struct TabletResult {
    tablet: TabletId,
    /// The failed rows, by request index.
    failures: Vec<(u32, Error)>,
    /// Set if every sub-batch for this tablet failed as a whole.
    tablet_failure: Option<Failure>,
    redirect: Option<v1::Redirect>,
}

/// Writes one tablet's part of a request.
struct TabletWrite<'a> {
    context: &'a ServiceContext,
    call: &'a Call,
    table: &'a TableView,
    tablet: TabletId,
    options: WriteOptions,
    ordered: bool,
}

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
                Ok(()) => self.write_sub_batch(sub_batch, signal).await,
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
                Err(failure) => {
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

    async fn write_sub_batch(
        &self,
        sub_batch: &SubBatch,
        signal: Option<&Mutex<Option<oneshot::Sender<Submitted>>>>,
    ) -> Result<(Vec<(u32, Error)>, Option<v1::Redirect>), Failure> {
        let record = self.table.view.tablets.get(&self.tablet);
        let record = record.ok_or_else(|| Error::internal("the tablet is missing from the catalog view"))?;
        let policy = Forwarding {
            idempotency: Idempotency::None,
            replicas: ReplicaChoice::Leader,
            retry_elsewhere: !self.ordered,
        };
        let local = |tablet: Tablet| {
            let batch = sub_batch.batch.clone();
            let signal = signal.and_then(|signal| signal.lock().take());
            async move {
                self.context.admission.check_disk()?;
                let failures = submit(tablet.clone(), batch, self.options, signal).await?.into_iter();
                Ok(failures
                    .map(|(row, error)| (row, name_peers(self.context, &tablet, error)))
                    .collect())
            }
        };
        let remote = |mut client: v1::data_client::DataClient<_>, timeout| {
            let request = v1::WriteRequest {
                table: self.table.name.clone(),
                rows: Vec::new(),
                packed: sub_batch.batch.bytes().clone(),
                tablet: self.tablet.0,
                // This node has checked the client's request.
                all_rows: true,
                epoch: self.options.epoch,
                partial_retries: self.options.partial_retries,
                commit_deadline_ms: self.options.commit_deadline_ms.unwrap_or(0),
                token: self
                    .options
                    .token
                    .map(|token| token.to_vec().into())
                    .unwrap_or_default(),
            };
            async move {
                let response = client
                    .write(forwarded_request(self.context, request, timeout))
                    .await
                    .inspect_err(|status| record_leader_time(self.context, status))?
                    .into_inner();
                let failures = response.failures.into_iter();
                let failures = failures.map(|row| (row.index, from_wire(&row.error.unwrap_or_default())));
                Ok(failures.collect::<Vec<_>>())
            }
        };
        at_leader(self.context, self.call, record, policy, local, remote).await
    }
}

/// Submits a batch to the local replica. The first poll of the write enqueues it, so the signal is sent after that poll
/// and the next request is ordered behind this one.
async fn submit(
    tablet: Tablet,
    batch: PackedBatch,
    options: WriteOptions,
    signal: Option<oneshot::Sender<Submitted>>,
) -> tidemark_base::Result<Vec<(u32, Error)>> {
    let mut write = std::pin::pin!(tablet.write_with(batch, options));
    let first = futures::poll!(write.as_mut());
    if let Some(signal) = signal {
        let _ = signal.send(Ok(()));
    }
    let outcome = match first {
        std::task::Poll::Ready(outcome) => outcome?,
        std::task::Poll::Pending => write.await?,
    };
    Ok(outcome.failures)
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
    })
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
mod tests {
    use super::*;

    fn part(tablet: u64, rows: &[u32], tablet_failure: bool) -> TabletResult {
        failed_part(tablet, rows, tablet_failure, ErrorKind::NotLeader)
    }

    fn failed_part(tablet: u64, rows: &[u32], tablet_failure: bool, kind: ErrorKind) -> TabletResult {
        let error = Error::new(kind, Reason::from_name(kind.name()), "m");
        TabletResult {
            tablet: TabletId(tablet),
            failures: rows.iter().map(|row| (*row, error.clone())).collect(),
            tablet_failure: tablet_failure.then(|| error.into()),
            redirect: None,
        }
    }

    /// Builds a partitioned request of `rows` rows from the request indexes of each tablet.
    fn partitioned(rows: u32, tablets: &[(u64, &[u32])]) -> Partitioned {
        let sub_batch = |rows: &[u32]| {
            let mut builder = tidemark_base::BatchBuilder::new();
            for _ in rows {
                let all = tidemark_base::TimestampRange::ALL;
                builder.push_range_delete(&tidemark_base::RowRange::all(), all).unwrap();
            }
            SubBatch {
                batch: builder.finish().unwrap(),
                indexes: Some(rows.to_vec()),
            }
        };
        Partitioned {
            tablets: tablets
                .iter()
                .map(|(tablet, rows)| (TabletId(*tablet), vec![sub_batch(rows)]))
                .collect(),
            failures: BTreeMap::new(),
            rows,
        }
    }

    #[test]
    fn a_row_applied_on_only_some_tablets_is_partially_applied() {
        use ErrorKind::{DeadlineExceeded, NotLeader, UnknownOutcome};
        let (done, row) = (None, [0]);
        for (kinds, kind, reason) in [
            ([Some(NotLeader), Some(NotLeader)], NotLeader, Reason::NotLeader),
            ([Some(NotLeader), done], UnknownOutcome, Reason::PartiallyApplied),
            ([done, Some(NotLeader)], UnknownOutcome, Reason::PartiallyApplied),
            ([done, Some(UnknownOutcome)], UnknownOutcome, Reason::PartiallyApplied),
            (
                [Some(NotLeader), Some(DeadlineExceeded)],
                UnknownOutcome,
                Reason::PartiallyApplied,
            ),
            (
                [Some(UnknownOutcome), Some(DeadlineExceeded)],
                UnknownOutcome,
                Reason::UnknownOutcome,
            ),
        ] {
            let parts = kinds.iter().zip([2, 3]).map(|(kind, tablet)| match kind {
                Some(kind) => failed_part(tablet, &row, true, *kind),
                None => part(tablet, &[], false),
            });
            let response = merge(&partitioned(1, &[(2, &row), (3, &row)]), parts.collect()).unwrap();
            let error = from_wire(response.failures[0].error.as_ref().unwrap());
            assert_eq!((error.kind(), error.reason()), (kind, reason), "{kinds:?}");
            if kinds[1].is_none() {
                assert_eq!(
                    error.message(),
                    "applied in tablet-3; not applied in tablet-2 (NOT_LEADER)"
                );
            }
            assert_eq!(response.rows_written, 0);
        }
    }

    #[test]
    fn a_single_tablet_failure_fails_the_whole_request() {
        let request = partitioned(2, &[(2, &[0, 1])]);
        let failure = merge(&request, vec![part(2, &[0, 1], true)]).unwrap_err();
        assert_eq!(failure.error.kind(), ErrorKind::NotLeader);
    }

    #[test]
    fn one_failed_tablet_fails_its_rows_only_and_a_row_counts_once() {
        let request = partitioned(5, &[(2, &[0, 3]), (3, &[1, 2, 3, 4])]);
        let response = merge(&request, vec![part(2, &[0, 3], true), part(3, &[3], false)]).unwrap();
        assert_eq!(response.rows_written, 3);
        assert_eq!(response.failures.iter().map(|f| f.index).collect::<Vec<_>>(), [0, 3]);
        let mut request = partitioned(2, &[(2, &[0])]);
        request.failures.insert(1, Error::invalid(Reason::FamilyNotFound, "m"));
        let response = merge(&request, vec![part(2, &[0], true)]).unwrap();
        assert_eq!((response.rows_written, response.failures.len()), (0, 2));
        assert_eq!(
            response.failures[1].error.as_ref().unwrap().reason,
            Reason::FamilyNotFound.name()
        );
    }

    #[tokio::test]
    async fn order_slots_are_released_in_order() {
        let mut tail = None;
        let (mut first, mut second, mut third) = (
            OrderSlot::next(&mut tail),
            OrderSlot::next(&mut tail),
            OrderSlot::next(&mut tail),
        );
        first.wait().await.unwrap();
        {
            let waiting = second.wait();
            tokio::pin!(waiting);
            assert!(futures::poll!(waiting.as_mut()).is_pending());
            first.signal(Ok(()));
            waiting.await.unwrap();
        }
        drop(second);
        third.wait().await.unwrap();
    }

    #[tokio::test]
    async fn waiting_writes_share_a_failed_leader_search() {
        let mut tail = None;
        let (mut first, mut second) = (OrderSlot::next(&mut tail), OrderSlot::next(&mut tail));
        let leaderless = Error::unavailable(Reason::NoLeader, "m", std::time::Duration::ZERO);
        first.wait().await.unwrap();
        let (result, ()) = tokio::join!(second.wait(), async { first.signal(Err(leaderless.clone())) });
        assert_eq!(result.unwrap_err().reason(), Reason::NoLeader);
        // The second write propagates the error, but a write that arrives later searches again.
        second.signal(Err(leaderless));
        OrderSlot::next(&mut tail).wait().await.unwrap();
    }
}
