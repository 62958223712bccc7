//! Finds regions whose writes cannot reach the archive.
//!
//! An archive follows one region at a time. After `replication disable`, that region's stream looks complete although
//! the writers may have moved to the other one.

use crate::limits::LINK_CHECK_TIMEOUT;
use crate::metrics::Metrics;
use std::sync::Arc;
use std::time::Duration;
use tidemark_client::{Client, TableInfo};

/// Compares the copies of the table in the client's regions after each `interval`, for ever.
pub async fn watch(client: Client, table: TableInfo, interval: Duration, metrics: Arc<Metrics>) {
    loop {
        let regions = 0..client.options().regions().len();
        let copies = futures::future::join_all(regions.map(|region| copy_in(&client, region, &table))).await;
        let copies = Vec::from_iter(copies.into_iter().flatten());
        let unlinked = copies.iter().filter(|copy| copy.peers.len() + 1 < copies.len()).count();
        if unlinked > 0 {
            tracing::error!(
                "the regions of table {} are not all linked, and the archive gets the writes of only one; run \
                 tidemark replication enable, or give the archiver only the region that takes the writes",
                table.name
            );
        }
        metrics.unlinked_regions.set(unlinked as i64);
        tokio::time::sleep(interval).await;
    }
}

/// `None` if the region does not respond, or does not have this table.
async fn copy_in(client: &Client, region: usize, table: &TableInfo) -> Option<TableInfo> {
    let admin = client.admin().in_region_at(region).ok()?;
    let response = tokio::time::timeout(LINK_CHECK_TIMEOUT, admin.get_table(&table.name)).await;
    response.ok()?.ok().filter(|copy| copy.history == table.history)
}
