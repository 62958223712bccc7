//! The two halves of a summary of the head, each of which is rewritten in one pass over the rows.

use super::covered::RowBlock;
use super::state::{HeadRun, OpenBlocks};
use crate::api::EngineError;
use crate::key;
use crate::read::plan::Plan;
use crate::rocks::db::Database;
use crate::rocks::series::head::Head;
use crate::series::aggregate::BlockAggregator;
use crate::series::head::{HeadCursor, MemoryHead};
use crate::series::journal::Writes;
use crate::series::newest_points::NewestPoints;
use crate::series::parts::Parts;
use crate::series::record_key::{family_of, record_start, row_family_len};
use crate::series::run_summary::{Cells, Groups, Steps, SummaryBuilder};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::codec::Malformed;
use tidemark_base::{FamilyId, TableSchema, TimestampRange};
use tidemark_runtime::Yielder;

/// The summaries of a node take at most this fraction of its budget for memtables, besides the one being replaced.
const BUDGET_DIVISOR: u64 = 4;
/// The newest points are appended in batches of this size.
const BATCH_BYTES: usize = 64 << 10;

/// Why an update has built no summary.
pub(super) enum Failure {
    /// The summaries of the node would exceed their share of its memory.
    TooLarge,
    Engine(EngineError),
}

impl From<EngineError> for Failure {
    fn from(error: EngineError) -> Failure {
        Failure::Engine(error)
    }
}

/// Merges the newest points of a summary with further parts, which come in the order of their rows.
pub(super) struct NewestWriter<'a> {
    db: &'a Database,
    old: Head<'a>,
    /// The memory that is freed once the update has ended.
    replaced_bytes: u64,
    /// The start of each family's oldest complete time block.
    first_complete: BTreeMap<FamilyId, i64>,
    head: Vec<Head<'a>>,
    /// The row family that `points` has; empty before the first.
    row_family: Vec<u8>,
    points: NewestPoints,
    writes: Writes,
    out: MemoryHead,
    yielder: Yielder,
}

impl<'a> NewestWriter<'a> {
    pub(super) fn new(db: &'a Database, old: &Arc<MemoryHead>, replaced_bytes: u64) -> Result<Self, EngineError> {
        let mut old = Head::Memory(HeadCursor::new(old.clone(), None, None, None, true));
        old.seek(&[])?;
        Ok(NewestWriter {
            db,
            old,
            replaced_bytes,
            first_complete: BTreeMap::new(),
            head: Vec::new(),
            row_family: Vec::new(),
            points: NewestPoints::default(),
            writes: Writes::default(),
            out: MemoryHead::new(db.shared.summary_bytes.clone()),
            yielder: Yielder::for_spill(),
        })
    }

    /// Leaves out the row families that have no cells in `head` or in a complete time block. A read finds their
    /// sealed blocks through the directory.
    pub(super) fn forget_silent_rows(&mut self, families: &BTreeMap<FamilyId, OpenBlocks>, head: Vec<Head<'a>>) {
        let first = families.iter().map(|(family, open)| (*family, *open.complete.start()));
        self.first_complete = first.collect();
        self.head = head;
    }

    pub(super) fn add(&mut self, block: RowBlock<'_>, parts: &Parts) -> Result<(), Failure> {
        if block.row_family != self.row_family {
            self.write_row_family()?;
            self.copy_old(Some(block.row_family))?;
            block.row_family.clone_into(&mut self.row_family);
            self.load_old()?;
        }
        let added = parts.iter().try_for_each(|part| self.points.add(block.start, part));
        Ok(added.map_err(|e| self.malformed(e))?)
    }

    pub(super) fn finish(mut self) -> Result<Arc<MemoryHead>, Failure> {
        self.write_row_family()?;
        self.copy_old(None)?;
        self.append()?;
        self.out.freeze();
        self.out.sort();
        Ok(Arc::new(self.out))
    }

    /// Copies the row families that have no further parts, up to `end`.
    fn copy_old(&mut self, end: Option<&[u8]>) -> Result<(), Failure> {
        while let Some(key) = self.old.key().filter(|key| end.is_none_or(|end| *key < end)) {
            let length = row_family_len(key).map_err(|e| self.malformed(e))?;
            key[..length].clone_into(&mut self.row_family);
            self.load_old()?;
            if self.is_silent()? {
                self.points.clear();
            }
            self.write_row_family()?;
        }
        Ok(())
    }

    /// Adds the old points of the current row family, and moves past them.
    fn load_old(&mut self) -> Result<(), EngineError> {
        while let Some(tail) = self.old.key().and_then(|key| key.strip_prefix(&self.row_family[..])) {
            let start = record_start(tail).map_err(|e| self.malformed(e))?;
            let mut added = Ok(());
            self.old
                .for_each_part(&mut |part| added = added.and(self.points.add(start, part)));
            added.map_err(|e| self.malformed(e))?;
            self.old.next()?;
        }
        Ok(())
    }

