//! FOLDER-DOC.

pub(crate) mod read_index;
pub(crate) mod vote_check;
