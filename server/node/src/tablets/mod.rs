//! FOLDER-DOC.

pub mod maintenance;
pub mod registry;
