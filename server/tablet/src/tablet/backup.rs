//! Reads pages of visible cells for backups, in full or as the changes since a mark, and loads them (ADRs 54 and 68).
//!
//! INV-83: applying a page to the rows as an earlier backup saw them gives the rows as they are now.
//!
//! ```text
//! the tablet lacks the mark's record (INV-92)       all rows are replaced
//! a version limit changed, or the clock went back   all rows are replaced
//! a delete may have changed the row since the mark  the row is replaced (sync/deletes.rs, which outlives tombstones)
//! otherwise                                         only the blocks and cells that may have arrived since the mark
//! ```
//! In the last case, a cell can only have been overwritten, evicted or expired, which a restore repeats.

use super::Tablet;
use super::files::Prepared;
use crate::apply::arrivals::Arrivals;
use crate::apply::since_backup::SinceBackup;
use crate::apply::state::{ApplyState, for_each};
use crate::command::operation::ingest::Source;
use crate::command::operation::load::{self, Load};
use crate::command::operation::record_backup::{self, BackupRecord, Backups};
use crate::command::response;
use crate::error;
use crate::propose::proposal::{Foreign, Proposal};
use crate::read::spawn_scan;
use crate::state_keys::{KEY_APPLY_STATE, KEY_BACKUPS, KEY_PURGED, PREFIX_RECENT};
use crate::sync::deletes::{Deletes, Kind};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::blocks::{BlocksBuilder, PackedBlock, for_each_block};
use tidemark_base::cells::{CellsBuilder, PackedCell, for_each_cell};
use tidemark_base::codec::Malformed;
use tidemark_base::{
    CellRef, CommitTs, Error, ErrorKind, FamilyId, Hlc, Reason, RegionId, Result, RowRange, TableSchema,
    TimestampRange, VersionLimit,
};
use tidemark_engine::{BlockRead, BlockSink, CancelCheck, Engine, EngineError, EntryBatch, VisibleBlock};
use tidemark_records::cold_command::RecordBackup;

/// A page ends with the row in which it reaches this size, or has examined this many cells of blocks.
const PAGE_BYTES: usize = 2 << 20;
const PAGE_WORK: u64 = 16 << 20;
/// What a row and a single cell count for.
const ROW_WORK: u64 = 256;
const CELL_WORK: u64 = 16;
/// A row that takes the page beyond this size, or beyond twice the work for cells that it returns, gets its own pages.
const PAGE_BYTES_MAX: usize = 8 << 20;
/// How long garbage collection is pinned for such a row.
const PIN_MS: u64 = 10 * 60 * 1_000;
/// How often a record is offered to a full write queue, and the pause in between.
const RECORD_ATTEMPTS: u32 = 40;
const RECORD_PAUSE: Duration = Duration::from_millis(50);

/// Identifies the writes that a backup has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupMark {
    /// A tablet that has this record has everything that the backup saw.
    pub record: BackupRecord,
    /// The backup lacks the cells that had expired at this time.
    pub now_micros: i64,
}

/// The progress through a row that exceeds a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupPosition {
    /// All pages read the row as of this commit timestamp.
    pub cut: CommitTs,
    /// Whether the row is replaced. Its first page decides that.
    pub replaced: bool,
    /// Opaque; `None` before the first page.
    pub after: Option<Bytes>,
}

/// What [`Tablet::read_backup_page`] reads.
#[derive(Clone, Debug)]
pub struct BackupPageRequest {
    /// The rows, which must start in the tablet. The page may end earlier.
    pub rows: RowRange,
    /// The least schema revision to read with.
    pub revision: u64,
    /// A random number, which becomes the ID of the backup unless `previous` is continued.
    pub backup: u64,
    /// The mark of an earlier backup of these rows; `None` for all cells.
    pub since: Option<BackupMark>,
    /// Return all cells, and use `since` only for [`BackupPage::diverged`].
    pub full: bool,
    /// The mark of the preceding page, if that was read from this tablet or an ancestor.
    pub previous: Option<BackupMark>,
    /// Reads as of this hlc (R26). Such a page has all cells, and no mark.
    pub as_of: Option<Hlc>,
    /// Continues the first row of `rows`.
    pub inside: Option<BackupPosition>,
}

