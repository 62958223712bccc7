//! A tablet's part in sync rounds, in which the regions of a table copy their row entries to each other (ADR 28).
//!
//! ```text
//! freeze    the schema shows a new round: every replica owes a sweep, and the purge horizon returns to the start
//! read      the stored entries, which are now the same on every replica
//! import    set union. Cells that a purged delete covers first get a tombstone, which the feed takes to all peers
//! release   the schema shows no round: the purge horizon follows the GC safe point again
//! ```
//!
//! | Module | Contents |
//! |---|---|
//! | `state` | the replicated state |
//! | `transitions` | how schema changes move it |
//! | `deletes` | a bounded summary of tombstones, which outlives them |
//! | `filter` | which entries a copy must include |
//! | `judge` | which copied cells must stay deleted, and which of them are salvaged |
//! | `known` | whether copied entries are new to the readers of the change log |
//! | `sweeper` | the task that runs an owed sweep |

pub(crate) mod deletes;
pub(crate) mod filter;
pub(crate) mod judge;
pub(crate) mod known;
pub(crate) mod state;
pub(crate) mod sweeper;
pub(crate) mod transitions;
