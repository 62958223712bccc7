//! Pages. Blocks are stored as the server sent them. The keys, timestamps and values of other cells are stored apart,
//! because each compresses better among its like.
//!
//! ```text
//! page       := zstd frame of: 'B' 0x02 | replaced | structure slice | timestamps slice | values slice | blocks slice
//! replaced   := n varint, n x (start slice | bounded u8 | [end slice]) | n varint, n x bucket varint, ascending
//! structure  := per cell: flags u8 (1 new row, 2 new family, 4 new qualifier)
//!               | [shared prefix varint, suffix slice] | [family u32] | [qualifier slice] | value length varint
//! timestamps := per cell: the zigzag varint of the difference from the previous one
//! blocks     := packed blocks (tidemark_base::blocks)
//! ```

use crate::error::{self, blocking};
use crate::id::BackupId;
use crate::manifest::FileRef;
use crate::manifest::Unreadable;
use crate::store::Store;
use bytes::{Buf, Bytes};
use std::collections::VecDeque;
use std::io::Read;
use tidemark_base::blocks::{PackedBlock, for_each_block};
use tidemark_base::cells::PackedCell;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::limits::{QUALIFIER_BYTES_MAX, ROW_BYTES_MAX};
use tidemark_base::{FamilyId, RowRange, TimestampRange};
use xxhash_rust::xxh3::xxh3_64;

const MAGIC: [u8; 2] = [b'B', 2];
const NEW_ROW: u8 = 1;
const NEW_FAMILY: u8 = 2;
const NEW_QUALIFIER: u8 = 4;
const BUCKETS: usize = 1 << 14;
const ZSTD_LEVEL: i32 = 1;
/// Far above the largest page that a server sends.
const PAGE_BYTES_MAX: usize = 64 << 20;

/// The rows for which a page has all cells, so that those of older layers do not count.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Replaced {
    pub(crate) ranges: Vec<RowRange>,
    /// The buckets whose rows are replaced, in ascending order. `bucket_of` gives a row's bucket.
    pub(crate) buckets: Vec<u32>,
}

pub(crate) fn bucket_of(row: &[u8]) -> u32 {
    (xxh3_64(row) % BUCKETS as u64) as u32
}

impl Replaced {
    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty() && self.buckets.is_empty()
    }

    pub(crate) fn contains(&self, row: &[u8]) -> bool {
        self.ranges.iter().any(|range| range.contains(row))
            || (!self.buckets.is_empty() && self.buckets.binary_search(&bucket_of(row)).is_ok())
    }

    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.ranges.len() as u64);
        for range in &self.ranges {
            put_slice(out, &range.start);
            out.push(u8::from(range.end.is_some()));
            if let Some(end) = &range.end {
                put_slice(out, end);
            }
        }
        put_varint(out, self.buckets.len() as u64);
        for bucket in &self.buckets {
            put_varint(out, u64::from(*bucket));
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Replaced, Malformed> {
        let key = |r: &mut Reader<'_>| {
            r.slice(ROW_BYTES_MAX + 1, "row key too long")
                .map(Bytes::copy_from_slice)
        };
        let mut replaced = Replaced::default();
        for _ in 0..r.length(BUCKETS, "too many replaced ranges")? {
            let start = key(r)?;
            let end = if r.u8()? == 0 { None } else { Some(key(r)?) };
            replaced.ranges.push(RowRange { start, end });
        }
        for _ in 0..r.length(BUCKETS, "too many replaced buckets")? {
            replaced.buckets.push(r.length(BUCKETS, "unknown bucket")? as u32);
        }
        Ok(replaced)
    }
}

/// Builds a page from cells in row order.
#[derive(Default)]
pub(crate) struct PageWriter {
    structure: Vec<u8>,
    timestamps: Vec<u8>,
    values: Vec<u8>,
    row: Vec<u8>,
    family: u32,
    qualifier: Vec<u8>,
    timestamp: i64,
    pub(crate) cells: u64,
}

impl PageWriter {
    pub(crate) fn push(&mut self, cell: PackedCell<'_>) {
        let (flags_at, out) = (self.structure.len(), &mut self.structure);
        out.push(0);
        if self.row != cell.row {
            out[flags_at] |= NEW_ROW;
            let shared = self.row.iter().zip(cell.row).take_while(|(a, b)| a == b).count();
            put_varint(out, shared as u64);
            put_slice(out, &cell.row[shared..]);
            cell.row.clone_into(&mut self.row);
        }
        if self.family != cell.family.0 {
            out[flags_at] |= NEW_FAMILY;
            self.family = cell.family.0;
            out.extend_from_slice(&self.family.to_le_bytes());
        }
        if self.qualifier != cell.qualifier {
            out[flags_at] |= NEW_QUALIFIER;
            put_slice(out, cell.qualifier);
            cell.qualifier.clone_into(&mut self.qualifier);
        }
        put_varint(out, cell.value.len() as u64);
        self.values.extend_from_slice(cell.value);
        let delta = cell.timestamp.wrapping_sub(self.timestamp);
        put_varint(&mut self.timestamps, ((delta << 1) ^ (delta >> 63)).cast_unsigned());
        self.timestamp = cell.timestamp;
        self.cells += 1;
    }

