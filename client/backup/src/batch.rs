//! Collects cells and blocks into requests for `Data.Load`.

use crate::error::Result;
use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::blocks::{BlocksBuilder, PackedBlock, for_each_block};
use tidemark_base::cells::{CellsBuilder, PackedCell};
use tidemark_base::{FamilyId, RowRange};
use tidemark_client::LoadBatch;

/// A batch is sent once its cells have this size or this number.
const CELLS_BYTES: usize = 2 << 20;
const CELLS: usize = 20_000;
/// A batch is also sent once its blocks have this size. The blocks of one partition become one file.
const BLOCKS_BYTES: usize = 8 << 20;
/// Constant readings take almost no bytes, and the server decodes at most 64 Mi cells for a request.
const BLOCK_CELLS: u64 = 16 << 20;
/// The blocks that wait for more of their partition: a day of one family with default settings, and some.
const WAITING_BYTES_MAX: usize = 8 * BLOCKS_BYTES;

/// Stores batches.
pub(crate) trait Sink {
    /// The batch must be durable when this returns.
    async fn load(&mut self, batch: LoadBatch) -> Result<()>;
}

/// The next request of one layer.
pub(crate) struct Batch {
    layer: u16,
    cells: CellsBuilder,
    blocks: BlocksBuilder,
    /// What the cells expand to on the server, which repeats their keys.
    cells_bytes: usize,
    block_cells: u64,
    /// The least and the greatest row.
    rows: Option<(Vec<u8>, Vec<u8>)>,
}

impl Batch {
    pub(crate) fn new(layer: u16) -> Batch {
        Batch {
            layer,
            cells: CellsBuilder::new(),
            blocks: BlocksBuilder::default(),
            cells_bytes: 0,
            block_cells: 0,
            rows: None,
        }
    }

    pub(crate) fn push_cell(&mut self, cell: PackedCell<'_>) {
        self.include(cell.row);
        self.cells_bytes += cell.row.len() + cell.qualifier.len() + cell.value.len();
        self.cells.push(cell);
    }

    pub(crate) fn push_block(&mut self, block: PackedBlock<'_>) {
        if block.timestamps.from <= block.timestamps.to {
            self.include(block.row);
            self.block_cells = self.block_cells.saturating_add(block.cells);
            self.blocks.push(block);
        }
    }

    fn include(&mut self, row: &[u8]) {
        let (first, last) = self.rows.get_or_insert_with(|| (row.to_vec(), row.to_vec()));
        if *row > **last {
            row.clone_into(last);
        } else if *row < **first {
            row.clone_into(first);
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.cells_bytes >= CELLS_BYTES
            || self.cells.len() >= CELLS
            || self.cells_bytes + self.blocks.bytes_len() >= BLOCKS_BYTES
            || self.block_cells >= BLOCK_CELLS
    }

    pub(crate) async fn send(&mut self, sink: &mut impl Sink) -> Result<()> {
        let Some((first, last)) = self.rows.take() else {
            return Ok(());
        };
        self.cells_bytes = 0;
        self.block_cells = 0;
        let rows = RowRange {
            start: Bytes::from(first),
            end: RowRange::row(&last).end,
        };
        let batch = LoadBatch::new(self.layer, rows)
            .cells(self.cells.finish())
            .blocks(self.blocks.finish());
        sink.load(batch).await
    }
}

/// A batch for each partition, by its family and its last timestamp.
pub(crate) struct PartitionBatches {
    layer: u16,
    batches: BTreeMap<(FamilyId, i64), Batch>,
    bytes: usize,
}

impl PartitionBatches {
    pub(crate) fn new(layer: u16) -> PartitionBatches {
        PartitionBatches {
            layer,
            batches: BTreeMap::new(),
            bytes: 0,
        }
    }

    pub(crate) async fn push(
        &mut self,
        partition_end: i64,
        block: PackedBlock<'_>,
        sink: &mut impl Sink,
    ) -> Result<()> {
        let batch = self.batches.entry((block.family, partition_end));
        let batch = batch.or_insert_with(|| Batch::new(self.layer));
        self.bytes -= batch.blocks.bytes_len();
        batch.push_block(block);
        if batch.is_full() {
            batch.send(sink).await?;
        }
        self.bytes += batch.blocks.bytes_len();
        if self.bytes > WAITING_BYTES_MAX
            && let Some(largest) = self.batches.values_mut().max_by_key(|batch| batch.blocks.bytes_len())
        {
            self.bytes -= largest.blocks.bytes_len();
            largest.send(sink).await?;
        }
        Ok(())
    }

    /// Sends the rest. Small partitions share a request.
    pub(crate) async fn finish(self, sink: &mut impl Sink) -> Result<()> {
        let mut shared = Batch::new(self.layer);
        for mut batch in self.batches.into_values() {
            if shared.blocks.bytes_len() + batch.blocks.bytes_len() > BLOCKS_BYTES
                || shared.block_cells + batch.block_cells > BLOCK_CELLS
            {
                shared.send(sink).await?;
            }
            let copied = for_each_block(&batch.blocks.finish(), |block| shared.push_block(block));
            copied.map_err(|error| crate::BackupError::rejected(error.to_string(), "report this as a bug"))?;
        }
        shared.send(sink).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::TimestampRange;

    #[test]
    fn a_batch_of_constant_readings_is_limited_by_its_cells() {
        let (mut batch, mut cells) = (Batch::new(0), 0);
        while !batch.is_full() {
            batch.push_block(PackedBlock {
                row: b"r",
                family: FamilyId(1),
                timestamps: TimestampRange::ALL,
                cells: 36_000,
                data: &[0; 100],
            });
            cells += 36_000;
        }
        assert!(cells < 64 << 20, "the server would reject {cells} cells");
    }
}
