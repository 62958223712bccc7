//! Keys of series records, and their relation to the keys of the cells that they contain.
//!
//! ```text
//! row family  esc(row) | family be32                        also the key of a directory entry
//! record      row family | 0x02 | !start (8)                names a time block, for example in the cursor of a copy
//! head        slice be64 | record
//! block       family be32 | partition (8) | esc(row) | !start (8) | cycle be64 | part be32
//! ```
//! `start` is the first timestamp of the time block, encoded so that the newest sorts first. `partition` is the first
//! timestamp of a run of [`BLOCKS_PER_PARTITION`] time blocks, and sorts oldest first.

use super::point::Point;
use crate::key::{self, EntryKind};
use tidemark_base::FamilyId;
use tidemark_base::codec::Malformed;
use tidemark_base::limits::BLOCKS_PER_PARTITION;

/// The kind byte after the family in a record key. It sorts after those of cells and tombstones.
const KIND_SERIES: u8 = 2;
/// The kind byte after the family in a column key.
pub(super) const KIND_COLUMN: u8 = 1;
pub(super) const FAMILY_BYTES: usize = 4;
const TIMESTAMP_BYTES: usize = 8;
/// The part of a record key that follows the row.
pub(crate) const RECORD_TAIL_BYTES: usize = FAMILY_BYTES + 1 + TIMESTAMP_BYTES;
pub(crate) const PARTITION_PREFIX_BYTES: usize = FAMILY_BYTES + TIMESTAMP_BYTES;
/// The cycle and part number at the end of a block key.
pub(crate) const BLOCK_SUFFIX_BYTES: usize = 12;
const MALFORMED: Malformed = Malformed("malformed series key");

/// The parsed key of a series record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordKey {
    pub(crate) family: FamilyId,
    /// The start of the time block.
    pub(crate) start: i64,
}

impl RecordKey {
    /// Parses a record key.
    pub(crate) fn parse(key: &[u8]) -> Result<RecordKey, Malformed> {
        let (row_family, tail) = key.split_at(row_family_len(key)?);
        Ok(RecordKey {
            family: family_of(row_family),
            start: record_start(tail)?,
        })
    }
}

/// Replaces `out` with the record key of the time block that begins at `start`.
#[cfg(test)]
pub(crate) fn push_record_key(out: &mut Vec<u8>, row: &[u8], family: FamilyId, start: i64) {
    out.clear();
    key::push_escaped(out, row);
    out.extend_from_slice(&family.0.to_be_bytes());
    push_start(out, start);
}

/// The part of a record key that follows the row.
pub(crate) fn record_tail(family: FamilyId, start: i64) -> [u8; RECORD_TAIL_BYTES] {
    let mut tail = [KIND_SERIES; RECORD_TAIL_BYTES];
    tail[..FAMILY_BYTES].copy_from_slice(&family.0.to_be_bytes());
    tail[FAMILY_BYTES + 1..].copy_from_slice(&(!ordered(start)).to_be_bytes());
    tail
}

/// The start of the time block of `length` that contains `timestamp`.
pub(crate) fn time_block(timestamp: i64, length: i64) -> i64 {
    timestamp.saturating_sub(timestamp.rem_euclid(length.max(1)))
}

/// The last timestamp of that time block.
pub(crate) fn time_block_end(timestamp: i64, length: i64) -> i64 {
    timestamp.saturating_add(length.max(1) - 1 - timestamp.rem_euclid(length.max(1)))
}

/// The length of the `esc(row) | family` prefix of a key.
pub(crate) fn row_family_len(key: &[u8]) -> Result<usize, Malformed> {
    let end = key::escaped_len(key)? + FAMILY_BYTES;
    if key.len() < end {
        return Err(Malformed("truncated series key"));
    }
    Ok(end)
}

/// The key prefix of the records that may contain the entry with `cell_key`.
pub(super) fn record_prefix(cell_key: &[u8], length: i64) -> Result<Vec<u8>, Malformed> {
    let row_family = row_family_len(cell_key)?;
    match key::parse_tail(&cell_key[row_family - FAMILY_BYTES..])?.kind {
        EntryKind::Cell { timestamp, .. } => {
            let mut prefix = cell_key[..row_family].to_vec();
            push_start(&mut prefix, time_block(timestamp, length));
            Ok(prefix)
        }
        EntryKind::Tombstone { .. } => Err(Malformed("a tombstone cannot be in a series record")),
    }
}

/// The common key prefix of a row's records in one family.
pub(crate) fn row_family_prefix(row_prefix: &[u8], family: FamilyId) -> Vec<u8> {
    [row_prefix, &family.0.to_be_bytes()].concat()
}

/// Parses the time block start from the part of a record key that follows the row family's prefix.
pub(crate) fn record_start(tail: &[u8]) -> Result<i64, Malformed> {
    match tail.split_first() {
        Some((&KIND_SERIES, start)) => parse_start(start),
        _ => Err(MALFORMED),
    }
}

