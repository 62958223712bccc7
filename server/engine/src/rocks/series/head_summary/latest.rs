//! [`LatestRead`]: decides for each row family whether its newest points can stand in for its covered cells (INV-160).
//!
//! They can, unless the read may need an older cell. That is so if a tombstone may hide one of the newest points, or if
//! one of them is later than the read's time range.

use super::state::{HeadSummary, Position};
use crate::api::EngineError;
use crate::key::{self, EntryKind};
use crate::range_entry::RangeEntries;
use crate::read::iterator::EntryIterator;
use crate::rocks::db::Database;
use crate::rocks::series::head::Head;
use crate::rocks::series::store::SeriesReader;
use crate::rocks::view::ReadView;
use crate::series::record_key::{family_of, row_family_len, row_family_prefix};
use std::ops::RangeInclusive;
use std::sync::Arc;
use tidemark_base::{FamilyId, TimestampRange};
use tidemark_runtime::mutant;

/// A row family with more cell records than this is read in full, instead of searching them for tombstones.
const CELL_RECORDS_MAX: usize = 64;
/// How many cell records are stepped over before a seek is cheaper.
const STEPS_MAX: usize = 12;

/// What a read of the newest cell of each column knows about its snapshot.
pub(in crate::rocks) struct LatestScope<'a> {
    /// An iterator over the cell records that nothing else moves.
    pub(in crate::rocks) cells: Box<dyn EntryIterator + 'a>,
    pub(in crate::rocks) ranges: Arc<RangeEntries>,
    /// The end of the read's time range.
    pub(in crate::rocks) through: i64,
}

/// The part of a cursor over row families that uses the summary of the head.
pub(in crate::rocks::series) struct LatestRead<'a> {
    db: &'a Database,
    summary: Arc<HeadSummary>,
    newest: Head<'a>,
    /// The slices, and the covered commits of the heads in memory. They move only for rows that need them.
    pub(in crate::rocks::series) covered: Vec<Head<'a>>,
    scope: LatestScope<'a>,
    /// The iterator over the cell records is at the first key at or after this one; empty before its first seek.
    cells_floor: Vec<u8>,
    row: Vec<u8>,
}

impl<'a> SeriesReader<'a, '_> {
    pub(in crate::rocks::series) fn latest_read(
        &self,
        summary: &Arc<HeadSummary>,
        view: &ReadView<'_>,
        times: TimestampRange,
        scope: LatestScope<'a>,
    ) -> Result<LatestRead<'a>, EngineError> {
        let mut read = LatestRead {
            db: self.db,
            summary: summary.clone(),
            newest: self.memory_cursor(&summary.newest, view),
            covered: Vec::new(),
            scope,
            cells_floor: Vec::new(),
            row: Vec::new(),
        };
        // Opening the slices would cost more than all the rest of a read of one row.
        if view.only_row().is_none() || read.any_needs_covered()? {
            read.covered = self.slice_cursors(view, times);
            read.covered
                .extend(self.memory_cursors(view, Position::default()..summary.position));
        }
        Ok(read)
    }
}

impl LatestRead<'_> {
    /// The time blocks whose sealed parts a row family does not need, unless it [needs](Self::needs_covered) all.
    pub(in crate::rocks::series) fn complete_blocks(&self, family: FamilyId) -> Option<RangeInclusive<i64>> {
        self.summary.families.get(&family).map(|open| open.complete.clone())
    }

    fn any_needs_covered(&mut self) -> Result<bool, EngineError> {
        let mut row_family = Vec::new();
        self.newest.seek(&row_family)?;
        while let Some(key) = self.newest.key() {
            let length = row_family_len(key).map_err(|e| self.db.corruption(format!("{e}: {key:02x?}")))?;
            key[..length].clone_into(&mut row_family);
            if self.needs_covered(&row_family)? {
                return Ok(true);
            }
            row_family.push(u8::MAX);
            self.newest.seek(&row_family)?;
        }
        Ok(false)
    }

    /// True if the latest value of some column may be a covered cell that is not among the newest points.
    pub(in crate::rocks::series) fn needs_covered(&mut self, row_family: &[u8]) -> Result<bool, EngineError> {
        let family = family_of(row_family);
        let row = &row_family[..row_family.len() - size_of::<FamilyId>()];
        let mut deleted = Vec::new();
        if !self.scope.ranges.tombstones.is_empty() {
            key::unescape(row, &mut self.row);
            let tombstones = self.scope.ranges.tombstones_of(&self.row, family);
            deleted.extend(tombstones.map(|tombstone| tombstone.timestamps));
        }
        // Row tombstones have the family 0.
        self.find_tombstones(&row_family_prefix(row, FamilyId(0)), &mut deleted)?;
        self.find_tombstones(row_family, &mut deleted)?;
        mutant!(LatestIgnoresTombstones => deleted.clear());
        if deleted.is_empty() && self.scope.through == i64::MAX {
            return Ok(false);
        }
        // Under a version limit, cells that the read does not return may have evicted the newest points.
        if self.scope.ranges.is_limited(family) {
            return Ok(true);
        }
        let Some(span) = self.newest.span_of(row_family, self.db)? else {
            return Ok(false);
        };
        let is_deleted = deleted
            .iter()
            .any(|times| times.from <= span.to && span.from <= times.to);
        Ok(is_deleted || span.to > self.scope.through)
    }

    /// Adds the timestamps that the tombstones of a row family cover.
    fn find_tombstones(&mut self, row_family: &[u8], deleted: &mut Vec<TimestampRange>) -> Result<(), EngineError> {
        self.seek_cells(row_family)?;
        let cells = &mut self.scope.cells;
        for _ in 0..CELL_RECORDS_MAX {
            let Some((key, _)) = cells.entry().filter(|(key, _)| key.starts_with(row_family)) else {
                return cells.status();
            };
            let tail = key::parse_tail(&key[row_family.len() - size_of::<FamilyId>()..]);
            let tail = tail.map_err(|e| self.db.corruption(format!("{e}: {key:02x?}")))?;
            if let EntryKind::Tombstone { timestamps, .. } = tail.kind {
                deleted.push(timestamps);
            }
            key.clone_into(&mut self.cells_floor);
            self.cells_floor.push(0);
            cells.next();
        }
        deleted.push(TimestampRange::ALL);
        Ok(())
    }

    /// Moves to the first cell record at or after `target`. A scan usually needs a step or none.
    fn seek_cells(&mut self, target: &[u8]) -> Result<(), EngineError> {
        let cells = &mut self.scope.cells;
        let has_arrived = |cells: &dyn EntryIterator| cells.entry().is_none_or(|(key, _)| key >= target);
        let is_forward = !self.cells_floor.is_empty() && self.cells_floor[..] <= *target;
        if is_forward {
            for _ in 0..STEPS_MAX {
                if has_arrived(cells.as_ref()) {
                    break;
                }
                cells.next();
            }
        }
        if !is_forward || !has_arrived(cells.as_ref()) {
            cells.seek(target);
        }
        target.clone_into(&mut self.cells_floor);
        cells.status()
    }
}
