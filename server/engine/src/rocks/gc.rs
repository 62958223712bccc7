//! GC on RocksDB (ADR 44). A small tablet is compacted and swept as a whole. A large one follows a [`Plan`].

use super::db::{GC_LEDGER_KEY, SETTLED_KEY};
use super::sweeper::Sweeper;
use super::tablet::RocksEngine;
use crate::api::{Changes, Engine, EngineError, Feed, GcReport, GcSafePoint, Maintenance};
use crate::gc::plan::{Ledger, Plan, PlanInput, Unit};
use crate::gc::stats::GcStats;
use crate::gc::target::Target;
use crate::gc::trigger::{LastGc, TriggerInput};
use crate::range_entry::RangeEntries;
use rocksdb::properties::TOTAL_SST_FILES_SIZE;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use tidemark_base::{CommitTs, FamilyId, RowRange, TableSchema};

/// Files are rewritten once a sweep has deleted this fraction of their size, counted before compression. Less is left
/// to background compaction, which rewrites every file within 64 days.
const REWRITE_DIVISOR: u64 = 8;

impl RocksEngine {
    /// Implements [`crate::Maintenance::collect_garbage`].
    pub(super) fn run_gc(&self, safe_point: GcSafePoint) -> Result<GcReport, EngineError> {
        let mut last = self.last_gc.lock();
        if !self.is_small(&last) {
            return self.collect_parts(safe_point, Ledger::plan);
        }
        let input = self.trigger_input(safe_point);
        if !last.is_due(&input) {
            return Ok(GcReport::SKIPPED);
        }
        *last = LastGc::Unknown;
        let settles = *self.sweeping.lock();
        self.series.flush()?;
        // Compact first. Compaction drops most garbage while rewriting, which leaves few edits for the sweep.
        let before = self.db.filter.cells_dropped.load(Ordering::Relaxed);
        self.compact();
        let compacted = self.db.filter.cells_dropped.load(Ordering::Relaxed) - before;
        let mut sweeper = Sweeper::collecting(self, safe_point);
        let stats = sweeper.sweep_all()?;
        let (mut report, edits) = (sweeper.report(), sweeper.totals.edits);
        drop(sweeper);
        report.cells_dropped += compacted;
        self.series.prune_directory(&RowRange::all())?;
        // The ledger may predate a settle, which only the flag that is cleared next would reveal.
        self.db
            .write(|batch| batch.delete_cf(self.db.state_cf(), GC_LEDGER_KEY))?;
        self.resume_compaction_drops(settles)?;
        self.series.flush()?;
        *last = LastGc::done(input, stats, edits > 0);
        Ok(report)
    }

    /// Implements [`crate::Maintenance::is_gc_due`].
    pub(super) fn has_gc_work(&self, safe_point: GcSafePoint) -> Result<bool, EngineError> {
        let last = self.last_gc.lock();
        if self.is_small(&last) {
            return Ok(last.is_due(&self.trigger_input(safe_point)));
        }
        let (Some(schema), ranges) = (self.db.schema.load_full(), self.db.ranges.read().clone()) else {
            return Ok(false);
        };
        let input = self.plan_input(safe_point, &schema, &ranges)?;
        let mut ledger = self.ledger(safe_point)?;
        self.pass_clean_partitions(&mut ledger, &input)?;
        Ok(!ledger.plan(&input).is_empty())
    }

    /// Records the due partitions as examined, up to the first with overwritten cells. That drops nothing, so it needs
    /// no durable safe point, and appends never cost the flushes of a GC.
    fn pass_clean_partitions(&self, ledger: &mut Ledger, input: &PlanInput<'_>) -> Result<(), EngineError> {
        let before = ledger.clone();
        for (family, start) in ledger.plan(input).partitions {
            let (mut stats, mut is_clean) = (GcStats::default(), true);
            stats.entries = self.series.find_overwrites(family, start, |_, _, _| {
                is_clean = false;
                Ok(())
            })?;
            if !is_clean {
                break;
            }
            let start = Some(start);
            let unit = Unit { family, start };
            let bytes = input.units.get(&unit).copied().unwrap_or(0);
            ledger.record_unit(unit, bytes, stats, input.safe_point.now_micros);
        }
        if *ledger != before {
            ledger.forget_dropped(input);
            self.db
                .write(|batch| batch.put_cf(self.db.state_cf(), GC_LEDGER_KEY, ledger.encode()))?;
            self.db.request_flush();
        }
        Ok(())
    }

    /// Runs every task of a large tablet's GC, whatever the size of the tablet and whether or not they are due; for
    /// tests.
    #[cfg(any(test, feature = "testing"))]
    pub fn collect_as_large(&self, safe_point: GcSafePoint) -> Result<GcReport, EngineError> {
        let _last = self.last_gc.lock();
        self.collect_parts(safe_point, |_, input| Plan::exhaustive(input))
    }

    fn is_small(&self, last: &LastGc) -> bool {
        let flushed = self
            .disk_bytes()
            .saturating_sub(self.feed_disk_bytes() + self.changes_disk_bytes());
        last.is_small(flushed + self.unflushed_bytes())
    }

