//! # tidemark-services: the gRPC layer
//!
//! Converts protobuf requests to domain types, applies admission control, routes each request to the tablet's leader
//! and maps errors to and from gRPC statuses. The administrative services are in `tidemark-admin`.
//!
//! **Must not depend on:** RocksDB, openraft, or the details of storage and consensus.
//!
//! ```text
//! request -> call (deadline, metrics, panics) -> admission -> convert -> route by the catalog view
//!         -> forward: the local replica if it leads, else one hop to the leader -> response + redirect
//! ```
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`server`] | Assembles the services and their layers, and serves them on one listener |
//! | [`access`] | The rule of every RPC, the layer that applies it, and the end of revoked streams |
//! | [`context`] | The dependencies that the services share; table lookup |
//! | [`node_info`] | This node's identity and its ping response |
//! | [`convert`] | Conversion and validation between protobuf messages and domain types |
//! | [`rpc`] | HTTP/2, memory limits, deadlines, metrics, admission, leader forwarding, error mapping, channels |
//! | [`data`] | The `Data` service: writes, reads, scans, single-row operations, aggregates, counts, digests |
//! | [`readable`] | Whether a stale or incomplete copy may serve a read |
//! | [`writable`] | Whether a load balancer should send a table's writes here |
//! | [`internode`] | Server and clients for the other nodes of this region, including the Raft transport |
//! | [`region`] | Server and clients for peer regions |
//!
//! When you change [`rpc::errors`], update the client crate, which decodes the same error details. When you add a
//! public RPC, give it a rule in [`access`], validate its limits in [`convert`] and add a test in `tests/`; a new
//! service also goes into the reflection test's list.

pub mod access;
pub mod context;
pub mod convert;
pub mod data;
pub mod internode;
pub mod node_info;
pub mod readable;
pub mod region;
pub mod rpc;
pub mod server;
pub mod writable;

pub use context::{ServiceContext, TabletDirectory};
pub use internode::client::NodeClients;
pub use node_info::{NodeIdentity, NodeInfo};
pub use region::access::import_access;
pub use region::client::RegionClients;
pub use region::clock::monitor_peer_clocks;
pub use rpc::admission::{Admission, DiskGuard, ReadIndexWaiters};
pub use rpc::errors::{Failure, LeaderHint};
pub use rpc::metrics::CallMetrics;
pub use server::{serve, serve_connections};
pub use tidemark_control::{LeadingGroup, Pong};
