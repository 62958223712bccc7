//! Garbage collection, shared by both engines: `trigger` decides whether to run, `policy` decides which entries to
//! drop, and `sweep` turns those decisions into edits.

pub(crate) mod policy;
pub(crate) mod sweep;
pub(crate) mod trigger;
