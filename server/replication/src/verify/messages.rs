//! Interprets the messages of verify.proto.

use std::cmp::Reverse;
use tidemark_base::{CommitTs, Hlc, RegionId, RowRange, TimestampRange};
use tidemark_proto::replication::{Cut, Position, Rows, Timestamps};

/// Expiry is evaluated this long after the cut. A cell that one region removes during the comparison has then expired
/// for both.
const EXPIRY_LEAD_MS: u64 = 30_000;

pub(super) fn range_of(rows: &Rows) -> RowRange {
    RowRange {
        start: rows.start.clone(),
        end: rows.end.clone(),
    }
}

pub(super) fn rows_of(RowRange { start, end }: RowRange) -> Rows {
    Rows { start, end }
}

pub(super) fn time_range_of(timestamps: Option<Timestamps>) -> TimestampRange {
    timestamps.map_or(TimestampRange::ALL, |timestamps| TimestampRange {
        from: timestamps.first,
        to: timestamps.last,
    })
}

pub(super) fn timestamps_of(range: TimestampRange) -> Timestamps {
    Timestamps {
        first: range.from,
        last: range.to,
    }
}

/// Sorts in the order of a read, which is the same for every layout.
pub(super) fn read_order(at: &Position) -> (&[u8], &str, &[u8], Reverse<i64>) {
    (&at.row, &at.family, &at.qualifier, Reverse(at.timestamp))
}

/// The commit timestamp of a repair.
pub(super) fn repair_ts(cut: Cut) -> CommitTs {
    CommitTs {
        epoch: cut.epoch,
        hlc: Hlc(cut.hlc),
        region: RegionId::REPAIR,
    }
}

/// The greatest commit timestamp that is compared. It excludes the repairs at this cut, which may be in flight.
pub(super) fn read_ts(cut: Cut) -> CommitTs {
    CommitTs {
        region: RegionId(RegionId::REPAIR.0 - 1),
        ..repair_ts(cut)
    }
}

/// The time at which TTLs are evaluated.
pub(super) fn expiry_ms(cut: Cut) -> u64 {
    Hlc(cut.hlc).ms() + EXPIRY_LEAD_MS
}
