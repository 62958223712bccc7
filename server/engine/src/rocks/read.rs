//! Creates iterators and scanners over a consistent snapshot of all column families.

use super::db::SnapshotGuard;
use super::iterator::CellIterator;
use super::series::{LatestScope, RocksRowFamilies};
use super::tablet::RocksEngine;
use super::tablet_iterator::TabletIterator;
use super::view::{ReadMode, ReadView};
use crate::api::{CancelCheck, EngineError};
use crate::entry_batch::pass::Pass;
use crate::entry_batch::read::{EntryPage, EntrySpec, Snapshot, read_entries};
use crate::gc::target::Target;
use crate::key;
use crate::range_entry::RangeEntries;
use crate::read::iterator::{Cancellable, EntryIterator};
use crate::read::scanner::Scanner;
use crate::series::iterator::SeriesIterator;
use crate::series::merging_iterator::MergingIterator;
use crate::series::record_key::row_family_prefix;
use crate::series::row_family::{BufferLimits, TimeWindow};
use std::sync::Arc;
use tidemark_base::range::prefix_end;
use tidemark_base::{FamilyId, FamilySettings, ReadSpec, RowRange, TableSchema, TimestampRange};

/// The most bytes that an in-memory read may visit, counting some twice: about 3 ms with short cells.
const MEMORY_VISIT_MAX: u64 = 1 << 20;

/// The cells that the iterator of a scanner must have.
#[derive(Clone, Copy)]
pub(super) enum Versions {
    /// The newest visible cell of each column, as of now.
    Latest,
    All,
}

impl Versions {
    /// Returns the versions that `spec` needs, for a scanner that is given neither a cut nor an undo.
    pub(super) fn wanted_by(spec: &ReadSpec) -> Versions {
        if spec.filter.latest == Some(1) && spec.filter.as_of.is_none() {
            Versions::Latest
        } else {
            Versions::All
        }
    }
}

