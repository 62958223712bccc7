//! Garbage collection (ADR 44). `policy` decides which entries to drop, and `sweep` turns those decisions into edits.
//!
//! A small tablet is collected as a whole when `trigger` says so. In a large one, `plan` selects the parts that may
//! hold garbage, and each sweep reads one `target`. `stats` carries what a sweep saw to the trigger and the plan.

pub(crate) mod plan;
pub(crate) mod policy;
pub(crate) mod stats;
pub(crate) mod sweep;
pub(crate) mod target;
#[cfg(test)]
mod tests;
pub(crate) mod trigger;
