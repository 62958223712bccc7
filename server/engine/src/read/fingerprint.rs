//! Fingerprints of visible cells, with which verify compares regions and the scrub compares replicas (INV-107).
//!
//! A fingerprint is the sum of a 64-bit hash of each cell with its commit timestamp. It therefore depends on neither
//! the layout, nor the parts, nor the encodings. The hash is `column * mix(point ^ value)`, so the cells of a column
//! share the multiplication. It is a bijection of an 8-byte value: one changed number always changes the sum. It is no
//! defence against an attacker.
//!
//! A piece is whole rows, up to the first with which it has its size. A row that is too large for that is read in the
//! order of a scan, in pieces of its own. Equal data thus gives equal pieces.
//!
//! With a time range, a piece also ends after many rows without a cell in that range, which bounds its cost. Equal data
//! can then give pieces that end at different rows.

use crate::api::cursor::{CancelCheck, CellCursor};
use crate::api::error::EngineError;
use crate::api::{Access, Engine};
use crate::read::blocks::{BlockCursor, BlockRead, BlockSink, VisibleBlock};
use crate::read::walk::is_series;
use crate::series::transfer::Cells;
use bytes::Bytes;
use std::sync::Arc;
use tidemark_base::codec::Malformed;
use tidemark_base::resume::{CellPosition, ResumeToken};
use tidemark_base::{CellRef, CommitTs, FamilyId, Hlc, ReadSpec, RowRange, TableSchema, TimestampRange};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// What a cell counts for besides its value.
const CELL_BYTES: u64 = 64;
/// A row may exceed the size of a piece by this factor. Families with the cells layout are so much slower to read that
/// their cells count many times towards it.
const ROW_PIECES_MAX: u64 = 64;
const CELLS_LAYOUT_FACTOR: u64 = 32;
/// What a row without a cell in the time range counts for.
const EMPTY_ROW_BYTES: u64 = 512;
/// About what a number takes in a block, and what a cell record takes besides its qualifier and value.
const STORED_NUMBER_BYTES: usize = 2;
const STORED_KEY_BYTES: usize = 16;

/// Some consecutive cells.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fingerprint {
    /// Covers each cell with its commit timestamp.
    pub hash: u64,
    /// The number of cells.
    pub cells: u64,
    /// The size of their values, and 64 bytes for each.
    pub bytes: u64,
    /// An estimate of their stored size, from the cells and the layouts alone.
    pub stored_bytes: u64,
    /// Where the next piece starts; `None` at the end of the rows.
    pub next: Option<ResumeToken>,
}

/// The cells of which a [`FingerprintCursor`] reads the first piece.
#[derive(Clone, Debug)]
pub struct FingerprintRead {
    /// The rows.
    pub rows: RowRange,
    /// [`Fingerprint::next`] of the previous piece.
    pub after: Option<ResumeToken>,
    /// The timestamps of the cells.
    pub timestamps: TimestampRange,
    /// Entries that were committed after this are ignored.
    pub cut: CommitTs,
    /// The time at which TTLs are evaluated.
    pub now_micros: i64,
}

/// A snapshot from which one piece is read.
pub struct FingerprintCursor<'a> {
    /// `None` within a row.
    blocks: Option<Box<dyn BlockCursor + 'a>>,
    cells: Box<dyn CellCursor + 'a>,
    schema: Arc<TableSchema>,
    /// The row that is continued.
    row: Option<Bytes>,
    has_time_range: bool,
}

