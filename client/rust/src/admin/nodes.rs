//! Lists, drains and decommissions the nodes of a region.

use super::Admin;
use crate::error::Result;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use tidemark_proto::v1;

impl Admin {
    /// Lists the region's nodes. Like the other node operations, an unpinned handle uses the first region.
    pub async fn list_nodes(&self) -> Result<v1::ListNodesResponse> {
        let list = |t: Target, r| async move { Ok(t.cluster().list_nodes(t.request(r)).await?.into_inner()) };
        let pinned = self.pinned();
        let response = pinned
            .execute(Idempotency::ReadOnly, v1::ListNodesRequest {}, list)
            .await?;
        let addresses = response.nodes.iter().map(|node| node.address.as_str());
        self.shared.regions[pinned.region.unwrap_or(0)].learn_nodes(addresses);
        Ok(response)
    }

    /// Starts moving all replicas off a node. The drain is complete when its `waiting_for` is empty. Fails with
    /// `LIMIT_REACHED` or `NO_QUORUM` if the replicas cannot move.
    pub async fn drain_node(&self, node: u64) -> Result<()> {
        self.set_node_state(node, v1::NodeState::Draining).await
    }

    /// Lets a node hold replicas again, which cancels its drain or decommissioning.
    pub async fn activate_node(&self, node: u64) -> Result<()> {
        self.set_node_state(node, v1::NodeState::Active).await
    }

    /// Drains the node like [`Admin::drain_node`], and then removes the node permanently: the node appears in `removed`
    /// of the list, and its process exits. The node may be dead.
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
