//! Turns a chain of backups into batches for `Data.Load` (INV-83). It never looks into a block.
//!
//! ```text
//! layer    the pieces that one run of a backup has read; a resumed backup has several layers
//! window   rows in which no layer changes its piece; layers below a full piece are not read
//! step     some windows, after which all batches are sent; a restore continues at the start of a step
//! left out rows that a newer layer replaces, dropped families, and what had expired at the newest piece
//! ```
//! The servers do the rest: the newest layer wins at each coordinate, and then the version limit applies. Each layer
//! has one page and one batch in memory.

use crate::error::{BackupError, Result};
use crate::id::BackupId;
use crate::index::Piece;
use crate::manifest::{MANIFEST, Manifest, StoredFamily};
use crate::page::Page;
use crate::store::Store;
use bytes::Bytes;
use tidemark_base::blocks::{BlocksBuilder, PackedBlock};
use tidemark_base::cells::{CellsBuilder, PackedCell};
use tidemark_base::{FamilyId, RowRange, TimestampRange};
use tidemark_client::LoadBatch;

/// A batch is sent once it has this size, or this many cells outside blocks.
const BATCH_BYTES: usize = 2 << 20;
const BATCH_CELLS: usize = 20_000;
/// Constant readings take almost no bytes, and the server decodes at most 64 Mi cells for a request.
const BATCH_BLOCK_CELLS: u64 = 16 << 20;

/// Stores batches.
pub(crate) trait Sink {
    /// The batch must be durable when this returns.
    async fn load(&mut self, batch: LoadBatch) -> Result<()>;
}

/// What is restored of each row.
pub(crate) struct Wanted<'a> {
    /// The families of the newest backup, each with its ID in the new table.
    pub(crate) families: Vec<(&'a StoredFamily, FamilyId)>,
    pub(crate) timestamps: TimestampRange,
}

/// The layers of a chain, for some rows.
pub(crate) struct Layers<'a> {
    store: &'a Store,
    /// Oldest first. The position is the layer's number.
    layers: Vec<Layer<'a>>,
    windows: Vec<Window>,
    /// The newest backup's own pieces that overlap the rows.
    pub(crate) newest: Vec<Piece>,
}

struct Layer<'a> {
    id: &'a BackupId,
    /// In row order. There are gaps where a run was interrupted.
    pieces: Vec<Piece>,
}

struct Window {
    rows: RowRange,
    /// The layers that count, newest first, each with the position of its piece. The last piece is a full one.
    pieces: Vec<(usize, usize)>,
    /// That of the newest piece.
    expiry_micros: i64,
}

