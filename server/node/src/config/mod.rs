//! FOLDER-DOC.

pub mod args;
pub mod check;