    pub(crate) fn finish(self, replaced: &Replaced, blocks: &[u8]) -> std::io::Result<Vec<u8>> {
        let mut out = MAGIC.to_vec();
        replaced.put(&mut out);
        for stream in [&self.structure[..], &self.timestamps, &self.values, blocks] {
            put_slice(&mut out, stream);
        }
        zstd::bulk::compress(&out, ZSTD_LEVEL)
    }
}

/// A [`PackedBlock`] that shares the memory of its page.
#[derive(Debug)]
pub(crate) struct Block {
    pub(crate) row: Bytes,
    pub(crate) family: FamilyId,
    pub(crate) timestamps: TimestampRange,
    pub(crate) cells: u64,
    pub(crate) data: Bytes,
}

/// A decompressed page.
#[derive(Debug, Default)]
pub(crate) struct Page {
    pub(crate) replaced: Replaced,
    pub(crate) cells: CellReader,
    pub(crate) blocks: VecDeque<Block>,
}

/// A cursor over the cells of a page that are not in blocks. The public fields are the current cell.
#[derive(Debug, Default)]
pub(crate) struct CellReader {
    structure: Bytes,
    timestamps: Bytes,
    values: Bytes,
    pub(crate) row: Vec<u8>,
    pub(crate) family: u32,
    pub(crate) qualifier: Vec<u8>,
    pub(crate) timestamp: i64,
    pub(crate) value: Bytes,
}

impl Page {
    /// Reads, checks and decompresses a page.
    pub(crate) async fn read(store: &Store, id: &BackupId, page: &FileRef) -> error::Result<Page> {
        let bytes = store.read(id, page).await?;
        let opened = blocking(move || Page::open(&bytes)).await?;
        opened.map_err(|error| match error {
            Malformed::NEWER => Unreadable::Unsupported.of_file(store, id, &page.name),
            _ => store.damaged(id, &page.name, format!("has {error}")),
        })
    }

    /// Decompresses a page. The cursor is before the first cell.
    pub(crate) fn open(file: &[u8]) -> Result<Page, Malformed> {
        let mut bytes = Vec::new();
        let decoder = zstd::stream::read::Decoder::with_buffer(file);
        let read = decoder.and_then(|decoder| Read::take(decoder, PAGE_BYTES_MAX as u64).read_to_end(&mut bytes));
        read.map_err(|_| Malformed("not a Zstandard frame"))?;
        let bytes = Bytes::from(bytes);
        let mut r = Reader::new(&bytes);
        match r.array()? {
            MAGIC => {}
            [b'B', format] if format > MAGIC[1] => return Err(Malformed::NEWER),
            _ => return Err(Malformed("not a page of format 2")),
        }
        let replaced = Replaced::read(&mut r)?;
        let mut stream = || {
            r.slice(PAGE_BYTES_MAX, "page too long")
                .map(|part| bytes.slice_ref(part))
        };
        let cells = CellReader {
            structure: stream()?,
            timestamps: stream()?,
            values: stream()?,
            ..CellReader::default()
        };
        let (packed, mut blocks) = (stream()?, VecDeque::new());
        for_each_block(&packed, |block: PackedBlock<'_>| {
            blocks.push_back(Block {
                row: packed.slice_ref(block.row),
                family: block.family,
                timestamps: block.timestamps,
                cells: block.cells,
                data: packed.slice_ref(block.data),
            });
        })?;
        Ok(Page {
            replaced,
            cells,
            blocks,
        })
    }
}

impl CellReader {
    /// Moves to the next cell. Returns false at the end.
    pub(crate) fn advance(&mut self) -> Result<bool, Malformed> {
        if self.structure.is_empty() {
            return Ok(false);
        }
        let mut r = Reader::new(&self.structure);
        let flags = r.u8()?;
        if flags & NEW_ROW != 0 {
            let shared = r.length(self.row.len(), "the shared prefix is too long")?;
            self.row.truncate(shared);
            self.row.extend_from_slice(r.slice(ROW_BYTES_MAX, "row key too long")?);
        }
        if flags & NEW_FAMILY != 0 {
            self.family = r.u32()?;
        }
        if flags & NEW_QUALIFIER != 0 {
            r.slice(QUALIFIER_BYTES_MAX, "qualifier too long")?
                .clone_into(&mut self.qualifier);
        }
        let length = r.length(self.values.len(), "a value exceeds the page")?;
        self.value = self.values.split_to(length);
        let mut times = Reader::new(&self.timestamps);
        let zigzag = times.varint()?;
        let delta = (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
        self.timestamp = self.timestamp.wrapping_add(delta);
        let (structure, timestamps) = (r.position(), times.position());
        self.structure.advance(structure);
        self.timestamps.advance(timestamps);
        Ok(true)
    }
}
