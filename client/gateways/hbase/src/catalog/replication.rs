//! Replicates the tables that the gateway creates between its Tidemark regions, and deletes them in all of those.
//!
//! To an application, the regions that its gateway fails over between are one HBase cluster.

use super::clients::{Clients, lookup};
use super::schema::MAX_FUTURE;
use crate::exception::Result;
use crate::limits::LINK_TIMEOUT;
use tidemark_client::{Admin, ClientError, TableInfo};
use tokio::time::timeout;

/// One of the gateway's other Tidemark regions.
pub(super) struct OtherRegion {
    name: String,
    admin: Admin,
}

/// Links a table that was just created in the region of `admin` with the gateway's other regions.
///
/// A standby that is down must not stop DDL, so a failure is only logged. The region's health then names the table.
pub(super) async fn link_new_table(clients: &Clients, admin: &Admin, table: &str) {
    for index in clients.other_regions() {
        let cause = match timeout(LINK_TIMEOUT, link(clients, admin, table, index)).await {
            Ok(Ok(())) => continue,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the other region did not respond in time".to_owned(),
        };
        tracing::warn!(
            table,
            cause,
            "a new table may not be replicated; run: tidemark replication enable {table}"
        );
    }
}

async fn link(clients: &Clients, admin: &Admin, table: &str, index: usize) -> std::result::Result<(), ClientError> {
    let peer = other_region(clients, index).await?.name;
    admin.enable_replication(table, &peer).await?;
    // A change of a TTL or a version limit, which may be the application's next call, needs an established link.
    admin.wait_for_sync(table, &peer, LINK_TIMEOUT, |_| {}).await.map(drop)
}

async fn other_region(clients: &Clients, index: usize) -> std::result::Result<OtherRegion, ClientError> {
    let admin = clients.main.admin().in_region_at(index)?;
    let name = admin.who_am_i().await?.region;
    Ok(OtherRegion { name, admin })
}

/// The regions with the other copies of a table, if an application may delete those too. `None` if the table was not
/// created for HBase, or has a copy in a region that the gateway does not use: that copy has other users.
pub(super) async fn own_copies(clients: &Clients, info: &TableInfo) -> Result<Option<Vec<OtherRegion>>> {
    let mut copies = Vec::new();
    if info.peers.is_empty() {
        return Ok(Some(copies));
    }
    if info.max_future != MAX_FUTURE {
        return Ok(None);
    }
    for index in clients.other_regions() {
        let region = other_region(clients, index).await?;
        if info.peers.contains(&region.name) {
            copies.push(region);
        }
    }
    Ok((copies.len() == info.peers.len()).then_some(copies))
}

/// Unlinks a table, and drops its other copies.
pub(super) async fn drop_copies(admin: &Admin, info: &TableInfo, copies: &[OtherRegion]) -> Result<()> {
    let table = &info.name;
    for (at, region) in copies.iter().enumerate() {
        admin.disable_replication(table, &region.name, false).await?;
        for later in &copies[at + 1..] {
            region.admin.disable_replication(table, &later.name, false).await?;
        }
        let found = lookup(&region.admin, table).await?;
        if found.is_some_and(|copy| copy.history == info.history) {
            region.admin.drop_table(table).await?;
        }
    }
    Ok(())
}
