//! The storage engine: stores one tablet's row entries (cells, tombstones, limits), feed and state records.
//!
//! Everything that one Raft log entry changes is one atomic write.
//!
//! ```text
//! api/        the Engine trait and its parts
//! key         physical key encoding                               docs/internals/formats/engine-keys.md
//! range_entry range tombstones and limit entries
//! read/       the scanner: stored entries in, visible cells out   R4, R10, R11, O15, INV-13
//! entry_batch/  entries in transit: reading and importing         docs/internals/formats/entry-batch.md
//! gc/         GC policy, trigger and sweep                        R6, R12, O2, INV-14
//! row_cache/  the latest cells of recently read rows              INV-12
//! series/     the columnar layout for time series                 docs/internals/formats/series-block.md
//! rocks/      the production engine: one RocksDB per tablet, with node-wide shared resources
//! memory/     the in-memory engine, for simulation and tests (feature `testing`)
//! mutants     deliberately faulty logic for mutation testing
//! ```
//! Writes are encoded by `key`. A read opens an `EntryIterator` (over RocksDB or an in-memory map), and the scanner
//! turns its entries into visible cells. Compaction and GC pass the same entries to the GC policy.
//!
//! When you change
//! - visibility rules: `read::visibility` and tests/oracle implement them independently on purpose, and
//!   tests/conformance compares the two;
//! - a key or stored value: update the diagram and golden test in `key` and docs/internals/formats/engine-keys.md;
//!   existing data directories must still open;
//! - version limits: see `read::replay` and ADR 25;
//! - a drop rule in `gc::policy`: extend its argument that no later write can make the drop observable.
//!
//! **May not know:** Raft, peers or the current time (callers pass it in; the engine's clock is only for background
//! compaction). Only `rocks` uses RocksDB.

pub mod api;
pub mod entry_batch;
mod gc;
pub mod key;
#[cfg(any(test, feature = "testing"))]
pub mod memory;
mod mutants;
pub mod range_entry;
pub mod read;
pub mod rocks;
pub mod row_cache;
pub mod series;

pub use api::{
    Access, BlockFiles, BuiltFile, CancelCheck, CellCursor, CellVisitor, Changes, DiskRatio, Engine, EngineError, Feed,
    FeedRecord, GcReport, GcSafePoint, InlineCheck, Maintenance, OldFiles, OnVerified, Origins, RangeDigest, RowReader,
    RowRequest, RowSet, Verified, WriteBatch, WriteSize,
};
pub use entry_batch::{EntryBatch, EntryPage, EntrySpec};
#[cfg(any(test, feature = "testing"))]
pub use memory::MemoryEngine;
pub use read::blocks::{BlockCursor, BlockPosition, BlockRead, BlockSink, VisibleBlock};
pub use read::fingerprint::{Fingerprint, FingerprintCursor, FingerprintRead};
pub use read::undo::{DeletedRows, Undone, find_writes};
pub use rocks::{RocksEngine, RocksSettings, RocksShared, RocksStats};
