//! Keys of series records, and their relation to the keys of the cells that they contain.
//!
//! ```text
//! esc(row) | family be32 | 0x02 | !start (8) [| number be32]
//! ```
//! `esc(row) | family` identifies a *group*. `start` is the first timestamp of the time block, encoded so that the
//! newest sorts first. Only records split off from an oversized block have a `number`.

use super::columns::Point;
use crate::key::{self, EntryKind};
use tidemark_base::FamilyId;
use tidemark_base::codec::Malformed;

/// The kind byte after the family in a record key. It sorts after those of cells and tombstones.
const KIND_SERIES: u8 = 2;
/// Greater than [`KIND_SERIES`]: forms the first key after a group.
pub(super) const KIND_AFTER_SERIES: u8 = 3;
/// The kind byte after the family in a column key.
pub(super) const KIND_COLUMN: u8 = 1;
pub(super) const FAMILY_BYTES: usize = 4;
const TIMESTAMP_BYTES: usize = 8;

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
        let (group, tail) = key.split_at(group_len(key)?);
        let family = group.last_chunk::<FAMILY_BYTES>().copied().unwrap_or_default();
        Ok(RecordKey {
            family: FamilyId(u32::from_be_bytes(family)),
            start: record_start(tail)?,
        })
    }
}

/// Replaces `out` with the record key of the time block that begins at `start`.
pub(crate) fn push_record_key(out: &mut Vec<u8>, row: &[u8], family: FamilyId, start: i64) {
    out.clear();
    key::push_escaped(out, row);
    out.extend_from_slice(&family.0.to_be_bytes());
    push_start(out, start);
}

/// The start of the time block of `length` that contains `timestamp`.
pub(crate) fn time_block(timestamp: i64, length: i64) -> i64 {
    timestamp.saturating_sub(timestamp.rem_euclid(length.max(1)))
}

/// The length of the `esc(row) | family` prefix of a key.
pub(super) fn group_len(key: &[u8]) -> Result<usize, Malformed> {
    let end = key::escaped_len(key)? + FAMILY_BYTES;
    if key.len() < end {
        return Err(Malformed("truncated series key"));
    }
    Ok(end)
}

/// The key prefix of the records that may contain the entry with `cell_key`.
pub(super) fn record_prefix(cell_key: &[u8], length: i64) -> Result<Vec<u8>, Malformed> {
    let group = group_len(cell_key)?;
    match key::parse_tail(&cell_key[group - FAMILY_BYTES..])?.kind {
        EntryKind::Cell { timestamp, .. } => {
            let mut prefix = cell_key[..group].to_vec();
            push_start(&mut prefix, time_block(timestamp, length));
            Ok(prefix)
        }
        EntryKind::Tombstone { .. } => Err(Malformed("a tombstone cannot be in a series record")),
    }
}

/// The common key prefix of a row's records in one family.
pub(crate) fn group_prefix(row_prefix: &[u8], family: FamilyId) -> Vec<u8> {
    [row_prefix, &family.0.to_be_bytes()].concat()
}

/// The seek key for the first record of a group that may contain `timestamp` or older cells.
pub(crate) fn records_from(group: &[u8], timestamp: i64, length: i64) -> Vec<u8> {
    let mut key = group.to_vec();
    push_start(&mut key, time_block(timestamp, length));
    key
}

/// The key range of all series records with the same row and family as the entry `key`.
pub(crate) fn group_range(key: &[u8]) -> Result<(Vec<u8>, Vec<u8>), Malformed> {
    let group = &key[..group_len(key)?];
    Ok(([group, &[KIND_SERIES]].concat(), [group, &[KIND_AFTER_SERIES]].concat()))
}

/// A record's key without its number, which is the common prefix of all records of its time block.
pub(crate) fn time_block_key(key: &[u8]) -> Result<&[u8], Malformed> {
    key.get(..group_len(key)? + 1 + TIMESTAMP_BYTES)
        .ok_or(Malformed("truncated series key"))
}

/// The number of a record split off from its time block; `None` for the main record, which receives new points.
pub(crate) fn record_number(key: &[u8]) -> Option<u32> {
    let tail = key.get(group_len(key).ok()? + 1 + TIMESTAMP_BYTES..)?;
    tail.try_into().ok().map(u32::from_be_bytes)
}

/// Parses the time block start from the part of a record key that follows the group prefix.
pub(crate) fn record_start(tail: &[u8]) -> Result<i64, Malformed> {
    let wrong = Malformed("malformed series key");
    let (kind, rest) = tail.split_first().ok_or(wrong)?;
    let (start, number) = rest.split_first_chunk::<TIMESTAMP_BYTES>().ok_or(wrong)?;
    if *kind != KIND_SERIES || !matches!(number.len(), 0 | 4) {
        return Err(wrong);
    }
    Ok((!u64::from_be_bytes(*start) ^ 1 << 63) as i64)
}

pub(super) fn push_start(out: &mut Vec<u8>, start: i64) {
    out.push(KIND_SERIES);
    out.extend_from_slice(&(!ordered(start)).to_be_bytes());
}

/// Maps a timestamp to an unsigned integer with the same order.
fn ordered(timestamp: i64) -> u64 {
    timestamp as u64 ^ 1 << 63
}

/// Replaces `out` with a cell's entry key.
pub(super) fn push_entry(out: &mut Vec<u8>, group: &[u8], qualifier: &[u8], point: Point, digest: u16) {
    push_column(out, group, qualifier);
    push_coordinate(out, point, digest);
}

/// Replaces `out` with a column's key prefix.
pub(super) fn push_column(out: &mut Vec<u8>, group: &[u8], qualifier: &[u8]) {
    out.clear();
    out.extend_from_slice(group);
    out.push(KIND_COLUMN);
    key::push_escaped(out, qualifier);
}

/// Appends the part of a cell key that follows the column.
pub(super) fn push_coordinate(out: &mut Vec<u8>, point: Point, digest: u16) {
    key::push_timestamp(out, point.timestamp);
    out.extend_from_slice(&point.commit_ts.encode().map(|b| !b));
    out.extend_from_slice(&digest.to_be_bytes());
}
