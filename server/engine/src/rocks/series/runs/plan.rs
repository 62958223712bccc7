//! [`RunPlan`]: divides the rows and times of an aggregate by how they are read.
//!
//! ```text
//!             9:40      10:00         11:00         12:00        now
//! rows a..k    |  walk   |   summary   |   summary   |   head     |
//! rows k..r    |  walk   | summary - m |   summary   |   head     |     the row m has a tombstone at 10:30
//! rows r..z    |  walk   |   summary   |   summary   |   head     |
//! ```
//! The first period begins inside a step of the fine level, and the last has no sealed blocks. The row m is *excluded*
//! from its part: it is subtracted from the summary, and walked.

use super::cursor::RunCursor;
use super::run::{Run, State, block_times};
use crate::api::EngineError;
use crate::key::{self, EntryKind};
use crate::range_entry::RangeEntries;
use crate::read::iterator::{EntryIterator, SeekHeuristic, skip_to};
use crate::rocks::series::head_summary::state::HeadRun;
use crate::series::record_key::{family_of, row_family_len, time_block};
use crate::series::row_family::TimeWindow;
use crate::series::run_summary::{Level, Steps, level_for};
use tidemark_base::aggregate::AggregateSpec;
use tidemark_base::{FamilyId, RowRange, TimestampRange};

/// A run with more excluded ranges reads its blocks, and walks all further rows.
const EXCLUDED_PER_RUN_MAX: usize = 128;
/// Beyond this many in one plan, at about 100 bytes each, every part does the same.
const EXCLUDED_MAX: usize = 128 << 10;

/// How some rows of a period are read. All but a walk add the records of the head separately.
pub(super) enum Method {
    /// The rows have no other cells than those records.
    Head,
    /// The rows are read as in `Head`, but a tombstone applies to all rows. The method becomes a walk if the head has a
    /// record there.
    DeletedHead,
    Summary(Run, Level),
    /// The cells that the summary stands for.
    Blocks(Run),
    Walk,
}

/// Consecutive rows of a period.
pub(super) struct Part {
    pub(super) rows: RowRange,
    pub(super) method: Method,
    /// The rows that are walked instead. The ranges are disjoint and in order.
    pub(super) excluded: Vec<RowRange>,
}

impl Part {
    fn new(rows: RowRange, method: Method) -> Part {
        let excluded = Vec::new();
        Part { rows, method, excluded }
    }

    /// True if no walk reads this row of the part.
    pub(super) fn keeps(&self, row: &[u8]) -> bool {
        let ended = |rows: &RowRange| rows.end.as_deref().is_some_and(|end| end <= row);
        let next = self.excluded.get(self.excluded.partition_point(ended));
        !matches!(self.method, Method::Walk) && !next.is_some_and(|rows| rows.contains(row))
    }

    /// The ranges between the excluded ones.
    pub(super) fn kept(&self) -> Vec<RowRange> {
        let mut kept = Vec::new();
        let mut rest = self.rows.clone();
        for excluded in &self.excluded {
            let start = rest.start.clone();
            let end = Some(excluded.start.clone());
            kept.push(RowRange { start, end });
            let Some(after) = &excluded.end else {
                return kept;
            };
            rest.start = after.clone();
        }
        kept.push(rest);
        kept.retain(|rows| !rows.is_empty());
        kept
    }

    /// Leaves rows to a walk. Later rows of the part may go with them, but no earlier ones. `count` is the number of
    /// exclusions in the plan.
    pub(super) fn exclude(&mut self, rows: &RowRange, count: &mut usize) {
        let mut added = rows.intersect(&self.rows);
        let is_run = matches!(self.method, Method::Summary(..) | Method::Blocks(_));
        if *count >= EXCLUDED_MAX || is_run && self.excluded.len() >= EXCLUDED_PER_RUN_MAX {
            added.end = self.rows.end.clone();
            if let Method::Summary(run, _) = &self.method {
                self.method = Method::Blocks(run.clone());
            }
        }
        let ends_before = |known: &RowRange| known.end.as_ref().is_some_and(|end| *end < added.start);
        let first = self.excluded.partition_point(ends_before);
        let starts_within = |known: &RowRange| added.end.as_ref().is_none_or(|end| known.start <= *end);
        let end = self.excluded.partition_point(starts_within);
        *count += usize::from(first == end);
        for known in self.excluded.drain(first..end) {
            added.start = added.start.min(known.start);
            added.end = added.end.zip(known.end).map(|(a, b)| a.max(b));
        }
        self.excluded.insert(first, added);
    }
}

/// A time block that has runs, or the time between two of them.
pub(super) struct Period {
    pub(super) times: TimestampRange,
    /// The period's parts, in row order.
    pub(super) parts: Vec<Part>,
}

