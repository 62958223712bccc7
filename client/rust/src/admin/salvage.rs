//! Reads and clears a table's salvage list: the cells that a resync could not order against purged deletes.

use super::Admin;
use crate::error::Result;
use crate::model::row::Cell;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use bytes::Bytes;
use tidemark_proto::v1;

/// A cell that a resync kept out of the table, because a purged delete covered it or may have covered it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SalvagedCell {
    /// The row key.
    pub row: Bytes,
    /// The cell.
    pub cell: Cell,
    /// The name of the region that accepted the write, or its ID if it is no longer a peer.
    pub origin: String,
    /// When that region committed the write, in microseconds since the Unix epoch.
    pub committed_micros: i64,
}

/// The result of [`Admin::read_salvage`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SalvagePage {
    /// The cells. There may be none although more pages follow.
    pub cells: Vec<SalvagedCell>,
    /// The token of the next page, or `None` after the last one.
    pub next: Option<Bytes>,
}

impl Admin {
    /// Returns the first page of a table's salvage list, or the page with the given token. Each region has its own
    /// list; an unpinned handle uses the first region.
    pub async fn read_salvage(&self, table: &str, page: Option<Bytes>) -> Result<SalvagePage> {
        let request = v1::ReadSalvageRequest {
            table: table.to_owned(),
            page_token: page.unwrap_or_default(),
        };
        let read = |t: Target, r| async move { Ok(t.replication().read_salvage(t.request(r)).await?.into_inner()) };
        let response = self.pinned().execute(Idempotency::ReadOnly, request, read).await?;
        Ok(SalvagePage {
            cells: response.cells.into_iter().map(SalvagedCell::from).collect(),
            next: Some(response.next_page_token).filter(|token| !token.is_empty()),
        })
    }

    /// Permanently deletes a table's salvage list, and returns the number of cells that it held. An unpinned handle
    /// uses the first region.
    pub async fn clear_salvage(&self, table: &str) -> Result<u64> {
        let request = v1::ClearSalvageRequest {
            table: table.to_owned(),
        };
        let clear = |t: Target, r| async move { Ok(t.replication().clear_salvage(t.request(r)).await?.into_inner()) };
        // Not idempotent: a retry would also delete cells that were salvaged after the first attempt.
        Ok(self.pinned().execute(Idempotency::None, request, clear).await?.cells)
    }
}

impl From<v1::SalvagedCell> for SalvagedCell {
    fn from(salvaged: v1::SalvagedCell) -> SalvagedCell {
        let cell = salvaged.cell.unwrap_or_default();
        SalvagedCell {
            row: salvaged.row,
            cell: Cell::from_wire(cell.family.as_str().into(), cell),
            origin: salvaged.origin,
            committed_micros: salvaged.committed_micros,
        }
    }
}
