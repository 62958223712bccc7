//! Damaged replicas: marks them, moves leadership off them and decides when one is discarded (ADR 37).
//!
//! ```text
//! bad checksum -> suspected -- files verify ------------------------------> cleared
//!                     | they do not, or the error recurs
//!                 confirmed --+
//! outvoted -----> diverged  --+- the planner grants a reseed -> discarding -> empty, catching up
//! ```
//! **INV-60** A replica is discarded only if its own copy is known to be bad, an intact replica leads, and a majority
//! remains without it.

mod healer;
mod marks;
#[cfg(test)]
mod tests;

pub use healer::Healer;
pub(crate) use marks::{Marks, Stage};

use tidemark_base::NodeId;
use tidemark_consensus::GroupStatus;

/// More than the entries that a leader has in flight.
const LAG_ENTRIES_MAX: u64 = 100;

/// True if `follower` is close to the log of the leader whose status this is.
pub(crate) fn is_in_step(status: &GroupStatus, follower: NodeId) -> bool {
    let matched = status.matched.get(&follower);
    matched.is_some_and(|matched| matched + LAG_ENTRIES_MAX >= status.last_index.unwrap_or(0))
}
