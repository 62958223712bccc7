//! The read-modify-write command: appends to and increments columns of one row. It is evaluated at apply (ADR 6).
//!
//! ```text
//! read-modify-write := 0x03 | commit_ts(14) | token(16) | expiry_ms u64 | tokens_max u32 | now i64 | row slice
//!                      | rules varint, n x (family u32 | qualifier slice | change)
//! change            := 0x01 | appended slice | 0x02 | amount i64
//! response body     := cells (response.rs): the new cell of each column
//! ```
//! Rules apply in order, and a missing cell counts as empty or zero. A counter is binary in an `int64` column and
//! decimal text in an untyped one. The new cell's timestamp is the server time, or the column's latest timestamp if
//! that is greater (INV-26). If any rule fails, nothing is written.
//!
//! `now` (microseconds) is the timestamp that the leader assigned. Expiry is evaluated at the later of it and the
//! commit timestamp.

use crate::apply::context::ApplyContext;
use crate::apply::idempotency::{TokenParams, request_hash};
use crate::apply::log_clock::evaluation_micros;
use crate::apply::newest::StoredRow;
use crate::apply::state::fault;
use crate::command::codec::{get_commit_ts, put_commit_ts};
use crate::command::response::{self, OwnedCell};
use crate::error::family_not_found;
use crate::peer::write_token::ConditionalToken;
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::read::QualifierFilter;
use tidemark_base::value::ValueType;
use tidemark_base::{
    BatchBuilder, CommitTs, Error, ErrorKind, FamilyId, PackedBatch, ReadFilter, ReadSpec, Reason, WriteKind, limits,
};
use tidemark_consensus::StateMachineFault;
use tidemark_runtime::mutant;

pub(crate) const KIND: u8 = 3;
const APPEND: u8 = 1;
const INCREMENT: u8 = 2;
/// Maximum number of rules in one operation. Each rule may cost a read.
pub const RULES_MAX: usize = 1_000;
/// The length of `i64::MIN` as text.
const DECIMAL_BYTES_MAX: usize = 20;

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
    /// Appends these bytes to an untyped or `string` column; a missing cell is empty.
    Append(Bytes),
    /// Adds to the counter in an `int64` or untyped column; a missing cell is zero.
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
    put_request(&mut out, command);
    out.into()
}

/// Encodes the fields that the client chose.
fn put_request(out: &mut Vec<u8>, command: &ReadModifyWriteCommand) {
    put_slice(out, &command.row);
    put_varint(out, command.rules.len() as u64);
    for rule in &command.rules {
        out.extend_from_slice(&rule.family.0.to_le_bytes());
        put_slice(out, &rule.qualifier);
        match &rule.change {
            RmwChange::Append(bytes) => {
                out.push(APPEND);
                put_slice(out, bytes);
            }
            RmwChange::Increment(amount) => {
                out.push(INCREMENT);
                out.extend_from_slice(&amount.to_le_bytes());
            }
        }
    }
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
    let request = request_hash(KIND, |out| put_request(out, &command));
    let known = mutant!(IncrementTwice => None, else ctx.stored_response(&command.token_params.token, request)?);
    if let Some(stored) = known {
        ctx.feed_closed_timestamp(command.commit_ts);
        return Ok(stored);
    }
    let cells = match change(&command, request, ctx)? {
        Ok(cells) => cells,
        Err(error) => {
            ctx.feed_closed_timestamp(command.commit_ts);
            return Ok(response::failed(&error));
        }
    };
    let response = response::ok(&response::encode_cells(&cells));
    ctx.store_response(&command.token_params, request, command.commit_ts.ms(), &response);
    Ok(response)
}

/// Reads the columns, applies the rules and writes the row. After an inner error, no row entry has been written.
fn change(
    command: &ReadModifyWriteCommand,
    request: u64,
    ctx: &mut ApplyContext<'_>,
) -> Result<Result<Vec<OwnedCell>, Error>, StateMachineFault> {
    let types = match column_types(command, ctx) {
        Ok(types) => types,
        Err(error) => return Ok(Err(error)),
    };
    let mut cells: Vec<OwnedCell> = Vec::new();
    let mut bytes = 0;
    for (rule, value_type) in command.rules.iter().zip(types) {
        let known = cells
            .iter()
            .position(|c| c.family == rule.family && c.qualifier == rule.qualifier);
        let old = match known {
            Some(at) => {
                bytes -= cells[at].value.len();
                Some((cells[at].timestamp, cells[at].value.clone()))
            }
            None => latest(command, rule, ctx)?,
        };
        let old_value = old.as_ref().map(|(_, value)| &value[..]);
        let value = match &rule.change {
            RmwChange::Append(tail) => appended(old_value.unwrap_or_default(), tail, value_type),
            RmwChange::Increment(amount) => incremented(old_value, *amount, value_type),
        };
        let cell = OwnedCell {
            family: rule.family,
            qualifier: rule.qualifier.clone(),
            timestamp: command.now_micros.max(old.map_or(0, |(timestamp, _)| timestamp)),
            value: match value {
                Ok(value) => value,
                Err(error) => return Ok(Err(error)),
            },
        };
        bytes += cell.value.len();
        match known {
            Some(at) => cells[at] = cell,
            None => cells.push(cell),
        }
        // Fail early: otherwise a small request could load a thousand maximum-size values into the memory of every
        // replica.
        if bytes > limits::ROW_MUTATION_BYTES_MAX {
            return Ok(Err(row_too_large()));
        }
    }
    Ok(write(command, request, &cells, ctx)?.map(|()| cells))
}

