//! Aggregates straight from the columns of series records.
//!
//! ```text
//! row by row    a series family without version limits, whose row has no tombstone and no cell record in it:
//!                   time block by time block, columns decoded as numbers, no entry made for a cell
//!               anything else: the one read path (`view`), cell by cell
//! ```
//! Both come to the same, which the conformance suite compares. Every family of a row is read at one moment of its own:
//! a row that needs both ways is read twice.
//!
//! In a plain family a version is visible unless it is expired, and of several facts at one coordinate the greatest stamp
//! wins; so a block whose versions rise strictly needs no look at its stamps. The same holds for fresh ticks, and for a time block that
//! is partly packed, as long as no part of it reaches into another.

use super::engine::RocksEngine;
use super::series::SeriesRecords;
use super::source::RocksSource;
use crate::api::{CancelCheck, EngineError};
use crate::key::{self, Level};
use crate::ops;
use crate::read::iterator::{EntryIterator, Watched};
use crate::read::plan::{Column, Plan};
use crate::read::scanner::{RangeTombstones, tied};
use crate::series::source::{group_prefix, record_start, records_from};
use crate::series::unite::{for_each_value, is_tick};
use crate::series::{ByteOrder, DecodeScratch, FreshColumns, Merger, RowEntries, Segment, single_segment};
use rocksdb::ReadOptions;
use tidemark_base::aggregate::{Aggregates, NumberForm};
use tidemark_base::codec::Malformed;
use tidemark_base::read::{ReadSpec, ValueFilter};
use tidemark_base::{FamilyId, FamilySettings, RowRange, TimestampRange};

/// True if a filter chooses by rows, families, qualifiers and versions alone.
fn takes_columns(spec: &ReadSpec) -> bool {
    let filter = &spec.filter;
    let counts = filter.latest.is_some() || filter.cells_per_row.is_some() || spec.rows_limit.is_some();
    !counts && !filter.strip_values && filter.value == ValueFilter::Any
}

/// One pass over the rows of a read.
struct Pass<'a> {
    engine: &'a RocksEngine,
    spec: &'a ReadSpec,
    now_micros: i64,
    plan: Plan,
    go_on: CancelCheck<'a>,
    cells: Watched<'a, RocksSource<'a>>,
    records: Watched<'a, SeriesRecords<'a>>,
    ranges: RangeTombstones,
    out: &'a mut Aggregates,
    row: Vec<u8>,
    /// `esc(row)`.
    prefix: Vec<u8>,
    /// Records of one time block.
    values: Vec<Vec<u8>>,
    merger: Merger,
    scratch: DecodeScratch,
    fresh: FreshColumns,
    timestamps: Vec<i64>,
    chosen: Vec<i64>,
    positions: Vec<u32>,
    numbers: Vec<f64>,
    integers: Vec<i64>,
}

impl RocksEngine {
    /// See the module.
    pub(super) fn aggregate_read(
        &self,
        spec: &ReadSpec,
        now_micros: i64,
        out: &mut Aggregates,
        go_on: CancelCheck<'_>,
    ) -> Result<(), EngineError> {
        let schema = self.schema.load_full();
        let plan = Plan::new(&spec.filter, schema.as_deref())?;
        let series = plan
            .families
            .iter()
            .any(|family| family.layout.block_micros().is_some());
        if !series || !takes_columns(spec) {
            return ops::aggregate_of(&mut self.pass(spec, now_micros, go_on)?, out);
        }
        let options = || {
            let mut options = ReadOptions::default();
            options.fill_cache(false);
            options
        };
        let (cells, records, ranges) = self.both_sources(options);
        let mut pass = Pass {
            engine: self,
            spec,
            now_micros,
            plan,
            go_on,
            cells: Watched::new(cells, go_on),
            records: Watched::new(records, go_on),
            ranges,
            out,
            row: Vec::new(),
            prefix: Vec::new(),
            values: Vec::new(),
            merger: Merger::new(),
            scratch: DecodeScratch::default(),
            fresh: FreshColumns::default(),
            timestamps: Vec::new(),
            chosen: Vec::new(),
            positions: Vec::new(),
            numbers: Vec::new(),
            integers: Vec::new(),
        };
        match spec.ranges.is_empty() {
            true => pass.range(&RowRange::all()),
            false => spec.ranges.iter().try_for_each(|range| pass.range(range)),
        }
    }
}

