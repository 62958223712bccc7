//! Reduces the visible cells of a cursor to a range digest (R25) or to aggregates.

use crate::api::cursor::{CellCursor, RangeDigest};
use crate::api::error::EngineError;
use tidemark_base::CellRef;
use tidemark_base::aggregate::Accumulator;
use xxhash_rust::xxh3::xxh3_128;

/// Hashes a visible cell for [`RangeDigest`]. Returns the XXH3-128 without and with the commit timestamp.
///
/// The input is `row | family u32 | qualifier | timestamp i64 | value [| commit_ts]`. Byte strings have a u32 length
/// prefix, and integers are little endian. `buffer` is scratch space.
pub fn cell_hashes(cell: &CellRef<'_>, buffer: &mut Vec<u8>) -> (u128, u128) {
    buffer.clear();
    let slice = |bytes: &[u8], buffer: &mut Vec<u8>| {
        buffer.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
        buffer.extend_from_slice(bytes);
    };
    slice(cell.row, buffer);
    buffer.extend_from_slice(&cell.family.0.to_le_bytes());
    slice(cell.qualifier, buffer);
    buffer.extend_from_slice(&cell.timestamp.to_le_bytes());
    slice(cell.value, buffer);
    let content = xxh3_128(buffer);
    buffer.extend_from_slice(&cell.commit_ts.encode());
    (content, xxh3_128(buffer))
}

/// Computes the digest of the cells that a cursor returns.
pub(crate) fn digest_cursor(cursor: &mut dyn CellCursor) -> Result<RangeDigest, EngineError> {
    let mut digest = RangeDigest::default();
    let mut buffer = Vec::new();
    while cursor.advance()? {
        let (content, with_commit_ts) = cell_hashes(&cursor.cell(), &mut buffer);
        digest.rows += u64::from(cursor.is_row_start());
        digest.cells += 1;
        digest.content_hash = digest.content_hash.wrapping_add(content);
        digest.commit_ts_hash = digest.commit_ts_hash.wrapping_add(with_commit_ts);
    }
    Ok(digest)
}

/// Adds the cells that a cursor returns to `out`, until it needs no more rows.
pub(crate) fn aggregate_cursor(cursor: &mut dyn CellCursor, out: &mut dyn Accumulator) -> Result<(), EngineError> {
    while cursor.advance()? {
        let cell = cursor.cell();
        if cursor.is_row_start() && out.needs(cell.row).is_none() {
            break;
        }
        out.add(cell.row, cell.family, cell.qualifier, cell.timestamp, cell.value);
    }
    Ok(())
}
