//! Assembles cells into `ScanResponse` messages, and counts the rows in such messages. Performs no I/O.
//!
//! A message is closed at about [`MESSAGE_BYTES`]. If the next cell starts a row, all rows so far are complete and
//! `resume_after` is the last of them. Otherwise `row_continues` is set and `resume_after` stays at the previous row.

use crate::convert::RowsBuilder;
use crate::data::read::FamilyNames;
use bytes::Bytes;
use std::time::Duration;
use tidemark_base::CellRef;
use tidemark_base::cells::{CellsBuilder, PackedCell, for_each_cell};
use tidemark_proto::v1;

/// Target size of a message. A message may exceed it by one cell.
pub const MESSAGE_BYTES: usize = 256 << 10;
/// A partial message is sent after this long, so that a selective scan delivers its results promptly.
const LINGER: Duration = Duration::from_millis(250);

/// Builds the messages for one tablet's cells.
pub struct Assembler {
    builder: Builder,
    /// The row of the most recent cell.
    open_row: Option<Bytes>,
    /// The last complete row.
    resume_after: Bytes,
    /// When the open message received its first cell.
    opened_at: Duration,
    rows: u64,
}

enum Builder {
    Rows(RowsBuilder, FamilyNames),
    Packed(CellsBuilder),
}

impl Assembler {
    /// Creates an assembler for packed cells or for protobuf rows.
    pub fn new(packed: bool, names: FamilyNames) -> Assembler {
        Assembler {
            builder: match packed {
                true => Builder::Packed(CellsBuilder::new()),
                false => Builder::Rows(RowsBuilder::default(), names),
            },
            open_row: None,
            resume_after: Bytes::new(),
            opened_at: Duration::ZERO,
            rows: 0,
        }
    }

