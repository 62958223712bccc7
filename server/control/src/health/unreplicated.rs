//! Finds the tables that would be lost with this region, although nobody has decided that (INV-178).

use super::finding::{Finding, Kind};
use tidemark_base::ClusterVersion;
use tidemark_catalog::CatalogView;

/// Names each table of a region with a peer that is neither replicated nor marked as local.
pub(super) fn check(view: &CatalogView) -> Vec<Finding> {
    let mut findings = Vec::new();
    let Some(peer) = view.peers.keys().next() else {
        return findings;
    };
    // No table can be marked before that, and the problem would stop the rolling upgrade.
    if view.version < ClusterVersion::SAFE_DEFAULTS {
        return findings;
    }
    for table in view.tables.values() {
        // A table cannot be linked during its restore, which has a finding of its own.
        if !table.links.is_empty() || table.is_local || table.is_benchmark || table.restore.is_some() {
            continue;
        }
        let name = &table.name;
        let message = format!(
            "table {name} is not replicated, and would be lost with {}",
            view.region_name
        );
        let action = format!(
            "replicate it: tidemark replication enable {name} --peer {peer}; or, if it should stay in this region: \
             tidemark table alter {name} --local"
        );
        findings.push(Finding::new(Kind::TableUnreplicated, format!("table {name}"), message).action(action));
    }
    findings
}
