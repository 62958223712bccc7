//! Turns a chain of backups into batches for `Data.Load` (INV-83). It never looks into a block.
//!
//! ```text
//! layer    the pieces that one run of a backup has read; a resumed backup has several layers
//! window   rows in which no layer changes its piece; layers below a full piece are not read
//! step     some windows, after which all batches are sent; a restore continues at the start of a step
//! left out rows that a newer layer replaces, dropped families, and what had expired at the newest piece
//! ```
//! The servers do the rest: the newest layer wins at each coordinate, and then the version limit applies. Each layer
//! has one page and one batch in memory. The blocks of days follow afterwards, one day and one layer at a time.

use crate::batch::{Batch, PartitionBatches, Sink};
use crate::error::{BackupError, Result};
use crate::id::BackupId;
use crate::index::{DayPage, Piece};
use crate::manifest::{MANIFEST, Manifest, StoredFamily};
use crate::page::{Page, Replaced};
use crate::store::Store;
use futures::{StreamExt, stream};
use std::collections::BTreeMap;
use tidemark_base::blocks::PackedBlock;
use tidemark_base::cells::PackedCell;
use tidemark_base::{FamilyId, RowRange, TimestampRange};

/// The pages of a day that are read at a time.
const PAGES_AHEAD: usize = 4;

/// What is restored of each row.
pub(crate) struct Wanted<'a> {
    /// The families of the newest backup, each with its ID in the new table.
    pub(crate) families: Vec<(&'a StoredFamily, FamilyId)>,
    pub(crate) timestamps: TimestampRange,
}

impl Wanted<'_> {
    /// The timestamps to load of a family, in a window that was read at `expiry_micros`.
    fn timestamps_of(&self, family: &StoredFamily, expiry_micros: i64) -> TimestampRange {
        let mut timestamps = self.timestamps;
        // Later cells may evict a wanted one from an older layer. The restore deletes them afterwards.
        if family.max_versions.is_some() {
            timestamps.to = i64::MAX;
        }
        family.live_at(expiry_micros).intersect(timestamps)
    }
}

/// The layers of a chain, for some rows.
pub(crate) struct Layers<'a> {
    store: &'a Store,
    /// The layers, oldest first. A layer's position is its number.
    layers: Vec<Layer<'a>>,
    windows: Vec<Window>,
    /// The newest backup's own pieces that overlap the rows.
    pub(crate) newest: Vec<Piece>,
}

struct Layer<'a> {
    id: &'a BackupId,
    /// The layer's pieces, in row order. There are gaps where a run was interrupted.
    pieces: Vec<Piece>,
    days: Vec<DayPage>,
}

struct Window {
    rows: RowRange,
    /// The layers that count, newest first, each with the position of its piece. The last piece is a full one.
    pieces: Vec<(usize, usize)>,
    /// The `expiry_micros` of the newest piece.
    expiry_micros: i64,
}

