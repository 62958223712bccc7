//! The read-modify-write command: appends to and increments columns of one row. It is evaluated at apply (ADR 6).
//!
//! ```text
//! read-modify-write := 0x03 | commit_ts(14) | token(16) | expiry_ms u64 | tokens_max u32 | now i64 | row slice
//!                      | rules varint, n x (family u32 | qualifier slice | change)
//! change            := 0x01 | appended slice | 0x02 | amount i64
//! response body     := cells (response.rs): the new cell of each column
//! ```
//! The semantics are Bigtable's. Rules apply in order, and a missing cell counts as empty or zero. A counter is eight
//! bytes, big endian, and wraps. The new cell's timestamp is the server time, or the column's latest timestamp if that
//! is greater. If any rule fails, nothing is written.
//!
//! `now` (microseconds) is the timestamp that the leader assigned. Expiry is evaluated at the later of it and the
//! commit timestamp.

use crate::apply::context::ApplyContext;
use crate::apply::idempotency::TokenParams;
use crate::apply::log_clock::evaluation_micros;
use crate::apply::state::fault;
use crate::command::codec::{get_commit_ts, put_commit_ts};
use crate::command::response::{self, OwnedCell};
use crate::error::{epoch_fenced, family_not_found};
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::read::QualifierFilter;
use tidemark_base::{BatchBuilder, CommitTs, Error, ErrorKind, FamilyId, ReadFilter, ReadSpec, Reason, limits};
use tidemark_consensus::StateMachineFault;
use tidemark_runtime::mutant;

pub(crate) const KIND: u8 = 3;
const APPEND: u8 = 1;
const INCREMENT: u8 = 2;
/// Maximum number of rules in one operation. Each rule may cost a read.
pub const RULES_MAX: usize = 1_000;

/// One change of one column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RmwRule {
    /// Family of the column.
    pub family: FamilyId,
    /// Qualifier of the column.
    pub qualifier: Bytes,
    /// The change to apply to the column's latest value.
    pub change: RmwChange,
}

/// An append or an increment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RmwChange {
    /// Appends these bytes; a missing cell is empty.
    Append(Bytes),
    /// Adds to a counter of eight bytes, big endian, wrapping; a missing cell is zero.
    Increment(i64),
}

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ReadModifyWriteCommand {
    pub(crate) commit_ts: CommitTs,
    pub(crate) token_params: TokenParams,
    pub(crate) now_micros: i64,
    pub(crate) row: Bytes,
    pub(crate) rules: Vec<RmwRule>,
}

pub(crate) fn encode(command: &ReadModifyWriteCommand) -> Bytes {
    let mut out = vec![KIND];
    put_commit_ts(&mut out, command.commit_ts);
    command.token_params.put(&mut out);
    out.extend_from_slice(&command.now_micros.to_le_bytes());
    put_slice(&mut out, &command.row);
    put_varint(&mut out, command.rules.len() as u64);
    for rule in &command.rules {
        out.extend_from_slice(&rule.family.0.to_le_bytes());
        put_slice(&mut out, &rule.qualifier);
        match &rule.change {
            RmwChange::Append(bytes) => {
                out.push(APPEND);
                put_slice(&mut out, bytes);
            }
            RmwChange::Increment(amount) => {
                out.push(INCREMENT);
                out.extend_from_slice(&amount.to_le_bytes());
            }
        }
    }
    out.into()
}

pub(crate) fn decode(whole: &Bytes, r: &mut Reader<'_>) -> Result<ReadModifyWriteCommand, Malformed> {
    let mut command = ReadModifyWriteCommand {
        commit_ts: get_commit_ts(r)?,
        token_params: TokenParams::get(r)?,
        now_micros: r.i64()?,
        row: whole.slice_ref(r.slice(limits::ROW_BYTES_MAX, "row key too long")?),
        rules: Vec::new(),
    };
    for _ in 0..r.length(RULES_MAX, "too many rules")? {
        let family = FamilyId(r.u32()?);
        let qualifier = whole.slice_ref(r.slice(limits::QUALIFIER_BYTES_MAX, "qualifier too long")?);
        let change = match r.u8()? {
            APPEND => RmwChange::Append(whole.slice_ref(r.slice(limits::VALUE_BYTES_MAX, "value too long")?)),
            INCREMENT => RmwChange::Increment(r.i64()?),
            _ => return Err(Malformed("unknown change")),
        };
        command.rules.push(RmwRule {
            family,
            qualifier,
            change,
        });
    }
    Ok(command)
}

pub(crate) fn apply(command: ReadModifyWriteCommand, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    ctx.commit()?;
    ctx.record_local_commit_ts(command.commit_ts, 1)?;
    let known = mutant!(IncrementTwice => None, else ctx.stored_response(&command.token_params.token, KIND)?);
    if let Some(stored) = known {
        ctx.feed_closed_timestamp(command.commit_ts);
        return Ok(stored);
    }
    let cells = match change(&command, ctx)? {
        Ok(cells) => cells,
        Err(error) => {
            ctx.feed_closed_timestamp(command.commit_ts);
            return Ok(response::failed(&error));
        }
    };
    let response = response::ok(&response::encode_cells(&cells));
    ctx.store_response(&command.token_params, KIND, command.commit_ts.ms(), &response);
    Ok(response)
}

