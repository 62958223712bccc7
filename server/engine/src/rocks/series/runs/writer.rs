//! [`RunWriter`]: keeps the runs true in the write that changes their blocks (INV-125).
//!
//! ```text
//! the first block of a time block    creates one pending run of all rows
//! a late part that only adds cells   is merged into the summaries
//! any other change                   deletes the summaries, and leaves the run pending
//! ```

use super::cursor::RunCursor;
use super::late::LateRecords;
use super::run::{KIND_GAPS, KIND_RUN, Run, SUMMARY_KINDS, State, block_key, block_times};
use crate::api::{EngineError, RowSet};
use crate::key;
use crate::range_entry::RangeTombstone;
use crate::read::plan::Plan;
use crate::rocks::keys::Keys;
use crate::rocks::series::blocks::Place;
use crate::rocks::series::store::SeriesEditor;
use crate::series::additions::Change;
use crate::series::aggregate::BlockAggregator;
use crate::series::gaps::GapWriter;
use crate::series::parts::Parts;
use crate::series::record_key::{RecordKey, family_of, row_family_len};
use crate::series::run_summary::{Level, SummaryBuilder};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::read::ReadFilter;
use tidemark_base::{FamilyId, RowRange, TableSchema, TimestampRange};
use tidemark_runtime::mutant;

/// A run that the batch has met.
struct Touched {
    run: Run,
    is_changed: bool,
    /// What the batch adds to its summaries and takes from its gaps.
    added: Option<Box<(SummaryBuilder, GapWriter)>>,
}

impl Touched {
    fn discard(&mut self) {
        self.is_changed |= self.run.state != State::Pending;
        self.run.state = State::Pending;
        self.added = None;
    }
}

/// Adds the changes of the runs to one batch, which its editor must write.
pub(in crate::rocks::series) struct RunWriter<'a> {
    editor: &'a SeriesEditor<'a>,
    /// Opened on first use.
    runs: Option<RunCursor<'a>>,
    /// The schema of the batch, and a plan that selects everything.
    schema: Option<(Arc<TableSchema>, Plan)>,
    touched: BTreeMap<(FamilyId, i64), Vec<Touched>>,
    row: Vec<u8>,
    late: LateRecords,
    added: Parts,
    blocks: BlockAggregator,
}

