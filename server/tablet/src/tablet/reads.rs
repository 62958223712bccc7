//! Reads on a tablet replica: the read index, cell reads, digests and aggregations.

use super::Tablet;
use crate::error;
use crate::read::{self, ReadEnd, Reader};
use crate::restore::check_loaded;
use crate::shared::Shared;
use tidemark_base::aggregate::Accumulator;
use tidemark_base::{CommitTs, Error, ReadFilter, ReadSpec, Reason, Result, RowRange, TimestampRange, limits};
use tidemark_engine::row_cache::is_cacheable_read;
use tidemark_engine::{Access, CancelCheck, CellVisitor, EngineError, RangeDigest};
use tidemark_runtime::Permit;

impl Tablet {
    /// Performs a Raft read index. Reads that start after it returns are linearizable.
    pub async fn read_index(&self) -> Result<()> {
        let barrier = self.inner.group.read_index().await;
        // INV-58: after the barrier. The children serve only once a leader has applied the retirement, so if this one
        // has not, they have taken no write yet.
        self.inner.shared.check_not_retired()?;
        barrier.map_err(|e| error::read(&self.inner.shared.descriptor, e))
    }

    /// Calls `each` for every matching cell in order, with the storage bytes visited so far, until it returns false.
    /// With `in_memory` the call never waits for the disk; otherwise run it on a blocking thread. The read fails once
    /// `should_continue` returns false.
    pub fn read_cells(
        &self,
        spec: &ReadSpec,
        in_memory: bool,
        should_continue: CancelCheck<'_>,
        each: CellVisitor<'_>,
    ) -> Result<ReadEnd> {
        debug_assert!(spec.is_normalized(), "the ranges overlap or do not ascend");
        self.check_loaded(&spec.filter)?;
        let engine = self.engine().map_err(error::engine_error)?;
        let reader = Reader {
            engine: &*engine,
            now_micros: self.now_micros(),
            in_memory,
        };
        let end = if is_cacheable_read(spec) {
            reader.read_latest(spec, should_continue, each)
        } else {
            reader.read_all(spec, should_continue, each)
        };
        self.check_history(spec.filter.as_of)?;
        match end {
            Err(EngineError::NotInMemory(_)) if in_memory => Ok(ReadEnd::NotInMemory),
            end => end.map_err(error::engine_error),
        }
    }

    /// Reads like [`Tablet::read_cells`], but only from the row cache. Returns false if the cache could not serve the
    /// whole read; the cells delivered until then are correct but incomplete.
    pub fn read_cached(&self, spec: &ReadSpec, each: CellVisitor<'_>) -> bool {
        if !is_cacheable_read(spec) || self.check_loaded(&spec.filter).is_err() {
            return false;
        }
        let Ok(engine) = self.engine() else { return false };
        let reader = Reader {
            engine: &*engine,
            now_micros: self.now_micros(),
            in_memory: true,
        };
        reader.read_cached(spec, each)
    }

    /// True if a read on a blocking thread must reserve [`read::READ_BYTES_MAX`], because it may decode series or load
    /// a large cell (INV-131).
    pub fn reads_need_memory(&self) -> bool {
        self.schema().is_some_and(|schema| read::decodes_blocks(&schema))
            || self.engine().is_ok_and(|engine| engine.has_large_cells())
    }

    /// Evicts part of the row cache, if the node's budget for it is exhausted.
    pub fn evict_row_cache(&self) {
        if let Ok(engine) = self.engine() {
            engine.evict_row_cache();
        }
    }

    /// Waits for the memory of one bounded step of background work (INV-131). The thread that reads must hold the
    /// permit.
    pub async fn reserve_decoding(&self) -> Option<Permit> {
        let memory = &self.inner.decoding_memory;
        memory.acquire(read::READ_BYTES_MAX.min(memory.capacity())).await.ok()
    }

    /// The time at which reads evaluate expiry, in microseconds.
    pub fn now_micros(&self) -> i64 {
        self.inner.shared.clock.now_micros()
    }

    /// Computes the digest of the visible cells in `range` (R25), as of `now_micros`. Fails with `TIMESTAMP_INVALID` if
    /// that is further back than the clocks of regions may differ, and a cell has expired since.
    ///
    /// The scan runs on a blocking thread and is cancelled when this future is dropped. `guard`, typically a
    /// concurrency permit, is dropped when that thread finishes.
    pub async fn digest(&self, range: RowRange, now_micros: i64, guard: impl Send + 'static) -> Result<RangeDigest> {
        self.check_loaded(&ReadFilter::default())?;
        let shared = self.inner.shared.clone();
        let range = range.intersect(&shared.descriptor.range);
        if range.is_empty() {
            return Ok(RangeDigest::default());
        }
        read::spawn_scan(guard, move |should_continue| {
            digest(&shared, &range, now_micros, should_continue)
        })
        .await
    }

