//! Counts a restored table on the servers, and compares it with the counts in the backup (INV-83).

use crate::error::Result;
use crate::index::{Count, Piece};
use crate::manifest::StoredFamily;
use tidemark_base::{RowRange, TimestampRange};
use tidemark_client::{Filter, ScanRequest, Table, Timestamp};

/// What a table without TTLs has in some rows.
#[derive(Debug, Default)]
pub(crate) struct Counted {
    pub(crate) rows: u64,
    pub(crate) cells: u64,
    /// How many of `cells` the backup's TTLs would hide.
    pub(crate) expired_cells: u64,
    /// The first difference from the backup.
    pub(crate) mismatch: Option<String>,
}

/// The counts of the pieces that a restore of these rows and timestamps must reproduce, combined where possible.
pub(crate) fn expected(pieces: &[Piece], rows: &RowRange, timestamps: TimestampRange) -> Vec<(RowRange, Count)> {
    let is_restored =
        |piece: &&Piece| rows.includes(&piece.rows) && timestamps.from <= piece.count.from && timestamps.to == i64::MAX;
    let mut counts: Vec<(RowRange, Count)> = Vec::new();
    for Piece { rows, count, .. } in pieces.iter().filter(is_restored) {
        match counts.last_mut() {
            Some((before, sum))
                if before.end.as_ref() == Some(&rows.start)
                    && (sum.from, sum.is_lower_bound) == (count.from, count.is_lower_bound) =>
            {
                before.end.clone_from(&rows.end);
                sum.cells = sum.cells.saturating_add(count.cells);
            }
            _ => counts.push((rows.clone(), *count)),
        }
    }
    counts
}

impl Count {
    /// Describes the difference if a restore of the rows has given `found` cells.
    pub(crate) fn check(&self, rows: &RowRange, found: u64) -> Option<String> {
        let agrees = found == self.cells || (found > self.cells && self.is_lower_bound);
        let (start, expected) = (rows.start.escape_ascii(), self.cells);
        (!agrees).then(|| format!("gives {found} cells for the key range at \"{start}\", which had {expected}"))
    }
}

/// Counts `rows` before the timestamp `end`. They contain the ranges of `expected`. `now_micros` decides which cells
/// have expired.
pub(crate) async fn count(
    table: &Table,
    rows: &RowRange,
    end: Option<Timestamp>,
    expected: &[(RowRange, Count)],
    families: &[StoredFamily],
    now_micros: i64,
) -> Result<Counted> {
    let scan = |rows: &RowRange, filter| table.count(ScanRequest::range(rows.clone()).filter(filter));
    let wanted = tidemark_client::TimestampRange { start: None, end };
    let total = scan(rows, Filter::new().timestamps(wanted)).await?;
    let mut counted = Counted {
        rows: total.rows,
        cells: total.cells,
        ..Counted::default()
    };
    for (range, count) in expected {
        let found = match count.from {
            i64::MIN if range == rows => total.cells,
            i64::MIN => scan(range, Filter::new()).await?.cells,
            from => {
                scan(
                    range,
                    Filter::new().timestamps(tidemark_client::TimestampRange::from_micros(from..)),
                )
                .await?
                .cells
            }
        };
        counted.mismatch = counted.mismatch.or_else(|| count.check(range, found));
    }
    for family in families {
        // No cell has a negative timestamp.
        let live_from = family
            .live_at(now_micros)
            .from
            .min(end.map_or(i64::MAX, Timestamp::as_micros));
        if live_from > 0 {
            let expired = Filter::new()
                .families([&family.name])
                .timestamps(tidemark_client::TimestampRange::from_micros(..live_from));
            counted.expired_cells += scan(rows, expired).await?.cells;
        }
    }
    Ok(counted)
}
