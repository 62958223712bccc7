//! [`RunPlan`]: divides the rows and times of an aggregate by how they are read.
//!
//! ```text
//!             9:40      10:00         11:00         12:00        now
//! rows a..k    |  walk   |   summary   |   summary   |   head     |
//! rows k..r    |  walk   |   walk      |   summary   |   head     |     a row in k..r has a tombstone at 10:30
//! rows r..z    |  walk   |   summary   |   summary   |   head     |
//! ```
//! The first period begins inside a step of the fine level, and the last has no sealed blocks.

use super::cursor::RunCursor;
use super::run::{Run, State, block_times};
use crate::api::EngineError;
use crate::key::{self, EntryKind};
use crate::range_entry::RangeEntries;
use crate::read::iterator::{EntryIterator, SeekHeuristic, skip_to};
use crate::series::record_key::{family_of, row_family_len, time_block};
use crate::series::row_family::TimeWindow;
use crate::series::run_summary::{Level, level_for};
use tidemark_base::aggregate::AggregateSpec;
use tidemark_base::{FamilyId, RowRange, TimestampRange};

/// How some rows of a period are read. All but a walk add the records of the head separately.
pub(super) enum Method {
    /// There are no sealed blocks.
    Head,
    /// The same, but a tombstone applies. It becomes a walk if the head has a record there.
    DeletedHead,
    Summary(Run, Level),
    /// The sealed blocks, although nothing is deleted.
    Blocks(Run),
    Walk,
}

/// Consecutive rows of a period.
pub(super) struct Part {
    pub(super) rows: RowRange,
    pub(super) method: Method,
}

/// A time block that has runs, or the time between two of them.
pub(super) struct Period {
    pub(super) times: TimestampRange,
    /// In row order.
    pub(super) parts: Vec<Part>,
}

impl Period {
    fn is_walked(&self) -> bool {
        self.parts.iter().all(|part| matches!(part.method, Method::Walk))
    }

    /// The index of the part that contains `row`, or of the next.
    pub(super) fn part_of(&self, row: &[u8]) -> usize {
        (self.parts).partition_point(|part| part.rows.end.as_deref().is_some_and(|end| end <= row))
    }
}

/// The periods of one family and range of rows, in ascending order.
pub(super) struct RunPlan {
    pub(super) periods: Vec<Period>,
}

impl RunPlan {
    pub(super) fn new(
        runs: &mut RunCursor<'_>,
        (window, spec): (TimeWindow, &AggregateSpec),
        rows: &RowRange,
    ) -> Result<RunPlan, EngineError> {
        let mut plan = RunPlan { periods: Vec::new() };
        let mut unplanned = Some(window.timestamps.from);
        while let Some(from) = unplanned.filter(|from| *from <= window.timestamps.to) {
            let first = runs.seek(window.family, time_block(from, window.length), &rows.start)?;
            let first = first.filter(|run| run.family == window.family && run.start <= window.timestamps.to);
            let period = match first {
                Some(run) if run.start <= from => {
                    let block = block_times(run.start, window.length);
                    let times = block.intersect(window.timestamps);
                    let level = level_for(spec, times, (block, window.length));
                    let parts = parts_of_block(runs, (run, level), rows)?;
                    Period { times, parts }
                }
                later => {
                    let to = later.map_or(window.timestamps.to, |run| run.start - 1);
                    // A walk that goes on costs less than a second pass over the rows.
                    let method = match plan.periods.last() {
                        Some(last) if last.is_walked() => Method::Walk,
                        _ => Method::Head,
                    };
                    let rows = rows.clone();
                    Period {
                        times: TimestampRange { from, to },
                        parts: vec![Part { rows, method }],
                    }
                }
            };
            unplanned = period.times.to.checked_add(1);
            plan.periods.push(period);
        }
        Ok(plan)
    }

    /// The index of the first period that does not end before `timestamp`.
    pub(super) fn period_from(&self, timestamp: i64) -> usize {
        self.periods.partition_point(|period| period.times.to < timestamp)
    }