impl<'a> RunWriter<'a> {
    pub(in crate::rocks::series) fn new(editor: &'a SeriesEditor<'a>) -> RunWriter<'a> {
        RunWriter {
            editor,
            runs: None,
            schema: None,
            touched: BTreeMap::new(),
            row: Vec::new(),
            late: LateRecords::default(),
            added: Parts::default(),
            blocks: BlockAggregator::default(),
        }
    }

    /// Finds or creates the run of a row family's time block, and returns its index among the touched ones.
    fn touch(&mut self, row_family: &[u8], start: i64) -> Result<usize, EngineError> {
        let family = family_of(row_family);
        key::unescape(&row_family[..row_family.len() - size_of::<u32>()], &mut self.row);
        let touched = self.touched.entry((family, start)).or_default();
        if let Some(at) = touched.iter().rposition(|known| known.run.rows.contains(&self.row)) {
            return Ok(at);
        }
        let runs = self.runs.get_or_insert_with(|| self.editor.reader().run_cursor());
        let stored = runs.seek(family, start, &self.row)?;
        let stored = stored.filter(|run| (run.family, run.start) == (family, start));
        touched.push(Touched {
            is_changed: stored.is_none(),
            run: stored.unwrap_or(Run {
                family,
                start,
                rows: RowRange::all(),
                held: Default::default(),
                state: State::Pending,
                room: 0,
            }),
            added: None,
        });
        Ok(touched.len() - 1)
    }

    fn discard_at(&mut self, row_family: &[u8], start: i64) -> Result<(), EngineError> {
        let at = self.touch(row_family, start)?;
        self.touched.entry((family_of(row_family), start)).or_default()[at].discard();
        Ok(())
    }

    /// For a block that is added without being compared.
    pub(in crate::rocks::series) fn discard(&mut self, place: &Place<'_>) -> Result<(), EngineError> {
        self.discard_at(place.row_family, place.start)
    }

    /// For a change of the sealed parts of the time block with this record key.
    pub(in crate::rocks::series) fn discard_record(&mut self, record: &[u8]) -> Result<(), EngineError> {
        let parsed = row_family_len(record).and_then(|length| Ok((length, RecordKey::parse(record)?.start)));
        let (length, start) = parsed.map_err(|e| self.editor.db.corruption(format!("{e}: {record:02x?}")))?;
        self.discard_at(&record[..length], start)
    }

    /// For `parts` that are about to be sealed at `place`. `blocks` shows the blocks from before the batch.
    pub(in crate::rocks::series) fn add(
        &mut self,
        place: &Place<'_>,
        parts: &Parts,
        blocks: &mut Keys<'_>,
    ) -> Result<(), EngineError> {
        let at = self.touch(place.row_family, place.start)?;
        let id = family_of(place.row_family);
        let touched = &mut self.touched.entry((id, place.start)).or_default()[at];
        if !matches!(touched.run.state, State::Summarized(_)) {
            touched.discard();
            return Ok(());
        }
        if let (None, Some(schema)) = (&self.schema, self.editor.db.schema.load_full()) {
            let plan = Plan::new(&ReadFilter::default(), Some(&schema))?;
            self.schema = Some((schema, plan));
        }
        let settings = self.schema.as_ref().and_then(|(schema, plan)| {
            let family = schema.family(id)?;
            Some((schema, plan, family, family.layout.block_micros()?))
        });
        let (Some((schema, plan, family, length)), Some(runs)) = (settings, &mut self.runs) else {
            touched.discard();
            return Ok(());
        };
        self.added.clear();
        parts.iter().for_each(|part| self.added.push(part));
        let change = (self.late).reduce(
            (&touched.run, &self.row, length),
            (place, &mut self.added),
            (runs, blocks),
        )?;
        mutant!(StaleSummaryKept => if change == Change::Overwrites { return Ok(()) });
        let points = &self.late.timestamps;
        let room = touched.run.room.checked_sub(points.len() as u64);
        let (Change::Adds, Some(room), Some(from), Some(to)) = (change, room, points.first(), points.last()) else {
            touched.discard();
            return Ok(());
        };
        let new = || Box::new((SummaryBuilder::new(schema, length), GapWriter::default()));
        let (summary, gaps) = &mut **touched.added.get_or_insert_with(new);
        let times = TimestampRange { from: *from, to: *to };
        gaps.fill(&self.row, times, block_times(place.start, length));
        let [first, last] = &mut touched.run.held;
        if self.row[..] < first[..] {
            *first = self.row.clone().into();
        } else if self.row[..] > last[..] {
            *last = self.row.clone().into();
        }
        touched.run.room = room;
        touched.is_changed = true;
        // The read that takes the blocks instead reports what is wrong.
        if summary.add(&self.added, (family, plan), &mut self.blocks).is_err() {
            touched.discard();
        }
        Ok(())
    }

    /// Completes the batch.
    pub(in crate::rocks::series) fn finish(self, batch: &mut rocksdb::WriteBatch) {
        let schema = self.schema.map(|(schema, _)| schema);
        let touched = self.touched.into_values().flatten();
        for Touched { mut run, added, .. } in touched.filter(|touched| touched.is_changed) {
            let family = schema.as_ref().and_then(|schema| schema.family(run.family));
            let added = added.zip(family).and_then(|(added, family)| {
                let (summary, gaps) = *added;
                Some((summary.finish(family, run.start)?, gaps))
            });
            let (State::Summarized(finest), Some((summaries, gaps))) = (run.state, added) else {
                run.state = State::Pending;
                self.editor.put_unsummarized(batch, &run);
                continue;
            };
            let cf = self.editor.db.runs_cf();
            for (level, summary) in [Level::Coarse, Level::Fine].into_iter().zip(summaries) {
                if level <= finest && !summary.is_empty() {
                    batch.merge_cf(cf, run.key(level as u8), summary);
                }
            }
            batch.merge_cf(cf, run.key(KIND_GAPS), gaps.bytes());
            batch.put_cf(cf, run.key(KIND_RUN), run.encode());
        }
    }
}

