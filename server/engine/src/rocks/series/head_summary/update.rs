//! Builds the next summary of the head from the present one.
//!
//! ```text
//! add the recent writes   each goes into the newest points and, unless it changes nothing, into its run
//! open a time block       when it has become current: all of its cells go into the newest points and into new runs
//! ```
//! An update reads a snapshot and holds no editor. It excludes spills, which would take recent writes out of memory.

use super::covered::{Covered, RowBlock};
use super::passes::{Failure, NewestWriter, RunsWriter};
use super::state::{HeadRun, HeadSummary, OpenBlocks, Position};
use crate::api::EngineError;
use crate::read::plan::Plan;
use crate::rocks::series::head::{Head, first_key, take_record};
use crate::rocks::series::row_families::RocksRowFamilies;
use crate::rocks::series::store::{SeriesEditor, SeriesReader, SeriesStore};
use crate::rocks::view::{ReadMode, ReadView};
use crate::series::additions::Change;
use crate::series::cursor::{RowFamilyCursor, Tier};
use crate::series::head::MemoryHead;
use crate::series::parts::Parts;
use crate::series::record_key::{RecordKey, family_of, row_family_len, time_block, time_block_end};
use crate::series::slicing::HeadSample;
use crate::series::summary_policy::SummaryTask;
use bytes::Bytes;
use parking_lot::MutexGuard;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::read::ReadFilter;
use tidemark_base::{FamilyId, RowRange, TableSchema, TimestampRange};
use tidemark_runtime::mutant;

/// The previous time block keeps its runs for this fraction of the current one. By then a seal has summarized it.
const PREVIOUS_RUNS_DIVISOR: i64 = 4;
/// Reading a whole time block counts as this fraction of its size in the cost of an update.
const OPENING_COST_DIVISOR: u64 = 4;
/// After a summary has turned out too large, the next attempt waits for this many times the head's present memory.
const TOO_LARGE_PAUSE_FACTOR: u64 = 16;

impl SeriesStore {
    /// Implements [`crate::Maintenance::needs_head_summary`].
    pub(in crate::rocks) fn is_head_summary_due(&self, now: Duration) -> bool {
        self.summary_policy.lock().due(now).is_some()
    }

    /// Implements [`crate::Maintenance::summarize_head`].
    pub(in crate::rocks) fn summarize_head_if_due(&self, now: Duration) -> Result<(), EngineError> {
        let task = self.summary_policy.lock().due(now);
        match task {
            None => Ok(()),
            Some(SummaryTask::Drop) => {
                self.edit().discard_head_summary();
                self.summary_policy.lock().reset();
                Ok(())
            }
            Some(SummaryTask::Update) => {
                let no_spills = self.exclude_spills();
                // With a row per reading, the newest points would be a second copy of the head.
                let is_known = self.summary_policy.lock().has_succeeded();
                if !is_known && !self.do_rows_repeat() {
                    self.summary_policy.lock().on_failed(self.head_memory().all_bytes / 4);
                    return Ok(());
                }
                let current = self.summary_policy.lock().begin_update();
                self.update_head_summary(&no_spills, &current)
            }
        }
    }

    fn do_rows_repeat(&self) -> bool {
        let heads = self.version().heads.clone();
        heads.iter().any(|head| HeadSample::of(&head.memory).do_rows_repeat())
    }

    /// INV-159: makes the summary cover the frozen heads, before a spill or a seal copies their writes.
    pub(in crate::rocks::series) fn cover_frozen_heads(
        &self,
        no_spills: &MutexGuard<'_, ()>,
    ) -> Result<(), EngineError> {
        if self.version().are_frozen_heads_covered() {
            return Ok(());
        }
        let current = self.summary_policy.lock().begin_update();
        self.update_head_summary(no_spills, &current)
    }

