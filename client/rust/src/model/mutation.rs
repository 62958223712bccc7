//! Row mutations and their wire encodings. A flat representation keeps a row of ten cells to a few allocations.

use crate::error::ClientError;
use crate::model::family_view::FamilyView;
use crate::model::row::{Cell, Row};
use crate::model::timestamp::{SERVER_TIMESTAMP, Timestamp};
use crate::model::timestamp_range::TimestampRange;
use crate::model::value::wire_put;
use bytes::Bytes;
use tidemark_base::codec::same_name;
use tidemark_base::column_types::ColumnType;
use tidemark_base::value::{Value, ValueType};
use tidemark_base::{BatchBuilder, MutationRef, Reason, RowRef, Scope};

/// Puts and deletes on one row, applied in order and atomically, in peer regions too.
///
/// # Retries
///
/// A mutation that contains only puts with explicit timestamps is idempotent, and the client retries it after a lost
/// response. The retry counts as a later write, so it overwrites any value that another client wrote at the same
/// timestamp in between. To update a value in place, use [`Table::check_and_mutate`](crate::Table::check_and_mutate),
/// which is applied at most once.
///
/// A put with [`SERVER_TIMESTAMP`] is not idempotent. Neither is a delete, because a retry would also delete writes
/// made in between. For these, a lost response results in an unknown outcome.
///
/// ```
/// use tidemark_client::{RowMutation, SERVER_TIMESTAMP, Timestamp};
/// let safe = RowMutation::new("device-17").put("m", "temperature", Timestamp::now(), 21.5);
/// assert!(safe.is_idempotent());
/// assert!(!safe.put("m", "humidity", SERVER_TIMESTAMP, 40).is_idempotent());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowMutation {
    row: Bytes,
    /// The distinct family names. Most rows have one, which then takes a single allocation.
    first_family: Option<Box<str>>,
    other_families: Vec<Box<str>>,
    ops: Vec<Op>,
    /// The qualifiers and values, concatenated in the order of `ops`.
    data: Vec<u8>,
    is_idempotent: bool,
    allows_former_types: bool,
}

/// The acknowledgement of a write that a quorum has on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// The name of the region that acknowledged the write.
    pub region: String,
    /// The interval with which [`Table::undo`](crate::Table::undo) undoes this delete. `None` for an
    /// [idempotent](RowMutation::is_idempotent) write, which may be sent twice, and if the table keeps no history.
    pub committed: Option<std::ops::Range<Timestamp>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Op {
    Put {
        family: u32,
        qualifier_bytes: u32,
        value_bytes: u32,
        /// The type that the value was given in. Text counts as bytes: columns treat the two alike.
        value_type: ValueType,
        timestamp: i64,
    },
    DeleteColumn {
        family: u32,
        qualifier_bytes: u32,
        timestamps: TimestampRange,
    },
    DeleteFamily {
        family: u32,
        timestamps: TimestampRange,
    },
    DeleteRow {
        timestamps: TimestampRange,
    },
}

/// Why a row cannot be encoded.
#[derive(Debug)]
pub(crate) enum EncodeError {
    /// The routing view has no family with this name. A newer view may.
    FamilyNotFound(String),
    /// The row violates a limit, or a value does not fit its column's type.
    Invalid(tidemark_base::Error),
}

impl RowMutation {
    /// An empty mutation of `row`. Add at least one put or delete before writing it.
    pub fn new(row: impl AsRef<[u8]>) -> RowMutation {
        RowMutation::with_capacity(row, 0, 0)
    }

    /// Creates a mutation like [`RowMutation::new`], but preallocates for `mutations` operations with `bytes` bytes of
    /// qualifiers and values in total. Without preallocation, reallocation took more than half the CPU time of a client
    /// writing ten-cell rows at full speed.
    pub fn with_capacity(row: impl AsRef<[u8]>, mutations: usize, bytes: usize) -> RowMutation {
        RowMutation {
            row: Bytes::copy_from_slice(row.as_ref()),
            first_family: None,
            other_families: Vec::new(),
            ops: Vec::with_capacity(mutations),
            data: Vec::with_capacity(bytes),
            is_idempotent: true,
            allows_former_types: false,
        }
    }

    /// The earlier type of its column that a value keeps, because the column no longer takes that value.
    fn former_type(&self, column: ColumnType, given: ValueType, plain: &[u8]) -> Option<ValueType> {
        if !self.allows_former_types || column.write(given, plain, &mut Vec::new()).is_some() {
            return None;
        }
        // A put does not tell text from bytes.
        let own = if given.is_bytewise() { ValueType::String } else { given };
        (column.former_types().contains(own) && own.accepts(plain)).then_some(own)
    }

