//! Aggregates one time block from its stored parts, in the cheapest way that gives the same result (INV-71).
//!
//! ```text
//! every timestamp occurs once   each segment by itself, per column:   its summary, if that answers or rules it out
//!                                                                     otherwise its numbers, decoded at once
//!                               the raw points by column, if they are regular
//! otherwise                     merge the selected columns of all parts, and take the winner at each timestamp
//! ```
//! Only the second case decodes commit timestamps. Late data lies between the timestamps of the main part, so the test
//! compares timestamps and not only their spans. A large time block is aggregated one piece at a time.

use super::decoded::Decoded;
use super::limits::CELLS_MAX;
use super::pieces::{Cutter, Unit, for_each_unit};
use super::point::RawPoint;
use super::regular::RegularPoints;
use super::{Arena, ColumnRef, ColumnSet, DecodeScratch, InlineValue, Segment};
use crate::api::error::EngineError;
use crate::read::plan::{Column, Plan};
use crate::read::scanner::conflict_message;
use crate::read::values::Comparison;
use std::ops::Range;
use tidemark_base::aggregate::{Accumulator, Decoding, Summary};
use tidemark_base::codec::Malformed;
use tidemark_base::{FamilySettings, TimestampRange};

/// Which cells of a row and family are aggregated, and where they go. All cells in `timestamps` must be visible unless
/// they are overwritten.
pub(crate) struct Target<'a> {
    pub(crate) row: &'a [u8],
    pub(crate) family: &'a FamilySettings,
    pub(crate) timestamps: TimestampRange,
    pub(crate) plan: &'a Plan,
    pub(crate) out: &'a mut dyn Accumulator,
}

/// Why a time block could not be read.
#[derive(Debug)]
pub(crate) enum BlockError {
    Malformed(Malformed),
    /// Two values have the same commit timestamp (R5).
    Conflict(String),
    /// For example, the value filter cannot be applied.
    Other(EngineError),
}

impl From<Malformed> for BlockError {
    fn from(malformed: Malformed) -> BlockError {
        BlockError::Malformed(malformed)
    }
}

/// How to read a selected column.
#[derive(Clone, Copy)]
enum Method {
    /// Decode all values at once if possible, and keep those for which the comparison holds.
    Column(Decoding, Option<Comparison>),
    /// Apply the value filter to each stored value.
    Cells,
}

impl Target<'_> {
    fn selects(&self, qualifier: &[u8]) -> bool {
        self.plan.qualifiers.may_select(self.family.id, qualifier)
    }

    /// Starts a column, unless the read excludes it.
    fn enter(&mut self, qualifier: &[u8]) -> Result<Option<Method>, BlockError> {
        let column = self.plan.qualifiers.check(self.family.id, qualifier);
        if column.map_err(BlockError::Other)? != Column::Selected {
            return Ok(None);
        }
        let decoding = self.out.select(self.row, self.family.id, qualifier);
        if self.plan.values.is_any() {
            return Ok(Some(Method::Column(decoding, None)));
        }
        let comparison = self.plan.values.comparison(self.family, qualifier);
        Ok(Some(comparison.map_or(Method::Cells, |comparison| {
            Method::Column(comparison.decoding, Some(comparison))
        })))
    }

    fn add_stored(&mut self, qualifier: &[u8], timestamp: i64, value: &[u8]) -> Result<(), BlockError> {
        let matches = self.plan.values.matches(self.family, qualifier, value);
        if matches.map_err(BlockError::Other)? {
            self.out.add_stored(timestamp, value);
        }
        Ok(())
    }

    /// Adds the values in `decoded`, which have these timestamps.
    fn add_decoded(
        &mut self,
        decoded: &mut Decoded,
        timestamps: &[i64],
        decoding: Decoding,
        comparison: Option<Comparison>,
    ) {
        let range = self.within(timestamps);
        let (timestamps, values) = match comparison {
            None => (&timestamps[range.clone()], decoded.values(decoding, range)),
            Some(comparison) => decoded.filter(decoding, timestamps, range, |n| comparison.holds(n)),
        };
        self.out.add_decoded(timestamps, values);
    }

    /// Returns true if the summary has been added, or shows that no value passes the comparison.
    fn add_summary(&mut self, summary: &Summary, comparison: Option<Comparison>) -> bool {
        match comparison.map(|comparison| comparison.holds_between([summary.min, summary.max])) {
            Some(None) => return false,
            Some(Some(false)) => return true,
            Some(Some(true)) | None => {}
        }
        self.timestamps.contains(summary.first.0)
            && self.timestamps.contains(summary.last.0)
            && self.out.add_summary(summary)
    }

    /// The positions of the sorted timestamps that are needed.
    fn within(&self, timestamps: &[i64]) -> Range<usize> {
        if let (Some(first), Some(last)) = (timestamps.first(), timestamps.last())
            && self.timestamps.contains(*first)
            && self.timestamps.contains(*last)
        {
            return 0..timestamps.len();
        }
        let from = timestamps.partition_point(|timestamp| *timestamp < self.timestamps.from);
        from..from + timestamps[from..].partition_point(|timestamp| *timestamp <= self.timestamps.to)
    }
}

