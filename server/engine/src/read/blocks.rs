//! Reads the visible cells of rows as blocks, which stay encoded unless some of their cells are invisible.
//!
//! ```text
//! no timestamp of a time block repeats, and all are wanted     its blocks as they are stored, and its raw points
//! otherwise                                                    one block with the winner at each coordinate
//! too large for that, or affected by other entries (`walk`)    single cells
//! ```

use crate::api::cursor::CellCursor;
use crate::api::error::EngineError;
use crate::read::iterator::EntryIterator;
use crate::read::plan::Plan;
use crate::read::scanner::conflict_message;
use crate::read::walk::{Inside, Needs, Next, Source, TimeBlock, Visitor, Walk};
use crate::series::aggregate::BlockError;
use crate::series::cursor::RowFamilyCursor;
use crate::series::joined::for_each_value;
use crate::series::limits::CELLS_MAX;
use crate::series::row_family::TimeWindow;
use crate::series::transfer::{BlockCutter, DecodedColumn, Summary};
use crate::series::{is_block, segments_as_blocks};
use bytes::Bytes;
use std::borrow::Cow;
use tidemark_base::codec::Malformed;
use tidemark_base::{CellRef, CommitTs, FamilyId, Hlc, ReadSpec, RowRange, TimestampRange};

/// The most that is merged in memory, and that a sink receives after it has asked to stop.
const MERGED_BYTES_MAX: usize = 4 << 20;
pub(crate) const MERGED_CELLS_MAX: usize = 2 * CELLS_MAX;

/// What [`crate::RowReader::read_blocks`] reads.
#[derive(Clone, Debug)]
pub struct BlockRead {
    /// The rows.
    pub rows: RowRange,
    /// [`BlockPosition::inside`], to continue the first of them.
    pub inside: Option<Bytes>,
    /// The timestamps of the cells. The time blocks outside them are not read.
    pub timestamps: TimestampRange,
    /// Entries that were committed after this are ignored.
    pub cut: CommitTs,
    /// Entries with a greater hlc than this are ignored (R26).
    pub as_of: Option<Hlc>,
    /// The time at which TTLs are evaluated.
    pub now_micros: i64,
}

/// Where a read of blocks has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockPosition {
    /// The first row that may have more cells.
    pub row: Bytes,
    /// Opaque. `None` if nothing of the row has been read.
    pub inside: Option<Bytes>,
}

/// Visible cells of one row and family.
pub struct VisibleBlock<'a> {
    /// The row key.
    pub row: &'a [u8],
    /// The family.
    pub family: FamilyId,
    summary: Summary,
    data: &'a [u8],
    cutter: &'a mut BlockCutter,
}

impl VisibleBlock<'_> {
    /// The least and the greatest timestamp.
    pub fn timestamps(&self) -> TimestampRange {
        let Summary {
            first: from, last: to, ..
        } = self.summary;
        TimestampRange { from, to }
    }

    /// The greatest HLC of the commit timestamps.
    pub fn greatest_hlc(&self) -> Hlc {
        self.summary.greatest_hlc
    }

    /// The number of cells at or after a timestamp. Decodes the block only if that cuts it.
    pub fn cells_from(&mut self, timestamp: i64) -> Result<u64, Malformed> {
        if timestamp <= self.summary.first || timestamp > self.summary.last {
            return Ok(u64::from(timestamp <= self.summary.first) * self.summary.cells as u64);
        }
        let mut cells = 0;
        (self.cutter.reader).for_each_cell(self.data, |_, point, _| {
            cells += u64::from(point.timestamp >= timestamp)
        })?;
        Ok(cells)
    }

    /// The block without commit timestamps, for [`crate::EntryBatch::from_backup`].
    pub fn without_commit_ts(&mut self) -> Result<Vec<u8>, Malformed> {
        let stamped = (self.cutter).restamp(self.data, self.summary, TimestampRange::ALL, CommitTs::MIN)?;
        stamped.ok_or(Malformed("series block is empty"))
    }

    pub(crate) fn for_each_column(&mut self, each: impl FnMut(DecodedColumn<'_>)) -> Result<(), Malformed> {
        self.cutter.reader.for_each_column(self.data, each)
    }
}

