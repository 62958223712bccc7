//! The `PutPeer` command, which registers another region or changes its addresses, and the binding to a cluster.

use super::register_node::check_address;
use super::set_link;
use crate::command::CommandOutput;
use crate::limits::{CLUSTER_ID_BYTES_MAX, PEER_ADDRESSES_MAX, PEERS_MAX};
use crate::record::PeerRecord;
use crate::round::RoundMember;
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
        return Err(Error::new(ErrorKind::FailedPrecondition, Reason::LimitReached, message));
    }
    peers.insert(record.name.clone(), record.clone());
    Ok(Outcome::changed(CommandOutput::Done))
}

/// Replaces the addresses, unless an operator or a resync has changed the record since they were learned.
pub(crate) fn update_addresses(state: &mut CatalogState, old: &PeerRecord, addresses: &[String]) -> Result<Outcome> {
    if state.view.peers.get(&old.name) != Some(old) {
        return Ok(Outcome::unchanged(CommandOutput::Done));
    }
    let addresses = addresses.to_vec();
    apply(
        state,
        &PeerRecord {
            addresses,
            ..old.clone()
        },
    )
}

/// Binds a member of a sync round to its cluster. With `may_rebind` it may have been rebuilt; the links of all tables
/// with the old cluster then expire (INV-45).
pub(super) fn bind(state: &mut CatalogState, member: &RoundMember, may_rebind: bool) -> Result<()> {
    let name = &member.name;
    let mut record = state.view.peer_or_error(name)?.clone();
    if let Err(other_cluster) = record.check_cluster(&member.cluster_id) {
        if !may_rebind {
            return Err(other_cluster);
        }
        for table in state.view.tables.values_mut() {
            if let Some(record) = table.links.get_mut(name) {
                // The peer's table is gone, so a standby has nothing more to miss.
                record.peer_table = None;
                let link = record.link;
                set_link::expire(table, name, link, false);
            }
        }
    } else if record.region != member.region {
        let (known, given) = (record.region.0, member.region.0);
        let message = format!("peer {name} is registered with region ID {known}, not {given}");
        return Err(Error::new(ErrorKind::FailedPrecondition, Reason::PeerNotFound, message)
            .object(format!("peer {name}"))
            .action("correct the registration: tidemark peer add"));
    }
    (record.region, record.cluster_id) = (member.region, Some(member.cluster_id.clone()));
    check(state, &record)?;
    state.view.peers.insert(name.clone(), record);
    Ok(())
}

/// The cluster that the peer is bound to after the command. INV-45: while a link exists, only a resync changes the
/// cluster or the region ID.
fn binding(state: &CatalogState, record: &PeerRecord) -> Result<Option<String>> {
    let name = &record.name;
    let linked = state.view.tables.values().find(|table| table.links.contains_key(name));
    let (Some(old), Some(table)) = (state.view.peers.get(name), linked) else {
        return Ok(record.cluster_id.clone());
    };
    if old.region == record.region && (record.cluster_id.is_none() || record.cluster_id == old.cluster_id) {
        return Ok(old.cluster_id.clone());
    }
    let table = &table.name;
    let message = format!("this is another cluster or region ID than that of the {name} that replicates table {table}");
    Err(Error::new(ErrorKind::FailedPrecondition, Reason::InUse, message)
        .object(format!("peer {name}"))
        .action(format!(
            "correct the addresses; if {name} was rebuilt, stop its old nodes, repeat this command, and run: tidemark \
             replication resync {table} --peer {name} --yes"
        )))
}

fn check(state: &CatalogState, record: &PeerRecord) -> Result<()> {
    check_name("peer", &record.name)?;
    let (name, region_id) = (&record.name, record.region.0);
    let object = format!("peer {name}");
    if region_id == 0 || record.region == RegionId::REPAIR {
        let message = format!("region ID {region_id} is reserved");
        return Err(Error::invalid(Reason::RequestInvalid, message).object(object));
    }
    if *name == state.view.region_name || record.region == state.view.region {
        let (own, own_id) = (&state.view.region_name, state.view.region.0);
        let message = format!("the name or region ID is this region's own ({own}, {own_id})");
        return Err(Error::invalid(Reason::RequestInvalid, message)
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
        return Err(Error::new(ErrorKind::AlreadyExists, Reason::InUse, message)
            .object(object)
            .action("list the peers: tidemark peer list"));
    }
    if record
        .cluster_id
        .as_ref()
        .is_some_and(|id| id.len() > CLUSTER_ID_BYTES_MAX)
    {
        let message = format!("a cluster ID has at most {CLUSTER_ID_BYTES_MAX} bytes");
        return Err(Error::invalid(Reason::RequestInvalid, message));
    }
    if record.addresses.is_empty() || record.addresses.len() > PEER_ADDRESSES_MAX {
        return Err(Error::invalid(
            Reason::RequestInvalid,
            format!("a peer must have 1 to {PEER_ADDRESSES_MAX} addresses"),
        )
        .object(object)
        .action("specify host:port of some of its nodes"));
    }
    record.addresses.iter().try_for_each(|address| check_address(address))
}
