//! The columnar layout of `series` families: one record holds the cells of a row, family and time block.
//!
//! This module does no I/O. ADR 11 and docs/internals/formats/series-block.md describe the design and the format.
//!
//! ```text
//! a row mutation's cells at one timestamp -> PointBuilder -> point --+
//!                                                    another point --+-> Merger::merge -> block -> …
//!                                                            block --+   the union of their entries (R3)
//!
//! block -> for_each_segment -> Segment -> timestamps, ColumnRef::floats …    numeric columns, for aggregates
//!       -> Merger::union -> ColumnSet                                        all entries, for reads and merges
//!                        -> ColumnSet::retain                                garbage collection
//!
//! format    point             the cells that one row mutation writes
//!           block, segment    packed columns with a checksum; Merger
//!           lone_point        a sealed time block of one point
//!           joined            several points and blocks in one value
//!           summary           the statistics of a long numeric column
//!           encoding/         codecs for integers, floats and text
//!           record_key        record keys and time blocks
//!           limits            segment size limits
//! decoded   columns           ColumnSet, the canonical set of entries
//!           inline_value      a value in 16 bytes
//!           regular           raw points with the same columns, read by column
//! write     builder           turns a row mutation's cells into records
//!           journal           the series writes of one commit
//!           head/             recent writes in memory
//!           slicing           divides a spill into slices of time, and encodes their records
//!           seal_policy       decides when the head is sealed
//!           summary_policy    decides when the head is summarized
//!           newest_points     the points that hold the newest cell of each column
//!           run_summary       the statistics of a time block of many rows
//!           point_batches     adds the raw points of many rows to those statistics
//!           additions         what late parts add to a sealed time block
//!           gaps              where the rows of a run lack points
//!           gc                rewrites records for the GC sweep
//!           overwrites        detects overwritten cells in a time block
//! read      cursor            how readers find the parts of a time block
//!           directory         the partitions and columns of a row's sealed blocks
//!           iterator          presents records as ordinary cell entries
//!           row_family        loads the time blocks of one row and family on demand
//!           open_column       the cells of one of its columns in key order
//!           pieces            divides a large time block for decoding
//!           parts             a buffer for stored values
//!           column_list       the qualifiers of one row and family
//!           merging_iterator  combines cell records and series records
//!           aggregate         aggregates a time block by column; decoded holds the numbers
//! copy      transfer          selects, slices, checks and packs the blocks of an entry batch
//! ```
//! A set of entries has exactly one encoding: [`Merger::merge`] is associative, commutative and idempotent, byte for
//! byte. A time block may therefore be stored in any number of overlapping parts (ADR 43).
//!
//! Example (the test `golden`): row mutations at 1, 2 and 3 s write `s` = `on`, `on`, `standby` and `t` = 20.5, 20.6,
//! 20.4 as big-endian floats, with commit timestamps 0/5000.0@1 to 0/5000.2@1
//! ```text
//! 02 3a                             block; a segment of 58 bytes
//! 03 02 17                          3 points, 2 columns, a point table of 23 bytes:
//!   08 c0843d 80897a 02 02 21         timestamps: level with unit and base 1,000,000, median 1; 2 bits each: -1 0 1
//!   …
//! ```
//! docs/internals/formats/series-block.md explains the remaining bytes.
//!
//! Decoders never panic, and bound their allocations by [`limits`] and the input length.
//!
//! A changed encoding needs a new number, because old blocks must stay readable. The choice among encodings may change
//! between releases: blocks of the same entries then differ in bytes, but merging remains correct.

pub(crate) mod additions;
pub(crate) mod aggregate;
#[cfg(test)]
mod aggregate_tests;
mod block;
pub(crate) mod builder;
mod column_list;
mod columns;
pub(crate) mod cursor;
mod decoded;
pub(crate) mod directory;
mod encoding;
pub(crate) mod gaps;
pub(crate) mod gc;
pub(crate) mod head;
mod inline_value;
pub(crate) mod iterator;
pub(crate) mod joined;
pub(crate) mod journal;
pub mod limits;
pub(crate) mod lone_point;
pub(crate) mod merging_iterator;
pub(crate) mod newest_points;
mod open_column;
pub(crate) mod overwrites;
pub(crate) mod parts;
pub(crate) mod pieces;
mod point;
mod point_batches;
pub(crate) mod record_key;
mod regular;
pub(crate) mod row_family;
pub(crate) mod run_summary;
pub(crate) mod seal_policy;
mod segment;
pub(crate) mod slicing;
mod summary;
pub(crate) mod summary_policy;
#[cfg(test)]
mod tests;
pub(crate) mod time_spans;
pub(crate) mod transfer;

pub use block::{Encoder, Merger, for_each_segment};
pub(crate) use block::{count_points, is_block, segments_as_blocks};
pub use columns::{Column, ColumnSet, digest};
pub use encoding::fixed::ByteOrder;
pub use encoding::values::DecodeScratch;
pub use inline_value::{Arena, InlineValue};
pub use point::{Point, PointBuilder, Points};
pub use segment::{ColumnRef, Segment};
