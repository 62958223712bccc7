//! FOLDER-DOC.

pub(crate) mod admin;
pub(crate) mod prepare;
pub mod schema_sync;