    /// Adds the recent writes, or builds the first summary. `current` has a timestamp in each time block to open.
    pub(in crate::rocks) fn update_head_summary(
        &self,
        _no_spills: &MutexGuard<'_, ()>,
        current: &BTreeMap<FamilyId, i64>,
    ) -> Result<(), EngineError> {
        let Some(schema) = self.db.schema.load_full() else {
            return Ok(());
        };
        let plan = Plan::new(&ReadFilter::default(), Some(&schema))?;
        let editor = self.edit();
        let discards = editor.version().summary_discards;
        let update = editor.reader().begin_update(&schema, &plan, current);
        drop(editor);
        let built = update.run();
        let mut editor = self.edit();
        // An edit has changed cells of the snapshot meanwhile.
        if editor.version().summary_discards != discards {
            return Ok(());
        }
        match built {
            Ok(Built { summary, cost_bytes }) => {
                editor.publish(|next| next.summary = Some(Arc::new(summary)));
                self.summary_policy.lock().on_updated(cost_bytes);
            }
            Err(failure) => {
                editor.discard_head_summary();
                let pause_bytes = self.head_memory().all_bytes * TOO_LARGE_PAUSE_FACTOR;
                self.summary_policy.lock().on_failed(pause_bytes);
                self.db.check_running()?;
                let dir = self.db.dir.display();
                match failure {
                    Failure::TooLarge => tracing::warn!(
                        %dir,
                        "the newest readings of all devices do not fit in memory, so the latest values and the charts \
                         of the open time block are read from disk; raise node.memory"
                    ),
                    // The read that takes the cells instead reports what is wrong with them.
                    Failure::Engine(error) => tracing::warn!(%dir, %error, "cannot summarize the recent writes"),
                }
            }
        }
        Ok(())
    }
}

impl SeriesReader<'_, '_> {
    /// True if the summary of the head counts or copies a cell of one of these records.
    ///
    /// A sweep of old time blocks can last for hours, and must leave the summary in use meanwhile.
    pub(in crate::rocks::series) fn is_in_head_summary<'k>(
        &self,
        records: impl Iterator<Item = &'k [u8]>,
    ) -> Result<bool, EngineError> {
        let Some(summary) = &self.version.summary else {
            return Ok(false);
        };
        let mut newest = self.memory_cursor(&summary.newest, &ReadView::all(ReadMode::Bulk));
        for record in records {
            let key = RecordKey::parse(record).map_err(|e| self.db.corruption(format!("{e}: {record:02x?}")))?;
            let open = summary.families.get(&key.family);
            newest.seek(record)?;
            if newest.key() == Some(record) || open.is_some_and(|open| open.complete.contains(&key.start)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl SeriesEditor<'_> {
    /// Precedes a write that removes cells of the summary, or that adds cells without a commit to the head.
    pub(in crate::rocks) fn discard_head_summary(&mut self) {
        self.publish(|next| {
            next.summary = mutant!(HeadSummaryKept => next.summary.take(), else None);
            next.summary_discards += 1;
        });
        self.store.summary_policy.lock().on_discarded();
    }
}

/// A new summary, and the bytes by which the policy measures its cost.
struct Built {
    summary: HeadSummary,
    cost_bytes: u64,
}

/// A time block that has become current, and a cursor over all of its cells.
struct Opening<'a> {
    family: FamilyId,
    start: i64,
    cells: RocksRowFamilies<'a>,
}

/// One update, with the cursors of its snapshot.
struct Update<'a> {
    store: &'a SeriesStore,
    schema: &'a TableSchema,
    plan: &'a Plan,
    old: Arc<HeadSummary>,
    position: Position,
    families: BTreeMap<FamilyId, OpenBlocks>,
    /// The writes that `old` does not cover.
    recent: Vec<Head<'a>>,
    covered: Covered<'a>,
    /// Further cursors over the whole head, which show whether a row has left it.
    head: Vec<Head<'a>>,
    openings: Vec<Opening<'a>>,
}

