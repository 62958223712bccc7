//! FOLDER-DOC.

pub(crate) mod proposer;
pub(crate) mod validate;