impl<'a> Layers<'a> {
    /// Reads the indexes. `chain` starts with the newest backup, and `rows` is not empty.
    pub(crate) async fn open(store: &'a Store, chain: &'a [Manifest], rows: &RowRange) -> Result<Layers<'a>> {
        let (mut layers, mut newest) = (Vec::new(), Vec::new());
        for manifest in chain.iter().rev() {
            let mut own: Vec<Vec<Piece>> = Vec::new();
            newest.clear();
            for part in manifest.parts.iter().filter(|part| part.rows.overlaps(rows)) {
                let index = manifest.index(store, part).await?;
                newest.extend(index.newest().iter().filter(|piece| piece.rows.overlaps(rows)).cloned());
                own.resize(own.len().max(index.layers.len()), Vec::new());
                for (layer, pieces) in own.iter_mut().zip(index.layers) {
                    layer.extend(pieces.into_iter().filter(|piece| piece.rows.overlaps(rows)));
                }
            }
            let id = &manifest.id;
            layers.extend(own.into_iter().map(|pieces| Layer { id, pieces }));
        }
        let broken = || store.damaged(&chain[0].id, MANIFEST, "has a chain without a full backup");
        let windows = windows(&layers, rows).ok_or_else(broken)?;
        Ok(Layers {
            store,
            layers,
            windows,
            newest,
        })
    }

    /// Sends the rows to the sink. `last_loaded` is the greatest of them that an earlier call has stored.
    pub(crate) async fn load(
        &self,
        wanted: &Wanted<'_>,
        last_loaded: Option<&[u8]>,
        sink: &mut impl Sink,
    ) -> Result<()> {
        let too_many = |_| BackupError::rejected("the chain has too many backups", "restore an earlier one");
        let numbers = 0..u16::try_from(self.layers.len()).map_err(too_many)?;
        let cursor = |(layer, number): (&Layer<'a>, u16)| Cursor::new(self.store, layer.id, number);
        let mut cursors: Vec<Cursor<'_>> = self.layers.iter().zip(numbers).map(cursor).collect();
        // A window starts a piece and a step ends a batch of each layer, so this gives about two requests per page.
        // The steps depend only on the indexes, so every call has the same ones.
        for step in self.windows.chunks(self.layers.len()) {
            let end = step.last().and_then(|window| window.rows.end.as_deref());
            if end.zip(last_loaded).is_some_and(|(end, row)| end <= row) {
                continue;
            }
            for window in step {
                self.load_window(window, wanted, &mut cursors, sink).await?;
            }
            for cursor in &mut cursors {
                cursor.batch.send(sink).await?;
            }
        }
        Ok(())
    }

    async fn load_window(
        &self,
        window: &Window,
        wanted: &Wanted<'_>,
        cursors: &mut [Cursor<'_>],
        sink: &mut impl Sink,
    ) -> Result<()> {
        let target = |(family, id): &(&StoredFamily, FamilyId)| {
            let mut timestamps = wanted.timestamps;
            // Later cells may evict a wanted one from an older layer. The restore deletes them afterwards.
            if family.max_versions.is_some() {
                timestamps.to = i64::MAX;
            }
            let timestamps = family.live_at(window.expiry_micros).intersect(timestamps);
            (family.id, *id, timestamps)
        };
        let mut filter = Filter {
            rows: &window.rows,
            families: wanted.families.iter().map(target).collect(),
            replacing: Vec::new(),
        };
        let mut older = cursors;
        for &(layer, at) in &window.pieces {
            let (below, rest) = older.split_at_mut(layer);
            let cursor = &mut rest[0];
            older = below;
            // A piece with several pages is one row, so no later window needs its earlier pages.
            let piece = &self.layers[layer].pieces[at];
            for page in 0..piece.pages.len() {
                cursor.open(piece, (at, page)).await?;
                cursor.copy(&filter, sink).await?;
            }
            if !piece.pages.is_empty() && !cursor.page.replaced.is_empty() {
                filter.replacing.push(&cursor.page);
            }
        }
        Ok(())
    }
}

/// `None` if some rows have no full piece.
fn windows(layers: &[Layer<'_>], rows: &RowRange) -> Option<Vec<Window>> {
    let (mut windows, mut rest) = (Vec::new(), rows.clone());
    loop {
        let (mut rows, mut pieces, mut expiry_micros) = (rest.clone(), Vec::new(), None);
        let mut newest_first = layers.iter().enumerate().rev();
        loop {
            let (number, layer) = newest_first.next()?;
            let at = layer.pieces.partition_point(|piece| piece.rows.start <= rest.start);
            let Some(at) = at
                .checked_sub(1)
                .filter(|at| layer.pieces[*at].rows.contains(&rest.start))
            else {
                if let Some(next) = layer.pieces.get(at).filter(|next| rows.contains(&next.rows.start)) {
                    rows.end = Some(next.rows.start.clone());
                }
                continue;
            };
            let piece = &layer.pieces[at];
            rows = rows.intersect(&piece.rows);
            pieces.push((number, at));
            expiry_micros.get_or_insert(piece.expiry_micros);
            if piece.full {
                break;
            }
        }
        let next = rows.end.clone().filter(|end| rest.contains(end));
        windows.push(Window {
            rows,
            pieces,
            expiry_micros: expiry_micros?,
        });
        match next {
            Some(start) => rest.start = start,
            None => return Some(windows),
        }
    }
}

/// Decides what a layer contributes to a window.
struct Filter<'a> {
    rows: &'a RowRange,
    /// The ID in the backup, the ID in the new table, and the timestamps to load.
    families: Vec<(u32, FamilyId, TimestampRange)>,
    /// The pages of newer layers that replace some rows.
    replacing: Vec<&'a Page>,
}

impl Filter<'_> {
    fn has_ended_at(&self, row: &[u8]) -> bool {
        self.rows.end.as_deref().is_some_and(|end| row >= end)
    }

    /// The family's new ID and its timestamps, unless the row or the family is left out.
    fn admit(&self, row: &[u8], family: u32) -> Option<(FamilyId, TimestampRange)> {
        let (_, id, timestamps) = self.families.iter().find(|(stored, ..)| *stored == family)?;
        let is_replaced = self.replacing.iter().any(|page| page.replaced.contains(row));
        (*row >= *self.rows.start && !is_replaced).then_some((*id, *timestamps))
    }
}