impl<'a> Layers<'a> {
    /// Reads the indexes. `chain` starts with the newest backup.
    pub(crate) async fn open(store: &'a Store, chain: &'a [Manifest], rows: &RowRange) -> Result<Layers<'a>> {
        debug_assert!(!rows.is_empty(), "the range of rows is empty");
        let (mut layers, mut newest) = (Vec::new(), Vec::new());
        for manifest in chain.iter().rev() {
            let (id, mut own) = (&manifest.id, Vec::new());
            newest.clear();
            for part in manifest.parts.iter().filter(|part| part.rows.overlaps(rows)) {
                let index = manifest.index(store, part).await?;
                newest.extend(index.newest().iter().filter(|piece| piece.rows.overlaps(rows)).cloned());
                own.resize_with(own.len().max(index.layers.len()), || Layer {
                    id,
                    pieces: Vec::new(),
                    days: Vec::new(),
                });
                for (layer, pieces) in own.iter_mut().zip(index.layers) {
                    (layer.pieces).extend(pieces.into_iter().filter(|piece| piece.rows.overlaps(rows)));
                }
                for day in index.days.into_iter().filter(|day| day.rows.overlaps(rows)) {
                    let unknown = || store.damaged(id, &part.index.name, "names a layer that it lacks");
                    own.get_mut(day.layer).ok_or_else(unknown)?.days.push(day);
                }
            }
            layers.append(&mut own);
        }
        if u16::try_from(layers.len()).is_err() {
            return Err(BackupError::rejected(
                "the chain has too many backups",
                "restore an earlier one",
            ));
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

    /// The ends of the days that have blocks.
    pub(crate) fn days(&self) -> impl Iterator<Item = i64> {
        self.layers.iter().flat_map(|layer| &layer.days).map(|day| day.before)
    }

    /// Sends the blocks of the day that ends at `before` to the sink.
    pub(crate) async fn load_day(&self, wanted: &Wanted<'_>, before: i64, sink: &mut impl Sink) -> Result<()> {
        for (number, layer) in self.layers.iter().enumerate() {
            let counts_in = |day: &&DayPage| day.before == before && self.counts_in(number, &day.rows);
            let read = |day| async move { (day, self.read_day(layer, day).await) };
            let mut pages = stream::iter(layer.days.iter().filter(counts_in))
                .map(read)
                .buffered(PAGES_AHEAD);
            let mut batches = PartitionBatches::new(number as u16);
            while let Some((day, page)) = pages.next().await {
                let mut replaced = BTreeMap::new();
                for block in page?.blocks.iter().filter(|block| day.rows.contains(&block.row)) {
                    let family = wanted.families.iter().find(|(stored, _)| stored.id == block.family.0);
                    let (Some(window), Some((family, id))) = (self.window_of(&block.row), family) else {
                        continue;
                    };
                    if !self.has_row(number, window, &block.row, &mut replaced).await? {
                        continue;
                    }
                    let packed = PackedBlock {
                        row: &block.row,
                        family: *id,
                        timestamps: (block.timestamps).intersect(wanted.timestamps_of(family, window.expiry_micros)),
                        cells: block.cells,
                        data: &block.data,
                    };
                    batches
                        .push(family.partition_end(block.timestamps.to), packed, sink)
                        .await?;
                }
            }
            batches.finish(sink).await?;
        }
        Ok(())
    }

    async fn read_day(&self, layer: &Layer<'_>, day: &DayPage) -> Result<Page> {
        Page::read(self.store, layer.id, &day.page).await
    }

    /// False if newer layers have all of the rows.
    fn counts_in(&self, layer: usize, rows: &RowRange) -> bool {
        let after = self.windows.partition_point(|window| window.rows.start <= rows.start);
        let windows = self.windows[after.saturating_sub(1)..].iter();
        let mut overlapping = windows.take_while(|window| window.rows.overlaps(rows));
        overlapping.any(|window| window.pieces.iter().any(|(number, _)| *number == layer))
    }

    fn window_of(&self, row: &[u8]) -> Option<&Window> {
        let after = self.windows.partition_point(|window| *window.rows.start <= *row);
        self.windows[..after].last().filter(|window| window.rows.contains(row))
    }

    /// True if a layer counts for a row of the window. `replaced` keeps what was read of the newer pieces.
    async fn has_row(
        &self,
        layer: usize,
        window: &Window,
        row: &[u8],
        replaced: &mut BTreeMap<(usize, usize), Replaced>,
    ) -> Result<bool> {
        for &(number, at) in &window.pieces {
            if number <= layer {
                return Ok(number == layer);
            }
            let piece = &self.layers[number].pieces[at];
            let (true, Some(page)) = (piece.replaces, piece.pages.last()) else {
                continue;
            };
            if !replaced.contains_key(&(number, at)) {
                // Rows mostly ascend, so the layer's earlier piece is not needed again.
                replaced.retain(|(of, _), _| *of != number);
                let page = Page::read(self.store, self.layers[number].id, page).await?;
                replaced.insert((number, at), page.replaced);
            }
            if replaced[&(number, at)].contains(row) {
                return Ok(false);
            }
        }
        Ok(false)
    }

    /// Sends all but the blocks of days to the sink. `last_loaded` is the greatest row that an earlier call stored.
    pub(crate) async fn load(
        &self,
        wanted: &Wanted<'_>,
        last_loaded: Option<&[u8]>,
        sink: &mut impl Sink,
    ) -> Result<()> {
        let cursor = |(layer, number): (&Layer<'a>, u16)| Cursor::new(self.store, layer.id, number);
        let mut cursors: Vec<Cursor<'_>> = self.layers.iter().zip(0..).map(cursor).collect();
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
            (family.id, *id, wanted.timestamps_of(family, window.expiry_micros))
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
