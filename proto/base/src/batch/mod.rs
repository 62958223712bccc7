//! The packed batch: the binary encoding of a batch of row mutations.
//!
//! The client encodes a batch once. The same bytes then pass through the Raft log, apply, the feed and cross-region
//! replication, behind small headers. Each apply decodes them once.
//!
//! ```text
//! batch    := 'T' 0x02 | flags u8 (bit 0: the leader must assign some timestamp; other bits zero)
//!             | rows varint (1..=65,536) | families varint (0..=64), n x u32        little endian throughout
//!             | columns varint (0..=128), n x (family varint (index), qualifier slice)
//!             | row{rows} | crc32c u32 over all bytes before it
//! row      := 0x00 | key slice | mutations varint | body length u32 | mutation*     row mutation (atomic)
//!           | 0x01 | start slice | bounded u8 | [end slice] | from i64 | to i64     delete of a row range
//! mutation := 0x01 | family varint (index) | qualifier slice | timestamp i64 | value slice      put
//!           | 0x02 | family varint | qualifier slice | from i64 | to i64            delete in a column
//!           | 0x03 | family varint | from i64 | to i64                              delete in a family
//!           | 0x04 | from i64 | to i64                                              delete in a row
//!           | 0x05 | column varint (index) | timestamp i64 | value slice            put in a dictionary column
//!           | 0x80 + column (index) | value slice         the same, with the timestamp of the row's previous put
//! slice    := length varint | bytes
//! ```
//! Time-series rows repeat the same columns, and all cells of a point share a timestamp. With the column dictionary and
//! opcode `0x80`, such a cell costs little more than its value.
//!
//! Timestamps are fixed width, so the leader can fill in a server-assigned one. Rows carry no commit timestamp: if the
//! batch's first commit timestamp is `first`, row `i` has `first` with `hlc + i`.
//!
//! The worked example is the golden test in `tests.rs`, explained in docs/internals/formats/packed-batch.md.

mod builder;
mod check;
mod decode;
mod point;

pub use builder::BatchBuilder;
pub use check::key_bytes;
pub use point::{PointRef, PointShape};

use self::check::{CheckedPoint, check_row, malformed, row_expanded_bytes, too_large};
use self::decode::{read_dictionary, read_header, read_mutation, read_row};
use crate::Reason;
use crate::codec::{Malformed, Reader, put_varint};
use crate::error::{Error, Result};
use crate::ids::FamilyId;
use crate::limits;
use crate::range::{RowRange, TimestampRange};
use crate::row_entry::Scope;
use bytes::{BufMut, Bytes, BytesMut};

/// The timestamp that a put carries to make the leader assign the real timestamp. The leader reads its clock before it
/// proposes the write.
pub const SERVER_TIMESTAMP: i64 = -1;

const MAGIC: [u8; 2] = [b'T', 2];
const FLAG_SERVER_TIMESTAMPS: u8 = 1;
const ROW_MUTATION: u8 = 0;
const ROW_RANGE_DELETE: u8 = 1;
const OP_PUT: u8 = 1;
const OP_DELETE_COLUMN: u8 = 2;
const OP_DELETE_FAMILY: u8 = 3;
const OP_DELETE_ROW: u8 = 4;
const OP_PUT_INDEXED: u8 = 5;
/// The opcode is this value plus the column's index in the dictionary.
const OP_PUT_SAME_TIMESTAMP: u8 = 0x80;
/// Maximum number of dictionary columns: the indexes that fit into an opcode with [`OP_PUT_SAME_TIMESTAMP`].
const COLUMNS_MAX: usize = 128;
/// Longest qualifier in the dictionary. Longer ones rarely repeat, and the limit bounds how far a two-byte put expands.
const DICTIONARY_QUALIFIER_BYTES_MAX: usize = 64;
const CRC_BYTES: usize = 4;

