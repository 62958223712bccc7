//! The JSON format of the catalog state, used by the state file and by snapshots.
//!
//! ```text
//! state := {"v":1, "applied":"<base64: what consensus stores verbatim>", "cluster":"…", "cluster_id":"…"?,
//!           "founding_id":"…"?, "region":{"name":"…", "number":N}, "seeds":[N…], "revision":N, "next_table":N,
//!           "next_tablet":N, "nodes":[…], "tables":[…], "tablets":[…], "peers":[…], "removed":[N…]?, "retired":[…]?,
//!           "needs_redundancy":true?, "access":{…}?, "cluster_version":N?, "peer_versions":{"<name>":N…}?,
//!           "requests":[{"id":"<hex>", "response":{…}}…]}
//! ```

use super::{Malformed, RegionJson, ResponseJson, VERSION, from_versioned};
use crate::access::AccessPolicy;
use crate::command::Response;
use crate::limits::REQUESTS_MAX;
use crate::record::{NodeRecord, PeerRecord, TableRecord};
use crate::request_id::RequestId;
use crate::serde_adapter;
use crate::state::CatalogState;
use crate::topology::TabletRecord;
use crate::view::TABLET_FIRST;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::ClusterVersion;
use tidemark_base::NodeId;
use tidemark_consensus::AppliedState;
use tidemark_runtime::{mutant, release};

/// A catalog state and the log position that it reflects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stored {
    pub(crate) applied: AppliedState,
    pub(crate) state: CatalogState,
}

#[derive(Serialize, Deserialize)]
struct RequestJson {
    id: RequestId,
    response: ResponseJson,
}

#[derive(Serialize, Deserialize)]
struct StateJson {
    v: u32,
    #[serde(with = "serde_adapter")]
    applied: Bytes,
    cluster: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    founding_id: Option<String>,
    region: RegionJson,
    #[serde(default, with = "serde_adapter")]
    seeds: Vec<NodeId>,
    revision: u64,
    next_table: u64,
    next_tablet: u64,
    #[serde(default)]
    nodes: Vec<NodeRecord>,
    #[serde(default)]
    tables: Vec<TableRecord>,
    #[serde(default)]
    tablets: Vec<TabletRecord>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    retired: Vec<TabletRecord>,
    #[serde(default, skip_serializing_if = "Vec::is_empty", with = "serde_adapter")]
    removed: Vec<NodeId>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    needs_redundancy: bool,
    #[serde(default)]
    peers: Vec<PeerRecord>,
    #[serde(default, skip_serializing_if = "AccessPolicy::is_empty")]
    access: AccessPolicy,
    #[serde(default, skip_serializing_if = "serde_adapter::is_default", with = "serde_adapter")]
    cluster_version: ClusterVersion,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    peer_versions: BTreeMap<String, u32>,
    /// Only upgrade tests write this field. It stands for a format change of the next release, and appears once the
    /// cluster has reached [`release::TEST_VERSION`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    test_field: bool,
    #[serde(default)]
    requests: Vec<RequestJson>,
}

impl Stored {
    /// Encodes the state as indented JSON.
    pub(crate) fn encode(applied: &AppliedState, state: &CatalogState) -> Vec<u8> {
        let view = &state.view;
        let request = |(id, response): &(RequestId, Response)| RequestJson {
            id: *id,
            response: response.into(),
        };
        let json = StateJson {
            v: VERSION,
            applied: Bytes::copy_from_slice(&applied.encode()),
            cluster: state.cluster.clone(),
            cluster_id: view.cluster_id.clone(),
            founding_id: view.founding_id.clone(),
            region: RegionJson::of(&state.identity()),
            seeds: state.seeds.clone(),
            revision: view.revision,
            next_table: state.next_table,
            next_tablet: view.next_tablet,
            nodes: view.nodes.values().cloned().collect(),
            tables: view.tables.values().cloned().collect(),
            tablets: view.tablets.values().cloned().collect(),
            retired: view.retired.values().cloned().collect(),
            removed: view.removed.iter().copied().collect(),
            needs_redundancy: view.needs_redundancy,
            peers: view.peers.values().cloned().collect(),
            access: AccessPolicy::clone(&view.access),
            cluster_version: view.version,
            peer_versions: view
                .peer_versions
                .iter()
                .map(|(peer, at)| (peer.clone(), at.0))
                .collect(),
            test_field: mutant!(CatalogFieldNotGated => release::is_next(), else release::has_test_formats(view.version)),
            requests: state.requests.iter().map(request).collect(),
        };
        serde_json::to_vec_pretty(&json).expect("strings, numbers and maps with string keys always serialize")
    }

    /// Decodes the output of [`Stored::encode`]. Also checks the invariants that the catalog's commands rely on.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Stored, Malformed> {
        let json: StateJson = from_versioned(bytes)?;
        // In an upgrade test, the older release must fail if the next release has written its format too early.
        if json.test_field && !release::is_next() {
            return Err(Malformed::new("unknown field test_field"));
        }
        let applied = AppliedState::decode(&json.applied).map_err(Malformed::new)?;
        let mut state = CatalogState::new(&json.region.into_identity(json.cluster));
        state.seeds = json.seeds;
        state.next_table = json.next_table;
        let view = &mut state.view;
        view.cluster_id = json.cluster_id;
        view.founding_id = json.founding_id;
        view.revision = json.revision;
        view.next_tablet = json.next_tablet;
        view.nodes = json.nodes.into_iter().map(|node| (node.id, node)).collect();
        view.peers = json.peers.into_iter().map(|peer| (peer.name.clone(), peer)).collect();
        view.tables = json.tables.into_iter().map(|table| (table.id, table)).collect();
        view.tablets = json.tablets.into_iter().map(|tablet| (tablet.id, tablet)).collect();
        view.retired = json.retired.into_iter().map(|tablet| (tablet.id, tablet)).collect();
        view.removed = json.removed.into_iter().collect();
        view.needs_redundancy = json.needs_redundancy;
        view.version = json.cluster_version;
        view.peer_versions = json
            .peer_versions
            .into_iter()
            .map(|(peer, at)| (peer, ClusterVersion(at)))
            .collect();
        view.access = Arc::new(json.access);
        if json.requests.len() > REQUESTS_MAX {
            return Err(Malformed::new("too many cached responses"));
        }
        for request in json.requests {
            state.requests.push_back((request.id, request.response.try_into()?));
        }
        check(&state)?;
        state.view.index();
        Ok(Stored { applied, state })
    }
}

/// Checks that no allocated id can be allocated again, and that every tablet belongs to a table.
fn check(state: &CatalogState) -> Result<(), Malformed> {
    let view = &state.view;
    if view.next_tablet < TABLET_FIRST || view.tablets.keys().any(|id| id.0 >= view.next_tablet) {
        return Err(Malformed::new("next_tablet is not above every tablet"));
    }
    if state.next_table == 0 || view.tables.keys().any(|id| id.0 >= state.next_table) {
        return Err(Malformed::new("next_table is not above every table"));
    }
    if view
        .tablets
        .values()
        .any(|tablet| !view.tables.contains_key(&tablet.table))
    {
        return Err(Malformed::new("a tablet belongs to no table"));
    }
    Ok(())
}
