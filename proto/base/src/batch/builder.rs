//! Encodes a packed batch row by row, building its column dictionary and enforcing the size limits.

use super::check::{check_expanded, check_len, key_bytes, too_large};
use super::{
    COLUMNS_MAX, CRC_BYTES, DICTIONARY_QUALIFIER_BYTES_MAX, MutationRef, OP_DELETE_COLUMN, OP_DELETE_FAMILY,
    OP_DELETE_ROW, OP_PUT, OP_PUT_INDEXED, OP_PUT_SAME_TIMESTAMP, PackedBatch, ROW_MUTATION, ROW_RANGE_DELETE,
    SERVER_TIMESTAMP, Summary, assemble,
};
use crate::Reason;
use crate::codec::{put_slice, put_varint, same_name, varint_len};
use crate::error::{Error, Result};
use crate::ids::FamilyId;
use crate::limits;
use crate::range::{RowRange, TimestampRange};
use crate::row_entry::Scope;

/// Builds a packed batch. Add the mutations of a row between [`BatchBuilder::begin_row`] and [`BatchBuilder::end_row`].
/// A row that exceeds a limit is rejected as a whole and leaves the batch unchanged.
#[derive(Debug, Default)]
pub struct BatchBuilder {
    families: Vec<FamilyId>,
    columns: ColumnDictionary,
    expanded_bytes: usize,
    body: Vec<u8>,
    rows: usize,
    server_timestamps: bool,
    /// The row under construction, if `is_open`. Its buffers are reused from row to row.
    row: OpenRow,
    is_open: bool,
}

#[derive(Debug, Default)]
struct OpenRow {
    key: Vec<u8>,
    mutations: usize,
    body: Vec<u8>,
    server_timestamps: bool,
    /// The timestamp of the previous put in the row.
    timestamp: Option<i64>,
    /// The bytes of its qualifiers and values.
    payload_bytes: usize,
}

/// The column dictionary of a batch under construction.
#[derive(Debug, Default)]
struct ColumnDictionary {
    /// The columns in their encoded form.
    encoded: Vec<u8>,
    /// For each column, its family index and the position of its qualifier in `encoded`.
    entries: Vec<(usize, std::ops::Range<usize>)>,
    /// The index to try first: the one after the last hit, since rows usually repeat their columns in order.
    expected: usize,
    /// Number of lookups that missed.
    misses: usize,
}

impl ColumnDictionary {
    /// Stop searching after this many misses: a batch whose columns never repeat gains nothing from a dictionary.
    const MISSES_MAX: usize = 256;

    /// Returns the column's index in the dictionary, adding the column if it fits.
    fn index_of(&mut self, family: usize, qualifier: &[u8]) -> Option<usize> {
        let expected = if self.expected < self.entries.len() {
            self.expected
        } else {
            0
        };
        let matches = |(entry_family, at): &(usize, std::ops::Range<usize>)| {
            *entry_family == family
                && self
                    .encoded
                    .get(at.clone())
                    .is_some_and(|known| same_name(known, qualifier))
        };
        let found = if self.entries.get(expected).is_some_and(matches) {
            Some(expected)
        } else if self.misses > ColumnDictionary::MISSES_MAX {
            None
        } else {
            self.entries.iter().position(matches)
        };
        let index = match found {
            Some(index) => index,
            None => {
                self.misses += 1;
                let searched = self.misses <= ColumnDictionary::MISSES_MAX;
                let full = self.entries.len() == COLUMNS_MAX;
                if !searched || full || qualifier.len() > DICTIONARY_QUALIFIER_BYTES_MAX {
                    return None;
                }
                put_varint(&mut self.encoded, family as u64);
                put_slice(&mut self.encoded, qualifier);
                let end = self.encoded.len();
                self.entries.push((family, end - qualifier.len()..end));
                self.entries.len() - 1
            }
        };
        self.expected = index + 1;
        Some(index)
    }
}

impl BatchBuilder {
    /// An empty builder.
    pub fn new() -> BatchBuilder {
        BatchBuilder::default()
    }

    /// Rows finished so far.
    pub fn rows_len(&self) -> usize {
        self.rows
    }

    /// An upper bound on the encoded size of the batch, excluding an open row.
    pub fn bytes_len(&self) -> usize {
        self.body.len() + self.families.len() * 4 + self.columns.encoded.len() + 16 + CRC_BYTES
    }

    /// Opens a row mutation, discarding any unfinished one.
    pub fn begin_row(&mut self, row: &[u8]) -> Result<()> {
        self.is_open = false;
        if row.is_empty() {
            return Err(Error::invalid(Reason::RowInvalid, "a row key must not be empty"));
        }
        check_len(Reason::RowTooLarge, "row key", row.len(), limits::ROW_BYTES_MAX)?;
        if self.rows >= limits::BATCH_ROWS_MAX {
            return Err(too_large(
                Reason::BatchTooLarge,
                "batch (rows)",
                self.rows + 1,
                limits::BATCH_ROWS_MAX,
            ));
        }
        let open = &mut self.row;
        open.key.clear();
        open.key.extend_from_slice(row);
        open.body.clear();
        open.mutations = 0;
        open.server_timestamps = false;
        open.timestamp = None;
        open.payload_bytes = 0;
        self.is_open = true;
        Ok(())
    }

