//! Decides whether a node reaches enough of its region to be sent requests.
//!
//! Every node can forward every request, so the requests for an unavailable tablet fail on all nodes alike. If that
//! made the nodes unready, a load balancer would stop the requests for the other tablets too. A node is therefore
//! unready only if it cannot reach a quorum of most Raft groups. The check ignores leaders, so elections, moves and
//! splits never change the result.
//!
//! There is one exception. If node 1 cannot reach node 2, it forwards requests through node 3, and stays ready. But the
//! catalog's updates do not take that route. So node 1 becomes unready once node 3 has a newer catalog revision.

use super::OBSERVATIONS_AGE_MAX;
use super::finding::list;
use super::groups::Groups;
use crate::region::Observations;
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};
use tidemark_catalog::CatalogView;

/// A node counts as lost after this much silence, which takes more than one missed ping.
const SILENCE_MIN: Duration = Duration::from_secs(1);

/// A node counts as cut off after this much silence. If the silent node was the catalog's leader and has died, the
/// catalog has elected a new leader by then.
const CUT_OFF_MIN: Duration = Duration::from_secs(5);

/// Keeps a node unready after its start, until each of its replicas has caught up once. A replica has caught up if it
/// is healthy, and its log has every entry that its leader had applied at the last ping.
#[derive(Debug, Default)]
pub struct CatchUp {
    caught_up: BTreeSet<GroupId>,
    is_done: bool,
}

impl CatchUp {
    /// Fails, with the reason, while a replica on `node` is behind. `last_index` returns the index of the last entry in
    /// this node's log of a group.
    ///
    /// A group does not fail the check if it would lack a quorum even with a healthy replica on `node`. Waiting cannot
    /// help that group, and would keep this node from serving the other groups.
    pub fn check(
        &mut self,
        node: NodeId,
        view: &CatalogView,
        observed: &Observations,
        last_index: impl Fn(GroupId) -> u64,
    ) -> Result<(), String> {
        if self.is_done {
            return Ok(());
        }
        // A node that has just started has no responses to its pings yet. It would see no quorum in any group, and
        // would pass the check. So the node first waits until every node has responded or counts as cut off.
        let is_known = |other: &NodeId| {
            let seen = observed.nodes.get(other);
            seen.is_some_and(|seen| seen.pong.is_some() || seen.unchanged_for >= CUT_OFF_MIN)
        };
        if self.caught_up.is_empty() && !view.nodes.keys().all(is_known) {
            return Err("this node has not heard from all others yet".to_owned());
        }
        let (groups, leaders) = (Groups::of(view, observed), observed.leaders());
        let tablets = groups.tablets.iter().map(|(id, group)| {
            (
                id.group(),
                id.to_string(),
                group,
                leaders.get(id).map_or(0, |(_, led)| led.applied),
            )
        });
        let (mut outcome, mut is_done) = (Ok(()), true);
        for (id, name, group, applied) in tablets.chain([(GroupId::CATALOG, "the catalog".into(), &groups.catalog, 0)])
        {
            let why = match applied.saturating_sub(last_index(id)) {
                _ if !group.voters.contains(&node) || self.caught_up.contains(&id) => continue,
                _ if group.leader.is_none() || group.fault(node).is_some() => group.describe(),
                0 => {
                    self.caught_up.insert(id);
                    continue;
                }
                missing => format!("{node} is catching up, {missing} log entries to go"),
            };
            is_done = false;
            if group.has_quorum_with(node) {
                outcome = outcome.and(Err(format!("{name}: {why}")));
            }
        }
        self.is_done = is_done;
        outcome
    }
}

/// Fails, with the reason, if more than half of the Raft groups have no majority that this node can reach. Also fails
/// if the last round of pings is too old, or if this node is cut off from another node and has an outdated catalog.
pub fn check_serving(
    view: &CatalogView,
    catalog_voters: &[NodeId],
    observed: &Observations,
    observed_ago: Duration,
) -> Result<(), String> {
    if observed_ago > OBSERVATIONS_AGE_MAX {
        return Err("this node has not completed a round of pings recently".to_owned());
    }
    let is_newer = |other: &&NodeId| {
        observed
            .pong(**other)
            .is_some_and(|pong| pong.health.catalog_revision > view.revision)
    };
    for other in observed.nodes.keys().filter(is_newer) {
        let mut settled = observed
            .nodes
            .iter()
            .filter(|(_, seen)| seen.unchanged_for >= CUT_OFF_MIN);
        if let Some((node, _)) = settled.find(|(node, _)| observed.is_reachable_only_through(**node, *other)) {
            return Err(format!(
                "this node cannot reach {node}, and its catalog is outdated: tidemark cluster health"
            ));
        }
    }
    let lost = observed.nodes.iter().filter(|(_, seen)| match &seen.pong {
        Some(pong) => !pong.health.disk_error.is_empty(),
        None => seen.unchanged_for >= SILENCE_MIN,
    });
    let lost: BTreeSet<NodeId> = lost.map(|(node, _)| *node).collect();
    let has_quorum = |voters: &[NodeId]| voters.iter().filter(|node| !lost.contains(node)).count() > voters.len() / 2;
    let tablets = view.tablets.values().map(|tablet| &tablet.replicas[..]);
    let without_quorum = tablets.chain([catalog_voters]).filter(|voters| !has_quorum(voters));
    let (count, groups) = (without_quorum.count(), view.tablets.len() + 1);
    if count * 2 > groups {
        Err(format!(
            "{count} of {groups} Raft groups have no quorum without {}: tidemark cluster health",
            list(lost)
        ))
    } else {
        Ok(())
    }
}
