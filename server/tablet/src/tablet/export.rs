//! Reads pages of visible cells for backups, in full or as the changes since a mark (ADR 54).
//!
//! INV-83: applying a page to the rows as an earlier export saw them gives the rows as they are now.
//!
//! ```text
//! the tablet lacks the mark's record (INV-92)       all rows are replaced
//! the generation differs, or the clock went back    all rows are replaced
//! a delete since the mark may have touched the row  the row is replaced (sync/deletes.rs, which outlives tombstones)
//! otherwise                                         only cells that were committed after the mark
//! ```
//! In the last case, a cell can only have been overwritten, evicted or expired, which the reader repeats.

use super::Tablet;
use crate::apply::state::for_each;
use crate::command::operation::record_export::{self, ExportRecord, Exports, KEY_EXPORTS};
use crate::error;
use crate::propose::proposal::Proposal;
use crate::read::spawn_scan;
use crate::sync::deletes::Deletes;
use crate::sync::state::{KEY_BACKDATED, KEY_PURGED, PREFIX_RECENT, load_recent};
use bytes::Bytes;
use std::sync::Arc;
use tidemark_base::cells::{CellsBuilder, PackedCell, for_each_cell};
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::resume::CellPosition;
use tidemark_base::{CellRef, CommitTs, Error, ErrorKind, ReadSpec, Reason, RegionId, Result, RowRange, TableSchema};
use tidemark_engine::{CancelCheck, CellCursor, Engine, EngineError};
use xxhash_rust::xxh3::xxh3_64;

/// A page ends with the row in which it reaches this size, or has visited this much storage.
const PAGE_BYTES: usize = 2 << 20;
const VISITED_BYTES: u64 = 128 << 20;
/// A row that takes the page beyond this size gets pages of its own.
const PAGE_BYTES_MAX: usize = 8 << 20;
/// How long garbage collection is held for such a row.
const HOLD_HLC: u64 = (10 * 60 * 1_000) << 16;

/// Identifies the writes that an export has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExportMark {
    /// A tablet that has this record has everything that the export saw.
    pub record: ExportRecord,
    /// Changes with every event after which the two bounds prove nothing. 0 if they never did.
    pub generation: u64,
    /// The export lacks the cells that had expired at this time.
    pub now_micros: i64,
    /// The export has seen this region's writes through this hlc.
    pub local_hlc: u64,
    /// The export has seen every region's writes through this hlc, of any epoch.
    pub settled_hlc: u64,
}

/// The progress through a row that exceeds a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportPosition {
    /// All pages read the row as of this commit timestamp.
    pub cut: CommitTs,
    /// Whether the row is replaced. Its first page decides that.
    pub replaced: bool,
    /// The last cell returned; `None` before the first page.
    pub after: Option<CellPosition>,
}

/// What [`Tablet::export_page`] reads.
#[derive(Clone, Debug)]
pub struct ExportRequest {
    /// The rows, which must start in the tablet. The page may end earlier.
    pub rows: RowRange,
    /// The least schema revision to read with.
    pub revision: u64,
    /// A random number, which becomes the ID of the export unless `previous` is continued.
    pub export: u64,
    /// The mark of an earlier export of these rows; `None` for all cells.
    pub since: Option<ExportMark>,
    /// Return all cells, and use `since` only for [`ExportPage::diverged`].
    pub full: bool,
    /// The mark of the preceding page, if that was read from this tablet or an ancestor.
    pub previous: Option<ExportMark>,
    /// Continues the first row of `rows`.
    pub inside: Option<ExportPosition>,
}

