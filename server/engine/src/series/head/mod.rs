//! [`MemoryHead`]: recent series writes in memory, by row and time block (ADR 67).
//!
//! ```text
//! index -> row -> record -> record …       one for each family and time block of the row
//!                   |
//!                 chunk -> chunk …         newest first; each has room for more points than the one before
//!
//! chunk := commit number u32 of each point | header | points
//! ```
//! A write appends to a chunk, so it costs a hash lookup and a copy. A chunk's header and any prefix of its points are
//! a valid part, so a reader sees a snapshot by ignoring the points of later commits. Rows are sorted only for scans.

mod cursor;
#[cfg(test)]
mod tests;

pub(crate) use cursor::HeadCursor;

use super::journal::{Write, for_each_write};
use super::limits::HEAD_RECORD_BYTES_TARGET;
use super::parts::Parts;
use crate::key;
use bytes::Bytes;
use hashbrown::{DefaultHashBuilder, HashTable};
use parking_lot::{Mutex, RwLock};
use std::hash::BuildHasher;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use tidemark_base::FamilyId;
use tidemark_base::codec::Malformed;

const NONE: u32 = u32::MAX;
const COMMIT_BYTES: usize = size_of::<u32>();
/// A page takes a quarter of what the head has, within these bounds, so that idle tablets stay small.
const PAGE_BYTES: (usize, usize) = (4 << 10, 1 << 20);
/// Chunks double up to this many points, and then grow with their record up to this size.
const CHUNK_POINTS: usize = 16;
const CHUNK_BYTES_MAX: usize = 64 << 10;
/// A write searches this many of its row's newest records, and otherwise starts another. Readers unite them.
const SEARCHED_RECORDS_MAX: usize = 16;
/// About this many records show the usual timestamps and columns of a head.
const SAMPLED_RECORDS: usize = 512;
/// Rows sorted per acquisition of the lock that the writer needs: a few milliseconds of work.
const SORTED_ROWS_PER_LOCK: usize = 8 << 10;

/// A scan reads ahead for this many rows at a time: the last lines of the newest chunks of each.
const READ_AHEAD_ROWS: usize = 16;
const READ_AHEAD_CHUNKS: usize = 2;
const READ_AHEAD_LINES: usize = 6;
const CACHE_LINE_BYTES: usize = 64;

/// Where some bytes are.
#[derive(Clone, Copy)]
struct Span {
    page: u32,
    at: u32,
    len: u32,
}

struct Row {
    key: Span,
    hash: u32,
    /// The newest.
    record: u32,
}

struct Record {
    start: i64,
    family: FamilyId,
    previous: u32,
    /// The commit that created it, and the latest commit that has added to it.
    first_commit: u32,
    last_commit: u32,
    /// The newest.
    chunk: u32,
    bytes: u32,
}

struct Chunk {
    /// Where the chunk's bytes are. The span's length is that of the header alone.
    data: Span,
    previous: u32,
    width: u32,
    points: u16,
    capacity: u16,
}

/// Reused from one record to the next.
#[derive(Default)]
struct PartBuffers {
    chunks: Vec<u32>,
    /// A chunk's header, followed by its later points.
    tail: Vec<u8>,
}

#[derive(Default)]
struct Content {
    pages: Vec<Vec<u8>>,
    page_bytes: usize,
    hasher: DefaultHashBuilder,
    index: HashTable<u32>,
    rows: Vec<Row>,
    records: Vec<Record>,
    chunks: Vec<Chunk>,
}

/// Writes since a point in the journal. It has one writer and any number of readers.
pub(crate) struct MemoryHead {
    content: RwLock<Content>,
    commits: AtomicU32,
    /// The first rows, in key order.
    order: Mutex<Arc<Vec<u32>>>,
    is_frozen: AtomicBool,
    is_oversized: AtomicBool,
    bytes: AtomicU64,
    /// The memory of all heads of the node.
    total_bytes: Arc<AtomicU64>,
}

impl MemoryHead {
    pub(crate) fn new(total_bytes: Arc<AtomicU64>) -> MemoryHead {
        MemoryHead {
            content: RwLock::default(),
            commits: AtomicU32::new(0),
            order: Mutex::default(),
            is_frozen: AtomicBool::new(false),
            is_oversized: AtomicBool::new(false),
            bytes: AtomicU64::new(0),
            total_bytes,
        }
    }

