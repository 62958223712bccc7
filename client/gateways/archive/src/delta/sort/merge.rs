//! Merges files by row, column and timestamp, with one chunk of each open file in memory.
//!
//! A file need not be sorted. If its rows go backwards, it waits until the other files have ended or wait too, and the
//! merge then begins another sorted run.

use super::plan::File;
use crate::delta::encode::rows_of;
use crate::limits::{CHUNK_BYTES, ROW_CHUNK_BYTES};
use delta_kernel::arrow::array::{Array, AsArray, BinaryArray, RecordBatch};
use delta_kernel::arrow::compute::{concat_batches, interleave_record_batch};
use delta_kernel::arrow::datatypes::TimestampMicrosecondType;
use delta_kernel::{KernelError, KernelResult};

pub type Batches = Box<dyn Iterator<Item = KernelResult<RecordBatch>>>;

pub struct Merge<'a> {
    /// The files that have not been opened yet, in the order of their first rows.
    unopened: &'a [File],
    open: &'a dyn Fn(&File) -> KernelResult<Batches>,
    active: Vec<Cursor>,
    waiting: Vec<Cursor>,
}

pub enum Merged {
    /// The next records. The batch ends with a row, unless that row fills a chunk.
    Records(RecordBatch),
    /// The following records begin at an earlier row.
    NextRun,
}

/// An open file.
struct Cursor {
    batches: Batches,
    /// The unmerged records, sorted by row. There is at least one.
    chunk: RecordBatch,
    rows: BinaryArray,
    /// The last row that has been read, which may continue in the next batch.
    rest: Option<RecordBatch>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Key<'a> {
    row: &'a [u8],
    family: &'a str,
    qualifier: &'a [u8],
    timestamp: i64,
    part: usize,
    index: usize,
}

impl<'a> Merge<'a> {
    pub fn new(files: &'a [File], open: &'a dyn Fn(&File) -> KernelResult<Batches>) -> Merge<'a> {
        Merge {
            unopened: files,
            open,
            active: Vec::new(),
            waiting: Vec::new(),
        }
    }

    pub fn advance(&mut self) -> KernelResult<Option<Merged>> {
        while let Some((file, others)) = self.unopened.split_first()
            && self.frontier().is_none_or(|row| file.first() <= row)
        {
            self.unopened = others;
            let batches = Box::new((self.open)(file)?.fuse());
            self.active.extend(Cursor::load(batches, None)?);
        }
        let Some(frontier) = self.frontier().map(<[u8]>::to_vec) else {
            std::mem::swap(&mut self.active, &mut self.waiting);
            return Ok((!self.active.is_empty()).then_some(Merged::NextRun));
        };
        let mut parts = Vec::new();
        for mut cursor in std::mem::take(&mut self.active) {
            let count = count_while(&cursor.rows, |row| row <= frontier.as_slice());
            let left = cursor.rows.len() - count;
            if count > 0 {
                parts.push(cursor.chunk.slice(0, count));
            }
            if left > 0 {
                cursor.chunk = cursor.chunk.slice(count, left);
                cursor.rows = cursor.rows.slice(count, left);
                self.active.push(cursor);
            } else if let Some(next) = Cursor::load(cursor.batches, cursor.rest)? {
                if next.rows.value(0) < frontier.as_slice() {
                    self.waiting.push(next);
                } else {
                    self.active.push(next);
                }
            }
        }
        Ok(Some(Merged::Records(sorted(&parts)?)))
    }

    /// The last row of which every active file has been read.
    fn frontier(&self) -> Option<&[u8]> {
        self.active.iter().map(|cursor| last_row(&cursor.rows)).min()
    }
}

impl Cursor {
    /// Reads the next chunk. `None` at the end of the file.
    fn load(mut batches: Batches, rest: Option<RecordBatch>) -> KernelResult<Option<Cursor>> {
        let mut parts = Vec::from_iter(rest);
        let mut bytes = 0;
        let mut has_more = true;
        while bytes < CHUNK_BYTES || (bytes < ROW_CHUNK_BYTES && is_one_row(&parts)?) {
            let Some(batch) = batches.next().transpose()? else {
                has_more = false;
                break;
            };
            if batch.num_rows() > 0 {
                bytes += batch.get_array_memory_size();
                parts.push(batch);
            }
        }
        let Some(first) = parts.first() else {
            return Ok(None);
        };
        let mut chunk = concat_batches(&first.schema(), &parts)?;
        if !rows_of(&chunk)?.iter().is_sorted() {
            chunk = sorted(&[chunk])?;
        }
        let rows = rows_of(&chunk)?;
        let complete = count_while(rows, |row| row < last_row(rows));
        let mut rest = None;
        if has_more && complete > 0 {
            rest = Some(chunk.slice(complete, chunk.num_rows() - complete));
            chunk = chunk.slice(0, complete);
        }
        Ok(Some(Cursor {
            batches,
            rows: rows_of(&chunk)?.clone(),
            chunk,
            rest,
        }))
    }
}

fn is_one_row(parts: &[RecordBatch]) -> KernelResult<bool> {
    let Some((first, last)) = parts.first().zip(parts.last()) else {
        return Ok(true);
    };
    Ok(rows_of(first)?.value(0) == last_row(rows_of(last)?))
}

fn last_row(rows: &BinaryArray) -> &[u8] {
    rows.value(rows.len() - 1)
}

/// The number of leading records whose row is accepted, by binary search.
pub fn count_while(rows: &BinaryArray, accept: impl Fn(&[u8]) -> bool) -> usize {
    let mut low = 0;
    let mut high = rows.len();
    while low < high {
        let middle = low.midpoint(high);
        if accept(rows.value(middle)) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    low
}

fn sorted(parts: &[RecordBatch]) -> KernelResult<RecordBatch> {
    let mut keys = Vec::with_capacity(parts.iter().map(RecordBatch::num_rows).sum());
    for (part, batch) in parts.iter().enumerate() {
        add_keys(batch, part, &mut keys).ok_or_else(|| KernelError::generic("a file has other column types"))?;
    }
    // This sort merges the parts' sorted runs.
    keys.sort();
    let order = Vec::from_iter(keys.iter().map(|key| (key.part, key.index)));
    Ok(interleave_record_batch(&Vec::from_iter(parts), &order)?)
}

fn add_keys<'a>(batch: &'a RecordBatch, part: usize, keys: &mut Vec<Key<'a>>) -> Option<()> {
    let rows = batch.column_by_name("row")?.as_binary_opt::<i32>()?;
    let families = batch.column_by_name("family")?.as_string_opt::<i32>()?;
    let qualifiers = batch.column_by_name("qualifier")?.as_binary_opt::<i32>()?;
    let timestamps = batch.column_by_name("timestamp")?;
    let timestamps = timestamps.as_primitive_opt::<TimestampMicrosecondType>()?;
    for index in 0..batch.num_rows() {
        keys.push(Key {
            row: rows.value(index),
            family: families.value(index),
            qualifier: qualifiers.value(index),
            timestamp: timestamps.value(index),
            part,
            index,
        });
    }
    Some(())
}
