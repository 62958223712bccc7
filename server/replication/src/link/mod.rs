//! Link administration: enabling, disabling, pausing and resuming replication of a table.
//!
//! `admin` runs in the region that received the operator's command, and `prepare` handles its requests in the peer.

pub(crate) mod admin;
pub(crate) mod prepare;
pub mod schema_sync;