fn parse_start(bytes: &[u8]) -> Result<i64, Malformed> {
    let bytes = bytes.try_into().map_err(|_| MALFORMED)?;
    Ok((!u64::from_be_bytes(bytes) ^ 1 << 63) as i64)
}

/// The family of a row family's prefix.
pub(crate) fn family_of(row_family: &[u8]) -> FamilyId {
    FamilyId(u32::from_be_bytes(row_family.last_chunk().copied().unwrap_or_default()))
}

/// The key of a record, or of a bound for records, in a slice of the head.
pub(crate) fn head_key(slice: u64, record: &[u8]) -> Vec<u8> {
    [&slice.to_be_bytes(), record].concat()
}

/// Splits a head key into its slice and record key.
pub(crate) fn split_head_key(key: &[u8]) -> Result<(u64, &[u8]), Malformed> {
    let (slice, record) = key.split_first_chunk().ok_or(MALFORMED)?;
    Ok((u64::from_be_bytes(*slice), record))
}

/// The length of the partitions of a family whose time blocks have `block_micros`.
pub(crate) fn partition_micros(block_micros: i64) -> i64 {
    block_micros.max(1).saturating_mul(BLOCKS_PER_PARTITION)
}

/// The start of the partition of `length` that contains the time block at `start`.
pub(crate) fn partition_start(start: i64, length: i64) -> i64 {
    start.div_euclid(length).saturating_mul(length)
}

/// The common prefix of the block keys of a partition.
pub(crate) fn partition_prefix(family: FamilyId, partition: i64) -> [u8; PARTITION_PREFIX_BYTES] {
    let mut prefix = [0; PARTITION_PREFIX_BYTES];
    prefix[..FAMILY_BYTES].copy_from_slice(&family.0.to_be_bytes());
    prefix[FAMILY_BYTES..].copy_from_slice(&ordered(partition).to_be_bytes());
    prefix
}

/// The family and partition start of a block key.
pub(crate) fn parse_partition(key: &[u8]) -> Result<(FamilyId, i64), Malformed> {
    let (family, rest) = key.split_first_chunk().ok_or(MALFORMED)?;
    let partition = u64::from_be_bytes(*rest.first_chunk().ok_or(MALFORMED)?);
    Ok((FamilyId(u32::from_be_bytes(*family)), (partition ^ 1 << 63) as i64))
}

/// Replaces `out` with the common prefix of the block keys of a row family's time block.
pub(crate) fn push_block_prefix(out: &mut Vec<u8>, row_family: &[u8], partition: i64, start: i64) {
    out.clear();
    out.extend_from_slice(&partition_prefix(family_of(row_family), partition));
    out.extend_from_slice(&row_family[..row_family.len().saturating_sub(FAMILY_BYTES)]);
    out.extend_from_slice(&(!ordered(start)).to_be_bytes());
}

/// Parses the time block start from the part of a block key that follows the row.
pub(crate) fn block_start(tail: &[u8]) -> Result<i64, Malformed> {
    parse_start(&tail[..tail.len().saturating_sub(BLOCK_SUFFIX_BYTES)])
}

/// The family and time block start of a block key.
pub(crate) fn parse_block_key(key: &[u8]) -> Result<RecordKey, Malformed> {
    let tail: &[u8; TIMESTAMP_BYTES + BLOCK_SUFFIX_BYTES] = key.last_chunk().ok_or(MALFORMED)?;
    Ok(RecordKey {
        family: parse_partition(key)?.0,
        start: block_start(tail)?,
    })
}

/// Turns a row family's prefix into the record key of the time block at `start`.
pub(crate) fn push_start(out: &mut Vec<u8>, start: i64) {
    out.push(KIND_SERIES);
    out.extend_from_slice(&(!ordered(start)).to_be_bytes());
}

/// Maps a timestamp to an unsigned integer with the same order.
fn ordered(timestamp: i64) -> u64 {
    timestamp as u64 ^ 1 << 63
}

/// Replaces `out` with a cell's entry key.
pub(super) fn push_entry(out: &mut Vec<u8>, row_family: &[u8], qualifier: &[u8], point: Point, digest: u16) {
    push_column(out, row_family, qualifier);
    push_coordinate(out, point, digest);
}

/// Replaces `out` with a column's key prefix.
pub(super) fn push_column(out: &mut Vec<u8>, row_family: &[u8], qualifier: &[u8]) {
    out.clear();
    out.extend_from_slice(row_family);
    out.push(KIND_COLUMN);
    key::push_escaped(out, qualifier);
}

/// Appends the part of a cell key that follows the column.
pub(super) fn push_coordinate(out: &mut Vec<u8>, point: Point, digest: u16) {
    key::push_timestamp(out, point.timestamp);
    out.extend_from_slice(&point.commit_ts.encode().map(|b| !b));
    out.extend_from_slice(&digest.to_be_bytes());
}
