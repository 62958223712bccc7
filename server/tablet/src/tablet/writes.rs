//! Client writes on the tablet leader: batches and conditional writes. Each is validated, queued for
//! the proposer, and acknowledged once it has been applied.

use super::Tablet;
use crate::apply::idempotency::{RequestId, RequestIdParams};
use crate::command::response::{self, OwnedCell, Unchanged};
use crate::conditional::read_modify_write::{RmwChange, RmwRule};
use crate::conditional::{Attempt, Operation};
use crate::propose::expiry::ExpiryCheck;
use crate::propose::future;
use crate::propose::proposal::{Proposal, QueuedConditional, QueuedWrite};
use crate::propose::validate::{Validated, Validator};
use crate::{error, fence};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{CellsHash, CommitTs, Error, PackedBatch, ReadFilter, Reason, Result, WriteKind};
use tidemark_runtime::TimeKind;
use tokio::sync::oneshot;

/// How often a conditional write is evaluated. A membership change that overtakes a round makes it start again.
const EVALUATIONS_MAX: usize = 8;

/// The parameters of [`Tablet::write_with`].
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteOptions {
    /// The request ID. Rows that the tablet already holds under it succeed without being written again (INV-23).
    pub request_id: Option<RequestId>,
    /// The batch may omit mutations of an earlier attempt with its request ID. Otherwise that fails with
    /// `REQUEST_ID_REUSED`.
    pub partial_retries: bool,
    /// The latest commit timestamp that the write may get, in milliseconds since the Unix epoch (INV-22).
    pub commit_deadline_ms: Option<u64>,
    /// The latest ownership epoch that the client has seen, or 0 (R20).
    pub epoch: u32,
}

/// The result of [`Tablet::write`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteOutcome {
    /// The rows that were not written: index in the batch (ascending) and error.
    pub failures: Vec<(u32, Error)>,
    /// Number of rows written.
    pub rows_written: u32,
    /// The commit timestamp of the first proposed row; `None` if no row passed validation.
    pub first_commit_ts: Option<CommitTs>,
    /// The written rows, normalised and with their final timestamps.
    pub stored: Option<PackedBatch>,
    /// Row `i` of `stored` has this commit timestamp plus `i`. For a retry, it is that of the attempt that wrote them.
    /// `None` if no single local attempt has.
    pub stored_at: Option<CommitTs>,
}

/// A conditional write of one row.
#[derive(Clone, Debug)]
pub struct CheckAndMutate {
    /// The row that is checked and mutated.
    pub row: Bytes,
    /// Matches if at least one cell of the row passes this filter.
    pub predicate: ReadFilter,
    /// A single mutation of `row`, applied if the predicate matches.
    pub on_match: Option<PackedBatch>,
    /// A single mutation of `row`, applied otherwise.
    pub on_mismatch: Option<PackedBatch>,
    /// Chosen by the client; the operation takes effect once per request ID.
    pub request_id: RequestId,
    /// The latest commit timestamp that the write may get, in milliseconds since the Unix epoch (INV-22).
    pub commit_deadline_ms: Option<u64>,
    /// The latest ownership epoch that the client has seen, or 0 (R20).
    pub epoch: u32,
}

/// A write of one row that depends on what the client has read of it.
#[derive(Clone, Debug)]
pub struct MutateIfUnchanged {
    /// The row.
    pub row: Bytes,
    /// The filter of the client's read.
    pub filter: ReadFilter,
    /// The hash of the cells that it returned.
    pub cells_hash: CellsHash,
    /// A single mutation of `row`. Its explicit timestamps may lie below the newest versions.
    pub mutation: Option<PackedBatch>,
    /// Chosen by the client; of all such operations on the row with this request ID, one takes effect.
    pub request_id: RequestId,
    /// The latest commit timestamp that the write may get, in milliseconds since the Unix epoch (INV-22).
    pub commit_deadline_ms: Option<u64>,
    /// The latest ownership epoch that the client has seen, or 0 (R20).
    pub epoch: u32,
}

/// Appends and increments on one row.
#[derive(Clone, Debug)]
pub struct ReadModifyWrite {
    /// The row.
    pub row: Bytes,
    /// Applied in order; all or none.
    pub rules: Vec<RmwRule>,
    /// Chosen by the client; the operation takes effect once per request ID.
    pub request_id: RequestId,
    /// The latest commit timestamp that the write may get, in milliseconds since the Unix epoch (INV-22).
    pub commit_deadline_ms: Option<u64>,
    /// The latest ownership epoch that the client has seen, or 0 (R20).
    pub epoch: u32,
}

