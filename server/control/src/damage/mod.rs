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
