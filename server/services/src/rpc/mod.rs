//! FOLDER-DOC.

pub mod admission;
pub mod call;
pub mod channel;
pub mod errors;
pub mod forward;
