//! Runs sweeps on RocksDB: over a whole tablet, over one target, or over what tombstones cover.
//!
//! Each sweep reads its own snapshot. That is enough, because rows are independent and no entry at or below the horizon
//! can arrive between two snapshots. If the engine's horizon moves back, all later sweeps of the sweeper follow it.

use super::batch::range_keys;
use super::series::EditBatch;
use super::tablet::RocksEngine;
use super::tablet_iterator::TabletIterator;
use crate::api::{EngineError, GcReport, GcSafePoint};
use crate::gc::policy::{GcContext, GcPolicy, Pass};
use crate::gc::stats::GcStats;
use crate::gc::sweep::{Edit, SweepTotals, sweep};
use crate::gc::target::Target;
use crate::key::{self, EntryKind, Level};
use crate::range_entry::RangeEntries;
use crate::read::iterator::EntryIterator;
use crate::series::record_key::{partition_micros, partition_start};
use bytes::Bytes;
use parking_lot::MutexGuard;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::{CommitTs, FamilyId, RowRange, TableSchema};
use tidemark_runtime::Yielder;

/// A series of sweeps, which excludes all others.
pub(super) struct Sweeper<'a> {
    engine: &'a RocksEngine,
    now_micros: i64,
    /// The horizon of a settle, which does not follow the engine's.
    fixed_horizon: Option<CommitTs>,
    pub(super) totals: SweepTotals,
    /// The partitions in which cells were deleted.
    pub(super) edited: BTreeSet<(FamilyId, i64)>,
    _sweeping: MutexGuard<'a, u64>,
}

impl<'a> Sweeper<'a> {
    /// Starts the sweeps of a GC, after waiting for any others.
    pub(super) fn collecting(engine: &'a RocksEngine, safe_point: GcSafePoint) -> Sweeper<'a> {
        let sweeping = engine.sweeping.lock();
        let mut writer = engine.db.writer.lock();
        writer.sweep_horizon = safe_point.clamped(writer.purge_horizon).purge_horizon;
        Sweeper {
            fixed_horizon: None,
            now_micros: safe_point.now_micros,
            ..Sweeper::settling(engine, CommitTs::MIN, sweeping)
        }
    }

    /// Starts the sweep of a settle.
    pub(super) fn settling(engine: &'a RocksEngine, horizon: CommitTs, sweeping: MutexGuard<'a, u64>) -> Sweeper<'a> {
        Sweeper {
            engine,
            now_micros: GcSafePoint::without_expiry(horizon).now_micros,
            fixed_horizon: Some(horizon),
            totals: SweepTotals::default(),
            edited: BTreeSet::new(),
            _sweeping: sweeping,
        }
    }

    /// Entries below the requested horizon arrive only after the engine's own has moved back. Reading this after taking
    /// a snapshot therefore covers all that the snapshot holds.
    pub(super) fn horizon(&self) -> CommitTs {
        self.fixed_horizon
            .unwrap_or_else(|| self.engine.db.writer.lock().sweep_horizon)
    }

    pub(super) fn report(&self) -> GcReport {
        GcReport {
            cells_dropped: self.totals.cells_dropped,
            tombstones_dropped: self.totals.tombstones_dropped,
            skipped: false,
        }
    }

    /// Sweeps all entries, then drops the range entries that have become obsolete.
    pub(super) fn sweep_all(&mut self) -> Result<GcStats, EngineError> {
        let (iter, ranges) = self.engine.full_scan_iterator();
        let policy = self.run(iter, &[], ranges, Pass::Sweep)?;
        self.remove_ranges(&policy.obsolete_ranges())?;
        Ok(policy.stats())
    }

    /// Drops the garbage among the cells of a target, and keeps its tombstones.
    pub(super) fn sweep_cells(&mut self, target: &Target) -> Result<GcStats, EngineError> {
        self.sweep_target(target, Pass::PartialSweep)
    }

    /// Sweeps all cell records, and the series cells that may be evicted or overwritten: in all families, or in those
    /// with a version limit. Keeps the tombstones.
    pub(super) fn sweep_replaced(&mut self, in_all: bool) -> Result<GcStats, EngineError> {
        let (engine, mut stats) = (self.engine, GcStats::default());
        let mut from = Some(Bytes::new());
        while let Some(start) = from {
            let affected = engine.find_garbage(start.clone(), in_all)?;
            let end = affected.as_ref().map(|target| target.rows.start.clone());
            let others = RowRange { start, end };
            if !others.is_empty() {
                let (iter, ranges) = engine.sweep_iterator(&others, None);
                stats.add(
                    self.run(iter, &key::row_prefix(&others.start), ranges, Pass::PartialSweep)?
                        .stats(),
                );
            }
            from = affected.as_ref().and_then(|target| target.rows.end.clone());
            if let Some(target) = affected {
                stats.add(self.sweep_cells(&target)?);
            }
        }
        Ok(stats)
    }

    /// Drops the tombstones and obsolete limit entries up to the horizon, each after the cells that it hides.
    pub(super) fn sweep_tombstones(&mut self, schema: &TableSchema) -> Result<(), EngineError> {
        let engine = self.engine;
        let (iter, ranges) = engine.sweep_iterator(&RowRange::all(), None);
        let horizon = self.horizon();
        let should_continue = || engine.db.check_running().is_ok();
        let mut iter = iter.cancellable(&should_continue);
        iter.seek(&[]);
        while let Some(row) = next_deleted_row(&mut iter, horizon)? {
            self.sweep_deleted(&row, Pass::Sweep)?;
        }
        drop(iter);
        for target in Target::covering(&ranges.obsolete(horizon, Some(schema)), schema) {
            self.sweep_deleted(&target, Pass::PartialSweep)?;
        }
        self.remove_ranges(&ranges.obsolete(self.horizon(), Some(schema)))
    }

