//! Serves the list of late writes: what an old primary had not shipped at a failover (INV-81).

use super::salvage::region_name;
use crate::context::ServiceContext;
use crate::convert::wire_cell;
use bytes::Bytes;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{FamilyId, Result, TimestampRange};
use tidemark_catalog::{CatalogView, TableRecord};
use tidemark_proto::v1;
use tidemark_proto::v1::late_write::Change;
use tidemark_replication::LateEntry;

/// Returns one page of the list.
pub(super) async fn list(
    context: &ServiceContext,
    request: v1::ListLateWritesRequest,
) -> Result<v1::ListLateWritesResponse> {
    context.refresh_catalog(0).await?;
    let page = context
        .replicator
        .late_writes(&request.table, request.page_token)
        .await?;
    // A stale view could lack the family of a cell.
    context.refresh_catalog(0).await?;
    let view = context.catalog.view();
    let table = view.table_or_error(&request.table)?;
    Ok(v1::ListLateWritesResponse {
        writes: page
            .entries
            .into_iter()
            .filter_map(|late| wire(&view, table, late, context.clock.now_micros()))
            .collect(),
        next_page_token: page.next.unwrap_or_default(),
        totals: page.totals.map(|totals| v1::LateTotals {
            listed: totals.listed,
            omitted: totals.omitted,
            omitted_from_micros: micros(totals.omitted_from_ms),
            omitted_through_micros: micros(totals.omitted_through_ms),
        }),
    })
}

/// `None` if the family has been dropped, which deletes its late writes too, or if the cell has expired (INV-105).
fn wire(view: &CatalogView, table: &TableRecord, late: LateEntry, now_micros: i64) -> Option<v1::LateWrite> {
    let settings = |id: FamilyId| {
        table
            .families
            .iter()
            .map(|record| &record.settings)
            .find(|family| family.id == id)
    };
    let (row, commit_ts, change) = match late.entry {
        RowEntry::Cell {
            row,
            family,
            qualifier,
            timestamp,
            commit_ts,
            value,
        } => {
            let family = settings(family).filter(|family| !family.expired(timestamp, now_micros))?;
            let cell = wire_cell(family, &qualifier, timestamp, &value);
            (row, commit_ts, Change::Put(cell))
        }
        RowEntry::Tombstone {
            row,
            scope,
            timestamps,
            commit_ts,
        } => {
            let name = |id| settings(id).map(|family| family.name.clone());
            let change = delete(&row, scope, timestamps, name)?;
            (row, commit_ts, change)
        }
        RowEntry::Limit(_) => return None,
    };
    Some(v1::LateWrite {
        origin: region_name(view, commit_ts.region),
        committed_micros: micros(commit_ts.ms()),
        row,
        change: Some(change),
        visible: late.visible,
    })
}

fn delete(
    row: &Bytes,
    scope: OwnedScope,
    times: TimestampRange,
    name: impl Fn(FamilyId) -> Option<String>,
) -> Option<Change> {
    let timestamps = Some(v1::TimestampRange {
        start: Some(times.from).filter(|from| *from > 0),
        end: times.to.checked_add(1),
    });
    Some(match scope {
        OwnedScope::Column { family, qualifier } => Change::DeleteFromColumn(v1::DeleteFromColumn {
            family: name(family)?,
            qualifier,
            timestamps,
        }),
        OwnedScope::Family { family } => Change::DeleteFromFamily(v1::DeleteFromFamily {
            family: name(family)?,
            timestamps,
        }),
        OwnedScope::Row => Change::DeleteFromRow(v1::DeleteFromRow { timestamps }),
        OwnedScope::RowRange { end, .. } => Change::DeleteRange(v1::RangeDelete {
            range: Some(v1::RowRange {
                start: row.clone(),
                end,
            }),
            timestamps,
            all_rows: false,
        }),
    })
}

fn micros(ms: u64) -> i64 {
    i64::try_from(ms.saturating_mul(1_000)).unwrap_or(i64::MAX)
}