/// The result of [`Tablet::read_backup_page`].
#[derive(Clone, Debug)]
pub struct BackupPage {
    /// The schema that was in effect.
    pub schema: Arc<TableSchema>,
    /// The time at which TTLs were evaluated.
    pub now_micros: i64,
    /// The rows that the page covers.
    pub rows: RowRange,
    /// Packed cells.
    pub cells: Bytes,
    /// Packed blocks. They may repeat cells that have not changed.
    pub blocks: Bytes,
    /// The page has all cells of the rows in these ranges.
    pub replaced_ranges: Vec<RowRange>,
    /// The page has all cells of its rows whose XXH3-64 modulo 16,384 is listed here, ascending.
    pub replaced_buckets: Vec<u16>,
    /// How many cells the rows have from `counted_from` on, including those that the page leaves out as unchanged.
    pub visible_cells: u64,
    /// The timestamp below which unchanged partitions were not read.
    pub counted_from: i64,
    /// The tablet lacks the record of `since`, so it may have lost writes that the earlier backup saw.
    pub diverged: bool,
    /// Covers this page, and the preceding ones with the same backup ID. `None` if it could not be recorded.
    pub mark: Option<BackupMark>,
    /// The position at which the next page continues, if more pages of this page's only row follow.
    pub inside: Option<BackupPosition>,
}

impl Tablet {
    /// Reads one page of at most about 16 MiB from one snapshot. Call it on the leader, after a read index.
    /// Cancellation and `guard` work as in [`Tablet::digest`].
    ///
    /// Fails with `TABLET_BEHIND` before the requested revision, and with `PIN_EXPIRED` if a position is too old.
    /// After a leader change or a split it fails with their usual errors, and the page must be read again.
    pub async fn read_backup_page(
        &self,
        mut request: BackupPageRequest,
        guard: impl Send + 'static,
    ) -> Result<BackupPage> {
        let schema = self.schema().filter(|schema| schema.revision >= request.revision);
        let schema = schema.ok_or_else(error::schema_pending)?;
        request.rows = match request.inside {
            Some(_) => RowRange::row(&request.rows.start),
            None => request.rows.intersect(&self.descriptor().range),
        };
        let as_of = request.as_of;
        if as_of.is_some() {
            request.since = None;
            request.previous = None;
        }
        let (start, cut) = (request.rows.start.clone(), request.inside.as_ref().map(|at| at.cut));
        let (tablet, previous) = (self.clone(), request.previous);
        // Only the mark of its first page is older than the cut of a large row.
        if as_of.is_none() && !previous.is_some_and(|mark| self.has_record(mark.record)) {
            let (backup, now_micros) = (request.backup, 0);
            let record = match cut {
                None => self.record_backup(RecordBackup { backup, begins: true }).await?,
                Some(_) => None,
            };
            request.previous = record.map(|record| BackupMark { record, now_micros });
        }
        let read = move |should_continue: CancelCheck<'_>| tablet.read_page(schema, &request, should_continue);
        let mut page = spawn_scan((guard, self.reserve_decoding().await), read).await?;
        self.check_history(as_of)?;
        let state = self.replication_state();
        if cut.is_some_and(|cut| state.purge_horizon.hlc > cut.hlc) {
            let message = "garbage collection has passed the point at which a large row is being read";
            return Err(Error::new(ErrorKind::FailedPrecondition, Reason::PinExpired, message));
        }
        if cut.is_some() && previous.is_some() && page.mark.is_none() {
            let message = "the tablet may have lost writes while a large row was being read";
            return Err(Error::new(ErrorKind::FailedPrecondition, Reason::PinExpired, message));
        }
        if page.rows.is_empty() {
            let now_hlc = Hlc::from_ms(page.now_micros.unsigned_abs() / 1_000);
            let until_hlc = now_hlc.max(state.hlc_max).after_ms(PIN_MS);
            let cut = CommitTs {
                epoch: page.schema.epoch.max(state.greatest_epoch),
                hlc: self.pin_purge_horizon(until_hlc).await?,
                region: RegionId(u16::MAX),
            };
            page.rows = RowRange::row(&start);
            page.replaced_ranges.clear();
            page.replaced_buckets.clear();
            page.inside = Some(BackupPosition {
                cut,
                replaced: false,
                after: None,
            });
        }
        if let Some(mark) = page.mark {
            let (backup, begins) = (mark.record.backup, false);
            let record = self.record_backup(RecordBackup { backup, begins }).await?;
            page.mark = record.map(|record| BackupMark { record, ..mark });
        }
        Ok(page)
    }

