//! Finds the time blocks of a series family whose cells depend on more than their own parts.
//!
//! ```text
//! a tombstone       affects the time blocks with a point that it covers and that was committed before it
//! a cell record     affects its time block: it may overwrite a series cell, or be overwritten
//! a version limit   affects the time blocks from which on the row has more points than the limit
//! ```

use super::Walk;
use crate::api::error::EngineError;
use crate::key::{self, EntryKind};
use crate::read::iterator::{EntryIterator, skip_to};
use crate::series::count_points;
use crate::series::cursor::{RowFamilyCursor, Tier};
use crate::series::record_key::{row_family_prefix, time_block};
use crate::series::row_family::TimeWindow;
use crate::series::transfer::BlockReader;
use tidemark_base::{CommitTs, FamilyId, Hlc, TimestampRange};

/// Further tombstones are merged into the last, which then covers more than they do.
const TOMBSTONES_MAX: usize = 32;
/// A family with more cell records than this is scanned whole, instead of reading them twice.
const CELL_RECORDS_MAX: u64 = 64;

/// The tombstones of the current row and family.
#[derive(Default)]
pub(super) struct Exceptions {
    of_row: Vec<(TimestampRange, CommitTs)>,
    of_family: Vec<(TimestampRange, CommitTs)>,
    /// The last family visited in the row. The iterator over the cell records only moves forwards.
    family: Option<FamilyId>,
    reader: BlockReader,
}

pub(super) fn hull(a: Option<TimestampRange>, b: TimestampRange) -> TimestampRange {
    a.map_or(b, |a| a.hull(b))
}

fn add(tombstones: &mut Vec<(TimestampRange, CommitTs)>, times: TimestampRange, commit_ts: CommitTs) {
    match tombstones.get_mut(TOMBSTONES_MAX - 1) {
        Some(last) => *last = (last.0.hull(times), last.1.max(commit_ts)),
        None => tombstones.push((times, commit_ts)),
    }
}

