//! Finds the rows that none of the archivers of a shared table follows (INV-190).

use crate::delta::{Archive, Version};
use crate::error::Result;
use crate::limits::{COVERAGE_LAG_MAX, COVERAGE_LAG_MIN};
use bytes::Bytes;
use futures::TryStreamExt;
use tidemark_base::escape::escape;
use tidemark_client::{Client, Filter, RowRange, ScanRequest, Table, TableInfo};

/// Logs and counts the uncovered ranges that have rows. Most of the keys between two prefixes have none.
pub async fn report_uncovered(
    archive: &Archive,
    version: &Version,
    client: &Client,
    table: &TableInfo,
) -> Result<usize> {
    let Some(own) = &version.progress else {
        return Ok(0);
    };
    // The archivers are compared with each other, because all of them stand still while the region is down.
    let lag = table.changes_window.unwrap_or_default();
    let since_micros = own.read_through_micros - lag.clamp(COVERAGE_LAG_MIN, COVERAGE_LAG_MAX).as_micros() as i64;
    let mut uncovered = 0;
    for rows in complement(archive.followed_rows(version, since_micros).await?) {
        let Some(row) = first_row(&client.table(&table.name), rows.clone(), Filter::new()).await? else {
            continue;
        };
        uncovered += 1;
        tracing::warn!(
            start = escape(&rows.start),
            end = escape(&rows.end.unwrap_or_default()),
            "no archiver covers row {} and its range; start one for that range",
            escape(&row)
        );
    }
    Ok(uncovered)
}

/// The first of these rows that has a cell which the filter selects.
pub async fn first_row(table: &Table, rows: RowRange, filter: Filter) -> Result<Option<Bytes>> {
    let filter = filter.cells_per_row(1).strip_values();
    let mut scan = table.scan(ScanRequest::range(rows).filter(filter).limit(1));
    Ok(scan.try_next().await?.map(|row| row.key))
}

/// The rows outside all of these ranges.
fn complement(mut ranges: Vec<RowRange>) -> Vec<RowRange> {
    ranges.sort();
    let mut gaps = Vec::new();
    let mut start = Bytes::new();
    for range in ranges {
        if start < range.start {
            gaps.push(RowRange {
                start: start.clone(),
                end: Some(range.start),
            });
        }
        let Some(end) = range.end else { return gaps };
        start = start.max(end);
    }
    gaps.push(RowRange { start, end: None });
    gaps
}