/// Receives each visible cell once, in a block or alone. Rows are in order, but the cells of a row are not.
pub trait BlockSink {
    /// Starts a row, which may turn out to be empty. `None` ends the read before it. Otherwise the read may leave out
    /// cells whose commit timestamps have an HLC below the result.
    fn row(&mut self, row: &[u8]) -> Option<Hlc>;
    /// Returns false to end the read soon: up to 4 MiB of the same time block can follow.
    fn block(&mut self, block: &mut VisibleBlock<'_>) -> Result<bool, Malformed>;
    /// Returns false to end the read.
    fn cell(&mut self, cell: &CellRef<'_>) -> bool;
}

/// A read of one snapshot.
pub trait BlockCursor: Send {
    /// A timestamp from which the read leaves out no cell, for a sink that answers with this HLC or less.
    fn complete_from(&mut self, least_hlc: Hlc) -> Result<i64, EngineError>;
    /// Reads until the sink ends it. Returns `None` at the end of the rows.
    fn read(self: Box<Self>, sink: &mut dyn BlockSink) -> Result<Option<BlockPosition>, EngineError>;
}

impl BlockRead {
    /// Opens the read on a snapshot that has its cut and its time.
    pub(crate) fn open<'a, C: EntryIterator + 'a, G: RowFamilyCursor + 'a>(
        &self,
        source: Source<'a, C, G>,
    ) -> Result<Box<dyn BlockCursor + 'a>, EngineError> {
        let inside = self.inside.as_ref().map(Inside::decode).transpose();
        let inside = inside.map_err(|e| EngineError::Invalid(format!("invalid position in a row: {e}")))?;
        let mut spec = ReadSpec {
            ranges: vec![self.rows.clone()],
            ..ReadSpec::default()
        };
        spec.filter.as_of = self.as_of;
        spec.filter.timestamps = self.timestamps;
        let plan = Plan::new(&spec.filter, source.schema.as_deref())?;
        Ok(Box::new(Walk::new(source, Cow::Owned(spec), plan, inside)?))
    }
}

impl<C: EntryIterator, G: RowFamilyCursor> BlockCursor for Walk<'_, C, G> {
    fn complete_from(&mut self, least_hlc: Hlc) -> Result<i64, EngineError> {
        self.source.row_families.unskipped_from(least_hlc)
    }

    fn read(mut self: Box<Self>, sink: &mut dyn BlockSink) -> Result<Option<BlockPosition>, EngineError> {
        let mut visitor = Blocks {
            sink,
            cut: self.source.cut,
            cutter: BlockCutter::default(),
            timestamps: Vec::new(),
        };
        Ok(self.run(&mut visitor)?.map(|(row, inside)| BlockPosition {
            row,
            inside: inside.map(|inside| inside.encode()),
        }))
    }
}

/// A block, or raw points with one header.
type Piece<'a> = (Cow<'a, [u8]>, Summary);

struct Blocks<'a> {
    sink: &'a mut dyn BlockSink,
    cut: CommitTs,
    cutter: BlockCutter,
    timestamps: Vec<i64>,
}

