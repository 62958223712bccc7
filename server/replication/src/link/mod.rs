//! Link administration: enabling, resyncing, disabling, pausing and resuming replication of a table.
//!
//! `admin` serves the operator's commands. `round` creates and replaces links, and `monitor` watches them.

pub(crate) mod admin;
pub(crate) mod drift;
pub(crate) mod follow;
pub(crate) mod location;
pub(crate) mod mesh;
pub(crate) mod monitor;
mod peer_delay;
pub(crate) mod retention;
pub(crate) mod rollback;
pub(crate) mod round;
pub(crate) mod schema_actions;
mod schema_sync;
