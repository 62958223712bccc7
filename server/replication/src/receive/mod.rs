//! The receiving side of replication: `receiver` validates and applies a peer's batches, and [`partition`] divides them
//! among the local tablets.

pub mod partition;
pub(crate) mod receiver;