/// The result of [`Tablet::export_page`].
#[derive(Clone, Debug)]
pub struct ExportPage {
    /// The schema that was in effect.
    pub schema: Arc<TableSchema>,
    /// The time at which TTLs were evaluated.
    pub now_micros: i64,
    /// The rows that the page covers.
    pub rows: RowRange,
    /// Packed cells.
    pub cells: Bytes,
    /// The page has all cells of the rows in these ranges.
    pub replaced_ranges: Vec<RowRange>,
    /// The page has all cells of its rows whose XXH3-64 modulo 16,384 is listed here, ascending.
    pub replaced_buckets: Vec<u16>,
    /// How many cells the rows have, including those that the page leaves out as unchanged.
    pub visible_cells: u64,
    /// The tablet lacks the record of `since`, so it may have lost writes that the earlier export saw.
    pub diverged: bool,
    /// Covers this page, and the preceding ones with the same export ID. `None` if it could not be recorded.
    pub mark: Option<ExportMark>,
    /// Set if more pages of the page's only row follow.
    pub inside: Option<ExportPosition>,
}

impl Tablet {
    /// Reads one page of at most about 16 MiB from one snapshot. Call it on the leader, after a read index.
    /// Cancellation and `guard` work as in [`Tablet::digest`].
    ///
    /// Fails with `SCHEMA_PENDING` before the requested revision, and with `HOLD_EXPIRED` if a position is too old.
    pub async fn export_page(&self, mut request: ExportRequest, guard: impl Send + 'static) -> Result<ExportPage> {
        let schema = self.schema().filter(|schema| schema.revision >= request.revision);
        let schema = schema.ok_or_else(error::schema_pending)?;
        request.rows = match request.inside {
            Some(_) => RowRange::row(&request.rows.start),
            None => request.rows.intersect(&self.descriptor().range),
        };
        let (start, cut) = (request.rows.start.clone(), request.inside.as_ref().map(|at| at.cut));
        let (tablet, previous) = (self.clone(), request.previous);
        let read = move |should_continue: CancelCheck<'_>| {
            let page = tablet.read_page(schema, &request, should_continue);
            page.map_err(|e| error::engine(tablet.descriptor(), e))
        };
        let mut page = spawn_scan(guard, read).await?;
        let state = self.replication_state();
        if cut.is_some_and(|cut| state.purge_horizon.hlc > cut.hlc) {
            let message = "garbage collection has passed the point at which a large row is being read";
            return Err(Error::new(ErrorKind::FailedPrecondition, Reason::HoldExpired, message));
        }
        if cut.is_some() && previous.is_some() && page.mark.is_none() {
            let message = "the tablet may have lost writes while a large row was being read";
            return Err(Error::new(ErrorKind::FailedPrecondition, Reason::HoldExpired, message));
        }
        if page.rows.is_empty() {
            let now_hlc = (page.now_micros.unsigned_abs() / 1_000) << 16;
            let until_hlc = now_hlc.max(state.hlc_max).saturating_add(HOLD_HLC);
            let cut = CommitTs {
                epoch: page.schema.epoch,
                hlc: self.hold_purge_horizon(until_hlc).await?,
                region: RegionId(u16::MAX),
            };
            page.rows = RowRange::row(&start);
            (page.replaced_ranges, page.replaced_buckets) = (Vec::new(), Vec::new());
            page.inside = Some(ExportPosition {
                cut,
                replaced: false,
                after: None,
            });
        }
        if let Some(mark) = page.mark {
            page.mark = self.record_export(mark).await;
        }
        Ok(page)
    }

    /// A failure only makes the next export larger, so it is no error: a tablet with a full disk can be backed up.
    async fn record_export(&self, mut mark: ExportMark) -> Option<ExportMark> {
        let command = record_export::encode(mark.record.export);
        let proposed = self.propose_and_wait(command.len(), |responder| Proposal::Encoded(command, responder));
        mark.record.index = Reader::new(&proposed.await.ok()?).u64().ok()?;
        Some(mark)
    }

    /// Blocks. The page has no rows if the first one is too large for it. Its mark is not recorded yet.
    fn read_page(
        &self,
        schema: Arc<TableSchema>,
        request: &ExportRequest,
        should_continue: CancelCheck<'_>,
    ) -> std::result::Result<ExportPage, EngineError> {
        // The mark is taken before the snapshot and the deletes are read after it, so both err towards copying more.
        let engine = self.engine()?;
        let exports = Exports::decode(&engine.state(KEY_EXPORTS)?.unwrap_or_default()).map_err(inconsistent)?;
        let [since, previous] =
            [request.since, request.previous].map(|mark| mark.filter(|mark| exports.contains(mark.record)));
        let inside = request.inside.as_ref();
        let mark = match (previous, inside) {
            // Older bounds hold for later pages too. Only they are older than the cut of a large row.
            (Some(previous), _) => Some(previous),
            (None, Some(_)) => None,
            (None, None) => Some(self.export_mark(&*engine, &schema, request.export)?),
        };
        let after = inside.and_then(|at| at.after.clone());
        let spec = ReadSpec {
            ranges: vec![request.rows.clone()],
            resume_after: after.map(|cell| (request.rows.start.clone(), cell)),
            ..ReadSpec::default()
        };
        let (cut, now_micros) = (inside.map_or(CommitTs::MAX, |at| at.cut), self.now_micros());
        let mut cursor = engine.read_as_of(&spec, cut, now_micros, should_continue)?;
        let usable = since.filter(|since| !request.full && since.now_micros <= now_micros);
        let changes = Changes::load(&*engine, &schema, usable)?;
        let mut page = ExportPage {
            schema,
            now_micros,
            rows: request.rows.clone(),
            cells: Bytes::new(),
            replaced_ranges: Vec::new(),
            replaced_buckets: Vec::new(),
            visible_cells: 0,
            diverged: since != request.since,
            mark: mark.map(|mark| ExportMark {
                now_micros: mark.now_micros.max(now_micros),
                ..mark
            }),
            inside: None,
        };
        match inside {
            Some(at) => read_inside(&mut *cursor, &changes, at, &mut page)?,
            None => read_rows(&mut *cursor, &changes, &mut page)?,
        }
        Ok(page)
    }

    fn export_mark(
        &self,
        engine: &dyn Engine,
        schema: &TableSchema,
        export: u64,
    ) -> std::result::Result<ExportMark, EngineError> {
        let generation = generation(engine, schema)?;
        let state = self.replication_state();
        let safe_point = state.gc_safe_point(schema, &self.descriptor().range);
        // A late write of an earlier epoch can evict a version and itself be hidden by a delete from before the mark.
        let may_evict_unseen = safe_point.epoch < schema.epoch && !engine.limits().is_empty();
        let has_bounds = schema.sync.is_none() && !may_evict_unseen;
        Ok(ExportMark {
            record: ExportRecord { export, index: 0 },
            generation: if has_bounds { generation } else { 0 },
            now_micros: 0,
            local_hlc: state.hlc_max,
            settled_hlc: safe_point.hlc,
        })
    }
}

