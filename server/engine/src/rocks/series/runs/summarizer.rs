//! Builds the summaries of pending runs from their sealed blocks, newest time block first.
//!
//! ```text
//! before   |------------------------- pending -------------------------|
//! after    |- summarized -|- plain: a wide row -|------- pending -------|     one step is one atomic write
//! ```
//! The same steps follow a seal, an import, a sweep and a split.

use super::cursor::for_each_sealed;
use super::run::{KIND_GAPS, KIND_RUN, Run, State, block_times};
use crate::api::EngineError;
use crate::read::plan::Plan;
use crate::rocks::series::store::{SeriesEditor, SeriesStore};
use crate::rocks::view::ReadMode;
use crate::series::aggregate::BlockAggregator;
use crate::series::count_points;
use crate::series::gaps::{self, GapWriter};
use crate::series::limits::POINTS_MAX;
use crate::series::parts::Parts;
use crate::series::pieces::columns_bound;
use crate::series::run_summary::{Cells, Level, Steps, SummaryBuilder};
use bytes::Bytes;
use std::sync::atomic::Ordering;
use tidemark_base::read::ReadFilter;
use tidemark_base::{FamilyId, TableSchema, TimestampRange};
use tidemark_runtime::Yielder;

/// One call reads about this much, so that the seals of other tablets wait for a few seconds at most.
const CALL_BYTES: u64 = 128 << 20;
/// What a run costs beyond its blocks.
const RUN_OVERHEAD_BYTES: u64 = 16 << 10;
/// A run ends at this size, because spills and imports wait for it.
const RUN_BYTES_MAX: usize = 8 << 20;
/// A run ends between two rows if one has more columns than this, and several times as many as the other.
const WIDE_COLUMNS: usize = 256;
const WIDE_RATIO: usize = 4;
/// A record is stored if the blocks are `run_rows` divided by this times as large: 32 times by default.
const SIZE_RATIO_DIVISOR: usize = 64;
/// Aggregates report this many outdated summaries between two calls. Later ones report the rest.
const OUTDATED_MAX: usize = 4_096;

/// The rows at the start of a pending run that become a run of their own.
struct Step<'a> {
    cells: Cells<'a>,
    summary: Option<SummaryBuilder>,
    gaps: GapWriter,
    rows: usize,
    bytes: usize,
    points: u64,
    /// The first and the last row.
    held: [Vec<u8>; 2],
    /// An upper bound on the number of columns in the first row.
    columns: usize,
    blocks: BlockAggregator,
    timestamps: [Vec<i64>; 2],
}

impl Step<'_> {
    fn ends_before(&self, parts: &Parts, rows_max: usize) -> bool {
        let columns = parts.iter().map(columns_bound).max().unwrap_or(0);
        let (narrow, wide) = (columns.min(self.columns), columns.max(self.columns));
        let is_unlike = wide > WIDE_COLUMNS && wide > WIDE_RATIO * narrow;
        self.rows > 0 && (self.rows >= rows_max || self.bytes >= RUN_BYTES_MAX || is_unlike)
    }

    fn add(&mut self, row: &[u8], parts: &Parts, run: &Run, block_micros: i64) {
        if self.rows == 0 {
            self.columns = parts.iter().map(columns_bound).max().unwrap_or(0);
            row.clone_into(&mut self.held[0]);
        }
        row.clone_into(&mut self.held[1]);
        self.rows += 1;
        self.bytes += parts.bytes();
        let points: u64 = parts.iter().map(|part| count_points(part).unwrap_or(0)).sum();
        self.points += points;
        let [timestamps, scratch] = &mut self.timestamps;
        if points <= POINTS_MAX as u64 && gaps::timestamps(parts, timestamps, scratch).is_ok() {
            (self.gaps).add_gaps(row, timestamps, block_times(run.start, block_micros));
        }
        // The run stays plain, and the read that takes its blocks reports what is wrong.
        if (self.summary.as_mut()).is_some_and(|summary| summary.add(parts, self.cells, &mut self.blocks).is_err()) {
            self.summary = None;
        }
    }
}

impl SeriesStore {
    pub(super) fn report_outdated(&self, run: &Run) {
        let outdated = &mut self.summaries.lock().outdated;
        if outdated.len() < OUTDATED_MAX {
            outdated.push(run.clone());
        }
    }

    pub(in crate::rocks::series) fn has_summary_work(&self) -> bool {
        let work = self.summaries.lock();
        !work.pending.is_empty() || !work.outdated.is_empty()
    }

    /// Does some of the work, unless an import or a sweep is running, which would undo it.
    pub(in crate::rocks::series) fn summarize_if_quiet(&self, is_sweeping: bool) -> Result<(), EngineError> {
        let imports = self.imports.load(Ordering::Relaxed);
        let seen = std::mem::replace(&mut self.summaries.lock().imports, imports);
        if seen != imports || is_sweeping {
            return Ok(());
        }
        self.summarize(CALL_BYTES)
    }

