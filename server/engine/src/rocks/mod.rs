//! The production engine: one RocksDB instance per tablet, without a WAL, flushed atomically across column families.
//!
//! No other module of the server uses RocksDB.
//!
//! ```text
//! shared     node-wide resources and all RocksDB options
//! db         the RocksEngine struct: column families, write primitives, poisoning
//! open       opening a tablet and loading its in-memory state
//! engine     the Engine implementation, flushes and durable state
//! batch      atomic writes
//! read       iterator snapshots, scanners and entry reads
//! view       the bounds of a read, and its use of disk and cache
//! iterator   merges the entry column families in key order
//! watched    shows the watchdog which reads wait for the disk
//! aggregate  opens walks, and aggregates directly on series columns
//! gc         GC, settling and manual compaction
//! sweeper    runs sweeps over a tablet or parts of it
//! garbage    finds the rows with evicted or overwritten series cells
//! filter     the compaction filter
//! series     the head, blocks and directory of series families: sealing, cursors, rewrites, expiry
//! feed       in-memory feed bounds and size
//! narrow     the row range after a split, sizes and the middle row
//! verify     checks files against their checksums
//! manifest   reads those checksums from RocksDB's MANIFEST
//! stats      flush, compaction, stall and cache statistics
//! error      maps RocksDB errors to EngineError
//! ```

mod aggregate;
mod batch;
mod changes;
mod db;
mod engine;
mod erase;
mod error;
mod feed;
mod filter;
mod garbage;
mod gc;
mod iterator;
mod manifest;
mod narrow;
mod open;
mod read;
mod series;
mod shared;
mod stats;
mod sweeper;
mod time_index;
mod verify;
mod view;
mod watched;

pub use db::RocksEngine;
pub use shared::{RocksSettings, RocksShared};
pub use stats::RocksStats;
