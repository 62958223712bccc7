//! The administrative gRPC services: tables, cluster status, replication, disaster recovery, quarantine and salvage.

pub mod access;
pub mod cluster;
pub mod dr;
mod existing_columns;
pub mod health;
mod late;
pub(crate) mod nodes;
mod probe;
pub mod quarantine;
mod recover;
pub mod replication;
mod requests;
mod salvage;
mod scrub;
mod split;
pub mod tables;
mod verify;
pub mod writable;