    /// Stores the packed cells and packed blocks that lie in this tablet, and returns the number of their cells. At
    /// each coordinate the greatest `layer` wins, and any write beats them all, so loads may be repeated and reordered.
    /// Leader only. Fails once the table has had a peer, or a delete outside a restore.
    pub async fn load(&self, layer: u16, cells: Bytes, blocks: Bytes, guard: impl Send + 'static) -> Result<u64> {
        let (schema, rows) = (
            self.schema().ok_or_else(error::schema_pending)?,
            self.descriptor().range.clone(),
        );
        // Only the leader needs files, and a follower would build them before it is refused.
        self.read_index().await?;
        let shared = self.shared().clone();
        let check = move |should_continue: CancelCheck<'_>| {
            let checked = EntryBatch::from_backup(&cells, &blocks, layer, &rows, &schema, should_continue);
            let invalid =
                |e: Malformed| Error::invalid(Reason::RequestInvalid, format!("cannot load the page: {}", e.0));
            let (entry_batch, count) = checked.map_err(invalid)?;
            let prepare =
                |engine: Arc<dyn Engine>| Prepared::new(&*engine, &entry_batch, &|_, _| false, should_continue);
            let prepared = shared.engine().and_then(prepare);
            Ok((prepared.map_err(|e| error::engine(&shared.descriptor, e))?, count))
        };
        let (prepared, count) = spawn_scan((guard, self.reserve_decoding().await), check).await?;
        for cells in prepared.inline {
            self.propose_load(cells).await?;
        }
        self.propose_files(Source::Backup, prepared.files, &Arrivals::default())
            .await?;
        Ok(count)
    }

    async fn propose_load(&self, cells: EntryBatch) -> Result<()> {
        let foreign = Foreign {
            greatest_hlc: cells.greatest_hlc(),
            expanded_bytes: self.expanded_bytes(0, [&cells].into_iter())?,
        };
        let bytes = cells.bytes().len();
        let encode = Box::new(move |commit_ts| load::encode(&Load { commit_ts, cells }));
        let proposed = self.propose_and_wait(bytes, |responder| {
            Proposal::Timed(foreign, encode, Vec::new(), responder)
        });
        proposed.await.map(drop)
    }

    fn read_page(
        &self,
        schema: Arc<TableSchema>,
        request: &BackupPageRequest,
        should_continue: CancelCheck<'_>,
    ) -> Result<BackupPage> {
        let read = |engine: Arc<dyn Engine>| read_page(&*engine, schema, self.now_micros(), request, should_continue);
        self.engine()
            .and_then(read)
            .map_err(|e| error::engine(self.descriptor(), e))
    }

    fn has_record(&self, record: BackupRecord) -> bool {
        let found = self.engine().and_then(|engine| arrived_since(&*engine, record));
        found.is_ok_and(|found| found.is_some())
    }

    /// Without the record, the next backup copies these rows in full. So this fails if another leader or tablet could
    /// record it, and returns `None` only if this leader cannot write: a tablet with a full disk can be backed up.
    async fn record_backup(&self, command: RecordBackup) -> Result<Option<BackupRecord>> {
        let (backup, command) = (command.backup, record_backup::encode(command));
        let term = self.group().leadership().term;
        for _ in 0..RECORD_ATTEMPTS {
            let proposal = |responder| Proposal::Encoded(command.clone(), responder);
            let proposed = self.propose_and_wait(command.len(), proposal).await;
            let error = match proposed.and_then(|response| response::decode_number(&response)) {
                Ok(index) => return Ok(Some(BackupRecord { backup, index })),
                Err(error) => error,
            };
            let leadership = self.group().leadership();
            match error.reason() {
                Reason::NotLeader | Reason::TabletSplit | Reason::ReplicaStopped => return Err(error),
                _ if !leadership.is_leader() || leadership.term != term => {
                    return Err(error::not_leader(self.descriptor(), self.group().leader()));
                }
                Reason::NodeBusy => tokio::time::sleep(RECORD_PAUSE).await,
                _ => break,
            }
        }
        Ok(None)
    }
}