impl RocksEngine {
    pub(super) fn scanner(
        &self,
        spec: &ReadSpec,
        now_micros: i64,
        mode: ReadMode,
    ) -> Result<Scanner<TabletIterator<'_>>, EngineError> {
        self.scanner_with(spec, Versions::wanted_by(spec), now_micros, mode, |iter| iter)
    }

    /// Opens a scanner over the iterator that `wrap` returns.
    pub(super) fn scanner_with<'a, S: EntryIterator>(
        &'a self,
        spec: &ReadSpec,
        versions: Versions,
        now_micros: i64,
        mode: ReadMode,
        wrap: impl FnOnce(TabletIterator<'a>) -> S,
    ) -> Result<Scanner<S>, EngineError> {
        let lower = spec.ranges.first().filter(|range| !range.start.is_empty());
        let lower = lower.map(|range| key::row_prefix(&range.start));
        let upper = spec.ranges.last().and_then(|range| range.end.as_deref());
        let upper = upper.map(key::row_prefix);
        let view = ReadView {
            mode,
            lower: lower.as_deref(),
            upper: upper.as_deref(),
        };
        let schema = self.db.schema.load_full();
        let (mut iter, listed, ranges) = {
            let ranges = match mode {
                // Do not wait for the lock: a large batch holds it for milliseconds.
                ReadMode::MemoryOnly => self.db.ranges.try_read().ok_or_else(write_in_progress)?,
                ReadMode::Normal | ReadMode::Bulk => self.db.ranges.read(),
            };
            let windows = windows(schema.as_deref(), &ranges, spec.filter.timestamps);
            let limits = match mode {
                ReadMode::MemoryOnly => BufferLimits::NON_BLOCKING,
                ReadMode::Normal | ReadMode::Bulk => BufferLimits::DEFAULT,
            };
            let mut cells = self.cell_iterator(&view);
            let series = self.series.reader(&ranges);
            let needed = needed_times(&windows);
            let latest_scope = || LatestScope {
                cells: Box::new(self.cell_iterator(&view)),
                ranges: ranges.clone(),
                through: spec.filter.timestamps.to,
            };
            let row_families = match versions {
                _ if !self.db.uses_series() || !may_select_series(spec, schema.as_deref()) => None,
                Versions::Latest => Some(series.latest_row_families(&view, needed, latest_scope)?),
                Versions::All => Some(series.row_families(&view, needed)),
            };
            let listed = listed_times(needed, spec.filter.timestamps, &mut cells);
            (
                with_series(cells, row_families, windows, limits),
                listed,
                ranges.clone(),
            )
        };
        if view.only_row().is_none() {
            iter.list_rows_within(listed, self.db.indexed_rows(mode, spec.filter.timestamps));
        }
        let scanner = Scanner::new(wrap(iter), spec, schema.as_deref(), ranges, now_micros)?;
        let scanner = scanner.with_tombstone_memory(&self.db.shared.result_memory);
        Ok(match mode {
            ReadMode::MemoryOnly => scanner.with_visit_limit(MEMORY_VISIT_MAX),
            ReadMode::Normal | ReadMode::Bulk => scanner,
        })
    }

    /// Opens a cancellable scanner for a long read, bypassing the block cache.
    pub(super) fn bulk_scanner<'a>(
        &'a self,
        spec: &ReadSpec,
        versions: Versions,
        now_micros: i64,
        should_continue: CancelCheck<'a>,
    ) -> Result<Scanner<Cancellable<'a, TabletIterator<'a>>>, EngineError> {
        self.scanner_with(spec, versions, now_micros, ReadMode::Bulk, |iter| {
            iter.cancellable(should_continue)
        })
    }

    /// Returns an iterator for a full scan that bypasses the block cache, plus the range entries of its snapshot.
    pub(super) fn full_scan_iterator(&self) -> (TabletIterator<'_>, Arc<RangeEntries>) {
        let ranges = self.db.ranges.read();
        let view = ReadView::all(ReadMode::Bulk);
        (
            self.entry_iterator(view, Vec::new(), BufferLimits::DEFAULT, &ranges),
            ranges.clone(),
        )
    }

    /// Returns an iterator like [`RocksEngine::full_scan_iterator`], over the cell records of `rows` and the series
    /// cells of a target.
    pub(super) fn sweep_iterator(
        &self,
        rows: &RowRange,
        target: Option<&Target>,
    ) -> (TabletIterator<'_>, Arc<RangeEntries>) {
        let (lower, upper) = (key::row_prefix(&rows.start), rows.end.as_deref().map(key::row_prefix));
        let view = ReadView {
            mode: ReadMode::Bulk,
            lower: Some(&lower),
            upper: upper.as_deref(),
        };
        let ranges = self.db.ranges.read();
        let windows = target.zip(self.db.schema.load_full());
        let iter = match windows.and_then(|(target, schema)| target.windows(&schema, &ranges)) {
            Some(windows) => self.entry_iterator(view, windows, BufferLimits::DEFAULT, &ranges),
            None => TabletIterator::Cells(self.cell_iterator(&view)),
        };
        (iter, ranges.clone())
    }

    /// Returns an iterator that covers all tombstones and decodes no series record, plus the range entries.
    pub(super) fn tombstone_iterator(&self) -> (CellIterator<'_>, Arc<RangeEntries>) {
        let ranges = self.db.ranges.read();
        (self.cell_iterator(&ReadView::all(ReadMode::Normal)), ranges.clone())
    }

    /// Returns an iterator that covers at least the cells of one row and family within `timestamps`.
    pub(super) fn family_iterator(
        &self,
        row: &[u8],
        family: FamilyId,
        timestamps: TimestampRange,
    ) -> TabletIterator<'_> {
        let row_family = row_family_prefix(&key::row_prefix(row), family);
        let end = prefix_end(&row_family);
        let view = ReadView {
            mode: ReadMode::Normal,
            lower: Some(&row_family),
            upper: end.as_deref(),
        };
        let window = self.db.block_micros_of(family).map(|length| TimeWindow {
            family,
            timestamps,
            length,
        });
        self.entry_iterator(
            view,
            Vec::from_iter(window),
            BufferLimits::DEFAULT,
            &self.db.ranges.read(),
        )
    }

    /// Implements [`crate::RowReader::read_entries`].
    pub(super) fn read_entry_page(
        &self,
        spec: &EntrySpec<'_>,
        cursor: &[u8],
        should_continue: CancelCheck<'_>,
    ) -> Result<EntryPage, EngineError> {
        let schema = self.db.schema.load_full();
        let upper = spec.rows.end.as_deref().map(key::row_prefix);
        let view = ReadView {
            upper: upper.as_deref(),
            ..ReadView::all(ReadMode::Bulk)
        };
        let partitions = match spec.blocks_bytes {
            0 => Vec::new(),
            _ => self.series.changed_partitions(spec.after_hlc)?,
        };
        // Files are compressed, and a pass of several partitions should fit into one entry batch.
        let pass_bytes = (spec.blocks_bytes as u64 / 4).max(1);
        let (pass, within) = match cursor {
            [] => (Pass::plan(i64::MAX, &partitions, pass_bytes), cursor),
            _ => Pass::split(cursor).map_err(|e| EngineError::Invalid(format!("invalid entry cursor: {e}")))?,
        };
        let (cells, row_families, ranges) = {
            let ranges = self.db.ranges.read();
            let row_families = self
                .series
                .reader(&ranges)
                .row_families(&view, pass.times_of_all(schema.as_deref()));
            (self.cell_iterator(&view), row_families, ranges.clone())
        };
        let snapshot = Snapshot {
            cells,
            row_families,
            ranges: &ranges,
            schema: schema.as_deref(),
            pass,
        };
        let stored_bytes = |from: &[u8], to: &[u8]| self.series.bytes_between(from, to);
        let mut page = read_entries(snapshot, spec, within, should_continue, stored_bytes)?;
        let total_bytes = self.measure_cells() + partitions.iter().map(|(_, bytes)| bytes).sum::<u64>();
        pass.finish(&mut page, &partitions, pass_bytes, total_bytes);
        Ok(page)
    }

    /// Creates an iterator over all entries.
    fn entry_iterator(
        &self,
        view: ReadView<'_>,
        windows: Vec<TimeWindow>,
        limits: BufferLimits,
        snapshot_guard: &SnapshotGuard<'_>,
    ) -> TabletIterator<'_> {
        let series = self.series.reader(snapshot_guard);
        let open = || series.row_families(&view, needed_times(&windows));
        let row_families = self.db.uses_series().then(open);
        with_series(self.cell_iterator(&view), row_families, windows, limits)
    }

    pub(super) fn cell_iterator(&self, view: &ReadView<'_>) -> CellIterator<'_> {
        let open = |at| (at, self.db.raw_iterator_cf_opt(self.db.entries_cf(at), view.options()));
        CellIterator::new(self, self.db.cell_cfs_in_use().map(open))
    }
}