/// The position in one layer.
struct Cursor<'a> {
    store: &'a Store,
    id: &'a BackupId,
    /// The positions of the open page's piece and of the page in it, and the name of its object.
    opened: Option<(usize, usize)>,
    object: String,
    page: Page,
    /// `page.cells` is at a cell that has not been copied.
    has_cell: bool,
    batch: Batch,
}

impl<'a> Cursor<'a> {
    fn new(store: &'a Store, id: &'a BackupId, layer: u16) -> Cursor<'a> {
        Cursor {
            store,
            id,
            opened: None,
            object: String::new(),
            page: Page::default(),
            has_cell: false,
            batch: Batch::new(layer),
        }
    }

    async fn open(&mut self, piece: &Piece, position: (usize, usize)) -> Result<()> {
        if self.opened.replace(position) == Some(position) {
            return Ok(());
        }
        let file = &piece.pages[position.1];
        self.page = Page::read(self.store, self.id, file).await?;
        self.object.clone_from(&file.name);
        self.advance()
    }

    fn advance(&mut self) -> Result<()> {
        let damaged = |error| self.store.damaged(self.id, &self.object, format!("has {error}"));
        self.has_cell = self.page.cells.advance().map_err(damaged)?;
        Ok(())
    }

    /// Moves the page's cells and blocks up to the end of the window into batches.
    async fn copy(&mut self, filter: &Filter<'_>, sink: &mut impl Sink) -> Result<()> {
        while self.has_cell && !filter.has_ended_at(&self.page.cells.row) {
            let cell = &self.page.cells;
            if let Some((family, timestamps)) = filter.admit(&cell.row, cell.family)
                && timestamps.contains(cell.timestamp)
            {
                self.batch.push_cell(PackedCell {
                    row: &cell.row,
                    family,
                    qualifier: &cell.qualifier,
                    timestamp: cell.timestamp,
                    value: &cell.value,
                });
            }
            if self.batch.is_full() {
                self.batch.send(sink).await?;
            }
            self.advance()?;
        }
        while self
            .page
            .blocks
            .front()
            .is_some_and(|block| !filter.has_ended_at(&block.row))
            && let Some(block) = self.page.blocks.pop_front()
        {
            if let Some((family, timestamps)) = filter.admit(&block.row, block.family.0) {
                self.batch.push_block(PackedBlock {
                    row: &block.row,
                    family,
                    timestamps: block.timestamps.intersect(timestamps),
                    cells: block.cells,
                    data: &block.data,
                });
            }
            if self.batch.is_full() {
                self.batch.send(sink).await?;
            }
        }
        Ok(())
    }
}

struct Batch {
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
    fn new(layer: u16) -> Batch {
        Batch {
            layer,
            cells: CellsBuilder::new(),
            blocks: BlocksBuilder::default(),
            cells_bytes: 0,
            block_cells: 0,
            rows: None,
        }
    }

    fn push_cell(&mut self, cell: PackedCell<'_>) {
        self.include(cell.row);
        self.cells_bytes += cell.row.len() + cell.qualifier.len() + cell.value.len();
        self.cells.push(cell);
    }

    fn push_block(&mut self, block: PackedBlock<'_>) {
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

    fn is_full(&self) -> bool {
        self.cells_bytes + self.blocks.bytes_len() >= BATCH_BYTES
            || self.cells.len() >= BATCH_CELLS
            || self.block_cells >= BATCH_BLOCK_CELLS
    }

    async fn send(&mut self, sink: &mut impl Sink) -> Result<()> {
        let Some((first, last)) = self.rows.take() else {
            return Ok(());
        };
        (self.cells_bytes, self.block_cells) = (0, 0);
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

#[cfg(test)]
mod tests {
    use super::*;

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
