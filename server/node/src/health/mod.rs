//! The node's own health: free disk space, readiness, metrics, the status page and ping responses.

pub mod disk;
pub(crate) mod metrics;
pub(crate) mod probe;
pub(crate) mod process;
pub mod status;
mod usage;
pub(crate) mod watchdog;