#[cfg(test)]
thread_local! {
    static ADDED_POINTS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// The points of all parts that this thread has aggregated, for tests of what a read costs.
#[cfg(test)]
pub(crate) fn added_points() -> u64 {
    ADDED_POINTS.get()
}

/// Aggregates time blocks. Reuse it to avoid reallocating its buffers.
#[derive(Default)]
pub(crate) struct BlockAggregator {
    /// The timestamps of each segment, and then those of the raw points.
    timestamps: Vec<Vec<i64>>,
    /// The needed timestamps of all parts.
    union: Vec<i64>,
    column_set: ColumnSet,
    columns: ColumnReader,
}

impl BlockAggregator {
    /// How many cells of blocks have been decoded so far.
    pub(crate) fn decoded_cells(&self) -> usize {
        self.columns.decoded_cells
    }

    /// Adds the union of a time block's stored values.
    pub(crate) fn add<'v>(
        &mut self,
        parts: impl Iterator<Item = &'v [u8]>,
        target: &mut Target<'_>,
    ) -> Result<(), BlockError> {
        let mut units = Vec::new();
        for part in parts {
            for_each_unit(part, |unit| {
                units.push(unit);
                Ok(())
            })?;
        }
        #[cfg(test)]
        ADDED_POINTS.set(added_points() + units.iter().map(|unit| unit.size().0 as u64).sum::<u64>());
        if units.len() == 1 || units.iter().map(|unit| unit.cells_bound()).sum::<usize>() <= CELLS_MAX {
            return self.add_units(&units, target);
        }
        let mut cutter = Cutter::default();
        units.iter().try_for_each(|unit| cutter.add(*unit))?;
        let pieces = cutter.finish(CELLS_MAX / 2);
        let needed = target.timestamps;
        for times in pieces.iter().map(|piece| piece.intersect(needed)) {
            if times.from <= times.to {
                let overlapping = (0..units.len()).filter(|at| pieces.overlaps(*at, times));
                target.timestamps = times;
                self.add_units(&Vec::from_iter(overlapping.map(|at| units[at])), target)?;
            }
        }
        target.timestamps = needed;
        Ok(())
    }

    fn add_units(&mut self, units: &[Unit<'_>], target: &mut Target<'_>) -> Result<(), BlockError> {
        let (mut segments, mut points) = (Vec::new(), Vec::new());
        for unit in units {
            match unit {
                Unit::Segment(bytes) => segments.push(Segment::parse(bytes)?),
                Unit::Points(all) => {
                    points.reserve(all.len());
                    points.extend(all.iter().filter(|raw| target.timestamps.contains(raw.timestamp())));
                }
            }
        }
        points.sort_by_key(|raw| raw.timestamp());
        if !self.read_timestamps(&segments, &points, target)? {
            return self.merged(units.iter(), target);
        }
        for (segment, timestamps) in segments.iter().zip(&self.timestamps) {
            if !target.within(timestamps).is_empty() {
                let mut columns = segment.columns().iter();
                columns.try_for_each(|column| self.columns.add(column, timestamps, target))?;
            }
        }
        match RegularPoints::new(&points)? {
            Some(regular) => self
                .columns
                .add_points(&regular, &self.timestamps[segments.len()], target),
            None if points.is_empty() => Ok(()),
            None => self.merged(units.iter().filter(|unit| matches!(unit, Unit::Points(_))), target),
        }
    }

    /// Decodes the timestamps of all parts. Returns false if a needed one occurs twice.
    fn read_timestamps(
        &mut self,
        segments: &[Segment<'_>],
        points: &[RawPoint<'_>],
        target: &Target<'_>,
    ) -> Result<bool, Malformed> {
        if self.timestamps.len() <= segments.len() {
            self.timestamps.resize_with(segments.len() + 1, Vec::new);
        }
        for (segment, timestamps) in segments.iter().zip(&mut self.timestamps) {
            segment.timestamps(timestamps)?;
        }
        let raw = &mut self.timestamps[segments.len()];
        raw.clear();
        raw.extend(points.iter().map(|raw| raw.timestamp()));
        let parts = &self.timestamps[..segments.len() + usize::from(!points.is_empty())];
        if let [only] = parts {
            return Ok(increases(&only[target.within(only)]));
        }
        self.union.clear();
        for timestamps in parts {
            self.union.extend_from_slice(&timestamps[target.within(timestamps)]);
        }
        // The stable sort merges the sorted runs.
        self.union.sort();
        Ok(increases(&self.union))
    }

    /// Merges units and adds the winning entry at each coordinate.
    fn merged<'u>(
        &mut self,
        units: impl Iterator<Item = &'u Unit<'u>>,
        target: &mut Target<'_>,
    ) -> Result<(), BlockError> {
        let set = &mut self.column_set;
        set.clear();
        let is_selected = |qualifier: &[u8]| target.selects(qualifier);
        for unit in units {
            set.add_unit(*unit, target.timestamps, &is_selected, &mut self.columns.scratch)?;
        }
        set.normalize();
        self.columns.decoded_cells += set.len();
        for column in set.columns() {
            if target.enter(&column.qualifier)?.is_none() {
                continue;
            }
            let point = |at: usize| Some(set.points()[*column.points.get(at)? as usize]);
            for (at, value) in column.values.iter().enumerate() {
                let Some(current) = point(at).filter(|current| target.timestamps.contains(current.timestamp)) else {
                    continue;
                };
                match point(at + 1) {
                    Some(next) if next == current => {
                        let (row, family) = (target.row, target.family.id);
                        let message = conflict_message(row, family, &column.qualifier, next.timestamp, next.commit_ts);
                        return Err(BlockError::Conflict(message));
                    }
                    Some(next) if next.timestamp == current.timestamp => {}
                    _ => value.with_bytes(set.arena(), |bytes| {
                        target.add_stored(&column.qualifier, current.timestamp, bytes)
                    })?,
                }
            }
        }
        Ok(())
    }
}

/// True if the timestamps strictly increase. It has no early exit, so that it vectorizes.
fn increases(timestamps: &[i64]) -> bool {
    let pairs = timestamps.iter().zip(timestamps.iter().skip(1));
    pairs.fold(true, |all, (a, b)| all & (a < b))
}

/// Adds columns that have one entry per timestamp.
#[derive(Default)]
struct ColumnReader {
    scratch: DecodeScratch,
    decoded: Decoded,
    positions: Vec<u32>,
    /// The timestamps of a column that lacks some points.
    present: Vec<i64>,
    values: Vec<InlineValue>,
    arena: Arena,
    decoded_cells: usize,
}

impl ColumnReader {
    fn add(&mut self, column: &ColumnRef<'_>, timestamps: &[i64], target: &mut Target<'_>) -> Result<(), BlockError> {
        let Some(method) = target.enter(column.qualifier())? else {
            return Ok(());
        };
        if let Method::Column(decoding, comparison) = method {
            let summary = column.summary(decoding, timestamps)?;
            if summary.is_some_and(|summary| target.add_summary(&summary, comparison)) {
                return Ok(());
            }
            self.decoded_cells += column.cells();
            if self.decoded.read(column, decoding, &mut self.scratch)? {
                let mut timestamps = timestamps;
                if !column.is_full() {
                    column.positions(&mut self.positions, &mut self.scratch)?;
                    self.present.clear();
                    (self.present).extend(self.positions.iter().map(|at| timestamps[*at as usize]));
                    timestamps = &self.present;
                }
                target.add_decoded(&mut self.decoded, timestamps, decoding, comparison);
                return Ok(());
            }
        }
        self.positions.clear();
        self.values.clear();
        self.decoded_cells += column.cells();
        self.arena.clear();
        column.decode(
            0,
            &mut self.positions,
            &mut self.values,
            &mut self.arena,
            &mut self.scratch,
        )?;
        for (at, value) in self.positions.iter().zip(&self.values) {
            let timestamp = timestamps[*at as usize];
            if target.timestamps.contains(timestamp) {
                value.with_bytes(&self.arena, |bytes| {
                    target.add_stored(column.qualifier(), timestamp, bytes)
                })?;
            }
        }
        Ok(())
    }

    fn add_points(
        &mut self,
        regular: &RegularPoints<'_, '_>,
        timestamps: &[i64],
        target: &mut Target<'_>,
    ) -> Result<(), BlockError> {
        for (qualifier, offsets) in &regular.columns {
            match target.enter(qualifier)? {
                None => {}
                Some(Method::Column(decoding, comparison))
                    if self
                        .decoded
                        .read_stored(regular.values(offsets), offsets.len(), decoding) =>
                {
                    target.add_decoded(&mut self.decoded, timestamps, decoding, comparison);
                }
                Some(_) => {
                    let mut cells = timestamps.iter().zip(regular.values(offsets));
                    cells.try_for_each(|(timestamp, value)| target.add_stored(qualifier, *timestamp, value))?;
                }
            }
        }
        Ok(())
    }
}
