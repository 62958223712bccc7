//! Where each partition starts, how far it has come, and what is committed for it (ADR 57).
//!
//! ```text
//!   every region has it       this region has it        being written      unread
//! ──────────────────────┬─────────────────────────┬───────────────────┬─────────────
//!                committed offset          local position
//! ```
//! The local position is in the metadata of the commit, with a bookmark that proves it. It is saved only while the
//! peers are behind.

pub(crate) mod committer;
pub(crate) mod ledger;
pub(crate) mod metadata;
mod mirror;
mod probe;
pub(crate) mod start;
pub(crate) mod trail;
pub(crate) mod until;

/// A topic's name and a partition's number.
pub(crate) type Partition = (String, i32);
