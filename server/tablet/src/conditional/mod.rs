//! Evaluates conditional writes on the leader: check-and-mutate, read-modify-write and mutate-if-unchanged (ADR 65).
//!
//! ```text
//! a round:  the proposer waits until all its entries are applied, and proposes nothing else
//!           for each waiting attempt: a known request ID? -> read the row -> the row to write
//!           one conditional command, which applies only directly after the entries that were read (INV-101)
//! ```
//! Reading a row can take any time, and how long depends on each replica's compactions. Only the leader can therefore
//! give up, and a committed entry must not read (INV-100).
//!
//! An attempt does not see what earlier ones of its round will write. Increments and appends are the exception, so that
//! a contended counter needs one round for many of them. Any other attempt on a changed row waits for the next round.

mod late_guard;
mod newest;
pub(crate) mod read_modify_write;

use crate::apply::idempotency::{self, RequestId, RequestIdParams, StoredResponse};
use crate::apply::log_clock::evaluation_micros;
use crate::apply::state::ApplyState;
use crate::command::operation::conditional::Decided;
use crate::command::response;
use crate::error::{engine_error, family_not_found, request_id_evicted, request_id_reused};
use crate::peer::quarantine::family_not_live;
use crate::peer::write_request_id::ConditionalRequestId;
use crate::state_keys::KEY_APPLY_STATE;
use bytes::Bytes;
use newest::{Placed, StoredRow};
use read_modify_write::{NewCells, RmwRule};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::codec::put_slice;
use tidemark_base::limits::BATCH_EXPANDED_BYTES_MAX;
use tidemark_base::{CellsHash, CommitTs, Error, PackedBatch, ReadFilter, Reason, Result, TableSchema, ValueType};
use tidemark_engine::{CancelCheck, Engine, EngineError};
use tidemark_runtime::{CoverageMark, mark, mutant};

/// How long one attempt may read. The tablet's other writes wait meanwhile.
pub(crate) const READ_TIME_MAX: Duration = Duration::from_secs(2);
/// The size of the rows at which a round ends. A larger row has a round of its own.
const ROUND_BYTES_MAX: usize = 1 << 20;

/// What a client asked for.
#[derive(Debug)]
pub(crate) enum Operation {
    /// Writes one of two single rows, depending on whether a cell passes the predicate.
    CheckAndMutate {
        predicate: Box<ReadFilter>,
        on_match: Option<PackedBatch>,
        on_mismatch: Option<PackedBatch>,
    },
    ReadModifyWrite(Vec<RmwRule>),
    /// Writes a single row, or nothing, if the cells that pass the filter have this hash (INV-110).
    MutateIfUnchanged {
        filter: Box<ReadFilter>,
        cells_hash: CellsHash,
        mutation: Option<PackedBatch>,
    },
}

/// One attempt at a conditional write. The proposer fills in the times.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    pub(crate) commit_ts: CommitTs,
    pub(crate) request_id_params: RequestIdParams,
    /// The leader's current time, and the least server-assigned timestamp. It is later than the commit timestamp while
    /// a clock step is held back (R8). Expiry is evaluated at the later of the two.
    pub(crate) now_micros: i64,
    /// The time at which a read evaluates expiry. The other times can be ahead of it.
    pub(crate) clock_micros: i64,
    pub(crate) row: Bytes,
    pub(crate) operation: Arc<Operation>,
}

impl Attempt {
    pub(crate) fn needs_timestamp(&self) -> bool {
        match &*self.operation {
            Operation::CheckAndMutate {
                on_match, on_mismatch, ..
            } => on_match
                .iter()
                .chain(on_mismatch)
                .any(PackedBatch::has_server_timestamps),
            Operation::ReadModifyWrite(_) => true,
            Operation::MutateIfUnchanged { mutation, .. } => mutation.iter().any(PackedBatch::has_server_timestamps),
        }
    }

    /// Hashes the fields that the client chose, and none that differ between attempts.
    fn request_hash(&self) -> u64 {
        let mut out = Vec::new();
        put_slice(&mut out, &self.row);
        match &*self.operation {
            Operation::CheckAndMutate {
                predicate,
                on_match,
                on_mismatch,
            } => {
                out.push(0);
                put_slice(&mut out, &tidemark_records::filter::encode(predicate));
                for branch in [on_match, on_mismatch] {
                    put_slice(&mut out, branch.as_ref().map_or(&[][..], |batch| batch.bytes()));
                }
            }
            Operation::ReadModifyWrite(rules) => {
                out.push(1);
                rules.iter().for_each(|rule| rule.put(&mut out));
            }
            // A retry has read the row again, and may have found the first attempt's own cells.
            Operation::MutateIfUnchanged { .. } => out.push(2),
        }
        xxhash_rust::xxh3::xxh3_64(&out)
    }
}

