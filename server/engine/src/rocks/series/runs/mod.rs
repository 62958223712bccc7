//! Summaries of runs of rows, from which an aggregate over many rows reads a time block (ADR 84).
//!
//! ```text
//! key   := kind u8 | family be32 | start of the time block (8) | (0x00 | end row) or 0x01 for no end
//! kind 0   the run: state u8 | room varint | start row slice | first held row slice | last held row
//! kind 1   its coarse summary      see `series::run_summary`
//! kind 2   its fine summary
//! kind 3   its gaps                see `series::gaps`
//!
//! run          the format of a run
//! cursor       reads runs and their blocks
//! writer       keeps the runs true in the write that changes their blocks
//! summarizer   builds the summaries of pending runs from their blocks
//! late         compares a late record with its sealed time block
//! plan         decides which runs an aggregate can use
//! source       gives an aggregate the runs of sealed blocks, or those of the summary of the head
//! aggregate    reads those, the head, and the blocks of the rest
//! ```
//! INV-125: the runs of a time block that has sealed blocks cover all rows, and a summary equals the aggregate of the
//! sealed blocks of its run, apart from the extremes that it marks as bounds. It knows nothing of the head, of
//! tombstones or of the TTL; an aggregate looks at those.

pub(super) mod aggregate;
pub(super) mod cursor;
mod late;
mod plan;
pub(super) mod run;
mod source;
mod summarizer;
#[cfg(test)]
mod tests;
pub(super) mod writer;