    /// Adds one mutation to the open row.
    pub fn push(&mut self, mutation: MutationRef<'_>) -> Result<()> {
        match mutation {
            MutationRef::Put {
                family,
                qualifier,
                timestamp,
                value,
            } => self.put(family, qualifier, timestamp, value),
            MutationRef::Delete { scope, timestamps } => self.delete(scope, timestamps),
        }
    }

    /// Adds a put. `timestamp` in microseconds, or [`SERVER_TIMESTAMP`].
    pub fn put(&mut self, family: FamilyId, qualifier: &[u8], timestamp: i64, value: &[u8]) -> Result<()> {
        check_len(
            Reason::RowTooLarge,
            "qualifier",
            qualifier.len(),
            limits::QUALIFIER_BYTES_MAX,
        )?;
        check_len(Reason::RowTooLarge, "value", value.len(), limits::VALUE_BYTES_MAX)?;
        if timestamp < SERVER_TIMESTAMP {
            return Err(
                Error::invalid(Reason::TimestampInvalid, format!("timestamp {timestamp} is negative"))
                    .action("timestamps are microseconds since 1970, or -1 to let the server assign one"),
            );
        }
        let index = self.family_index(family)?;
        let column = self.columns.index_of(index, qualifier);
        let row = self.open_row()?;
        match column {
            Some(column) if row.timestamp == Some(timestamp) => row.body.push(OP_PUT_SAME_TIMESTAMP + column as u8),
            Some(column) => {
                row.body.push(OP_PUT_INDEXED);
                put_varint(&mut row.body, column as u64);
                row.body.extend_from_slice(&timestamp.to_le_bytes());
            }
            None => {
                row.body.push(OP_PUT);
                put_varint(&mut row.body, index as u64);
                put_slice(&mut row.body, qualifier);
                row.body.extend_from_slice(&timestamp.to_le_bytes());
            }
        }
        row.timestamp = Some(timestamp);
        row.payload_bytes += qualifier.len() + value.len();
        put_slice(&mut row.body, value);
        row.server_timestamps |= timestamp == SERVER_TIMESTAMP;
        row.mutations += 1;
        Ok(())
    }

    /// Adds a tombstone. A row range is not a mutation of a row: see [`BatchBuilder::push_range_delete`].
    pub fn delete(&mut self, scope: Scope<'_>, timestamps: TimestampRange) -> Result<()> {
        let needs_time = timestamps == TimestampRange::THROUGH_SERVER_TIME;
        if timestamps.from > timestamps.to && !needs_time {
            return Err(Error::invalid(
                Reason::RequestInvalid,
                "an empty timestamp range deletes nothing",
            ));
        }
        let (op, family, qualifier) = match scope {
            Scope::Column { family, qualifier } => (OP_DELETE_COLUMN, Some(family), Some(qualifier)),
            Scope::Family { family } => (OP_DELETE_FAMILY, Some(family), None),
            Scope::Row => (OP_DELETE_ROW, None, None),
            Scope::RowRange { .. } => {
                return Err(Error::invalid(
                    Reason::RowInvalid,
                    "a row range cannot be deleted inside a row mutation",
                ));
            }
        };
        if let Some(qualifier) = qualifier {
            check_len(
                Reason::RowTooLarge,
                "qualifier",
                qualifier.len(),
                limits::QUALIFIER_BYTES_MAX,
            )?;
        }
        let index = family.map(|f| self.family_index(f)).transpose()?;
        let row = self.open_row()?;
        row.body.push(op);
        if let Some(index) = index {
            put_varint(&mut row.body, index as u64);
        }
        if let Some(qualifier) = qualifier {
            put_slice(&mut row.body, qualifier);
            row.payload_bytes += qualifier.len();
        }
        row.body.extend_from_slice(&timestamps.from.to_le_bytes());
        row.body.extend_from_slice(&timestamps.to.to_le_bytes());
        row.server_timestamps |= needs_time;
        row.mutations += 1;
        Ok(())
    }

