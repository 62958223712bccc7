//! Aggregation pushdown: computes aggregates directly from the columns of series records.
//!
//! ```text
//! for each row and family:
//!   fast path   a series family without version limits, tombstones or cell records in this row:
//!               decode each time block's columns as numbers, without building an entry per cell
//!   otherwise   read cell by cell through the scanner
//! ```
//! The conformance suite checks that both paths agree. Each family of a row is read from one snapshot, but a row that
//! needs both paths is read twice, from two snapshots.
//!
//! On the fast path a version is visible unless it has expired, and the greatest commit timestamp wins at each
//! coordinate. A block whose timestamps strictly increase can therefore be aggregated without decoding its commit
//! timestamps. The same holds for unpacked points, and for a partly packed time block whose parts do not overlap.

use super::db::RocksEngine;
use super::iterator::CellIterator;
use super::series::SeriesRecords;
use crate::api::{CancelCheck, EngineError};
use crate::key::{self, Level};
use crate::range_entry::RangeEntries;
use crate::read::digest::aggregate_cursor;
use crate::read::iterator::{Cancellable, EntryIterator};
use crate::read::plan::{Column, Plan};
use crate::read::scanner::conflict_message;
use crate::series::merge_operator::{for_each_value, is_point};
use crate::series::record_key::{group_prefix, record_start, records_from};
use crate::series::{ColumnSet, DecodeScratch, Decoded, Merger, Segment, UnpackedColumns, single_segment};
use rocksdb::ReadOptions;
use std::ops::Range;
use std::sync::Arc;
use tidemark_base::aggregate::Accumulator;
use tidemark_base::codec::Malformed;
use tidemark_base::read::{ReadSpec, ValueFilter};
use tidemark_base::{FamilyId, FamilySettings, RowRange, TimestampRange};

/// True if the read filters only by row, family, qualifier and timestamp.
fn supports_pushdown(spec: &ReadSpec) -> bool {
    let filter = &spec.filter;
    let counts = filter.latest.is_some() || filter.cells_per_row.is_some() || spec.rows_limit.is_some();
    !counts && !filter.strip_values && filter.value == ValueFilter::Any
}

/// The state of one aggregation.
struct Aggregation<'a> {
    engine: &'a RocksEngine,
    spec: &'a ReadSpec,
    now_micros: i64,
    plan: Plan,
    should_continue: CancelCheck<'a>,
    cells: Cancellable<'a, CellIterator<'a>>,
    records: Cancellable<'a, SeriesRecords<'a>>,
    ranges: Arc<RangeEntries>,
    out: &'a mut dyn Accumulator,
    row: Vec<u8>,
    /// `esc(row)`.
    prefix: Vec<u8>,
    /// The records of the current time block.
    values: Vec<Vec<u8>>,
    merger: Merger,
    scratch: DecodeScratch,
    unpacked: UnpackedColumns,
    timestamps: Vec<i64>,
    chosen: Vec<i64>,
    positions: Vec<u32>,
    decoded: Decoded,
}

/// The positions of the sorted timestamps that lie in `time_range`, which must not be empty.
fn within(timestamps: &[i64], time_range: TimestampRange) -> Range<usize> {
    let from = timestamps.partition_point(|timestamp| *timestamp < time_range.from);
    from..timestamps.partition_point(|timestamp| *timestamp <= time_range.to)
}

impl RocksEngine {
    /// Implements `Engine::aggregate`, using the columnar fast path where possible.
    pub(super) fn aggregate_read(
        &self,
        spec: &ReadSpec,
        now_micros: i64,
        out: &mut dyn Accumulator,
        should_continue: CancelCheck<'_>,
    ) -> Result<(), EngineError> {
        let schema = self.schema.load_full();
        let plan = Plan::new(&spec.filter, schema.as_deref())?;
        let series = plan
            .families
            .iter()
            .any(|family| family.layout.block_micros().is_some());
        if !series || !supports_pushdown(spec) {
            return aggregate_cursor(&mut self.bulk_scanner(spec, now_micros, should_continue)?, out);
        }
        let options = || {
            let mut options = ReadOptions::default();
            options.fill_cache(false);
            options
        };
        let (cells, records, ranges) = self.cell_and_series_iterators(options);
        let mut aggregation = Aggregation {
            engine: self,
            spec,
            now_micros,
            plan,
            should_continue,
            cells: Cancellable::new(cells, should_continue),
            records: Cancellable::new(records, should_continue),
            ranges,
            out,
            row: Vec::new(),
            prefix: Vec::new(),
            values: Vec::new(),
            merger: Merger::new(),
            scratch: DecodeScratch::default(),
            unpacked: UnpackedColumns::default(),
            timestamps: Vec::new(),
            chosen: Vec::new(),
            positions: Vec::new(),
            decoded: Decoded::default(),
        };
        match spec.ranges.is_empty() {
            true => aggregation.range(&RowRange::all()),
            false => spec.ranges.iter().try_for_each(|range| aggregation.range(range)),
        }
    }
}