/// One mutation of a row, borrowed from the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MutationRef<'a> {
    /// Writes one cell.
    Put {
        /// Family.
        family: FamilyId,
        /// Qualifier.
        qualifier: &'a [u8],
        /// Timestamp in microseconds, or [`SERVER_TIMESTAMP`].
        timestamp: i64,
        /// Value.
        value: &'a [u8],
    },
    /// Writes one tombstone; never with [`Scope::RowRange`] inside a row mutation.
    Delete {
        /// What is deleted.
        scope: Scope<'a>,
        /// The timestamps that are deleted, or [`TimestampRange::THROUGH_SERVER_TIME`].
        timestamps: TimestampRange,
    },
}

/// One row of a batch, borrowed from it.
#[derive(Clone, Debug)]
pub enum RowRef<'a> {
    /// Mutations of one row, atomic.
    Mutation {
        /// Row key.
        row: &'a [u8],
        /// The row's mutations, in order.
        mutations: Mutations<'a>,
    },
    /// A tombstone over a range of rows.
    RangeDelete {
        /// First row.
        start: &'a [u8],
        /// First row not covered; `None` = to the end of the table.
        end: Option<&'a [u8]>,
        /// The timestamps that are deleted.
        timestamps: TimestampRange,
    },
}

impl<'a> RowRef<'a> {
    /// The key that routes this row to a tablet: the row key, or the start of a range.
    pub fn key(&self) -> &'a [u8] {
        match self {
            RowRef::Mutation { row, .. } => row,
            RowRef::RangeDelete { start, .. } => start,
        }
    }

    /// True if it affects a row of `range`.
    pub fn overlaps(&self, range: &RowRange) -> bool {
        match self {
            RowRef::Mutation { row, .. } => range.contains(row),
            RowRef::RangeDelete { .. } if range.is_empty() => false,
            RowRef::RangeDelete { start, end, .. } => {
                end.is_none_or(|end| *end > range.start[..]) && range.end.as_ref().is_none_or(|end| **start < end[..])
            }
        }
    }
}

/// The mutations of one row; an iterator that borrows the batch.
#[derive(Clone, Debug)]
pub struct Mutations<'a> {
    reader: Reader<'a>,
    dictionary: &'a Dictionary,
    remaining: usize,
    /// The timestamp of the previous put in the row.
    timestamp: Option<i64>,
}

impl<'a> Iterator for Mutations<'a> {
    type Item = MutationRef<'a>;

