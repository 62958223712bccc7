//! The read path, shared by both engines.
//!
//! ```text
//! iterator       the EntryIterator trait over stored entries
//! plan           compiled read filters
//! selection      the part of a plan that lets an iterator skip data
//! selector       reads the rows that their attributes or their silence select
//! scanner        turns stored entries into visible cells
//! visibility     the tombstones and limits that apply to the current column
//! replay         version limits in one column
//! occupancy      the counts behind replay
//! tombstone_set  the tombstones that apply at one level of a row
//! walk           visible data by time block where possible, and cell by cell elsewhere
//! blocks         visible data as encoded blocks, for backups
//! fingerprint    hashes of visible data, for verify and scrub
//! digest         range digests and aggregates over a cursor
//! undo           the deletes of an interval, and the rows that they cover
//! inspect        scans of raw entries: dump, family presence, median row
//! ```

pub mod blocks;
pub mod digest;
pub mod fingerprint;
pub(crate) mod inspect;
pub(crate) mod iterator;
mod occupancy;
pub mod pattern;
pub mod plan;
pub(crate) mod replay;
pub(crate) mod scanner;
pub(crate) mod selection;
pub(crate) mod selector;
mod tombstone_set;
pub mod undo;
pub(crate) mod values;
pub(crate) mod visibility;
pub(crate) mod walk;