    /// Lets the puts have a type that their column had earlier. Such a value keeps its type, so that exported cells can
    /// be written back after the type of their column has changed.
    pub fn allow_former_types(mut self) -> RowMutation {
        self.allows_former_types = true;
        self
    }

    /// Writes one cell. `timestamp` may be [`SERVER_TIMESTAMP`].
    ///
    /// The value must fit the column's type, or the mutation fails with `TYPE_MISMATCH`: an `f64`, or an integer that
    /// it holds exactly, for `float64`; an integer for `int64`; a `bool` for `bool`; text or bytes for `string` (UTF-8
    /// only) and for untyped columns.
    #[inline(always)]
    pub fn put(
        mut self,
        family: &str,
        qualifier: impl AsRef<[u8]>,
        timestamp: Timestamp,
        value: impl Into<Value>,
    ) -> Self {
        // Inlining only this wrapper avoids moving the whole mutation for each cell.
        self.push_put(family, qualifier.as_ref(), timestamp, &value.into());
        self
    }

    pub(crate) fn push_put(&mut self, family: &str, qualifier: &[u8], timestamp: Timestamp, value: &Value) {
        let op = Op::Put {
            family: self.family(family),
            qualifier_bytes: self.append(qualifier),
            value_bytes: value.with_stored(|stored| self.append(stored)),
            value_type: match value.value_type() {
                ValueType::String => ValueType::Bytes,
                other => other,
            },
            timestamp: timestamp.as_micros(),
        };
        self.is_idempotent &= timestamp != SERVER_TIMESTAMP;
        self.ops.push(op);
    }

    /// Sets the key and the timestamp of all puts, for a caller that learns them after the values.
    pub(crate) fn place(&mut self, row: Bytes, time: Timestamp) {
        self.row = row;
        self.is_idempotent &= time != SERVER_TIMESTAMP;
        for op in &mut self.ops {
            if let Op::Put { timestamp, .. } = op {
                *timestamp = time.as_micros();
            }
        }
    }

    /// Deletes the cell of a column that has this timestamp.
    pub fn delete_cell(self, family: &str, qualifier: impl AsRef<[u8]>, timestamp: Timestamp) -> Self {
        self.delete_column_timestamps(family, qualifier, TimestampRange::one(timestamp))
    }

    /// Deletes all versions of a column.
    pub fn delete_column(self, family: &str, qualifier: impl AsRef<[u8]>) -> Self {
        self.delete_column_timestamps(family, qualifier, TimestampRange::ALL)
    }

    /// Deletes a column's cells in a timestamp range.
    pub fn delete_column_timestamps(
        mut self,
        family: &str,
        qualifier: impl AsRef<[u8]>,
        timestamps: impl Into<TimestampRange>,
    ) -> Self {
        let op = Op::DeleteColumn {
            family: self.family(family),
            qualifier_bytes: self.append(qualifier.as_ref()),
            timestamps: timestamps.into(),
        };
        self.delete(op)
    }

    /// Deletes a family's cells in a timestamp range. Pass `..` to delete all of them.
    pub fn delete_family(mut self, family: &str, timestamps: impl Into<TimestampRange>) -> Self {
        let op = Op::DeleteFamily {
            family: self.family(family),
            timestamps: timestamps.into(),
        };
        self.delete(op)
    }

    /// Deletes the row's cells in a timestamp range. Pass `..` to delete all of them.
    pub fn delete_row(self, timestamps: impl Into<TimestampRange>) -> Self {
        let timestamps = timestamps.into();
        self.delete(Op::DeleteRow { timestamps })
    }

    /// The row key.
    pub fn row(&self) -> &Bytes {
        &self.row
    }

    /// The cells that the mutation puts, for example to log one that has failed.
    pub fn puts(&self) -> Row {
        let mut rest = Bytes::copy_from_slice(&self.data);
        let mut take = |len: u32| rest.split_to((len as usize).min(rest.len()));
        let mut cells = Vec::new();
        for op in &self.ops {
            match *op {
                Op::Put {
                    family,
                    qualifier_bytes,
                    value_bytes,
                    value_type,
                    timestamp,
                } => cells.push(Cell {
                    encoded: None,
                    family: self.family_name(family).into(),
                    qualifier: take(qualifier_bytes),
                    timestamp: Timestamp::from_micros(timestamp),
                    value: take(value_bytes),
                    value_type,
                }),
                Op::DeleteColumn { qualifier_bytes, .. } => drop(take(qualifier_bytes)),
                Op::DeleteFamily { .. } | Op::DeleteRow { .. } => {}
            }
        }
        cells.sort_by(|a, b| (&a.family, &a.qualifier, b.timestamp).cmp(&(&b.family, &b.qualifier, a.timestamp)));
        Row::new(self.row.clone(), cells)
    }

