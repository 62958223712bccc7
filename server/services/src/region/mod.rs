//! FOLDER-DOC.

pub mod client;
pub mod service;
