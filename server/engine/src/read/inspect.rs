//! Scans of the stored entries that ignore visibility: a dump, one column, family presence, the median row.

use crate::api::error::EngineError;
use crate::key::{self, EntryKind, Level, QUALIFIER_AT, unescaped};
use crate::range_entry::RangeEntries;
use crate::read::iterator::{EntryIterator, SeekHeuristic, skip_to};
use bytes::Bytes;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{CommitTs, FamilyId, TimestampRange};

/// Decodes every stored entry.
pub(crate) fn all_entries<S: EntryIterator>(mut iter: S, ranges: &RangeEntries) -> Result<Vec<RowEntry>, EngineError> {
    let mut entries: Vec<RowEntry> = ranges.row_entries().collect();
    iter.seek(&[]);
    while let Some((key, value)) = iter.entry() {
        entries.push(row_entry(key, value).map_err(|e| iter.corruption(format!("{e}: {key:02x?}")))?);
        iter.next();
    }
    iter.status()?;
    Ok(entries)
}

fn row_entry(key: &[u8], value: &[u8]) -> Result<RowEntry, tidemark_base::codec::Malformed> {
    let row_end = key::escaped_len(key)?;
    let tail = key::parse_tail(&key[row_end..])?;
    let row = unescaped(&key[..row_end]);
    let family = tail.family;
    let qualifier = match tail.level {
        Level::Column => unescaped(&key[row_end + QUALIFIER_AT..row_end + tail.qualifier_end]),
        _ => Bytes::new(),
    };
    Ok(match tail.kind {
        EntryKind::Tombstone { timestamps, commit_ts } => RowEntry::Tombstone {
            row,
            scope: match tail.level {
                Level::Row => OwnedScope::Row,
                Level::Family => OwnedScope::Family { family },
                Level::Column => OwnedScope::Column { family, qualifier },
            },
            timestamps,
            commit_ts,
        },
        EntryKind::Cell { timestamp, commit_ts } => RowEntry::Cell {
            row,
            family,
            qualifier,
            timestamp,
            commit_ts,
            value: Bytes::copy_from_slice(value.get(1..).unwrap_or_default()),
        },
    })
}

/// The timestamp and commit timestamp of each of a column's cells within `times`, ascending.
pub(crate) fn timestamps<S: EntryIterator>(
    mut iter: S,
    row: &[u8],
    family: FamilyId,
    qualifier: &[u8],
    times: TimestampRange,
) -> Result<Vec<(i64, CommitTs)>, EngineError> {
    let (row_prefix, mut target) = (key::row_prefix(row), Vec::new());
    key::column_start(&mut target, &row_prefix, family, qualifier);
    let column_len = target.len();
    key::push_timestamp(&mut target, times.to);
    iter.seek(&target);
    let mut found = Vec::new();
    while let Some((key, _)) = iter.entry().filter(|(key, _)| key.starts_with(&target[..column_len])) {
        let tail =
            key::parse_tail(&key[row_prefix.len()..]).map_err(|e| iter.corruption(format!("{e}: {key:02x?}")))?;
        match tail.kind {
            EntryKind::Cell { timestamp, commit_ts } if timestamp >= times.from => found.push((timestamp, commit_ts)),
            _ => break,
        }
        iter.next();
    }
    iter.status()?;
    found.reverse();
    Ok(found)
}

/// The tombstones that apply to a column.
pub(crate) fn tombstones<S: EntryIterator>(
    mut iter: S,
    ranges: &RangeEntries,
    row: &[u8],
    family: FamilyId,
    qualifier: &[u8],
) -> Result<Vec<(TimestampRange, CommitTs)>, EngineError> {
    let of_ranges = ranges.tombstones_of(row, family);
    let mut found: Vec<_> = of_ranges.map(|range| (range.timestamps, range.commit_ts)).collect();
    for prefix in key::tombstone_prefixes(&key::row_prefix(row), family, qualifier) {
        iter.seek(&prefix);
        while let Some(rest) = iter.entry().and_then(|(key, _)| key.strip_prefix(&prefix[..])) {
            let (commit_ts, timestamps) = key::read_tombstone(rest).map_err(|e| iter.corruption(e.to_string()))?;
            found.push((timestamps, commit_ts));
            iter.next();
        }
        iter.status()?;
    }
    Ok(found)
}

/// True if any entry belongs to `family`.
pub(crate) fn has_family<S: EntryIterator>(mut iter: S, family: FamilyId) -> Result<bool, EngineError> {
    iter.seek(&[]);
    let (mut prefix, mut scratch) = (Vec::new(), Vec::new());
    while let Some((key, _)) = iter.entry() {
        let length = key::escaped_len(key).map_err(|e| iter.corruption(e.to_string()))?;
        prefix.clear();
        prefix.extend_from_slice(&key[..length]);
        key::family_start(&mut scratch, &prefix, family);
        iter.seek(&scratch);
        if iter.entry().is_some_and(|(key, _)| key.starts_with(&scratch)) {
            return Ok(true);
        }
        key::after_prefix(&prefix, &mut scratch);
        iter.seek(&scratch);
    }
    iter.status().map(|()| false)
}

/// The sample size of [`middle_row`].
const SAMPLE_ROWS_MAX: usize = 4_096;

/// The approximate median row by count; `None` with fewer than two rows. Visits every row, so it suits small tablets.
pub(crate) fn middle_row<S: EntryIterator>(mut iter: S) -> Result<Option<Bytes>, EngineError> {
    let (mut sample, mut every, mut count) = (Vec::<Bytes>::new(), 1usize, 0usize);
    let (mut row, mut target) = (Vec::new(), Vec::new());
    iter.seek(&[]);
    while let Some((key, _)) = iter.entry() {
        let length = key::escaped_len(key).map_err(|e| iter.corruption(e.to_string()))?;
        if count % every == 0 {
            key::unescape(&key[..length], &mut row);
            sample.push(Bytes::copy_from_slice(&row));
            if sample.len() == SAMPLE_ROWS_MAX {
                let mut at = 0;
                sample.retain(|_| {
                    at += 1;
                    at % 2 == 1
                });
                every *= 2;
            }
        }
        count += 1;
        key::after_prefix(&key[..length], &mut target);
        let mut visited = 0;
        skip_to(&mut iter, &target, &mut visited, &mut SeekHeuristic::default());
    }
    iter.status()?;
    Ok((count >= 2).then(|| sample[sample.len() / 2].clone()))
}