/// False if the read names only families with the cells layout. A scan of attributes then touches no reading.
fn may_select_series(spec: &ReadSpec, schema: Option<&TableSchema>) -> bool {
    let (Some(families), Some(schema)) = (&spec.filter.families, schema) else {
        return true;
    };
    let has_cells_layout = |id: &FamilyId| schema.family(*id).is_some_and(|it| it.layout.block_micros().is_none());
    !families.iter().all(has_cells_layout)
}

/// Adds the series cells, if there are any, to an iterator over cell records of the same snapshot.
fn with_series<'a>(
    cells: CellIterator<'a>,
    row_families: Option<RocksRowFamilies<'a>>,
    windows: Vec<TimeWindow>,
    limits: BufferLimits,
) -> TabletIterator<'a> {
    let Some(row_families) = row_families else {
        return TabletIterator::Cells(cells);
    };
    let series = SeriesIterator::within(row_families, limits, windows);
    TabletIterator::Both(Box::new(MergingIterator::new(cells, series)))
}

/// The timestamps of each series family that a read needs.
pub(super) fn windows(
    schema: Option<&TableSchema>,
    ranges: &RangeEntries,
    timestamps: TimestampRange,
) -> Vec<TimeWindow> {
    let families = schema.map_or(&[][..], |schema| &schema.families[..]);
    let window = |family: &FamilySettings| {
        let length = family.layout.block_micros()?;
        Some(TimeWindow::new(family.id, length, timestamps, ranges))
    };
    families.iter().filter_map(window).collect()
}

/// A range that covers the windows. Without any, every family is read in full.
pub(super) fn needed_times(windows: &[TimeWindow]) -> TimestampRange {
    let times = windows.iter().map(|window| window.timestamps);
    times.reduce(TimestampRange::hull).unwrap_or(TimestampRange::ALL)
}

/// The timestamps within which a row needs a block for a read of `wanted` to visit its series data. That is less than
/// `needed` only without cell records, because newer points may have evicted a large value that is stored as one.
pub(super) fn listed_times(
    needed: TimestampRange,
    wanted: TimestampRange,
    cells: &mut CellIterator<'_>,
) -> TimestampRange {
    if needed.to <= wanted.to {
        return needed;
    }
    cells.seek(&[]);
    if cells.entry().is_none() && cells.status().is_ok() {
        wanted
    } else {
        needed
    }
}

fn write_in_progress() -> EngineError {
    EngineError::NotInMemory("a write is in progress".to_owned())
}