impl<'a> FingerprintCursor<'a> {
    /// Opens the remaining rows; `None` if there are none. Commits must wait meanwhile, or be above the cut.
    pub fn open(
        engine: &'a dyn Engine,
        schema: Arc<TableSchema>,
        read: FingerprintRead,
        should_continue: CancelCheck<'a>,
    ) -> Result<Option<FingerprintCursor<'a>>, EngineError> {
        let FingerprintRead {
            rows,
            after,
            timestamps,
            cut,
            now_micros,
        } = read;
        let rest = after
            .as_ref()
            .map_or_else(RowRange::all, |after| after.remaining(false));
        let rows = rest.intersect(&rows);
        if rows.is_empty() {
            return Ok(None);
        }
        let resume_after = after.filter(|after| after.row == rows.start);
        let mut spec = ReadSpec {
            ranges: vec![rows.clone()],
            resume_after: resume_after.and_then(|after| Some((after.row, after.inside?))),
            ..ReadSpec::default()
        };
        spec.filter.timestamps = timestamps;
        let row = spec.resume_after.as_ref().map(|(row, _)| row.clone());
        let read = BlockRead {
            rows,
            inside: None,
            timestamps,
            cut,
            as_of: None,
            now_micros,
        };
        Ok(Some(FingerprintCursor {
            blocks: row
                .is_none()
                .then(|| engine.read_blocks(&read, should_continue))
                .transpose()?,
            cells: engine.read_with(&spec, now_micros, Access::AsOf(cut, should_continue))?,
            schema,
            row,
            has_time_range: timestamps != TimestampRange::ALL,
        }))
    }

    /// Reads a piece of about `bytes`.
    pub fn read(mut self, bytes: u64) -> Result<Fingerprint, EngineError> {
        let series = Vec::from_iter(self.schema.families.iter().filter(|f| is_series(f)).map(|f| f.id));
        if let Some(blocks) = self.blocks.take() {
            let mut rows = Rows {
                series: series.clone(),
                bytes_max: bytes,
                empty_rows_left: self.has_time_range.then_some(bytes / EMPTY_ROW_BYTES),
                ..Rows::default()
            };
            let is_end = blocks.read(&mut rows)?.is_none() && rows.finish_row();
            if is_end || !rows.last_row.is_empty() {
                rows.piece.next = (!is_end).then(|| token(rows.last_row.into(), None));
                return Ok(rows.piece);
            }
        }
        self.read_inside(bytes, &series)
    }

    /// Reads a piece of the first row in the order of a scan.
    fn read_inside(mut self, bytes: u64, series: &[FamilyId]) -> Result<Fingerprint, EngineError> {
        let mut piece = Fingerprint::default();
        while self.cells.advance()? {
            let cell = self.cells.cell();
            let row = self.row.get_or_insert_with(|| Bytes::copy_from_slice(cell.row));
            if *row != cell.row {
                piece.next = Some(token(row.clone(), None));
                break;
            }
            piece.add_cell(&cell, series.contains(&cell.family));
            if let Some(family) = self.schema.family(cell.family).filter(|_| piece.bytes >= bytes) {
                let position = CellPosition {
                    family: family.name.clone(),
                    qualifier: Bytes::copy_from_slice(cell.qualifier),
                    timestamp: cell.timestamp,
                    versions: self.cells.column_versions(),
                    cells: 1,
                };
                piece.next = Some(token(row.clone(), Some(position)));
                break;
            }
        }
        Ok(piece)
    }
}

fn token(row: Bytes, inside: Option<CellPosition>) -> ResumeToken {
    ResumeToken {
        request: 0,
        rows: 1,
        row,
        inside,
    }
}

