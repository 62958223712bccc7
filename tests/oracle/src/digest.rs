//! The digest used to compare regions (R25). It is a sum of hashes, so it does not depend on tablet boundaries or
//! order.
//!
//! ```text
//! hash(cell)     := XXH3-128 of  row | family u32 | qualifier | timestamp i64 | value
//!                   (little endian; byte strings have a u32 length prefix)
//! with commit ts := the same bytes | epoch u32 | hlc u64 | region u16    (these three big endian)
//! digest         := rows, cells, wrapping sum of hash(cell), wrapping sum of the hashes with commit timestamps
//! ```

use crate::VisibleCell;
use xxhash_rust::xxh3::xxh3_128;

/// The digest of some visible cells.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// Rows with a visible cell.
    pub rows: u64,
    /// Visible cells.
    pub cells: u64,
    /// Hash that excludes commit timestamps.
    pub content_hash: u128,
    /// Hash that includes commit timestamps.
    pub commit_ts_hash: u128,
}

impl Digest {
    /// Computes the digest of cells sorted by row.
    pub fn of(cells: &[VisibleCell]) -> Digest {
        let mut digest = Digest::default();
        let mut last = None;
        for cell in cells {
            let mut bytes = Vec::new();
            let slice = |bytes: &mut Vec<u8>, part: &[u8]| {
                bytes.extend_from_slice(&(part.len() as u32).to_le_bytes());
                bytes.extend_from_slice(part);
            };
            slice(&mut bytes, &cell.row);
            bytes.extend_from_slice(&cell.family.0.to_le_bytes());
            slice(&mut bytes, &cell.qualifier);
            bytes.extend_from_slice(&cell.timestamp.to_le_bytes());
            slice(&mut bytes, &cell.value);
            digest.content_hash = digest.content_hash.wrapping_add(xxh3_128(&bytes));
            bytes.extend_from_slice(&cell.commit_ts.epoch.to_be_bytes());
            bytes.extend_from_slice(&cell.commit_ts.hlc.0.to_be_bytes());
            bytes.extend_from_slice(&cell.commit_ts.region.0.to_be_bytes());
            digest.commit_ts_hash = digest.commit_ts_hash.wrapping_add(xxh3_128(&bytes));
            digest.cells += 1;
            digest.rows += u64::from(last != Some(&cell.row));
            last = Some(&cell.row);
        }
        digest
    }
}
