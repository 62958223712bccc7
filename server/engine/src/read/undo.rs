//! Finds the rows and timestamps that an interval has changed, so that an undo reads nothing else (R26).

use crate::api::error::EngineError;
use crate::api::{CancelCheck, RowReader};
use crate::entry_batch::{EntrySpec, cursor_row};
use crate::key::{self, EntryKind};
use crate::range_entry::{RangeEntries, RangeTombstone};
use crate::read::iterator::{EntryIterator, SeekHeuristic, skip_to};
use bytes::Bytes;
use tidemark_base::{CellRef, CommitTs, Hlc, RowRange, TableSchema, TimestampRange};

/// A search ends with the row in which it has visited this many tombstones and columns.
const STEPS_MAX: usize = 4_096;
/// A search for writes ends with the row in which they reach this size, which is about two pages of an undo.
const WRITES_BYTES: usize = 64 << 10;

/// The deletes of clients whose hlc is in `from..to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Undone {
    /// Included.
    pub from: Hlc,
    /// Excluded.
    pub to: Hlc,
    /// The puts too.
    pub writes: bool,
}

impl Undone {
    /// True if this cell is one of the puts.
    #[inline]
    pub(crate) fn has_cell(self, commit_ts: CommitTs) -> bool {
        self.writes && (self.from..self.to).contains(&commit_ts.hlc)
    }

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
    fn widen(&mut self, timestamps: TimestampRange) {
        self.timestamps = Some(self.timestamps.map_or(timestamps, |all| all.hull(timestamps)));
    }

    fn add(&mut self, rows: RowRange, timestamps: TimestampRange) {
        self.widen(timestamps);
        if self.ranges.last() != Some(&rows) {
            self.ranges.push(rows);
        }
    }
}

/// Adds the puts with a timestamp in `times` to what a search for deletes has found, and may shorten `searched`. It
/// passes over the partitions that have not changed since the interval began (INV-108).
pub fn find_writes(
    engine: &(impl RowReader + ?Sized),
    found: &mut DeletedRows,
    undone: Undone,
    times: TimestampRange,
    schema: &TableSchema,
    should_continue: CancelCheck<'_>,
) -> Result<(), EngineError> {
    let spec = EntrySpec {
        rows: found.searched.clone(),
        times,
        after_hlc: undone.from.previous(),
        whole_row: &|_| false,
        through_hlc: undone.to.previous(),
        bytes_target: WRITES_BYTES,
        bytes_max: 4 * WRITES_BYTES,
        blocks_bytes: 0,
    };
    let mut cursor = Bytes::new();
    let mut first_row = None;
    loop {
        let page = engine.read_entries(&spec, &cursor, should_continue)?;
        let add = |cell: CellRef<'_>| {
            if !undone.has_cell(cell.commit_ts) {
                return;
            }
            let is_limited = schema
                .family(cell.family)
                .is_some_and(|family| family.max_versions.is_some());
            // Under a version limit, the put may have evicted any older cell.
            let from = if is_limited { i64::MIN } else { cell.timestamp };
            let timestamps = TimestampRange {
                from,
                to: cell.timestamp,
            };
            match found.ranges.last() {
                Some(last) if last.start == cell.row && last.contains(cell.row) => found.widen(timestamps),
                _ => found.add(RowRange::row(cell.row), timestamps),
            }
        };
        let visited = page.entry_batch.visit_cells(|_| true, add);
        visited.map_err(|error| EngineError::Inconsistent(format!("entry batch: {}", error.0)))?;
        let Some(next) = page.next else { return Ok(()) };
        // A step may end inside a row, so only a later row shows that the first is complete.
        if let Some(row) = cursor_row(&next)
            && *first_row.get_or_insert_with(|| row.clone()) < row
        {
            found.searched.end = Some(row);
            for range in &mut found.ranges {
                *range = range.intersect(&found.searched);
            }
            found.ranges.retain(|range| !range.is_empty());
            return Ok(());
        }
        cursor = next;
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