    fn is_silent(&mut self) -> Result<bool, EngineError> {
        let first_complete = self.first_complete.get(&family_of(&self.row_family));
        if self.points.newest_start() >= first_complete.copied() {
            return Ok(false);
        }
        for head in &mut self.head {
            head.seek(&self.row_family)?;
            if head.key().is_some_and(|key| key.starts_with(&self.row_family)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn write_row_family(&mut self) -> Result<(), Failure> {
        self.db.shared.yield_unless_short(&self.yielder);
        let written = self.points.finish(&self.row_family, &mut self.writes);
        written.map_err(|e| self.malformed(e))?;
        if self.writes.bytes().len() >= BATCH_BYTES {
            self.append()?;
        }
        Ok(())
    }

    fn append(&mut self) -> Result<(), Failure> {
        self.db.check_running()?;
        let writes = std::mem::take(&mut self.writes);
        self.out.append(writes.bytes(), |_| {}).map_err(|e| self.malformed(e))?;
        let shared = &self.db.shared;
        let bytes_max = shared.memtables_bytes_max() / BUDGET_DIVISOR + self.replaced_bytes;
        if shared.summary_bytes.load(Ordering::Relaxed) > bytes_max {
            return Err(Failure::TooLarge);
        }
        Ok(())
    }

    fn malformed(&self, error: Malformed) -> EngineError {
        let row_family = &self.row_family;
        self.db
            .corruption(format!("{error}: series records at {row_family:02x?}"))
    }
}

/// The cells that one run loses and gains.
struct RunChange {
    removed: SummaryBuilder,
    added: SummaryBuilder,
    first_row: Bytes,
    last_row: Vec<u8>,
    /// A read of the rows reports what is wrong with them.
    has_failed: bool,
}

/// Changes the runs of one time block. The rows come in ascending order.
pub(super) struct RunsWriter<'a> {
    schema: &'a TableSchema,
    cells: Cells<'a>,
    steps: Steps,
    runs: &'a mut [HeadRun],
    /// The run that `change` belongs to.
    at: usize,
    change: Option<RunChange>,
    blocks: BlockAggregator,
    row: Vec<u8>,
}

impl<'a> RunsWriter<'a> {
    /// `plan` selects everything. Returns `None` if the family has been dropped.
    pub(super) fn new(
        schema: &'a TableSchema,
        plan: &'a Plan,
        family: FamilyId,
        runs: &'a mut [HeadRun],
    ) -> Option<RunsWriter<'a>> {
        let family = schema.family(family)?;
        let times = TimestampRange::ALL;
        Some(RunsWriter {
            schema,
            cells: Cells { family, plan, times },
            steps: Steps::head(family.layout.block_micros()?),
            runs,
            at: 0,
            change: None,
            blocks: BlockAggregator::default(),
            row: Vec::new(),
        })
    }

    /// Takes out all covered parts of a row family.
    pub(super) fn remove(&mut self, row_family: &[u8], parts: &Parts) {
        self.enter(row_family);
        if let Some(change) = &mut self.change {
            change.has_failed |= change.removed.add(parts, self.cells, &mut self.blocks).is_err();
        }
    }

    /// Adds parts whose cells the run does not have.
    pub(super) fn add(&mut self, row_family: &[u8], parts: &Parts) {
        self.enter(row_family);
        if let Some(change) = &mut self.change {
            change.has_failed |= change.added.add(parts, self.cells, &mut self.blocks).is_err();
        }
    }

    fn enter(&mut self, row_family: &[u8]) {
        key::unescape(&row_family[..row_family.len() - size_of::<FamilyId>()], &mut self.row);
        while !self.runs[self.at].rows.contains(&self.row) {
            self.apply_change();
            self.at += 1;
        }
        let change = self.change.get_or_insert_with(|| RunChange {
            removed: SummaryBuilder::new(self.schema, self.steps),
            added: SummaryBuilder::new(self.schema, self.steps),
            first_row: Bytes::copy_from_slice(&self.row),
            last_row: Vec::new(),
            has_failed: false,
        });
        change.last_row.clone_from(&self.row);
    }

    fn apply_change(&mut self) {
        let Some(change) = self.change.take() else { return };
        let run = &mut self.runs[self.at];
        let last_row = Bytes::from(change.last_row);
        run.held = Some(match run.held.take() {
            Some([first, last]) => [first.min(change.first_row), last.max(last_row)],
            None => [change.first_row, last_row],
        });
        let family = self.cells.family;
        let old = run.summary.take().filter(|_| !change.has_failed);
        let new = old.and_then(|old| {
            let groups = Groups::unpack([&old[..]]).ok()?;
            groups.replace(change.removed.finish(family)?, change.added.finish(family)?)
        });
        run.last_step = new.as_ref().map_or(i64::MAX, Groups::last_bucket);
        run.summary = new.map(Groups::pack);
    }

    pub(super) fn finish(mut self) {
        self.apply_change();
    }
}
