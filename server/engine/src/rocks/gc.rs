//! Full GC on RocksDB: flushes, compacts, then sweeps to drop what compaction cannot, such as tombstones.

use super::batch::range_keys;
use super::db::{LAST_GC_KEY, RocksEngine, SETTLED_KEY};
use super::series::EditBatch;
use crate::api::{Engine, EngineError, GcReport, GcSafePoint};
use crate::gc::policy::{GcContext, GcPolicy, Pass};
use crate::gc::stats::GcStats;
use crate::gc::sweep::sweep;
use crate::gc::trigger::{self, PersistedGc, TriggerInput};
use crate::read::iterator::Cancellable;
use rocksdb::{BottommostLevelCompaction, CompactOptions};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::CommitTs;

/// The result of a sweep.
pub(super) struct SweepResult {
    report: GcReport,
    stats: GcStats,
    /// The edits justify another GC, because the old entries occupy space until their files are rewritten.
    changed: bool,
}

impl RocksEngine {
    /// Implements [`Engine::collect_garbage`].
    pub(super) fn run_gc(&self, safe_point: GcSafePoint) -> Result<GcReport, EngineError> {
        let mut last = self.last_gc.lock();
        let (entries_written, schema) = (self.entries_written.load(Ordering::Acquire), self.schema.load_full());
        let input = TriggerInput {
            safe_point,
            schema: schema.as_ref(),
            entries_written,
            disk_bytes: self.disk_bytes(),
            range_tombstones: self.range_tombstones(),
            persisted: self.persisted_gc()?,
        };
        if !last.is_due(input) {
            return Ok(GcReport {
                skipped: true,
                ..GcReport::default()
            });
        }
        last.mark_failed();
        let settles = *self.sweeping.lock();
        self.flush()?;
        // Compact first. Compaction drops most garbage while rewriting, which leaves few edits for the sweep.
        let before = self.filter.cells_dropped.load(Ordering::Relaxed);
        self.compact();
        let compacted = self.filter.cells_dropped.load(Ordering::Relaxed) - before;
        let SweepResult {
            mut report,
            stats,
            changed,
        } = self.sweep(safe_point)?;
        report.cells_dropped += compacted;
        self.resume_compaction_drops(settles)?;
        let persisted = PersistedGc {
            now_micros: safe_point.now_micros,
            revision: schema.as_ref().map_or(0, |schema| schema.revision),
        };
        self.write(|batch| batch.put_cf(self.state_cf(), LAST_GC_KEY, persisted.encode()))?;
        self.flush()?;
        last.record(safe_point, schema, entries_written, stats, changed);
        Ok(report)
    }

    /// Lets compactions use the horizon again after a full one, unless a settle has run since the count was `settles`.
    fn resume_compaction_drops(&self, settles: u64) -> Result<(), EngineError> {
        let sweeping = self.sweeping.lock();
        if *sweeping == settles && self.filter.ignores_horizon.load(Ordering::SeqCst) {
            self.write(|batch| batch.delete_cf(self.state_cf(), SETTLED_KEY))?;
            self.filter.ignores_horizon.store(false, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Implements [`Engine::settle`].
    pub(super) fn run_settle(&self, id: u64, horizon: CommitTs) -> Result<(), EngineError> {
        if self.is_settled(id) {
            return Ok(());
        }
        let mut sweeping = self.sweeping.lock();
        // A concurrent call may have finished, and older entries may have arrived since.
        if self.is_settled(id) {
            return Ok(());
        }
        self.check()?;
        *sweeping += 1;
        self.filter.ignores_horizon.store(true, Ordering::SeqCst);
        self.write(|batch| batch.put_cf(self.state_cf(), SETTLED_KEY, []))?;
        self.flush()?;
        let swept = self.sweep_snapshot(|| GcSafePoint::without_expiry(horizon))?;
        // This also takes the obsolete range entries away from the compaction filter.
        self.flush()?;
        let written = trigger::weight(0, u64::from(swept.changed));
        self.entries_written.fetch_add(written, Ordering::Release);
        *self.settled.lock() = Some(id);
        Ok(())
    }

    /// Runs a full manual compaction with the background compaction rules, which keep tombstones. RocksDB flushes
    /// first, which makes more durable than the engine reports.
    pub fn compact(&self) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        for cf in self.data_cfs_in_use() {
            self.db.compact_range_cf_opt(cf, None::<&[u8]>, None::<&[u8]>, &options);
        }
    }

    /// Compactions of data column families since opening, including background ones; for tests and metrics.
    pub fn compactions(&self) -> u64 {
        self.filter.compactions.load(Ordering::Relaxed)
    }

    fn persisted_gc(&self) -> Result<Option<PersistedGc>, EngineError> {
        let found = self.db.get_cf(self.state_cf(), LAST_GC_KEY);
        let found = found.map_err(|e| self.error(&e))?;
        Ok(found.and_then(|bytes| PersistedGc::decode(&bytes)))
    }

    /// The sweep of a GC. Entries below the requested horizon arrive only after the engine's own has moved back, so
    /// reading that after the snapshot covers all that the snapshot holds.
    pub(super) fn sweep(&self, safe_point: GcSafePoint) -> Result<SweepResult, EngineError> {
        let _sweeping = self.sweeping.lock();
        self.sweep_snapshot(|| safe_point.clamped(self.writer.lock().purge_horizon))
    }

    /// Applies the GC policy to all entries and writes the edits. Then drops the range entries that they made obsolete.
    fn sweep_snapshot(&self, safe_point: impl FnOnce() -> GcSafePoint) -> Result<SweepResult, EngineError> {
        let (iter, ranges) = self.full_scan_iterator();
        let safe_point = safe_point();
        // Stop early on shutdown or poisoning, because reopening the directory waits for this scan.
        let should_continue = || !self.cancelled.load(Ordering::Relaxed) && self.check().is_ok();
        let iter = Cancellable::new(iter, &should_continue);
        let mut policy = GcPolicy::new(GcContext {
            schema: self.schema.load_full(),
            now_micros: safe_point.now_micros,
            ranges,
            purge_horizon: safe_point.purge_horizon,
            pass: Pass::Sweep,
        });
        let mut edits = EditBatch::default();
        let count = sweep(iter, &mut policy, |edit, family, placement| {
            self.buffer_edit(&mut edits, edit, family, placement)?;
            if edits.is_full() {
                self.write_edit_batch(std::mem::take(&mut edits))?;
            }
            Ok(())
        });
        for violation in policy.take_violations() {
            tracing::error!(dir = %self.dir.display(), "corruption: {violation}");
        }
        self.check()?;
        let count = count?;
        self.write_edit_batch(edits)?;
        let stats = policy.stats();
        let changed = count.tombstones_dropped > 0 || stats.is_significant(count.edits);
        let obsolete = policy.obsolete_ranges();
        if !obsolete.is_empty() {
            self.wait_for_write_stall()?;
            let mut current = self.ranges.write();
            self.write(|batch| range_keys(&obsolete).for_each(|key| batch.delete_cf(self.state_cf(), key)))?;
            Arc::make_mut(&mut current).remove_all(&obsolete);
            self.range_count.store(current.tombstones.len(), Ordering::Relaxed);
        }
        Ok(SweepResult {
            report: GcReport {
                cells_dropped: count.cells_dropped,
                tombstones_dropped: count.tombstones_dropped + obsolete.tombstones.len() as u64,
                skipped: false,
            },
            stats,
            changed,
        })
    }
}

#[cfg(test)]
#[path = "gc_tests.rs"]
mod tests;
