//! FOLDER-DOC.

pub(crate) mod clock_offset;
pub mod disk;
pub mod liveness;
pub mod status;
