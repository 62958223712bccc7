//! A tablet's part of the late writes (R21, INV-81) and of the salvage list (INV-51): serves and decodes its pages.
//!
//! The lists belong to the table, so they outlive links.

use crate::copy::{compute, corrupt_entry_batch};
use crate::protocol::TabletAccess;
use crate::status::report::SalvageReport;
use bytes::Bytes;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{Error, Result};
use tidemark_proto::replication::{ListPosition, TabletPage, TabletTotals};
use tidemark_tablet::{EntryBatch, Tablet};

/// A page of salvaged cells ends with the cell that reaches this size.
const PAGE_BYTES: usize = 1 << 20;
/// What a cell takes in a response besides its key and value.
const CELL_OVERHEAD_BYTES: usize = 64;

/// A late put or delete, or a salvaged cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListEntry {
    /// A cell or a tombstone.
    pub entry: RowEntry,
    /// The entry is a cell that a read returns now.
    pub visible: bool,
}

/// One page of a tablet's late writes or salvaged cells.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ListPage {
    /// May be empty although more pages follow.
    pub entries: Vec<ListEntry>,
    /// Where the tablet's next page starts; `None` after its last.
    pub next: Option<ListPosition>,
}

impl ListPage {
    /// The late writes that a tablet returned for `position`, by commit timestamp.
    pub(crate) fn of_late_writes(page: TabletPage, position: ListPosition) -> Result<ListPage> {
        let (mut entries, mut visible) = (Vec::new(), page.visible.into_iter());
        for entry_batch in page.entry_batches {
            let decoded = EntryBatch::decode(entry_batch).and_then(|entry_batch| entry_batch.entries());
            for entry in decoded.map_err(|error| Error::internal(format!("malformed late writes: {error}")))? {
                let visible = visible.next().unwrap_or(false);
                entries.push(ListEntry { entry, visible });
            }
        }
        // The sort is stable, so the deletes of a row mutation stay before its puts.
        entries.sort_by_key(|late| match &late.entry {
            RowEntry::Cell { commit_ts, .. } | RowEntry::Tombstone { commit_ts, .. } => *commit_ts,
            RowEntry::Limit(limit) => limit.commit_ts,
        });
        let next = page.next.map(|from| ListPosition { from, ..position });
        Ok(ListPage { entries, next })
    }

    /// The salvaged cells that a tablet returned for `position`, or as many of them as fit in a page.
    pub(crate) async fn of_salvage(page: TabletPage, position: ListPosition) -> Result<ListPage> {
        let (entry_batches, tablet, skip) = (page.entry_batches, position.tablet, position.skip);
        let bytes = entry_batches.iter().map(Bytes::len).sum();
        let (cells, has_more) = compute(bytes, move |_| cells_after(entry_batches, skip)).await??;
        let next = if has_more {
            let skip = skip + cells.len() as u64;
            Some(ListPosition { skip, ..position })
        } else {
            page.next.map(|from| ListPosition { tablet, from, skip: 0 })
        };
        let hidden = |entry| ListEntry { entry, visible: false };
        let entries = cells.into_iter().map(hidden).collect();
        Ok(ListPage { entries, next })
    }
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

/// Serves [`crate::TabletCall::ListTotals`].
pub(crate) async fn serve_totals(tablet: &Tablet) -> Result<TabletTotals> {
    tablet.read_index().await?;
    let state = tablet.replication_state();
    let totals = state.late;
    Ok(TabletTotals {
        listed: totals.listed,
        omitted: totals.omitted,
        omitted_from_ms: totals.omitted_from_ms,
        omitted_through_ms: totals.omitted_through_ms,
        salvaged: state.salvaged_cells,
    })
}

/// Serves [`crate::TabletCall::LateWrites`].
pub(crate) async fn serve_late_writes(tablet: &Tablet, position: ListPosition) -> Result<TabletPage> {
    let page = tablet.late_writes(position.from).await?;
    Ok(tablet_page(&page.entry_batches, page.visible, page.next))
}

/// Serves [`crate::TabletCall::Salvage`].
pub(crate) async fn serve_salvage(tablet: &Tablet, position: ListPosition) -> Result<TabletPage> {
    let page = tablet.salvage(position.from).await?;
    Ok(tablet_page(&page.entry_batches, Vec::new(), page.next))
}

fn tablet_page(entry_batches: &[EntryBatch], visible: Vec<bool>, next: Option<Bytes>) -> TabletPage {
    TabletPage {
        entry_batches: entry_batches.iter().map(|batch| batch.bytes().clone()).collect(),
        visible,
        next,
    }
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
