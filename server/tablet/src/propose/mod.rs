//! The leader's side of the write path: validates requests, assigns timestamps and proposes commands to Raft.

mod batcher;
mod close_schedule;
mod deadline;
pub(crate) mod expiry;
pub(crate) mod future;
pub(crate) mod proposal;
pub(crate) mod proposer;
mod timestamps;
pub(crate) mod validate;
mod value_types;
