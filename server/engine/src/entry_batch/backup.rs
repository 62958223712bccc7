//! Checks the cells and blocks of a backup, and turns them into an entry batch (ADR 68).
//!
//! They get commit timestamps from 1970, below those of all writes. The layer decides their order, so the result does
//! not depend on the order or the repetition of requests. A hash of the data fills the rest, so that two values at one
//! coordinate do not get the same commit timestamp (R5) by accident, even if they are given the same layer.

use super::EntryBatch;
use super::builder::EntryBatchBuilder;
use crate::api::CancelCheck;
use crate::read::blocks::MERGED_CELLS_MAX;
use crate::series::is_block;
use crate::series::record_key::time_block;
use crate::series::transfer::{BlockCutter, Cells, DecodedColumn};
use hashbrown::HashSet;
use tidemark_base::blocks::{PackedBlock, for_each_block};
use tidemark_base::cells::{PackedCell, for_each_cell};
use tidemark_base::codec::Malformed;
use tidemark_base::{CellRef, CommitTs, FamilyId, FamilySettings, Hlc, RowRange, TableSchema, limits};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

/// Bounds the decoding for one request. A page of a backup has half as many.
const BLOCK_CELLS_MAX: u64 = 64 << 20;
const WRONG_TYPE: Malformed = Malformed("a value does not have the type of its column");

impl EntryBatch {
    /// The packed cells and packed blocks within `rows`, and the number of their cells. Decodes and checks every value.
    pub fn from_backup(
        cells: &[u8],
        blocks: &[u8],
        layer: u16,
        rows: &RowRange,
        schema: &TableSchema,
        should_continue: CancelCheck<'_>,
    ) -> Result<(EntryBatch, u64), Malformed> {
        let mut loader = Loader {
            schema,
            layer,
            builder: EntryBatchBuilder::with_capacity(blocks.len()),
            cutter: BlockCutter::default(),
            coordinates: HashSet::new(),
            cells: 0,
            examined: 0,
            expanded_bytes: 0,
        };
        let commit_ts = loader.commit_ts(cells);
        let mut result = Ok(());
        for_each_cell(cells, |cell| {
            result = result.and_then(|()| loader.add_cell(cell, commit_ts, rows));
        })?;
        for_each_block(blocks, |block| {
            if !should_continue() {
                result = Err(Malformed("the request was cancelled"));
            } else if rows.contains(block.row) {
                result = result.and_then(|()| loader.add_block(block));
            }
        })?;
        result.map(|()| (loader.builder.finish(), loader.cells))
    }
}

struct Loader<'a> {
    schema: &'a TableSchema,
    layer: u16,
    builder: EntryBatchBuilder,
    cutter: BlockCutter,
    coordinates: HashSet<(u128, i64)>,
    cells: u64,
    examined: u64,
    expanded_bytes: usize,
}

impl<'a> Loader<'a> {
    fn commit_ts(&self, data: &[u8]) -> CommitTs {
        CommitTs {
            epoch: 0,
            hlc: Hlc((u64::from(self.layer) + 1) << 32 | xxh3_64(data) >> 32),
            region: self.schema.region,
        }
    }

    fn family(&self, id: FamilyId) -> Result<&'a FamilySettings, Malformed> {
        self.schema
            .family(id)
            .ok_or(Malformed("the table has no family with this ID"))
    }

    fn add_cell(&mut self, cell: PackedCell<'_>, commit_ts: CommitTs, rows: &RowRange) -> Result<(), Malformed> {
        let PackedCell {
            row,
            family,
            qualifier,
            timestamp,
            value,
        } = cell;
        self.expanded_bytes += tidemark_base::batch::key_bytes(row) + qualifier.len() + value.len();
        if self.expanded_bytes > 2 * limits::BATCH_EXPANDED_BYTES_MAX {
            return Err(Malformed("there are too many cells"));
        }
        if !rows.contains(row) {
            return Ok(());
        }
        let fits = (1..=limits::ROW_BYTES_MAX).contains(&row.len())
            && qualifier.len() <= limits::QUALIFIER_BYTES_MAX
            && value.len() <= limits::VALUE_BYTES_MAX;
        if !fits || timestamp < 0 {
            return Err(Malformed("a cell exceeds the limits"));
        }
        if !self.family(family)?.types.initial(qualifier).accepts(value) {
            return Err(WRONG_TYPE);
        }
        let column = xxh3_128_with_seed(qualifier, xxh3_64(row) ^ u64::from(family.0));
        if !self.coordinates.insert((column, timestamp)) {
            return Err(Malformed("two cells have the same coordinate"));
        }
        self.cells += 1;
        self.builder.push_cell(CellRef {
            row,
            family,
            qualifier,
            timestamp,
            commit_ts,
            value,
        });
        Ok(())
    }

    fn add_block(&mut self, block: PackedBlock<'_>) -> Result<(), Malformed> {
        let family = self.family(block.family)?;
        let length = family.layout.block_micros().filter(|_| is_block(block.data));
        let length = length.ok_or(Malformed(
            "a block is not one, or its family does not have the series layout",
        ))?;
        let summary = self.cutter.summarize(block.data)?;
        self.examined += summary.cells as u64;
        if summary.cells > MERGED_CELLS_MAX || self.examined > BLOCK_CELLS_MAX {
            return Err(Malformed("there are too many cells"));
        }
        if summary.first < 0 || time_block(summary.first, length) != time_block(summary.last, length) {
            return Err(Malformed("a block does not lie within one time block of its family"));
        }
        let mut is_typed = true;
        let is_whole = block.timestamps.contains(summary.first) && block.timestamps.contains(summary.last);
        let mut cells = if is_whole { summary.cells } else { 0 };
        self.cutter.reader.for_each_column(block.data, |column| {
            is_typed &= has_type(&column, family);
            if !is_whole {
                column.for_each(|point, _| cells += usize::from(block.timestamps.contains(point.timestamp)));
            }
        })?;
        if !is_typed {
            return Err(WRONG_TYPE);
        }
        let commit_ts = self.commit_ts(block.data);
        if let Some(data) = self.cutter.restamp(block.data, summary, block.timestamps, commit_ts)? {
            self.builder.push_block(block.row, block.family, &data, commit_ts.hlc);
            self.cells += cells as u64;
        }
        Ok(())
    }
}

fn has_type(column: &DecodedColumn<'_>, family: &FamilySettings) -> bool {
    let (types, mut is_typed) = (family.types.initial(column.qualifier), true);
    match column.cells {
        Cells::Words(_) if types.initial.is_numeric() => {}
        _ => column.for_each(|_, value| is_typed &= types.accepts(value)),
    }
    is_typed
}
