//! Estimates the space that the sampled cells take in HBase's files, before compression.

use crate::cell::Cell;
use crate::migrate::findings::attribute;
use crate::pb;

/// In a file, a KeyValue has a sequence number of about one byte in place of the four-byte length that it has in a
/// cell block.
const SAVED_IN_FILE_BYTES: u64 = 3;
/// `FAST_DIFF` needs about this much for the flags, the length of the common prefix and the sequence number of a cell.
const FAST_DIFF_HEADER_BYTES: usize = 3;
/// `PREFIX` needs about this much more per cell than `FAST_DIFF`, mainly because it repeats the whole timestamp.
const PREFIX_EXTRA_BYTES: u64 = 7;

/// The size of the sampled cells of one family, with and without a data block encoding.
#[derive(Default)]
pub(crate) struct HbaseSize {
    cells: u64,
    /// The size as plain KeyValues.
    pub(crate) plain_bytes: u64,
    fast_diff_bytes: u64,
}

impl HbaseSize {
    /// Adds a cell that follows `previous` in the file.
    pub(super) fn add(&mut self, previous: Option<&Cell>, cell: &Cell) {
        self.cells += 1;
        self.plain_bytes += cell.encoded_len() as u64 - SAVED_IN_FILE_BYTES;
        self.fast_diff_bytes += previous.map_or(cell.encoded_len(), |previous| fast_diff_len(previous, cell)) as u64;
    }

    /// Returns the size with the family's data block encoding.
    pub(crate) fn encoded_bytes(&self, family: &pb::ColumnFamilySchema) -> u64 {
        match attribute(family, "DATA_BLOCK_ENCODING", "NONE").to_uppercase().as_str() {
            "FAST_DIFF" | "DIFF" => self.fast_diff_bytes,
            "PREFIX" => self.fast_diff_bytes + PREFIX_EXTRA_BYTES * self.cells,
            _ => self.plain_bytes,
        }
    }
}

/// Estimates the bytes that `FAST_DIFF` needs for a cell. That encoding omits what the cell shares with `previous`.
fn fast_diff_len(previous: &Cell, cell: &Cell) -> usize {
    let names = match after_shared_prefix(&previous.row, &cell.row) {
        0 => after_shared_prefix(&previous.qualifier, &cell.qualifier),
        row => row + cell.qualifier.len(),
    };
    let time = after_shared_prefix(&previous.timestamp_ms.to_be_bytes(), &cell.timestamp_ms.to_be_bytes());
    let value = if previous.value == cell.value {
        0
    } else {
        cell.value.len()
    };
    let lengths = usize::from(previous.encoded_len() != cell.encoded_len());
    FAST_DIFF_HEADER_BYTES + lengths + names + time.max(1) + value
}

/// Counts the bytes of `next` that follow its common prefix with `previous`.
fn after_shared_prefix(previous: &[u8], next: &[u8]) -> usize {
    next.len() - previous.iter().zip(next).take_while(|(a, b)| a == b).count()
}