    /// Aggregates like [`Tablet::aggregate`], on the calling thread. Returns `None` unless the data is small and in
    /// memory.
    pub fn aggregate_in_memory<A: Accumulator>(
        &self,
        spec: &mut ReadSpec,
        now_micros: i64,
        mut out: A,
    ) -> Result<Option<A>> {
        if !self.clip(spec) {
            return Ok(Some(out));
        }
        match self
            .store()
            .and_then(|store| store.aggregate_in_memory(spec, now_micros, &mut out))
        {
            Ok(is_done) => Ok(is_done.then_some(out)),
            Err(error) => Err(error.object(self.descriptor().to_string())),
        }
    }

    /// Adds the cells that `spec` selects in this tablet, as of `now_micros`, to `out`, and returns that.
    /// Cancellation and `guard` work as in [`Tablet::digest`].
    pub async fn aggregate<A: Accumulator + Send + 'static>(
        &self,
        mut spec: ReadSpec,
        now_micros: i64,
        mut out: A,
        guard: impl Send + 'static,
    ) -> Result<A> {
        if !self.clip(&mut spec) {
            return Ok(out);
        }
        let tablet = self.clone();
        let as_of = spec.filter.as_of;
        let scan = read::spawn_scan(guard, move |should_continue| {
            tablet
                .store()?
                .aggregate(&spec, now_micros, &mut out, should_continue)?;
            Ok(out)
        });
        let out = scan
            .await
            .map_err(|error| error.object(self.descriptor().to_string()))?;
        self.check_history(as_of).map(|()| out)
    }

    /// Fails if a restore has yet to load cells that the filter selects.
    pub(super) fn check_loaded(&self, filter: &ReadFilter) -> Result<()> {
        let (Some(schema), table) = (self.schema(), &self.descriptor().table_name) else {
            return Ok(());
        };
        check_loaded(&schema, table, filter).map_err(|error| error.object(format!("table {table}")))
    }

    /// Limits `spec` to this tablet's rows. Returns false if it then selects nothing.
    fn clip(&self, spec: &mut ReadSpec) -> bool {
        let rows = &self.descriptor().range;
        let ranges = spec.ranges.iter().map(|range| range.intersect(rows));
        spec.ranges = ranges.filter(|range| !range.is_empty()).collect();
        debug_assert!(spec.is_normalized(), "the ranges overlap or do not ascend");
        !spec.ranges.is_empty() && spec.filter.timestamps.from <= spec.filter.timestamps.to
    }
}

fn digest(shared: &Shared, rows: &RowRange, now_micros: i64, should_continue: CancelCheck<'_>) -> Result<RangeDigest> {
    check_none_expired(shared, rows, now_micros, should_continue)?;
    let digest = shared
        .engine()
        .and_then(|engine| engine.digest(rows, TimestampRange::ALL, CommitTs::MAX, now_micros, should_continue));
    digest.map_err(|e| error::engine(&shared.descriptor, e))
}

/// INV-105: fails if a read as of `then_micros` would return a cell that has expired.
fn check_none_expired(
    shared: &Shared,
    rows: &RowRange,
    then_micros: i64,
    should_continue: CancelCheck<'_>,
) -> Result<()> {
    let now_micros = shared.clock.now_micros();
    let is_past = then_micros < now_micros - limits::MAX_OFFSET_MS as i64 * 1_000;
    let Some(schema) = shared.schema().filter(|_| is_past) else {
        return Ok(());
    };
    let engine = shared.engine().map_err(error::engine_error)?;
    for family in &schema.families {
        let Some(ttl) = family.ttl_micros else { continue };
        let mut spec = ReadSpec {
            ranges: vec![rows.clone()],
            ..ReadSpec::default()
        };
        (spec.filter.families, spec.filter.timestamps.to) = (Some(vec![family.id]), now_micros.saturating_sub(ttl));
        let cursor = engine.read_with(&spec, then_micros, Access::AsOf(CommitTs::MAX, should_continue));
        if cursor
            .and_then(|mut cursor| cursor.advance())
            .map_err(error::engine_error)?
        {
            let message = format!(
                "cells of family {} have expired since the time of the digest",
                family.name
            );
            return Err(Error::invalid(Reason::TimestampInvalid, message)
                .action("choose a time at which all digests will have ended: tidemark digest TABLE --now +1h"));
        }
    }
    Ok(())
}