    /// Adds the encoded writes of one commit, and calls `each` for every one.
    pub(crate) fn append(&self, writes: &[u8], mut each: impl FnMut(&Write<'_>)) -> Result<(), Malformed> {
        let mut content = self.content.write();
        let commit = self.commits.load(Ordering::Relaxed);
        let appended = for_each_write(writes, |write| {
            if content.append(&write, commit) > HEAD_RECORD_BYTES_TARGET {
                self.is_oversized.store(true, Ordering::Relaxed);
            }
            each(&write);
        });
        self.commits.store(commit + 1, Ordering::Release);
        let bytes = content.bytes();
        let added = bytes - self.bytes.swap(bytes, Ordering::Relaxed);
        self.total_bytes.fetch_add(added, Ordering::Relaxed);
        appended
    }

    /// Notes that no more writes will come, so that a sort holds nobody up.
    pub(crate) fn freeze(&self) {
        self.is_frozen.store(true, Ordering::Relaxed);
    }

    /// The number of commits so far. They are numbered from 0.
    pub(crate) fn commits(&self) -> u32 {
        self.commits.load(Ordering::Acquire)
    }

    /// The number of rows.
    pub(crate) fn rows(&self) -> usize {
        self.content.read().rows.len()
    }

    /// Sorts the rows now, so that no read has to.
    pub(crate) fn sort(&self) {
        self.sorted_rows(true);
    }

    /// Sorts the rows, and returns those that begin the second and each later group of `length` rows.
    pub(crate) fn divide_rows(&self, length: usize) -> Vec<Bytes> {
        let order = self.sorted_rows(true).unwrap_or_default();
        let content = self.content.read();
        let first_rows = order.iter().step_by(length).skip(1);
        first_rows.map(|row| key::unescaped(content.key(*row))).collect()
    }

    /// The memory that it takes; 0 if it is empty.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// True if a record has become too large for a reader to copy.
    pub(crate) fn is_oversized(&self) -> bool {
        self.is_oversized.load(Ordering::Relaxed)
    }

    /// Calls `each` with the parts of some records, which are like all.
    pub(crate) fn for_each_sample(&self, mut each: impl FnMut(&Parts)) {
        let content = self.content.read();
        let mut buffers = PartBuffers::default();
        let mut parts = Parts::default();
        // An odd step does not keep meeting the same family of each row.
        let step = (content.records.len() / SAMPLED_RECORDS) | 1;
        for at in (0..content.records.len() as u32).step_by(step) {
            parts.clear();
            content.for_each_part(at, &(0..u32::MAX), &mut buffers, &mut |part| parts.push(part));
            each(&parts);
        }
    }

    /// All rows in key order. `None` if `may_wait` is false and more than a moment's work is needed.
    fn sorted_rows(&self, may_wait: bool) -> Option<Arc<Vec<u32>>> {
        let mut order = if may_wait {
            self.order.lock()
        } else {
            self.order.try_lock()?
        };
        let rows = self.content.read().rows.len();
        if !may_wait && rows - order.len() > SORTED_ROWS_PER_LOCK / 8 {
            return None;
        }
        let is_frozen = self.is_frozen.load(Ordering::Relaxed);
        let step = if is_frozen { rows } else { SORTED_ROWS_PER_LOCK };
        while order.len() < rows {
            let added = order.len() as u32..rows.min(order.len() + step) as u32;
            *order = Arc::new(self.content.read().merge_rows(&order, added));
        }
        Some(order.clone())
    }
}

impl Drop for MemoryHead {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.bytes(), Ordering::Relaxed);
    }
}