impl Tablet {
    /// Waits up to a second for the clock to reach the timestamps that the batch has in families with a version limit.
    /// A write refuses those that are still ahead (INV-176).
    ///
    /// It is not a step of the write, because callers order their writes by polling each of them once.
    pub async fn wait_for_timestamps(&self, batch: &PackedBatch) {
        let shared = &self.inner.shared;
        let Some(schema) = shared.schema() else { return };
        let delay = future::delay(&schema, batch, shared.clock.now_micros());
        if !delay.is_zero() {
            // The timer and the wall clock may run at slightly different rates.
            tokio::time::sleep(delay + Duration::from_millis(1)).await;
        }
    }

    /// Writes a batch like [`Tablet::write_with`], without a request ID or a commit deadline.
    pub async fn write(&self, batch: PackedBatch, epoch: u32) -> Result<WriteOutcome> {
        let options = WriteOptions {
            epoch,
            ..WriteOptions::default()
        };
        self.write_with(batch, options).await
    }

    /// Writes a batch on the leader: validates and normalises it (R5), assigns commit timestamps (R2), and waits for
    /// commit and apply.
    ///
    /// Invalid rows fail individually. If the whole call fails with `NOT_LEADER`, `NOT_PRIMARY`, `BUSY` or
    /// `UNAVAILABLE`, it had no effect. After `UNKNOWN_OUTCOME`, it may have.
    pub async fn write_with(&self, batch: PackedBatch, options: WriteOptions) -> Result<WriteOutcome> {
        let shared = &self.inner.shared;
        let validator = self.validator(WriteKind::Plain, options.epoch)?;
        let rows = batch.rows_len();
        let Validated {
            batch,
            kept,
            mut failures,
        } = validator.validate(&batch)?;
        for _ in failures
            .iter()
            .filter(|(_, error)| error.reason() == Reason::TimestampInvalid)
        {
            shared.counters.future_rejections.inc();
        }
        let Some(batch) = batch else {
            return Ok(WriteOutcome {
                failures,
                rows_written: 0,
                first_commit_ts: None,
                stored: None,
                stored_at: None,
            });
        };
        shared.sampler.lock().offer(&batch);
        let (responder, outcome) = oneshot::channel();
        let write = QueuedWrite {
            batch,
            // INV-23: the request ID's interval would cover the invalid rows.
            request_id: options.request_id.filter(|_| failures.is_empty()),
            partial_retries: options.partial_retries,
            commit_deadline_ms: options.commit_deadline_ms,
        };
        self.enqueue(write.batch.bytes().len(), Proposal::Write(write, responder))?;
        let applied = self.wait(outcome).await?;
        let rejected = applied.outcome.failures;
        let mut stored = applied.batch;
        if !rejected.is_empty() {
            let is_written = |index: usize| rejected.binary_search_by_key(&(index as u32), |(row, _)| *row).is_err();
            stored = stored.and_then(|batch| batch.subset(is_written));
        }
        let original = |row: u32| kept.as_ref().map_or(row, |kept| kept[row as usize]);
        failures.extend(rejected.into_iter().map(|(row, error)| (original(row), error)));
        failures.sort_by_key(|(row, _)| *row);
        let rows_written = rows.saturating_sub(failures.len()) as u32;
        shared.counters.rows_written.add(u64::from(rows_written));
        Ok(WriteOutcome {
            failures,
            rows_written,
            first_commit_ts: Some(applied.first),
            stored,
            stored_at: applied.outcome.stored_at,
        })
    }

    /// Applies one of two mutations depending on a predicate, and returns whether it matched. Leader only.
    /// Linearizable, and takes effect once per request ID.
    pub async fn check_and_mutate(&self, op: CheckAndMutate) -> Result<bool> {
        let validator = self.validator(WriteKind::Conditional, op.epoch)?;
        validator.check_key(&op.row)?;
        let validate = |batch: Option<PackedBatch>| batch.map(|b| validator.validate_row(&op.row, &b)).transpose();
        let (on_match, on_mismatch) = (validate(op.on_match)?, validate(op.on_mismatch)?);
        let bytes: usize = on_match.iter().chain(&on_mismatch).map(|b| b.bytes().len()).sum();
        // The predicate's operand or qualifier list may be as large as the batches.
        let bytes = bytes + tidemark_records::filter::encode(&op.predicate).len();
        let operation = Operation::CheckAndMutate {
            predicate: Box::new(op.predicate),
            on_match,
            on_mismatch,
        };
        let attempt = self.attempt(op.row, op.request_id, operation);
        let body = self.write_conditionally(bytes, attempt, op.commit_deadline_ms).await?;
        Ok(body.first().is_some_and(|matched| *matched != 0))
    }