    #[inline]
    fn next(&mut self) -> Option<MutationRef<'a>> {
        if self.remaining == 0 {
            return None;
        }
        self.remaining -= 1;
        // `parse` validated the whole batch, so this cannot fail. If it does, the row ends here.
        read_mutation(&mut self.reader, self.dictionary, &mut self.timestamp).ok()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

/// An encoded batch whose checksum, grammar and limits have been validated.
#[derive(Clone, Debug)]
pub struct PackedBatch {
    bytes: Bytes,
    dictionary: Dictionary,
    /// Offset of the dictionary in `bytes`. The rows follow it, at `body`.
    dictionary_at: usize,
    rows: usize,
    body: usize,
    server_timestamps: bool,
    summary: Summary,
}

/// The families and columns that mutations refer to by index.
#[derive(Clone, Debug, Default)]
struct Dictionary {
    families: Vec<FamilyId>,
    columns: Vec<(FamilyId, Bytes)>,
    encoded: Bytes,
}

/// Properties of the whole batch, computed during parsing so that later stages need not iterate over it again.
#[derive(Clone, Copy, Debug)]
struct Summary {
    /// The batch has only puts, in strictly ascending (family, qualifier, timestamp) order within each row.
    ascending_puts: bool,
    /// The least explicit timestamp of any put; `i64::MAX` if there is none.
    timestamp_min: i64,
    /// Every value has 8 bytes.
    eight_byte_values: bool,
    /// The greatest timestamp of any put; [`SERVER_TIMESTAMP`] if there is none.
    timestamp_max: i64,
    /// See [`limits::BATCH_EXPANDED_BYTES_MAX`].
    expanded_bytes: usize,
}

impl PartialEq for PackedBatch {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}
impl Eq for PackedBatch {}

impl PackedBatch {
    /// Validates untrusted bytes: checksum, grammar and every limit. Errors are [`crate::ErrorKind::InvalidArgument`],
    /// with reasons such as `MESSAGE_MALFORMED`, `BATCH_TOO_LARGE`, `ROW_TOO_LARGE` and `TIMESTAMP_INVALID`.
    pub fn parse(bytes: Bytes) -> Result<PackedBatch> {
        if bytes.len() > limits::BATCH_BYTES_MAX {
            return Err(too_large(
                Reason::BatchTooLarge,
                "packed batch",
                bytes.len(),
                limits::BATCH_BYTES_MAX,
            ));
        }
        let body_end = bytes
            .len()
            .checked_sub(CRC_BYTES)
            .ok_or(malformed(Malformed("shorter than its checksum")))?;
        let (content, sum) = bytes.split_at(body_end);
        if crc32c::crc32c(content).to_le_bytes() != sum {
            return Err(Error::invalid(
                Reason::MessageMalformed,
                "the packed batch's checksum does not match its bytes",
            )
            .action("it was corrupted in transit or encoded incorrectly: rebuild it and resend"));
        }
        let mut r = Reader::new(content);
        let (rows, flags) = read_header(&mut r).map_err(malformed)?;
        let dictionary_at = r.position();
        let dictionary = read_dictionary(&mut r, &bytes).map_err(malformed)?;
        let body = r.position();
        let mut server_timestamps = false;
        let mut summary = Summary {
            ascending_puts: true,
            timestamp_min: i64::MAX,
            eight_byte_values: true,
            timestamp_max: SERVER_TIMESTAMP,
            expanded_bytes: 0,
        };
        let mut last_point = CheckedPoint::default();
        for _ in 0..rows {
            let from = r.position();
            let row = read_row(&mut r, &dictionary).map_err(malformed)?;
            server_timestamps |= check_row(&row, r.position() - from, &mut summary, &mut last_point)?;
        }
        if !r.is_empty() {
            return Err(malformed(Malformed("bytes after the last row")));
        }
        if server_timestamps != (flags & FLAG_SERVER_TIMESTAMPS != 0) {
            return Err(malformed(Malformed(
                "the server-timestamp flag does not match the rows",
            )));
        }
        Ok(PackedBatch {
            bytes,
            dictionary,
            dictionary_at,
            rows,
            body,
            server_timestamps,
            summary,
        })
    }

    /// The encoded bytes, checksum included.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Number of rows. Each row consumes one commit timestamp.
    pub fn rows_len(&self) -> usize {
        self.rows
    }

    /// The size of the mutations in storage, each with its row key and qualifier. It can be thousands of times the
    /// encoded size; see [`limits::BATCH_EXPANDED_BYTES_MAX`].
    pub fn expanded_bytes(&self) -> usize {
        self.summary.expanded_bytes
    }

    /// True if some put leaves its timestamp to the leader, or some delete the end of its range.
    pub fn has_server_timestamps(&self) -> bool {
        self.server_timestamps
    }

    /// True if the batch is known to have only puts, in strictly ascending (family, qualifier, timestamp) order within
    /// each row. The client's writer builds rows of distinct cells that way. False means unknown.
    pub fn is_ascending_puts(&self) -> bool {
        self.summary.ascending_puts
    }

    /// A lower bound on the explicit timestamps of the puts.
    pub fn timestamp_min(&self) -> i64 {
        self.summary.timestamp_min
    }

    /// An upper bound on the timestamps of the puts; [`SERVER_TIMESTAMP`] if no put has an explicit timestamp.
    pub fn timestamp_max(&self) -> i64 {
        self.summary.timestamp_max
    }

    /// True if every value is known to have 8 bytes, the size of a number. False means unknown.
    pub fn has_eight_byte_values(&self) -> bool {
        self.summary.eight_byte_values
    }

    /// The families in the batch's dictionary.
    pub fn families(&self) -> &[FamilyId] {
        &self.dictionary.families
    }

    /// The rows in order.
    pub fn rows(&self) -> Rows<'_> {
        let end = self.bytes.len() - CRC_BYTES;
        Rows {
            reader: Reader::new(&self.bytes[self.body..end]),
            dictionary: &self.dictionary,
            remaining: self.rows,
        }
    }