    /// The number of puts and deletes.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Whether there are no puts or deletes.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Whether the mutation contains only puts with explicit timestamps, and so is retried after a lost response.
    pub fn is_idempotent(&self) -> bool {
        self.is_idempotent
    }

    /// The approximate size in bytes, as counted against the writer's batch and buffer limits.
    pub fn bytes_len(&self) -> usize {
        self.row.len() + self.data.len() + self.ops.len() * 24 + 16
    }

    /// An upper bound on the expanded size, of which a batch has a limited amount.
    pub(crate) fn expanded_bytes(&self) -> usize {
        self.data.len() + self.ops.len() * (tidemark_base::batch::key_bytes(&self.row) + 8)
    }

    fn delete(mut self, op: Op) -> Self {
        self.is_idempotent = false;
        self.ops.push(op);
        self
    }

    /// The index of a family, which is added if it is new.
    fn family(&mut self, name: &str) -> u32 {
        let first = self.first_family.get_or_insert_with(|| name.into());
        if same_name(first.as_bytes(), name.as_bytes()) {
            return 0;
        }
        let at = self.other_families.iter().position(|other| **other == *name);
        let at = at.unwrap_or_else(|| {
            self.other_families.push(name.into());
            self.other_families.len() - 1
        });
        at as u32 + 1
    }

    fn family_name(&self, index: u32) -> &str {
        match index.checked_sub(1) {
            None => self.first_family.as_deref().unwrap_or_default(),
            Some(at) => &self.other_families[at as usize],
        }
    }

    /// Saturates lengths that exceed 32 bits; the batch builder rejects far smaller ones.
    fn append(&mut self, bytes: &[u8]) -> u32 {
        self.data.extend_from_slice(bytes);
        u32::try_from(bytes.len()).unwrap_or(u32::MAX)
    }

    /// Appends the row to a batch, resolving names and types through `known`. On error, the batch is unchanged.
    pub(crate) fn encode(
        &self,
        known: &[FamilyView],
        batch: &mut BatchBuilder,
    ) -> std::result::Result<(), EncodeError> {
        let resolve = |name: &str| {
            let family = known.iter().find(|family| *family.name == *name);
            family.ok_or_else(|| EncodeError::FamilyNotFound(name.to_owned()))
        };
        let first = self.first_family.as_deref().map(resolve).transpose()?;
        let mut others = Vec::new();
        for name in &self.other_families {
            others.push(resolve(name)?);
        }
        let view = |index: u32| match (first, index) {
            (Some(first), 0) => first,
            _ => others[index as usize - 1],
        };
        let reject = EncodeError::Invalid;
        batch.begin_row(&self.row).map_err(reject)?;
        let mut rest = &self.data[..];
        let mut buffer = Vec::new();
        for op in &self.ops {
            let mut take = |len: u32| {
                let (head, tail) = rest.split_at((len as usize).min(rest.len()));
                rest = tail;
                head
            };
            let mutation = match *op {
                Op::Put {
                    family,
                    qualifier_bytes,
                    value_bytes,
                    value_type,
                    timestamp,
                } => {
                    let (family, qualifier) = (view(family), take(qualifier_bytes));
                    let column = family.types.column(qualifier);
                    let plain = take(value_bytes);
                    let stored = match self.former_type(column, value_type, plain) {
                        Some(former) => column.tag(former, plain, &mut buffer),
                        None => column.write(value_type, plain, &mut buffer),
                    };
                    let Some(value) = stored else {
                        return Err(reject(column.rejection(value_type, &family.name, qualifier)));
                    };
                    MutationRef::Put {
                        family: family.id,
                        qualifier,
                        timestamp,
                        value,
                    }
                }
                Op::DeleteColumn {
                    family,
                    qualifier_bytes,
                    timestamps,
                } => MutationRef::Delete {
                    scope: Scope::Column {
                        family: view(family).id,
                        qualifier: take(qualifier_bytes),
                    },
                    timestamps: timestamps.for_delete_in_row().map_err(reject)?,
                },
                Op::DeleteFamily { family, timestamps } => MutationRef::Delete {
                    scope: Scope::Family {
                        family: view(family).id,
                    },
                    timestamps: timestamps.for_delete_in_row().map_err(reject)?,
                },
                Op::DeleteRow { timestamps } => MutationRef::Delete {
                    scope: Scope::Row,
                    timestamps: timestamps.for_delete_in_row().map_err(reject)?,
                },
            };
            if let Err(error) = batch.push(mutation) {
                return Err(reject(error));
            }
        }
        batch.end_row().map_err(reject)
    }

