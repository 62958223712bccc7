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

use super::Tablet;
use crate::error;
use crate::propose::proposal::Proposal;
use crate::read::spawn_scan;
use bytes::Bytes;
use std::sync::Arc;
use tidemark_base::normalize::normalize;
use tidemark_base::resume::CellPosition;
use tidemark_base::{BatchBuilder, Error, PackedBatch, ReadSpec, Result, RowRange, WriteKind};
use tidemark_engine::{Access, CancelCheck, Undone};
use tokio::sync::oneshot;

/// A page ends after this many cells, whether or not they are restored. Other writes wait while it is read.
const PAGE_CELLS: usize = 16 << 10;
/// It also ends at this size of their keys and values.
const PAGE_BYTES: usize = 1 << 20;

/// What [`Tablet::undo`] looks at.
#[derive(Clone, Debug)]
pub struct UndoRequest {
    /// The deletes.
    pub undone: Undone,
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
    /// The rows with restored cells, ascending.
    pub rows: Vec<Bytes>,
    /// The number of those cells.
    pub cells: u64,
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
        self.check_loaded(&tidemark_base::ReadFilter::default())?;
        let failed = |error| error::engine(self.descriptor(), error);
        let (engine, schema) = (
            self.engine().map_err(failed)?,
            self.schema().ok_or_else(error::schema_pending)?,
        );
        let (rows, start) = (request.rows.intersect(&self.descriptor().range), &request.rows.start);
        let deleted = engine.find_deletes(&rows, request.undone).map_err(failed)?;
        let end = deleted.searched.end.filter(|end| request.rows.contains(end));
        let mut page = UndoPage {
            next: end.map(|row| (row, None)),
            ..UndoPage::default()
        };
        let check_history = || self.check_history(Some(request.undone.from.previous()));
        let Some(timestamps) = deleted.timestamps else {
            return check_history().map(|()| (page, None));
        };
        let is_resumed = deleted.ranges.iter().any(|range| range.contains(start));
        let mut spec = ReadSpec {
            ranges: deleted.ranges,
            resume_after: request
                .after
                .clone()
                .filter(|_| is_resumed)
                .map(|cell| (start.clone(), cell)),
            ..ReadSpec::default()
        };
        spec.filter.timestamps = timestamps;
        spec.normalize()?;
        let access = Access::Undo(request.undone, should_continue);
        let mut cursor = engine.read_with(&spec, self.now_micros(), access).map_err(failed)?;
        check_history()?;
        let (mut builder, mut cells, mut bytes) = (BatchBuilder::new(), 0, 0);
        while cursor.advance().map_err(failed)? {
            let cell = cursor.cell();
            if cursor.is_restorable() {
                if page.rows.last().is_none_or(|last| last != cell.row) {
                    page.rows.last().map_or(Ok(()), |_| builder.end_row())?;
                    builder.begin_row(cell.row)?;
                    page.rows.push(Bytes::copy_from_slice(cell.row));
                }
                builder.put(cell.family, cell.qualifier, cell.timestamp, cell.value)?;
                page.cells += 1;
            }
            (cells, bytes) = (
                cells + 1,
                bytes + cell.row.len() + cell.qualifier.len() + cell.value.len(),
            );
            if cells >= PAGE_CELLS || bytes >= PAGE_BYTES {
                let after = CellPosition {
                    family: schema
                        .family(cell.family)
                        .ok_or_else(error::schema_pending)?
                        .name
                        .clone(),
                    qualifier: Bytes::copy_from_slice(cell.qualifier),
                    timestamp: cell.timestamp,
                    versions: 1,
                    cells: 1,
                };
                page.next = Some((Bytes::copy_from_slice(cell.row), Some(after)));
                break;
            }
        }
        page.rows.last().map_or(Ok(()), |_| builder.end_row())?;
        Ok((page, builder.finish()))
    }
}
