//! [`Store`]: a replica's engine as the layers above use it, with the errors that they report (ADR 87).

use super::Tablet;
use crate::error::engine_error;
use std::sync::Arc;
use tidemark_base::aggregate::Accumulator;
use tidemark_base::{CellRef, ReadFilter, ReadSpec, Result, TableSchema};
use tidemark_engine::read::pattern::Pattern;
use tidemark_engine::{
    Access, CancelCheck, CellCursor, Engine, EngineError, FeedRecord, Fingerprint, FingerprintCursor, FingerprintRead,
};

/// The data of a replica. Reads block, so run them on a blocking thread. If a snapshot replaces the replica's engine,
/// this one stays readable.
pub struct Store {
    engine: Arc<dyn Engine>,
    tablet: Tablet,
}

/// The visible cells of one snapshot.
pub struct Cursor<'a>(Box<dyn CellCursor + 'a>);

impl Tablet {
    /// Fails once the tablet has stopped.
    pub fn store(&self) -> Result<Store> {
        Ok(Store {
            engine: self.engine().map_err(engine_error)?,
            tablet: self.clone(),
        })
    }
}

impl Store {
    /// Opens a cursor. TTLs are evaluated at `now_micros`. A debug build panics unless `spec` is normalised.
    pub fn read<'a>(&'a self, spec: &ReadSpec, now_micros: i64, access: Access<'a>) -> Result<Cursor<'a>> {
        self.tablet.check_loaded(&spec.filter)?;
        self.engine
            .read_with(spec, now_micros, access)
            .map(Cursor)
            .map_err(engine_error)
    }

    /// Digests about `bytes_max` of the cells that `read` selects; see [`FingerprintCursor`].
    pub fn fingerprint(
        &self,
        schema: Arc<TableSchema>,
        read: FingerprintRead,
        bytes_max: u64,
        should_continue: CancelCheck<'_>,
    ) -> Result<Fingerprint> {
        match FingerprintCursor::open(&*self.engine, schema, read, should_continue).map_err(engine_error)? {
            Some(cursor) => cursor.read(bytes_max).map_err(engine_error),
            None => Ok(Fingerprint::default()),
        }
    }

    /// About `bytes_max` of the feed's records from `from_seq` on, and at least one if there is any.
    pub fn feed(&self, from_seq: u64, bytes_max: usize) -> Result<Vec<FeedRecord>> {
        self.engine.feed(from_seq, bytes_max).map_err(engine_error)
    }

    /// True if a write would wait for flushes or compactions.
    pub fn is_write_stalled(&self) -> bool {
        self.engine.is_write_stalled()
    }

    /// The memory that accepts writes, and all that is not flushed.
    pub fn memtable_bytes(&self) -> (u64, u64) {
        self.engine.memtable_bytes()
    }

    pub(super) fn aggregate(
        &self,
        spec: &ReadSpec,
        now_micros: i64,
        out: &mut dyn Accumulator,
        should_continue: CancelCheck<'_>,
    ) -> Result<()> {
        self.tablet.check_loaded(&spec.filter)?;
        if let Some(attribute) = out.by_attribute() {
            self.tablet.check_loaded(&ReadFilter {
                families: Some(vec![attribute.family]),
                ..ReadFilter::default()
            })?;
        }
        self.engine
            .aggregate(spec, now_micros, out, should_continue)
            .map_err(engine_error)
    }

    /// Returns false unless the data is small and in memory; `out` must then be discarded.
    pub(super) fn aggregate_in_memory(
        &self,
        spec: &ReadSpec,
        now_micros: i64,
        out: &mut dyn Accumulator,
    ) -> Result<bool> {
        self.tablet.check_loaded(&spec.filter)?;
        match self.engine.aggregate_in_memory(spec, now_micros, out) {
            Ok(()) => Ok(true),
            Err(EngineError::NotInMemory(_)) => Ok(false),
            Err(error) => Err(engine_error(error)),
        }
    }
}

impl Cursor<'_> {
    /// Moves to the next cell. Returns false at the end or at the row limit.
    pub fn advance(&mut self) -> Result<bool> {
        self.0.advance().map_err(engine_error)
    }

    /// The current cell. A debug build panics unless the last [`Cursor::advance`] returned true.
    pub fn cell(&self) -> CellRef<'_> {
        self.0.cell()
    }

    /// True if the current cell is the first one returned for its row.
    pub fn is_row_start(&self) -> bool {
        self.0.is_row_start()
    }

    /// The versions of the current column that have counted towards `latest`, including the current cell.
    pub fn column_versions(&self) -> u32 {
        self.0.column_versions()
    }
}

/// Fails with `FILTER_INVALID` unless a filter's regular expression compiles.
pub fn check_pattern(source: &str) -> Result<()> {
    Pattern::new(source).map(drop).map_err(engine_error)
}
