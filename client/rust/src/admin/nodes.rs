//! Lists, drains and decommissions the nodes of a region.

use super::Admin;
use crate::error::Result;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use tidemark_proto::v1;

/// What the operator wants of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// It holds its share of the replicas.
    Active,
    /// Its replicas move to other nodes, and it gets no new ones.
    Draining,
    /// The same, and it is then removed permanently.
    Decommissioning,
}

/// Whether a node responds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeLiveness {
    /// It responds.
    Live,
    /// It does not respond. It keeps its replicas.
    Down,
    /// It has been silent for `cluster.dead_node_timeout`, or another node has its address. Its replicas are replaced.
    Dead,
}

/// A node and what is placed on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodePlacement {
    /// The node's ID.
    pub id: u64,
    /// `host:port` of its gRPC listener.
    pub address: String,
    /// Its availability zone.
    pub zone: String,
    /// What the operator wants of it.
    pub state: NodeState,
    /// Whether it responds.
    pub liveness: NodeLiveness,
    /// The replicas that are assigned to it, incoming ones included.
    pub replicas: u32,
    /// Their size, as measured at their leaders.
    pub replica_bytes: u64,
    /// The tablets that it leads.
    pub leaders: u32,
    /// The replicas that are moving to it.
    pub incoming: u32,
    /// Whether it votes in the catalog's Raft group.
    pub catalog_voter: bool,
    /// What its drain, decommissioning or replacement is waiting for. Empty if nothing is left to do.
    pub waiting_for: String,
}

/// The result of [`Admin::list_nodes`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeList {
    /// The nodes, by ID.
    pub nodes: Vec<NodePlacement>,
    /// The IDs of the nodes that were removed permanently.
    pub removed: Vec<u64>,
    /// The responding node could not reach the catalog's leader, so the list may be out of date.
    pub stale: bool,
}

impl NodeList {
    /// The node with this ID, unless it is unknown or removed.
    pub fn node(&self, id: u64) -> Option<&NodePlacement> {
        self.nodes.iter().find(|node| node.id == id)
    }
}

impl Admin {
    /// Lists the region's nodes. Like the other node operations, an unpinned handle uses the first region.
    pub async fn list_nodes(&self) -> Result<NodeList> {
        let list = |t: Target, r| async move { Ok(t.cluster().list_nodes(t.request(r)).await?.into_inner()) };
        let pinned = self.pinned();
        let response = pinned
            .execute(Idempotency::ReadOnly, v1::ListNodesRequest {}, list)
            .await?;
        let nodes: Vec<NodePlacement> = response.nodes.into_iter().map(NodePlacement::from).collect();
        let addresses = nodes.iter().map(|node| node.address.as_str());
        self.shared.regions[pinned.region.unwrap_or(0)].learn_nodes(addresses);
        Ok(NodeList {
            nodes,
            removed: response.removed,
            stale: response.stale,
        })
    }

    /// Starts moving all replicas off a node. The drain is complete when [`NodePlacement::waiting_for`] is empty. Fails
    /// with `LIMIT_REACHED` or `NO_QUORUM` if the replicas cannot move.
    pub async fn drain_node(&self, node: u64) -> Result<()> {
        self.set_node_state(node, v1::NodeState::Draining).await
    }

    /// Lets a node hold replicas again, which cancels its drain or decommissioning.
    pub async fn activate_node(&self, node: u64) -> Result<()> {
        self.set_node_state(node, v1::NodeState::Active).await
    }

    /// Like [`Admin::drain_node`], and the node is then removed permanently: it appears in [`NodeList::removed`], and
    /// its process exits. The node may be dead.
    pub async fn decommission_node(&self, node: u64) -> Result<()> {
        self.set_node_state(node, v1::NodeState::Decommissioning).await
    }

    async fn set_node_state(&self, node: u64, state: v1::NodeState) -> Result<()> {
        let request = v1::SetNodeStateRequest {
            node,
            state: state.into(),
        };
        let set = |t: Target, r| async move { Ok(t.cluster().set_node_state(t.request(r)).await?.into_inner()) };
        self.pinned().execute(Idempotency::Idempotent, request, set).await?;
        Ok(())
    }
}

impl From<v1::NodePlacement> for NodePlacement {
    fn from(wire: v1::NodePlacement) -> NodePlacement {
        let state = match wire.state() {
            v1::NodeState::Active | v1::NodeState::Unspecified => NodeState::Active,
            v1::NodeState::Draining => NodeState::Draining,
            v1::NodeState::Decommissioning => NodeState::Decommissioning,
        };
        let liveness = match wire.liveness() {
            v1::NodeLiveness::Live => NodeLiveness::Live,
            v1::NodeLiveness::Down | v1::NodeLiveness::Unspecified => NodeLiveness::Down,
            v1::NodeLiveness::Dead => NodeLiveness::Dead,
        };
        let node = wire.node.unwrap_or_default();
        NodePlacement {
            id: node.id,
            address: node.address,
            zone: node.zone,
            state,
            liveness,
            replicas: wire.replicas,
            replica_bytes: wire.replica_bytes,
            leaders: wire.leaders,
            incoming: wire.incoming,
            catalog_voter: wire.catalog_voter,
            waiting_for: wire.waiting_for,
        }
    }
}
