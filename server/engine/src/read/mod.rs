//! FOLDER-DOC.

pub(crate) mod iterator;
pub mod plan;
pub(crate) mod scanner;
pub(crate) mod tombstone_set;
