//! Undoes deletes, a page at a time: writes the cells again that only those deletes hide (R26, ADR 76).
//!
//! ```text
//! commit   entry                      undo of 20..30
//! 10       put a=1, b=1, c=1
//! 20       delete the row
//! 40       put b=2 at b's timestamp   b stays 2: it is the winner of its coordinate, and no delete covers it
//! 50       delete c                   c stays deleted: this delete is not in the interval
//! 60                                  put a=1
//! ```
//! A cell that has been written again is no longer hidden, so an undo can be repeated.
//!
//! To undo puts too, it compares two reads: of all entries, and of those outside the interval. It puts what only the
//! second has or has differently, and deletes what only the first has. Afterwards they are equal, so that too can be
//! repeated.

use super::Tablet;
use crate::error;
use crate::propose::proposal::Proposal;
use crate::read::spawn_scan;
use bytes::Bytes;
use std::cmp::{Ordering, Reverse};
use std::sync::Arc;
use tidemark_base::normalize::normalize;
use tidemark_base::resume::CellPosition;
use tidemark_base::{
    BatchBuilder, CellRef, Error, PackedBatch, ReadFilter, ReadSpec, Result, RowRange, Scope, TableSchema,
    TimestampRange, WriteKind,
};
use tidemark_engine::{Access, CancelCheck, CellCursor, EngineError, Undone, find_writes};
use tokio::sync::oneshot;

/// A page ends after this many cells, whether or not they are restored. Other writes wait while it is read.
const PAGE_CELLS: usize = 16 << 10;
/// A page also ends once the keys and values of its cells reach this size.
const PAGE_BYTES: usize = 1 << 20;

/// What [`Tablet::undo`] looks at.
#[derive(Clone, Debug)]
pub struct UndoRequest {
    /// The commits.
    pub undone: Undone,
    /// The columns and timestamps. It has no other condition.
    pub filter: ReadFilter,
    /// The rows, which must start in the tablet.
    pub rows: RowRange,
    /// The cell of the first row after which to continue.
    pub after: Option<CellPosition>,
    /// Write nothing.
    pub dry_run: bool,
    /// The latest ownership epoch that the client has seen, or 0 (R20).
    pub epoch: u32,
}

/// The result of [`Tablet::undo`].
#[derive(Clone, Debug, Default)]
pub struct UndoPage {
    /// The rows with changed cells, ascending.
    pub rows: Vec<Bytes>,
    /// The number of those cells.
    pub cells: u64,
    /// The span of their timestamps.
    pub timestamps: Option<TimestampRange>,
    /// The first row of the next page, and its [`UndoRequest::after`]. `None` at the end of the requested rows.
    pub next: Option<(Bytes, Option<CellPosition>)>,
}

impl Tablet {
    /// Restores one page. Call it on the leader, after a read index. Cancellation and `guard` work as in
    /// [`Tablet::digest`]. Fails like [`Tablet::check_history`] and [`Tablet::write_with`].
    pub async fn undo(&self, request: UndoRequest, guard: impl Send + 'static) -> Result<UndoPage> {
        if !request.dry_run {
            self.validator(WriteKind::Plain, request.epoch)?;
        }
        let (tablet, first) = (self.clone(), request.clone());
        let memory = Arc::new(self.reserve_decoding().await);
        let held = (guard, memory.clone());
        let (page, batch) = spawn_scan(held, move |should_continue| tablet.read_undo(&first, should_continue)).await?;
        let Some(bytes) = batch.filter(|_| !request.dry_run).map(|batch| batch.bytes().len()) else {
            return Ok(page);
        };
        // The proposer refuses while a commit timestamp is unaccounted for, and an idle tablet would not change that.
        if self.quiet_feed_end().is_none() {
            self.request_closed_timestamp();
        }
        // INV-117: the page is read again, now from the caches, or it could replace a correction that is in flight.
        let (tablet, caller) = (self.clone(), Arc::new(()));
        let ((report, reported), awaited) = (oneshot::channel(), Arc::downgrade(&caller));
        let derive = Box::new(move || {
            let _memory = memory;
            let (page, batch) = tablet.read_undo(&request, &|| awaited.strong_count() > 0)?;
            let _ = report.send(page);
            batch.map(|batch| normalize(&batch, tablet.now_micros())).transpose()
        });
        let (responder, outcome) = oneshot::channel();
        self.enqueue(bytes, Proposal::Derived(derive, responder))?;
        if let Some((_, error)) = self.wait(outcome).await?.outcome.failures.into_iter().next() {
            return Err(error);
        }
        reported
            .await
            .map_err(|_| Error::internal("an undo was applied without being read"))
    }

