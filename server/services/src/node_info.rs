//! This node's identity, and the source of its ping responses.

use tidemark_base::{NodeId, RegionId};
use tidemark_control::Pong;
use tidemark_proto::v1::ResourceUsage;
use tidemark_runtime::recent::Durations;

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

/// Supplies this node's status. Implemented by the node crate.
pub trait NodeInfo: Send + Sync {
    /// Builds the response to a ping. Must be cheap: every other node pings about once a second.
    fn pong(&self) -> Pong;

    /// The CPU and disk usage of the last minute.
    fn usage(&self) -> ResourceUsage {
        ResourceUsage::default()
    }

    /// The syncs of the Raft log in the last minute.
    fn syncs(&self) -> Durations {
        Durations::default()
    }
}
