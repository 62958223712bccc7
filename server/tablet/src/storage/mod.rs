//! Engine lifecycle: opening, replacing and destroying a tablet's engine and its directory.

pub(crate) mod checkpoint;
pub mod factory;
