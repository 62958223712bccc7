//! Reads a table or its changes for a backup, and loads them for a restore: [`Table::read_backup_page`],
//! [`Table::load`].

use crate::admin::{Family, TableInfo};
use crate::error::Result;
use crate::model::filter::wire_range;
use crate::rpc::call::Call;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use crate::table::Table;
use bytes::Bytes;
use std::time::Duration;
use tidemark_base::RowRange;
use tidemark_proto::v1;

/// Identifies the writes that a backup has seen. Store the numbers as they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupMark(pub [u64; 3]);

impl BackupMark {
    /// True if this mark also holds for the pages of `previous`, provided that their `mark_range` is the same.
    pub fn continues(&self, previous: &BackupMark) -> bool {
        self.0[0] == previous.0[0]
    }

    fn from_wire(wire: v1::BackupMark) -> BackupMark {
        BackupMark([wire.backup, wire.index, wire.now_micros.cast_unsigned()])
    }

    fn to_wire(self) -> v1::BackupMark {
        let [backup, index, now] = self.0;
        v1::BackupMark {
            backup,
            index,
            now_micros: now.cast_signed(),
        }
    }
}

/// How [`Table::read_backup_page`] relates a page to earlier ones. The default reads all cells.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct BackupPageOptions {
    /// The mark that an earlier backup got for all of the range. Only the changes since then are returned.
    pub since: Option<BackupMark>,
    /// Return all cells, and use `since` only for [`BackupPage::diverged`].
    pub full: bool,
    /// The previous page's mark, if its `mark_range` contains the start of the range.
    pub previous: Option<BackupMark>,
    /// The time as of which to read, as in [`Filter::as_of`](crate::Filter::as_of). If the time is set, the page has
    /// all cells, and no mark.
    pub as_of: Option<crate::Timestamp>,
    /// The previous page's `inside`.
    pub inside: Option<BackupPosition>,
}

impl BackupPageOptions {
    /// Sets [`since`](field@Self::since).
    pub fn since(mut self, since: impl Into<Option<BackupMark>>) -> BackupPageOptions {
        self.since = since.into();
        self
    }

    /// Sets [`full`](field@Self::full).
    pub fn full(mut self, full: bool) -> BackupPageOptions {
        self.full = full;
        self
    }

    /// Sets [`previous`](field@Self::previous).
    pub fn previous(mut self, previous: impl Into<Option<BackupMark>>) -> BackupPageOptions {
        self.previous = previous.into();
        self
    }

    /// Sets [`inside`](field@Self::inside).
    pub fn inside(mut self, inside: impl Into<Option<BackupPosition>>) -> BackupPageOptions {
        self.inside = inside.into();
        self
    }
}

/// The progress through a row that exceeds a page. After 10 minutes, using it may fail with `PIN_EXPIRED`.
#[derive(Clone, Debug, PartialEq)]
pub struct BackupPosition(v1::BackupPosition);

/// One page of a backup. `backup.proto` describes how to apply it to an earlier backup.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct BackupPage {
    /// The families when the page was read, with the IDs that `cells` and `blocks` use.
    pub families: Vec<(u32, Family)>,
    /// The time at which TTLs were evaluated, in microseconds since the Unix epoch.
    pub now_micros: i64,
    /// The rows that the page covers.
    pub range: RowRange,
    /// Packed cells, in row order.
    pub cells: Bytes,
    /// Packed blocks, in row order. They may repeat unchanged cells.
    pub blocks: Bytes,
    /// The page has all cells of the rows in these ranges.
    pub replaced_ranges: Vec<RowRange>,
    /// The page has all cells of its rows whose XXH3-64 modulo 16,384 is listed here, ascending.
    pub replaced_buckets: Vec<u32>,
    /// How many cells the rows have at or after `counted_from`, including those that the page leaves out as unchanged.
    pub visible_cells: u64,
    /// A timestamp. It is `i64::MIN` unless the tablet has skipped older, unchanged cells without reading them.
    pub counted_from: i64,
    /// The tablet cannot prove that it has the writes that `since` has seen, as after a rollback.
    pub diverged: bool,
    /// The `since` for the next backup of the page's rows.
    pub mark: Option<BackupMark>,
    /// The rows of the tablet that was read.
    pub mark_range: RowRange,
    /// The position within the page's only row, if more pages of that row follow. Pass the position with the same
    /// range.
    pub inside: Option<BackupPosition>,
}

/// Cells of a backup for [`Table::load`], in row order, with the family IDs of the table that gets them. At most 16
/// MiB.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LoadBatch {
    /// At each coordinate the greatest layer wins, and any ordinary write wins over all layers.
    pub layer: u16,
    /// Contains all rows of the batch. Each tablet that overlaps it gets a request.
    pub rows: RowRange,
    /// Packed cells.
    pub cells: Bytes,
    /// Packed blocks.
    pub blocks: Bytes,
}

impl LoadBatch {
    /// An empty batch for these rows.
    pub fn new(layer: u16, rows: RowRange) -> LoadBatch {
        LoadBatch {
            layer,
            rows,
            cells: Bytes::new(),
            blocks: Bytes::new(),
        }
    }

