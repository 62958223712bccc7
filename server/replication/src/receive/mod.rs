//! The receiving side of replication: `receiver` validates and applies a peer's batches, and [`partition`] divides them
//! among the local tablets. `retention` holds back those that depend on an unfinished change of retention.

pub mod partition;
pub(crate) mod receiver;
pub(crate) mod retention;
