//! Read-modify-write: appends to and increments columns of one row.
//!
//! Rules apply in order, and a missing cell counts as empty or zero. A counter is binary in an `int64` column and
//! decimal text in an untyped one, unless the rule says that it is binary. The new cell's timestamp is the server time,
//! or the column's latest timestamp if that is greater (INV-26). If any rule fails, nothing is written.

use super::newest::StoredRow;
use super::read_error;
use crate::command::response::OwnedCell;
use crate::error::family_not_found;
use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::codec::put_slice;
use tidemark_base::read::QualifierFilter;
use tidemark_base::value::ValueType;
use tidemark_base::{
    BatchBuilder, Error, ErrorKind, FamilyId, FamilySettings, PackedBatch, ReadFilter, Reason, TableSchema, limits,
};
use tidemark_engine::EngineError;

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
    /// Adds like `Increment`, but an untyped column holds 8 big-endian bytes too, and the sum wraps around.
    IncrementBinary(i64),
}

impl RmwRule {
    /// Encodes the rule for the hash of its request.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.family.0.to_le_bytes());
        put_slice(out, &self.qualifier);
        match &self.change {
            RmwChange::Append(bytes) => {
                out.push(1);
                put_slice(out, bytes);
            }
            RmwChange::Increment(amount) => {
                out.push(2);
                out.extend_from_slice(&amount.to_le_bytes());
            }
            RmwChange::IncrementBinary(amount) => {
                out.push(3);
                out.extend_from_slice(&amount.to_le_bytes());
            }
        }
    }
}

/// The timestamp and the value that each of a row's columns is about to get.
pub(crate) type NewCells = BTreeMap<(FamilyId, Bytes), (i64, Bytes)>;

impl StoredRow<'_> {
    /// Applies the rules. Returns the row to write, with its cells in the order of the response, and those cells.
    pub(super) fn modify(
        &self,
        rules: &[RmwRule],
        schema: &TableSchema,
        now_micros: i64,
    ) -> Result<(PackedBatch, NewCells), Error> {
        let (mut cells, mut bytes) = (Vec::<OwnedCell>::new(), 0);
        for rule in rules {
            let family = schema
                .family(rule.family)
                .ok_or_else(|| family_not_found(rule.family))?;
            let known = cells
                .iter()
                .position(|c| c.family == rule.family && c.qualifier == rule.qualifier);
            let old = match known {
                // Each append copies the value.
                Some(_) if !(self.allowance.should_continue)() => return Err(read_error(EngineError::Cancelled)),
                Some(at) => {
                    bytes -= cells[at].value.len();
                    Some((cells[at].timestamp, cells[at].value.clone()))
                }
                None => self.latest(rule)?,
            };
            let value = changed(rule, family, old.as_ref().map(|(_, value)| &value[..]))?;
            // Before the next read, because a small request can name a thousand maximum-size values.
            bytes += value.len();
            if bytes > limits::ROW_MUTATION_BYTES_MAX {
                return Err(row_too_large());
            }
            (self.allowance.reserve)(bytes)?;
            let cell = OwnedCell {
                family: rule.family,
                qualifier: rule.qualifier.clone(),
                timestamp: now_micros.max(old.map_or(0, |(timestamp, _)| timestamp)),
                value,
            };
            match known {
                Some(at) => cells[at] = cell,
                None => cells.push(cell),
            }
        }
        let row = row_of(self.row, &cells)?;
        let by_column = |cell: OwnedCell| ((cell.family, cell.qualifier), (cell.timestamp, cell.value));
        Ok((row, cells.into_iter().map(by_column).collect()))
    }

    /// The cell that an earlier attempt of the round writes to a column.
    pub(super) fn earlier_cell(&self, family: FamilyId, qualifier: &[u8]) -> Option<&(i64, Bytes)> {
        self.earlier?.get(&(family, Bytes::copy_from_slice(qualifier)))
    }

    /// The timestamp and value of the column's newest visible cell.
    fn latest(&self, rule: &RmwRule) -> Result<Option<(i64, Bytes)>, Error> {
        if let Some(cell) = self.earlier_cell(rule.family, &rule.qualifier) {
            return Ok(Some(cell.clone()));
        }
        let mut cursor = self.read(ReadFilter {
            families: Some(vec![rule.family]),
            qualifier: QualifierFilter::Exact(vec![rule.qualifier.clone()]),
            latest: Some(1),
            ..ReadFilter::default()
        })?;
        let found = cursor.advance().map_err(read_error)?.then(|| cursor.cell());
        Ok(found.map(|cell| (cell.timestamp, Bytes::copy_from_slice(cell.value))))
    }
}

