//! Keeps a peer's addresses current while its nodes are added and replaced.
//!
//! Only a peer that is bound to its cluster is followed (INV-45), and only if it is reached at the addresses that its
//! nodes advertise. Otherwise the operator has chosen a proxy or a name, and the nodes' own may be unreachable.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_catalog::limits::PEER_ADDRESSES_MAX;
use tidemark_catalog::{Catalog, CatalogView, Command, NodeLiveness, NodeRecord, PeerRecord};

/// Limits how long an update delays the polling of the peers' clocks. The next poll repeats it.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(1);

/// The addresses that a node of a peer region has reported.
pub(crate) struct Advertised {
    pub(crate) responder: String,
    pub(crate) nodes: Vec<String>,
}

/// The addresses that this region reports to its peers.
pub(super) fn of_region(view: &CatalogView) -> Vec<String> {
    let is_usable = |node: &&NodeRecord| node.liveness != NodeLiveness::Dead && node.is_confirmed_at(&node.address);
    let nodes = view.nodes.values().filter(is_usable).take(PEER_ADDRESSES_MAX);
    nodes.map(|node| node.address.clone()).collect()
}

/// Remembers which of each peer's registered addresses have belonged to its nodes. Only those are ever removed.
#[derive(Default)]
pub(super) struct AddressTracker {
    seen: BTreeMap<String, BTreeSet<String>>,
}

impl AddressTracker {
    /// Takes one round of reports. On the catalog's leader, records the changes.
    pub(super) async fn follow(
        &mut self,
        catalog: &Catalog,
        reports: impl Iterator<Item = (&PeerRecord, Option<Advertised>)>,
    ) {
        for (peer, report) in reports {
            let addresses = report.and_then(|report| self.updated(peer, &report));
            let Some(addresses) = addresses.filter(|_| catalog.group().leadership().is_leader()) else {
                continue;
            };
            let (old, list) = (peer.clone(), addresses.join(","));
            let update = catalog.execute(Command::UpdatePeerAddresses { old, addresses });
            if let Ok(Ok(_)) = tokio::time::timeout(catalog.allow_for_delay(UPDATE_TIMEOUT), update).await {
                tracing::info!(peer = peer.name, addresses = list, "the nodes of a peer have changed");
            }
        }
    }

    /// The peer's new addresses, if they have changed.
    fn updated(&mut self, peer: &PeerRecord, report: &Advertised) -> Option<Vec<String>> {
        let is_direct = peer.addresses.contains(&report.responder) && report.nodes.contains(&report.responder);
        if peer.cluster_id.is_none() || !is_direct {
            return None;
        }
        let seen = self.seen.entry(peer.name.clone()).or_default();
        seen.retain(|address| peer.addresses.contains(address));
        seen.extend(report.nodes.iter().cloned());
        let mut addresses = peer.addresses.clone();
        addresses.retain(|address| report.nodes.contains(address) || !seen.contains(address));
        for address in &report.nodes {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        if addresses.len() > PEER_ADDRESSES_MAX {
            addresses.retain(|address| report.nodes.contains(address));
        }
        (addresses != peer.addresses).then_some(addresses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::RegionId;

    fn list(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    fn peer(addresses: &str) -> PeerRecord {
        PeerRecord {
            name: "west".into(),
            region: RegionId(2),
            addresses: list(addresses),
            cluster_id: Some("c".into()),
        }
    }

    fn report(responder: &str, nodes: &str) -> Advertised {
        Advertised {
            responder: responder.into(),
            nodes: list(nodes),
        }
    }

    #[test]
    fn replaced_nodes_are_followed_and_other_addresses_are_kept() {
        let mut tracker = AddressTracker::default();
        assert_eq!(tracker.updated(&peer("dns a b"), &report("a", "a b")), None);
        assert_eq!(
            tracker.updated(&peer("dns a b"), &report("a", "a b c")),
            Some(list("dns a b c"))
        );
        assert_eq!(
            tracker.updated(&peer("dns a b c"), &report("c", "b c")),
            Some(list("dns b c"))
        );
    }

    /// INV-45.
    #[test]
    fn a_peer_that_is_unbound_or_behind_a_proxy_is_not_followed() {
        let mut tracker = AddressTracker::default();
        assert_eq!(tracker.updated(&peer("proxy"), &report("a", "a b")), None);
        let unbound = PeerRecord {
            cluster_id: None,
            ..peer("a")
        };
        assert_eq!(tracker.updated(&unbound, &report("a", "a b")), None);
    }
}
