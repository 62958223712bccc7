//! The bodies of the calls that a verification makes to regions and tablets. Tags never change meaning.

use bytes::Bytes;
use prost::{Message, Oneof};
use std::cmp::Reverse;
use tidemark_base::{CommitTs, RegionId, RowRange};
use tidemark_runtime::hlc_ms;

/// Expiry is evaluated this long after the cut. A cell that one region removes during the comparison has then expired
/// for both.
const EXPIRY_LEAD_MS: u64 = 30_000;

/// A [`RowRange`].
#[derive(Clone, PartialEq, Message)]
pub(super) struct Rows {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) start: Bytes,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(super) end: Option<Bytes>,
}

impl Rows {
    pub(super) fn range(&self) -> RowRange {
        RowRange {
            start: self.start.clone(),
            end: self.end.clone(),
        }
    }
}

impl From<RowRange> for Rows {
    fn from(RowRange { start, end }: RowRange) -> Rows {
        Rows { start, end }
    }
}

/// A cell's coordinate.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Position {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) row: Bytes,
    #[prost(string, tag = "2")]
    pub(super) family: String,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) qualifier: Bytes,
    #[prost(int64, tag = "4")]
    pub(super) timestamp: i64,
}

impl Position {
    /// Sorts in the order of a read, which is the same for every layout.
    pub(super) fn order(&self) -> (&[u8], &str, &[u8], Reverse<i64>) {
        (&self.row, &self.family, &self.qualifier, Reverse(self.timestamp))
    }
}

/// The point in the commit order at which regions are compared.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Cut {
    /// 0 until it has been chosen.
    #[prost(fixed64, tag = "1")]
    pub(super) hlc: u64,
    /// The end of the holds on the purge horizons.
    #[prost(fixed64, tag = "2")]
    pub(super) held_until_hlc: u64,
    /// The commit epoch of all regions. Their writes of earlier epochs precede their holds, and so the cut's hlc.
    #[prost(uint32, tag = "3")]
    pub(super) epoch: u32,
}

impl Cut {
    /// The commit timestamp of a repair.
    pub(super) fn repair_ts(self) -> CommitTs {
        CommitTs {
            epoch: self.epoch,
            hlc: self.hlc,
            region: RegionId::REPAIR,
        }
    }

    /// The greatest commit timestamp that is compared. It excludes the repairs at this cut, which may be in flight.
    pub(super) fn read_ts(self) -> CommitTs {
        CommitTs {
            region: RegionId(RegionId::REPAIR.0 - 1),
            ..self.repair_ts()
        }
    }

    /// The time at which TTLs are evaluated.
    pub(super) fn expiry_ms(self) -> u64 {
        hlc_ms(self.hlc) + EXPIRY_LEAD_MS
    }
}

/// The request of [`crate::PeerMethod::Verify`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct RegionRequest {
    #[prost(string, tag = "1")]
    pub(crate) table: String,
    /// The token of the link between the caller and the called region.
    #[prost(uint64, tag = "2")]
    pub(super) token: u64,
    /// The called region is one of the two that are compared. The others only hold and close timestamps.
    #[prost(bool, tag = "3")]
    pub(super) compared: bool,
    #[prost(message, required, tag = "4")]
    pub(super) task: Task,
}

/// A step for some rows. It is also the request of [`crate::TabletMethod::Verify`].
#[derive(Clone, PartialEq, Message)]
pub(super) struct Task {
    #[prost(message, repeated, tag = "1")]
    pub(super) rows: Vec<Rows>,
    #[prost(message, required, tag = "2")]
    pub(super) cut: Cut,
    /// The schema revision that the called region had when it held its horizons.
    #[prost(uint64, tag = "3")]
    pub(super) revision: u64,
    #[prost(oneof = "Step", tags = "4, 5, 6, 7, 8, 9")]
    pub(super) step: Option<Step>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(super) enum Step {
    /// Returns up to this many [`Splits`].
    #[prost(uint32, tag = "4")]
    Splits(u32),
    /// Holds the purge horizons. Returns [`Held`].
    #[prost(message, tag = "5")]
    Hold(()),
    /// Closes the cut for local writes. Returns [`Waiting`].
    #[prost(message, tag = "6")]
    Close(()),
    /// Like `Close`, and waits briefly for the peers' writes.
    #[prost(message, tag = "7")]
    Await(()),
    /// Returns [`Scanned`] with pieces.
    #[prost(message, tag = "8")]
    Digest(Scan),
    /// Returns [`Scanned`] with cells.
    #[prost(message, tag = "9")]
    List(Scan),
}

/// The first rows of tablets, ascending, that lie inside a range and are not its start.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Splits {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(super) rows: Vec<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Held {
    /// The greatest HLC value of the tablets.
    #[prost(fixed64, tag = "1")]
    pub(super) hlc: u64,
    #[prost(uint64, tag = "2")]
    pub(super) revision: u64,
    /// By name.
    #[prost(message, repeated, tag = "3")]
    pub(super) families: Vec<Family>,
    /// The epoch of the tablets' commit timestamps.
    #[prost(uint32, tag = "4")]
    pub(super) epoch: u32,
}

/// The settings of a family on which reads depend. Version limits are row entries, and the layout changes no result.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Family {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(fixed32, tag = "2")]
    pub(super) id: u32,
    #[prost(int64, optional, tag = "3")]
    pub(super) ttl_micros: Option<i64>,
}

/// What keeps rows from being complete at the cut.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Waiting {
    /// The region whose writes may still arrive; `None` if the rows are complete.
    #[prost(uint32, optional, tag = "1")]
    pub(super) region: Option<u32>,
    /// Some of them are in quarantine.
    #[prost(bool, tag = "2")]
    pub(super) quarantined: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Scan {
    /// The cell after which to begin.
    #[prost(message, optional, tag = "1")]
    pub(super) after: Option<Position>,
    /// The size of each piece, or of the list. It counts visible cells, so equal regions stop at the same cell.
    #[prost(uint64, tag = "2")]
    pub(super) bytes: u64,
    /// List the values too.
    #[prost(bool, tag = "3")]
    pub(super) with_values: bool,
}

/// Consecutive visible cells, as digests or as a list.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Scanned {
    #[prost(message, repeated, tag = "1")]
    pub(super) pieces: Vec<Piece>,
    #[prost(message, repeated, tag = "2")]
    pub(super) cells: Vec<Cell>,
    /// The rows have no further cell.
    #[prost(bool, tag = "3")]
    pub(super) is_last: bool,
    /// The corruption that ended the scan.
    #[prost(string, optional, tag = "4")]
    pub(super) unreadable: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Piece {
    /// The digest of the cells, with their commit timestamps (R25).
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) digest: Bytes,
    #[prost(uint64, tag = "2")]
    pub(super) cells: u64,
    #[prost(message, required, tag = "3")]
    pub(super) last: Position,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Cell {
    #[prost(message, required, tag = "1")]
    pub(super) position: Position,
    #[prost(fixed32, tag = "2")]
    pub(super) family: u32,
    /// The hash of the coordinate and the value.
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) hash: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) commit_ts: Bytes,
    /// Only if requested.
    #[prost(bytes = "bytes", tag = "5")]
    pub(super) value: Bytes,
}

/// The request of [`crate::TabletMethod::Repair`].
#[derive(Clone, PartialEq, Message)]
pub(super) struct Repair {
    #[prost(message, required, tag = "1")]
    pub(super) cut: Cut,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) chunk: Bytes,
}
