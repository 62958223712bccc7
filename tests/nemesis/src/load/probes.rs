//! Measures unavailability with a stream of small writes to every tablet of a dedicated table.

use super::pacer::Pacer;
use super::{FAMILY, PRIVATE, PROBES, Shared};
use std::sync::Arc;
use tidemark_client::{Client, Timestamp};

/// Writes to one tablet's probe row until the load stops. The table keeps one version.
pub(super) async fn probe(shared: Arc<Shared>, client: Client, region: usize, tablet: usize, mut pacer: Pacer) {
    let table = client.table(PROBES);
    let row = format!("probe-{tablet}");
    while pacer.tick().await {
        match table.put(&row, FAMILY, "at", Timestamp::now(), PRIVATE).await {
            Ok(_) => shared.record_probe(region, tablet),
            Err(error) => shared.record_error(&error),
        }
    }
}
