//! Segment encoding: the cells of one row and family as columns over a table of timestamps and commit timestamps.
//!
//! ```text
//! segment := points varint | columns varint | table length varint | table | entry{columns} | data{columns}
//! table   := timestamps ints | ms form u8 | ms ints | counters ints | epochs runs | regions runs     of all points
//! runs    := n varint | (value varint | [repeat count varint, except for the last])*
//! entry   := qualifier slice | shape u8 | [cells varint, unless presence 0 or 3] | data length varint
//! shape   := presence (3 bits) | coding << 3
//! data    := [presence 1: point indexes as ints | 2: one bit per point | 3: summary] | values
//! ```
//! The HLC of a commit timestamp is split into milliseconds and a logical counter. Milliseconds are stored directly
//! (form 0) or relative to the point's timestamp (form 1), because live readings have the same jitter in both.
//!
//! A stored segment is normalised (see `columns`) and bounded (see `limits`). The directory entries are contiguous, so
//! one column can be located without reading the data of the others.

use super::columns::Column;
use super::encoding::values::{self, Coding, DecodeScratch};
use super::encoding::{fixed::ByteOrder, ints};
use super::inline_value::{Arena, InlineValue};
use super::limits::{CELLS_MAX, POINTS_MAX, QUALIFIER_BYTES_MAX};
use super::point::Point;
use super::summary::{self, StoredSummary};
use std::ops::Range;
use tidemark_base::aggregate::{Decoding, Number, Summary};
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::{CommitTs, Hlc, RegionId};

const PRESENT_ALL: u8 = 0;
const PRESENT_LIST: u8 = 1;
const PRESENT_BITS: u8 = 2;
/// Marks a column like [`PRESENT_ALL`], but a summary precedes the values.
const PRESENT_ALL_SUMMARIZED: u8 = 3;
const CODING_SHIFT: u32 = 3;

/// Reusable buffers for encoding.
#[derive(Default)]
pub(super) struct Scratch {
    numbers: Vec<i64>,
    entries: Vec<u8>,
    data: Vec<u8>,
    candidate: Vec<u8>,
    values: values::Scratch,
}

/// Appends a segment with the given points and the columns' cells at those points. Empty columns are omitted.
pub(super) fn encode<'a>(
    out: &mut Vec<u8>,
    points: &[Point],
    within: Range<u32>,
    columns: impl Iterator<Item = &'a Column>,
    arena: &Arena,
    scratch: &mut Scratch,
) {
    scratch.entries.clear();
    scratch.data.clear();
    let mut count = 0;
    for column in columns {
        let from = column.points.partition_point(|point| *point < within.start);
        let to = column.points.partition_point(|point| *point < within.end);
        if from < to {
            let points = &column.points[from..to];
            let values = &column.values[from..to];
            encode_column(&column.qualifier, points, values, within.clone(), arena, scratch);
            count += 1;
        }
    }
    put_varint(out, points.len() as u64);
    put_varint(out, count);
    let table = &mut scratch.candidate;
    table.clear();
    encode_table(table, points, &mut scratch.numbers);
    put_slice(out, table);
    out.extend_from_slice(&scratch.entries);
    out.extend_from_slice(&scratch.data);
}

fn encode_table(out: &mut Vec<u8>, points: &[Point], numbers: &mut Vec<i64>) {
    fn fill(numbers: &mut Vec<i64>, points: &[Point], number: impl Fn(&Point) -> i64) {
        numbers.clear();
        numbers.extend(points.iter().map(number));
    }
    fill(numbers, points, |point| point.timestamp);
    ints::encode(out, numbers);
    fill(numbers, points, distance_ms);
    let distance = ints::bits_estimate(numbers);
    fill(numbers, points, |point| point.commit_ts.ms() as i64);
    let from_timestamp = distance < ints::bits_estimate(numbers);
    out.push(u8::from(from_timestamp));
    if from_timestamp {
        fill(numbers, points, distance_ms);
    }
    ints::encode(out, numbers);
    fill(numbers, points, |point| i64::from(point.commit_ts.hlc.logical()));
    ints::encode(out, numbers);
    encode_runs(out, points.iter().map(|point| point.commit_ts.epoch));
    encode_runs(out, points.iter().map(|point| u32::from(point.commit_ts.region.0)));
}

