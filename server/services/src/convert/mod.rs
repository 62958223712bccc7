//! Hand-written conversions between protobuf messages and domain types.
//!
//! Wire types do not reach the layers below this crate. External input is validated here against the limits of the data
//! model before any work starts.

pub mod access;
pub mod aggregate;
pub(crate) mod clock;
pub mod erase;
mod filter;
mod mutation;
pub(crate) mod pong;
pub(crate) mod quarantine;
pub mod region;
pub mod rollup;
pub(crate) mod scrub;
pub mod selector;
pub mod table;
mod time;
mod value;

pub use filter::{filter, read_filter};
pub use mutation::{RowShape, cells_hash, check_range_deletes, encode_row, mutations, rmw_rule};
pub use pong::wire_budget;
pub use table::{
    family_changes, family_spec, family_specs, max_future_micros, node, peer, peer_record, precision, region_id, table,
    wire_family,
};
pub use time::{is_plausible_time, read_timestamps};
pub use value::{wire_cell, wire_written_cell};

use bytes::Bytes;
use prost::Message;
use tidemark_base::{Error, FamilySettings, Reason, Result, RowRange, TableSchema, limits};
use tidemark_proto::v1;

/// Validates a row key: 1 to [`limits::ROW_BYTES_MAX`] bytes.
pub fn row_key(row: &[u8]) -> Result<()> {
    if row.is_empty() {
        return Err(Error::invalid(Reason::RowInvalid, "a row key must not be empty"));
    }
    at_most(Reason::RowTooLarge, "row key", row.len(), limits::ROW_BYTES_MAX)
}

/// Converts the row range of a read.
pub fn row_range(range: &v1::RowRange) -> Result<RowRange> {
    let end = range.end.clone();
    for key in std::iter::once(&range.start).chain(&end) {
        // A bound may be one byte longer than a key, to express the successor of the longest key.
        at_most(Reason::RowTooLarge, "row key", key.len(), limits::ROW_BYTES_MAX + 1)?;
    }
    let start = range.start.clone();
    RowRange { start, end }.for_read()
}

/// Converts at most [`limits::READ_RANGES_MAX`] row ranges.
pub fn row_ranges(ranges: &[v1::RowRange]) -> Result<Vec<RowRange>> {
    at_most(
        Reason::RequestTooLarge,
        "list of row ranges",
        ranges.len(),
        limits::READ_RANGES_MAX,
    )?;
    ranges.iter().map(row_range).collect()
}

/// Encodes a row range.
pub fn wire_range(range: &RowRange) -> v1::RowRange {
    v1::RowRange {
        start: range.start.clone(),
        end: range.end.clone(),
    }
}

/// Converts a commit deadline, for which 0 means none.
pub fn commit_deadline(ms: u64) -> Option<u64> {
    (ms != 0).then_some(ms)
}

/// Converts a request ID of [`limits::REQUEST_ID_BYTES`] bytes. Empty input means no request ID.
pub fn request_id(bytes: &[u8]) -> Result<Option<[u8; limits::REQUEST_ID_BYTES]>> {
    if bytes.is_empty() {
        return Ok(None);
    }
    <[u8; limits::REQUEST_ID_BYTES]>::try_from(bytes)
        .map(Some)
        .map_err(|_| {
            Error::invalid(
                Reason::RequestInvalid,
                format!("invalid request ID length: {} bytes", bytes.len()),
            )
            .action(format!(
                "send exactly {} random bytes, or omit the request ID",
                limits::REQUEST_ID_BYTES
            ))
        })
}

/// The error for a family that the table does not have.
pub fn family_not_found(schema: &TableSchema, table: &str, name: &str) -> Error {
    let known: Vec<&str> = schema.families.iter().map(|f| f.name.as_str()).take(8).collect();
    Error::invalid(
        Reason::FamilyNotFound,
        format!(
            "table {table} has no family {name:?}; its families are: {}",
            if known.is_empty() {
                "none".to_owned()
            } else {
                known.join(", ")
            }
        ),
    )
    .object(format!("family {name}"))
    .action("use one of those families; name a column as FAMILY:QUALIFIER")
}

/// Groups sorted cells into protobuf rows.
#[derive(Debug, Default)]
pub struct RowsBuilder {
    rows: Vec<v1::Row>,
    bytes: usize,
}

impl RowsBuilder {
    /// Appends one cell. A row whose earlier cells went into a previous message starts a new `Row`.
    pub fn push(&mut self, row: &[u8], family: &FamilySettings, qualifier: &[u8], timestamp: i64, value: &[u8]) {
        let cell = wire_cell(family, qualifier, timestamp, value);
        let length = cell.encoded_len();
        self.bytes += 1 + prost::length_delimiter_len(length) + length;
        match self.rows.last_mut() {
            Some(last) if last.key == row => last.cells.push(cell),
            _ => {
                // The tags and lengths of a row and its key take at most 8 bytes.
                self.bytes += row.len() + 8;
                self.rows.push(v1::Row {
                    key: Bytes::copy_from_slice(row),
                    cells: vec![cell],
                });
            }
        }
    }

    /// An upper bound on the encoded size so far.
    pub fn bytes_len(&self) -> usize {
        self.bytes
    }

    /// True if the builder holds no cell.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the rows and resets the builder.
    pub fn finish(&mut self) -> Vec<v1::Row> {
        self.bytes = 0;
        std::mem::take(&mut self.rows)
    }
}

/// Fails with `reason` if `len` exceeds `max`. `what` names the value in the error message.
pub(crate) fn at_most(reason: Reason, what: &str, len: usize, max: usize) -> Result<()> {
    if len <= max {
        return Ok(());
    }
    Err(Error::invalid(
        reason,
        format!("{what} of length {len} exceeds the limit of {max}"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_at_their_bounds() {
        assert_eq!(row_key(b"").unwrap_err().reason(), Reason::RowInvalid);
        assert!(row_key(&vec![1; limits::ROW_BYTES_MAX]).is_ok());
        assert_eq!(
            row_key(&vec![1; limits::ROW_BYTES_MAX + 1]).unwrap_err().reason(),
            Reason::RowTooLarge
        );
        let range = |len| v1::RowRange {
            start: vec![1; len].into(),
            end: None,
        };
        assert!(row_range(&range(limits::ROW_BYTES_MAX + 1)).is_ok());
        assert!(row_range(&range(limits::ROW_BYTES_MAX + 2)).is_err());
    }

    #[test]
    fn request_ids_have_one_length() {
        assert_eq!(request_id(b"").unwrap(), None);
        assert_eq!(request_id(&[7; 16]).unwrap(), Some([7; 16]));
        assert!(request_id(&[7; 15]).is_err() && request_id(&[7; 17]).is_err());
    }

    #[test]
    fn cells_become_rows() {
        let mut rows = RowsBuilder::default();
        let family = FamilySettings::new("m", 0);
        rows.push(b"a", &family, b"q", 1, b"x");
        rows.push(b"a", &family, b"q", 0, b"y");
        rows.push(b"b", &family, b"q", 1, b"z");
        assert!(!rows.is_empty() && rows.bytes_len() > 0);
        let done = rows.finish();
        assert_eq!(done.iter().map(|r| r.cells.len()).collect::<Vec<_>>(), [2, 1]);
        assert!(rows.is_empty() && rows.bytes_len() == 0);
    }
}