    /// Walks the parts that overlap the rows and times of a tombstone or a cell record.
    fn walk(&mut self, rows: &RowRange, times: TimestampRange, is_tombstone: bool) {
        let first = self.period_from(times.from);
        let periods = self.periods[first..].iter_mut();
        for period in periods.take_while(|period| period.times.from <= times.to) {
            let first = period.part_of(&rows.start);
            let parts = period.parts[first..].iter_mut();
            for part in parts.take_while(|part| rows.end.as_ref().is_none_or(|end| part.rows.start < *end)) {
                part.method = match part.method {
                    Method::Head | Method::DeletedHead if is_tombstone => Method::DeletedHead,
                    _ => Method::Walk,
                };
            }
        }
    }

    /// Walks the parts in which a tombstone may hide a cell, or a cell record may add or overwrite one.
    pub(super) fn walk_exceptions(
        &mut self,
        (cells, ranges): (&mut impl EntryIterator, &RangeEntries),
        (rows, family): (&RowRange, FamilyId),
        should_continue: &dyn Fn() -> bool,
    ) -> Result<(), EngineError> {
        for tombstone in &ranges.tombstones {
            if tombstone.family.is_none_or(|only| only == family) {
                self.walk(&tombstone.rows, tombstone.timestamps, true);
            }
        }
        if self.periods.iter().all(Period::is_walked) {
            return Ok(());
        }
        let (lower, upper) = key::bounds(rows);
        let (mut target, mut heuristic) = (Vec::new(), SeekHeuristic::default());
        cells.seek(&lower);
        while let Some((key, _)) = cells.entry().filter(|(key, _)| **key < upper[..]) {
            if !should_continue() {
                return Err(EngineError::Cancelled);
            }
            let malformed = |e| cells.corruption(format!("{e}: {key:02x?}"));
            let row_family = &key[..row_family_len(key).map_err(malformed)?];
            let row = &row_family[..row_family.len() - size_of::<u32>()];
            let found = family_of(row_family);
            // Row tombstones have the family 0.
            if found == family || found == FamilyId(0) {
                let (times, is_tombstone) = match key::parse_tail(&key[row.len()..]).map_err(malformed)?.kind {
                    EntryKind::Tombstone { timestamps, .. } => (timestamps, true),
                    EntryKind::Cell { timestamp, .. } => (TimestampRange::one(timestamp), false),
                };
                self.walk(&RowRange::row(&key::unescaped(row)), times, is_tombstone);
                cells.next();
                continue;
            }
            if found < family {
                key::family_start(&mut target, row, family);
            } else {
                key::after_prefix(row, &mut target);
            }
            skip_to(cells, &target, &mut 0, &mut heuristic);
        }
        cells.status()
    }

    /// The rows and times that are walked, joined where they are adjacent.
    pub(super) fn walks(self) -> Vec<(RowRange, TimestampRange)> {
        let mut walks: Vec<(RowRange, TimestampRange)> = Vec::new();
        for Period { times, parts } in self.periods {
            for Part { rows, .. } in parts.into_iter().filter(|part| matches!(part.method, Method::Walk)) {
                match walks.last_mut() {
                    Some((last, of)) if *of == times && last.end.as_ref() == Some(&rows.start) => last.end = rows.end,
                    _ => walks.push((rows, times)),
                }
            }
        }
        // The stable sort keeps the times of equal rows in order.
        walks.sort_by(|(a, _), (b, _)| (&a.start, &a.end).cmp(&(&b.start, &b.end)));
        walks.dedup_by(|(rows, times), (kept_rows, kept)| {
            let continues = rows == kept_rows && kept.to.checked_add(1) == Some(times.from);
            if continues {
                kept.to = times.to;
            }
            continues
        });
        walks
    }
}

/// The parts of a time block, from its run `first` on. `level` is the one that the aggregate needs.
fn parts_of_block(
    runs: &mut RunCursor<'_>,
    (first, level): (Run, Option<Level>),
    rows: &RowRange,
) -> Result<Vec<Part>, EngineError> {
    let Some(level) = level else {
        let (rows, method) = (rows.clone(), Method::Walk);
        return Ok(vec![Part { rows, method }]);
    };
    let block = (first.family, first.start);
    let mut parts = Vec::new();
    let mut next = Some(first);
    while let Some(run) = next.filter(|run| (run.family, run.start) == block && run.rows.overlaps(rows)) {
        let has_level = matches!(run.state, State::Summarized(finest) if level <= finest);
        parts.push(Part {
            rows: run.rows.intersect(rows),
            method: if has_level && run.is_within(rows) {
                Method::Summary(run, level)
            } else {
                Method::Walk
            },
        });
        next = runs.next()?;
    }
    Ok(parts)
}