    /// A page and its cells. Blocks.
    fn read_undo(
        &self,
        request: &UndoRequest,
        should_continue: CancelCheck<'_>,
    ) -> Result<(UndoPage, Option<PackedBatch>)> {
        self.check_loaded(&ReadFilter::default())?;
        let failed = |error| error::engine(self.descriptor(), error);
        let engine = self.engine().map_err(failed)?;
        let schema = self.schema().ok_or_else(error::schema_pending)?;
        let (rows, start) = (request.rows.intersect(&self.descriptor().range), &request.rows.start);
        let (undone, times) = (request.undone, request.filter.timestamps);
        let mut found = engine.find_deletes(&rows, undone).map_err(failed)?;
        if undone.writes {
            find_writes(&*engine, &mut found, undone, times, &schema, should_continue).map_err(failed)?;
        }
        let end = found.searched.end.filter(|end| request.rows.contains(end));
        let mut changes = Changes::default();
        changes.page.next = end.map(|row| (row, None));
        let check_history = || self.check_history(Some(undone.from.previous()));
        let timestamps = found.timestamps.map(|hull| TimestampRange {
            from: hull.from.max(times.from),
            to: hull.to.min(times.to),
        });
        let Some(timestamps) = timestamps.filter(|it| it.from <= it.to && !found.ranges.is_empty()) else {
            return check_history().map(|()| (changes.page, None));
        };
        let mut spec = ReadSpec {
            ranges: found.ranges,
            filter: request.filter.clone(),
            ..ReadSpec::default()
        };
        if spec.ranges.iter().any(|range| range.contains(start)) {
            spec.resume_after = request.after.clone().map(|cell| (start.clone(), cell));
        }
        spec.filter.timestamps = timestamps;
        spec.normalize()?;
        let now_micros = self.now_micros();
        let open = |access| engine.read_with(&spec, now_micros, access).map_err(failed);
        let mut wanted = open(Access::Undo(undone, should_continue))?;
        let mut shown = None;
        if undone.writes {
            shown = Some(open(Access::Cancellable(should_continue))?);
        }
        check_history()?;
        changes.compare(&mut *wanted, shown.as_deref_mut(), &schema, &failed)?;
        changes.finish()
    }
}

/// A page while it is read.
#[derive(Default)]
struct Changes {
    page: UndoPage,
    builder: BatchBuilder,
}

impl Changes {
    /// Adds the restorable cells of `wanted` that `shown` lacks, and deletes the other cells of `shown`.
    fn compare(
        &mut self,
        wanted: &mut dyn CellCursor,
        mut shown: Option<&mut (dyn CellCursor + '_)>,
        schema: &TableSchema,
        failed: &dyn Fn(EngineError) -> Error,
    ) -> Result<()> {
        let (mut cells, mut bytes) = (0, 0);
        let (mut has_wanted, mut has_shown) = (false, false);
        let mut order = Ordering::Equal;
        loop {
            if order.is_le() {
                has_wanted = wanted.advance().map_err(failed)?;
            }
            if let Some(shown) = &mut shown
                && order.is_ge()
            {
                has_shown = shown.advance().map_err(failed)?;
            }
            let new = has_wanted.then(|| wanted.cell());
            let old = shown.as_ref().and_then(|shown| has_shown.then(|| shown.cell()));
            let cell;
            (order, cell) = match (&new, &old) {
                (Some(new), Some(old)) => {
                    let order = position(new, schema).cmp(&position(old, schema));
                    (order, if order.is_le() { new } else { old })
                }
                (Some(new), None) => (Ordering::Less, new),
                (None, Some(old)) => (Ordering::Greater, old),
                (None, None) => return Ok(()),
            };
            let old_value = old.as_ref().map(|old| old.value);
            if order.is_le() && wanted.is_restorable() {
                if order.is_lt() || old_value != Some(cell.value) {
                    self.count(cell)?;
                    self.builder
                        .put(cell.family, cell.qualifier, cell.timestamp, cell.value)?;
                }
            } else if order.is_ge() {
                self.count(cell)?;
                let timestamps = TimestampRange {
                    from: cell.timestamp,
                    to: cell.timestamp,
                };
                self.builder.delete(
                    Scope::Column {
                        family: cell.family,
                        qualifier: cell.qualifier,
                    },
                    timestamps,
                )?;
            }
            cells += 1;
            bytes += cell.row.len() + cell.qualifier.len() + cell.value.len();
            if cells >= PAGE_CELLS || bytes >= PAGE_BYTES {
                let family = schema.family(cell.family).ok_or_else(error::schema_pending)?;
                let after = CellPosition {
                    family: family.name.clone(),
                    qualifier: Bytes::copy_from_slice(cell.qualifier),
                    timestamp: cell.timestamp,
                    versions: 1,
                    cells: 1,
                };
                self.page.next = Some((Bytes::copy_from_slice(cell.row), Some(after)));
                return Ok(());
            }
        }
    }

    /// Prepares for a change of this cell.
    fn count(&mut self, cell: &CellRef<'_>) -> Result<()> {
        let row = cell.row;
        let time = TimestampRange::one(cell.timestamp);
        self.page.timestamps = Some(self.page.timestamps.map_or(time, |span| span.hull(time)));
        self.page.cells += 1;
        match self.page.rows.last() {
            Some(last) if last == row => return Ok(()),
            Some(_) => self.builder.end_row()?,
            None => {}
        }
        self.page.rows.push(Bytes::copy_from_slice(row));
        self.builder.begin_row(row)
    }

    fn finish(mut self) -> Result<(UndoPage, Option<PackedBatch>)> {
        if !self.page.rows.is_empty() {
            self.builder.end_row()?;
        }
        Ok((self.page, self.builder.finish()))
    }
}

/// Sorts like the cells of a read.
fn position<'a>(cell: &CellRef<'a>, schema: &'a TableSchema) -> impl Ord + 'a {
    let family = schema.family(cell.family).map(|family| &family.name);
    (cell.row, family, cell.qualifier, Reverse(cell.timestamp))
}
