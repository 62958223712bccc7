//! The production engine: one RocksDB instance per tablet, without a WAL, flushed atomically across column families.
//!
//! No other module of the server uses RocksDB.
//!
//! ```text
//! shared     node-wide resources and all RocksDB options
//! db         the Database struct: column families, write primitives, poisoning
//! flush      flushes of the database
//! keys       an iterator that avoids seeks
//! tablet     the RocksEngine struct: the database, the series store and the state of GC
//! open       opening a tablet and loading its in-memory state
//! engine     the Engine implementation, and durable state
//! batch      atomic writes
//! read       iterator snapshots, scanners and entry reads
//! view       the bounds of a read, and its use of disk and cache
//! iterator   merges the entry column families in key order; tablet_iterator adds the series
//! watched    shows the watchdog which reads wait for the disk
//! aggregate  opens walks, and aggregates directly on series columns
//! gc         GC, settling and manual compaction
//! sweeper    runs sweeps over a tablet or parts of it
//! garbage    finds the rows with evicted or overwritten series cells
//! filter     the compaction filter
//! series     the SeriesStore, which owns the head, blocks and directory of series families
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
mod feed_meter;
#[cfg(test)]
mod feed_tests;
mod filter;
mod flush;
mod garbage;
mod gc;
mod iterator;
mod keys;
mod manifest;
mod narrow;
mod open;
mod read;
mod series;
mod shared;
mod stats;
mod sweeper;
mod tablet;
mod tablet_iterator;
mod time_index;
mod verify;
mod view;
mod watched;

pub use shared::{RocksSettings, RocksShared};
pub use stats::RocksStats;
pub use tablet::RocksEngine;
