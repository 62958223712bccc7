//! Series blocks in entry batches: selects and slices them for sending, and checks, decodes and builds them for an
//! import.

use super::block::{Merger, for_each_segment, is_block, segments_as_blocks, with_commit_ts};
use super::columns::ColumnSet;
use super::encoding::values::DecodeScratch;
use super::inline_value::{Arena, InlineValue};
use super::joined::for_each_value;
use super::point::{Point, Points, RawPoint};
use super::record_key::time_block;
use std::borrow::Cow;
use std::collections::BTreeMap;
use tidemark_base::codec::Malformed;
use tidemark_base::{CellRef, CommitTs, Hlc, TimestampRange};

/// The place of a cell in its time block: its point, then its qualifier. The order is the same on every replica.
pub(crate) type Position = (Point, Vec<u8>);

/// The cells that a read of entries must send.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Selection {
    pub(crate) times: TimestampRange,
    pub(crate) least_hlc: Hlc,
    pub(crate) greatest_hlc: Hlc,
}

impl Selection {
    pub(crate) fn contains(self, timestamp: i64, commit_ts: CommitTs) -> bool {
        self.times.contains(timestamp) && (self.least_hlc..=self.greatest_hlc).contains(&commit_ts.hlc)
    }

    fn excludes(self, block: Summary) -> bool {
        block.last < self.times.from || block.first > self.times.to || block.greatest_hlc < self.least_hlc
    }
}

/// What the point tables and directories of a stored value say about it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Summary {
    pub(crate) cells: usize,
    /// The least and the greatest timestamp.
    pub(crate) first: i64,
    pub(crate) last: i64,
    pub(crate) least_hlc: Hlc,
    pub(crate) greatest_hlc: Hlc,
    pub(crate) greatest_commit_ts: CommitTs,
    /// Each timestamp is greater than the one before.
    pub(crate) increases: bool,
}

/// One decoded column of a segment.
pub(crate) struct DecodedColumn<'a> {
    pub(crate) qualifier: &'a [u8],
    /// True for the first column of a segment. The others have the same points.
    pub(crate) has_new_points: bool,
    pub(crate) points: &'a [Point],
    pub(crate) cells: Cells<'a>,
}

/// The values of a column.
#[derive(Clone, Copy)]
pub(crate) enum Cells<'a> {
    /// Eight bytes for every point, read as big endian.
    Words(&'a [u64]),
    Any {
        /// The index in the points of each value.
        indexes: &'a [u32],
        values: &'a [InlineValue],
        arena: &'a Arena,
    },
}

impl DecodedColumn<'_> {
    /// Calls `each` with the point and the value of every cell.
    pub(crate) fn for_each(&self, mut each: impl FnMut(Point, &[u8])) {
        match self.cells {
            Cells::Words(words) => {
                (self.points.iter().zip(words)).for_each(|(point, word)| each(*point, &word.to_be_bytes()));
            }
            Cells::Any { indexes, values, arena } => {
                for (index, value) in indexes.iter().zip(values) {
                    value.with_bytes(arena, |value| each(self.points[*index as usize], value));
                }
            }
        }
    }
}

/// Decodes blocks one column at a time, reusing its buffers.
#[derive(Default)]
pub(crate) struct BlockReader {
    points: Vec<Point>,
    indexes: Vec<u32>,
    values: Vec<InlineValue>,
    arena: Arena,
    scratch: DecodeScratch,
}

impl BlockReader {
    /// Verifies the checksums and summarises a stored value without decoding its cells.
    pub(crate) fn summarize(&mut self, value: &[u8]) -> Result<Summary, Malformed> {
        self.summarize_with(value, |_| {})
    }

    /// Summarizes a block like [`BlockReader::summarize`], and calls `each` with the commit timestamp of every point.
    pub(crate) fn summarize_with(
        &mut self,
        value: &[u8],
        mut each: impl FnMut(CommitTs),
    ) -> Result<Summary, Malformed> {
        let mut summary = Summary {
            cells: 0,
            first: i64::MAX,
            last: i64::MIN,
            least_hlc: Hlc::MAX,
            greatest_hlc: Hlc::MIN,
            greatest_commit_ts: CommitTs::MIN,
            increases: true,
        };
        summary.cells = self.for_each_point(value, |Point { timestamp, commit_ts }| {
            each(commit_ts);
            summary.increases &= timestamp > summary.last;
            summary.first = summary.first.min(timestamp);
            summary.last = summary.last.max(timestamp);
            summary.least_hlc = summary.least_hlc.min(commit_ts.hlc);
            summary.greatest_hlc = summary.greatest_hlc.max(commit_ts.hlc);
            summary.greatest_commit_ts = summary.greatest_commit_ts.max(commit_ts);
        })?;
        Ok(summary)
    }