    /// Adds a cell at monotonic time `now`. If that closes the previous message, returns it; the cell goes into the
    /// next one.
    pub fn push(&mut self, cell: &CellRef<'_>, is_row_start: bool, now: Duration) -> Option<v1::ScanResponse> {
        if is_row_start {
            self.rows += 1;
            if let Some(done) = self.open_row.take() {
                self.resume_after = done;
            }
        }
        let late = is_row_start && now.saturating_sub(self.opened_at) >= LINGER;
        let ready = (self.bytes() >= MESSAGE_BYTES || late) && !self.is_empty();
        let message = ready.then(|| self.take(!is_row_start));
        if is_row_start {
            self.open_row = Some(Bytes::copy_from_slice(cell.row));
        }
        if self.is_empty() {
            self.opened_at = now;
        }
        match &mut self.builder {
            Builder::Rows(rows, names) => {
                if let Some(family) = names.settings(cell.family) {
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

    /// Returns the final message, if any cells remain.
    pub fn finish(&mut self) -> Option<v1::ScanResponse> {
        if let Some(done) = self.open_row.take() {
            self.resume_after = done;
        }
        (!self.is_empty()).then(|| self.take(false))
    }

    /// Number of rows started so far.
    pub fn rows(&self) -> u64 {
        self.rows
    }

    fn take(&mut self, row_continues: bool) -> v1::ScanResponse {
        let (rows, packed) = match &mut self.builder {
            Builder::Rows(rows, _) => (rows.finish(), Bytes::new()),
            Builder::Packed(cells) => (Vec::new(), cells.finish()),
        };
        v1::ScanResponse {
            rows,
            packed,
            row_continues,
            resume_after: self.resume_after.clone(),
            redirect: None,
        }
    }

    fn bytes(&self) -> usize {
        match &self.builder {
            Builder::Rows(rows, _) => rows.bytes_len(),
            Builder::Packed(cells) => cells.bytes_len(),
        }
    }

    fn is_empty(&self) -> bool {
        match &self.builder {
            Builder::Rows(rows, _) => rows.is_empty(),
            Builder::Packed(cells) => cells.is_empty(),
        }
    }
}

/// Counts the rows in another node's messages, to enforce a row limit across tablets.
#[derive(Debug, Default)]
pub struct RowCounter {
    rows: u64,
    last: Option<Bytes>,
}

impl RowCounter {
    /// Counts the rows that start in this message. Malformed packed cells are left for the client to reject.
    pub fn add(&mut self, message: &v1::ScanResponse) {
        for row in &message.rows {
            self.observe(&row.key);
        }
        if !message.packed.is_empty() {
            let _ = for_each_cell(&message.packed, |cell| self.observe(cell.row));
        }
    }

    /// Number of rows seen so far.
    pub fn rows(&self) -> u64 {
        self.rows
    }

    fn observe(&mut self, row: &[u8]) {
        if self.last.as_deref() != Some(row) {
            self.rows += 1;
            self.last = Some(Bytes::copy_from_slice(row));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidemark_base::{CommitTs, FamilySettings, RegionId, TableSchema};

    fn schema() -> TableSchema {
        TableSchema {
            families: vec![FamilySettings::new("m", 0)],
            ..TableSchema::new(RegionId(1))
        }
    }

    /// Feeds rows, given as (key, value sizes), through an assembler.
    fn run(packed: bool, rows: &[(Vec<u8>, Vec<usize>)], step: Duration) -> Vec<v1::ScanResponse> {
        let schema = schema();
        let mut assembler = Assembler::new(packed, FamilyNames::of(&schema));
        let mut messages = Vec::new();
        let mut now = Duration::ZERO;
        for (row, sizes) in rows {
            for (at, size) in sizes.iter().enumerate() {
                let value = vec![7; *size];
                let cell = CellRef {
                    row,
                    family: schema.families[0].id,
                    qualifier: b"q",
                    timestamp: at as i64,
                    commit_ts: CommitTs::MIN,
                    value: &value,
                };
                messages.extend(assembler.push(&cell, at == 0, now));
                now += step;
            }
        }
        messages.extend(assembler.finish());
        assert_eq!(assembler.rows(), rows.len() as u64);
        messages
    }

    #[test]
    fn a_row_spanning_messages_is_marked_and_not_used_as_resume_key() {
        let big = MESSAGE_BYTES / 2 + 1;
        let rows = vec![
            (b"a".to_vec(), vec![1]),
            (b"b".to_vec(), vec![big; 5]),
            (b"c".to_vec(), vec![1]),
        ];
        for packed in [false, true] {
            let messages = run(packed, &rows, Duration::ZERO);
            let shape: Vec<_> = messages
                .iter()
                .map(|m| (m.row_continues, m.resume_after.clone()))
                .collect();
            let expected = [(true, "a"), (true, "a"), (false, "c")].map(|(c, r)| (c, Bytes::from(r)));
            assert_eq!(shape, expected, "packed {packed}");
        }
    }

    #[test]
    fn a_partial_message_is_sent_after_the_linger_time() {
        let rows: Vec<_> = (1..4u8).map(|row| (vec![row], vec![1])).collect();
        assert_eq!(run(false, &rows, Duration::ZERO).len(), 1);
        let messages = run(false, &rows, LINGER);
        assert_eq!(messages.len(), 3);
        assert_eq!(messages[1].resume_after, Bytes::from_static(&[2]));
    }

    #[test]
    fn no_cells_produce_no_message() {
        assert!(run(false, &[], Duration::ZERO).is_empty() && run(true, &[], Duration::ZERO).is_empty());
    }

    proptest! {
        #[test]
        fn the_row_counter_agrees_with_the_assembler(
            rows in proptest::collection::btree_map(
                proptest::collection::vec(any::<u8>(), 1..3),
                proptest::collection::vec(1usize..MESSAGE_BYTES, 1..4),
                0..12,
            ),
            packed in any::<bool>(),
        ) {
            let rows: Vec<_> = rows.into_iter().collect();
            let messages = run(packed, &rows, Duration::ZERO);
            let mut counter = RowCounter::default();
            messages.iter().for_each(|message| counter.add(message));
            prop_assert_eq!(counter.rows(), rows.len() as u64);
            if let Some(last) = messages.last() {
                prop_assert!(!last.row_continues);
                prop_assert_eq!(&last.resume_after[..], &rows.last().unwrap().0[..]);
            }
        }
    }
}
