//! Turns changes into readings, by the rules of view.sql (R3, R4).

use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use tidemark_client::{Cell, Change, CommitTs, Operation, Timestamp, TimestampRange};

/// About what a reading takes besides its keys and its value.
const READING_BYTES: usize = 400;

/// Deletes, range deletes and snapshot ends.
#[derive(Default)]
pub struct Deletes {
    by_row: HashMap<Bytes, Vec<Change>>,
    ranges: Vec<Change>,
    count: usize,
}

/// For each coordinate, the put with the greatest commit timestamp among those that are not deleted.
#[derive(Default)]
pub struct Readings {
    cells: BTreeMap<Coordinate, (CommitTs, Cell)>,
    bytes: usize,
}

type Coordinate = (Bytes, Arc<str>, Bytes, Timestamp);

impl Deletes {
    pub fn count(&self) -> usize {
        self.count
    }

    pub fn add(&mut self, delete: Change) {
        self.count += 1;
        match delete.operation {
            Operation::Delete { .. } => self.by_row.entry(delete.row.clone()).or_default().push(delete),
            _ => self.ranges.push(delete),
        }
    }

    fn hide(&self, put: &Change, cell: &Cell) -> bool {
        let of_row = self.by_row.get(&put.row).into_iter().flatten();
        of_row.chain(&self.ranges).any(|delete| hides(delete, put, cell))
    }
}

impl Readings {
    /// An estimate of its memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn add(&mut self, put: &Change, deletes: &Deletes) {
        let Operation::Put(cell) = &put.operation else { return };
        if deletes.hide(put, cell) {
            return;
        }
        let coordinate = (
            put.row.clone(),
            cell.family.clone(),
            cell.qualifier.clone(),
            cell.timestamp,
        );
        match self.cells.get(&coordinate) {
            Some((commit, _)) if *commit >= put.commit => return,
            Some((_, older)) => self.bytes -= older.value.len(),
            None => self.bytes += READING_BYTES + put.row.len() + cell.qualifier.len(),
        }
        self.bytes += cell.value.len();
        self.cells.insert(coordinate, (put.commit, cell.clone()));
    }

    /// The row keys and cells, ordered by row, column and timestamp.
    pub fn into_cells(self) -> impl Iterator<Item = (Bytes, Cell)> {
        self.cells.into_iter().map(|((row, ..), (_, cell))| (row, cell))
    }
}

/// A snapshot end hides each record by itself: a put that was part of the snapshot has another record, which stays.
fn hides(delete: &Change, put: &Change, cell: &Cell) -> bool {
    let has_row = |end: &Option<Bytes>| put.row >= delete.row && end.as_ref().is_none_or(|end| put.row < *end);
    let has_time = |range: &TimestampRange| {
        range.start.is_none_or(|start| cell.timestamp >= start) && range.end.is_none_or(|end| cell.timestamp < end)
    };
    let is_later =
        put.commit < delete.commit && (delete.commit.hlc.0 > put.snapshot || delete.snapshot >= put.snapshot);
    match &delete.operation {
        Operation::Put(_) => false,
        Operation::Delete {
            family,
            qualifier,
            timestamps,
        } => {
            is_later
                && family.as_ref().is_none_or(|family| *family == cell.family)
                && qualifier.as_ref().is_none_or(|qualifier| *qualifier == cell.qualifier)
                && has_time(timestamps)
        }
        Operation::DeleteRange { end, timestamps } => is_later && has_row(end) && has_time(timestamps),
        Operation::SnapshotEnd {
            end,
            family,
            timestamps,
        } => {
            put.snapshot < delete.snapshot
                && put.commit.region == delete.commit.region
                && put.commit.hlc <= delete.commit.hlc
                && *family == cell.family
                && has_row(end)
                && has_time(timestamps)
        }
    }
}