    /// Calls `each` with every point of a stored value, and returns the number of cells without decoding one.
    pub(crate) fn for_each_point(&mut self, value: &[u8], mut each: impl FnMut(Point)) -> Result<usize, Malformed> {
        let mut cells = 0;
        for_each_value(value, |value| {
            if !is_block(value) {
                let points = Points::parse(value)?;
                points.iter().map(RawPoint::point).for_each(&mut each);
                return (points.columns()).try_for_each(|column| column.map(|_| cells += points.len()));
            }
            for_each_segment(value, |segment| {
                self.points.clear();
                segment.points(&mut self.points, &mut self.scratch)?;
                self.points.iter().copied().for_each(&mut each);
                cells += segment.columns().iter().map(|column| column.cells()).sum::<usize>();
                Ok(())
            })
        })?;
        Ok(cells)
    }

    /// Calls `each` with the qualifier, point and value of every cell of a block.
    pub(crate) fn for_each_cell(
        &mut self,
        block: &[u8],
        mut each: impl FnMut(&[u8], Point, &[u8]),
    ) -> Result<(), Malformed> {
        self.for_each_column(block, |column| {
            column.for_each(|point, value| each(column.qualifier, point, value));
        })
    }

    /// Decodes every column of every segment. Fails unless the block is normalised, which aggregations rely on.
    pub(crate) fn for_each_column(
        &mut self,
        block: &[u8],
        mut each: impl FnMut(DecodedColumn<'_>),
    ) -> Result<(), Malformed> {
        let mut previous = None;
        for_each_segment(block, |segment| {
            self.points.clear();
            segment.points(&mut self.points, &mut self.scratch)?;
            let columns = segment.columns();
            let is_normalised = self.points.is_sorted()
                && previous <= self.points.first().copied()
                && columns.is_sorted_by(|a, b| a.qualifier() < b.qualifier())
                && !columns.is_empty()
                && columns.iter().all(|column| column.cells() > 0);
            if !is_normalised {
                return Err(Malformed("series block is not normalised"));
            }
            previous = self.points.last().copied();
            for (at, column) in columns.iter().enumerate() {
                let cells = if column.words(&mut self.scratch)? {
                    Cells::Words(&self.scratch.words)
                } else {
                    let (indexes, values, arena) = (&mut self.indexes, &mut self.values, &mut self.arena);
                    indexes.clear();
                    values.clear();
                    arena.clear();
                    column.decode(0, indexes, values, arena, &mut self.scratch)?;
                    Cells::Any { indexes, values, arena }
                };
                each(DecodedColumn {
                    qualifier: column.qualifier(),
                    has_new_points: at == 0,
                    points: &self.points,
                    cells,
                });
            }
            Ok(())
        })?;
        previous.map(|_| ()).ok_or(Malformed("series block is empty"))
    }
}

/// The first selected cells of a time block from some position on, as many as fit into an entry batch.
pub(crate) struct Slice {
    selection: Selection,
    from: Option<Position>,
    bytes_max: usize,
    /// What a cell counts for, beyond its value.
    cell_bytes: usize,
    /// The cells so far.
    pub(crate) block: Option<Vec<u8>>,
    /// The first cell that does not fit. It only moves back.
    pub(crate) until: Option<Position>,
}

/// About the most that a point adds to a block.
const POINT_BYTES: usize = 12;

impl Slice {
    pub(crate) fn new(selection: Selection, from: Option<Position>, bytes_max: usize, cell_bytes: usize) -> Slice {
        Slice {
            selection,
            from,
            bytes_max,
            cell_bytes,
            block: None,
            until: None,
        }
    }

    fn excludes(&self, block: Summary) -> bool {
        self.selection.excludes(block)
            || self.from.as_ref().is_some_and(|from| block.last < from.0.timestamp)
            || self.until.as_ref().is_some_and(|until| block.first > until.0.timestamp)
    }

    fn retain(&self, cells: &mut ColumnSet) {
        cells.retain(|qualifier, point, _, _| {
            let is_before = |bound: &Position| (point, qualifier) < (bound.0, &bound.1[..]);
            self.selection.contains(point.timestamp, point.commit_ts)
                && !self.from.as_ref().is_some_and(is_before)
                && self.until.as_ref().is_none_or(is_before)
        });
    }

    /// The first cell that exceeds the size limit. It is never the first of all, so every slice makes progress.
    fn first_excess(&self, cells: &ColumnSet) -> Option<Position> {
        let mut sizes: Vec<(Point, usize, usize)> = Vec::with_capacity(cells.len());
        for (at, column) in cells.columns().iter().enumerate() {
            let mut name_bytes = column.qualifier.len();
            for (point, value) in column.points.iter().zip(&column.values) {
                let bytes = self.cell_bytes + value.len() + std::mem::take(&mut name_bytes);
                sizes.push((cells.points()[*point as usize], at, bytes));
            }
        }
        sizes.sort();
        let first = sizes.first().map(|(point, column, _)| (*point, *column));
        let (mut total, mut previous) = (0, None);
        let (point, column, _) = sizes.into_iter().find(|(point, column, bytes)| {
            total += bytes + usize::from(previous.replace(*point) != Some(*point)) * POINT_BYTES;
            total > self.bytes_max && Some((*point, *column)) != first
        })?;
        Some((point, cells.columns()[column].qualifier.clone()))
    }
}

/// Turns stored series records into the blocks of an entry batch.
#[derive(Default)]
pub(crate) struct BlockCutter {
    pub(crate) reader: BlockReader,
    pub(crate) merger: Merger,
}

impl BlockCutter {
    pub(crate) fn summarize(&mut self, block: &[u8]) -> Result<Summary, Malformed> {
        self.reader.summarize(block)
    }

