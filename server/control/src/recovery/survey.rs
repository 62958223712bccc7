//! Finds the survivors, and collects their reports (INV-96).
//!
//! No single catalog lists them all: a node that was down has missed the nodes that joined meanwhile, and those have
//! the newest state. So the survey asks every node that a responding node knows, until it learns of no further one.

use super::plan::Reports;
use super::{RecoveryRpc, ReplicaReport, rejected};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::shell::quote;
use tidemark_base::{Error, ErrorKind, GroupId, NodeId, Reason, Result};
use tidemark_catalog::CatalogView;

/// What one node has and knows.
#[derive(Clone, Debug, Default)]
pub struct NodeReport {
    /// The node.
    pub node: NodeId,
    /// The node's replicas.
    pub replicas: BTreeMap<GroupId, ReplicaReport>,
    /// The nodes in its catalog, and the others that have called it.
    pub nodes: BTreeSet<NodeId>,
    /// The nodes that its catalog has removed.
    pub removed: BTreeSet<NodeId>,
}

/// What the survey has found so far.
#[derive(Default)]
struct Survey {
    known: BTreeSet<NodeId>,
    removed: BTreeSet<NodeId>,
    /// The outcome for each node that was asked. A lost node that is silent has none.
    asked: BTreeMap<NodeId, Option<Result<BTreeMap<GroupId, ReplicaReport>>>>,
}

/// Checks that exactly the lost nodes are silent, and returns the reports of the others.
pub(super) async fn survey(
    rpc: &dyn RecoveryRpc,
    view: &CatalogView,
    lost: &BTreeSet<NodeId>,
    addresses: &[String],
) -> Result<Reports> {
    let mut survey = Survey {
        known: view.nodes.keys().copied().collect(),
        removed: view.removed.clone(),
        ..Survey::default()
    };
    let responses = join_all(addresses.iter().map(|address| rpc.inspect_at(address))).await;
    for (address, response) in addresses.iter().zip(responses) {
        match response {
            Ok(report) if lost.contains(&report.node) && !view.removed.contains(&report.node) => {
                return Err(not_lost(report.node));
            }
            Ok(report) => survey.learn(&report),
            Err(error) if error.reason() == Reason::NodeRemoved => return Err(send_elsewhere(&error, address)),
            Err(error) if error.reason() == Reason::RecoveryIncomplete => return Err(error),
            // The address may be that of a lost node, or work only for the client.
            Err(_) => {}
        }
    }
    let ask = async |node: NodeId| {
        if lost.contains(&node) {
            (node, rpc.responds(node).await.then(|| Err(not_lost(node))))
        } else {
            (node, Some(rpc.inspect(node).await.map_err(|error| silent(node, error))))
        }
    };
    // Each pass asks at least one more node, and no node twice.
    while let Some(pending) = survey.pending() {
        for (node, response) in join_all(pending.into_iter().map(ask)).await {
            if let Some(Ok(report)) = &response {
                survey.learn(report);
            }
            let replicas = response.map(|response| response.map(|report| report.replicas));
            survey.asked.insert(node, replicas);
        }
    }
    survey.finish(view, lost)
}

impl Survey {
    fn learn(&mut self, report: &NodeReport) {
        self.known.extend(report.nodes.iter().chain([&report.node]));
        self.removed.extend(&report.removed);
    }

    fn pending(&self) -> Option<Vec<NodeId>> {
        let members = self.known.difference(&self.removed).copied();
        let pending: Vec<NodeId> = members.filter(|node| !self.asked.contains_key(node)).collect();
        (!pending.is_empty()).then_some(pending)
    }

    fn finish(mut self, view: &CatalogView, lost: &BTreeSet<NodeId>) -> Result<Reports> {
        // A node that a newer catalog has removed need not respond, and its replicas must not be used.
        self.asked.retain(|node, _| !self.removed.contains(node));
        let outcomes = self.asked.into_iter();
        let outcomes = outcomes.filter_map(|(node, outcome)| Some(outcome?.map(|replicas| (node, replicas))));
        let (reports, errors): (Vec<_>, Vec<_>) = outcomes.partition(Result::is_ok);
        // A rejection comes first, because waiting for the other nodes would not help.
        let errors = errors.into_iter().filter_map(Result::err);
        if let Some(error) = errors.min_by_key(|error| error.reason() != Reason::RecoveryRejected) {
            return Err(error);
        }
        for node in lost.difference(&self.known).filter(|node| !self.removed.contains(node)) {
            view.node_or_error(*node)?;
        }
        reports.into_iter().collect()
    }
}