/// The stored value that a rule makes of the stored value `old`.
fn changed(rule: &RmwRule, family: &FamilySettings, old: Option<&[u8]>) -> Result<Bytes, Error> {
    let (mut column, mut buffer) = (family.types.column(&rule.qualifier), Vec::new());
    // These are the rules of HBase's clients, which go on working with bytes when a column is given a type.
    if column.is_encoded() && !matches!(rule.change, RmwChange::Increment(_)) {
        column = ValueType::Bytes.into();
    }
    let old = match old.map(|old| column.read(old, &mut buffer)) {
        Some((own, _)) if own != column.current => {
            return Err(column.current.mismatch(own, &family.name, &rule.qualifier));
        }
        old => old.map(|(_, plain)| plain),
    };
    let value = match &rule.change {
        RmwChange::Append(tail) => appended(old.unwrap_or_default(), tail, column.current)?,
        RmwChange::Increment(amount) => incremented(old, *amount, column.current)?,
        RmwChange::IncrementBinary(amount) => incremented_binary(old, *amount, column.current)?,
    };
    if column.is_plain() {
        return Ok(value);
    }
    let stored = column.tag(column.current, &value, &mut buffer);
    let stored = stored.ok_or_else(|| column.rejection(column.current, &family.name, &rule.qualifier))?;
    Ok(Bytes::copy_from_slice(stored))
}

fn row_too_large() -> Error {
    let text = format!(
        "the values of the row mutation would have more than {} bytes",
        limits::ROW_MUTATION_BYTES_MAX
    );
    Error::invalid(Reason::RowTooLarge, text).action("change fewer columns at a time")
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
        return Err(Error::invalid(Reason::RowTooLarge, text));
    }
    let value = [old, tail].concat();
    if !value_type.accepts(&value) {
        let text = "the value of a string column would not be valid UTF-8";
        return Err(Error::invalid(Reason::TypeMismatch, text).action("append whole UTF-8 characters"));
    }
    Ok(value.into())
}

fn failed(reason: Reason, text: String) -> Error {
    Error::new(ErrorKind::FailedPrecondition, reason, text)
}

fn check_counter_type(value_type: ValueType) -> Result<(), Error> {
    if matches!(value_type, ValueType::Int64 | ValueType::Bytes) {
        return Ok(());
    }
    let text = format!("a column of type {value_type} cannot hold a counter");
    Err(failed(Reason::NotACounter, text).action("use a column of type int64"))
}

fn not_a_counter(form: &str) -> Error {
    failed(Reason::NotACounter, format!("the column's newest value is not {form}"))
        .action("delete the column first, or use another column for the counter")
}

fn incremented_binary(old: Option<&[u8]>, amount: i64, value_type: ValueType) -> Result<Bytes, Error> {
    check_counter_type(value_type)?;
    let old = old.map_or(Ok([0; 8]), <[u8; 8]>::try_from);
    let count = i64::from_be_bytes(old.map_err(|_| not_a_counter("8 bytes long"))?);
    Ok(Bytes::copy_from_slice(&count.wrapping_add(amount).to_be_bytes()))
}

fn incremented(old: Option<&[u8]>, amount: i64, value_type: ValueType) -> Result<Bytes, Error> {
    check_counter_type(value_type)?;
    let is_binary = value_type == ValueType::Int64;
    let count = match old {
        None => Some(0),
        Some(old) if is_binary => old.try_into().ok().map(i64::from_be_bytes),
        Some(old) if old.len() > DECIMAL_BYTES_MAX => None,
        Some(old) => std::str::from_utf8(old).ok().and_then(|text| text.parse().ok()),
    };
    let count = count.ok_or_else(|| {
        not_a_counter(if is_binary {
            "an int64"
        } else {
            "a 64-bit integer in decimal text"
        })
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