impl<C: EntryIterator, G: RowFamilyCursor> Walk<'_, C, G> {
    /// Collects the tombstones that apply to the whole row. The walk must be at the start of the row.
    pub(super) fn find_row_tombstones(&mut self) -> Result<(), EngineError> {
        let mut found = std::mem::take(&mut self.exceptions.of_row);
        found.clear();
        if self.has_cells() {
            self.read_records(&row_family_prefix(&self.prefix, FamilyId(0)), &mut found)?;
        }
        self.exceptions.of_row = found;
        self.exceptions.family = None;
        Ok(())
    }

    /// Notes the tombstones of a row family, and returns the whole time blocks that must be scanned in any case.
    pub(super) fn find_exceptions(
        &mut self,
        row_family: &[u8],
        window: TimeWindow,
    ) -> Result<Option<TimestampRange>, EngineError> {
        debug_assert!(
            self.exceptions.family <= Some(window.family),
            "the families are not in key order"
        );
        self.exceptions.family = Some(window.family);
        let mut found = std::mem::take(&mut self.exceptions.of_family);
        found.clone_from(&self.exceptions.of_row);
        for tombstone in self.source.ranges.tombstones_of(&self.row, window.family) {
            add(&mut found, tombstone.timestamps, tombstone.commit_ts);
        }
        let (mut scanned, mut records) = (None, 0);
        if self.has_cells() {
            skip_to(&mut self.source.cells.0, row_family, &mut 0, &mut self.seek_heuristic);
            (scanned, records) = self.read_records(row_family, &mut found)?;
        }
        self.exceptions.of_family = found;
        if let Some(limit) = self.source.ranges.least_limit(&self.row, window.family)
            && scanned != Some(TimestampRange::ALL)
            && self.source.row_families.row_family() == Some(row_family)
            && let Some(to) = self.evictable_through(window, u64::from(limit).saturating_sub(records))?
        {
            scanned = Some(hull(scanned, TimestampRange { from: i64::MIN, to }));
        }
        let whole = scanned.map(|times| TimestampRange {
            from: time_block(times.from, window.length),
            to: time_block(times.to, window.length).saturating_add(window.length - 1),
        });
        let whole = whole.map(|times| times.intersect(window.timestamps));
        Ok(whole.filter(|times| times.from <= times.to))
    }

    /// Adds the tombstones under `prefix`. Returns the timestamps and the number of its cells.
    fn read_records(
        &mut self,
        prefix: &[u8],
        tombstones: &mut Vec<(TimestampRange, CommitTs)>,
    ) -> Result<(Option<TimestampRange>, u64), EngineError> {
        let (mut times, mut cells) = (None, 0);
        for _ in 0..self.source.records_max {
            self.check_cancelled()?;
            let iter = &mut self.source.cells.0;
            let Some((key, _)) = iter.entry().filter(|(key, _)| key.starts_with(prefix)) else {
                // An error must be seen now, because the next seek would clear it.
                return iter.status().map(|()| (times, cells));
            };
            let tail = key::parse_tail(&key[self.prefix.len()..]);
            match tail.map_err(|e| iter.corruption(format!("{e}: {key:02x?}")))?.kind {
                EntryKind::Tombstone { timestamps, commit_ts } => add(tombstones, timestamps, commit_ts),
                EntryKind::Cell { .. } if cells == CELL_RECORDS_MAX => return Ok((Some(TimestampRange::ALL), cells)),
                EntryKind::Cell { timestamp, .. } => {
                    (times, cells) = (Some(hull(times, TimestampRange::one(timestamp))), cells + 1);
                }
            }
            iter.next();
        }
        Err(EngineError::NotInMemory("the row has many tombstones".to_owned()))
    }

    /// The newest timestamp that may have `limit` versions above it, unless that is below the window.
    fn evictable_through(&mut self, window: TimeWindow, limit: u64) -> Result<Option<i64>, EngineError> {
        let first = time_block(window.timestamps.from, window.length);
        self.source.row_families.skip_below(Hlc::MIN)?;
        let sealed = self.source.row_families.directory()?.points_from(first);
        if self.exceeds(limit, sealed, first, window.family, Tier::Head)?.is_none() && sealed <= limit {
            return Ok(None);
        }
        if self.source.records_max < usize::MAX {
            return Err(EngineError::NotInMemory(
                "the row may have reached its version limit".to_owned(),
            ));
        }
        self.exceeds(limit, 0, first, window.family, Tier::All)
    }

    /// Adds up the points of the time blocks down to `first`, and returns the start of the one that exceeds `limit`.
    fn exceeds(
        &mut self,
        limit: u64,
        mut points: u64,
        first: i64,
        family: FamilyId,
        tier: Tier,
    ) -> Result<Option<i64>, EngineError> {
        let mut last = Some(i64::MAX);
        while let Some(newest) = last {
            self.check_cancelled()?;
            let mut counted = Ok(());
            let mut count = |part: &[u8]| match count_points(part) {
                Ok(count) => points = points.saturating_add(count),
                Err(error) => counted = Err(error),
            };
            let start = self.source.row_families.time_block(first..=newest, tier, &mut count)?;
            counted.map_err(|e| self.block_error(family, e.into()))?;
            if points > limit {
                return Ok(start);
            }
            last = start.and_then(|start| start.checked_sub(1));
        }
        Ok(None)
    }

    /// True if a tombstone may hide a cell of the loaded time block within `times`.
    pub(super) fn is_deleted(&mut self, times: TimestampRange, family: FamilyId) -> Result<bool, EngineError> {
        let Exceptions { of_family, reader, .. } = &mut self.exceptions;
        let overlaps =
            |(deleted, _): &&(TimestampRange, CommitTs)| deleted.from <= times.to && times.from <= deleted.to;
        let tombstones = Vec::from_iter(of_family.iter().filter(overlaps));
        if tombstones.is_empty() {
            return Ok(false);
        }
        let mut is_deleted = false;
        let read = self.parts.iter().try_for_each(|part| {
            let cells = reader.for_each_point(part, |point| {
                let hides = |(deleted, commit_ts): &&(TimestampRange, CommitTs)| {
                    deleted.intersect(times).contains(point.timestamp) && point.commit_ts < *commit_ts
                };
                is_deleted = is_deleted || tombstones.iter().any(hides);
            });
            cells.map(drop)
        });
        read.map(|()| is_deleted)
            .map_err(|e| self.block_error(family, e.into()))
    }
}
