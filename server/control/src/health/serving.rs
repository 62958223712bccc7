//! Decides whether a node reaches enough of its region to be sent requests.
//!
//! Any node forwards any request, so a tablet that is down fails equally on all of them, and taking them out of a load
//! balancer would only fail the other tablets too. A node is therefore not ready only if most Raft groups are out of
//! its reach. Leaders play no part, so elections, moves and splits never change the result.
//!
//! A node that is cut off from one other node forwards through a third. Only the catalog does not reach it that way, so
//! it is not ready once its view is outdated.

use super::OBSERVATIONS_AGE_MAX;
use super::finding::list;
use crate::region::Observations;
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_catalog::CatalogView;

/// A node counts as lost after this much silence, which takes more than one missed ping.
const SILENCE_MIN: Duration = Duration::from_secs(1);

/// A node counts as cut off after this much silence, by when a dead leader of the catalog has a successor.
const CUT_OFF_MIN: Duration = Duration::from_secs(5);

/// Fails, with the reason, if more than half of the Raft groups have no majority that this node can reach.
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