/// The finalizer of SplitMix64 (Steele, Lea and Flood, 2014), which is a bijection.
#[inline]
fn mix(word: u64) -> u64 {
    let word = (word ^ word >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ word >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ word >> 31
}

/// Odd, so that multiplying by it is a bijection.
fn column_hash(row_hash: u64, family: FamilyId, qualifier: &[u8]) -> u64 {
    xxh3_64_with_seed(qualifier, row_hash ^ u64::from(family.0)) | 1
}

fn point_hash(timestamp: i64, commit_ts: CommitTs) -> u64 {
    let origin = u64::from(commit_ts.epoch) << 16 | u64::from(commit_ts.region.0);
    mix(mix(mix(timestamp.cast_unsigned()) ^ commit_ts.hlc.0) ^ origin)
}

fn value_word(value: &[u8]) -> u64 {
    value.try_into().map_or_else(|_| xxh3_64(value), u64::from_be_bytes)
}

impl Fingerprint {
    /// Adds cells of one column, each as the hash of its point, the word of its value and the value's length.
    #[inline]
    fn add(&mut self, column: u64, cells: impl ExactSizeIterator<Item = (u64, u64, usize)>) {
        let (count, mut sum, mut bytes, mut numbers) = (cells.len(), 0u64, 0, 0);
        for (point, value, length) in cells {
            sum = sum.wrapping_add(mix(point ^ value));
            bytes += length;
            numbers += usize::from(length == size_of::<u64>());
        }
        self.hash = self.hash.wrapping_add(column.wrapping_mul(sum));
        self.cells += count as u64;
        self.bytes += count as u64 * CELL_BYTES + bytes as u64;
        self.stored_bytes += (bytes - numbers * (size_of::<u64>() - STORED_NUMBER_BYTES)) as u64;
    }

    fn add_cell(&mut self, cell: &CellRef<'_>, is_series: bool) {
        self.stored_bytes += if is_series {
            0
        } else {
            STORED_KEY_BYTES + cell.qualifier.len()
        } as u64;
        let column = column_hash(xxh3_64(cell.row), cell.family, cell.qualifier);
        let point = point_hash(cell.timestamp, cell.commit_ts);
        self.add(
            column,
            std::iter::once((point, value_word(cell.value), cell.value.len())),
        );
    }
}

/// Sums whole rows. A row without visible cells leaves no trace, because only some replicas may still store it.
#[derive(Default)]
struct Rows {
    series: Vec<FamilyId>,
    bytes_max: u64,
    /// The rows without a cell that the piece may still pass over; `None` for any number.
    empty_rows_left: Option<u64>,
    piece: Fingerprint,
    /// The row after which the next piece starts. Empty until the piece has a row.
    last_row: Vec<u8>,
    /// The current row, which is not in `piece` yet.
    row: Vec<u8>,
    of_row: Fingerprint,
    /// What it counts for in addition to its size.
    penalty: u64,
    points: Vec<u64>,
}

impl Rows {
    fn row_fits(&self) -> bool {
        self.of_row.bytes + self.penalty <= self.bytes_max.saturating_mul(ROW_PIECES_MAX)
    }

    /// Returns true if the piece can take another row.
    fn finish_row(&mut self) -> bool {
        if !self.row_fits() {
            return false;
        }
        let row = std::mem::take(&mut self.of_row);
        self.penalty = 0;
        if row.cells > 0 {
            self.piece.stored_bytes += row.stored_bytes;
            self.piece.hash = self.piece.hash.wrapping_add(row.hash);
            (self.piece.cells, self.piece.bytes) = (self.piece.cells + row.cells, self.piece.bytes + row.bytes);
            std::mem::swap(&mut self.last_row, &mut self.row);
        } else if let Some(left) = self.empty_rows_left.as_mut().filter(|_| !self.row.is_empty()) {
            if *left == 0 {
                std::mem::swap(&mut self.last_row, &mut self.row);
                return false;
            }
            *left -= 1;
        }
        self.piece.bytes < self.bytes_max.max(1)
    }
}

impl BlockSink for Rows {
    fn row(&mut self, row: &[u8]) -> Option<Hlc> {
        self.finish_row().then(|| row.clone_into(&mut self.row))?;
        Some(Hlc::MIN)
    }

    fn block(&mut self, block: &mut VisibleBlock<'_>) -> Result<bool, Malformed> {
        let (row, family) = (xxh3_64(block.row), block.family);
        block.for_each_column(|column| {
            if column.has_new_points {
                self.points.clear();
                (self.points).extend(column.points.iter().map(|at| point_hash(at.timestamp, at.commit_ts)));
            }
            let name = column_hash(row, family, column.qualifier);
            match column.cells {
                Cells::Words(words) => {
                    let cells = self.points.iter().zip(words);
                    (self.of_row).add(name, cells.map(|(point, word)| (*point, *word, size_of::<u64>())));
                }
                Cells::Any { indexes, values, arena } => {
                    let cells = indexes.iter().zip(values).map(|(index, value)| {
                        let word = value.as_word().unwrap_or_else(|| value.with_bytes(arena, value_word));
                        (self.points[*index as usize], word, value.len())
                    });
                    self.of_row.add(name, cells);
                }
            }
        })?;
        Ok(self.row_fits())
    }

    fn cell(&mut self, cell: &CellRef<'_>) -> bool {
        let is_series = self.series.contains(&cell.family);
        self.of_row.add_cell(cell, is_series);
        self.penalty += if is_series {
            0
        } else {
            (CELLS_LAYOUT_FACTOR - 1) * CELL_BYTES
        };
        self.row_fits()
    }
}
