//! [`RunWriter`]: keeps the runs true in the write that changes their blocks (INV-125).
//!
//! ```text
//! the first block of a time block    creates one pending run of all rows
//! a late part that only adds cells   is merged into the summaries
//! a sweep's edit of a row            is subtracted from them
//! any other change                   deletes the summaries, and leaves the run pending
//! ```

use super::cursor::RunCursor;
use super::late::{LateRecords, SummarizedBlock};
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
use crate::series::run_summary::{Cells, Groups, Level, Steps, SummaryBuilder};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::read::ReadFilter;
use tidemark_base::{FamilyId, RowRange, TableSchema, TimestampRange};
use tidemark_runtime::mutant;

/// A run that the batch has met.
struct Touched {
    run: Run,
    is_changed: bool,
    edit: Option<Box<SummaryEdit>>,
}

/// What a batch changes in the summaries and the gaps of a run.
struct SummaryEdit {
    added: SummaryBuilder,
    removed: SummaryBuilder,
    filled: GapWriter,
}

impl SummaryEdit {
    fn new(schema: &TableSchema, block_micros: i64) -> Box<SummaryEdit> {
        Box::new(SummaryEdit {
            added: SummaryBuilder::new(schema, Steps::sealed(block_micros)),
            removed: SummaryBuilder::new(schema, Steps::sealed(block_micros)),
            filled: GapWriter::default(),
        })
    }
}

/// The schema of a batch, and a plan that selects everything.
struct Everything {
    schema: Arc<TableSchema>,
    plan: Plan,
}

impl Everything {
    /// The cells of a series family, and the length of its time blocks.
    fn of(&self, family: FamilyId) -> Option<(Cells<'_>, i64)> {
        let family = self.schema.family(family)?;
        let cells = Cells {
            family,
            plan: &self.plan,
            times: TimestampRange::ALL,
        };
        Some((cells, family.layout.block_micros()?))
    }
}

impl Touched {
    fn discard(&mut self) {
        self.is_changed |= self.run.state != State::Pending;
        self.run.state = State::Pending;
        self.edit = None;
    }
}

