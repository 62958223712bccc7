//! This node's identity, and the status that nodes report to each other in ping responses.

use tidemark_base::{GroupId, NodeId, RegionId};
use tidemark_runtime::ClockState;

/// Identifies this node, its cluster and its region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// The configured cluster name. Requests from nodes of another cluster are rejected.
    pub cluster: String,
    /// The region's name.
    pub region_name: String,
    /// The region's ID.
    pub region: RegionId,
    /// This node's ID.
    pub node: NodeId,
    /// The advertised gRPC address, `host:port`.
    pub address: String,
    /// The software version.
    pub version: String,
    /// Distinguishes data directories that have used the same node ID; see `NodeRecord::incarnation`.
    pub incarnation: String,
}

/// A tablet's Raft group that a node reports itself as leading.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeadingGroup {
    /// The tablet's Raft group.
    pub group: GroupId,
    /// The leader's term.
    pub term: u64,
    /// Size of the replica on disk.
    pub disk_bytes: u64,
    /// A description of the replica's problem; empty if it is healthy.
    pub error: String,
}

/// A node's response to a ping.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pong {
    /// The node's software version.
    pub version: String,
    /// The node's wall clock, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// How that clock relates to its own past.
    pub clock_state: ClockState,
    /// Number of replicas on the node.
    pub tablets: u32,
    /// Used space on the file system of the data directory.
    pub disk_used_bytes: u64,
    /// Free space on that file system.
    pub disk_free_bytes: u64,
    /// A description of the node's problem; empty if it is healthy.
    pub error: String,
    /// The groups that the node leads.
    pub leading: Vec<LeadingGroup>,
}

/// Supplies this node's status. Implemented by the node crate.
pub trait NodeInfo: Send + Sync {
    /// Builds the response to a ping. Must be cheap: every other node pings about once a second.
    fn pong(&self) -> Pong;
}