/// The table takes its positions from the low bits of a hash, and its tags from the high ones.
fn widen(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

impl Content {
    fn bytes(&self) -> u64 {
        // A row also takes a slot of the index and a place in the order.
        let rows = self.rows.capacity() * (size_of::<Row>() + 12);
        let lists = self.records.capacity() * size_of::<Record>() + self.chunks.capacity() * size_of::<Chunk>();
        (self.page_bytes + rows + lists) as u64
    }

    fn key(&self, row: u32) -> &[u8] {
        let Span { page, at, len } = self.rows[row as usize].key;
        &self.pages[page as usize][at as usize..][..len as usize]
    }

    fn find_row(&self, key: &[u8]) -> Result<u32, u32> {
        let hash = self.hasher.hash_one(key) as u32;
        let found = self.index.find(widen(hash), |row| self.key(*row) == key);
        found.copied().ok_or(hash)
    }

    /// The records of a row, newest first.
    fn records_of(&self, row: u32) -> impl Iterator<Item = (u32, &Record)> {
        let get = |at: u32| Some((at, self.records.get(at as usize)?));
        std::iter::successors(get(self.rows[row as usize].record), move |(_, last)| get(last.previous))
    }

    /// Reserves `before + bytes.len() + after` bytes, and copies `bytes` into them.
    fn allocate(&mut self, before: usize, bytes: &[u8], after: usize) -> Span {
        let needed = before + bytes.len() + after;
        if (self.pages.last()).is_none_or(|page| page.capacity() - page.len() < needed) {
            let size = (self.page_bytes / 4).clamp(PAGE_BYTES.0, PAGE_BYTES.1).max(needed);
            self.pages.push(Vec::with_capacity(size));
            self.page_bytes += size;
        }
        let page = self.pages.len() - 1;
        let out = &mut self.pages[page];
        let at = out.len();
        out.resize(at + needed, 0);
        out[at + before..][..bytes.len()].copy_from_slice(bytes);
        Span {
            page: page as u32,
            at: at as u32,
            len: bytes.len() as u32,
        }
    }

    /// Finds or creates the record for a write.
    fn record_for(&mut self, write: &Write<'_>, commit: u32) -> usize {
        let row = self.find_row(write.row).unwrap_or_else(|hash| {
            let (key, row, record) = (self.allocate(0, write.row, 0), self.rows.len() as u32, NONE);
            self.rows.push(Row { key, hash, record });
            let rehash = |row: &u32| widen(self.rows[*row as usize].hash);
            self.index.insert_unique(widen(hash), row, rehash);
            row
        });
        let is_it = |(_, record): &(u32, &Record)| (record.family, record.start) == (write.family, write.start);
        if let Some((at, _)) = self.records_of(row).take(SEARCHED_RECORDS_MAX).find(is_it) {
            return at as usize;
        }
        let at = self.records.len();
        self.records.push(Record {
            start: write.start,
            family: write.family,
            previous: std::mem::replace(&mut self.rows[row as usize].record, at as u32),
            first_commit: commit,
            last_commit: commit,
            chunk: NONE,
            bytes: 0,
        });
        at
    }

    /// Returns the size of the record.
    fn append(&mut self, write: &Write<'_>, commit: u32) -> usize {
        let (at, width) = (self.record_for(write, commit), write.body.len());
        let Record { chunk, bytes, .. } = self.records[at];
        let is_alike =
            |chunk: &&Chunk| write.is_point() && chunk.width as usize == width && self.part(chunk, 0) == write.header;
        let last = self.chunks.get(chunk as usize).filter(is_alike);
        if last.is_none_or(|last| last.points == last.capacity) {
            let room =
                (bytes as usize / 4).clamp(CHUNK_POINTS.saturating_mul(width).min(CHUNK_BYTES_MAX), CHUNK_BYTES_MAX);
            let doubled = last.map_or(1, |last| 2 * usize::from(last.capacity));
            let capacity = doubled.min(room / width.max(1)).max(1);
            let data = self.allocate(capacity * COMMIT_BYTES, write.header, capacity * width);
            self.records[at].chunk = self.chunks.len() as u32;
            self.chunks.push(Chunk {
                data,
                previous: chunk,
                width: width as u32,
                points: 0,
                capacity: capacity as u16,
            });
        }
        let record = &mut self.records[at];
        let chunk = &mut self.chunks[record.chunk as usize];
        let data = &mut self.pages[chunk.data.page as usize][chunk.data.at as usize..];
        let (points, first) = (usize::from(chunk.points), chunk.header_at() + chunk.data.len as usize);
        data[points * COMMIT_BYTES..][..COMMIT_BYTES].copy_from_slice(&commit.to_le_bytes());
        data[first + points * width..][..width].copy_from_slice(write.body);
        chunk.points += 1;
        record.last_commit = commit;
        record.bytes = record.bytes.saturating_add(width as u32);
        record.bytes as usize
    }

    /// A chunk's header and its first points.
    fn part(&self, chunk: &Chunk, points: usize) -> &[u8] {
        let data = &self.pages[chunk.data.page as usize][chunk.data.at as usize..];
        &data[chunk.header_at()..][..chunk.data.len as usize + points * chunk.width as usize]
    }

    /// Brings the newest points of some rows into the processor's cache. A scan follows five pointers for each row, in
    /// the order of the keys and not of memory. Following them one level at a time lets the cache misses overlap.
    fn read_ahead(&self, rows: &[u32]) {
        let mut next = [NONE; READ_AHEAD_ROWS];
        let mut touched = 0;
        for (next, row) in next.iter_mut().zip(rows) {
            *next = self.rows[*row as usize].record;
        }
        for (next, row) in next.iter_mut().zip(rows) {
            touched ^= self.key(*row)[0];
            *next = self.records[*next as usize].chunk;
        }
        for _ in 0..READ_AHEAD_CHUNKS {
            let chunks = next.map(|at| self.chunks.get(at as usize));
            next = chunks.map(|chunk| chunk.map_or(NONE, |chunk| chunk.previous));
            for chunk in chunks.into_iter().flatten() {
                let part = self.part(chunk, usize::from(chunk.points));
                touched ^= self.commits_of(chunk)[0][0];
                let lines = part.iter().rev().step_by(CACHE_LINE_BYTES).take(READ_AHEAD_LINES);
                touched ^= lines.fold(part[0], |all, byte| all ^ byte);
            }
        }
        std::hint::black_box(touched);
    }

    /// The commit number of each point of a chunk.
    fn commits_of(&self, chunk: &Chunk) -> &[[u8; COMMIT_BYTES]] {
        let data = &self.pages[chunk.data.page as usize][chunk.data.at as usize..];
        data[..usize::from(chunk.points) * COMMIT_BYTES].as_chunks().0
    }

    /// Calls `each` with what these commits wrote to a record, oldest first.
    fn for_each_part(&self, record: u32, commits: &Range<u32>, buffers: &mut PartBuffers, each: &mut dyn FnMut(&[u8])) {
        let mut at = self.records[record as usize].chunk;
        while let Some(chunk) = self.chunks.get(at as usize) {
            buffers.chunks.push(at);
            at = chunk.previous;
            if commits.start > 0 && u32::from_le_bytes(self.commits_of(chunk)[0]) < commits.start {
                break;
            }
        }
        while let Some(chunk) = buffers.chunks.pop().map(|at| &self.chunks[at as usize]) {
            let numbers = self.commits_of(chunk);
            let before = |end: u32| numbers.partition_point(|commit| u32::from_le_bytes(*commit) < end);
            let points = before(commits.start)..before(commits.end);
            if points.is_empty() {
                continue;
            }
            let part = self.part(chunk, points.end);
            if points.start == 0 {
                each(part);
                continue;
            }
            self.part(chunk, 0).clone_into(&mut buffers.tail);
            let skipped = self.part(chunk, points.start).len();
            buffers.tail.extend_from_slice(&part[skipped..]);
            each(&buffers.tail);
        }
    }

    /// Sorts rows by the eight bytes after their common prefix, which spares most comparisons a cache miss.
    fn sort(&self, rows: Range<u32>) -> Vec<(u64, u32)> {
        let first = self.key(rows.start);
        let shared = |limit: usize, row| {
            first[..limit]
                .iter()
                .zip(self.key(row))
                .take_while(|(a, b)| a == b)
                .count()
        };
        let common = rows.clone().fold(first.len(), shared);
        let abbreviate = |row: u32| {
            let (rest, mut word) = (&self.key(row)[common..], [0; 8]);
            word.iter_mut().zip(rest).for_each(|(to, from)| *to = *from);
            (u64::from_be_bytes(word), row)
        };
        let mut sorted: Vec<(u64, u32)> = rows.map(abbreviate).collect();
        sorted.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| self.key(a.1).cmp(self.key(b.1))));
        sorted
    }

    /// Sorts `added` into `sorted`.
    fn merge_rows(&self, mut sorted: &[u32], added: Range<u32>) -> Vec<u32> {
        debug_assert!(!added.is_empty(), "no rows were added");
        let mut merged = Vec::with_capacity(sorted.len() + added.len());
        for (_, row) in self.sort(added) {
            let precedes = |other: &u32| self.key(*other) < self.key(row);
            // Galloping, because the next place is usually near.
            let mut steps = std::iter::successors(Some(1), |step| Some(step * 2));
            let reach = steps.find(|step| !sorted.get(step - 1).is_some_and(precedes));
            let near = &sorted[..reach.unwrap_or(0).min(sorted.len())];
            let (before, after) = sorted.split_at(near.partition_point(precedes));
            merged.extend_from_slice(before);
            merged.push(row);
            sorted = after;
        }
        merged.extend_from_slice(sorted);
        merged
    }
}

impl Chunk {
    fn header_at(&self) -> usize {
        usize::from(self.capacity) * COMMIT_BYTES
    }
}
