//! The check-and-mutate command: applies one of two row mutations, depending on whether a predicate matches a cell in
//! the row. The predicate is evaluated at apply (ADR 6).
//!
//! ```text
//! check and mutate := 0x02 | commit_ts(14) | token(16) | expiry_ms u64 | tokens_max u32 | now i64 | row slice
//!                     | filter (tidemark_base::read) | flags u8 (1 on match, 2 on mismatch)
//!                     | [batch slice] | [batch slice]
//! response body    := matched u8
//! ```
//! Every replica evaluates the predicate against the same row entries and schema, at the later of `now` and the commit
//! timestamp. All therefore reach the same result, however far each has compacted (O15). The chosen mutation gets the
//! command's commit timestamp and enters the feed as a row with the token. Its server-assigned timestamps are still
//! open in the command: apply makes them the newest of their columns (`apply/newest.rs`).

use crate::apply::context::ApplyContext;
use crate::apply::idempotency::{TokenParams, request_hash};
use crate::apply::log_clock::evaluation_micros;
use crate::apply::newest::StoredRow;
use crate::apply::state::fault;
use crate::command::codec::{get_batch, get_commit_ts, put_commit_ts};
use crate::command::response;
use crate::error::{engine_error, family_not_found};
use crate::peer::quarantine::family_not_live;
use crate::peer::write_token::ConditionalToken;
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice};
use tidemark_base::{CommitTs, Error, PackedBatch, ReadFilter, ReadSpec, Reason, WriteKind, limits};
use tidemark_consensus::StateMachineFault;
use tidemark_engine::EngineError;

pub(crate) const KIND: u8 = 2;
const ON_MATCH: u8 = 1;
const ON_MISMATCH: u8 = 2;

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct CheckAndMutateCommand {
    pub(crate) commit_ts: CommitTs,
    pub(crate) token_params: TokenParams,
    /// The leader's current time, and the least server-assigned timestamp. It is later than the commit timestamp while
    /// a clock step is held back (R8).
    pub(crate) now_micros: i64,
    pub(crate) row: Bytes,
    pub(crate) predicate: ReadFilter,
    pub(crate) on_match: Option<PackedBatch>,
    pub(crate) on_mismatch: Option<PackedBatch>,
}

pub(crate) fn encode(command: &CheckAndMutateCommand) -> Bytes {
    let mut out = vec![KIND];
    put_commit_ts(&mut out, command.commit_ts);
    command.token_params.put(&mut out);
    out.extend_from_slice(&command.now_micros.to_le_bytes());
    put_request(&mut out, command);
    out.into()
}

/// Encodes the fields that the client chose.
fn put_request(out: &mut Vec<u8>, command: &CheckAndMutateCommand) {
    put_slice(out, &command.row);
    command.predicate.encode(out);
    let flag = |batch: &Option<PackedBatch>, flag| if batch.is_some() { flag } else { 0 };
    out.push(flag(&command.on_match, ON_MATCH) | flag(&command.on_mismatch, ON_MISMATCH));
    for batch in [&command.on_match, &command.on_mismatch].into_iter().flatten() {
        put_slice(out, batch.bytes());
    }
}

pub(crate) fn decode(whole: &Bytes, r: &mut Reader<'_>) -> Result<CheckAndMutateCommand, Malformed> {
    let commit_ts = get_commit_ts(r)?;
    let token_params = TokenParams::get(r)?;
    let now_micros = r.i64()?;
    let row = whole.slice_ref(r.slice(limits::ROW_BYTES_MAX, "row key too long")?);
    let predicate = ReadFilter::decode(r)?;
    let flags = r.u8()?;
    if flags & !(ON_MATCH | ON_MISMATCH) != 0 {
        return Err(Malformed("unknown flags"));
    }
    let mut batch = |flag: u8| {
        if flags & flag == 0 {
            return Ok(None);
        }
        let batch = get_batch(whole, r)?;
        if batch.rows_len() != 1 {
            return Err(Malformed("not a single row"));
        }
        Ok(Some(batch))
    };
    Ok(CheckAndMutateCommand {
        commit_ts,
        token_params,
        now_micros,
        row,
        predicate,
        on_match: batch(ON_MATCH)?,
        on_mismatch: batch(ON_MISMATCH)?,
    })
}

pub(crate) fn apply(command: CheckAndMutateCommand, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    ctx.commit()?;
    ctx.record_local_commit_ts(command.commit_ts, 1)?;
    let request = request_hash(KIND, |out| put_request(out, &command));
    if let Some(stored) = ctx.stored_response(&command.token_params.token, request)? {
        ctx.feed_closed_timestamp(command.commit_ts);
        return Ok(stored);
    }
    let response = match decide(&command, request, ctx)? {
        Ok(matched) => response::ok(&[u8::from(matched)]),
        Err(error) => {
            ctx.feed_closed_timestamp(command.commit_ts);
            return Ok(response::failed(&error));
        }
    };
    ctx.store_response(&command.token_params, request, command.commit_ts.ms(), &response);
    Ok(response)
}

/// Evaluates the predicate and writes the chosen mutation. After an inner error, no row entry has been written.
fn decide(
    command: &CheckAndMutateCommand,
    request: u64,
    ctx: &mut ApplyContext<'_>,
) -> Result<Result<bool, Error>, StateMachineFault> {
    let schema = match ctx.schema() {
        Ok(schema) => schema,
        Err(error) => return Ok(Err(error)),
    };
    if let Err(error) = ctx.check_fence(WriteKind::Conditional, command.commit_ts) {
        return Ok(Err(error));
    }
    let matched = match evaluate(command, ctx) {
        Ok(matched) => matched,
        Err(EngineError::Invalid(text)) => return Ok(Err(Error::invalid(Reason::FilterInvalid, text))),
        Err(error @ EngineError::NotANumber(_)) => return Ok(Err(engine_error(error))),
        Err(error) => return Err(fault(error)),
    };
    let chosen = if matched {
        &command.on_match
    } else {
        &command.on_mismatch
    };
    let Some(batch) = chosen else {
        ctx.feed_closed_timestamp(command.commit_ts);
        return Ok(Ok(matched));
    };
    if let Some(family) = batch.rows().find_map(|row| family_not_live(&schema, &row)) {
        return Ok(Err(family_not_found(family)));
    }
    let stored = StoredRow {
        engine: ctx.engine,
        row: &command.row,
        read_micros: read_micros(command),
    };
    let batch = match stored.place(batch, command.now_micros).map_err(fault)? {
        Ok(batch) => batch,
        Err(error) => return Ok(Err(error)),
    };
    let batch = match stored.guard(batch, ctx.state).map_err(fault)? {
        Ok(batch) => batch,
        Err(error) => return Ok(Err(error)),
    };
    let token = ConditionalToken {
        params: command.token_params,
        request,
        matched: Some(matched),
    };
    ctx.put_conditional_row(&batch, command.commit_ts, token);
    Ok(Ok(matched))
}

fn evaluate(command: &CheckAndMutateCommand, ctx: &ApplyContext<'_>) -> Result<bool, EngineError> {
    let spec = ReadSpec {
        filter: command.predicate.clone(),
        rows_limit: Some(1),
        ..ReadSpec::row(&command.row)
    };
    let mut cursor = ctx.engine.read(&spec, read_micros(command))?;
    cursor.advance()
}

/// The time at which expiry is evaluated.
fn read_micros(command: &CheckAndMutateCommand) -> i64 {
    evaluation_micros(command.commit_ts).max(command.now_micros)
}
