//! Files of imported blocks: the leader builds them once, and every replica links them into its RocksDB (ADR 90).
//!
//! ```text
//! entry batch -> build: one SST file per partition, and an index -> the Raft log -> ingest: the index, then the files
//!
//! index      := its size u32 | LZ4 block of: cells varint | n varint | n x partition | row family*
//! partition  := family u32 | start i64 | partition record slice | first key slice | last key slice
//! row family := key slice | directory entry slice | n varint | n x start of a time block i64
//! ```
//! RocksDB thus parses only files that a replica of the tablet has written from validated blocks.
//!
//! In place of a cycle, the keys of a file have a hash of its blocks, with the top bit set. So a file never replaces
//! other blocks, whatever each replica has sealed, and ingesting it again changes nothing.

mod build;
mod index;
mod ingest;
#[cfg(test)]
mod tests;