    /// Closes the open row. A row without a mutation is rejected.
    pub fn end_row(&mut self) -> Result<()> {
        if !std::mem::take(&mut self.is_open) {
            return Err(no_open_row());
        }
        let row = &self.row;
        if row.mutations == 0 {
            return Err(Error::invalid(
                Reason::RowInvalid,
                "a row mutation must have at least one mutation",
            ));
        }
        check_len(
            Reason::RowTooLarge,
            "row (mutations)",
            row.mutations,
            limits::ROW_MUTATIONS_MAX,
        )?;
        let lengths = varint_len(row.key.len() as u64) + varint_len(row.mutations as u64);
        let size = 1 + lengths + row.key.len() + 4 + row.body.len();
        check_len(
            Reason::RowTooLarge,
            "row mutation",
            size,
            limits::ROW_MUTATION_BYTES_MAX,
        )?;
        let expanded = row.mutations * key_bytes(&row.key) + row.payload_bytes;
        let what = "row mutation (with its key repeated for each mutation)";
        check_len(Reason::RowTooLarge, what, expanded, limits::BATCH_EXPANDED_BYTES_MAX)?;
        self.check_fits(size, expanded)?;
        self.expanded_bytes += expanded;
        self.body.push(ROW_MUTATION);
        put_slice(&mut self.body, &row.key);
        put_varint(&mut self.body, row.mutations as u64);
        self.body.extend_from_slice(&(row.body.len() as u32).to_le_bytes());
        self.body.extend_from_slice(&row.body);
        self.server_timestamps |= row.server_timestamps;
        self.rows += 1;
        Ok(())
    }

    /// Adds the delete of a row range as a row of its own.
    pub fn push_range_delete(&mut self, range: &RowRange, timestamps: TimestampRange) -> Result<()> {
        check_len(Reason::RowTooLarge, "row key", range.start.len(), limits::ROW_BYTES_MAX)?;
        check_len(
            Reason::RowTooLarge,
            "row key",
            range.end.as_ref().map_or(0, |e| e.len()),
            limits::ROW_BYTES_MAX,
        )?;
        if range.is_empty() || timestamps.from > timestamps.to {
            return Err(Error::invalid(Reason::RequestInvalid, "an empty range deletes nothing"));
        }
        check_len(
            Reason::BatchTooLarge,
            "batch (rows)",
            self.rows + 1,
            limits::BATCH_ROWS_MAX,
        )?;
        let slice = |bytes: &[u8]| varint_len(bytes.len() as u64) + bytes.len();
        let size = 2 + slice(&range.start) + range.end.as_deref().map_or(0, slice) + 16;
        let expanded = key_bytes(&range.start) + range.end.as_ref().map_or(0, |end| end.len());
        self.check_fits(size, expanded)?;
        self.expanded_bytes += expanded;
        self.body.push(ROW_RANGE_DELETE);
        put_slice(&mut self.body, &range.start);
        self.body.push(u8::from(range.end.is_some()));
        if let Some(end) = &range.end {
            put_slice(&mut self.body, end);
        }
        self.body.extend_from_slice(&timestamps.from.to_le_bytes());
        self.body.extend_from_slice(&timestamps.to.to_le_bytes());
        self.rows += 1;
        Ok(())
    }

    /// Fails with `BATCH_TOO_LARGE` unless the batch has room for a row of these sizes.
    fn check_fits(&self, encoded: usize, expanded: usize) -> Result<()> {
        let bytes = self.bytes_len() + encoded;
        check_len(Reason::BatchTooLarge, "packed batch", bytes, limits::BATCH_BYTES_MAX)?;
        check_expanded(self.expanded_bytes + expanded)
    }

    /// The finished batch; `None` if no row was finished. The builder is empty afterwards.
    pub fn finish(&mut self) -> Option<PackedBatch> {
        let this = std::mem::take(self);
        // A built batch is not summarised: the server parses it on receipt. Until then, assume the worst.
        let unknown = Summary {
            ascending_puts: false,
            timestamp_min: 0,
            eight_byte_values: false,
            timestamp_max: i64::MAX,
            expanded_bytes: this.expanded_bytes,
        };
        let mut dictionary = Vec::new();
        put_varint(&mut dictionary, this.families.len() as u64);
        for family in &this.families {
            dictionary.extend_from_slice(&family.0.to_le_bytes());
        }
        put_varint(&mut dictionary, this.columns.entries.len() as u64);
        dictionary.extend_from_slice(&this.columns.encoded);
        (this.rows > 0).then(|| assemble(&dictionary, this.rows, this.server_timestamps, unknown, &this.body))
    }

    fn open_row(&mut self) -> Result<&mut OpenRow> {
        if self.is_open {
            Ok(&mut self.row)
        } else {
            Err(no_open_row())
        }
    }

    /// A linear search suffices: there are at most 64 families, and nearly always one.
    fn family_index(&mut self, family: FamilyId) -> Result<usize> {
        if let Some(index) = self.families.iter().position(|known| *known == family) {
            return Ok(index);
        }
        check_len(
            Reason::LimitReached,
            "batch (families)",
            self.families.len() + 1,
            limits::FAMILIES_MAX,
        )?;
        self.families.push(family);
        Ok(self.families.len() - 1)
    }
}

fn no_open_row() -> Error {
    Error::internal("a mutation was added to a batch without an open row")
}