    fn pack<'a>(&mut self, value: &'a [u8]) -> Result<Cow<'a, [u8]>, Malformed> {
        if is_block(value) {
            Ok(value.into())
        } else {
            self.merger.merge([value]).map(Cow::from)
        }
    }

    /// A block with the cells of `block` within `times`, all with `commit_ts`; `None` if there are none. Values are
    /// decoded only if `times` cuts the block or a timestamp repeats. Fails if two cells have one coordinate.
    pub(crate) fn restamp(
        &mut self,
        block: &[u8],
        summary: Summary,
        times: TimestampRange,
        commit_ts: CommitTs,
    ) -> Result<Option<Vec<u8>>, Malformed> {
        if summary.increases && times.contains(summary.first) && times.contains(summary.last) {
            return with_commit_ts(block, commit_ts, &mut self.reader.scratch.numbers).map(Some);
        }
        let mut cells = ColumnSet::new();
        self.reader
            .for_each_cell(block, |qualifier, Point { timestamp, .. }, value| {
                if times.contains(timestamp) {
                    cells.push(qualifier, Point { timestamp, commit_ts }, value);
                }
            })?;
        cells.normalize();
        if cells.is_plain() {
            Ok((!cells.is_empty()).then(|| self.merger.encode(&cells)))
        } else {
            Err(Malformed("a block has two values at one coordinate"))
        }
    }

    /// A block with the selected cells of a record, if there are any. A stored block is decoded only if the selection
    /// cuts it.
    pub(crate) fn select(&mut self, value: &[u8], wanted: Selection) -> Result<Option<(Vec<u8>, Summary)>, Malformed> {
        let summary = self.summarize(value)?;
        if summary.cells == 0 || wanted.excludes(summary) {
            return Ok(None);
        }
        let is_in_range = wanted.times.contains(summary.first) && wanted.times.contains(summary.last);
        let is_whole = wanted.least_hlc <= summary.least_hlc && summary.greatest_hlc <= wanted.greatest_hlc;
        if is_in_range && is_whole && is_block(value) {
            return Ok(Some((value.to_vec(), summary)));
        }
        let mut cells = self.merger.union([value])?;
        cells.retain(|_, point, _, _| wanted.contains(point.timestamp, point.commit_ts));
        if cells.is_empty() {
            return Ok(None);
        }
        let block = self.merger.encode(&cells);
        let summary = self.summarize(&block)?;
        Ok(Some((block, summary)))
    }

    /// Merges a record into a slice, one segment at a time. The records of a time block may overlap in any way.
    pub(crate) fn add_to_slice(&mut self, slice: &mut Slice, value: &[u8]) -> Result<(), Malformed> {
        for segment in segments_as_blocks(&self.pack(value)?)? {
            if slice.excludes(self.summarize(&segment)?) {
                continue;
            }
            let mut cells = self
                .merger
                .union(slice.block.as_deref().into_iter().chain([&segment[..]]))?;
            slice.retain(&mut cells);
            if let Some(until) = slice.first_excess(&cells) {
                slice.until = Some(until);
                slice.retain(&mut cells);
            }
            slice.block = (!cells.is_empty()).then(|| self.merger.encode(&cells));
        }
        Ok(())
    }
}

/// Packs cells of one row and family, in any order, into one block per time block.
#[derive(Default)]
pub(crate) struct BlockPacker {
    blocks: BTreeMap<i64, ColumnSet>,
    merger: Merger,
}

impl BlockPacker {
    pub(crate) fn push(&mut self, cell: &CellRef<'_>, block_micros: i64) {
        let point = Point {
            timestamp: cell.timestamp,
            commit_ts: cell.commit_ts,
        };
        let cells = self.blocks.entry(time_block(cell.timestamp, block_micros));
        cells.or_default().push(cell.qualifier, point, cell.value);
    }

    /// Drains the cells, calling `each` with the start, the block and the cell count of each time block.
    pub(crate) fn emit(&mut self, mut each: impl FnMut(i64, &[u8], usize)) {
        for (start, mut cells) in std::mem::take(&mut self.blocks) {
            cells.normalize();
            each(start, &self.merger.encode(&cells), cells.len());
        }
    }
}