    /// The inverse of [`RowMutation::encode`], for a row that has its final timestamps.
    pub(crate) fn decode(row: RowRef<'_>, known: &[FamilyView]) -> Option<RowMutation> {
        let RowRef::Mutation { row, mutations } = row else {
            return None;
        };
        let view = |id| known.iter().find(|family| family.id == id);
        let mut decoded = RowMutation::new(row);
        let mut buffer = Vec::new();
        for mutation in mutations {
            decoded = match mutation {
                MutationRef::Put {
                    family,
                    qualifier,
                    timestamp,
                    value,
                } => {
                    let family = view(family)?;
                    let column = family.types.column(qualifier);
                    let (value_type, plain) = if column.is_encoded() {
                        (ValueType::Bytes, value)
                    } else {
                        column.read(value, &mut buffer)
                    };
                    let value = value_type.decode(&Bytes::copy_from_slice(plain))?;
                    decoded.put(&family.name, qualifier, Timestamp::from_micros(timestamp), value)
                }
                MutationRef::Delete { scope, timestamps } => {
                    let timestamps = TimestampRange::from_micros(timestamps.from..=timestamps.to);
                    match scope {
                        Scope::Column { family, qualifier } => {
                            decoded.delete_column_timestamps(&view(family)?.name, qualifier, timestamps)
                        }
                        Scope::Family { family } => decoded.delete_family(&view(family)?.name, timestamps),
                        Scope::Row => decoded.delete_row(timestamps),
                        Scope::RowRange { .. } => return None,
                    }
                }
            };
        }
        Some(decoded)
    }

    /// Converts to protobuf mutations, for requests that do not accept packed batches.
    pub(crate) fn to_wire(&self) -> Vec<tidemark_proto::v1::Mutation> {
        use tidemark_proto::v1::{self, mutation::Mutation as M};
        let mut rest = &self.data[..];
        let mut take = |len: u32| {
            let (head, tail) = rest.split_at((len as usize).min(rest.len()));
            rest = tail;
            Bytes::copy_from_slice(head)
        };
        let name = |family: u32| self.family_name(family).to_owned();
        let wire = |op: &Op| match *op {
            Op::Put {
                family,
                qualifier_bytes,
                value_bytes,
                value_type,
                timestamp,
            } => M::Put(v1::Put {
                family: name(family),
                qualifier: take(qualifier_bytes),
                timestamp: Some(timestamp),
                data: value_type.decode(&take(value_bytes)).map(wire_put),
            }),
            Op::DeleteColumn {
                family,
                qualifier_bytes,
                timestamps,
            } => M::DeleteFromColumn(v1::DeleteFromColumn {
                family: name(family),
                qualifier: take(qualifier_bytes),
                timestamps: timestamps.to_wire(),
            }),
            Op::DeleteFamily { family, timestamps } => M::DeleteFromFamily(v1::DeleteFromFamily {
                family: name(family),
                timestamps: timestamps.to_wire(),
            }),
            Op::DeleteRow { timestamps } => M::DeleteFromRow(v1::DeleteFromRow {
                timestamps: timestamps.to_wire(),
            }),
        };
        let wrap = |mutation| v1::Mutation {
            mutation: Some(mutation),
        };
        self.ops.iter().map(wire).map(wrap).collect()
    }
}

/// The error for a family that is missing from the routing view.
pub(crate) fn family_not_found(table: &str, family: &str) -> ClientError {
    ClientError::new(
        tidemark_base::ErrorKind::InvalidArgument,
        Reason::FamilyNotFound,
        format!("table {table} has no family {family}"),
    )
    .with_object(format!("table {table}"))
    .with_action(format!(
        "check the name; if the family is new, add it with: tidemark table alter {table} --add-family {}",
        tidemark_base::shell::quote(family)
    ))
}

#[cfg(test)]
#[path = "mutation_tests.rs"]
mod tests;