    /// Applies a mutation if the client's read would return the same cells now. Leader only. Linearizable.
    pub async fn mutate_if_unchanged(&self, op: MutateIfUnchanged) -> Result<Unchanged> {
        let validator = self.validator(WriteKind::Conditional, op.epoch)?;
        validator.check_key(&op.row)?;
        let mutation = op.mutation.map(|batch| validator.validate_row(&op.row, &batch));
        let mutation = mutation.transpose()?;
        let bytes = mutation.as_ref().map_or(op.row.len(), |batch| batch.bytes().len());
        let bytes = bytes + tidemark_records::filter::encode(&op.filter).len();
        let operation = Operation::MutateIfUnchanged {
            filter: Box::new(op.filter),
            cells_hash: op.cells_hash,
            mutation,
        };
        let attempt = self.attempt(op.row, op.request_id, operation);
        let body = self.write_conditionally(bytes, attempt, op.commit_deadline_ms).await?;
        response::decode_unchanged(&body).map_err(response::decode_error)
    }

    /// Applies appends and increments to one row, and returns the new cells. Leader only. Linearizable, and takes
    /// effect once per request ID.
    pub async fn read_modify_write(&self, op: ReadModifyWrite) -> Result<Vec<OwnedCell>> {
        let validator = self.validator(WriteKind::Conditional, op.epoch)?;
        validator.check_key(&op.row)?;
        validator.validate_rules(&op.rules)?;
        let size = |rule: &RmwRule| match &rule.change {
            RmwChange::Append(value) => rule.qualifier.len() + value.len() + 32,
            RmwChange::Increment(_) | RmwChange::IncrementBinary(_) => rule.qualifier.len() + 32,
        };
        let bytes = op.rules.iter().map(size).sum::<usize>() + op.row.len();
        let attempt = self.attempt(op.row, op.request_id, Operation::ReadModifyWrite(op.rules));
        let body = self.write_conditionally(bytes, attempt, op.commit_deadline_ms).await?;
        response::decode_cells(&body).map_err(response::decode_error)
    }

    pub(super) fn validator(&self, kind: WriteKind, epoch: u32) -> Result<Validator<'_>> {
        let shared = &self.inner.shared;
        shared.check_not_retired()?;
        let leadership = self.inner.group.leadership();
        if !leadership.is_leader() {
            return Err(error::not_leader(&shared.descriptor, leadership.leader));
        }
        let schema = shared.schema().ok_or_else(error::schema_pending)?;
        self.check_not_superseded(&schema)?;
        fence::admit(&schema, shared.replication().greatest_epoch, kind, epoch)?;
        // Before the rows: against a time that is in doubt, a correct cell timestamp could be rejected for good.
        shared.check_clock()?;
        let commit_micros = shared.clock_verdict.now_micros(TimeKind::Commit);
        Ok(Validator {
            descriptor: &shared.descriptor,
            schema,
            now_micros: shared.clock.now_micros().max(commit_micros),
            range_tombstones: shared.range_tombstones(),
            expiry: ExpiryCheck {
                now_micros: self.now_micros(),
                holdback: shared.clock_verdict.holdback(),
                peers: shared.reports(),
            },
        })
    }

    /// An attempt without its times.
    fn attempt(&self, row: Bytes, request_id: RequestId, operation: Operation) -> Attempt {
        let settings = &self.inner.shared.settings;
        Attempt {
            commit_ts: CommitTs::MIN,
            request_id_params: RequestIdParams {
                request_id,
                expiry_ms: 0,
                request_ids_max: settings.request_ids_max,
            },
            now_micros: 0,
            clock_micros: 0,
            row,
            operation: Arc::new(operation),
        }
    }

    /// Returns the body of the response.
    async fn write_conditionally(
        &self,
        bytes: usize,
        attempt: Attempt,
        commit_deadline_ms: Option<u64>,
    ) -> Result<Bytes> {
        let caller = Arc::new(());
        for _ in 0..EVALUATIONS_MAX {
            let write = Box::new(QueuedConditional {
                attempt: attempt.clone(),
                commit_deadline_ms,
                caller: Arc::downgrade(&caller),
            });
            let (responder, outcome) = oneshot::channel();
            self.enqueue(bytes, Proposal::Conditional(write, responder))?;
            if let Some(body) = self.wait(outcome).await? {
                return Ok(body);
            }
        }
        Err(error::queue_full(self.descriptor()))
    }
}
