//! FOLDER-DOC.

pub mod partition;
pub(crate) mod receiver;
