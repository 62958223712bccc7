//! FOLDER-DOC.

pub mod factory;
pub(crate) mod stopped;