/// Never 0.
fn generation(engine: &dyn Engine, schema: &TableSchema) -> std::result::Result<u64, EngineError> {
    let mut bytes = schema.epoch.to_le_bytes().to_vec();
    bytes.extend_from_slice(&engine.state(KEY_BACKDATED)?.unwrap_or_default());
    Ok(xxh3_64(&bytes) | 1)
}

fn inconsistent(error: Malformed) -> EngineError {
    EngineError::Inconsistent(format!("export: {}", error.0))
}

/// Decides which cells a page needs.
struct Changes {
    region: RegionId,
    /// `None` if all rows are replaced.
    since: Option<ExportMark>,
    deletes: Deletes,
}

impl Changes {
    /// Reads from the engine, because the published state can be behind the snapshot.
    fn load(
        engine: &dyn Engine,
        schema: &TableSchema,
        since: Option<ExportMark>,
    ) -> std::result::Result<Changes, EngineError> {
        let generation = generation(engine, schema)?;
        let since = since.filter(|since| since.generation == generation);
        let mut deletes = Deletes::default();
        if let Some(since) = since {
            // In this order, because a freeze moves deletes from the first record to the second.
            for_each(engine, PREFIX_RECENT, 1_024, |key, value| {
                load_recent(&mut deletes, key, value)
            })
            .map_err(|fault| EngineError::Inconsistent(fault.0))?;
            deletes = deletes.split(since.settled_hlc).1;
            if let Some(bytes) = engine.state(KEY_PURGED)? {
                let purged = Deletes::read(&mut Reader::new(&bytes)).map_err(inconsistent)?;
                deletes.add_all(purged.split(since.settled_hlc).1);
            }
        }
        Ok(Changes {
            region: schema.region,
            since,
            deletes,
        })
    }