/// Reads the columns, applies the rules and writes the row. After an inner error, no row entry has been written.
fn change(
    command: &ReadModifyWriteCommand,
    ctx: &mut ApplyContext<'_>,
) -> Result<Result<Vec<OwnedCell>, Error>, StateMachineFault> {
    if let Err(error) = validate(command, ctx) {
        return Ok(Err(error));
    }
    let mut cells: Vec<OwnedCell> = Vec::new();
    let mut bytes = 0;
    for rule in &command.rules {
        let known = cells
            .iter()
            .position(|c| c.family == rule.family && c.qualifier == rule.qualifier);
        let at = match known {
            Some(at) => at,
            None => {
                cells.push(latest(command, rule, ctx)?);
                cells.len() - 1
            }
        };
        let before = known.map_or(0, |at| cells[at].value.len());
        match changed(&cells[at].value, &rule.change) {
            Ok(value) => cells[at].value = value,
            Err(error) => return Ok(Err(error)),
        }
        // No rule shortens a value, so this row would be rejected in the end anyway. Fail now: otherwise a small
        // request could load a thousand maximum-size values into the memory of every replica.
        bytes += cells[at].value.len() - before;
        if bytes > limits::ROW_MUTATION_BYTES_MAX {
            return Ok(Err(row_too_large()));
        }
    }
    Ok(write(command, &cells, ctx).map(|()| cells))
}

fn row_too_large() -> Error {
    let text = format!(
        "the values of the row mutation would have more than {} bytes",
        limits::ROW_MUTATION_BYTES_MAX
    );
    Error::invalid(Reason::RowTooLarge, text).action("change fewer columns at a time")
}

fn validate(command: &ReadModifyWriteCommand, ctx: &ApplyContext<'_>) -> Result<(), Error> {
    let schema = ctx.schema()?;
    if command.commit_ts.epoch != schema.epoch {
        return Err(epoch_fenced(command.commit_ts.epoch, schema.epoch));
    }
    match command.rules.iter().find(|r| schema.family(r.family).is_none()) {
        Some(rule) => Err(family_not_found(rule.family)),
        None => Ok(()),
    }
}

/// The column's latest value (empty or zero if there is none), with the timestamp that the new cell will get.
fn latest(
    command: &ReadModifyWriteCommand,
    rule: &RmwRule,
    ctx: &ApplyContext<'_>,
) -> Result<OwnedCell, StateMachineFault> {
    let spec = ReadSpec {
        filter: ReadFilter {
            families: Some(vec![rule.family]),
            qualifier: QualifierFilter::Exact(vec![rule.qualifier.clone()]),
            latest: Some(1),
            ..ReadFilter::default()
        },
        ..ReadSpec::row(&command.row)
    };
    let mut cursor = ctx
        .engine
        .read(&spec, evaluation_micros(command.commit_ts).max(command.now_micros))
        .map_err(fault)?;
    let mut cell = OwnedCell {
        family: rule.family,
        qualifier: rule.qualifier.clone(),
        timestamp: command.now_micros.max(0),
        value: Bytes::new(),
    };
    if cursor.advance().map_err(fault)? {
        let found = cursor.cell();
        cell.timestamp = cell.timestamp.max(found.timestamp);
        cell.value = Bytes::copy_from_slice(found.value);
    } else if matches!(rule.change, RmwChange::Increment(_)) {
        cell.value = Bytes::copy_from_slice(&0i64.to_be_bytes());
    }
    Ok(cell)
}

fn changed(value: &Bytes, change: &RmwChange) -> Result<Bytes, Error> {
    match change {
        RmwChange::Append(tail) => {
            let len = value.len() + tail.len();
            if len > limits::VALUE_BYTES_MAX {
                let text = format!(
                    "the value would have {len} bytes, over the limit of {}",
                    limits::VALUE_BYTES_MAX
                );
                return Err(Error::invalid(Reason::ValueTooLarge, text));
            }
            Ok([&value[..], &tail[..]].concat().into())
        }
        RmwChange::Increment(amount) => {
            let bytes: [u8; 8] = value[..].try_into().map_err(|_| {
                Error::new(
                    ErrorKind::FailedPrecondition,
                    Reason::NotACounter,
                    format!("the latest value has {} bytes; a counter has eight", value.len()),
                )
                .action("delete the column first, or use another column for the counter")
            })?;
            let sum = i64::from_be_bytes(bytes).wrapping_add(*amount);
            Ok(Bytes::copy_from_slice(&sum.to_be_bytes()))
        }
    }
}

fn write(command: &ReadModifyWriteCommand, cells: &[OwnedCell], ctx: &mut ApplyContext<'_>) -> Result<(), Error> {
    let mut builder = BatchBuilder::new();
    builder.begin_row(&command.row)?;
    for cell in cells {
        builder.put(cell.family, &cell.qualifier, cell.timestamp, &cell.value)?;
    }
    builder.end_row()?;
    if let Some(batch) = builder.finish() {
        for row in batch.rows() {
            ctx.put_local_row(&row, command.commit_ts);
        }
        ctx.feed_rows(command.commit_ts, None, None, &batch);
    }
    Ok(())
}
