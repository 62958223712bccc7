//! Checks that a region is a registered peer, whether it calls or is to be called.

use crate::protocol::RegionIdentity;
use tidemark_base::{Error, ErrorKind, Reason, RegionId, Result};
use tidemark_catalog::{CatalogView, PeerRecord};

/// The registered peer of this name.
pub(crate) fn known_peer<'a>(view: &'a CatalogView, peer: &str) -> Result<&'a PeerRecord> {
    view.peers.get(peer).ok_or_else(|| {
        Error::new(
            ErrorKind::FailedPrecondition,
            Reason::PeerNotFound,
            format!("region {} has no peer of that name", view.region_name),
        )
        .object(format!("peer {peer}"))
        .action(format!(
            "register it in region {}: tidemark peer add {peer} --region-id ID --addresses HOST:PORT",
            view.region_name
        ))
    })
}

/// Checks that the calling region is registered as a peer with exactly this name, ID and cluster (INV-45).
pub(crate) fn check_peer(view: &CatalogView, from: &RegionIdentity) -> Result<()> {
    let known = view.peers.get(&from.name);
    if let Some(peer) = known.filter(|peer| peer.region == from.region) {
        return peer.check_cluster(&from.cluster_id);
    }
    let number = known.map(|peer| peer.region);
    Err(unknown_peer(view, from, number))
}

fn unknown_peer(view: &CatalogView, from: &RegionIdentity, registered: Option<RegionId>) -> Error {
    let why = match registered {
        Some(number) => format!(
            "region {} has registered {} with region ID {}, not {}",
            view.region_name, from.name, number.0, from.region.0
        ),
        None => format!("region {} has no peer named {}", view.region_name, from.name),
    };
    Error::new(ErrorKind::FailedPrecondition, Reason::PeerNotFound, why)
        .object(format!("peer {}", from.name))
        .action(format!(
            "register it in region {}: tidemark peer add {} --region-id {} --addresses HOST:PORT",
            view.region_name, from.name, from.region.0
        ))
}
