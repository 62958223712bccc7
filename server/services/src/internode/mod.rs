//! FOLDER-DOC.

pub mod client;
pub(crate) mod raft_stream;
pub mod service;
