//! FOLDER-DOC.

pub mod cluster;
pub mod quarantine;
pub mod replication;
pub mod tables;