    /// Summarizes pending runs until it has read `bytes_max`.
    pub(in crate::rocks::series) fn summarize(&self, bytes_max: u64) -> Result<(), EngineError> {
        let _one = self.sealing.lock();
        let Some(schema) = self.db.schema.load_full() else {
            return Ok(());
        };
        if !self.has_summary_work() {
            return Ok(());
        }
        self.fit_files_to_partitions()?;
        self.edit().discard_outdated()?;
        let plan = Plan::new(&ReadFilter::default(), Some(&schema))?;
        let yielder = Yielder::for_background();
        // The time block of the last step, and the row from which it has not been searched.
        let mut position = (None, Bytes::new());
        let mut bytes = 0;
        while bytes < bytes_max {
            self.db.check_running()?;
            let editor = self.edit();
            let newest = self.summaries.lock().pending.last().copied();
            let Some(block) = newest else { break };
            let from = if position.0 == newest { position.1 } else { Bytes::new() };
            position = (newest, Bytes::new());
            if let Some(run) = editor.first_pending(block, &from)? {
                let (end, read) = editor.summarize_step(run, &schema, &plan)?;
                position.1 = end.unwrap_or_default();
                bytes += read + RUN_OVERHEAD_BYTES;
            } else if from.is_empty() {
                self.summaries.lock().pending.remove(&block);
            }
            editor.hand_over();
            yielder.yield_if_due();
        }
        Ok(())
    }
}

impl SeriesEditor<'_> {
    /// Finds the pending runs and queues them for the summarizer. The engine calls this when it opens.
    pub(in crate::rocks::series) fn find_pending_runs(&self) -> Result<(), EngineError> {
        let mut runs = self.reader().run_cursor();
        let mut next = runs.seek(FamilyId(0), i64::MIN, &[])?;
        while let Some(run) = next {
            if run.state == State::Pending {
                self.store.summaries.lock().pending.insert((run.family, run.start));
            }
            next = runs.next()?;
        }
        Ok(())
    }

    fn discard_outdated(&self) -> Result<(), EngineError> {
        let outdated = std::mem::take(&mut self.store.summaries.lock().outdated);
        let mut runs = self.reader().run_cursor();
        let mut batch = rocksdb::WriteBatch::default();
        for reported in outdated {
            let found = runs.seek(reported.family, reported.start, &reported.rows.start)?;
            if let Some(run) = found.filter(|run| (run.family, run.start) == (reported.family, reported.start)) {
                let state = State::Pending;
                self.put_unsummarized(&mut batch, &Run { state, ..run });
            }
        }
        self.db.write_edits(batch)
    }

    fn first_pending(&self, block: (FamilyId, i64), from: &[u8]) -> Result<Option<Run>, EngineError> {
        let mut runs = self.reader().run_cursor();
        let mut next = runs.seek(block.0, block.1, from)?;
        while let Some(run) = next.filter(|run| (run.family, run.start) == block) {
            if run.state == State::Pending {
                return Ok(Some(run));
            }
            next = runs.next()?;
        }
        Ok(None)
    }

    /// Summarizes the first rows of a pending run. Returns their end and the size of their blocks.
    fn summarize_step(
        &self,
        pending: Run,
        schema: &TableSchema,
        plan: &Plan,
    ) -> Result<(Option<Bytes>, u64), EngineError> {
        let mut batch = rocksdb::WriteBatch::default();
        let mut run = Run {
            state: State::Plain,
            ..pending.clone()
        };
        let mut bytes = 0;
        if let Some(family) = schema.family(run.family)
            && let Some(length) = family.layout.block_micros()
        {
            let times = TimestampRange::ALL;
            let mut step = Step {
                cells: Cells { family, plan, times },
                summary: Some(SummaryBuilder::new(schema, Steps::sealed(length))),
                gaps: GapWriter::default(),
                rows: 0,
                bytes: 0,
                points: 0,
                held: Default::default(),
                columns: 0,
                blocks: BlockAggregator::default(),
                timestamps: Default::default(),
            };
            let mut blocks = self.reader().block_keys(ReadMode::Bulk);
            for_each_sealed(self.db, &mut blocks, &pending, length, |row, parts| {
                if step.ends_before(parts, self.db.shared.settings.run_rows) {
                    run.rows.end = Some(Bytes::copy_from_slice(row));
                    return Ok(false);
                }
                step.add(row, parts, &pending, length);
                Ok(true)
            })?;
            bytes = step.bytes as u64;
            self.put_summaries(&mut batch, &mut run, step);
        }
        batch.put_cf(self.db.runs_cf(), run.key(KIND_RUN), run.encode());
        if let Some(end) = run
            .rows
            .end
            .as_ref()
            .filter(|end| Some(*end) != pending.rows.end.as_ref())
        {
            let mut rest = pending;
            rest.rows.start = end.clone();
            batch.put_cf(self.db.runs_cf(), rest.key(KIND_RUN), rest.encode());
        }
        let written = batch.size_in_bytes() as u64;
        self.db.write_edits(batch)?;
        self.db.unflushed_bytes.fetch_add(written, Ordering::Relaxed);
        Ok((run.rows.end, bytes))
    }

    /// Stores those summaries of a step that are small enough, and sets the state of its run.
    fn put_summaries(&self, batch: &mut rocksdb::WriteBatch, run: &mut Run, step: Step<'_>) {
        let ratio = self.db.shared.settings.run_rows / SIZE_RATIO_DIVISOR;
        let is_small = |record: &[u8]| record.len() * ratio <= step.bytes;
        let Some(groups) = step.summary.and_then(|summary| summary.finish(step.cells.family)) else {
            return;
        };
        for level in [Level::Coarse, Level::Fine] {
            let summary = groups.at_level(level, run.start).pack();
            if !is_small(&summary) {
                break;
            }
            batch.put_cf(self.db.runs_cf(), run.key(level as u8), summary);
            run.state = State::Summarized(level);
        }
        run.room = step.points;
        run.held = step.held.map(Bytes::from);
        if run.state != State::Plain && is_small(step.gaps.bytes()) {
            batch.put_cf(self.db.runs_cf(), run.key(KIND_GAPS), step.gaps.bytes());
        }
    }
}