/// Blocks. The page has no rows if the first one is too large for it. Its mark is that of the request, whose backup
/// has begun.
pub(crate) fn read_page(
    engine: &dyn Engine,
    schema: Arc<TableSchema>,
    now_micros: i64,
    request: &BackupPageRequest,
    should_continue: CancelCheck<'_>,
) -> std::result::Result<BackupPage, EngineError> {
    let inside = request.inside.as_ref();
    let read = BlockRead {
        rows: request.rows.clone(),
        inside: inside.and_then(|at| at.after.clone()),
        timestamps: TimestampRange::ALL,
        cut: inside.map_or(CommitTs::MAX, |at| at.cut),
        as_of: request.as_of,
        now_micros,
    };
    let mut cursor = engine.read_blocks(&read, should_continue)?;
    // Read after the snapshot was taken, so it errs towards copying more.
    let since_backup = request.since.map(|since| arrived_since(engine, since.record));
    let since_backup = since_backup.transpose()?.flatten();
    let is_usable = !request.full && request.since.is_some_and(|since| since.now_micros <= now_micros);
    let changes = Changes::load(engine, since_backup.filter(|_| is_usable))?;
    let replaces_first = || changes.least_hlc(&request.rows.start) == Hlc::MIN;
    let replaced = inside.map(|at| at.after.as_ref().map_or_else(replaces_first, |_| at.replaced));
    let counted_from = cursor.complete_from(changes.row_hlc.filter(|_| replaced != Some(true)).unwrap_or(Hlc::MIN))?;
    let mut writer = PageWriter::new(&changes, replaced, counted_from);
    let stopped = cursor.read(&mut writer)?;
    let mut page = BackupPage {
        schema,
        now_micros,
        rows: request.rows.clone(),
        cells: writer.cells.finish(),
        blocks: writer.blocks.finish(),
        replaced_ranges: Vec::from_iter((replaced == Some(true)).then(|| request.rows.clone())),
        replaced_buckets: Vec::new(),
        visible_cells: writer.visible_cells,
        counted_from,
        diverged: request.since.is_some() && since_backup.is_none(),
        mark: request.previous.map(|mark| BackupMark {
            now_micros: mark.now_micros.max(now_micros),
            ..mark
        }),
        inside: None,
    };
    if let Some((at, replaced)) = inside.zip(replaced) {
        let cut = at.cut;
        let after = stopped.and_then(|position| position.inside);
        page.inside = after.is_some().then_some(BackupPosition { cut, replaced, after });
        return Ok(page);
    }
    if let Some(position) = stopped {
        if position.inside.is_some() {
            page.remove_row(&position.row).map_err(inconsistent)?;
            page.visible_cells = writer.cells_before_row;
        }
        page.rows.end = Some(position.row);
    }
    page.replaced_ranges = match changes.row_hlc {
        Some(_) => changes.deletes.ranges_within(&page.rows),
        None => vec![page.rows.clone()],
    };
    page.replaced_buckets = changes.deletes.buckets.keys().copied().collect();
    Ok(page)
}

