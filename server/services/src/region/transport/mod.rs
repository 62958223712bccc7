//! Carries a ship batch of any size over a link of any speed (ADR 23).
//!
//! ```text
//! sender -> scheduler (fair between tables) -> congestion window ══ header, chunks ══> incoming -> replicator
//!    ^──────────────────────────────────────────── one acknowledgement per chunk, then the result ────┘
//! ```
//! Data waits in the scheduler, where it can be reordered, and not in the network's buffers, where it would delay
//! keepalives and other tables. Timeouts measure progress, so they do not depend on the size of a batch.

mod congestion;
mod incoming;
mod scheduler;
mod sender;

pub(super) use incoming::{Incoming, Replies, respond};
pub(super) use sender::Sender;

#[cfg(test)]
pub(super) mod tests;
