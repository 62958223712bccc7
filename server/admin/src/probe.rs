//! Builds the response to a client's health probe.
//!
//! A node's own report comes from its memory, so no other node can delay it. For a client that cannot reach every node,
//! it also collects the reports of the others. It passes them on unchanged, and the client judges the region (ADR 81).

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_base::{CopyState, CopyUse, NodeId, TabletId};
use tidemark_catalog::{CatalogView, NodeLiveness, TableRecord};
use tidemark_proto::v1;
use tidemark_services::context::ServiceContext;
use tidemark_services::convert;
use tidemark_services::rpc::forward::forwarded_request;

/// The longest wait for another node's report.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Reports on this node and, if the request asks for it, on the others.
pub(crate) async fn respond(
    context: &ServiceContext,
    request: v1::ProbeRequest,
    may_see: impl Fn(&str) -> bool,
) -> v1::ProbeResponse {
    let mut response = own_report(context, &request.tables, &may_see);
    if request.wait_ms > 0 {
        // The other nodes would describe any table to this one.
        let mut tables = request.tables;
        tables.retain(|table| may_see(table));
        let wait = Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
        add_others(context, &mut response, tables, wait).await;
    }
    response
}

async fn add_others(context: &ServiceContext, response: &mut v1::ProbeResponse, tables: Vec<String>, wait: Duration) {
    let mut pending: BTreeSet<u64> = response.nodes.iter().map(|node| node.id).collect();
    pending.remove(&response.node);
    let message = v1::ProbeRequest { tables, wait_ms: 0 };
    let mut reports = FuturesUnordered::new();
    for node in pending.clone() {
        let client = context.nodes.cluster(NodeId(node)).ok();
        let request = forwarded_request(context, message.clone(), WAIT_MAX);
        // A task outlives an early end. Cancelling would reset a stream, and a node closes a connection with too many
        // resets, which the forwarded writes share.
        reports.push(tokio::spawn(async move {
            let asking = async move { client?.probe(request).await.ok() };
            let report = tokio::time::timeout(WAIT_MAX, asking).await.ok().flatten();
            (node, report.map(tonic::Response::into_inner))
        }));
    }
    let collect = async {
        while !is_served(response) {
            let Some(Ok((node, report))) = reports.next().await else {
                break;
            };
            pending.remove(&node);
            response.others.extend(report);
        }
    };
    if tokio::time::timeout(wait, collect).await.is_err() {
        let observed = context.region.get();
        pending.retain(|node| observed.pong(NodeId(*node)).is_some());
        response.slow = pending.into_iter().collect();
    }
}

/// Whether the reports so far show a majority of the nodes, and a writable leader and a majority for each tablet.
fn is_served(response: &v1::ProbeResponse) -> bool {
    let reports = || std::iter::once(response).chain(&response.others);
    let up: BTreeSet<u64> = reports().map(|report| report.node).collect();
    let tables = reports().flat_map(|report| &report.tables);
    let writable: BTreeSet<u64> = tables.flat_map(|table| &table.writable).copied().collect();
    let newest = reports().max_by_key(|report| report.catalog_revision);
    let newest = newest.unwrap_or(response);
    let mut sets = newest.tables.iter().flat_map(|table| &table.replica_sets);
    up.len() > newest.nodes.len() / 2
        && sets.all(|set| {
            let replicas_up = set.nodes.iter().filter(|node| up.contains(*node)).count();
            replicas_up > set.nodes.len() / 2 && set.tablets.iter().all(|tablet| writable.contains(tablet))
        })
}

/// Reports this node's state and its part in serving `tables`.
///
/// A table that the caller may not see is reported with its name only, whether or not it exists. If it were left out,
/// the client would take the denial for a missing table, and move to another region.
fn own_report(context: &ServiceContext, tables: &[String], may_see: &dyn Fn(&str) -> bool) -> v1::ProbeResponse {
    let view = context.catalog.view();
    let disk_low = context.admission.check_disk().is_err();
    let clock_untrusted = context.check_clock().is_err();
    let is_writable = |id: TabletId| {
        let replica = context.tablets.get(id);
        !disk_low && !clock_untrusted && replica.is_some_and(|replica| replica.accepts_writes())
    };
    // Repeated names must not multiply the size of the response.
    let names: BTreeSet<&String> = tables.iter().collect();
    let tables = names.into_iter().filter_map(|name| {
        if may_see(name) {
            let table = view.table(name)?;
            Some(v1::TableProbe {
                freshness: context.replicator.freshness(&view, table),
                ..table_probe(&view, table, is_writable)
            })
        } else {
            Some(v1::TableProbe {
                name: name.clone(),
                ..v1::TableProbe::default()
            })
        }
    });
    // A client expects a majority of these to respond, and dead nodes stay listed until they are decommissioned.
    let nodes = view.nodes.values().filter(|node| node.liveness != NodeLiveness::Dead);
    v1::ProbeResponse {
        region: context.identity.region_name.clone(),
        node: context.identity.node.0,
        catalog_revision: view.revision,
        nodes: nodes.map(convert::node).collect(),
        disk_low,
        clock_untrusted,
        tables: tables.collect(),
        others: Vec::new(),
        slow: Vec::new(),
    }
}

fn table_probe(view: &CatalogView, table: &TableRecord, is_writable: impl Fn(TabletId) -> bool) -> v1::TableProbe {
    let mut by_replicas: BTreeMap<BTreeSet<NodeId>, Vec<u64>> = BTreeMap::new();
    let mut writable = Vec::new();
    for tablet in view.tablets_of(table.id) {
        let replicas = tablet.replicas.iter().copied().collect();
        by_replicas.entry(replicas).or_default().push(tablet.id.0);
        if is_writable(tablet.id) {
            writable.push(tablet.id.0);
        }
    }
    let replica_sets = by_replicas.into_iter().map(|(nodes, tablets)| v1::ReplicaSet {
        nodes: nodes.iter().map(|node| node.0).collect(),
        tablets,
    });
    let state = table.state(view.region);
    v1::TableProbe {
        name: table.name.clone(),
        rolled_back: state == CopyState::RolledBack,
        replica_sets: replica_sets.collect(),
        writable,
        ownership: table.owner().map(tidemark_replication::wire_ownership),
        incomplete: !state.allows(CopyUse::Read),
        history: table.history.clone(),
        members: table.members().cloned().collect(),
        known: table.known_regions().cloned().collect(),
        freshness: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node of a five-node region, whose only tablet is on nodes 1 to 3. Node 1 leads it.
    fn report(node: u64) -> v1::ProbeResponse {
        v1::ProbeResponse {
            node,
            nodes: vec![v1::Node::default(); 5],
            tables: vec![v1::TableProbe {
                replica_sets: vec![v1::ReplicaSet {
                    nodes: vec![1, 2, 3],
                    tablets: vec![7],
                }],
                writable: if node == 1 { vec![7] } else { Vec::new() },
                ..v1::TableProbe::default()
            }],
            ..v1::ProbeResponse::default()
        }
    }

    #[test]
    fn the_wait_ends_with_a_leader_and_both_majorities() {
        let served = |own: u64, others: &[u64]| {
            is_served(&v1::ProbeResponse {
                others: others.iter().copied().map(report).collect(),
                ..report(own)
            })
        };
        assert!(served(4, &[1, 2]));
        assert!(!served(1, &[2]), "a minority of the nodes");
        assert!(!served(1, &[4, 5]), "a minority of the replicas");
        assert!(!served(2, &[3, 4, 5]), "no leader");
    }
}