fn not_lost(node: NodeId) -> Error {
    rejected(format!("{node} is running, so it is not lost"))
        .action("name only nodes that are gone for good: tidemark node list")
}

/// The error for a node that has not reported.
fn silent(node: NodeId, error: Error) -> Error {
    match error.reason() {
        // It has only just started.
        Reason::RecoveryIncomplete => error,
        Reason::NodeRemoved => send_elsewhere(&error, &format!("ADDRESS_OF_{}", node.to_string().to_uppercase())),
        _ => {
            let message = format!(
                "{node} does not respond, and may have newer replicas: {}",
                error.message()
            );
            Error::new(ErrorKind::FailedPrecondition, Reason::RecoveryIncomplete, message)
                .action("start it, list it in seeds if it has moved, or add it to --lost if it is gone")
        }
    }
}

/// The node at `address` has a newer catalog, which has removed this node.
fn send_elsewhere(removal: &Error, address: &str) -> Error {
    rejected(format!("{}, so it cannot recover it", removal.message())).action(format!(
        "stop that node, and repeat the command with --address {}",
        quote(address)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovery::ForceOrder;
    use futures::FutureExt;
    use futures::future::{BoxFuture, ready};
    use tidemark_base::RegionId;

    /// The running nodes, each with the nodes that it knows and those that it has removed. Node N has the address "N".
    struct Running(&'static [(u64, &'static [u64], &'static [u64])]);

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    impl RecoveryRpc for Running {
        fn inspect(&self, node: NodeId) -> BoxFuture<'_, Result<NodeReport>> {
            let found = self.0.iter().find(|(id, ..)| *id == node.0);
            let report = found.map(|(_, nodes, removed)| NodeReport {
                node,
                nodes: ids(nodes),
                removed: ids(removed),
                ..NodeReport::default()
            });
            ready(report.ok_or_else(|| Error::internal("down"))).boxed()
        }

        fn inspect_at<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<NodeReport>> {
            self.inspect(NodeId(address.parse().unwrap()))
        }

        fn force(&self, _: NodeId, _: ForceOrder) -> BoxFuture<'_, Result<()>> {
            unreachable!("a survey changes nothing")
        }

        fn responds(&self, node: NodeId) -> BoxFuture<'_, bool> {
            self.inspect(node).map(|report| report.is_ok()).boxed()
        }
    }

    /// The nodes that report to a survey that starts from these addresses, or the error's message.
    fn survivors(running: &Running, lost: &[u64], addresses: &[&str]) -> std::result::Result<Vec<u64>, String> {
        let view = CatalogView::empty("east", RegionId(1));
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let reports = survey(running, &view, &ids(lost), &addresses).now_or_never().unwrap();
        let reports = reports.map_err(|error| error.message().to_owned())?;
        Ok(reports.keys().map(|node| node.0).collect())
    }

    #[test]
    fn every_node_that_anyone_knows_must_report_or_be_lost() {
        let running = Running(&[(3, &[1, 2, 4], &[]), (4, &[5], &[]), (5, &[6], &[])]);
        let failure = |lost| survivors(&running, lost, &["3"]).unwrap_err();
        assert!(failure(&[1, 2]).contains("n6 does not respond"));
        assert!(failure(&[2, 5]).contains("n5 is running"));
        assert!(failure(&[1, 2, 6, 9]).contains("no node n9"));
        assert_eq!(survivors(&running, &[1, 2, 6], &["3"]), Ok(vec![3, 4, 5]));
    }

    #[test]
    fn an_address_leads_to_a_newer_catalog_whose_removals_count() {
        let running = Running(&[(3, &[1, 2, 5], &[]), (4, &[1], &[2, 5]), (5, &[], &[])]);
        assert_eq!(survivors(&running, &[1], &["1", "3", "4"]), Ok(vec![3, 4]));
    }
}
