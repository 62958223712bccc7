//! The internal `Internode` service between the nodes of one region: server, clients and the Raft message stream.

pub mod client;
mod coalesce;
mod fencing;
pub mod generation;
pub mod join;
pub(crate) mod raft_stream;
mod recovery;
mod round_trips;
pub mod service;
