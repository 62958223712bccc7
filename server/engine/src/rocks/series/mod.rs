//! The storage of series families: a raw head that is sealed once into partitioned blocks (ADRs 43 and 67).
//!
//! ```text
//! write --> journal     one entry per commit
//!       --> head        in memory; spilled to disk in slices of time if memory is short
//!            | seal
//!            +--> blocks      by family, partition, row and time block; encoded, immutable
//!            +--> directory   by row and family: the partitions and columns of its blocks
//!            +--> runs        by family, time block and range of rows: the statistics of their blocks
//!
//! version      the heads, slices and partitions at one moment
//! store        owns the version, and hands out its readers and its editor
//! open         loads the store
//! journal      appends to the heads in memory, and freezes and drops them
//! lending      hands heads to the children of a split
//! slices       the head on disk, and spills
//! seal         closes, copies and deletes a cycle
//! partitions   the records, the list and the sizes of the partitions
//! blocks       adds blocks and what describes them
//! import       adds the blocks of a copy or a restore; files/ builds and ingests whole files of them
//! runs/        keeps and reads the summaries
//! head         a cursor over a slice or over a head in memory
//! row_families/ the cursor that all reads use
//! head_summary/ the newest points and the statistics of the open time block, in memory
//! edits        rewrites parts for a GC sweep
//! expiry       drops and examines whole partitions
//! erase        drops what an erasure cannot search
//! options      the column families, their merge operators and their compaction filters
//! sparse       keeps tiny partitions in few files
//! small_files  merges what an import leaves
//! rewrite_age  decides when old files are compacted
//! ```
//! [`crate::series::record_key`] describes the keys. These modules use the tablet's `Database`, and know nothing of the
//! `RocksEngine` above them.

mod blocks;
#[cfg(test)]
mod cost_tests;
mod edits;
mod erase;
mod expiry;
mod files;
mod head;
mod head_summary;
mod import;
mod journal;
pub(super) mod lending;
mod open;
pub(super) mod options;
mod partitions;
mod rewrite_age;
mod row_families;
mod runs;
mod seal;
mod slices;
mod small_files;
mod sparse;
mod store;
#[cfg(test)]
mod tests;
mod version;

pub(super) use edits::EditBatch;
pub(super) use head_summary::latest::LatestScope;
pub(super) use row_families::RocksRowFamilies;
pub(super) use runs::aggregate::{RunScope, Summaries};
pub(super) use store::{SeriesReader, SeriesStore};