    fn trigger_input(&self, safe_point: GcSafePoint) -> TriggerInput {
        TriggerInput {
            safe_point,
            entries_written: self.entries_written.load(Ordering::Acquire),
            schema: self.db.schema.load_full(),
        }
    }

    fn ledger(&self, safe_point: GcSafePoint) -> Result<Ledger, EngineError> {
        let found = self.db.get_cf(self.db.state_cf(), GC_LEDGER_KEY);
        match found.map_err(|e| self.db.error(&e))? {
            Some(bytes) => Ledger::decode(&bytes).map_err(|e| self.db.corruption(format!("GC ledger: {e}"))),
            None => Ok(Ledger::new(safe_point.now_micros)),
        }
    }

    fn plan_input<'a>(
        &self,
        safe_point: GcSafePoint,
        schema: &'a TableSchema,
        ranges: &'a RangeEntries,
    ) -> Result<PlanInput<'a>, EngineError> {
        let (purge_horizon, newest_tombstone) = {
            let writer = self.db.writer.lock();
            (writer.purge_horizon, writer.newest_tombstone)
        };
        Ok(PlanInput {
            safe_point: safe_point.clamped(purge_horizon),
            schema,
            ranges,
            newest_tombstone,
            expects_garbage: self.expects_garbage.load(Ordering::SeqCst)
                || self.db.filter.ignores_horizon.load(Ordering::SeqCst),
            units: self.measure_units(ranges)?,
        })
    }

    fn measure_units(&self, ranges: &RangeEntries) -> Result<BTreeMap<Unit, u64>, EngineError> {
        let mut units = BTreeMap::new();
        for (family, start) in self.series.partitions(usize::MAX)? {
            let bytes = self.series.partition_bytes(family, start).max(1);
            let start = (!ranges.is_limited(family)).then_some(start);
            *units.entry(Unit { family, start }).or_default() += bytes;
        }
        Ok(units)
    }

    /// The GC of a large tablet.
    fn collect_parts(
        &self,
        safe_point: GcSafePoint,
        plan: impl FnOnce(&Ledger, &PlanInput<'_>) -> Plan,
    ) -> Result<GcReport, EngineError> {
        let settles = *self.sweeping.lock();
        let (Some(schema), ranges) = (self.db.schema.load_full(), self.db.ranges.read().clone()) else {
            return Ok(GcReport::SKIPPED);
        };
        let (input, mut ledger) = (self.plan_input(safe_point, &schema, &ranges)?, self.ledger(safe_point)?);
        let plan = plan(&ledger, &input);
        if plan.is_empty() {
            return Ok(GcReport::SKIPPED);
        }
        let before = self.db.filter.cells_dropped.load(Ordering::Relaxed);
        self.series.flush()?;
        if plan.compact_cells {
            self.compact_cells();
        }
        let mut sweeper = Sweeper::collecting(self, input.safe_point);
        self.run_sweeps(&plan, &input, &mut sweeper, &mut ledger)?;
        ledger.record_plan(&plan, &input, sweeper.horizon());
        let (mut report, totals, edited) = (sweeper.report(), sweeper.totals, std::mem::take(&mut sweeper.edited));
        drop(sweeper);
        if plan.prune_directory {
            self.series.prune_directory(&RowRange::all())?;
        }
        // This also takes the obsolete range entries away from the compaction filter.
        if totals.edits > 0 || plan.sweep_tombstones {
            self.series.flush()?;
        }
        let cell_sizes = self.db.cell_cfs_in_use().map(|cf_index| self.db.entries_cf(cf_index));
        let cell_bytes: u64 = cell_sizes
            .map(|cf| self.db.property(cf, TOTAL_SST_FILES_SIZE.as_c_str()))
            .sum();
        if totals.cell_bytes > cell_bytes / REWRITE_DIVISOR {
            self.compact_cells();
        }
        self.rewrite_partitions(&edited, totals.series_bytes, &ranges, &mut ledger)?;
        // Compactions fail silently when they are cancelled.
        self.db.check_running()?;
        self.db
            .write(|batch| batch.put_cf(self.db.state_cf(), GC_LEDGER_KEY, ledger.encode()))?;
        if input.expects_garbage {
            self.expects_garbage.store(false, Ordering::SeqCst);
            self.resume_compaction_drops(settles)?;
        }
        self.db.request_flush();
        report.cells_dropped += self.db.filter.cells_dropped.load(Ordering::Relaxed) - before;
        Ok(report)
    }

    fn run_sweeps(
        &self,
        plan: &Plan,
        input: &PlanInput<'_>,
        sweeper: &mut Sweeper<'_>,
        ledger: &mut Ledger,
    ) -> Result<(), EngineError> {
        let now_micros = input.safe_point.now_micros;
        if plan.sweep_tombstones {
            sweeper.sweep_tombstones(input.schema)?;
        }
        if plan.sweep_cells_and_limited {
            let stats = sweeper.sweep_replaced(false)?;
            for (unit, bytes) in input.units.iter().filter(|(unit, _)| unit.start.is_none()) {
                ledger.record_unit(*unit, *bytes, stats, now_micros);
            }
        }
        for &(family, start) in &plan.partitions {
            let stats = self.sweep_overwritten(family, start, sweeper)?;
            let start = Some(start);
            let unit = Unit { family, start };
            ledger.record_unit(unit, input.units.get(&unit).copied().unwrap_or(0), stats, now_micros);
        }
        Ok(())
    }

    /// Sweeps the time blocks of a partition that have several cells at one coordinate. The statistics count points.
    fn sweep_overwritten(
        &self,
        family: FamilyId,
        start: i64,
        sweeper: &mut Sweeper<'_>,
    ) -> Result<GcStats, EngineError> {
        let mut stats = GcStats::default();
        stats.entries = self.series.find_overwrites(family, start, |row, timestamps, points| {
            let mut target = Target::new(RowRange::row(row));
            target.add(Some(family), timestamps);
            if let Some(first) = sweeper.sweep_cells(&target)?.first_recent {
                stats.record_recent(first);
                stats.recent += points.saturating_sub(1);
            }
            Ok(())
        })?;
        Ok(stats)
    }

    /// Compacts the edited partitions if the deleted values are a large part of them.
    fn rewrite_partitions(
        &self,
        edited: &BTreeSet<(FamilyId, i64)>,
        deleted_bytes: u64,
        ranges: &RangeEntries,
        ledger: &mut Ledger,
    ) -> Result<(), EngineError> {
        let sizes = edited
            .iter()
            .map(|(family, start)| self.series.partition_bytes(*family, *start));
        if deleted_bytes <= sizes.sum::<u64>() / REWRITE_DIVISOR {
            return Ok(());
        }
        for (family, start) in edited {
            self.series.compact_partition(*family, *start);
        }
        let is_edited = |unit: &Unit| unit.start.is_none_or(|start| edited.contains(&(unit.family, start)));
        for (unit, bytes) in self
            .measure_units(ranges)?
            .into_iter()
            .filter(|(unit, _)| is_edited(unit))
        {
            ledger.record_shrunk(unit, bytes);
        }
        Ok(())
    }

    /// Lets compactions use the horizon again after a full one, unless a settle has run since the count was `settles`.
    fn resume_compaction_drops(&self, settles: u64) -> Result<(), EngineError> {
        let sweeping = self.sweeping.lock();
        if *sweeping == settles && self.db.filter.ignores_horizon.load(Ordering::SeqCst) {
            self.db
                .write(|batch| batch.delete_cf(self.db.state_cf(), SETTLED_KEY))?;
            self.db.filter.ignores_horizon.store(false, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Implements [`crate::Maintenance::settle`].
    pub(super) fn run_settle(&self, id: u64, horizon: CommitTs) -> Result<(), EngineError> {
        if self.is_settled(id) {
            Ok(())
        } else {
            self.db.shared.in_turn(|| self.sweep_to_settle(id, horizon))
        }
    }

    fn sweep_to_settle(&self, id: u64, horizon: CommitTs) -> Result<(), EngineError> {
        let mut sweeping = self.sweeping.lock();
        // A concurrent call may have finished, and older entries may have arrived since.
        if self.is_settled(id) {
            return Ok(());
        }
        self.db.check()?;
        *sweeping += 1;
        self.db.filter.ignores_horizon.store(true, Ordering::SeqCst);
        self.db
            .write(|batch| batch.put_cf(self.db.state_cf(), SETTLED_KEY, []))?;
        let mut sweeper = Sweeper::settling(self, horizon, sweeping);
        if let Some(schema) = self.db.schema.load_full() {
            sweeper.sweep_tombstones(&schema)?;
            sweeper.sweep_replaced(true)?;
        }
        // Most tablets have nothing to drop. The flag becomes durable no later than the entries that need it.
        match sweeper.totals.edits {
            0 => self.drop_removed_ranges_from_filter(),
            _ => self.series.flush()?,
        }
        self.entries_written.fetch_add(sweeper.totals.edits, Ordering::Release);
        *self.settled.lock() = Some(id);
        Ok(())
    }

    /// Stops compactions from using the range entries that a sweep has removed. They hid no cell, so it does not matter
    /// if a crash brings them back: the replay settles again before it applies anything older.
    fn drop_removed_ranges_from_filter(&self) {
        let _no_flush = self.db.flushing.lock();
        let mut removed = RangeEntries::clone(&self.db.filter.ranges());
        removed.remove_all(&self.db.ranges.read());
        self.db.filter.remove_ranges(&removed);
    }

    /// Runs a full manual compaction with the background compaction rules, which keep tombstones. RocksDB flushes
    /// first, which makes more durable than the engine reports.
    pub fn compact(&self) {
        for cf in self.db.data_cfs_in_use() {
            self.db.compact_keys(cf, None, None);
        }
    }

    fn compact_cells(&self) {
        for cf_index in self.db.cell_cfs_in_use() {
            self.db.compact_keys(self.db.entries_cf(cf_index), None, None);
        }
    }

    /// Compactions of data column families since opening, including background ones; for tests and metrics.
    pub fn compactions(&self) -> u64 {
        self.db.filter.compactions.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
#[path = "gc_tests.rs"]
mod tests;
