//! Chooses the node to which a request is forwarded next, and builds the forwarded request.

use super::{address_of, leader_of};
use crate::context::ServiceContext;
use crate::rpc::call::{CLUSTER_ID, Call, FORWARDED, PRINCIPAL, RELAY};
use crate::rpc::errors::LeaderHint;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_catalog::TabletRecord;
use tidemark_control::Observations;
use tonic::Request;
use tonic::metadata::MetadataValue;

/// What a forwarded request carries besides its message.
#[derive(Clone, Debug, Default)]
pub struct Hop {
    /// The receiver, if the search for a tablet's leader has chosen it.
    pub(super) node: Option<NodeId>,
    pub(super) timeout: Duration,
    principal: Bytes,
    pub(super) may_relay: bool,
}

impl Hop {
    pub(super) fn of(call: &Call, node: NodeId, needs_relay: bool) -> Hop {
        Hop {
            node: Some(node),
            timeout: call.remaining(),
            principal: call.principal.clone(),
            may_relay: needs_relay && !call.forwarded,
        }
    }
}

impl From<Duration> for Hop {
    fn from(timeout: Duration) -> Hop {
        Hop {
            timeout,
            ..Hop::default()
        }
    }
}

/// Builds a request for another node of this cluster, with the forwarded header, the cluster ID and a timeout.
pub fn forwarded_request<T>(context: &ServiceContext, message: T, hop: impl Into<Hop>) -> Request<T> {
    let (mut request, hop) = (Request::new(message), hop.into());
    let headers = request.metadata_mut();
    headers.insert(
        FORWARDED,
        MetadataValue::from_static(if hop.may_relay { RELAY } else { "1" }),
    );
    // A node that knows a tablet also knows the cluster ID, and hexadecimal digits are a valid header value.
    if let Some(Ok(id)) = context.catalog.view().cluster_id.as_deref().map(str::parse) {
        headers.insert(CLUSTER_ID, id);
    }
    if !hop.principal.is_empty()
        && let Ok(principal) = MetadataValue::try_from(hop.principal)
    {
        headers.insert(PRINCIPAL, principal);
    }
    request.set_timeout(hop.timeout);
    request
}

/// Another node that responds and has an undamaged replica. The last known leader may be down.
pub(super) fn intact_replica(context: &ServiceContext, tablet: &TabletRecord) -> Option<NodeId> {
    let observed = context.region.get();
    let is_intact = |node: &NodeId| *node != context.identity.node && observed.is_intact(*node, tablet.id);
    tablet.replicas.iter().copied().find(is_intact)
}

/// Yields each candidate node once.
pub(super) struct Candidates<'a> {
    context: &'a ServiceContext,
    tablet: &'a TabletRecord,
    observed: Arc<Observations>,
    tried: BTreeSet<NodeId>,
    /// The node to try next: the latest hint.
    pub(super) prefer: Option<NodeId>,
}

impl<'a> Candidates<'a> {
    pub(super) fn new(context: &'a ServiceContext, tablet: &'a TabletRecord) -> Candidates<'a> {
        Candidates {
            context,
            tablet,
            observed: context.region.get(),
            tried: BTreeSet::from([context.identity.node]),
            prefer: leader_of(context, tablet.id),
        }
    }

    /// True if `node` reaches a replica that this node does not.
    pub(super) fn relays(&self, node: NodeId) -> bool {
        let mut replicas = self.tablet.replicas.iter();
        replicas.any(|replica| self.observed.is_reachable_only_through(*replica, node))
    }

    /// A replica that only other nodes reach comes after those nodes, because connecting to it may take a second.
    pub(super) fn next(&mut self) -> Option<LeaderHint> {
        let (observed, replicas) = (&self.observed, self.tablet.replicas.iter().copied());
        let is_cut_off = |node: &NodeId| {
            observed
                .nodes
                .keys()
                .any(|other| observed.is_reachable_only_through(*node, *other))
        };
        let direct = self
            .prefer
            .take()
            .into_iter()
            .chain(replicas)
            .filter(|node| !is_cut_off(node));
        let relay = observed.nodes.keys().copied().filter(|node| self.relays(*node)).take(1);
        let mut candidates = direct.chain(relay).chain(self.tablet.hosts());
        let untried = |node: NodeId| {
            Some((
                node,
                address_of(self.context, node).filter(|_| !self.tried.contains(&node))?,
            ))
        };
        let (node, address) = candidates.find_map(untried)?;
        drop(candidates);
        self.tried.insert(node);
        Some(LeaderHint {
            tablet: self.tablet.id,
            node,
            address,
        })
    }
}