impl Period {
    pub(super) fn is_walked(&self) -> bool {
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
    /// The number of excluded ranges.
    pub(super) excluded: usize,
}

impl RunPlan {
    /// Plans a window from the runs of the sealed blocks.
    pub(super) fn sealed(
        runs: &mut RunCursor<'_>,
        window: TimeWindow,
        spec: &AggregateSpec,
        rows: &RowRange,
    ) -> Result<RunPlan, EngineError> {
        let mut plan = RunPlan {
            periods: Vec::new(),
            excluded: 0,
        };
        let mut unplanned = Some(window.timestamps.from);
        while let Some(from) = unplanned.filter(|from| *from <= window.timestamps.to) {
            let first = runs.seek(window.family, time_block(from, window.length), &rows.start)?;
            let first = first.filter(|run| run.family == window.family && run.start <= window.timestamps.to);
            let period = match first {
                Some(run) if run.start <= from => {
                    let block = block_times(run.start, window.length);
                    let times = block.intersect(window.timestamps);
                    let level = level_for(spec, times, block, Steps::sealed(window.length));
                    let parts = parts_of_block(runs, run, level, rows)?;
                    Period { times, parts }
                }
                later => {
                    let to = later.map_or(window.timestamps.to, |run| run.start - 1);
                    // A walk that goes on costs less than a second pass over the rows.
                    let method = match plan.periods.last() {
                        Some(last) if last.is_walked() => Method::Walk,
                        _ => Method::Head,
                    };
                    Period {
                        times: TimestampRange { from, to },
                        parts: vec![Part::new(rows.clone(), method)],
                    }
                }
            };
            unplanned = period.times.to.checked_add(1);
            plan.periods.push(period);
        }
        Ok(plan)
    }

    /// Plans a window within one time block from its runs in the summary of the head. Unless the window
    /// `has_whole_steps`, the plan reads the cells of the runs.
    pub(super) fn open(runs: &[HeadRun], window: TimeWindow, has_whole_steps: bool, rows: &RowRange) -> RunPlan {
        let times = window.timestamps;
        let first_step = Steps::head(window.length).start_of(times.from);
        let mut parts = Vec::new();
        for known in runs.iter().filter(|known| known.rows.overlaps(rows)) {
            let run = Run {
                family: window.family,
                start: time_block(times.from, window.length),
                rows: known.rows.clone(),
                held: known.held.clone().unwrap_or_default(),
                state: State::Summarized(Level::Fine),
                room: 0,
            };
            let method = if Some(known.last_step) < first_step {
                Method::Head
            } else if has_whole_steps && known.summary.is_some() && run.is_within(rows) {
                Method::Summary(run, Level::Fine)
            } else {
                Method::Blocks(run)
            };
            parts.push(Part::new(known.rows.intersect(rows), method));
        }
        RunPlan {
            periods: vec![Period { times, parts }],
            excluded: 0,
        }
    }

    /// The index of the first period that does not end before `timestamp`.
    pub(super) fn period_from(&self, timestamp: i64) -> usize {
        self.periods.partition_point(|period| period.times.to < timestamp)
    }

    /// Walks the rows and times of a tombstone or a cell record.
    fn walk(&mut self, rows: &RowRange, times: TimestampRange, is_tombstone: bool) {
        let first = self.period_from(times.from);
        let periods = self.periods[first..].iter_mut();
        for period in periods.take_while(|period| period.times.from <= times.to) {
            let first = period.part_of(&rows.start);
            let parts = period.parts[first..].iter_mut();
            for part in parts.take_while(|part| rows.end.as_ref().is_none_or(|end| part.rows.start < *end)) {
                match part.method {
                    Method::Walk => {}
                    _ if !rows.includes(&part.rows) => part.exclude(rows, &mut self.excluded),
                    Method::Head | Method::DeletedHead if is_tombstone => part.method = Method::DeletedHead,
                    _ => part.method = Method::Walk,
                }
            }
        }
    }

    /// Walks the rows in which a tombstone may hide a cell, or a cell record may add or overwrite one.
    pub(super) fn walk_exceptions(
        &mut self,
        cells: &mut impl EntryIterator,
        ranges: &RangeEntries,
        rows: &RowRange,
        family: FamilyId,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<(), EngineError> {
        for tombstone in &ranges.tombstones {
            if tombstone.family.is_none_or(|only| only == family) && !tombstone.rows.is_empty() {
                // Expired blocks may have gone before their summaries, and can then not be subtracted (INV-125).
                let deleted = if tombstone.is_expiry() { rows } else { &tombstone.rows };
                self.walk(deleted, tombstone.timestamps, true);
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
            let walked = |part: Part| match part.method {
                Method::Walk => vec![part.rows],
                _ => part.excluded,
            };
            for rows in parts.into_iter().flat_map(walked) {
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
    first: Run,
    level: Option<Level>,
    rows: &RowRange,
) -> Result<Vec<Part>, EngineError> {
    let Some(level) = level else {
        return Ok(vec![Part::new(rows.clone(), Method::Walk)]);
    };
    let block = (first.family, first.start);
    let mut parts = Vec::new();
    let mut next = Some(first);
    while let Some(run) = next.filter(|run| (run.family, run.start) == block && run.rows.overlaps(rows)) {
        let has_level = matches!(run.state, State::Summarized(finest) if level <= finest);
        let read_rows = run.rows.intersect(rows);
        let method = if has_level && run.is_within(rows) {
            Method::Summary(run, level)
        } else {
            Method::Walk
        };
        parts.push(Part::new(read_rows, method));
        next = runs.next()?;
    }
    Ok(parts)
}