impl<'a> SeriesReader<'a, '_> {
    fn begin_update(&self, schema: &'a TableSchema, plan: &'a Plan, current: &BTreeMap<FamilyId, i64>) -> Update<'a> {
        let view = ReadView::all(ReadMode::Bulk);
        let position = self.version.end();
        let whole_head = |times| {
            let mut heads = self.slice_cursors(&view, times);
            heads.extend(self.memory_cursors(&view, Position::default()..position));
            heads
        };
        let recent = match &self.version.summary {
            Some(old) => self.memory_cursors(&view, old.position..position),
            None => whole_head(TimestampRange::ALL),
        };
        let old = self.version.summary.clone().unwrap_or_else(|| {
            let total = &self.db.shared.summary_bytes;
            let newest = Arc::new(MemoryHead::new(total.clone()));
            Arc::new(HeadSummary::new(
                Position::default(),
                newest,
                BTreeMap::new(),
                total.clone(),
            ))
        });
        let mut families = old.families.clone();
        let mut openings = Vec::new();
        for (&family, &timestamp) in current {
            let Some(length) = schema.family(family).and_then(|known| known.layout.block_micros()) else {
                continue;
            };
            let start = time_block(timestamp, length);
            let open = follow(families.remove(&family), timestamp, length);
            let runs = open.runs.get(&start).map(Vec::len);
            // The runs were cut for fewer rows, as when a load goes through the devices one by one.
            let has_outgrown = |runs| old.newest.rows() > 2 * runs * self.db.shared.settings.run_rows;
            if start == *open.complete.end() && runs.is_none_or(has_outgrown) {
                let times = TimestampRange {
                    from: start,
                    to: time_block_end(start, length),
                };
                let cells = self.row_families_over(&view, times, whole_head(times));
                openings.push(Opening { family, start, cells });
            }
            families.insert(family, open);
        }
        Update {
            store: self.store,
            schema,
            plan,
            position,
            families,
            recent,
            covered: self.covered(&old, &view),
            head: whole_head(TimestampRange::ALL),
            openings,
            old,
        }
    }
}

/// The open time blocks of a family whose writes are now at `timestamp`. A new current one has no runs yet.
fn follow(old: Option<OpenBlocks>, timestamp: i64, block_micros: i64) -> OpenBlocks {
    let start = time_block(timestamp, block_micros);
    let mut open = match old {
        Some(open) if open.complete.contains(&start) => open,
        Some(open) if open.complete.end().checked_add(block_micros) == Some(start) => OpenBlocks {
            complete: *open.complete.end()..=start,
            runs: open.runs,
        },
        _ => OpenBlocks {
            complete: start..=start,
            runs: BTreeMap::new(),
        },
    };
    let first = if timestamp - start < block_micros / PREVIOUS_RUNS_DIVISOR {
        *open.complete.start()
    } else {
        start
    };
    open.runs.retain(|with_runs, _| *with_runs >= first);
    open
}