/// Adds the changes of the runs to one batch, which its editor must write.
pub(in crate::rocks::series) struct RunWriter<'a> {
    editor: &'a SeriesEditor<'a>,
    /// Opened on first use.
    runs: Option<RunCursor<'a>>,
    /// Loaded when the batch first meets a summary.
    everything: Option<Everything>,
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
            everything: None,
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
        if stored
            .as_ref()
            .is_some_and(|run| matches!(run.state, State::Summarized(_)))
            && self.everything.is_none()
            && let Some(schema) = self.editor.db.schema.load_full()
        {
            let plan = Plan::new(&ReadFilter::default(), Some(&schema))?;
            self.everything = Some(Everything { schema, plan });
        }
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
            edit: None,
        });
        Ok(touched.len() - 1)
    }

    /// Discards the summary of the run at `place`, because a block is added there without being compared.
    pub(in crate::rocks::series) fn discard(&mut self, place: &Place<'_>) -> Result<(), EngineError> {
        let at = self.touch(place.row_family, place.start)?;
        let block = (family_of(place.row_family), place.start);
        self.touched.entry(block).or_default()[at].discard();
        Ok(())
    }

    /// Updates the run's summary for a sweep that replaces all sealed parts of the time block with this record key.
    pub(in crate::rocks::series) fn replace(
        &mut self,
        record: &[u8],
        old: &Parts,
        new: &Parts,
    ) -> Result<(), EngineError> {
        let parsed = row_family_len(record).and_then(|length| Ok((length, RecordKey::parse(record)?)));
        let (length, key) = parsed.map_err(|e| self.editor.db.corruption(format!("{e}: {record:02x?}")))?;
        let at = self.touch(&record[..length], key.start)?;
        let touched = &mut self.touched.entry((key.family, key.start)).or_default()[at];
        let (State::Summarized(_), Some(everything)) = (touched.run.state, &self.everything) else {
            touched.discard();
            return Ok(());
        };
        let Some((cells, block_micros)) = everything.of(key.family) else {
            touched.discard();
            return Ok(());
        };
        touched.is_changed = true;
        let new_edit = || SummaryEdit::new(&everything.schema, block_micros);
        let edit = touched.edit.get_or_insert_with(new_edit);
        let removed = edit.removed.add(old, cells, &mut self.blocks);
        // The read that takes the blocks instead reports what is wrong.
        if removed.is_err() || edit.added.add(new, cells, &mut self.blocks).is_err() {
            touched.discard();
        }
        Ok(())
    }

    /// Updates the run's summary for `parts` that are about to be sealed at `place`. `blocks` shows the blocks from
    /// before the batch.
    pub(in crate::rocks::series) fn add(
        &mut self,
        place: &Place<'_>,
        parts: &Parts,
        blocks: &mut Keys<'_>,
    ) -> Result<(), EngineError> {
        let at = self.touch(place.row_family, place.start)?;
        let id = family_of(place.row_family);
        let touched = &mut self.touched.entry((id, place.start)).or_default()[at];
        let (State::Summarized(_), Some(everything)) = (touched.run.state, &self.everything) else {
            touched.discard();
            return Ok(());
        };
        let (Some((cells, length)), Some(runs)) = (everything.of(id), &mut self.runs) else {
            touched.discard();
            return Ok(());
        };
        self.added.clear();
        parts.iter().for_each(|part| self.added.push(part));
        let target = SummarizedBlock {
            run: &touched.run,
            row: &self.row,
            place,
            block_micros: length,
        };
        let change = self.late.reduce(&target, &mut self.added, runs, blocks)?;
        mutant!(StaleSummaryKept => if change == Change::Overwrites { return Ok(()) });
        let points = &self.late.timestamps;
        let room = touched.run.room.checked_sub(points.len() as u64);
        let (Change::Adds, Some(room), Some(from), Some(to)) = (change, room, points.first(), points.last()) else {
            touched.discard();
            return Ok(());
        };
        let new_edit = || SummaryEdit::new(&everything.schema, length);
        let edit = touched.edit.get_or_insert_with(new_edit);
        let times = TimestampRange { from: *from, to: *to };
        edit.filled.fill(&self.row, times, block_times(place.start, length));
        let [first, last] = &mut touched.run.held;
        if self.row[..] < first[..] {
            *first = self.row.clone().into();
        } else if self.row[..] > last[..] {
            *last = self.row.clone().into();
        }
        touched.run.room = room;
        touched.is_changed = true;
        // The read that takes the blocks instead reports what is wrong.
        if edit.added.add(&self.added, cells, &mut self.blocks).is_err() {
            touched.discard();
        }
        Ok(())
    }

    /// Completes the batch.
    pub(in crate::rocks::series) fn finish(mut self, batch: &mut rocksdb::WriteBatch) -> Result<(), EngineError> {
        let touched = std::mem::take(&mut self.touched).into_values().flatten();
        for Touched { mut run, edit, .. } in touched.filter(|touched| touched.is_changed) {
            let is_kept = match edit {
                Some(edit) => self.put_edit(batch, &run, *edit)?,
                None => false,
            };
            if is_kept {
                batch.put_cf(self.editor.db.runs_cf(), run.key(KIND_RUN), run.encode());
            } else {
                run.state = State::Pending;
                self.editor.put_unsummarized(batch, &run);
            }
        }
        Ok(())
    }

    /// Returns false if the summaries must be built again, after which the batch must delete them.
    fn put_edit(&mut self, batch: &mut rocksdb::WriteBatch, run: &Run, edit: SummaryEdit) -> Result<bool, EngineError> {
        let cells = self
            .everything
            .as_ref()
            .and_then(|everything| everything.of(run.family));
        let (State::Summarized(finest), Some((cells, _)), Some(runs)) = (run.state, cells, &mut self.runs) else {
            return Ok(false);
        };
        let (Some(added), Some(removed)) = (edit.added.finish(cells.family), edit.removed.finish(cells.family)) else {
            return Ok(false);
        };
        let cf = self.editor.db.runs_cf();
        for level in [Level::Coarse, Level::Fine]
            .into_iter()
            .filter(|level| *level <= finest)
        {
            let added = added.at_level(level, run.start);
            // Additions need not read the summary.
            if removed.is_empty() {
                if !added.is_empty() {
                    batch.merge_cf(cf, run.key(level as u8), added.pack());
                }
                continue;
            }
            let stored = Groups::unpack(runs.get(run, level as u8)?).ok();
            let removed = removed.at_level(level, run.start);
            let Some(groups) = stored.and_then(|stored| stored.replace(removed, added)) else {
                return Ok(false);
            };
            batch.put_cf(cf, run.key(level as u8), groups.pack());
        }
        if !edit.filled.bytes().is_empty() {
            batch.merge_cf(cf, run.key(KIND_GAPS), edit.filled.bytes());
        }
        Ok(true)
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