    fn replaces(&self, row: &[u8]) -> bool {
        self.since.is_none() || self.deletes.may_touch(row)
    }

    fn is_new(&self, commit_ts: CommitTs) -> bool {
        self.since.is_none_or(|since| match commit_ts.region == self.region {
            true => commit_ts.hlc > since.local_hlc,
            false => commit_ts.hlc > since.settled_hlc,
        })
    }
}

fn packed<'a>(cell: &CellRef<'a>) -> PackedCell<'a> {
    PackedCell {
        row: cell.row,
        family: cell.family,
        qualifier: cell.qualifier,
        timestamp: cell.timestamp,
        value: cell.value,
    }
}

/// Fills the page with whole rows.
fn read_rows(
    cursor: &mut dyn CellCursor,
    changes: &Changes,
    page: &mut ExportPage,
) -> std::result::Result<(), EngineError> {
    let (mut cells, mut replaced, mut rows) = (CellsBuilder::new(), false, 0u64);
    let mut row_cells = 0;
    while cursor.advance()? {
        let cell = cursor.cell();
        if cursor.is_row_start() {
            if rows > 0 && (cells.bytes_len() >= PAGE_BYTES || cursor.visited_bytes() >= VISITED_BYTES) {
                page.rows.end = Some(Bytes::copy_from_slice(cell.row));
                break;
            }
            (replaced, rows) = (changes.replaces(cell.row), rows + 1);
            row_cells = 0;
        }
        (page.visible_cells, row_cells) = (page.visible_cells + 1, row_cells + 1);
        if !replaced && !changes.is_new(cell.commit_ts) {
            continue;
        }
        if cells.bytes_len() >= PAGE_BYTES_MAX {
            let all = cells.finish();
            let keep_other_rows = for_each_cell(&all, |earlier| {
                if earlier.row != cell.row {
                    cells.push(earlier);
                }
            });
            keep_other_rows.map_err(inconsistent)?;
            page.visible_cells -= row_cells;
            page.rows.end = Some(Bytes::copy_from_slice(cell.row));
            break;
        }
        cells.push(packed(&cell));
    }
    page.cells = cells.finish();
    page.replaced_ranges = match changes.since {
        Some(_) => changes.deletes.ranges_within(&page.rows),
        None => vec![page.rows.clone()],
    };
    page.replaced_buckets = changes.deletes.buckets.keys().copied().collect();
    Ok(())
}

/// Fills the page with the next part of one row.
fn read_inside(
    cursor: &mut dyn CellCursor,
    changes: &Changes,
    at: &ExportPosition,
    page: &mut ExportPage,
) -> std::result::Result<(), EngineError> {
    let replaced = match at.after {
        Some(_) => at.replaced,
        None => changes.replaces(&page.rows.start),
    };
    let mut cells = CellsBuilder::new();
    while cursor.advance()? {
        let cell = cursor.cell();
        page.visible_cells += 1;
        if replaced || changes.is_new(cell.commit_ts) {
            cells.push(packed(&cell));
        }
        if cells.bytes_len() >= PAGE_BYTES
            && let Some(family) = page.schema.family(cell.family)
        {
            let after = CellPosition {
                family: family.name.clone(),
                qualifier: Bytes::copy_from_slice(cell.qualifier),
                timestamp: cell.timestamp,
                ..CellPosition::default()
            };
            page.inside = Some(ExportPosition {
                cut: at.cut,
                replaced,
                after: Some(after),
            });
            break;
        }
    }
    page.cells = cells.finish();
    page.replaced_ranges.extend(replaced.then(|| page.rows.clone()));
    Ok(())
}
