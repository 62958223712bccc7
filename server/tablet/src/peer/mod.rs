//! FOLDER-DOC.

pub mod batch;
pub(crate) mod cursor;
pub mod feed;
pub mod quarantine;
pub(crate) mod status;
