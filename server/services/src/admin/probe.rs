//! Builds the response to a client's health probe. It uses only this node's memory, so no other node can delay it.

use crate::context::ServiceContext;
use crate::convert;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::{CopyState, CopyUse, NodeId, TabletId};
use tidemark_catalog::{CatalogView, NodeLiveness, TableRecord};
use tidemark_proto::v1;

/// Reports this node's state and its part in serving `tables`.
///
/// A table that the caller may not see is reported with its name only, whether or not it exists. If it were left out,
/// the client would take the denial for a missing table, and move to another region.
pub(super) fn respond(
    context: &ServiceContext,
    tables: &[String],
    may_see: impl Fn(&str) -> bool,
) -> v1::ProbeResponse {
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
            view.table(name).map(|table| table_probe(&view, table, is_writable))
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
    }
}
