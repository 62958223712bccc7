//! Compares the cells that a delete has hidden with those that the table has now.

use super::part::{Part, filter_of};
use crate::coverage::first_row;
use crate::error::{ArchiveError, Result};
use crate::limits::UNDO_RECORDS_MAX;
use crate::record::DELETE;
use bytes::Bytes;
use futures::{Stream, TryStreamExt, stream};
use std::cmp::Reverse;
use std::pin::pin;
use std::slice;
use tidemark_client::{Cell, Filter, RowRange, ScanRequest, Table, Timestamp};

/// What the table says of a delete.
pub enum Verdict {
    Stands,
    /// Only these parts stand.
    Undone(Vec<Part>),
    /// The table has no cell that the delete has hidden.
    Unknown,
}

/// The result for one part of a delete, in one row.
#[derive(Default)]
struct Comparison {
    is_any_back: bool,
    /// Deletes of single columns, which cover what is not back.
    missing: Vec<Part>,
}

/// A column whose hidden cells are being compared, newest first.
struct Column {
    /// The delete of the whole column. Its `until` follows the oldest cell so far that the table has.
    rest: Part,
    /// A hidden cell before that one is missing.
    has_missing: bool,
    is_oldest_back: bool,
}

/// `delete` has the parts of one delete.
pub async fn judge(table: &Table, delete: &[Part]) -> Result<Verdict> {
    let all = delete[0].rows();
    // Most deletes are never undone, and this one read shows it.
    if first_row(table, all.clone(), filter_of(delete, 0)).await?.is_none() {
        return Ok(Verdict::Stands);
    }
    let keys = filter_of(delete, 0).as_of(just_before(&delete[0]));
    let mut hidden = table.scan(ScanRequest::range(all.clone()).filter(keys.cells_per_row(1).strip_values()));
    let mut remaining = Vec::new();
    // The rows after the last one with a cell that is back, and whether the delete stands in one of them.
    let mut rest = all.clone();
    let mut stands_in_rest = false;
    while let Some(row) = hidden.try_next().await? {
        if remaining.len() >= UNDO_RECORDS_MAX {
            // The next review continues with the rest.
            stands_in_rest = true;
            break;
        }
        if !is_any_back(table, delete, &row.key).await? {
            stands_in_rest = true;
            continue;
        }
        if stands_in_rest {
            remaining.extend(in_rows(delete, &rest.start, Some(&row.key)));
        }
        for part in delete {
            remaining.extend(compare(table, part, &row.key, 0).await?.missing);
        }
        rest.start = RowRange::row(&row.key).end.expect("a row ends");
        stands_in_rest = false;
    }
    if rest == all {
        return Ok(if stands_in_rest {
            Verdict::Stands
        } else {
            Verdict::Unknown
        });
    }
    if stands_in_rest {
        remaining.extend(in_rows(delete, &rest.start, rest.end.as_ref()));
    }
    Ok(Verdict::Undone(remaining))
}

/// The parts of a range delete, for other rows.
fn in_rows(delete: &[Part], start: &Bytes, end: Option<&Bytes>) -> Vec<Part> {
    let mut parts = delete.to_vec();
    for part in &mut parts {
        part.row = start.clone();
        part.end_row = end.cloned();
    }
    parts
}

/// A device may keep sending after its delete. This function reads the history only from its oldest present cell on.
async fn is_any_back(table: &Table, delete: &[Part], row: &Bytes) -> Result<bool> {
    for part in delete {
        let mut present = pin!(cells(table, row, filter_of(slice::from_ref(part), 0)));
        let mut oldest = i64::MAX;
        while let Some(cell) = present.try_next().await? {
            oldest = oldest.min(cell.timestamp.as_micros());
        }
        if oldest < i64::MAX && compare(table, part, row, oldest).await?.is_any_back {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn compare(table: &Table, part: &Part, row: &Bytes, since: i64) -> Result<Comparison> {
    let filter = filter_of(slice::from_ref(part), since);
    let mut past = pin!(cells(table, row, filter.clone().as_of(just_before(part))));
    let mut present = pin!(cells(table, row, filter));
    let mut comparison = Comparison::default();
    let mut column: Option<Column> = None;
    // The present is read first, so that a cell that expires between the two reads is not missing from it.
    let mut found = present.try_next().await?;
    while let Some(hidden) = past.try_next().await? {
        while found.as_ref().is_some_and(|cell| position(cell) < position(&hidden)) {
            found = present.try_next().await?;
        }
        if let Some(ended) = column.take_if(|column| !column.has(&hidden)) {
            comparison.missing.extend(ended.finish());
        }
        let current = column.get_or_insert_with(|| Column::new(part, row, &hidden));
        let written = found.as_ref().filter(|cell| position(cell) == position(&hidden));
        comparison.missing.extend(current.add(&hidden, written));
        comparison.is_any_back |= current.is_oldest_back;
    }
    comparison.missing.extend(column.and_then(Column::finish));
    Ok(comparison)
}

impl Column {
    fn new(part: &Part, row: &Bytes, cell: &Cell) -> Column {
        Column {
            rest: Part {
                operation: DELETE,
                // A slice would keep the scan's whole message in memory.
                row: Bytes::copy_from_slice(row),
                end_row: None,
                family: Some(cell.family.to_string()),
                qualifier: Some(Bytes::copy_from_slice(&cell.qualifier)),
                ..part.clone()
            },
            has_missing: false,
            is_oldest_back: false,
        }
    }

    fn has(&self, cell: &Cell) -> bool {
        self.rest.family.as_deref() == Some(&*cell.family) && self.rest.qualifier.as_ref() == Some(&cell.qualifier)
    }

    /// `written` is the present cell in the place of `hidden`. It ends a span of missing cells, whose delete this
    /// method returns. Its put is newer than the delete, so the view shows it whatever its value.
    fn add(&mut self, hidden: &Cell, written: Option<&Cell>) -> Option<Part> {
        self.is_oldest_back = written == Some(hidden);
        if written.is_none() {
            self.has_missing = true;
            return None;
        }
        let timestamp = hidden.timestamp.as_micros();
        let mut span = None;
        if self.has_missing {
            span = Some(Part {
                since: Some(timestamp + 1),
                ..self.rest.clone()
            });
        }
        self.has_missing = false;
        self.rest.until = Some(timestamp);
        span
    }

    /// The delete of the oldest cells, which covers the lost ones too.
    fn finish(self) -> Option<Part> {
        let is_empty = self
            .rest
            .until
            .is_some_and(|until| self.rest.since.unwrap_or(0) >= until);
        (!self.is_oldest_back && !is_empty).then_some(self.rest)
    }
}

fn just_before(part: &Part) -> Timestamp {
    Timestamp::from_millis(part.commit.hlc.ms() as i64 - 1)
}

/// Sorts like the cells of a scan.
fn position(cell: &Cell) -> (&str, &[u8], Reverse<i64>) {
    (&*cell.family, &*cell.qualifier, Reverse(cell.timestamp.as_micros()))
}

fn cells(table: &Table, row: &[u8], filter: Filter) -> impl Stream<Item = Result<Cell>> {
    let chunks = table.scan_chunks(ScanRequest::range(RowRange::row(row)).filter(filter));
    chunks
        .map_err(ArchiveError::Tidemark)
        .map_ok(|chunk| stream::iter(chunk.row.cells.into_iter().map(Ok::<_, ArchiveError>)))
        .try_flatten()
}
