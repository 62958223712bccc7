//! Serves the salvage list: the cells that a sync round kept out of a table (INV-51).

use crate::context::ServiceContext;
use crate::convert::wire_cell;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{RegionId, Result};
use tidemark_catalog::CatalogView;
use tidemark_proto::v1;

/// Returns one page of the list.
pub(super) async fn read(context: &ServiceContext, request: v1::ReadSalvageRequest) -> Result<v1::ReadSalvageResponse> {
    let page = context.replicator.salvage(&request.table, request.page_token).await?;
    // A stale view could lack the family of a cell.
    context.refresh_catalog(0).await?;
    let view = context.catalog.view();
    let families = &view.table_or_error(&request.table)?.families;
    let wire = |entry| {
        let RowEntry::Cell {
            row,
            family,
            qualifier,
            timestamp,
            commit_ts,
            value,
        } = entry
        else {
            return None;
        };
        // Dropping a family deletes its salvaged cells too, and so does its TTL (INV-105).
        let family = families
            .iter()
            .map(|record| &record.settings)
            .find(|settings| settings.id == family && !settings.expired(timestamp, context.clock.now_micros()))?;
        Some(v1::SalvagedCell {
            row,
            cell: Some(wire_cell(family, &qualifier, timestamp, &value)),
            origin: region_name(&view, commit_ts.region),
            committed_micros: i64::try_from(commit_ts.ms().saturating_mul(1_000)).unwrap_or(i64::MAX),
        })
    };
    Ok(v1::ReadSalvageResponse {
        cells: page.cells.into_iter().filter_map(wire).collect(),
        next_page_token: page.next.unwrap_or_default(),
    })
}

pub(super) fn region_name(view: &CatalogView, region: RegionId) -> String {
    match view.peers.values().find(|peer| peer.region == region) {
        Some(peer) => peer.name.clone(),
        None if region == view.region => view.region_name.clone(),
        None if region == RegionId::REPAIR => "repair".to_owned(),
        None => region.0.to_string(),
    }
}