fn row_too_large() -> Error {
    let text = format!(
        "the values of the row mutation would have more than {} bytes",
        limits::ROW_MUTATION_BYTES_MAX
    );
    Error::invalid(Reason::RowTooLarge, text).action("change fewer columns at a time")
}

/// Checks the command against the schema, and returns the type of each rule's column.
fn column_types(command: &ReadModifyWriteCommand, ctx: &ApplyContext<'_>) -> Result<Vec<ValueType>, Error> {
    let schema = ctx.schema()?;
    ctx.check_fence(WriteKind::Conditional, command.commit_ts)?;
    let type_of = |rule: &RmwRule| {
        let family = schema
            .family(rule.family)
            .ok_or_else(|| family_not_found(rule.family))?;
        Ok(family.types.of(&rule.qualifier))
    };
    command.rules.iter().map(type_of).collect()
}

/// The timestamp and value of the column's newest visible cell.
fn latest(
    command: &ReadModifyWriteCommand,
    rule: &RmwRule,
    ctx: &ApplyContext<'_>,
) -> Result<Option<(i64, Bytes)>, StateMachineFault> {
    let spec = ReadSpec {
        filter: ReadFilter {
            families: Some(vec![rule.family]),
            qualifier: QualifierFilter::Exact(vec![rule.qualifier.clone()]),
            latest: Some(1),
            ..ReadFilter::default()
        },
        ..ReadSpec::row(&command.row)
    };
    let mut cursor = ctx.engine.read(&spec, read_micros(command)).map_err(fault)?;
    let found = cursor.advance().map_err(fault)?.then(|| cursor.cell());
    Ok(found.map(|cell| (cell.timestamp, Bytes::copy_from_slice(cell.value))))
}

fn appended(old: &[u8], tail: &[u8], value_type: ValueType) -> Result<Bytes, Error> {
    if !matches!(value_type, ValueType::Bytes | ValueType::String) {
        let text = format!("cannot append to a column of type {value_type}");
        return Err(Error::invalid(Reason::TypeMismatch, text).action("use a column of type string or bytes"));
    }
    let len = old.len() + tail.len();
    if len > limits::VALUE_BYTES_MAX {
        let text = format!(
            "the value would have {len} bytes, over the limit of {}",
            limits::VALUE_BYTES_MAX
        );
        return Err(Error::invalid(Reason::ValueTooLarge, text));
    }
    let value = [old, tail].concat();
    if !value_type.accepts(&value) {
        let text = "the value of a string column would not be valid UTF-8";
        return Err(Error::invalid(Reason::TypeMismatch, text).action("append whole UTF-8 characters"));
    }
    Ok(value.into())
}

fn incremented(old: Option<&[u8]>, amount: i64, value_type: ValueType) -> Result<Bytes, Error> {
    let failed = |reason, text: String| Error::new(ErrorKind::FailedPrecondition, reason, text);
    if !matches!(value_type, ValueType::Int64 | ValueType::Bytes) {
        let text = format!("a column of type {value_type} cannot hold a counter");
        return Err(failed(Reason::NotACounter, text).action("use a column of type int64"));
    }
    let is_binary = value_type == ValueType::Int64;
    let count = match old {
        None => Some(0),
        Some(old) if is_binary => old.try_into().ok().map(i64::from_be_bytes),
        Some(old) if old.len() > DECIMAL_BYTES_MAX => None,
        Some(old) => std::str::from_utf8(old).ok().and_then(|text| text.parse().ok()),
    };
    let count = count.ok_or_else(|| {
        let form = if is_binary {
            "an int64"
        } else {
            "a 64-bit integer in decimal text"
        };
        failed(Reason::NotACounter, format!("the column's newest value is not {form}"))
            .action("delete the column first, or use another column for the counter")
    })?;
    let sum = count.checked_add(amount).ok_or_else(|| {
        failed(
            Reason::CounterOverflow,
            format!("adding {amount} to {count} overflows a 64-bit counter"),
        )
        .action("reset the counter with a put, or use another column")
    })?;
    Ok(if is_binary {
        Bytes::copy_from_slice(&sum.to_be_bytes())
    } else {
        sum.to_string().into()
    })
}

/// The time at which expiry is evaluated.
fn read_micros(command: &ReadModifyWriteCommand) -> i64 {
    evaluation_micros(command.commit_ts).max(command.now_micros)
}

fn write(
    command: &ReadModifyWriteCommand,
    request: u64,
    cells: &[OwnedCell],
    ctx: &mut ApplyContext<'_>,
) -> Result<Result<(), Error>, StateMachineFault> {
    let stored = StoredRow {
        engine: ctx.engine,
        row: &command.row,
        read_micros: read_micros(command),
    };
    let batch = match row_of(&command.row, cells) {
        Ok(batch) => stored.guard(batch, ctx.state).map_err(fault)?,
        Err(error) => Err(error),
    };
    let token = ConditionalToken {
        params: command.token_params,
        request,
        matched: None,
    };
    Ok(batch.map(|batch| ctx.put_conditional_row(&batch, command.commit_ts, token)))
}

/// Puts the cells in the order of the response, which a peer rebuilds from the row.
fn row_of(row: &[u8], cells: &[OwnedCell]) -> Result<PackedBatch, Error> {
    let mut builder = BatchBuilder::new();
    builder.begin_row(row)?;
    for cell in cells {
        builder.put(cell.family, &cell.qualifier, cell.timestamp, &cell.value)?;
    }
    builder.end_row()?;
    builder
        .finish()
        .ok_or_else(|| Error::internal("a finished row is missing from its batch"))
}
