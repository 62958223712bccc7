//! Assembles cells into `ScanResponse` messages with their resume tokens. Performs no I/O.
//!
//! A message is closed before the cell that would take it beyond [`MESSAGE_BYTES`], so a larger cell travels alone.

use crate::convert::RowsBuilder;
use crate::data::read::FamilyNames;
use crate::data::scan_position::TabletRead;
use std::time::Duration;
use tidemark_base::cells::{CellsBuilder, PackedCell};
use tidemark_base::codec::same_name;
use tidemark_base::resume::{CellPosition, ResumeToken};
use tidemark_base::{CellRef, FamilyId};
use tidemark_proto::v1;
use tidemark_records::resume;

/// The most bytes of cells in a message that has more than one.
pub const MESSAGE_BYTES: usize = 256 << 10;
/// An upper bound on the bytes that a cell needs besides its row key, family name, qualifier and value.
const CELL_OVERHEAD_BYTES: usize = 64;
/// A partial message is sent after this long, so that a selective scan delivers its results promptly.
const LINGER: Duration = Duration::from_millis(250);

/// Builds the messages for one tablet's cells.
pub struct Assembler {
    builder: Builder,
    names: FamilyNames,
    /// The fingerprint of the request.
    request: u64,
    /// The rows that the scan has started, in all tablets.
    rows: u64,
    /// The row of the most recent cell, which may have been sent before the scan resumed.
    row: Option<Vec<u8>>,
    last: LastCell,
    /// When the open message received its first cell.
    opened_at: Duration,
}

/// A [`CellPosition`] that can be updated without allocating.
#[derive(Default)]
struct LastCell {
    family: FamilyId,
    qualifier: Vec<u8>,
    timestamp: i64,
    versions: u32,
    cells: u32,
}

enum Builder {
    Rows(RowsBuilder),
    Packed(CellsBuilder),
}

impl Assembler {
    /// Creates an assembler of packed cells or of protobuf rows, for the scan with the fingerprint `request`.
    pub fn new(packed: bool, names: FamilyNames, request: u64, read: &TabletRead) -> Assembler {
        let resumed = read.spec.resume_after.as_ref();
        Assembler {
            builder: if packed {
                Builder::Packed(CellsBuilder::new())
            } else {
                Builder::Rows(RowsBuilder::default())
            },
            names,
            request,
            rows: read.rows_before,
            row: resumed.map(|(row, _)| row.to_vec()),
            last: LastCell {
                cells: resumed.map_or(0, |(_, cell)| cell.cells),
                ..LastCell::default()
            },
            opened_at: Duration::ZERO,
        }
    }

    /// Adds a cell, which is the column's `versions`th, at monotonic time `now`. If that closes the previous message,
    /// returns it; the cell goes into the next one.
    pub fn push(&mut self, cell: &CellRef<'_>, versions: u32, now: Duration) -> Option<v1::ScanResponse> {
        // A family that was created after the scan began is left out, because a token could not name it.
        let family_bytes = self.names.get(cell.family)?.len();
        let is_row_start = self.row.as_ref().is_none_or(|row| !same_name(row, cell.row));
        let size = cell.row.len() + family_bytes + cell.qualifier.len() + cell.value.len() + CELL_OVERHEAD_BYTES;
        let late = is_row_start && now.saturating_sub(self.opened_at) >= LINGER;
        let ready = (self.bytes() + size > MESSAGE_BYTES || late) && !self.is_empty();
        let message = ready.then(|| self.take(!is_row_start));
        if self.is_empty() {
            self.opened_at = now;
        }
        if is_row_start {
            let row = self.row.get_or_insert_default();
            row.clear();
            row.extend_from_slice(cell.row);
            (self.rows, self.last.cells) = (self.rows.saturating_add(1), 0);
        }
        self.last.set(cell, versions);
        match &mut self.builder {
            Builder::Rows(rows) => {
                if let Some(family) = self.names.settings(cell.family) {
                    rows.push(cell.row, family, cell.qualifier, cell.timestamp, cell.value);
                }
            }
            Builder::Packed(cells) => cells.push(PackedCell {
                row: cell.row,
                family: cell.family,
                qualifier: cell.qualifier,
                timestamp: cell.timestamp,
                value: cell.value,
            }),
        }
        message
    }

    /// Returns the final message, which completes the last row. It has no cells if a resumed row had none left.
    pub fn finish(&mut self) -> Option<v1::ScanResponse> {
        self.row.is_some().then(|| self.take(false))
    }

    fn take(&mut self, row_continues: bool) -> v1::ScanResponse {
        let token = ResumeToken {
            request: self.request,
            rows: self.rows,
            row: self.row.clone().unwrap_or_default().into(),
            inside: row_continues.then(|| CellPosition {
                family: self.names.get(self.last.family).unwrap_or_default().to_owned(),
                qualifier: self.last.qualifier.clone().into(),
                timestamp: self.last.timestamp,
                versions: self.last.versions,
                cells: self.last.cells,
            }),
        };
        let mut message = v1::ScanResponse {
            row_continues,
            resume_token: resume::encode(&token),
            ..v1::ScanResponse::default()
        };
        match &mut self.builder {
            Builder::Rows(rows) => message.rows = rows.finish(),
            Builder::Packed(cells) if cells.is_empty() => {}
            Builder::Packed(cells) => message.packed = cells.finish(),
        }
        message
    }

