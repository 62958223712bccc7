//! Keeps a table from a peer that lacks the `replicate` permission on it in this region (INV-65).
//!
//! The services check what a peer asks for. This module checks what this region sends on its own, and which parts of a
//! response it accepts. A denial is an outage to the link: the feed is retained, and shipping resumes after a grant.

use crate::call::{PeerCall, PeerReply, table_of};
use crate::copy::ShipCopy;
use crate::protocol::{
    FamilyQuery, PeerConnector, PeerIdentity, PeerLink, RegionIdentity, ReleaseTable, Ship, Shipped,
};
use async_trait::async_trait;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result, TabletId};
use tidemark_catalog::access::{Permission, Principal};
use tidemark_catalog::{Catalog, PeerRecord};

/// How often a running transfer checks its grant.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The grants of this region's peers. Without a catalog, every peer may replicate every table.
#[derive(Clone)]
pub(crate) struct Grants(pub(crate) Option<Catalog>);

impl Grants {
    pub(crate) fn are_enforced(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn allow(&self, peer: &str, table: &str) -> bool {
        self.check(peer, table).is_ok()
    }

    pub(crate) fn check(&self, peer: &str, table: &str) -> Result<()> {
        let Some(catalog) = &self.0 else { return Ok(()) };
        let (view, principal) = (catalog.view(), Principal::Region(peer.to_owned()));
        if view.access.allows(&principal, Permission::Replicate, Some(table)) {
            return Ok(());
        }
        let here = &view.region_name;
        let message = format!("{principal} lacks the replicate permission on table {table} in region {here}");
        Err(Error::new(ErrorKind::PermissionDenied, Reason::AccessDenied, message)
            .object(format!("table {table}"))
            .action(format!(
                "ask an administrator to run in region {here}: tidemark access grant replicate --to {principal} \
                 --table {table}"
            )))
    }

    /// Wraps the only way to the peers, so that no feature can forget the check.
    pub(crate) fn guard(&self, peers: Arc<dyn PeerConnector>) -> Arc<dyn PeerConnector> {
        let grants = self.clone();
        if self.are_enforced() {
            Arc::new(GuardedPeers { peers, grants })
        } else {
            peers
        }
    }
}

struct GuardedPeers {
    peers: Arc<dyn PeerConnector>,
    grants: Grants,
}

impl PeerConnector for GuardedPeers {
    fn link(&self, peer: &PeerRecord) -> Arc<dyn PeerLink> {
        Arc::new(GuardedLink {
            link: self.peers.link(peer),
            peer: peer.name.clone(),
            grants: self.grants.clone(),
        })
    }
}

struct GuardedLink {
    link: Arc<dyn PeerLink>,
    peer: String,
    grants: Grants,
}

impl GuardedLink {
    fn check_call(&self, call: &PeerCall) -> Result<()> {
        table_of(call).map_or(Ok(()), |table| self.grants.check(&self.peer, table))
    }

    /// Abandons a transfer when its grant is revoked. On a slow link it could go on for minutes.
    async fn while_granted<T>(&self, table: &str, transfer: impl Future<Output = Result<T>>) -> Result<T> {
        let mut transfer = std::pin::pin!(transfer);
        loop {
            self.grants.check(&self.peer, table)?;
            if let Ok(result) = tokio::time::timeout(RECHECK_INTERVAL, &mut transfer).await {
                return result;
            }
        }
    }
}

#[async_trait]
impl PeerLink for GuardedLink {
    async fn identify(&self, caller: RegionIdentity, query: FamilyQuery) -> Result<PeerIdentity> {
        self.link.identify(caller, query).await
    }

    /// Needs no grant, so that a link can be disabled after its grant has been revoked.
    async fn release_table(&self, request: ReleaseTable) -> Result<()> {
        self.link.release_table(request).await
    }

    async fn call(&self, from: RegionIdentity, call: PeerCall) -> Result<PeerReply> {
        self.check_call(&call)?;
        self.link.call(from, call).await
    }

    fn lane(&self, tablet: TabletId) -> usize {
        self.link.lane(tablet)
    }

    async fn call_on_lane(&self, lane: usize, from: RegionIdentity, call: PeerCall) -> Result<PeerReply> {
        self.check_call(&call)?;
        self.link.call_on_lane(lane, from, call).await
    }

    async fn ship(&self, ship: Ship, timeout: Duration) -> Result<Shipped> {
        let table = ship.table.clone();
        self.while_granted(&table, self.link.ship(ship, timeout)).await
    }

    async fn ship_copy(&self, entry_batch: ShipCopy, timeout: Duration) -> Result<()> {
        let table = entry_batch.scope.table.clone();
        self.while_granted(&table, self.link.ship_copy(entry_batch, timeout))
            .await
    }
}