impl Visitor for Blocks<'_> {
    fn row(&mut self, row: &[u8]) -> Result<Option<Needs>, EngineError> {
        let timestamps = TimestampRange::ALL;
        Ok(self.sink.row(row).map(|least_hlc| Needs { timestamps, least_hlc }))
    }

    fn time_block(&mut self, block: &TimeBlock<'_>) -> Result<Next, BlockError> {
        let mut pieces = self.pieces(block)?;
        if is_small(&pieces) {
            let wants_more = self.emit(block, &pieces)?;
            let stop = block.timestamps.from.checked_sub(1).filter(|_| !wants_more);
            return Ok(stop.map_or(Next::Continue, Next::StopAbove));
        }
        // The segments of a large time block follow each other in time, and only overlapping ones are merged.
        pieces.sort_by_key(|(_, summary)| std::cmp::Reverse(summary.last));
        let mut first = i64::MAX;
        let overlapping = Vec::from_iter(pieces.chunk_by_mut(|a, b| {
            first = first.min(a.1.first);
            b.1.last >= first
        }));
        if !overlapping.iter().all(|pieces| is_small(pieces)) {
            return Ok(Next::Scan);
        }
        for pieces in overlapping {
            let first = pieces.iter().map(|(_, summary)| summary.first).min();
            if !self.emit(block, pieces)?
                && let Some(through) = first.and_then(|first| first.checked_sub(1))
            {
                return Ok(Next::StopAbove(through));
            }
        }
        Ok(Next::Continue)
    }

    fn cells(&mut self, cursor: &mut dyn CellCursor, _window: Option<TimeWindow>) -> Result<bool, EngineError> {
        while cursor.advance()? {
            if !self.sink.cell(&cursor.cell()) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn is_small(pieces: &[Piece<'_>]) -> bool {
    pieces.iter().map(|(bytes, _)| bytes.len()).sum::<usize>() <= MERGED_BYTES_MAX
        && pieces.iter().map(|(_, summary)| summary.cells).sum::<usize>() <= MERGED_CELLS_MAX
}

impl Blocks<'_> {
    /// The pieces of a time block that have wanted timestamps. A large block is split into its segments.
    fn pieces<'a>(&mut self, block: &TimeBlock<'a>) -> Result<Vec<Piece<'a>>, Malformed> {
        let mut pieces = Vec::new();
        for part in block.parts.iter() {
            for_each_value(part, |value| {
                let summary = self.cutter.summarize(value)?;
                if summary.cells <= CELLS_MAX || !is_block(value) {
                    pieces.push((Cow::Borrowed(value), summary));
                    return Ok(());
                }
                for segment in segments_as_blocks(value)? {
                    let summary = self.cutter.summarize(&segment)?;
                    pieces.push((Cow::Owned(segment), summary));
                }
                Ok(())
            })?;
        }
        let times = block.timestamps;
        pieces.retain(|(_, summary)| summary.cells > 0 && summary.last >= times.from && summary.first <= times.to);
        Ok(pieces)
    }

    /// Gives the visible cells of some pieces to the sink. Returns false if it wants no more.
    fn emit(&mut self, block: &TimeBlock<'_>, pieces: &[Piece<'_>]) -> Result<bool, BlockError> {
        let is_wanted = |(_, summary): &Piece<'_>| {
            let is_inside = block.timestamps.contains(summary.first) && block.timestamps.contains(summary.last);
            is_inside && summary.greatest_commit_ts <= self.cut && summary.greatest_hlc <= block.plan.as_of
        };
        let is_visible = pieces.iter().all(is_wanted) && self.are_distinct(pieces)?;
        let is_kept = |(bytes, _): &&Piece<'_>| is_visible && is_block(bytes);
        let mut wants_more = true;
        for (bytes, summary) in pieces.iter().filter(is_kept) {
            wants_more &= self.give(block, bytes, *summary)?;
        }
        let merged = pieces.iter().filter(|piece| !is_kept(piece));
        if merged.clone().next().is_some()
            && let Some(bytes) = self.merge(block, merged.map(|(bytes, _)| &bytes[..]))?
        {
            let summary = self.cutter.summarize(&bytes)?;
            wants_more &= self.give(block, &bytes, summary)?;
        }
        Ok(wants_more)
    }

    fn give(&mut self, block: &TimeBlock<'_>, data: &[u8], summary: Summary) -> Result<bool, Malformed> {
        self.sink.block(&mut VisibleBlock {
            row: block.row,
            family: block.family.id,
            summary,
            data,
            cutter: &mut self.cutter,
        })
    }

    /// True if no timestamp occurs twice.
    fn are_distinct(&mut self, pieces: &[Piece<'_>]) -> Result<bool, Malformed> {
        if let [(_, only)] = pieces {
            return Ok(only.increases);
        }
        self.timestamps.clear();
        for (bytes, _) in pieces {
            (self.cutter.reader).for_each_point(bytes, |point| self.timestamps.push(point.timestamp))?;
        }
        self.timestamps.sort();
        Ok(self.timestamps.is_sorted_by(|a, b| a < b))
    }

    /// A block with the wanted cells that are not overwritten, if there are any.
    fn merge<'v>(
        &mut self,
        block: &TimeBlock<'_>,
        values: impl Iterator<Item = &'v [u8]>,
    ) -> Result<Option<Vec<u8>>, BlockError> {
        let mut cells = self.cutter.merger.union(values)?;
        let is_committed = |commit_ts: CommitTs| commit_ts <= self.cut && commit_ts.hlc <= block.plan.as_of;
        cells.retain(|_, point, _, _| block.timestamps.contains(point.timestamp) && is_committed(point.commit_ts));
        if let Err((qualifier, point)) = cells.retain_winners() {
            let message = conflict_message(block.row, block.family.id, &qualifier, point.timestamp, point.commit_ts);
            return Err(BlockError::Conflict(message));
        }
        Ok((!cells.is_empty()).then(|| self.cutter.merger.encode(&cells)))
    }
}
