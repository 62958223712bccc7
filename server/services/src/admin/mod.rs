//! The administrative gRPC services: tables, cluster status, replication, disaster recovery and the review list.

pub mod access;
pub mod cluster;
pub mod dr;
mod existing_columns;
pub mod health;
pub(crate) mod nodes;
mod probe;
mod recover;
pub mod replication;
mod requests;
pub mod review;
mod scrub;
mod split;
pub mod tables;
mod verify;
pub mod writable;
