//! Link administration: enabling, disabling, pausing and resuming replication of a table.
//!
//! `admin` runs in the region that received the operator's command, and `prepare` handles its requests in the peer.

pub(crate) mod admin;
pub(crate) mod drift;
pub(crate) mod follow;
pub(crate) mod home;
pub(crate) mod mesh;
pub(crate) mod monitor;
pub(crate) mod prepare;
pub(crate) mod rollback;
pub mod schema_sync;
