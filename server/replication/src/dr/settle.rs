//! Ends the time after a failover in which a former owner may still take or ship restricted writes (INV-89).

use super::Owners;
use super::peer::OwnerRequest;
use crate::call::PeerMethod;
use futures::future::{join_all, try_join_all};
use std::time::Duration;
use tidemark_base::Result;
use tidemark_catalog::{Ownership, OwnershipChange, TableRecord};

/// Delay between two attempts, which go on for as long as a peer is away.
const SETTLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long one attempt waits for a peer's backlog.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

fn is_contested(table: &TableRecord) -> bool {
    table.ownership.as_ref().and_then(Ownership::contested).is_some()
}

impl Owners {
    /// Has the catalog's leader settle every failover. Returns when the catalog stops.
    pub(super) async fn settle_failovers(&self) {
        let (catalog, mut changes) = (&self.admin.catalog, self.admin.catalog.watch());
        loop {
            let view = catalog.view();
            if !view.tables.values().any(is_contested) {
                match changes.changed().await {
                    Ok(()) => continue,
                    Err(_) => return,
                }
            }
            if catalog.group().leadership().is_leader() {
                let tables = view.tables.values().filter(|table| is_contested(table));
                let attempts = join_all(tables.map(|table| self.settle(table, &view.region_name)));
                // A failed attempt means that a peer is still away or behind, which the status reports.
                let _ = tokio::time::timeout(DRAIN_TIMEOUT * 2, attempts).await;
            }
            tokio::time::sleep(SETTLE_INTERVAL).await;
        }
    }

    /// Each peer adopts the epoch, which fences it, and ships what it has taken. Any of them may have been an owner.
    async fn settle(&self, table: &TableRecord, here: &str) -> Result<()> {
        if table.unfinished_round().is_some() || !table.links.keys().all(|peer| self.monitor.is_responding(peer)) {
            return Ok(());
        }
        let epoch = table.ownership.as_ref().map_or(0, |ours| ours.epoch);
        let request = OwnerRequest::new(&table.name, epoch).draining(here, DRAIN_TIMEOUT);
        let mut drains = Vec::new();
        for peer in table.links.keys() {
            drains.push(self.call::<()>(peer, PeerMethod::DrainOwner, &request));
        }
        try_join_all(drains).await?;
        self.change(table.id, OwnershipChange::Settle { epoch }).await
    }
}
