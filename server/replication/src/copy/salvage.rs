//! Reads and clears a table's salvage list: the copied cells that could not be ordered against purged deletes (INV-51).
//!
//! Each tablet stores its own part. The list belongs to the table, so it outlives links.

use super::{compute, corrupt_entry_batch};
use crate::call::{TabletCall, across_splits, call_tablet};
use crate::protocol::TabletAccess;
use crate::status::report::SalvageReport;
use bytes::Bytes;
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{Error, Reason, Result, TabletId};
use tidemark_catalog::{Catalog, CatalogView};
use tidemark_proto::replication::{ListPosition, TabletPage};
use tidemark_runtime::SharedClock;
use tidemark_tablet::{EntryBatch, Tablet};

/// A page ends with the cell that reaches this size.
const PAGE_BYTES: usize = 1 << 20;
/// What a cell takes in a response besides its key and value.
const CELL_OVERHEAD_BYTES: usize = 64;

/// One page of a table's salvage list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SalvagedCells {
    /// Only [`RowEntry::Cell`]. May be empty although more pages follow.
    pub cells: Vec<RowEntry>,
    /// The token of the next page; `None` for the last.
    pub next: Option<Bytes>,
}

/// Returns the page at `token`; the empty token starts the list.
pub(crate) async fn read(
    view: &CatalogView,
    tablets: &dyn TabletAccess,
    clock: &SharedClock,
    table: &str,
    token: Bytes,
) -> Result<SalvagedCells> {
    let ids = tablet_ids(view, table)?;
    let start_of = |tablet: &TabletId| ListPosition {
        tablet: tablet.0,
        ..ListPosition::default()
    };
    let position = if token.is_empty() {
        ids.first().map(start_of)
    } else {
        ListPosition::decode(token).ok()
    };
    let found = position.and_then(|at| Some((ids.iter().position(|id| id.0 == at.tablet)?, at)));
    let (index, position) = found.ok_or_else(|| {
        Error::invalid(
            Reason::RequestInvalid,
            "the page token is not of this table's salvage list, or its tablet has split since",
        )
        .action("start again without a token")
    })?;
    let call = TabletCall::Salvage(position.clone());
    let page: TabletPage = call_tablet(tablets, clock, ids[index], call).await?;
    let (entry_batches, skip) = (page.entry_batches, position.skip);
    let bytes = entry_batches.iter().map(Bytes::len).sum();
    let (cells, has_more) = compute(bytes, move || cells_after(entry_batches, skip)).await??;
    let next = match (has_more, page.next) {
        (true, _) => Some(ListPosition {
            skip: skip + cells.len() as u64,
            ..position
        }),
        (false, Some(from)) => Some(ListPosition {
            from,
            ..start_of(&ids[index])
        }),
        (false, None) => ids.get(index + 1).map(start_of),
    };
    let next = next.map(|position| position.encode_to_vec().into());
    Ok(SalvagedCells { cells, next })
}

/// One page of the cells after the first `skip`, and whether more follow.
fn cells_after(entry_batches: Vec<Bytes>, mut skip: u64) -> Result<(Vec<RowEntry>, bool)> {
    let (mut cells, mut bytes, mut has_more) = (Vec::new(), 0, false);
    for entry_batch in entry_batches {
        let entry_batch = EntryBatch::decode(entry_batch).map_err(corrupt_entry_batch)?;
        let visited = entry_batch.visit_cells(
            |_| true,
            |cell| {
                if skip > 0 {
                    skip -= 1;
                } else if bytes >= PAGE_BYTES {
                    has_more = true;
                } else {
                    bytes += cell.row.len() + cell.qualifier.len() + cell.value.len() + CELL_OVERHEAD_BYTES;
                    cells.push(RowEntry::Cell {
                        row: Bytes::copy_from_slice(cell.row),
                        family: cell.family,
                        qualifier: Bytes::copy_from_slice(cell.qualifier),
                        timestamp: cell.timestamp,
                        commit_ts: cell.commit_ts,
                        value: Bytes::copy_from_slice(cell.value),
                    });
                }
            },
        );
        visited.map_err(corrupt_entry_batch)?;
    }
    Ok((cells, has_more))
}

/// Empties the list and returns the number of cells. Not atomic across tablets.
pub(crate) async fn clear(
    catalog: &Catalog,
    tablets: &dyn TabletAccess,
    clock: &SharedClock,
    table: &str,
) -> Result<u64> {
    let cells = &AtomicU64::new(0);
    let attempt = |view: Arc<CatalogView>| async move {
        for tablet in tablet_ids(&view, table)? {
            let cleared: u64 = call_tablet(tablets, clock, tablet, TabletCall::ClearSalvage(())).await?;
            cells.fetch_add(cleared, Ordering::Relaxed);
        }
        Ok(cells.load(Ordering::Relaxed))
    };
    across_splits(catalog, attempt).await
}

pub(crate) fn tablet_ids(view: &CatalogView, table: &str) -> Result<Vec<TabletId>> {
    let table = view.table_or_error(table)?;
    Ok(view.tablets_of(table.id).map(|tablet| tablet.id).collect())
}

/// The lists of the tablets led here, unless they are empty.
pub(crate) fn reports(tablets: &dyn TabletAccess) -> Vec<SalvageReport> {
    let of = |tablet: Tablet| {
        let state = tablet.replication_state();
        let (cells, late) = (state.salvaged_cells, state.late.count());
        ((cells > 0 || late > 0) && tablet.is_leader()).then(|| SalvageReport {
            tablet: tablet.descriptor().tablet.0,
            cells,
            late,
        })
    };
    tablets.not_retired().into_iter().filter_map(of).collect()
}

/// Serves [`TabletCall::Salvage`].
pub(crate) async fn serve_page(tablet: &Tablet, position: ListPosition) -> Result<TabletPage> {
    let page = tablet.salvage(position.from).await?;
    Ok(TabletPage {
        entry_batches: page
            .entry_batches
            .iter()
            .map(|entry_batch| entry_batch.bytes().clone())
            .collect(),
        visible: Vec::new(),
        next: page.next,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{CommitTs, FamilyId, Hlc, RegionId};

    #[test]
    fn entry_batches_that_exceed_a_page_yield_every_cell_once() {
        let cell = |timestamp| RowEntry::Cell {
            row: vec![b'r'; 4_000].into(),
            family: FamilyId::derive("m", 0),
            qualifier: Bytes::new(),
            timestamp,
            commit_ts: CommitTs {
                epoch: 0,
                hlc: Hlc(7),
                region: RegionId(1),
            },
            value: Bytes::new(),
        };
        let all: Vec<RowEntry> = (0..600).map(cell).collect();
        let encode = |cells| EntryBatch::from_entries(cells).bytes().clone();
        let entry_batches: Vec<Bytes> = all.chunks(200).map(encode).collect();
        let (mut read, mut pages, mut has_more) = (Vec::new(), 0, true);
        while has_more {
            let page = cells_after(entry_batches.clone(), read.len() as u64).unwrap();
            (pages, has_more) = (pages + 1, page.1);
            read.extend(page.0);
        }
        read.sort();
        assert!(read == all);
        assert_eq!(pages, 3);
    }
}