impl SeriesEditor<'_> {
    /// Deletes a family's runs that start before `live`, with their blocks.
    pub(in crate::rocks::series) fn delete_runs(&self, batch: &mut rocksdb::WriteBatch, family: FamilyId, live: i64) {
        for kind in SUMMARY_KINDS.into_iter().chain([KIND_RUN]) {
            let [from, to] = [i64::MIN, live].map(|start| block_key(kind, family, start));
            batch.delete_range_cf(self.db.runs_cf(), from, to);
        }
    }

    /// Stores a run that is pending or plain, and deletes its summaries.
    pub(super) fn put_unsummarized(&self, batch: &mut rocksdb::WriteBatch, run: &Run) {
        batch.put_cf(self.db.runs_cf(), run.key(KIND_RUN), run.encode());
        for kind in SUMMARY_KINDS {
            batch.delete_cf(self.db.runs_cf(), run.key(kind));
        }
        if run.state == State::Pending {
            self.store.summaries.lock().pending.insert((run.family, run.start));
        }
    }

    /// Gives every run the state that `change` returns, if any.
    fn change_runs(
        &self,
        batch: &mut rocksdb::WriteBatch,
        change: impl Fn(&Run) -> Option<State>,
    ) -> Result<(), EngineError> {
        let mut runs = self.reader().run_cursor();
        let mut next = runs.seek(FamilyId(0), i64::MIN, &[])?;
        while let Some(run) = next {
            if let Some(state) = change(&run).filter(|state| *state != run.state) {
                self.put_unsummarized(batch, &Run { state, ..run });
            }
            next = runs.next()?;
        }
        Ok(())
    }

    /// Discards the summaries that include other rows than `kept`.
    pub(in crate::rocks) fn narrow_runs(
        &self,
        kept: &RowRange,
        batch: &mut rocksdb::WriteBatch,
    ) -> Result<(), EngineError> {
        self.change_runs(batch, |run| {
            if !run.rows.overlaps(kept) {
                return Some(State::Plain);
            }
            let is_summarized = matches!(run.state, State::Summarized(_));
            (is_summarized && !run.is_within(kept)).then_some(State::Pending)
        })
    }

    /// Replaces the runs that contain erased rows, or end at one, with pending runs whose bounds are other rows.
    pub(in crate::rocks) fn merge_runs_of(&self, rows: &RowSet) -> Result<(), EngineError> {
        let mut runs = self.reader().run_cursor();
        let mut batch = rocksdb::WriteBatch::default();
        let mut next = runs.seek(FamilyId(0), i64::MIN, &[])?;
        let mut merged_start = None;
        while let Some(mut run) = next {
            let ends_at_row = run.rows.end.as_ref().is_some_and(|end| rows.contains(end));
            if ends_at_row {
                // INV-125: the runs of a time block cover all rows, so the next one starts at this end.
                for kind in SUMMARY_KINDS.into_iter().chain([KIND_RUN]) {
                    batch.delete_cf(self.db.runs_cf(), run.key(kind));
                }
                merged_start.get_or_insert(run.rows.start);
            } else if rows.overlaps(&run.rows) {
                if let Some(start) = merged_start.take() {
                    run.rows.start = start;
                }
                run.held = Default::default();
                run.state = State::Pending;
                self.put_unsummarized(&mut batch, &run);
            }
            next = runs.next()?;
        }
        self.db.write_edits(batch)
    }

    /// Discards the summaries that may include cells which a tombstone covers.
    pub(in crate::rocks) fn discard_summaries(&self, tombstone: &RangeTombstone) -> Result<(), EngineError> {
        let mut batch = rocksdb::WriteBatch::default();
        self.change_runs(&mut batch, |run| {
            let is_covered = tombstone.family.is_none_or(|family| family == run.family)
                && run.start <= tombstone.timestamps.to
                && run.rows.overlaps(&tombstone.rows);
            (is_covered && run.state != State::Plain).then_some(State::Pending)
        })?;
        self.db.write_edits(batch)
    }
}
