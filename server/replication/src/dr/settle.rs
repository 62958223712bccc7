//! Ends the time after a failover in which a former owner may still take or ship restricted writes (INV-89), and
//! that in which the owner's conditional writes may rest on old disks (INV-99).

use super::Owners;
use super::peer::catch_up_request;
use crate::call::PeerCall;
use futures::future::{join, join_all, try_join_all};
use std::time::Duration;
use tidemark_base::Result;
use tidemark_catalog::{LinkChange, Ownership, OwnershipChange, TableRecord};

/// Delay between two attempts, which go on for as long as a peer is away.
const SETTLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long one attempt waits for a peer's backlog.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

fn is_contested(table: &TableRecord) -> bool {
    table.ownership.as_ref().and_then(Ownership::contested).is_some()
}

fn is_unsettled(table: &TableRecord) -> bool {
    is_contested(table) || (table.unchecked_writes && table.live_links().next().is_some())
}

impl Owners {
    /// Has the catalog's leader settle every failover, and all unchecked writes. Returns when the catalog stops.
    pub(super) async fn settle_failovers(&self) {
        let (catalog, mut changes) = (&self.admin.catalog, self.admin.catalog.watch());
        loop {
            let view = catalog.view();
            if !view.tables.values().any(is_unsettled) {
                match changes.changed().await {
                    Ok(()) => continue,
                    Err(_) => return,
                }
            }
            if catalog.group().leadership().is_leader() {
                let contested = view.tables.values().filter(|table| is_contested(table));
                let unchecked = view.tables.values().filter(|table| table.unchecked_writes);
                let attempts = join(
                    join_all(contested.map(|table| self.settle(table, &view.region_name))),
                    join_all(unchecked.map(|table| self.check_writes(table))),
                );
                // A failed attempt means that a peer is still away or behind, which the status reports.
                let _ = tokio::time::timeout(CATCH_UP_TIMEOUT * 2, attempts).await;
            }
            tokio::time::sleep(SETTLE_INTERVAL).await;
        }
    }

    /// A peer acknowledges no row of a tablet that was rolled back.
    async fn check_writes(&self, table: &TableRecord) -> Result<()> {
        let mut links = table.links.iter().filter(|(_, link)| link.is_intact() && !link.paused);
        let Some((peer, link)) = links.find(|(peer, _)| self.monitor.is_in_contact(peer)) else {
            return Ok(());
        };
        if self
            .await_shipped(table.id, link.peer, table.revision, CATCH_UP_TIMEOUT)
            .await?
        {
            self.admin
                .set_link(&table.name, peer, LinkChange::SetUncheckedWrites(false))
                .await?;
        }
        Ok(())
    }

    /// Each peer adopts the epoch, which fences it, and ships what it has taken. Any of them may have been an owner.
    async fn settle(&self, table: &TableRecord, here: &str) -> Result<()> {
        if table.unfinished_round().is_some() || !table.links.keys().all(|peer| self.monitor.is_responding(peer)) {
            return Ok(());
        }
        let epoch = table.ownership.as_ref().map_or(0, |ours| ours.epoch);
        let request = catch_up_request(&table.name, epoch, here, CATCH_UP_TIMEOUT);
        let mut calls = Vec::new();
        for peer in table.links.keys() {
            calls.push(self.call::<()>(peer, PeerCall::AwaitCatchUp, &request));
        }
        try_join_all(calls).await?;
        self.change(table.id, OwnershipChange::Settle { epoch }).await
    }
}