    /// Sets [`cells`](field@Self::cells).
    pub fn cells(mut self, cells: Bytes) -> LoadBatch {
        self.cells = cells;
        self
    }

    /// Sets [`blocks`](field@Self::blocks).
    pub fn blocks(mut self, blocks: Bytes) -> LoadBatch {
        self.blocks = blocks;
        self
    }
}

impl Table {
    /// Reports a complete backup of the table with this `history`, for [`crate::Admin::backups`]. It has the writes
    /// that the region had `age` ago. Everyone who may monitor the region sees the location.
    pub async fn record_backup(&self, history: &str, id_and_location: (&str, &str), age: Duration) -> Result<()> {
        let (id, location) = id_and_location;
        self.report_backup(history, id, location, Some(age)).await
    }

    /// Reports that a backup has been removed or is damaged, so that it no longer counts.
    pub async fn record_lost_backup(&self, history: &str, id_and_location: (&str, &str)) -> Result<()> {
        let (id, location) = id_and_location;
        self.report_backup(history, id, location, None).await
    }

    async fn report_backup(&self, history: &str, id: &str, location: &str, age: Option<Duration>) -> Result<()> {
        let reported_at = tokio::time::Instant::now();
        let attempt = |target: Target| {
            let request = target.request(v1::RecordBackupRequest {
                table: self.name.to_string(),
                history: history.to_owned(),
                backup: id.to_owned(),
                location: location.to_owned(),
                age_ms: age.map_or(0, |age| (age + reported_at.elapsed()).as_millis() as u64),
                lost: age.is_none(),
            });
            async move { Ok(target.data().record_backup(request).await.map(drop)?) }
        };
        self.shared.call(self.call(None, Idempotency::ReadOnly), attempt).await
    }

    /// Reads the first page of `range`: all cells, or the changes since a mark. Use a handle that is pinned to the
    /// region in which `table` was read. Fails with `TABLE_NOT_FOUND` if the table has been dropped since.
    pub async fn read_backup_page(
        &self,
        table: &TableInfo,
        range: &RowRange,
        options: BackupPageOptions,
    ) -> Result<BackupPage> {
        let request = v1::ReadBackupPageRequest {
            table: self.name.to_string(),
            table_id: table.id,
            revision: table.revision,
            range: Some(wire_range(range)),
            since: options.since.map(BackupMark::to_wire),
            full: options.full,
            as_of_micros: options.as_of.map(|time| time.as_micros()),
            previous: options.previous.map(BackupMark::to_wire),
            inside: options.inside.map(|position| position.0),
        };
        let options = &self.shared.options;
        let call = Call {
            timeout: options.request_timeout.max(options.retry.deadline / 2),
            ..self.call(Some(&range.start[..]), Idempotency::ReadOnly)
        };
        let attempt = |mut target: Target| {
            target.headers.allow_stale = self.allows_stale;
            let request = target.request(request.clone());
            async move { Ok(self.unwrap_read(target.data().read_backup_page(request).await?)) }
        };
        self.shared.call(call, attempt).await.map(page)
    }

    /// Stores a batch, one tablet after the other, and returns the number of cells stored. Batches can be repeated and
    /// sent in any order. The table must never have had peers or deletes. Use a handle as for
    /// [`Table::read_backup_page`].
    pub async fn load(&self, table: &TableInfo, batch: LoadBatch) -> Result<u64> {
        let mut request = v1::LoadRequest {
            table: self.name.to_string(),
            table_id: table.id,
            row: batch.rows.start.clone(),
            layer: batch.layer.into(),
            cells: batch.cells,
            blocks: batch.blocks,
        };
        let (options, mut cells) = (&self.shared.options, 0);
        loop {
            let call = Call {
                timeout: options.request_timeout.max(options.retry.deadline / 2),
                ..self.call(Some(&request.row[..]), Idempotency::Idempotent)
            };
            let attempt = |target: Target| {
                let request = target.request(request.clone());
                async move { Ok(target.data().load(request).await?.into_inner()) }
            };
            let response = self.shared.call(call, attempt).await?;
            cells += response.cells;
            match response.tablet_end.filter(|end| batch.rows.contains(end)) {
                Some(end) => request.row = end,
                None => return Ok(cells),
            }
        }
    }
}

fn page(response: v1::ReadBackupPageResponse) -> BackupPage {
    let range = |wire: v1::RowRange| RowRange {
        start: wire.start,
        end: wire.end,
    };
    let families = response.families.into_iter();
    BackupPage {
        families: families.map(|family| (family.id, Family::from(family))).collect(),
        now_micros: response.now_micros,
        range: range(response.range.unwrap_or_default()),
        cells: response.cells,
        blocks: response.blocks,
        replaced_ranges: response.replaced_ranges.into_iter().map(range).collect(),
        replaced_buckets: response.replaced_buckets,
        visible_cells: response.visible_cells,
        counted_from: response.counted_from,
        diverged: response.diverged,
        mark: response.mark.map(BackupMark::from_wire),
        mark_range: range(response.mark_range.unwrap_or_default()),
        inside: response.inside.map(BackupPosition),
    }
}
