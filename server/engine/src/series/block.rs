//! Series blocks: the packed entries of one row, family and time block, as a checksummed list of bounded segments.
//!
//! ```text
//! block := 0x02 | (length varint | segment)+ | crc32c u32 over all bytes before it
//! ```
//! Points fill segments in order. A segment is closed before the point that would exceed a limit, and a point with more
//! cells than one segment holds is spread over several. The bytes are therefore a function of the entries.

use super::columns::ColumnSet;
use super::encoding::values::DecodeScratch;
use super::joined::{for_each_value, is_points};
use super::limits::{CELLS_MAX, POINTS_MAX, SEGMENT_VALUES_BYTES};
use super::point::{Points, RawPoint};
use super::regular::RegularPoints;
use super::segment::{self, Scratch, Segment};
use std::ops::Range;
use tidemark_base::CommitTs;
use tidemark_base::codec::{Malformed, Reader, put_slice};

/// First byte of a block.
pub(super) const BLOCK: u8 = 2;

/// An upper bound on a segment's length prefix plus the checksum.
const FRAMING_BYTES_MAX: usize = 16;

/// Appends the checksum of `out[from..]`.
pub(super) fn append_checksum(out: &mut Vec<u8>, from: usize) {
    let sum = crc32c::crc32c(&out[from..]);
    out.extend_from_slice(&sum.to_le_bytes());
}

/// Verifies a block's checksum, and returns a reader of its segments.
fn open(block: &[u8]) -> Result<Reader<'_>, Malformed> {
    match block.split_last_chunk() {
        Some((content, sum)) if crc32c::crc32c(content).to_le_bytes() != *sum => {
            Err(Malformed("series block checksum mismatch"))
        }
        Some(([BLOCK, segments @ ..], _)) => Ok(Reader::new(segments)),
        _ => Err(Malformed("not a block of format 1")),
    }
}

/// Verifies a block's checksum.
pub(super) fn verify(block: &[u8]) -> Result<(), Malformed> {
    open(block).map(drop)
}

/// Calls `each` with every segment of a block, without verifying its checksum.
pub(super) fn for_each_segment_bytes<'a>(
    block: &'a [u8],
    mut each: impl FnMut(&'a [u8]) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    let Some(([BLOCK, segments @ ..], _)) = block.split_last_chunk::<4>() else {
        return Err(Malformed("not a block of format 1"));
    };
    let mut r = Reader::new(segments);
    while !r.is_empty() {
        each(r.slice(block.len(), "segment too long")?)?;
    }
    Ok(())
}

/// Encodes blocks. Reuse it to avoid reallocating its buffers.
#[derive(Default)]
pub struct Encoder {
    scratch: Scratch,
    segment: Vec<u8>,
}

impl Encoder {
    /// Creates an encoder.
    pub fn new() -> Encoder {
        Encoder::default()
    }

    /// Encodes a normalised set as a block.
    pub fn encode(&mut self, column_set: &ColumnSet) -> Vec<u8> {
        debug_assert!(column_set.is_normalized(), "the set is not normalised");
        let mut out = vec![BLOCK];
        for part in parts(column_set) {
            self.segment.clear();
            let points = &column_set.points()[part.points.start as usize..part.points.end as usize];
            let columns = column_set.columns()[part.columns].iter();
            segment::encode(
                &mut self.segment,
                points,
                part.points,
                columns,
                column_set.arena(),
                &mut self.scratch,
            );
            out.reserve(self.segment.len() + FRAMING_BYTES_MAX);
            put_slice(&mut out, &self.segment);
        }
        append_checksum(&mut out, 0);
        out
    }
}

/// The points and columns of one segment.
struct Part {
    points: Range<u32>,
    columns: Range<usize>,
}

fn parts(column_set: &ColumnSet) -> Vec<Part> {
    let n = column_set.points().len() as u32;
    let all = 0..column_set.columns().len();
    let values = column_set.columns().iter().flat_map(|column| &column.values);
    if (1..=POINTS_MAX).contains(&(n as usize))
        && column_set.len() <= CELLS_MAX
        && values.map(|value| value.len()).sum::<usize>() < SEGMENT_VALUES_BYTES
    {
        return vec![Part {
            points: 0..n,
            columns: all,
        }];
    }
    let (cells, bytes) = point_sizes(column_set);
    let mut parts = Vec::new();
    let (mut from, mut cells_sum, mut bytes_sum) = (0u32, 0usize, 0usize);
    for point in 0..n {
        let (c, b) = (cells[point as usize] as usize, bytes[point as usize]);
        let full =
            (point - from) as usize == POINTS_MAX || cells_sum + c > CELLS_MAX || bytes_sum >= SEGMENT_VALUES_BYTES;
        if full && point > from {
            parts.push(Part {
                points: from..point,
                columns: all.clone(),
            });
            (from, cells_sum, bytes_sum) = (point, 0, 0);
        }
        (cells_sum, bytes_sum) = (cells_sum + c, bytes_sum + b);
        if c > CELLS_MAX {
            // This point is the only one since `from`.
            parts.extend(all.clone().step_by(CELLS_MAX).map(|start| Part {
                points: point..point + 1,
                columns: start..all.end.min(start + CELLS_MAX),
            }));
            (from, cells_sum, bytes_sum) = (point + 1, 0, 0);
        }
    }
    if from < n {
        parts.push(Part {
            points: from..n,
            columns: all,
        });
    }
    parts
}

