//! The administrative gRPC services: tables, cluster status, replication and quarantine.

pub mod cluster;
mod probe;
pub mod quarantine;
pub mod replication;
pub mod tables;
mod verify;