impl BackupPage {
    fn remove_row(&mut self, row: &[u8]) -> std::result::Result<(), Malformed> {
        let (mut cells, mut blocks) = (CellsBuilder::new(), BlocksBuilder::default());
        for_each_cell(&self.cells, |cell| _ = (cell.row != row).then(|| cells.push(cell)))?;
        for_each_block(&self.blocks, |block| _ = (block.row != row).then(|| blocks.push(block)))?;
        (self.cells, self.blocks) = (cells.finish(), blocks.finish());
        Ok(())
    }
}

fn inconsistent(error: Malformed) -> EngineError {
    EngineError::Inconsistent(format!("backup: {}", error.0))
}

/// What has arrived since a backup began; `None` if the tablet lacks its record. Reads from the engine, because the
/// published state can be behind a snapshot.
fn arrived_since(engine: &dyn Engine, record: BackupRecord) -> std::result::Result<Option<SinceBackup>, EngineError> {
    // In this order, because a command moves the bounds from the first record to the second.
    let state = engine.state(KEY_APPLY_STATE)?.map(|bytes| ApplyState::decode(&bytes));
    let latest = state.transpose().map_err(inconsistent)?.map(|state| state.since_backup);
    let backups = Backups::decode(&engine.state(KEY_BACKUPS)?.unwrap_or_default()).map_err(inconsistent)?;
    Ok(backups.get(record).zip(latest).map(|(mut since_backup, latest)| {
        since_backup.add(latest);
        since_backup
    }))
}

/// Decides which cells a page needs.
struct Changes {
    /// Cells with a smaller hlc are unchanged. `None` if all rows are replaced.
    row_hlc: Option<Hlc>,
    /// The rows that they may touch are replaced.
    deletes: Deletes,
}

impl Changes {
    fn load(engine: &dyn Engine, since_backup: Option<SinceBackup>) -> std::result::Result<Changes, EngineError> {
        let (since_backup, mut deletes) = (since_backup.filter(|since| !since.changes_limit), Deletes::default());
        if let Some(since_backup) = since_backup {
            // In this order, because a freeze moves deletes from the first record to the second.
            let recent = for_each(engine, PREFIX_RECENT, 1_024, |key, value| deletes.load_part(key, value));
            recent.map_err(|fault| EngineError::Inconsistent(fault.0))?;
            if let Some(bytes) = engine.state(KEY_PURGED)? {
                deletes.add_all(Deletes::decode(&bytes).map_err(inconsistent)?);
            }
            let limits = engine.limits();
            deletes.retain_from(|kind, family| least_relevant_hlc(since_backup, &limits, kind, family));
        }
        let row_hlc = since_backup.map(|since_backup| since_backup.row_hlc);
        Ok(Changes { row_hlc, deletes })
    }

    /// The least hlc of the cells to return of a row.
    fn least_hlc(&self, row: &[u8]) -> Hlc {
        self.row_hlc
            .filter(|_| !self.deletes.may_touch(row))
            .map_or(Hlc::MIN, |hlc| hlc.max(Hlc::MIN.next()))
    }
}

