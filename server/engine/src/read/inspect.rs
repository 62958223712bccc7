//! Scans of the stored entries that ignore visibility: a full dump, a family presence check and the median row.

use crate::api::EngineError;
use crate::key::{self, EntryKind, Level, QUALIFIER_AT, RangeTombstone, VALUE_LIVE};
use crate::read::iterator::{EntryIterator, SeekHeuristic, skip_to};
use bytes::Bytes;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{CommitTs, FamilyId, RegionId, TimestampRange};

/// Decodes every stored entry. A dead marker becomes an empty cell plus a tombstone that covers only that cell and the
/// entries it superseded, so that a copy of the entries is equivalent.
///
/// The exception is a family with a period without a version limit. There the tombstone can appear older than the end
/// of the period, and the copy may count one dead version fewer.
pub(crate) fn all_entries<'a, S: EntryIterator>(
    mut iter: S,
    ranges: impl Iterator<Item = &'a RangeTombstone>,
) -> Result<Vec<RowEntry>, EngineError> {
    let mut entries: Vec<RowEntry> = ranges.map(range_entry).collect();
    iter.seek(&[]);
    while let Some((key, value)) = iter.entry() {
        push_entries(key, value, &mut entries).map_err(|e| iter.corruption(format!("{e}: {key:02x?}")))?;
        iter.next();
    }
    iter.status()?;
    Ok(entries)
}

fn range_entry(tombstone: &RangeTombstone) -> RowEntry {
    RowEntry::Tombstone {
        row: tombstone.start.clone(),
        scope: OwnedScope::RowRange {
            end: tombstone.end.clone(),
            family: None,
        },
        timestamps: tombstone.timestamps,
        commit_ts: tombstone.commit_ts,
    }
}

fn push_entries(key: &[u8], value: &[u8], entries: &mut Vec<RowEntry>) -> Result<(), tidemark_base::codec::Malformed> {
    let row_end = key::escaped_len(key)?;
    let tail = key::parse_tail(&key[row_end..])?;
    let unescaped = |escaped: &[u8]| {
        let mut out = Vec::new();
        key::unescape(escaped, &mut out);
        Bytes::from(out)
    };
    let row = unescaped(&key[..row_end]);
    let family = tail.family;
    let qualifier = match tail.level {
        Level::Column => unescaped(&key[row_end + QUALIFIER_AT..row_end + tail.qualifier_end]),
        _ => Bytes::new(),
    };
    match tail.kind {
        EntryKind::Tombstone { timestamps, commit_ts } => entries.push(RowEntry::Tombstone {
            row,
            scope: match tail.level {
                Level::Row => OwnedScope::Row,
                Level::Family => OwnedScope::Family { family },
                Level::Column => OwnedScope::Column { family, qualifier },
            },
            timestamps,
            commit_ts,
        }),
        EntryKind::Cell { timestamp, commit_ts } => {
            let live = value.first() == Some(&VALUE_LIVE);
            if !live {
                entries.push(RowEntry::Tombstone {
                    row: row.clone(),
                    scope: OwnedScope::Column {
                        family,
                        qualifier: qualifier.clone(),
                    },
                    timestamps: TimestampRange::one(timestamp),
                    commit_ts: successor(commit_ts),
                });
            }
            entries.push(RowEntry::Cell {
                row,
                family,
                qualifier,
                timestamp,
                commit_ts,
                value: Bytes::copy_from_slice(if live { &value[1..] } else { &[] }),
            });
        }
    }
    Ok(())
}

/// The next greater commit timestamp.
fn successor(commit_ts: CommitTs) -> CommitTs {
    let (region, carry) = commit_ts.region.0.overflowing_add(1);
    let (hlc, carry) = commit_ts.hlc.overflowing_add(u64::from(carry));
    CommitTs {
        epoch: commit_ts.epoch.saturating_add(u32::from(carry)),
        hlc,
        region: RegionId(region),
    }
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