impl Aggregation<'_> {
    fn range(&mut self, range: &RowRange) -> Result<(), EngineError> {
        let start = key::row_prefix(&range.start);
        self.cells.seek(&start);
        self.records.seek(&start);
        let end = range.end.as_deref().map(key::row_prefix);
        while self.enter_row(end.as_deref())? {
            let Some(needed) = self.out.needs(&self.row) else { break };
            let timestamps = self.plan.timestamps.intersect(needed);
            if timestamps.from <= timestamps.to && self.plan.matches_row(&self.row) {
                self.row(timestamps)?;
            }
            let mut after_row = Vec::new();
            key::after_prefix(&self.prefix, &mut after_row);
            for iter in [&mut self.cells as &mut dyn EntryIterator, &mut self.records] {
                if iter.entry().is_some_and(|(key, _)| key < &after_row[..]) {
                    iter.seek(&after_row);
                }
            }
        }
        Ok(())
    }

    /// Moves to the next row of either iterator. Returns false at the end.
    fn enter_row(&mut self, end: Option<&[u8]>) -> Result<bool, EngineError> {
        self.cells.status()?;
        self.records.status()?;
        let keys = [self.cells.entry(), self.records.entry()];
        let next = keys.into_iter().flatten().map(|(key, _)| key).min();
        let Some(next) = next.filter(|next| end.is_none_or(|end| *next < end)) else {
            return Ok(false);
        };
        let length = key::escaped_len(next).map_err(|e| self.engine.corruption(e.to_string()))?;
        self.prefix.clear();
        self.prefix.extend_from_slice(&next[..length]);
        key::unescape(&self.prefix, &mut self.row);
        Ok(true)
    }

    fn row(&mut self, timestamps: TimestampRange) -> Result<(), EngineError> {
        let has_cells = self.cells.entry().is_some_and(|(key, _)| key.starts_with(&self.prefix));
        let covered = has_cells && self.begins_with_tombstone()?;
        let mut rest = Vec::new();
        for at in 0..self.plan.families.len() {
            let family = self.plan.families[at].clone();
            let fast_path = !covered && family.layout.block_micros().is_some() && !self.ranges.is_limited(family.id);
            if fast_path && !(has_cells && self.has_cells_of(family.id)?) {
                self.series_family(&family, timestamps)?;
            } else {
                rest.push(family.id);
            }
        }
        self.scan(rest, timestamps)
    }

    /// Uses the fast path above the row's range tombstones. A raised TTL leaves one that covers only old timestamps.
    fn series_family(&mut self, family: &FamilySettings, needed: TimestampRange) -> Result<(), EngineError> {
        let timestamps = self.visible_timestamps(family).intersect(needed);
        let deleted_through = self
            .ranges
            .tombstones_of(&self.row, family.id)
            .map(|t| t.timestamps.to)
            .max();
        let Some(deleted_through) = deleted_through.filter(|through| *through >= timestamps.from) else {
            return self.group(family, timestamps);
        };
        if deleted_through < timestamps.to {
            self.group(
                family,
                TimestampRange {
                    from: deleted_through + 1,
                    ..timestamps
                },
            )?;
        }
        self.scan(
            vec![family.id],
            TimestampRange {
                to: timestamps.to.min(deleted_through),
                ..timestamps
            },
        )
    }

    /// Aggregates part of the current row cell by cell.
    fn scan(&mut self, families: Vec<FamilyId>, timestamps: TimestampRange) -> Result<(), EngineError> {
        if families.is_empty() || timestamps.from > timestamps.to {
            return Ok(());
        }
        let mut spec = ReadSpec::row(&self.row);
        spec.filter = self.spec.filter.clone();
        spec.filter.families = Some(families);
        spec.filter.timestamps = timestamps;
        aggregate_cursor(
            &mut self.engine.bulk_scanner(&spec, self.now_micros, self.should_continue)?,
            self.out,
        )
    }

    /// True if the row has a row tombstone. `cells` must be at the row's first entry.
    fn begins_with_tombstone(&self) -> Result<bool, EngineError> {
        let Some((key, _)) = self.cells.entry() else {
            return Ok(false);
        };
        let tail = key::parse_tail(&key[self.prefix.len()..]);
        let tail = tail.map_err(|e| self.engine.corruption(format!("{e}: {key:02x?}")))?;
        Ok(tail.level == Level::Row)
    }

    /// True if the row has tombstones or cell records in `family`.
    fn has_cells_of(&mut self, family: FamilyId) -> Result<bool, EngineError> {
        let mut start = Vec::new();
        key::family_start(&mut start, &self.prefix, family);
        self.cells.seek(&start);
        match self.cells.entry() {
            Some((key, _)) => Ok(key.starts_with(&start)),
            // Either the end or an unreadable block. Check now, because the next seek would clear the error.
            None => self.cells.status().map(|()| false),
        }
    }

    /// The requested timestamps that have not expired.
    fn visible_timestamps(&self, family: &FamilySettings) -> TimestampRange {
        let mut time_range = self.plan.timestamps;
        if let Some(ttl) = family.ttl_micros {
            time_range.from = time_range
                .from
                .max(self.now_micros.saturating_sub(ttl).saturating_add(1));
        }
        time_range
    }

    /// Aggregates one family of the current row on the fast path, newest time block first.
    fn group(&mut self, family: &FamilySettings, time_range: TimestampRange) -> Result<(), EngineError> {
        let length = family.layout.block_micros().unwrap_or(i64::MAX);
        if time_range.from > time_range.to {
            return Ok(());
        }
        let group = group_prefix(&self.prefix, family.id);
        let from = records_from(&group, time_range.to, length);
        if self.records.entry().is_some_and(|(key, _)| key < &from[..]) {
            self.records.seek(&from);
        }
        loop {
            self.values.clear();
            let mut start = None;
            while let Some((key, value)) = self.records.entry() {
                let Some(tail) = key.strip_prefix(&group[..]) else {
                    break;
                };
                let current = record_start(tail).map_err(|e| self.engine.corruption(format!("{e}: {key:02x?}")))?;
                if *start.get_or_insert(current) != current || current.saturating_add(length - 1) < time_range.from {
                    break;
                }
                self.values.push(value.to_vec());
                self.records.next();
            }
            self.records.status()?;
            if self.values.is_empty() {
                return Ok(());
            }
            self.time_block(family.id, time_range)?;
        }
    }

    fn time_block(&mut self, family: FamilyId, time_range: TimestampRange) -> Result<(), EngineError> {
        let values = std::mem::take(&mut self.values);
        let result = match self.parts(family, &values, time_range) {
            Ok(false) => self.merged_block(family, &values, time_range),
            other => other.map(|_| ()),
        };
        self.values = values;
        result
    }

    /// Aggregates each block and the unpacked points separately. Adds nothing and returns false if they may overlap.
    fn parts(&mut self, family: FamilyId, values: &[Vec<u8>], time_range: TimestampRange) -> Result<bool, EngineError> {
        let mut blocks = Vec::new();
        self.unpacked.clear();
        for value in values {
            let unpacked = &mut self.unpacked;
            let sorted = for_each_value(value, |value| match is_point(value) {
                true => unpacked.add(value),
                false => {
                    blocks.push(value);
                    Ok(())
                }
            });
            sorted.map_err(|e| self.corrupt(family, e))?;
        }
        let mut segments = Vec::with_capacity(blocks.len());
        for block in blocks {
            match single_segment(block).map_err(|e| self.corrupt(family, e))? {
                Some(segment) => segments.push((block, segment)),
                None => return Ok(false),
            }
        }
        if !self.are_disjoint(family, &segments)? {
            return Ok(false);
        }
        for (block, segment) in &segments {
            if !self.segment(family, block, segment, time_range)? {
                return Ok(false);
            }
        }
        self.unpacked(family, time_range);
        Ok(true)
    }

    /// True if the unpacked points are regular and no two parts overlap in time. If a block is the only part,
    /// [`Aggregation::segment`] checks its timestamps.
    fn are_disjoint(&mut self, family: FamilyId, segments: &[(&[u8], Segment<'_>)]) -> Result<bool, EngineError> {
        let Some((unpacked, _)) = self.unpacked.get() else {
            return Ok(false);
        };
        let span = |timestamps: &[i64]| Some((*timestamps.first()?, *timestamps.last()?));
        let mut spans = Vec::from_iter(span(unpacked));
        if segments.len() + spans.len() < 2 {
            return Ok(true);
        }
        for (_, segment) in segments {
            let read = segment.timestamps(&mut self.timestamps);
            read.map_err(|e| self.corrupt(family, e))?;
            if !self.timestamps.is_sorted_by(|a, b| a < b) {
                return Ok(false);
            }
            spans.extend(span(&self.timestamps));
        }
        spans.sort_unstable();
        Ok(spans.is_sorted_by(|a, b| a.1 < b.0))
    }

    fn unpacked(&mut self, family: FamilyId, time_range: TimestampRange) {
        let Some((timestamps, columns)) = self.unpacked.get() else {
            return;
        };
        let range = within(timestamps, time_range);
        let timestamps = &timestamps[range.clone()];
        for column in columns {
            if self.plan.qualifiers.check(family, &column.qualifier) != Column::Selected {
                continue;
            }
            let decoding = self.out.select(&self.row, family, &column.qualifier);
            let words = &column.words[range.clone()];
            if self.decoded.read_words(words, decoding) {
                self.out
                    .add_decoded(timestamps, self.decoded.values(decoding, 0..words.len()));
                continue;
            }
            for (timestamp, word) in timestamps.iter().zip(words) {
                self.out.add_stored(*timestamp, &word.to_be_bytes());
            }
        }
    }

    fn corrupt(&self, family: FamilyId, malformed: Malformed) -> EngineError {
        let row = bytes::Bytes::copy_from_slice(&self.row);
        self.engine
            .corruption(format!("{malformed}: series record of row {row:?}, family {family}"))
    }

    /// Aggregates a single-segment block by column. Adds nothing and returns false if a timestamp repeats.
    fn segment(
        &mut self,
        family: FamilyId,
        value: &[u8],
        segment: &Segment<'_>,
        time_range: TimestampRange,
    ) -> Result<bool, EngineError> {
        let mut timestamps = std::mem::take(&mut self.timestamps);
        let read = segment.timestamps(&mut timestamps);
        read.map_err(|e| self.corrupt(family, e))?;
        if !timestamps.is_sorted_by(|a, b| a < b) {
            self.timestamps = timestamps;
            return Ok(false);
        }
        for column in segment.columns() {
            if self.plan.qualifiers.check(family, column.qualifier()) != Column::Selected {
                continue;
            }
            let decoding = self.out.select(&self.row, family, column.qualifier());
            let decoded = self.decoded.read(column, decoding, &mut self.scratch);
            if !decoded.map_err(|e| self.corrupt(family, e))? {
                // The column has another value type: fall back to decoding each cell.
                self.decoded_column(family, &[value], column.qualifier(), time_range)?;
                continue;
            }
            let chosen = if column.is_full() {
                &timestamps
            } else {
                let read = column.positions(&mut self.positions, &mut self.scratch);
                read.map_err(|e| self.corrupt(family, e))?;
                self.chosen.clear();
                self.chosen
                    .extend(self.positions.iter().map(|at| timestamps[*at as usize]));
                &self.chosen
            };
            let range = within(chosen, time_range);
            self.out
                .add_decoded(&chosen[range.clone()], self.decoded.values(decoding, range));
        }
        self.timestamps = timestamps;
        Ok(true)
    }

    /// Merges the records of a time block and aggregates the result.
    fn merged_block(
        &mut self,
        family: FamilyId,
        values: &[Vec<u8>],
        time_range: TimestampRange,
    ) -> Result<(), EngineError> {
        let column_set = self.merger.union(values.iter().map(Vec::as_slice));
        let column_set = column_set.map_err(|e| self.corrupt(family, e))?;
        for column in 0..column_set.columns().len() {
            if self
                .plan
                .qualifiers
                .check(family, &column_set.columns()[column].qualifier)
                == Column::Selected
            {
                self.winners(family, &column_set, column, time_range)?;
            }
        }
        Ok(())
    }

    fn decoded_column(
        &mut self,
        family: FamilyId,
        values: &[&[u8]],
        qualifier: &[u8],
        time_range: TimestampRange,
    ) -> Result<(), EngineError> {
        let mut column_set = ColumnSet::new();
        for value in values {
            let added = column_set.add_column(value, Some(qualifier), &mut self.scratch);
            added.map_err(|e| self.corrupt(family, e))?;
        }
        column_set.normalize();
        match column_set.find(qualifier) {
            Some(column) => self.winners(family, &column_set, column, time_range),
            None => Ok(()),
        }
    }

    /// Aggregates the winning entry at each timestamp of a column.
    fn winners(
        &mut self,
        family: FamilyId,
        column_set: &ColumnSet,
        column: usize,
        time_range: TimestampRange,
    ) -> Result<(), EngineError> {
        let column = &column_set.columns()[column];
        let point = |at: usize| column_set.points()[column.points[at] as usize];
        self.out.select(&self.row, family, &column.qualifier);
        for at in 0..column.points.len() {
            let current = point(at);
            let next = (at + 1 < column.points.len()).then(|| point(at + 1));
            if !time_range.contains(current.timestamp)
                || next.is_some_and(|next| next.timestamp == current.timestamp && next != current)
            {
                continue;
            }
            if next == Some(current) {
                let message = conflict_message(
                    &self.row,
                    family,
                    &column.qualifier,
                    current.timestamp,
                    current.commit_ts,
                );
                return Err(self.engine.corruption(message));
            }
            let inline = column.values[at];
            inline.with_bytes(column_set.arena(), |bytes| {
                self.out.add_stored(current.timestamp, bytes)
            });
        }
        Ok(())
    }
}