/// Appends `segment` with `commit_ts` at every point. Its columns stay as they are.
pub(super) fn with_commit_ts(
    out: &mut Vec<u8>,
    segment: &[u8],
    commit_ts: CommitTs,
    numbers: &mut Vec<i64>,
) -> Result<(), Malformed> {
    let mut r = Reader::new(segment);
    let points = r.length(POINTS_MAX, "too many points")?;
    r.varint()?;
    out.extend_from_slice(&segment[..r.position()]);
    let old = r.slice(segment.len(), "point table too long")?;
    let mut timestamps = Reader::new(old);
    ints::decode(&mut timestamps, points, numbers)?;
    debug_assert!(numbers.is_sorted_by(|a, b| a < b), "the timestamps are not distinct");
    let mut table = Vec::with_capacity(timestamps.position() + 32);
    table.extend_from_slice(&old[..timestamps.position()]);
    table.push(0);
    ints::encode_constant(&mut table, commit_ts.ms() as i64, points);
    ints::encode_constant(&mut table, i64::from(commit_ts.hlc.logical()), points);
    for value in [commit_ts.epoch, u32::from(commit_ts.region.0)] {
        encode_runs(&mut table, std::iter::once(value));
    }
    put_slice(out, &table);
    out.extend_from_slice(&segment[r.position()..]);
    Ok(())
}

fn distance_ms(point: &Point) -> i64 {
    (point.commit_ts.ms() as i64).wrapping_sub(point.timestamp.div_euclid(1_000))
}

fn encode_runs(out: &mut Vec<u8>, values: impl Iterator<Item = u32> + Clone) {
    let mut runs: Vec<(u32, u64)> = Vec::new();
    for value in values {
        match runs.last_mut() {
            Some((last, times)) if *last == value => *times += 1,
            _ => runs.push((value, 1)),
        }
    }
    put_varint(out, runs.len() as u64);
    for (at, (value, times)) in runs.iter().enumerate() {
        put_varint(out, u64::from(*value));
        if at + 1 < runs.len() {
            put_varint(out, *times);
        }
    }
}

fn encode_column(
    qualifier: &[u8],
    points: &[u32],
    values: &[InlineValue],
    within: Range<u32>,
    arena: &Arena,
    scratch: &mut Scratch,
) {
    let Scratch {
        numbers,
        entries,
        data,
        candidate,
        values: value_scratch,
    } = scratch;
    let from = data.len();
    let mut presence = encode_presence(data, points, within, numbers, candidate);
    let coding = values::encode(data, values, arena, value_scratch);
    if presence == PRESENT_ALL && summary::encode(candidate, values, coding, &data[from..], numbers) {
        data.splice(from..from, candidate.iter().copied());
        presence = PRESENT_ALL_SUMMARIZED;
    }
    put_slice(entries, qualifier);
    entries.push(presence | coding.number() << CODING_SHIFT);
    if matches!(presence, PRESENT_LIST | PRESENT_BITS) {
        put_varint(entries, points.len() as u64);
    }
    put_varint(entries, (data.len() - from) as u64);
}

