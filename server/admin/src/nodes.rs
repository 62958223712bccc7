//! Lists the nodes with the progress of their drains, and changes their states.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_base::{Error, NodeId, Reason, Result, TabletId};
use tidemark_catalog::{
    CatalogView, Command, NodeChange, NodeLiveness, NodeRecord, NodeState, TabletRecord, check_may_leave,
};
use tidemark_control::health::Groups;
use tidemark_control::{LeadingGroup, Observations};
use tidemark_proto::v1;
use tidemark_services::context::ServiceContext;

/// How long a listing waits for the catalog's leader. It covers an election on a busy machine.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(4);

type Leaders<'a> = BTreeMap<TabletId, (NodeId, &'a LeadingGroup)>;

/// Lists the nodes. It works without a quorum too, because that is when an operator needs it most.
pub(crate) async fn list(context: &ServiceContext, remaining: Duration) -> v1::ListNodesResponse {
    let barrier = tokio::time::timeout(BARRIER_TIMEOUT.min(remaining / 2), context.catalog.read_barrier());
    let stale = !matches!(barrier.await, Ok(Ok(())));
    let (view, observed, voters) = (context.catalog.view(), context.region.get(), context.catalog.voters());
    // A leader that has lost its quorum still reports itself, but moves nothing.
    let (groups, mut leaders) = (Groups::of(&view, &observed), observed.leaders());
    leaders.retain(|id, _| groups.tablets.get(id).is_some_and(|group| group.leader.is_some()));
    let describe = |node| describe(&view, &observed, &leaders, &voters, node);
    v1::ListNodesResponse {
        nodes: view.nodes.values().map(describe).collect(),
        removed: view.removed.iter().map(|node| node.0).collect(),
        stale,
    }
}

/// Records what the operator wants of a node. The planner does the rest.
pub(crate) async fn set_state(
    context: &ServiceContext,
    request: v1::SetNodeStateRequest,
) -> Result<v1::SetNodeStateResponse> {
    let state = match request.state() {
        v1::NodeState::Active => NodeState::Active,
        v1::NodeState::Draining => NodeState::Draining,
        v1::NodeState::Decommissioning => NodeState::Decommissioning,
        v1::NodeState::Unspecified => return Err(Error::invalid(Reason::MessageMalformed, "the state is missing")),
    };
    let (node, change) = (NodeId(request.node), NodeChange::SetState(state));
    context.catalog.execute(Command::ChangeNode { node, change }).await?;
    tracing::info!(%node, ?state, "an operator changed the state of a node");
    Ok(v1::SetNodeStateResponse {})
}

/// Raises the cluster version, if the nodes support a later one.
pub(crate) async fn finalize(context: &ServiceContext, dry_run: bool) -> Result<v1::FinalizeResponse> {
    context.catalog.read_barrier().await?;
    let view = context.catalog.view();
    if let Some(next) = view.next_version() {
        view.check_may_finalize()?;
        // A silent node may be in the middle of a rollback, or be unable to run the new release.
        let observed = crate::health::observe(context, BARRIER_TIMEOUT).await;
        let is_running = |node: &NodeRecord| observed.pong(node.id).is_some_and(|pong| pong.version == node.version);
        if let Some(NodeRecord { id, .. }) = view.nodes.values().find(|node| !is_running(node)) {
            let message = format!("{id} does not respond, so it may not be running the new release");
            let action = format!("start it; if it is gone for good: tidemark node decommission {}", id.0);
            let kind = tidemark_base::ErrorKind::FailedPrecondition;
            return Err(Error::new(kind, Reason::VersionUnsupported, message).action(action));
        }
        if !dry_run {
            context.catalog.execute(Command::Finalize(next)).await?;
            tracing::info!("an operator finalized {next}");
        }
    }
    Ok(v1::FinalizeResponse {
        region: view.region_name.clone(),
        from_version: view.version.0,
        to_version: view.next_version().unwrap_or(view.version).0,
    })
}

