//! The `PutPeer` and `BindPeer` commands: register another region, change its addresses, or bind it to a cluster.

use super::register_node::check_address;
use crate::command::CommandOutput;
use crate::limits::{CLUSTER_ID_BYTES_MAX, PEER_ADDRESSES_MAX, PEERS_MAX};
use crate::record::PeerRecord;
use crate::state::{CatalogState, Outcome};
use tidemark_base::names::check_name;
use tidemark_base::{Error, ErrorKind, Reason, RegionId, Result};

/// Adds or replaces the record. Region IDs are part of commit timestamps, so each belongs to one name and cannot change
/// while a link uses it.
pub(crate) fn apply(state: &mut CatalogState, record: &PeerRecord) -> Result<Outcome> {
    check(state, record)?;
    let record = &PeerRecord {
        cluster_id: binding(state, record)?,
        ..record.clone()
    };
    let peers = &mut state.view.peers;
    let old = peers.get(&record.name);
    if old == Some(record) {
        return Ok(Outcome::unchanged(CommandOutput::Done));
    }
    if old.is_none() && peers.len() >= PEERS_MAX {
        let message = format!("a region can have at most {PEERS_MAX} peers");
        return Err(Error::new(ErrorKind::FailedPrecondition, Reason::PeersTooMany, message));
    }
    peers.insert(record.name.clone(), record.clone());
    Ok(Outcome::changed(CommandOutput::Done))
}

/// Binds a peer that has no binding yet. Only an operator's `PutPeer` replaces one.
pub(crate) fn bind(state: &mut CatalogState, name: &str, cluster_id: &str) -> Result<Outcome> {
    let mut record = state.view.peer_or_error(name)?.clone();
    record.check_cluster(cluster_id)?;
    record.cluster_id = Some(cluster_id.to_owned());
    apply(state, &record)
}

/// The cluster that the peer is bound to after the command. INV-45: it does not change while a link exists.
fn binding(state: &CatalogState, record: &PeerRecord) -> Result<Option<String>> {
    let name = &record.name;
    if record
        .cluster_id
        .as_ref()
        .is_some_and(|id| id.len() > CLUSTER_ID_BYTES_MAX)
    {
        let message = format!("a cluster ID has at most {CLUSTER_ID_BYTES_MAX} bytes");
        return Err(Error::invalid(Reason::PeerInvalid, message));
    }
    let bound = state.view.peers.get(name).and_then(|old| old.cluster_id.as_ref());
    let linked = state.view.tables.values().find(|table| table.links.contains_key(name));
    let (Some(bound), Some(table)) = (bound, linked) else {
        return Ok(record.cluster_id.clone());
    };
    if record.cluster_id.as_ref().is_none_or(|id| id == bound) {
        return Ok(Some(bound.clone()));
    }
    let table = &table.name;
    let message = format!("these addresses belong to another cluster than the {name} that replicates table {table}");
    Err(Error::new(ErrorKind::FailedPrecondition, Reason::PeerInUse, message)
        .object(format!("peer {name}"))
        .action(format!(
            "correct the addresses; if {name} was rebuilt, first run: tidemark replication disable {table} --peer \
             {name} --local-only"
        )))
}

fn check(state: &CatalogState, record: &PeerRecord) -> Result<()> {
    check_name("peer", &record.name)?;
    let (name, region_id) = (&record.name, record.region.0);
    let object = format!("peer {name}");
    if region_id == 0 || record.region == RegionId::REPAIR {
        let message = format!("region ID {region_id} is reserved");
        return Err(Error::invalid(Reason::RegionInvalid, message).object(object));
    }
    if *name == state.view.region_name || record.region == state.view.region {
        let (own, own_id) = (&state.view.region_name, state.view.region.0);
        let message = format!("the name or region ID is this region's own ({own}, {own_id})");
        return Err(Error::invalid(Reason::PeerIsSelf, message)
            .object(object)
            .action("use the region.name and region.id from the other region's settings"));
    }
    if let Some(other) = state
        .view
        .peers
        .values()
        .find(|peer| peer.region == record.region && peer.name != *name)
    {
        let message = format!("region ID {region_id} belongs to peer {}", other.name);
        return Err(Error::new(ErrorKind::AlreadyExists, Reason::RegionInUse, message)
            .object(object)
            .action("list the peers: tidemark peer list"));
    }
    let id_changed = state
        .view
        .peers
        .get(name)
        .is_some_and(|old| old.region != record.region);
    if id_changed && let Some(table) = state.view.tables.values().find(|table| table.links.contains_key(name)) {
        let message = format!(
            "table {} is replicated with peer {name} under its current region ID",
            table.name
        );
        return Err(Error::new(ErrorKind::FailedPrecondition, Reason::PeerInUse, message)
            .object(object)
            .action(format!(
                "disable replication first: tidemark replication disable {} --peer {name}",
                table.name
            )));
    }
    if record.addresses.is_empty() || record.addresses.len() > PEER_ADDRESSES_MAX {
        return Err(Error::invalid(
            Reason::AddressesInvalid,
            format!("a peer must have 1 to {PEER_ADDRESSES_MAX} addresses"),
        )
        .object(object)
        .action("specify host:port of some of its nodes"));
    }
    record.addresses.iter().try_for_each(|address| check_address(address))
}