    fn bytes(&self) -> usize {
        match &self.builder {
            Builder::Rows(rows) => rows.bytes_len(),
            Builder::Packed(cells) => cells.bytes_len(),
        }
    }

    fn is_empty(&self) -> bool {
        match &self.builder {
            Builder::Rows(rows) => rows.is_empty(),
            Builder::Packed(cells) => cells.is_empty(),
        }
    }
}

impl LastCell {
    fn set(&mut self, cell: &CellRef<'_>, versions: u32) {
        if !same_name(&self.qualifier, cell.qualifier) {
            cell.qualifier.clone_into(&mut self.qualifier);
        }
        (self.family, self.timestamp, self.versions) = (cell.family, cell.timestamp, versions);
        self.cells = self.cells.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;
    use tidemark_base::{CommitTs, FamilySettings, ReadSpec, RegionId, TableSchema, limits};

    fn schema() -> TableSchema {
        TableSchema {
            families: vec![FamilySettings::new(&"m".repeat(limits::NAME_BYTES_MAX), 0)],
            ..TableSchema::new(RegionId(1))
        }
    }

    /// Feeds rows, given as (key, value sizes), through an assembler.
    fn run(packed: bool, spec: ReadSpec, rows: &[(Vec<u8>, Vec<usize>)], step: Duration) -> Vec<v1::ScanResponse> {
        let schema = schema();
        let rows_before = u64::from(spec.resume_after.is_some());
        let mut assembler = Assembler::new(packed, FamilyNames::of(&schema), 7, &TabletRead { spec, rows_before });
        let mut messages = Vec::new();
        let mut now = Duration::ZERO;
        for (row, sizes) in rows {
            for (at, size) in sizes.iter().enumerate() {
                let cell = CellRef {
                    row,
                    family: schema.families[0].id,
                    qualifier: b"q",
                    timestamp: -1 - at as i64,
                    commit_ts: CommitTs::MIN,
                    value: &vec![7; *size],
                };
                messages.extend(assembler.push(&cell, at as u32 + 1, now));
                now += step;
            }
        }
        messages.extend(assembler.finish());
        messages
    }

    /// The rows started and the cells of the incomplete row, after each message.
    fn positions(messages: &[v1::ScanResponse]) -> Vec<(u64, Option<u32>)> {
        let position = |message: &v1::ScanResponse| {
            let token = resume::decode(&message.resume_token).unwrap();
            assert_eq!(token.inside.is_some(), message.row_continues);
            (token.rows, token.inside.map(|cell| cell.cells))
        };
        messages.iter().map(position).collect()
    }

    #[test]
    fn a_token_names_the_last_cell_of_an_incomplete_row() {
        let rows = [
            (b"a".to_vec(), vec![1]),
            (b"b".to_vec(), vec![MESSAGE_BYTES / 3; 5]),
            (b"c".to_vec(), vec![1]),
        ];
        for packed in [false, true] {
            let messages = run(packed, ReadSpec::default(), &rows, Duration::ZERO);
            assert_eq!(positions(&messages), [(2, Some(2)), (2, Some(4)), (3, None)]);
        }
    }

    #[test]
    fn a_resumed_row_keeps_its_counts_and_is_always_completed() {
        let cell = CellPosition {
            cells: 10,
            ..CellPosition::default()
        };
        let spec = ReadSpec {
            resume_after: Some(("b".into(), cell)),
            ..ReadSpec::default()
        };
        let rows = [(b"b".to_vec(), vec![MESSAGE_BYTES; 2])];
        let messages = run(true, spec.clone(), &rows, Duration::ZERO);
        assert_eq!(positions(&messages), [(1, Some(11)), (1, None)]);
        assert_eq!(positions(&run(true, spec, &[], Duration::ZERO)), [(1, None)]);
    }

    #[test]
    fn only_a_message_with_a_single_cell_is_large() {
        let long_key = |n: u8| vec![n; limits::ROW_BYTES_MAX];
        let mut rows: Vec<_> = (0..200).map(|n| (long_key(n), vec![0; 3])).collect();
        rows.push((long_key(200), vec![0; 20_000]));
        rows.push((long_key(201), vec![1, limits::VALUE_BYTES_MAX, 1]));
        for message in run(false, ReadSpec::default(), &rows, Duration::ZERO) {
            let cells: usize = message.rows.iter().map(|row| row.cells.len()).sum();
            assert!(cells == 1 || message.encoded_len() < 2 * MESSAGE_BYTES, "{cells} cells");
        }
    }

    #[test]
    fn a_partial_message_is_sent_after_the_linger_time() {
        let rows: Vec<_> = (1..4u8).map(|row| (vec![row], vec![1])).collect();
        assert_eq!(run(false, ReadSpec::default(), &rows, Duration::ZERO).len(), 1);
        assert_eq!(run(false, ReadSpec::default(), &rows, LINGER).len(), 3);
    }

    #[test]
    fn no_cells_produce_no_message() {
        for packed in [false, true] {
            assert!(run(packed, ReadSpec::default(), &[], Duration::ZERO).is_empty());
        }
    }
}
