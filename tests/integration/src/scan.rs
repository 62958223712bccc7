//! Collects the cells of a scan for comparison, without the [`crate::expiring`] readings.

use anyhow::Result;
use bytes::Bytes;
use futures::StreamExt;
use std::collections::BTreeMap;
use tidemark_client::{ScanRequest, Table};
use tidemark_harness::oracle::Coordinate;

/// All cells of a table, in scan order.
pub async fn cells(table: &Table) -> Result<Vec<(Coordinate, Bytes)>> {
    cells_matching(table, ScanRequest::all()).await
}

/// All cells that `request` selects, in scan order.
pub async fn cells_matching(table: &Table, request: ScanRequest) -> Result<Vec<(Coordinate, Bytes)>> {
    let mut out = Vec::new();
    let mut rows = std::pin::pin!(table.scan(request));
    while let Some(row) = rows.next().await {
        let row = row?;
        if crate::expiring::is_row(&row.key) {
            continue;
        }
        let cells = row.cells.into_iter();
        out.extend(cells.map(|c| {
            (
                (
                    row.key.clone(),
                    c.family.to_string(),
                    c.qualifier,
                    c.timestamp.as_micros(),
                ),
                c.value,
            )
        }));
    }
    Ok(out)
}

/// All cells of a table, by coordinate.
pub async fn map(table: &Table) -> Result<BTreeMap<Coordinate, Bytes>> {
    Ok(cells(table).await?.into_iter().collect())
}
