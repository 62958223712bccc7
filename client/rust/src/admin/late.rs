//! Reads and clears a table's late writes: those that an old primary had not shipped at a failover.

use super::Admin;
use crate::error::Result;
use crate::model::row::Cell;
use crate::model::timestamp_range::TimestampRange;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use bytes::Bytes;
use tidemark_proto::v1;
use tidemark_proto::v1::late_write::Change;

/// A put cell or a delete that arrived from the old primary after a failover. It has been applied below every write
/// since the failover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LateWrite {
    /// The name of the region that accepted the write, or its ID if it is no longer a peer.
    pub origin: String,
    /// When that region committed the write, in microseconds since the Unix epoch.
    pub committed_micros: i64,
    /// The row key, or the first row of a range delete.
    pub row: Bytes,
    /// What was written.
    pub change: LateChange,
}

/// What a [`LateWrite`] did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LateChange {
    /// It wrote a cell.
    Put {
        /// The cell.
        cell: Cell,
        /// A read returns this cell now. Otherwise it was overwritten, deleted, evicted or has expired.
        visible: bool,
    },
    /// It deleted cells of the row.
    Delete {
        /// The family; `None` for the whole row.
        family: Option<String>,
        /// The column; `None` for the whole family or row.
        qualifier: Option<Bytes>,
        /// The timestamps of the cells.
        timestamps: TimestampRange,
    },
    /// It deleted cells of a range of rows. Each tablet lists its own part.
    DeleteRange {
        /// The first row after the range; `None` if it reaches the end of the table.
        end: Option<Bytes>,
        /// The timestamps of the cells.
        timestamps: TimestampRange,
    },
}

/// The size of a table's list of late writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LateTotals {
    /// Late writes in the list. Those of dropped families are counted but not returned.
    pub listed: u64,
    /// Late writes that were applied but not listed, because their tablet's list was full.
    pub omitted: u64,
    /// No omitted write was committed before this time, in microseconds since the Unix epoch; 0 if there is none.
    pub omitted_from_micros: i64,
    /// No omitted write was committed after the millisecond of this time.
    pub omitted_through_micros: i64,
}

/// The result of [`Admin::late_writes`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LatePage {
    /// The writes. There may be none although more pages follow.
    pub writes: Vec<LateWrite>,
    /// The size of the whole list. Only the first page has it.
    pub totals: Option<LateTotals>,
    /// The token of the next page, or `None` after the last one.
    pub next: Option<Bytes>,
}

impl Admin {
    /// Returns the first page of a table's late writes, or the page with the given token. The list is in the region
    /// that ran the failover; an unpinned handle uses the first region.
    pub async fn late_writes(&self, table: &str, page: Option<Bytes>) -> Result<LatePage> {
        let request = v1::ListLateWritesRequest {
            table: table.to_owned(),
            page_token: page.unwrap_or_default(),
        };
        let list = |t: Target, r| async move { Ok(t.dr().list_late_writes(t.request(r)).await?.into_inner()) };
        let response = self.pinned().execute(Idempotency::ReadOnly, request, list).await?;
        Ok(LatePage {
            writes: response.writes.into_iter().filter_map(from_wire).collect(),
            totals: response.totals.map(|totals| LateTotals {
                listed: totals.listed,
                omitted: totals.omitted,
                omitted_from_micros: totals.omitted_from_micros,
                omitted_through_micros: totals.omitted_through_micros,
            }),
            next: Some(response.next_page_token).filter(|token| !token.is_empty()),
        })
    }

    /// Permanently deletes a table's list of late writes. The table's data does not change. Fails with
    /// `OPERATION_OUTDATED` if the list has grown beyond `seen`. An unpinned handle uses the first region.
    pub async fn clear_late_writes(&self, table: &str, seen: LateTotals) -> Result<()> {
        let request = v1::ClearLateWritesRequest {
            table: table.to_owned(),
            expected: seen.listed.saturating_add(seen.omitted),
        };
        let clear = |t: Target, r| async move { Ok(t.dr().clear_late_writes(t.request(r)).await?.into_inner()) };
        self.pinned().execute(Idempotency::Idempotent, request, clear).await?;
        Ok(())
    }
}

fn from_wire(write: v1::LateWrite) -> Option<LateWrite> {
    let times = |range: Option<v1::TimestampRange>| TimestampRange::from_wire(range.unwrap_or_default());
    let delete = |family, qualifier, range| LateChange::Delete {
        family,
        qualifier,
        timestamps: times(range),
    };
    let change = match write.change? {
        Change::Put(cell) => LateChange::Put {
            cell: Cell::from_wire(cell.family.as_str().into(), cell),
            visible: write.visible,
        },
        Change::DeleteFromColumn(column) => delete(Some(column.family), Some(column.qualifier), column.timestamps),
        Change::DeleteFromFamily(family) => delete(Some(family.family), None, family.timestamps),
        Change::DeleteFromRow(row) => delete(None, None, row.timestamps),
        Change::DeleteRange(rows) => LateChange::DeleteRange {
            end: rows.range.and_then(|range| range.end),
            timestamps: times(rows.timestamps),
        },
    };
    Some(LateWrite {
        origin: write.origin,
        committed_micros: write.committed_micros,
        row: write.row,
        change,
    })
}
