//! The node's own health: free disk space, readiness, the status page and ping responses.

pub mod disk;
pub mod status;
