//! Finds the rows and timestamps that the deletes of an interval cover, so that an undo reads nothing else (R26).

use crate::api::error::EngineError;
use crate::key::{self, EntryKind};
use crate::range_entry::{RangeEntries, RangeTombstone};
use crate::read::iterator::{EntryIterator, SeekHeuristic, skip_to};
use tidemark_base::{CommitTs, Hlc, RowRange, TimestampRange};

/// A search ends with the row in which it has visited this many tombstones and columns.
const STEPS_MAX: usize = 4_096;

/// The deletes of clients whose hlc is in `from..to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Undone {
    /// Included.
    pub from: Hlc,
    /// Excluded.
    pub to: Hlc,
}

impl Undone {
    /// True if this tombstone of a row is one of them.
    pub(crate) fn has(self, timestamps: TimestampRange, commit_ts: CommitTs) -> bool {
        (self.from..self.to).contains(&commit_ts.hlc) && timestamps.to != TimestampRange::GUARD_END
    }

    /// True if this range tombstone is one of them.
    pub(crate) fn has_range(self, tombstone: &RangeTombstone) -> bool {
        !tombstone.is_expiry() && self.has(tombstone.timestamps, tombstone.commit_ts)
    }
}

/// The result of [`crate::RowReader::find_deletes`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedRows {
    /// The rows that were searched: the first of those that were requested.
    pub searched: RowRange,
    /// The rows among them that the deletes cover. The ranges are unordered and may overlap.
    pub ranges: Vec<RowRange>,
    /// Covers their timestamps; `None` if there is no delete.
    pub timestamps: Option<TimestampRange>,
}

impl DeletedRows {
    fn add(&mut self, rows: RowRange, timestamps: TimestampRange) {
        self.timestamps = Some(self.timestamps.map_or(timestamps, |all| all.hull(timestamps)));
        if self.ranges.last() != Some(&rows) {
            self.ranges.push(rows);
        }
    }
}

/// `iter` must have all tombstones. It need not have any series data, so appended readings cost nothing.
pub(crate) fn find_deletes<S: EntryIterator>(
    mut iter: S,
    ranges: &RangeEntries,
    rows: &RowRange,
    undone: Undone,
) -> Result<DeletedRows, EngineError> {
    let mut found = DeletedRows {
        searched: rows.clone(),
        ranges: Vec::new(),
        timestamps: None,
    };
    let (mut last_row, mut steps) = (rows.start.clone(), 0);
    let (mut next_column, mut seek_heuristic) = (Vec::new(), SeekHeuristic::default());
    iter.seek(&key::row_prefix(&rows.start));
    while let Some((key, _)) = iter.entry() {
        let corrupt = |error| iter.corruption(format!("{error}: {key:02x?}"));
        let row_end = key::escaped_len(key).map_err(corrupt)?;
        let (row, tail) = (
            key::unescaped(&key[..row_end]),
            key::parse_tail(&key[row_end..]).map_err(corrupt)?,
        );
        if !rows.contains(&row) {
            break;
        }
        if steps >= STEPS_MAX && row != last_row {
            found.searched.end = Some(row);
            break;
        }
        if let EntryKind::Tombstone { timestamps, commit_ts } = tail.kind {
            if undone.has(timestamps, commit_ts) {
                found.add(RowRange::row(&row), timestamps);
            }
            iter.next();
        } else {
            // The tombstones of a column precede its cells.
            key::after_prefix(&key[..row_end + tail.qualifier_end], &mut next_column);
            skip_to(&mut iter, &next_column, &mut 0, &mut seek_heuristic);
        }
        (last_row, steps) = (row, steps + 1);
    }
    iter.status()?;
    for tombstone in ranges.tombstones.iter().filter(|tombstone| undone.has_range(tombstone)) {
        if tombstone.rows.overlaps(&found.searched) {
            found.add(tombstone.rows.intersect(&found.searched), tombstone.timestamps);
        }
    }
    Ok(found)
}