impl Update<'_> {
    fn run(mut self) -> Result<Built, Failure> {
        let openings = std::mem::take(&mut self.openings);
        for opening in &openings {
            self.open_blocks(opening.family).runs.remove(&opening.start);
        }
        let mut newest = self.add_recent()?;
        let mut opened_bytes = 0;
        for opening in openings {
            newest = self.open(opening, &newest, &mut opened_bytes)?;
        }
        let total_bytes = self.store.db.shared.summary_bytes.clone();
        let summary = HeadSummary::new(self.position, newest, self.families, total_bytes);
        let cost_bytes = summary.newest.bytes().max(opened_bytes / OPENING_COST_DIVISOR);
        Ok(Built { summary, cost_bytes })
    }

    fn open_blocks(&mut self, family: FamilyId) -> &mut OpenBlocks {
        let open = self.families.get_mut(&family);
        open.expect("an opening is created together with its family's entry")
    }

    /// Adds the recent writes to the runs, and returns the newest points.
    fn add_recent(&mut self) -> Result<Arc<MemoryHead>, Failure> {
        let db = &self.store.db;
        let mut newest = NewestWriter::new(db, &self.old.newest, self.old.bytes())?;
        newest.forget_silent_rows(&self.families, std::mem::take(&mut self.head));
        let mut writers = BTreeMap::new();
        for (&family, open) in &mut self.families {
            for (&start, runs) in &mut open.runs {
                let writer = RunsWriter::new(self.schema, self.plan, family, runs);
                writers.extend(writer.map(|writer| ((family, start), writer)));
            }
        }
        let mut key = Vec::new();
        let mut parts = Parts::default();
        let mut stored = Parts::default();
        self.recent.iter_mut().try_for_each(|head| head.seek(&[]))?;
        while first_key(&self.recent, &mut key) {
            take_record(&mut self.recent, &key, Some(&mut parts))?;
            let parsed = row_family_len(&key).and_then(|length| Ok((length, RecordKey::parse(&key)?)));
            let (length, record) = parsed.map_err(|e| db.corruption(format!("{e}: {key:02x?}")))?;
            let block = RowBlock {
                row_family: &key[..length],
                start: record.start,
            };
            newest.add(block, &parts)?;
            let Some(runs) = writers.get_mut(&(record.family, record.start)) else {
                continue;
            };
            // Parts that overwrite a cell stay whole, and the row is then counted anew.
            if self.covered.reduce(block, &mut parts)? == Change::Overwrites {
                self.covered.read(block, TimestampRange::ALL, &mut stored)?;
                runs.remove(block.row_family, &stored);
                stored.iter().for_each(|part| parts.push(part));
            }
            runs.add(block.row_family, &parts);
        }
        writers.into_values().for_each(RunsWriter::finish);
        newest.finish()
    }

    /// Builds the runs of a time block. Returns the newest points, which now also stand for its sealed cells.
    fn open(
        &mut self,
        mut opening: Opening<'_>,
        known: &Arc<MemoryHead>,
        read_bytes: &mut u64,
    ) -> Result<Arc<MemoryHead>, Failure> {
        let db = &self.store.db;
        let Opening { family, start, .. } = opening;
        let mut runs = empty_runs(known.divide_rows(db.shared.settings.run_rows));
        let writer = RunsWriter::new(self.schema, self.plan, family, &mut runs);
        let mut writer = writer.expect("an opening is created for a series family of the same schema");
        let mut newest = NewestWriter::new(db, known, self.old.bytes() + known.bytes())?;
        let mut row_family = Vec::new();
        let mut parts = Parts::default();
        opening.cells.seek(&[])?;
        while let Some(found) = opening.cells.row_family() {
            found.clone_into(&mut row_family);
            parts.clear();
            if family_of(&row_family) == family {
                let mut push = |part: &[u8]| parts.push(part);
                opening.cells.time_block(start..=start, Tier::All, &mut push)?;
            }
            if parts.len() > 0 {
                let row_family = &row_family[..];
                newest.add(RowBlock { row_family, start }, &parts)?;
                writer.add(row_family, &parts);
                *read_bytes += parts.bytes() as u64;
            }
            opening.cells.next_row_family()?;
        }
        writer.finish();
        let newest = newest.finish()?;
        self.open_blocks(family).runs.insert(start, runs);
        Ok(newest)
    }
}

/// Runs that cover all rows, and end at these rows.
fn empty_runs(ends: Vec<Bytes>) -> Vec<HeadRun> {
    let mut runs = Vec::new();
    let mut start = Bytes::new();
    for end in ends.into_iter().map(Some).chain([None]) {
        let next_start = end.clone().unwrap_or_default();
        runs.push(HeadRun {
            rows: RowRange { start, end },
            held: None,
            last_step: i64::MIN,
            summary: Some(Bytes::new()),
        });
        start = next_start;
    }
    runs
}
