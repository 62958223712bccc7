//! Reads pages of visible cells for backups, in full or as the changes since a mark (ADR 54).
//!
//! INV-83: applying a page to the rows as an earlier export saw them gives the rows as they are now.
//!
//! ```text
//! the history differs from the mark's               all rows are replaced
//! a delete since the mark may have touched the row  the row is replaced (sync/deletes.rs, which outlives tombstones)
//! otherwise                                         only cells that were committed after the mark
//! ```
//! In the last case, a cell can only have been overwritten, evicted or expired, which the reader repeats.

use super::Tablet;
use crate::apply::state::for_each;
use crate::error;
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
use xxhash_rust::xxh3::xxh3_64_with_seed;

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
    /// Changes with every event after which the two bounds prove nothing.
    pub history: u64,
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
    /// Identifies the table. It must change when the tablet may have lost committed writes.
    pub identity: u64,
    /// A mark of this tablet or an ancestor; `None` for all cells.
    pub since: Option<ExportMark>,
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
    /// Covers the whole tablet, for this page and later ones. `None` if the next export must be a full one.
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
        let tablet = self.clone();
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
        Ok(page)
    }

    /// Blocks. The page has no rows if the first one is too large for it.
    fn read_page(
        &self,
        schema: Arc<TableSchema>,
        request: &ExportRequest,
        should_continue: CancelCheck<'_>,
    ) -> std::result::Result<ExportPage, EngineError> {
        // The mark is taken before the snapshot and the deletes are read after it, so both err towards copying more.
        let engine = self.engine()?;
        let mark = self.export_mark(&*engine, &schema, request.identity)?;
        let inside = request.inside.as_ref();
        let after = inside.and_then(|at| at.after.clone());
        let spec = ReadSpec {
            ranges: vec![request.rows.clone()],
            resume_after: after.map(|cell| (request.rows.start.clone(), cell)),
            ..ReadSpec::default()
        };
        let (cut, now_micros) = (inside.map_or(CommitTs::MAX, |at| at.cut), self.now_micros());
        let mut cursor = engine.read_as_of(&spec, cut, now_micros, should_continue)?;
        let changes = Changes::load(&*engine, &schema, request)?;
        let mut page = ExportPage {
            schema,
            now_micros,
            rows: request.rows.clone(),
            cells: Bytes::new(),
            replaced_ranges: Vec::new(),
            replaced_buckets: Vec::new(),
            mark,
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
        identity: u64,
    ) -> std::result::Result<Option<ExportMark>, EngineError> {
        let history = history(engine, schema, identity)?;
        let state = self.replication_state();
        let safe_point = state.gc_safe_point(schema, &self.descriptor().range);
        // A late write of an earlier epoch can evict a version and itself be hidden by a delete from before the mark.
        let may_evict_unseen = safe_point.epoch < schema.epoch && !engine.limits().is_empty();
        let mark = ExportMark {
            history,
            local_hlc: state.hlc_max,
            settled_hlc: safe_point.hlc,
        };
        Ok((schema.sync.is_none() && !may_evict_unseen).then_some(mark))
    }
}

fn history(engine: &dyn Engine, schema: &TableSchema, identity: u64) -> std::result::Result<u64, EngineError> {
    let mut bytes = schema.epoch.to_le_bytes().to_vec();
    bytes.extend_from_slice(&engine.state(KEY_BACKDATED)?.unwrap_or_default());
    Ok(xxh3_64_with_seed(&bytes, identity))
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
        request: &ExportRequest,
    ) -> std::result::Result<Changes, EngineError> {
        let history = history(engine, schema, request.identity)?;
        let since = request.since.filter(|since| since.history == history);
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
    while cursor.advance()? {
        let cell = cursor.cell();
        if cursor.is_row_start() {
            if rows > 0 && (cells.bytes_len() >= PAGE_BYTES || cursor.visited_bytes() >= VISITED_BYTES) {
                page.rows.end = Some(Bytes::copy_from_slice(cell.row));
                break;
            }
            (replaced, rows) = (changes.replaces(cell.row), rows + 1);
        }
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