/// Returns the cell count and the value bytes of each point.
fn point_sizes(column_set: &ColumnSet) -> (Vec<u32>, Vec<usize>) {
    let mut cells = vec![0; column_set.points().len()];
    let mut bytes = vec![0; column_set.points().len()];
    for column in column_set.columns() {
        for (point, value) in column.points.iter().zip(&column.values) {
            cells[*point as usize] += 1;
            bytes[*point as usize] += value.len();
        }
    }
    (cells, bytes)
}

/// True if a stored value is a single block, as opposed to a point or concatenated values.
pub(crate) fn is_block(value: &[u8]) -> bool {
    value.first() == Some(&BLOCK)
}

/// Verifies a block's checksum, then calls `each` for every segment.
pub fn for_each_segment<'a>(
    block: &'a [u8],
    mut each: impl FnMut(Segment<'a>) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    let mut r = open(block)?;
    while !r.is_empty() {
        each(Segment::parse(r.slice(block.len(), "segment too long")?)?)?;
    }
    Ok(())
}

/// The number of points in a stored value. It decodes none.
pub(crate) fn count_points(value: &[u8]) -> Result<u64, Malformed> {
    let mut count = 0;
    for_each_value(value, |value| {
        if is_points(value) {
            count += Points::parse(value)?.len();
            return Ok(());
        }
        for_each_segment(value, |segment| {
            count += segment.points_len();
            Ok(())
        })
    })?;
    Ok(count as u64)
}

/// Splits a block into one block per segment, oldest first.
pub(crate) fn segments_as_blocks(block: &[u8]) -> Result<Vec<Vec<u8>>, Malformed> {
    let mut r = open(block)?;
    let mut blocks = Vec::new();
    while !r.is_empty() {
        let mut part = vec![BLOCK];
        put_slice(&mut part, r.slice(block.len(), "segment too long")?);
        append_checksum(&mut part, 0);
        blocks.push(part);
    }
    Ok(blocks)
}

/// The block with `commit_ts` at every point, without decoding a value.
pub(super) fn with_commit_ts(block: &[u8], commit_ts: CommitTs, numbers: &mut Vec<i64>) -> Result<Vec<u8>, Malformed> {
    let (mut r, mut out, mut stamped) = (open(block)?, Vec::with_capacity(block.len() + 32), Vec::new());
    out.push(BLOCK);
    while !r.is_empty() {
        stamped.clear();
        segment::with_commit_ts(
            &mut stamped,
            r.slice(block.len(), "segment too long")?,
            commit_ts,
            numbers,
        )?;
        put_slice(&mut out, &stamped);
    }
    append_checksum(&mut out, 0);
    Ok(out)
}

/// Fills an empty set with the union of stored values, and normalises it.
pub(super) fn unite<'a>(
    column_set: &mut ColumnSet,
    values: impl IntoIterator<Item = &'a [u8]>,
    scratch: &mut DecodeScratch,
) -> Result<(), Malformed> {
    let mut flat = Vec::with_capacity(16);
    for value in values {
        for_each_value(value, |value| {
            flat.push(value);
            Ok(())
        })?;
    }
    if flat.iter().all(|value| is_points(value)) {
        let mut points = Vec::with_capacity(64);
        for value in &flat {
            points.extend(Points::parse(value)?.iter());
        }
        if fill_regular(column_set, &mut points)? {
            return Ok(());
        }
    }
    for value in flat {
        column_set.add(value, scratch)?;
    }
    column_set.normalize();
    Ok(())
}

/// Fills an empty set with raw points and returns true, if they have one shape and distinct timestamps.
pub(super) fn fill_regular(column_set: &mut ColumnSet, points: &mut [RawPoint<'_>]) -> Result<bool, Malformed> {
    points.sort_by_key(|raw| raw.timestamp());
    let regular = RegularPoints::new(points)?;
    let regular = regular.filter(|_| points.is_sorted_by(|a, b| a.timestamp() < b.timestamp()));
    Ok(regular.map(|regular| column_set.fill(&regular)).is_some())
}

/// Merges points and blocks of one row, family and time block into a block with the union of their entries. Merging is
/// associative, commutative and idempotent, byte for byte.
pub struct Merger {
    encoder: Encoder,
    scratch: DecodeScratch,
    /// Reused between merges.
    column_set: ColumnSet,
}

impl Default for Merger {
    fn default() -> Merger {
        Merger::new()
    }
}

impl Merger {
    /// Creates a merger. Reuse it to avoid reallocating its buffers.
    pub fn new() -> Merger {
        Merger {
            encoder: Encoder::new(),
            scratch: DecodeScratch::default(),
            column_set: ColumnSet::new(),
        }
    }

    /// Merges stored values into one block. Fails if any of them is corrupt.
    pub fn merge<'a>(&mut self, values: impl IntoIterator<Item = &'a [u8]>) -> Result<Vec<u8>, Malformed> {
        self.column_set.clear();
        unite(&mut self.column_set, values, &mut self.scratch)?;
        Ok(self.encoder.encode(&self.column_set))
    }

    /// Decodes the union of stored values into a normalised set.
    pub fn union<'a>(&mut self, values: impl IntoIterator<Item = &'a [u8]>) -> Result<ColumnSet, Malformed> {
        let mut column_set = ColumnSet::new();
        unite(&mut column_set, values, &mut self.scratch)?;
        Ok(column_set)
    }

    /// Encodes a normalised set as a block.
    pub fn encode(&mut self, column_set: &ColumnSet) -> Vec<u8> {
        self.encoder.encode(column_set)
    }
}
