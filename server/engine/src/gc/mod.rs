//! Garbage collection, shared by both engines: `trigger` decides whether to run, `policy` decides which entries to
//! drop, and `sweep` turns those decisions into edits. `stats` carries what a sweep saw to the trigger.

pub(crate) mod policy;
pub(crate) mod stats;
pub(crate) mod sweep;
#[cfg(test)]
mod tests;
pub(crate) mod trigger;