fn describe(
    view: &CatalogView,
    observed: &Observations,
    leaders: &Leaders<'_>,
    voters: &BTreeSet<NodeId>,
    node: &NodeRecord,
) -> v1::NodePlacement {
    let tablets: Vec<&TabletRecord> = view.tablets_on(node.id).collect();
    let reports = || tablets.iter().filter_map(|tablet| leaders.get(&tablet.id));
    let is_incoming = |tablet: &&&TabletRecord| !tablet.replicas.contains(&node.id);
    let is_silent = observed.nodes.get(&node.id).is_some_and(|seen| seen.pong.is_none());
    let catalog_voter = voters.contains(&node.id);
    let state = match node.state {
        NodeState::Active => v1::NodeState::Active,
        NodeState::Draining => v1::NodeState::Draining,
        NodeState::Decommissioning => v1::NodeState::Decommissioning,
    };
    // Without a quorum, the catalog cannot record that a node is down.
    let liveness = match node.liveness {
        NodeLiveness::Live if !is_silent => v1::NodeLiveness::Live,
        NodeLiveness::Live | NodeLiveness::Down => v1::NodeLiveness::Down,
        NodeLiveness::Dead => v1::NodeLiveness::Dead,
    };
    v1::NodePlacement {
        node: node.id.0,
        address: node.address.clone(),
        zone: node.zone.clone(),
        state: state.into(),
        liveness: liveness.into(),
        replicas: tablets.len() as u32,
        replica_bytes: reports().map(|(_, report)| report.disk_bytes).sum(),
        leaders: reports().filter(|(leader, _)| *leader == node.id).count() as u32,
        incoming: tablets.iter().filter(is_incoming).count() as u32,
        catalog_voter,
        waiting_for: waiting_for(view, leaders, node, &tablets, catalog_voter).unwrap_or_default(),
    }
}

/// What keeps a node that is leaving or dead from being empty.
fn waiting_for(
    view: &CatalogView,
    leaders: &Leaders<'_>,
    node: &NodeRecord,
    tablets: &[&TabletRecord],
    is_catalog_voter: bool,
) -> Option<String> {
    if node.is_active() && node.liveness != NodeLiveness::Dead {
        return None;
    }
    let arrivals = tablets
        .iter()
        .flat_map(|tablet| tablet.target().iter().filter(|to| !tablet.replicas.contains(to)));
    let targets: BTreeSet<&NodeId> = arrivals.filter(|to| **to != node.id).collect();
    let targets: Vec<String> = targets.iter().map(ToString::to_string).collect();
    if let Some(tablet) = tablets.iter().find(|tablet| !leaders.contains_key(&tablet.id)) {
        Some(format!("a leader of {}", tablet.id))
    } else if !targets.is_empty() {
        Some(format!("copies to {}", targets.join(", ")))
    } else if let Some(tablet) = tablets.iter().find(|tablet| tablet.operation.is_some()) {
        Some(format!("the running operation on {}", tablet.id))
    } else if !tablets.is_empty() {
        Some(match check_may_leave(view, node.id) {
            Err(error) => format!("an operator: {}; {}", error.message(), error.next_action()),
            Ok(()) => {
                "a running node in a suitable zone that has disk space and is not busy with other moves".to_owned()
            }
        })
    } else if is_catalog_voter {
        Some("another node to take its vote in the catalog".to_owned())
    } else {
        (node.state == NodeState::Decommissioning).then(|| "its removal from the catalog".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{RowRange, TableId};
    use tidemark_catalog::Operation;

    fn node(id: u64) -> NodeRecord {
        NodeRecord {
            replicas_max: None,
            id: NodeId(id),
            address: format!("h:{id}"),
            confirmed_address: None,
            zone: format!("z{}", id % 3),
            version: String::new(),
            registered_ms: 0,
            incarnation: String::new(),
            state: NodeState::Active,
            liveness: NodeLiveness::Live,
            supported: Default::default(),
        }
    }

    #[test]
    fn a_drain_names_what_it_waits_for_until_nothing_is_left() {
        let mut view = CatalogView::default();
        view.nodes.extend((1..=3).map(|id| (NodeId(id), node(id))));
        let mut tablet = TabletRecord::new(TabletId(2), TableId(1), RowRange::all(), [1, 2, 3].map(NodeId).into());
        view.tablets.insert(tablet.id, tablet.clone());
        let report = LeadingGroup::default();
        let leaders = Leaders::from([(tablet.id, (NodeId(2), &report))]);
        let draining = NodeRecord {
            state: NodeState::Draining,
            ..node(1)
        };
        let text = |leaders, tablets: &[&TabletRecord], voter| waiting_for(&view, leaders, &draining, tablets, voter);
        assert_eq!(waiting_for(&view, &leaders, &node(1), &[&tablet], true), None);
        let leaderless = Leaders::new();
        assert!(text(&leaderless, &[&tablet], true).unwrap().contains("a leader of"));
        assert!(text(&leaders, &[&tablet], true).unwrap().contains("first add a node"));
        tablet.operation = Some(Operation::Move {
            target: [4, 2, 3].map(NodeId).into(),
            abandoned: Vec::new(),
        });
        assert_eq!(text(&leaders, &[&tablet], true).unwrap(), "copies to n4");
        assert!(text(&leaders, &[], true).unwrap().contains("vote"));
        assert_eq!(text(&leaders, &[], false), None);
    }
}