    /// A batch of the rows for which `keep(index)` is true, copied without re-encoding. `None` if no row is kept.
    pub fn subset(&self, mut keep: impl FnMut(usize) -> bool) -> Option<PackedBatch> {
        let kept = self.encoded_rows().enumerate().filter(|(index, _)| keep(*index));
        self.with_rows(kept.map(|(_, encoded)| encoded))
    }

    /// Computes [`PackedBatch::subset`] for each list of row indexes, in one pass over the batch.
    pub fn subsets<'a>(&self, lists: impl Iterator<Item = &'a [u32]>) -> Vec<Option<PackedBatch>> {
        let rows: Vec<&[u8]> = self.encoded_rows().collect();
        let subset = |list: &[u32]| self.with_rows(list.iter().filter_map(|at| rows.get(*at as usize).copied()));
        lists.map(subset).collect()
    }

    fn encoded_rows(&self) -> impl Iterator<Item = &[u8]> {
        let mut rows = self.rows();
        std::iter::from_fn(move || {
            let from = self.body + rows.reader.position();
            rows.next()?;
            Some(&self.bytes[from..self.body + rows.reader.position()])
        })
    }

    /// A batch of some of this one's encoded rows.
    fn with_rows<'a>(&self, rows: impl Iterator<Item = &'a [u8]>) -> Option<PackedBatch> {
        let (mut body, mut kept, mut server_timestamps) = (Vec::new(), 0, false);
        let mut summary = Summary {
            expanded_bytes: 0,
            ..self.summary
        };
        for encoded in rows {
            let row = read_row(&mut Reader::new(encoded), &self.dictionary).ok()?;
            body.extend_from_slice(encoded);
            server_timestamps |= self.server_timestamps && has_server_timestamp(&row);
            summary.expanded_bytes += row_expanded_bytes(&row);
            kept += 1;
        }
        let dictionary = &self.bytes[self.dictionary_at..self.body];
        (kept > 0).then(|| assemble(dictionary, kept, server_timestamps, summary, &body))
    }
}

/// Iterator over the rows of a batch.
#[derive(Clone, Debug)]
pub struct Rows<'a> {
    reader: Reader<'a>,
    dictionary: &'a Dictionary,
    remaining: usize,
}

impl<'a> Iterator for Rows<'a> {
    type Item = RowRef<'a>;

    fn next(&mut self) -> Option<RowRef<'a>> {
        if self.remaining == 0 {
            return None;
        }
        self.remaining -= 1;
        read_row(&mut self.reader, self.dictionary).ok()
    }
}

fn has_server_timestamp(row: &RowRef<'_>) -> bool {
    match row {
        RowRef::Mutation { mutations, .. } => mutations.clone().any(|mutation| match mutation {
            MutationRef::Put { timestamp, .. } => timestamp == SERVER_TIMESTAMP,
            MutationRef::Delete { timestamps, .. } => timestamps == TimestampRange::THROUGH_SERVER_TIME,
        }),
        RowRef::RangeDelete { .. } => false,
    }
}

/// Builds a batch from an encoded dictionary and encoded rows.
fn assemble(dictionary: &[u8], rows: usize, server_timestamps: bool, summary: Summary, body: &[u8]) -> PackedBatch {
    let mut head = MAGIC.to_vec();
    head.push(if server_timestamps { FLAG_SERVER_TIMESTAMPS } else { 0 });
    put_varint(&mut head, rows as u64);
    let dictionary_at = head.len();
    let mut out = BytesMut::with_capacity(head.len() + dictionary.len() + body.len() + CRC_BYTES);
    out.put_slice(&head);
    out.put_slice(dictionary);
    out.put_slice(body);
    let sum = crc32c::crc32c(&out);
    out.put_u32_le(sum);
    let bytes = out.freeze();
    let body = dictionary_at + dictionary.len();
    // This module encoded the dictionary, so it decodes. If it did not, the batch would yield no rows.
    let dictionary = read_dictionary(&mut Reader::new(&bytes[dictionary_at..body]), &bytes).unwrap_or_default();
    PackedBatch {
        bytes,
        dictionary,
        dictionary_at,
        rows,
        body,
        server_timestamps,
        summary,
    }
}

#[cfg(test)]
mod tests;