    fn sweep_deleted(&mut self, target: &Target, pass: Pass) -> Result<(), EngineError> {
        let before = self.totals.series_bytes;
        self.sweep_target(target, pass)?;
        if self.totals.series_bytes > before {
            self.engine.series.prune_directory(&target.rows)
        } else {
            Ok(())
        }
    }

    fn sweep_target(&mut self, target: &Target, pass: Pass) -> Result<GcStats, EngineError> {
        let (iter, ranges) = self.engine.sweep_iterator(&target.rows, Some(target));
        let start = key::row_prefix(&target.rows.start);
        Ok(self.run(iter, &start, ranges, pass)?.stats())
    }

    /// Applies the GC policy to the entries from `start` on, and writes the edits.
    fn run(
        &mut self,
        iter: TabletIterator<'_>,
        start: &[u8],
        ranges: Arc<RangeEntries>,
        pass: Pass,
    ) -> Result<GcPolicy, EngineError> {
        let engine = self.engine;
        let mut policy = GcPolicy::new(GcContext {
            schema: engine.db.schema.load_full(),
            now_micros: self.now_micros,
            ranges,
            purge_horizon: self.horizon(),
            pass,
        });
        let yielder = Yielder::for_background();
        let should_continue = || {
            yielder.yield_if_due();
            engine.db.check_running().is_ok()
        };
        let iter = iter.cancellable(&should_continue);
        let mut edits = EditBatch::default();
        let seen = engine.series.journal_end();
        let totals = sweep(iter, start, &mut policy, |edit, family, placement| {
            if let (Edit::Delete(key), true) = (&edit, placement.series) {
                self.edited.extend(partition_of(engine, key, family));
            }
            engine.series.buffer_edit(&mut edits, edit, family, placement)?;
            if edits.is_full() {
                engine.series.write_edit_batch(std::mem::take(&mut edits), seen)?;
            }
            Ok(())
        });
        for violation in policy.take_violations() {
            tracing::error!(dir = %engine.db.dir.display(), "corruption: {violation}");
        }
        engine.db.check()?;
        let totals = totals?;
        if totals.edits > 0 {
            engine.series.write_edit_batch(edits, seen)?;
        }
        self.totals.add(totals);
        Ok(policy)
    }

    fn remove_ranges(&mut self, obsolete: &RangeEntries) -> Result<(), EngineError> {
        let engine = self.engine;
        if obsolete.is_empty() {
            return Ok(());
        }
        // INV-125: a compaction may have dropped cells that were expired before the TTL was raised.
        for tombstone in obsolete.tombstones.iter().filter(|tombstone| tombstone.is_expiry()) {
            let mut editor = engine.series.edit();
            editor.discard_head_summary();
            editor.discard_summaries(tombstone)?;
        }
        engine.db.wait_for_write_stall()?;
        let mut current = engine.db.ranges.write();
        engine
            .db
            .write(|batch| range_keys(obsolete).for_each(|key| batch.delete_cf(engine.db.state_cf(), key)))?;
        Arc::make_mut(&mut current).remove_all(obsolete);
        engine.db.range_count.store(current.tombstones.len(), Ordering::Relaxed);
        self.totals.tombstones_dropped += obsolete.tombstones.len() as u64;
        Ok(())
    }
}

/// Moves past the next row that has tombstones at or below `horizon`, and returns what they cover.
fn next_deleted_row(iter: &mut impl EntryIterator, horizon: CommitTs) -> Result<Option<Target>, EngineError> {
    let mut found: Option<(Vec<u8>, Target)> = None;
    while let Some((key, value)) = iter.entry() {
        if found.as_ref().is_some_and(|(row, _)| !key.starts_with(row)) {
            break;
        }
        if value.first() == Some(&key::VALUE_TOMBSTONE) {
            let corrupt = |e| iter.corruption(format!("{e}: {key:02x?}"));
            let (row, tail) = key.split_at(key::escaped_len(key).map_err(corrupt)?);
            let tail = key::parse_tail(tail).map_err(corrupt)?;
            if let EntryKind::Tombstone { timestamps, commit_ts } = tail.kind
                && commit_ts <= horizon
            {
                let new = || (row.to_vec(), Target::new(RowRange::row(&key::unescaped(row))));
                let family = (tail.level != Level::Row).then_some(tail.family);
                found.get_or_insert_with(new).1.add(family, timestamps);
            }
        }
        iter.next();
    }
    // After an error, the row may have more tombstones.
    iter.status()?;
    Ok(found.map(|(_, target)| target))
}

/// The partition that holds a series cell.
fn partition_of(engine: &RocksEngine, key: &[u8], family: FamilyId) -> Option<(FamilyId, i64)> {
    let length = partition_micros(engine.db.block_micros_of(family)?);
    match key::parse_tail(&key[key::escaped_len(key).ok()?..]).ok()?.kind {
        EntryKind::Cell { timestamp, .. } => Some((family, partition_start(timestamp, length))),
        EntryKind::Tombstone { .. } => None,
    }
}