/// What becomes of an attempt.
#[derive(Debug)]
pub(crate) enum Decision {
    /// The attempt belongs in the round's command.
    Write(Box<Decided>),
    /// The attempt fails, if the command confirms that the round has read the current state.
    Fail(Error),
    /// The attempt's cells have changed, if the command confirms that the round has read the current state. The
    /// attempt's request ID stays unused.
    Changed,
    /// An earlier attempt with its request ID has been applied. This is the body of its response.
    Known(Result<Bytes>),
    /// The attempt waits for the next round.
    Later,
}

/// What an attempt may use.
#[derive(Clone, Copy)]
pub(crate) struct Allowance<'a> {
    /// False after [`READ_TIME_MAX`], or once the caller has left.
    pub(crate) should_continue: CancelCheck<'a>,
    /// Reserves memory for new values of this total size.
    pub(crate) reserve: &'a dyn Fn(usize) -> Result<()>,
}

/// The attempts that are evaluated on one state of the tablet.
pub(crate) struct Round<'a> {
    engine: &'a dyn Engine,
    schema: &'a TableSchema,
    expects_late_writes: bool,
    /// The rows that earlier attempts change. The new cells are known if only read-modify-writes have changed it.
    changed: BTreeMap<Bytes, Option<NewCells>>,
    request_ids: BTreeSet<RequestId>,
    /// The encoded and the expanded size of the rows so far.
    sizes: (usize, usize),
    is_full: bool,
}

