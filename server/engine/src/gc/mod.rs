//! FOLDER-DOC.

pub(crate) mod policy;
pub(crate) mod trigger;