/// Returns the hlc from which deletes of a kind may have changed a row in a way that a restore does not repeat.
///
/// Under a version limit that includes old deletes. With a limit of 1, a late put at timestamp 9 evicts the cell at 5,
/// although a delete that was committed after it, and that an earlier backup has seen, hides the put itself. A limit
/// that was raised acts in the same way. One that never was only keeps the newest versions, as a restore does.
fn least_relevant_hlc(since_backup: SinceBackup, limits: &[VersionLimit], kind: Kind, family: Option<FamilyId>) -> Hlc {
    let of_family = || {
        limits
            .iter()
            .filter(|limit| family.is_none_or(|family| family == limit.family))
    };
    let slots = |limit: &VersionLimit| limit.max_versions.unwrap_or(u32::MAX);
    let raises =
        |a: &VersionLimit, b: &VersionLimit| a.family == b.family && a.commit_ts < b.commit_ts && slots(a) < slots(b);
    let reordered = if since_backup.is_late {
        Hlc::MIN
    } else {
        since_backup.row_hlc.min(since_backup.delete_hlc)
    };
    match kind {
        Kind::Limit if of_family().any(|a| of_family().any(|b| raises(a, b))) => reordered,
        Kind::Limit => Hlc::MAX,
        Kind::Delete | Kind::Expiry if of_family().any(|limit| limit.max_versions.is_some()) => reordered,
        Kind::Delete | Kind::Expiry => since_backup.delete_hlc,
    }
}

/// Fills a page with whole rows, or with the next part of one.
struct PageWriter<'a> {
    changes: &'a Changes,
    /// Whether the row is replaced, if the page is a part of one row; `None` for a page of whole rows.
    replaced: Option<bool>,
    counted_from: i64,
    cells: CellsBuilder,
    blocks: BlocksBuilder,
    /// The least hlc of the cells that the page takes from the current row.
    least_hlc: Hlc,
    visible_cells: u64,
    cells_before_row: u64,
    /// For all that was examined, and for what the page holds.
    work: u64,
    returned_work: u64,
}

impl PageWriter<'_> {
    fn new(changes: &Changes, replaced: Option<bool>, counted_from: i64) -> PageWriter<'_> {
        PageWriter {
            changes,
            replaced,
            counted_from,
            cells: CellsBuilder::new(),
            blocks: BlocksBuilder::default(),
            least_hlc: Hlc::MIN,
            visible_cells: 0,
            cells_before_row: 0,
            work: 0,
            returned_work: 0,
        }
    }

    fn bytes(&self) -> usize {
        self.cells.bytes_len() + self.blocks.bytes_len()
    }

    fn has_room_in_row(&self) -> bool {
        match self.replaced {
            Some(_) => self.bytes() < PAGE_BYTES && self.returned_work < PAGE_WORK,
            None => self.bytes() < PAGE_BYTES_MAX && self.returned_work < 2 * PAGE_WORK,
        }
    }
}

impl BlockSink for PageWriter<'_> {
    fn row(&mut self, row: &[u8]) -> Option<Hlc> {
        self.least_hlc = match self.replaced {
            Some(true) => Hlc::MIN,
            Some(false) => self.changes.row_hlc.unwrap_or(Hlc::MIN),
            None => self.changes.least_hlc(row),
        };
        let has_room = self.bytes() < PAGE_BYTES && self.work < PAGE_WORK;
        (self.cells_before_row, self.work) = (self.visible_cells, self.work + ROW_WORK);
        has_room.then_some(self.least_hlc)
    }

    fn block(&mut self, block: &mut VisibleBlock<'_>) -> std::result::Result<bool, Malformed> {
        let cells = block.cells_from(i64::MIN)?;
        self.visible_cells += block.cells_from(self.counted_from)?;
        self.work += cells;
        if block.greatest_hlc() >= self.least_hlc {
            let data = block.without_commit_ts()?;
            self.returned_work += cells;
            self.blocks.push(PackedBlock {
                row: block.row,
                family: block.family,
                timestamps: block.timestamps(),
                cells,
                data: &data,
            });
        }
        Ok(self.has_room_in_row())
    }

    fn cell(&mut self, cell: &CellRef<'_>) -> bool {
        self.visible_cells += u64::from(cell.timestamp >= self.counted_from);
        self.work += CELL_WORK;
        if cell.commit_ts.hlc >= self.least_hlc {
            self.cells.push(PackedCell {
                row: cell.row,
                family: cell.family,
                qualifier: cell.qualifier,
                timestamp: cell.timestamp,
                value: cell.value,
            });
        }
        self.has_room_in_row()
    }
}