impl Pass<'_> {
    fn range(&mut self, range: &RowRange) -> Result<(), EngineError> {
        let start = key::row_prefix(&range.start);
        self.cells.seek(&start);
        self.records.seek(&start);
        let end = range.end.as_deref().map(key::row_prefix);
        while self.enter_row(end.as_deref())? {
            if self.plan.wants_row(&self.row) {
                self.row()?;
            }
            let mut behind = Vec::new();
            key::behind(&self.prefix, &mut behind);
            for source in [&mut self.cells as &mut dyn EntryIterator, &mut self.records] {
                if source.entry().is_some_and(|(key, _)| key < &behind[..]) {
                    source.seek(&behind);
                }
            }
        }
        Ok(())
    }

    /// Goes to the next row of either source; false at the end.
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

    fn row(&mut self) -> Result<(), EngineError> {
        let has_cells = self.cells.entry().is_some_and(|(key, _)| key.starts_with(&self.prefix));
        let covered = self.ranges.iter().any(|tombstone| tombstone.covers_row(&self.row));
        let covered = covered || has_cells && self.begins_with_tombstone()?;
        let mut rest = Vec::new();
        for at in 0..self.plan.families.len() {
            let family = self.plan.families[at].clone();
            let plain = !covered && family.layout.block_micros().is_some() && !family.limits_versions();
            if plain && !(has_cells && self.has_cells_of(family.id)?) {
                self.group(&family)?;
            } else {
                rest.push(family.id);
            }
        }
        if rest.is_empty() {
            return Ok(());
        }
        let mut spec = ReadSpec::row(&self.row);
        spec.filter = self.spec.filter.clone();
        spec.filter.families = Some(rest);
        ops::aggregate_of(&mut self.engine.pass(&spec, self.now_micros, self.go_on)?, self.out)
    }

    /// True if the row has a tombstone of its own; the cells stand at its first entry.
    fn begins_with_tombstone(&self) -> Result<bool, EngineError> {
        let Some((key, _)) = self.cells.entry() else {
            return Ok(false);
        };
        let tail = key::parse_tail(&key[self.prefix.len()..]);
        let tail = tail.map_err(|e| self.engine.corruption(format!("{e}: {key:02x?}")))?;
        Ok(tail.level == Level::Row)
    }

    /// True if there are tombstones or cell records of that family in the row.
    fn has_cells_of(&mut self, family: FamilyId) -> Result<bool, EngineError> {
        let mut start = Vec::new();
        key::family_start(&mut start, &self.prefix, family);
        self.cells.seek(&start);
        match self.cells.entry() {
            Some((key, _)) => Ok(key.starts_with(&start)),
            // At the end, or at a block that cannot be read: the next seek would forget that.
            None => self.cells.status().map(|()| false),
        }
    }

    /// The versions of a plain family that can be seen.
    fn wanted_timestamps(&self, family: &FamilySettings) -> TimestampRange {
        let mut wanted = self.plan.timestamps;
        wanted.from = wanted.from.max(family.expiry_floor.saturating_add(1));
        if let Some(ttl) = family.ttl_micros {
            wanted.from = wanted.from.max(self.now_micros.saturating_sub(ttl).saturating_add(1));
        }
        wanted
    }

    /// What the row has in one plain family, from the newest time block down.
    fn group(&mut self, family: &FamilySettings) -> Result<(), EngineError> {
        let length = family.layout.block_micros().unwrap_or(i64::MAX);
        let wanted = self.wanted_timestamps(family);
        if wanted.from > wanted.to {
            return Ok(());
        }
        let group = group_prefix(&self.prefix, family.id);
        let from = records_from(&group, wanted.to, length);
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
                let here = record_start(tail).map_err(|e| self.engine.corruption(format!("{e}: {key:02x?}")))?;
                if *start.get_or_insert(here) != here || here.saturating_add(length - 1) < wanted.from {
                    break;
                }
                self.values.push(value.to_vec());
                self.records.next();
            }
            self.records.status()?;
            if self.values.is_empty() {
                return Ok(());
            }
            self.time_block(family.id, wanted)?;
        }
    }

    fn time_block(&mut self, family: FamilyId, wanted: TimestampRange) -> Result<(), EngineError> {
        let values = std::mem::take(&mut self.values);
        let result = match self.parts(family, &values, wanted) {
            Ok(false) => self.united(family, &values, wanted),
            other => other.map(|_| ()),
        };
        self.values = values;
        result
    }

    /// Adds each block and the fresh ticks by themselves; false, and nothing added, where a version may stand in two of them.
    fn parts(&mut self, family: FamilyId, values: &[Vec<u8>], wanted: TimestampRange) -> Result<bool, EngineError> {
        let mut blocks = Vec::new();
        self.fresh.clear();
        for value in values {
            let fresh = &mut self.fresh;
            let sorted = for_each_value(value, |value| match is_tick(value) {
                true => fresh.add(value),
                false => {
                    blocks.push(value);
                    Ok(())
                }
            });
            sorted.map_err(|e| self.damaged(family, e))?;
        }
        let mut segments = Vec::with_capacity(blocks.len());
        for block in blocks {
            match single_segment(block).map_err(|e| self.damaged(family, e))? {
                Some(segment) => segments.push((block, segment)),
                None => return Ok(false),
            }
        }
        if !self.are_apart(family, &segments)? {
            return Ok(false);
        }
        for (block, segment) in &segments {
            if !self.segment(family, block, segment, wanted)? {
                return Ok(false);
            }
        }
        self.fresh(family, wanted)?;
        Ok(true)
    }

    /// True if the fresh ticks are columns, and no part reaches into another. Of the versions of a block that is the only part,
    /// [`Pass::segment`] is the judge.
    fn are_apart(&mut self, family: FamilyId, segments: &[(&[u8], Segment<'_>)]) -> Result<bool, EngineError> {
        let Some((fresh, _)) = self.fresh.get() else {
            return Ok(false);
        };
        let span = |timestamps: &[i64]| Some((*timestamps.first()?, *timestamps.last()?));
        let mut spans = Vec::from_iter(span(fresh));
        if segments.len() + spans.len() < 2 {
            return Ok(true);
        }
        for (_, segment) in segments {
            let read = segment.timestamps(&mut self.timestamps);
            read.map_err(|e| self.damaged(family, e))?;
            if !self.timestamps.is_sorted_by(|a, b| a < b) {
                return Ok(false);
            }
            spans.extend(span(&self.timestamps));
        }
        spans.sort_unstable();
        Ok(spans.is_sorted_by(|a, b| a.1 < b.0))
    }

    fn fresh(&mut self, family: FamilyId, wanted: TimestampRange) -> Result<(), EngineError> {
        let Some((timestamps, columns)) = self.fresh.get() else {
            return Ok(());
        };
        let from = timestamps.partition_point(|timestamp| *timestamp < wanted.from);
        let to = timestamps.partition_point(|timestamp| *timestamp <= wanted.to);
        let form = self.out.spec().form;
        for column in columns {
            if self.plan.qualifiers.judge(&column.qualifier) != Column::Wanted {
                continue;
            }
            let number = |word: &u64| form.number(&word.to_be_bytes()).unwrap_or(f64::NAN);
            self.numbers.clear();
            self.numbers.extend(column.words[from..to].iter().map(number));
            self.out
                .add_column(
                    &self.row,
                    family,
                    &column.qualifier,
                    &timestamps[from..to],
                    &self.numbers,
                )
                .map_err(ops::rejected)?;
        }
        Ok(())
    }

    fn damaged(&self, family: FamilyId, malformed: Malformed) -> EngineError {
        let row = bytes::Bytes::copy_from_slice(&self.row);
        self.engine
            .corruption(format!("{malformed}: series record of row {row:?}, family {family}"))
    }

    /// Adds a block's only segment column by column; false, and nothing added, where its versions come more than once.
    fn segment(
        &mut self,
        family: FamilyId,
        value: &[u8],
        segment: &Segment<'_>,
        wanted: TimestampRange,
    ) -> Result<bool, EngineError> {
        let mut timestamps = std::mem::take(&mut self.timestamps);
        let read = segment.timestamps(&mut timestamps);
        read.map_err(|e| self.damaged(family, e))?;
        if !timestamps.is_sorted_by(|a, b| a < b) {
            self.timestamps = timestamps;
            return Ok(false);
        }
        for column in segment.columns() {
            if self.plan.qualifiers.judge(column.qualifier()) != Column::Wanted {
                continue;
            }
            let numbers = self.numbers(column);
            if !numbers.map_err(|e| self.damaged(family, e))? {
                // Values of another kind, or dead ones: cell by cell.
                self.united_column(family, &[value], column.qualifier(), wanted)?;
                continue;
            }
            let chosen = if column.is_full() {
                &timestamps
            } else {
                let read = column.positions(&mut self.positions, &mut self.scratch);
                read.map_err(|e| self.damaged(family, e))?;
                self.chosen.clear();
                self.chosen
                    .extend(self.positions.iter().map(|at| timestamps[*at as usize]));
                &self.chosen
            };
            let from = chosen.partition_point(|timestamp| *timestamp < wanted.from);
            let to = chosen.partition_point(|timestamp| *timestamp <= wanted.to);
            self.out
                .add_column(
                    &self.row,
                    family,
                    column.qualifier(),
                    &chosen[from..to],
                    &self.numbers[from..to],
                )
                .map_err(ops::rejected)?;
        }
        self.timestamps = timestamps;
        Ok(true)
    }

    /// A column's values as numbers; false where they are not all of the kind that is asked for.
    fn numbers(&mut self, column: &crate::series::ColumnRef<'_>) -> Result<bool, Malformed> {
        match self.out.spec().form {
            NumberForm::Float => column.floats(ByteOrder::Big, &mut self.numbers, &mut self.scratch),
            NumberForm::Text => column.texts(&mut self.numbers, &mut self.scratch),
            NumberForm::Integer => {
                let read = column.integers(ByteOrder::Big, &mut self.integers, &mut self.scratch)?;
                self.numbers.clear();
                self.numbers.extend(self.integers.iter().map(|n| *n as f64));
                Ok(read)
            }
        }
    }

    /// Adds what several records of a time block come to together.
    fn united(&mut self, family: FamilyId, values: &[Vec<u8>], wanted: TimestampRange) -> Result<(), EngineError> {
        let row_entries = self.merger.union(values.iter().map(Vec::as_slice));
        let row_entries = row_entries.map_err(|e| self.damaged(family, e))?;
        for column in 0..row_entries.columns().len() {
            if self.plan.qualifiers.judge(&row_entries.columns()[column].qualifier) == Column::Wanted {
                self.winners(family, &row_entries, column, wanted)?;
            }
        }
        Ok(())
    }

    fn united_column(
        &mut self,
        family: FamilyId,
        values: &[&[u8]],
        qualifier: &[u8],
        wanted: TimestampRange,
    ) -> Result<(), EngineError> {
        let mut row_entries = RowEntries::new();
        for value in values {
            let added = row_entries.add_column(value, Some(qualifier), &mut self.scratch);
            added.map_err(|e| self.damaged(family, e))?;
        }
        row_entries.settle();
        match row_entries.find(qualifier) {
            Some(column) => self.winners(family, &row_entries, column, wanted),
            None => Ok(()),
        }
    }

    /// Adds the winner of each version of a column.
    fn winners(
        &mut self,
        family: FamilyId,
        row_entries: &RowEntries,
        column: usize,
        wanted: TimestampRange,
    ) -> Result<(), EngineError> {
        let column = &row_entries.columns()[column];
        let tick = |at: usize| row_entries.ticks()[column.ticks[at] as usize];
        let form = self.out.spec().form;
        self.chosen.clear();
        self.numbers.clear();
        for at in 0..column.ticks.len() {
            let here = tick(at);
            let next = (at + 1 < column.ticks.len()).then(|| tick(at + 1));
            if !wanted.contains(here.timestamp)
                || next.is_some_and(|next| next.timestamp == here.timestamp && next != here)
            {
                continue;
            }
            if next == Some(here) {
                let what = tied(&self.row, family, &column.qualifier, here.timestamp, here.commit_ts);
                return Err(self.engine.corruption(what));
            }
            let slot = column.values[at];
            if slot.dead_digest().is_some() {
                continue;
            }
            let number = slot.with_bytes(row_entries.arena(), |bytes| form.number(bytes));
            self.chosen.push(here.timestamp);
            self.numbers.push(number.unwrap_or(f64::NAN));
        }
        self.out
            .add_column(&self.row, family, &column.qualifier, &self.chosen, &self.numbers)
            .map_err(ops::rejected)
    }
}
