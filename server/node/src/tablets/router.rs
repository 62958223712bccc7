//! [`TabletRouter`] looks up local replicas for the gRPC services, and routes replication's requests to tablet leaders.

use async_trait::async_trait;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, NodeId, Reason, Result, TableSchema, TabletId};
use tidemark_catalog::{Catalog, LeaderCache};
use tidemark_control::{Eraser, Scrubber, TabletRegistry};
use tidemark_replication::{NodeReport, TabletAccess, TabletCall, TabletReply, tablet_call};
use tidemark_services::{NodeClients, TabletDirectory};
use tidemark_tablet::Tablet;

/// How often a pending request checks whether its tablet has a new leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Gives the services and replication layers access to tablets: local replicas directly, remote leaders by RPC.
pub(crate) struct TabletRouter {
    /// This node's tablets.
    pub(crate) registry: Arc<TabletRegistry>,
    /// The scrubber of this node's tablets.
    pub(crate) scrubber: Arc<Scrubber>,
    /// The eraser of this node's tablets.
    pub(crate) eraser: Eraser,
    /// RPC clients of the other nodes.
    pub(crate) peers: Arc<NodeClients>,
    /// The catalog, for the list of nodes.
    pub(crate) catalog: Catalog,
    /// Known leaders.
    pub(crate) leaders: LeaderCache,
    /// This node.
    pub(crate) node: NodeId,
}

impl TabletRouter {
    /// The local replica if it leads, otherwise the presumed leader's node.
    fn leader_of(&self, tablet: TabletId) -> Result<std::result::Result<Tablet, NodeId>> {
        let local = self.registry.get(tablet);
        if let Some(tablet) = &local
            && tablet.group().leader() == Some(self.node)
        {
            return Ok(Ok(tablet.clone()));
        }
        let hint = self.leaders.presumed(tablet.group(), local.as_ref().map(Tablet::group));
        if let Some(node) = hint
            && node != self.node
        {
            return Ok(Err(node));
        }
        Err(Error::unavailable(
            Reason::NoLeader,
            format!("{tablet} has no known leader right now"),
            Duration::from_millis(100),
        ))
    }

    /// Awaits a request to `node` until another node leads, instead of waiting for a hanging leader's timeout. The
    /// request must be safe to retry at the new leader.
    async fn while_leading<T>(
        &self,
        tablet: TabletId,
        node: NodeId,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            response = request => response,
            () = self.leader_moves(tablet, node) => Err(Error::unavailable(
                Reason::ReplicaStopped,
                format!("the leader of {tablet} moved away from {node}"),
                Duration::from_millis(50),
            )),
        }
    }

    /// Returns when this node learns of a leader other than `from`.
    async fn leader_moves(&self, tablet: TabletId, from: NodeId) {
        loop {
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            let local = self.registry.get(tablet);
            let leader = self.leaders.presumed(tablet.group(), local.as_ref().map(Tablet::group));
            if leader.is_some_and(|leader| leader != from) {
                return;
            }
        }
    }
}

#[async_trait]
impl TabletAccess for TabletRouter {
    fn local(&self) -> Vec<Tablet> {
        self.registry.all()
    }

    async fn apply_remote(&self, tablet: TabletId, command: Bytes) -> Result<Bytes> {
        match self.leader_of(tablet)? {
            Ok(local) => local.apply_remote(command).await,
            Err(node) => {
                let request = self.peers.apply_remote(node, tablet, command);
                self.while_leading(tablet, node, request).await
            }
        }
    }

    async fn call(&self, tablet: TabletId, call: TabletCall) -> Result<TabletReply> {
        match self.leader_of(tablet)? {
            Ok(local) => tablet_call::serve(&local, call).await,
            Err(node) => {
                let request = self.peers.call_tablet(node, tablet, call);
                self.while_leading(tablet, node, request).await
            }
        }
    }

    async fn set_schema(&self, tablet: TabletId, schema: Arc<TableSchema>) -> Result<()> {
        match self.leader_of(tablet)? {
            Ok(local) => local.set_schema(schema).await,
            Err(node) => self.peers.set_schema(node, tablet, schema).await,
        }
    }

    async fn remote_reports(&self) -> Vec<Result<NodeReport>> {
        let nodes: Vec<NodeId> = self
            .catalog
            .view()
            .nodes
            .keys()
            .copied()
            .filter(|n| *n != self.node)
            .collect();
        futures::future::join_all(nodes.into_iter().map(|node| self.peers.replication_report(node))).await
    }
}

impl TabletDirectory for TabletRouter {
    fn get(&self, tablet: TabletId) -> Option<Tablet> {
        self.registry.get(tablet)
    }

    fn scrubber(&self) -> Option<&Scrubber> {
        Some(&self.scrubber)
    }

    fn eraser(&self) -> Option<&Eraser> {
        Some(&self.eraser)
    }

    fn all(&self) -> Vec<Tablet> {
        self.registry.all()
    }
}
