//! The read path, shared by both engines.
//!
//! ```text
//! iterator       the EntryIterator trait over stored entries
//! plan           compiled read filters
//! scanner        turns stored entries into visible cells
//! tombstone_set  the tombstones that apply at one level of a row
//! digest         range digests and aggregates over a cursor
//! inspect        scans of raw entries: dump, family presence, median row
//! ```

pub mod digest;
pub(crate) mod inspect;
pub(crate) mod iterator;
pub mod plan;
pub(crate) mod scanner;
pub(crate) mod tombstone_set;
