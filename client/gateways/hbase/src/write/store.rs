//! Writes cells that come from HBase, for `copy`, repairs and replication.
//!
//! A row's cells become one mutation where possible, so that readers do not see the row go back in time when a batch is
//! repeated. A mutation that Tidemark rejects is halved until the cells at fault are found, and the others are stored.
//!
//! There is no `Writer` here, because it goes on after its caller has given up, and could then overtake a later batch.

use super::encode::{self, find_family, now_ms};
use crate::catalog::{MappedFamily, MappedTable};
use crate::cell::{Cell, CellKind, LATEST_TIMESTAMP};
use crate::exception::{Exception, Result};
use crate::limits::STORE_CONCURRENT_ROWS;
use bytes::Bytes;
use futures::future::join_all;
use tidemark_client::{ClientError, Reason};

/// What became of the cells.
#[derive(Debug, Default)]
pub(crate) struct Stored {
    pub(crate) written: u64,
    pub(crate) expired: u64,
    /// The rows with cells that Tidemark can never hold, each with one of the reasons. Their other cells are written.
    pub(crate) rejected: Vec<(Bytes, Exception)>,
}

impl Stored {
    fn add(&mut self, other: Stored) {
        self.written += other.written;
        self.expired += other.expired;
        self.rejected.extend(other.rejected);
    }

    fn count(&mut self, cells: usize, expired: u64) {
        self.written += cells as u64 - expired;
        self.expired += expired;
    }
}

/// Writes cells with explicit timestamps and delete markers, in order per row. After an error, some may have been
/// written; repeating the call gives the same result as one call.
pub(crate) async fn store(table: &MappedTable, cells: Vec<Cell>) -> Result<Stored> {
    let (cells, mut stored) = screen(&table.families, cells)?;
    let (mut batched, mut mutations, mut single) = (Vec::new(), Vec::new(), Vec::new());
    let expiry_ms = now_ms();
    for row in cells.chunk_by(|a, b| a.row == b.row) {
        let encoded = encode::in_order(&table.families, &row[0].row, row.iter(), expiry_ms)?;
        if encoded.mutation.is_empty() {
            stored.count(row.len(), encoded.expired);
        } else if encoded.mutation.is_idempotent() {
            batched.push((row, encoded.expired));
            mutations.push(encoded.mutation);
        } else {
            single.push(row);
        }
    }
    let mut start = 0;
    while start < mutations.len() {
        let end = start + encode::fitting(&mutations[start..]).max(1);
        let results = table.table.mutate_rows(&mutations[start..end]).await;
        for (&(row, expired), result) in batched[start..end].iter().zip(results.iter()) {
            match result {
                Ok(()) => stored.count(row.len(), expired),
                Err(error) if blames_cells(error) => single.push(row),
                Err(error) => return Err(error.clone().into()),
            }
        }
        start = end;
    }
    for rows in single.chunks(STORE_CONCURRENT_ROWS) {
        let mut writes = Vec::new();
        for row in rows {
            writes.push(store_row(table, row));
        }
        // All of them end before an error is returned, so that none can commit after the caller's next write.
        for result in join_all(writes).await {
            stored.add(result?);
        }
    }
    stored.rejected.sort_by(|a, b| a.0.cmp(&b.0));
    stored.rejected.dedup_by(|a, b| a.0 == b.0);
    Ok(stored)
}

/// Rejects the cells that cannot be stored, and groups the others by row. A missing family fails the whole call,
/// because an operator can add it.
fn screen(families: &[MappedFamily], mut cells: Vec<Cell>) -> Result<(Vec<Cell>, Stored)> {
    let mut stored = Stored::default();
    for cell in &cells {
        find_family(families, &cell.family)?;
    }
    cells.retain_mut(|cell| {
        // Here the greatest timestamp does not mean "now".
        cell.timestamp_ms = cell.timestamp_ms.min(LATEST_TIMESTAMP - 1);
        if cell.kind != CellKind::Put {
            cell.value.clear();
        }
        let error = encode::check(families, cell).err();
        let is_valid = error.is_none();
        stored.rejected.extend(error.map(|error| (cell.row.clone(), error)));
        is_valid
    });
    cells.sort_by(|a, b| a.row.cmp(&b.row));
    Ok((cells, stored))
}

/// `cells` is not empty.
async fn store_row(table: &MappedTable, cells: &[Cell]) -> Result<Stored> {
    let (row, mut stored, mut parts) = (&cells[0].row, Stored::default(), vec![cells]);
    while let Some(part) = parts.pop() {
        let encoded = encode::in_order(&table.families, row, part.iter(), now_ms())?;
        let mut error = None;
        if !encoded.mutation.is_empty() {
            error = table.table.mutate_row(encoded.mutation).await.err();
        }
        match error {
            None => stored.count(part.len(), encoded.expired),
            Some(error) if !blames_cells(&error) => return Err(error.into()),
            Some(_) if part.len() > 1 => {
                let (first, second) = part.split_at(part.len() / 2);
                parts.extend([second, first]);
            }
            Some(error) if error.reason() == Reason::CellExpired => stored.expired += 1,
            Some(error) => stored.rejected.push((row.clone(), error.into())),
        }
    }
    Ok(stored)
}

/// Whether the mutation was rejected for its content. Other errors that are not retryable, such as a missing grant or a
/// standby region, would reject every row, and must stop the caller.
fn blames_cells(error: &ClientError) -> bool {
    use Reason::{BatchTooLarge, CellExpired, RowInvalid, RowTooLarge, TimestampInvalid, TypeMismatch};
    matches!(
        error.reason(),
        BatchTooLarge | CellExpired | RowInvalid | RowTooLarge | TimestampInvalid | TypeMismatch
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exception::Class;
    use crate::write::fixtures::{NOW, families, in_row, marker, put};

    #[test]
    fn screening_keeps_the_order_of_a_row_and_rejects_single_cells() {
        let delete = |timestamp| in_row("b", marker(CellKind::DeleteColumn, "f:a", timestamp));
        let (first, last) = (in_row("a", put("f:a", 1, "")), in_row("b", put("f:a", 1, "")));
        let cells = vec![
            delete(NOW),
            in_row("b", put("f:a", NOW, "")),
            first.clone(),
            last.clone(),
        ];
        let (cells, stored) = screen(&families(), cells).unwrap();
        assert_eq!(cells, [first, delete(NOW - 1), last]);
        assert!(matches!(&stored.rejected[..], [(row, _)] if row == "b"));
    }

    #[test]
    fn a_missing_family_rejects_nothing_and_fails_the_call() {
        for column in ["other:a", ":"] {
            let cells = vec![marker(CellKind::DeleteFamily, column, 1)];
            assert_eq!(screen(&families(), cells).unwrap_err().class, Class::NoSuchColumnFamily);
        }
    }
}