fn encode_presence(
    out: &mut Vec<u8>,
    points: &[u32],
    within: Range<u32>,
    numbers: &mut Vec<i64>,
    list: &mut Vec<u8>,
) -> u8 {
    let n = within.len();
    if points.len() == n {
        return PRESENT_ALL;
    }
    numbers.clear();
    numbers.extend(points.iter().map(|point| i64::from(point - within.start)));
    list.clear();
    ints::encode(list, numbers);
    if list.len() <= n.div_ceil(8) {
        out.extend_from_slice(list);
        return PRESENT_LIST;
    }
    let from = out.len();
    out.resize(from + n.div_ceil(8), 0);
    for point in numbers.iter() {
        out[from + *point as usize / 8] |= 1 << (point % 8);
    }
    PRESENT_BITS
}

/// A segment whose directory has been parsed and checked against the limits.
#[derive(Debug)]
pub struct Segment<'a> {
    points: usize,
    table: &'a [u8],
    columns: Vec<ColumnRef<'a>>,
}

/// One column of a segment, still encoded.
#[derive(Clone, Copy, Debug)]
pub struct ColumnRef<'a> {
    qualifier: &'a [u8],
    points: usize,
    cells: usize,
    presence: u8,
    coding: Coding,
    data: &'a [u8],
}

impl<'a> Segment<'a> {
    /// Parses the header and the column directory.
    pub(super) fn parse(bytes: &'a [u8]) -> Result<Segment<'a>, Malformed> {
        let mut r = Reader::new(bytes);
        let points = r.length(POINTS_MAX, "too many points")?;
        let count = r.length(CELLS_MAX.min(r.remaining()), "too many columns")?;
        let table = r.slice(bytes.len(), "point table too long")?;
        let mut columns = Vec::with_capacity(count);
        let mut total_cells = 0;
        for _ in 0..count {
            let column = read_entry(&mut r, points)?;
            total_cells += column.cells;
            if total_cells > CELLS_MAX {
                return Err(Malformed("too many cells"));
            }
            columns.push(column);
        }
        for column in &mut columns {
            column.data = r.take(column.data.len())?;
        }
        if !r.is_empty() {
            return Err(Malformed("trailing bytes after segment"));
        }
        Ok(Segment { points, table, columns })
    }

    /// Number of points.
    pub fn points_len(&self) -> usize {
        self.points
    }

    /// The columns, sorted by qualifier.
    pub fn columns(&self) -> &[ColumnRef<'a>] {
        &self.columns
    }

    /// Decodes the points' timestamps into `out`, ascending.
    pub fn timestamps(&self, out: &mut Vec<i64>) -> Result<(), Malformed> {
        ints::decode(&mut Reader::new(self.table), self.points, out)
    }

    /// Decodes the points and appends them to `out`.
    pub fn points(&self, out: &mut Vec<Point>, scratch: &mut DecodeScratch) -> Result<(), Malformed> {
        let mut r = Reader::new(self.table);
        let first = out.len();
        ints::decode(&mut r, self.points, &mut scratch.numbers)?;
        out.extend(scratch.numbers.iter().map(|timestamp| Point {
            timestamp: *timestamp,
            commit_ts: CommitTs::MIN,
        }));
        let points = &mut out[first..];
        let from_timestamp = match r.u8()? {
            0 => false,
            1 => true,
            _ => return Err(Malformed("unknown milliseconds form")),
        };
        ints::decode(&mut r, self.points, &mut scratch.numbers)?;
        for (point, ms) in points.iter_mut().zip(&scratch.numbers) {
            let base = if from_timestamp {
                point.timestamp.div_euclid(1_000)
            } else {
                0
            };
            point.commit_ts.hlc = Hlc((ms.wrapping_add(base) as u64) << 16);
        }
        ints::decode(&mut r, self.points, &mut scratch.numbers)?;
        for (point, count) in points.iter_mut().zip(&scratch.numbers) {
            point.commit_ts.hlc.0 |=
                u64::from(u16::try_from(*count).map_err(|_| Malformed("HLC counter out of range"))?);
        }
        decode_runs(&mut r, points, |point, epoch| {
            point.commit_ts.epoch = epoch;
            Ok(())
        })?;
        decode_runs(&mut r, points, |point, region| {
            point.commit_ts.region = RegionId(u16::try_from(region).map_err(|_| Malformed("region ID out of range"))?);
            Ok(())
        })
    }
}

fn decode_runs(
    r: &mut Reader<'_>,
    points: &mut [Point],
    set: impl Fn(&mut Point, u32) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    let runs = r.length(points.len(), "more runs than points")?;
    let mut at = 0;
    for run in 0..runs {
        let value = u32::try_from(r.varint()?).map_err(|_| Malformed("run value out of range"))?;
        let left = points.len() - at;
        let times = if run + 1 < runs {
            r.length(left, "run too long")?
        } else {
            left
        };
        for point in &mut points[at..at + times] {
            set(point, value)?;
        }
        at += times;
    }
    if at == points.len() {
        Ok(())
    } else {
        Err(Malformed("runs do not cover all points"))
    }
}

fn end_of_column(r: &Reader<'_>) -> Result<(), Malformed> {
    (r.is_empty().then_some(())).ok_or(Malformed("trailing bytes after column"))
}

/// Reads a directory entry. The column's `data` has the right length, but is not yet at the right offset.
#[inline]
fn read_entry<'a>(r: &mut Reader<'a>, points: usize) -> Result<ColumnRef<'a>, Malformed> {
    let qualifier = r.slice(QUALIFIER_BYTES_MAX, "qualifier too long")?;
    let shape = r.u8()?;
    let presence = shape & 7;
    let cells = match presence {
        PRESENT_ALL | PRESENT_ALL_SUMMARIZED => points,
        PRESENT_LIST | PRESENT_BITS => r.length(points, "more cells than points")?,
        _ => return Err(Malformed("unknown presence encoding")),
    };
    let length = r.length(usize::MAX, "column length out of range")?;
    let mut ahead = *r;
    Ok(ColumnRef {
        qualifier,
        points,
        cells,
        presence,
        coding: Coding::from_number(shape >> CODING_SHIFT)?,
        data: ahead.take(length)?,
    })
}