impl<'a> Round<'a> {
    pub(crate) fn new(engine: &'a dyn Engine, schema: &'a TableSchema, purge_horizon: CommitTs) -> Round<'a> {
        Round {
            engine,
            schema,
            expects_late_writes: late_guard::expects_late_writes(schema, purge_horizon),
            changed: BTreeMap::new(),
            request_ids: BTreeSet::new(),
            sizes: (0, 0),
            is_full: false,
        }
    }

    /// Evaluates the next attempt. The first of a round is never left for later.
    pub(crate) fn decide(&mut self, attempt: &Attempt, allowance: Allowance<'_>) -> Decision {
        let is_rmw = matches!(*attempt.operation, Operation::ReadModifyWrite(_));
        let sees_row = self
            .changed
            .get(&attempt.row)
            .is_none_or(|cells| is_rmw && cells.is_some());
        if self.is_full || !sees_row || self.request_ids.contains(&attempt.request_id_params.request_id) {
            return Decision::Later;
        }
        let request = attempt.request_hash();
        match mutant!(IncrementTwice => Ok(None), else self.stored_response(&attempt.request_id_params.request_id)) {
            Ok(Some(stored)) if stored.request == request => {
                mark(CoverageMark::ResponseRepeated);
                return Decision::Known(response::body(&stored.response));
            }
            Ok(Some(_)) => return Decision::Known(Err(request_id_reused())),
            Ok(None) => {}
            Err(error) => return Decision::Known(Err(error)),
        }
        if let Err(error) = self.check_not_evicted(attempt) {
            return Decision::Fail(error);
        }
        match self.evaluate(attempt, request, allowance) {
            Ok(Some((decided, cells))) => self.add(attempt, decided, cells),
            Ok(None) => Decision::Changed,
            Err(error) => Decision::Fail(error),
        }
    }

    /// INV-121: a request ID without a response is new only if it has not been evicted.
    fn check_not_evicted(&self, attempt: &Attempt) -> Result<()> {
        let value = self.engine.state(KEY_APPLY_STATE).map_err(engine_error)?;
        let state = value.as_deref().map(ApplyState::decode).transpose();
        let state = state.map_err(response::decode_error)?;
        let Some(latest) = state.and_then(|state| state.evicted_period) else {
            return Ok(());
        };
        for period in latest.saturating_sub(1)..=latest {
            let key = idempotency::evicted_key(period, &attempt.request_id_params.request_id);
            if self.engine.state(&key).map_err(engine_error)?.is_some() {
                return Err(request_id_evicted());
            }
        }
        Ok(())
    }

    fn stored_response(&self, request_id: &RequestId) -> Result<Option<StoredResponse>> {
        let value = self.engine.state(&idempotency::key(request_id)).map_err(engine_error)?;
        let stored = value.as_ref().map(StoredResponse::decode).transpose();
        stored.map_err(response::decode_error)
    }

    /// The result of an attempt, and the cells that it writes if it is a read-modify-write. `None` if it needs
    /// unchanged cells, and they have changed.
    fn evaluate(
        &self,
        attempt: &Attempt,
        request: u64,
        allowance: Allowance<'_>,
    ) -> Result<Option<(Decided, Option<NewCells>)>> {
        let stored = StoredRow {
            engine: self.engine,
            schema: self.schema,
            row: &attempt.row,
            read_micros: evaluation_micros(attempt.commit_ts).max(attempt.now_micros),
            earlier: self.changed.get(&attempt.row).and_then(Option::as_ref),
            allowance,
        };
        let (matched, row, cells) = match &*attempt.operation {
            Operation::CheckAndMutate {
                predicate,
                on_match,
                on_mismatch,
            } => {
                let matched = stored.read((**predicate).clone())?.advance().map_err(read_error)?;
                let chosen = if matched { on_match } else { on_mismatch };
                let row = self.place(&stored, chosen.as_ref(), attempt)?;
                row.iter().try_for_each(Placed::check_newest)?;
                (Some(matched), row, None)
            }
            Operation::ReadModifyWrite(rules) => {
                let (row, cells) = stored.modify(rules, self.schema, attempt.now_micros)?;
                (None, Some(Placed::newest(row)), Some(cells))
            }
            Operation::MutateIfUnchanged {
                filter,
                cells_hash,
                mutation,
            } => {
                if !self.hash_cells(&stored, filter, attempt)?.contains(cells_hash) {
                    return Ok(None);
                }
                let row = self.place(&stored, mutation.as_ref(), attempt)?;
                (row.is_none().then_some(true), row, None)
            }
        };
        let row = match row {
            Some(row) if self.expects_late_writes => Some(stored.guard(&row, self.schema.epoch)?),
            row => row.map(|row| row.batch),
        };
        let (commit_ts, params) = (attempt.commit_ts, attempt.request_id_params);
        let request_id = ConditionalRequestId {
            params,
            request,
            matched,
        };
        let decided = Decided {
            commit_ts,
            request_id,
            row,
        };
        Ok(Some((decided, cells)))
    }

    fn place<'b>(
        &self,
        stored: &StoredRow<'_>,
        batch: Option<&'b PackedBatch>,
        attempt: &Attempt,
    ) -> Result<Option<Placed<'b>>> {
        let Some(batch) = batch else { return Ok(None) };
        match batch.rows().find_map(|row| family_not_live(self.schema, &row)) {
            Some(family) => Err(family_not_found(family)),
            None => stored.place(batch, attempt.now_micros).map(Some),
        }
    }

    /// Hashes the cells as a read would return them now. At a later time, a cell that has yet to expire for reads
    /// would look like a change, however often the client reads again.
    ///
    /// The second hash is for clients that see the bytes of encoded columns, where 1.5 and 1.50 differ.
    fn hash_cells(&self, stored: &StoredRow<'_>, filter: &ReadFilter, attempt: &Attempt) -> Result<[CellsHash; 2]> {
        let as_read = StoredRow {
            read_micros: attempt.clock_micros,
            ..*stored
        };
        let mut cursor = as_read.read(filter.clone())?;
        let [mut decoded, mut exact] = [CellsHash::default(); 2];
        let mut buffer = Vec::new();
        while cursor.advance().map_err(read_error)? {
            let cell = cursor.cell();
            if let Some(family) = self.schema.family(cell.family) {
                let column = family.types.column(cell.qualifier);
                let (value_type, value) = column.read(cell.value, &mut buffer);
                decoded.include(&family.name, cell.qualifier, cell.timestamp, value_type, value);
                if column.is_encoded() && !std::ptr::eq(value, cell.value) {
                    exact.include(
                        &family.name,
                        cell.qualifier,
                        cell.timestamp,
                        ValueType::Bytes,
                        cell.value,
                    );
                } else {
                    exact.include(&family.name, cell.qualifier, cell.timestamp, value_type, value);
                }
            }
        }
        Ok([decoded, exact])
    }

    fn add(&mut self, attempt: &Attempt, decided: Decided, cells: Option<NewCells>) -> Decision {
        let (encoded, expanded) = decided.sizes();
        let sizes = (self.sizes.0 + encoded, self.sizes.1 + expanded);
        self.is_full = sizes.0 > ROUND_BYTES_MAX || sizes.1 > BATCH_EXPANDED_BYTES_MAX;
        if self.is_full && self.sizes.0 > 0 {
            return Decision::Later;
        }
        self.sizes = sizes;
        self.request_ids.insert(attempt.request_id_params.request_id);
        if decided.row.is_some() {
            let known = self.changed.entry(attempt.row.clone()).or_default();
            if let Some(cells) = cells {
                known.get_or_insert_default().extend(cells);
            }
        }
        Decision::Write(Box::new(decided))
    }
}

fn read_error(error: EngineError) -> Error {
    if error != EngineError::Cancelled {
        return engine_error(error);
    }
    let seconds = READ_TIME_MAX.as_secs();
    let message = format!("a conditional write may read its row for at most {seconds} s; nothing was written");
    Error::invalid(Reason::RequestTooLarge, message)
        .action("name the columns of the condition and test only their latest version, or change fewer columns")
}
