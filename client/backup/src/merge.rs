//! Merges a chain of backups into the cells that the table had at the newest one (INV-83).
//!
//! ```text
//! window   rows in which no backup changes its piece; backups below a full piece are not read
//! row      backups below one that replaces the row do not count
//! column   the newest backup wins at each timestamp; then its version limit applies, and its TTL as of the piece
//! ```
//! Each backup of the chain has one page in memory.

use crate::error::{Result, blocking};
use crate::id::BackupId;
use crate::manifest::{FileRef, MANIFEST, Manifest, Piece, StoredFamily};
use crate::page::{PageReader, Replaced};
use crate::store::Store;
use std::collections::VecDeque;
use tidemark_base::RowRange;

/// Receives the merged cells in the order of a scan.
pub(crate) trait Sink {
    /// `family` is the position in the newest manifest.
    async fn push(&mut self, family: usize, cell: &PageReader) -> Result<()>;
}

/// Reads, checks and decompresses a data file.
pub(crate) async fn open_page(store: &Store, id: &BackupId, file: &FileRef) -> Result<(Replaced, PageReader)> {
    let bytes = store.read(id, file).await?;
    let page = blocking(move || PageReader::open(&bytes)).await?;
    page.map_err(|error| store.damaged(id, &file.name, format!("has {error}")))
}

/// A cursor over one backup.
struct Layer<'a> {
    store: &'a Store,
    id: &'a BackupId,
    /// Those of the newest backup. Cells of others are skipped.
    families: &'a [StoredFamily],
    pieces: VecDeque<Piece>,
    /// The current piece, and how many of its files have been opened.
    piece: Option<Piece>,
    opened: usize,
    replaced: Replaced,
    page: PageReader,
    /// The position of the current cell's family; `None` at the end of the piece.
    family: Option<usize>,
}

impl Layer<'_> {
    /// Moves forwards to a row. Returns the rows of its piece, and whether that is a full one.
    async fn seek(&mut self, row: &[u8]) -> Result<(RowRange, bool)> {
        let found = loop {
            if let Some(piece) = self.piece.as_ref().filter(|piece| piece.rows.contains(row)) {
                break (piece.rows.clone(), piece.full);
            }
            let Some(piece) = self.pieces.pop_front() else {
                return Err(self.store.damaged(self.id, MANIFEST, "does not cover all rows"));
            };
            if piece.rows.contains(row) {
                (self.piece, self.opened) = (Some(piece), 0);
                (self.replaced, self.page) = (Replaced::default(), PageReader::default());
                self.advance().await?;
            }
        };
        while self.row().is_some_and(|current| current < row) {
            self.advance().await?;
        }
        Ok(found)
    }

    /// Moves to the piece's next cell.
    async fn advance(&mut self) -> Result<()> {
        let files = self.piece.as_ref().map_or(&[][..], |piece| &piece.files[..]);
        self.family = None;
        while self.family.is_none() {
            match self.page.advance() {
                Ok(true) => self.family = self.families.iter().position(|known| known.id == self.page.family),
                Ok(false) if self.opened == files.len() => break,
                Ok(false) => {
                    (self.replaced, self.page) = open_page(self.store, self.id, &files[self.opened]).await?;
                    self.opened += 1;
                }
                Err(error) => {
                    let name = &files[self.opened - 1].name;
                    return Err(self.store.damaged(self.id, name, format!("has {error}")));
                }
            }
        }
        Ok(())
    }

    fn row(&self) -> Option<&[u8]> {
        self.family.map(|_| &self.page.row[..])
    }

    /// The current column, if the cursor is in this row.
    fn column(&self, row: &[u8]) -> Option<(usize, &[u8])> {
        let family = self.family.filter(|_| self.page.row == row)?;
        Some((family, &self.page.qualifier[..]))
    }
}

/// Sends the cells of `rows` to the sink. `chain` starts with the newest backup.
pub(crate) async fn merge(store: &Store, chain: &[Manifest], rows: &RowRange, sink: &mut impl Sink) -> Result<()> {
    let Some(newest) = chain.first() else { return Ok(()) };
    let mut layers = Vec::new();
    for manifest in chain {
        let mut pieces = VecDeque::new();
        for part in manifest.parts.iter().filter(|part| part.rows.overlaps(rows)) {
            pieces.extend(manifest.pieces(store, part).await?);
        }
        layers.push(Layer {
            store,
            id: &manifest.id,
            families: &newest.families,
            pieces,
            piece: None,
            opened: 0,
            replaced: Replaced::default(),
            page: PageReader::default(),
            family: None,
        });
    }
    let mut rest = rows.clone();
    loop {
        let (mut window, mut depth, mut is_full) = (rest.clone(), 0, false);
        while !is_full {
            let Some(layer) = layers.get_mut(depth) else {
                return Err(store.damaged(&newest.id, MANIFEST, "has a chain without a full backup"));
            };
            let (piece, full) = layer.seek(&rest.start).await?;
            (window, depth, is_full) = (window.intersect(&piece), depth + 1, full);
        }
        let needed = &mut layers[..depth];
        while let Some(row) = next_row(needed, &window) {
            merge_row(needed, &row, sink).await?;
        }
        match window.end.filter(|end| rest.contains(end)) {
            Some(start) => rest.start = start,
            None => return Ok(()),
        }
    }
}

fn next_row(layers: &[Layer<'_>], window: &RowRange) -> Option<Vec<u8>> {
    let row = layers.iter().filter_map(|layer| layer.row()).min()?;
    window.contains(row).then(|| row.to_vec())
}

async fn merge_row(layers: &mut [Layer<'_>], row: &[u8], sink: &mut impl Sink) -> Result<()> {
    let newest = &layers[0];
    let (families, expiry_micros) = (
        newest.families,
        newest.piece.as_ref().map_or(0, |piece| piece.expiry_micros),
    );
    let replacing = layers.iter().position(|layer| layer.replaced.contains(row));
    let counted = replacing.map_or(layers.len(), |at| at + 1);
    let (layers, superseded) = layers.split_at_mut(counted);
    for layer in superseded {
        while layer.row() == Some(row) {
            layer.advance().await?;
        }
    }
    while let Some((family, qualifier)) = next_column(layers, row) {
        let (settings, column) = (&families[family], Some((family, &qualifier[..])));
        let mut sources: Vec<usize> = (0..layers.len())
            .filter(|at| layers[*at].column(row) == column)
            .collect();
        let (mut versions, mut previous) = (0u64, None);
        // Of equal timestamps, `max_by_key` returns the last, which after `rev` is the newest backup's.
        while let Some(at) = sources
            .iter()
            .rev()
            .copied()
            .max_by_key(|at| layers[*at].page.timestamp)
        {
            let layer = &mut layers[at];
            let timestamp = layer.page.timestamp;
            if previous.replace(timestamp) != Some(timestamp) {
                versions += 1;
                let is_evicted = settings.max_versions.is_some_and(|max| versions > u64::from(max));
                if !is_evicted && !settings.is_expired(timestamp, expiry_micros) {
                    sink.push(family, &layer.page).await?;
                }
            }
            layer.advance().await?;
            if layer.column(row) != column {
                sources.retain(|other| *other != at);
            }
        }
    }
    Ok(())
}

fn next_column(layers: &[Layer<'_>], row: &[u8]) -> Option<(usize, Vec<u8>)> {
    let (family, qualifier) = layers.iter().filter_map(|layer| layer.column(row)).min()?;
    Some((family, qualifier.to_vec()))
}