impl<'a> ColumnRef<'a> {
    /// The column's qualifier.
    pub fn qualifier(&self) -> &'a [u8] {
        self.qualifier
    }

    /// Number of cells.
    pub fn cells(&self) -> usize {
        self.cells
    }

    /// True if the column has a cell at every point.
    pub fn is_full(&self) -> bool {
        matches!(self.presence, PRESENT_ALL | PRESENT_ALL_SUMMARIZED)
    }

    /// The statistics of the column, if they are stored and apply to `decoding`. `timestamps` are the segment's.
    pub fn summary(&self, decoding: Decoding, timestamps: &[i64]) -> Result<Option<Summary>, Malformed> {
        if self.presence != PRESENT_ALL_SUMMARIZED {
            return Ok(None);
        }
        Ok(StoredSummary::read(&mut Reader::new(self.data))?.decode(self.coding, decoding, timestamps))
    }

    /// Decodes each cell's point index into `out`, ascending.
    pub fn positions(&self, out: &mut Vec<u32>, scratch: &mut DecodeScratch) -> Result<(), Malformed> {
        out.clear();
        self.presence(&mut Reader::new(self.data), 0, out, scratch)
    }

    /// Appends each cell's point index plus `base`.
    fn presence(
        &self,
        r: &mut Reader<'a>,
        base: u32,
        out: &mut Vec<u32>,
        scratch: &mut DecodeScratch,
    ) -> Result<(), Malformed> {
        match self.presence {
            PRESENT_ALL | PRESENT_ALL_SUMMARIZED => {
                self.skip_presence(r, scratch)?;
                out.extend((0..self.points as u32).map(|point| base + point));
            }
            PRESENT_LIST => {
                ints::decode(r, self.cells, &mut scratch.numbers)?;
                let ascending = scratch.numbers.is_sorted_by(|a, b| a < b);
                let first = scratch.numbers.first().is_none_or(|first| *first >= 0);
                let last = scratch.numbers.last().is_none_or(|last| *last < self.points as i64);
                if !(ascending && first && last) {
                    return Err(Malformed("invalid point indexes in column"));
                }
                out.extend(scratch.numbers.iter().map(|point| base + *point as u32));
            }
            _ => {
                let bits = r.take(self.points.div_ceil(8))?;
                let before = out.len();
                out.extend(
                    (0..self.points as u32)
                        .filter(|t| bits[*t as usize / 8] >> (t % 8) & 1 == 1)
                        .map(|t| base + t),
                );
                if out.len() - before != self.cells {
                    return Err(Malformed("presence bitmap does not match the cell count"));
                }
            }
        }
        Ok(())
    }

    /// Skips the presence list, bitmap or summary.
    fn skip_presence(&self, r: &mut Reader<'a>, scratch: &mut DecodeScratch) -> Result<(), Malformed> {
        match self.presence {
            PRESENT_ALL => Ok(()),
            PRESENT_ALL_SUMMARIZED => StoredSummary::read(r).map(drop),
            PRESENT_LIST => ints::decode(r, self.cells, &mut scratch.numbers),
            _ => r.take(self.points.div_ceil(8)).map(|_| ()),
        }
    }

    /// Appends each cell's point index plus `base`, and its value.
    pub(super) fn decode(
        &self,
        base: u32,
        points: &mut Vec<u32>,
        values: &mut Vec<InlineValue>,
        arena: &mut Arena,
        scratch: &mut DecodeScratch,
    ) -> Result<(), Malformed> {
        let mut r = Reader::new(self.data);
        self.presence(&mut r, base, points, scratch)?;
        values::decode(&mut r, self.coding, self.cells, arena, values, scratch)?;
        end_of_column(&r)
    }

    /// Decodes the values into `scratch.words`. Returns false instead unless every point has one, coded as eight bytes.
    pub(super) fn words(&self, scratch: &mut DecodeScratch) -> Result<bool, Malformed> {
        if !matches!(self.presence, PRESENT_ALL | PRESENT_ALL_SUMMARIZED) || !self.coding.has_words() {
            return Ok(false);
        }
        let mut r = Reader::new(self.data);
        self.skip_presence(&mut r, scratch)?;
        values::decode_words(&mut r, self.coding, self.cells, scratch)?;
        end_of_column(&r).map(|()| true)
    }

    /// Decodes all values into `out` as 8-byte floats in byte order `order`. Returns false, leaving `out` unspecified,
    /// if the column may hold other values. The caller must then decode the cells.
    pub fn floats(&self, order: ByteOrder, out: &mut Vec<f64>, scratch: &mut DecodeScratch) -> Result<bool, Malformed> {
        let mut r = Reader::new(self.data);
        self.skip_presence(&mut r, scratch)?;
        values::decode_floats(&mut r, self.coding, self.cells, order, scratch, out)
    }

    /// Decodes numbers stored as text, as [`ColumnRef::floats`] does floats. Non-numeric text becomes `None`.
    pub fn texts(&self, out: &mut Vec<Option<Number>>, scratch: &mut DecodeScratch) -> Result<bool, Malformed> {
        let mut r = Reader::new(self.data);
        self.skip_presence(&mut r, scratch)?;
        values::decode_texts(&mut r, self.coding, self.cells, scratch, out)
    }

    /// Decodes 8-byte integers, as [`ColumnRef::floats`] does floats.
    pub fn integers(
        &self,
        order: ByteOrder,
        out: &mut Vec<i64>,
        scratch: &mut DecodeScratch,
    ) -> Result<bool, Malformed> {
        let mut r = Reader::new(self.data);
        self.skip_presence(&mut r, scratch)?;
        values::decode_integers(&mut r, self.coding, self.cells, order, scratch, out)
    }
}
