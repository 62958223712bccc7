//! Atomic writes to the in-memory engine: buffers operations and applies them under one lock.

use super::MemoryEngine;
use crate::api::{EngineError, WriteBatch, WriteSize};
use crate::entry_batch::EntryBatch;
use crate::key::{self, check_family, scoped_family};
use crate::mutants;
use crate::range_entry::{RangeTombstone, limit_key};
use crate::row_cache::RowCacheBatch;
use crate::series::transfer::BlockReader;
use bytes::Bytes;
use std::sync::Arc;
use tidemark_base::{CellRef, CommitTs, TombstoneRef, VersionLimit};
use tidemark_runtime::mutant;

pub(super) struct MemoryBatch<'a> {
    engine: &'a MemoryEngine,
    row_cache: RowCacheBatch<'a>,
    ops: Vec<Op>,
    size: WriteSize,
    newest_tombstone: CommitTs,
    invalid: Option<String>,
}

enum Op {
    RowEntry(Bytes, Bytes),
    Range(RangeTombstone),
    Limit(VersionLimit),
    Feed(u64, Bytes),
    TrimFeed(u64),
    Change(u64, Bytes),
    State(Bytes, Option<Bytes>),
    DeleteStates(Vec<u8>, Vec<u8>),
    /// Removes the entries in a key range. Only a mutant uses this.
    DeleteRange(Vec<u8>, Vec<u8>),
}

impl<'a> MemoryBatch<'a> {
    pub(super) fn new(engine: &'a MemoryEngine) -> MemoryBatch<'a> {
        MemoryBatch {
            engine,
            row_cache: RowCacheBatch::begin(&engine.row_cache),
            ops: Vec::new(),
            size: WriteSize::default(),
            newest_tombstone: CommitTs::MIN,
            invalid: None,
        }
    }

    fn push_entry(&mut self, key: Vec<u8>, value: Vec<u8>) {
        mutant!(TieByArrival => mutants::ties(&key, &value, |from, to| self.ops.push(Op::DeleteRange(from, to))));
        self.size.entries += 1;
        self.size.bytes += key.len() + value.len();
        self.ops.push(Op::RowEntry(key.into(), value.into()));
    }
}

impl WriteBatch for MemoryBatch<'_> {
    fn put_cell(&mut self, cell: CellRef<'_>) {
        self.invalid = self.invalid.take().or_else(|| check_family(cell.family));
        self.row_cache.put(&cell);
        let key = key::cell_key(
            cell.row,
            cell.family,
            cell.qualifier,
            cell.timestamp,
            cell.commit_ts,
            cell.value,
        );
        self.push_entry(key, [&[key::VALUE_LIVE], cell.value].concat());
    }

    fn put_tombstone(&mut self, tombstone: TombstoneRef<'_>) {
        self.newest_tombstone = self.newest_tombstone.max(tombstone.commit_ts);
        match key::tombstone_key(tombstone) {
            Some(key) => {
                self.row_cache.delete(tombstone.row, scoped_family(tombstone));
                self.push_entry(key, vec![key::VALUE_TOMBSTONE]);
            }
            None => {
                self.row_cache.delete_range();
                let range = RangeTombstone::new(tombstone);
                self.size.entries += 1;
                self.size.bytes += range.key().len();
                self.ops.push(Op::Range(range));
            }
        }
    }

    fn put_limit(&mut self, limit: &VersionLimit) {
        self.row_cache.delete_range();
        self.size.entries += 1;
        self.size.bytes += limit_key(limit).len();
        self.ops.push(Op::Limit(limit.clone()));
    }

    fn import(&mut self, entry_batch: &EntryBatch) {
        let schema = self.engine.inner.lock().schema.clone();
        let mut reader = BlockReader::default();
        let imported = entry_batch.import(self, schema.as_deref(), |batch, record| {
            record.cells(&mut reader, |cell| batch.put_cell(cell))
        });
        if let Err(e) = imported {
            self.invalid.get_or_insert(format!("invalid entry batch: {e}"));
        }
    }

    fn put_feed(&mut self, seq: u64, bytes: &[u8]) {
        self.size.bytes += 8 + bytes.len();
        self.ops.push(Op::Feed(seq, Bytes::copy_from_slice(bytes)));
    }

    fn trim_feed(&mut self, below_seq: u64) {
        self.ops.push(Op::TrimFeed(below_seq));
    }

    fn put_change(&mut self, seq: u64, bytes: &[u8]) {
        self.size.bytes += bytes.len();
        self.ops.push(Op::Change(seq, Bytes::copy_from_slice(bytes)));
    }

    fn put_state(&mut self, key: &[u8], value: &[u8]) {
        self.size.bytes += key.len() + value.len();
        let value = Bytes::copy_from_slice(value);
        self.ops.push(Op::State(Bytes::copy_from_slice(key), Some(value)));
    }

    fn delete_state(&mut self, key: &[u8]) {
        self.size.bytes += key.len();
        self.ops.push(Op::State(Bytes::copy_from_slice(key), None));
    }

    fn delete_states(&mut self, from: &[u8], below: &[u8]) {
        self.size.bytes += from.len() + below.len();
        self.ops.push(Op::DeleteStates(from.to_vec(), below.to_vec()));
    }

    fn size(&self) -> WriteSize {
        self.size
    }

    fn commit(self: Box<Self>) -> Result<(), EngineError> {
        if let Some(invalid) = self.invalid {
            return Err(EngineError::Invalid(invalid));
        }
        let mut inner = self.engine.inner.lock();
        inner.check()?;
        match inner.no_space {
            (0, 0) => {}
            (0, left) => {
                inner.no_space.1 = left - 1;
                return Err(EngineError::NoSpace("injected failure".to_owned()));
            }
            (after, _) => inner.no_space.0 = after - 1,
        }
        inner.unflushed_bytes += self.size.bytes as u64;
        inner.entries_written += self.size.entries as u64;
        let now = &mut inner.now;
        now.newest_tombstone = now.newest_tombstone.max(self.newest_tombstone);
        for op in self.ops {
            match op {
                Op::RowEntry(key, value) => {
                    Arc::make_mut(&mut now.entries).insert(key, value);
                }
                Op::Range(range) => {
                    Arc::make_mut(&mut now.ranges).tombstones.insert(range);
                }
                Op::Limit(limit) => Arc::make_mut(&mut now.ranges).insert_limit(limit),
                Op::Feed(seq, bytes) => {
                    Arc::make_mut(&mut now.feed).insert(seq, bytes);
                }
                Op::TrimFeed(below) => {
                    let feed = Arc::make_mut(&mut now.feed);
                    *feed = feed.split_off(&below);
                }
                Op::Change(seq, bytes) => {
                    Arc::make_mut(&mut now.changes).insert(seq, bytes);
                }
                Op::State(key, Some(value)) => {
                    Arc::make_mut(&mut now.state).insert(key, value);
                }
                Op::State(key, None) => {
                    Arc::make_mut(&mut now.state).remove(&key);
                }
                Op::DeleteStates(from, below) => {
                    Arc::make_mut(&mut now.state).retain(|key, _| key[..] < from[..] || key[..] >= below[..]);
                }
                Op::DeleteRange(from, below) => {
                    Arc::make_mut(&mut now.entries).retain(|key, _| key[..] < from[..] || key[..] >= below[..]);
                }
            }
        }
        drop(inner);
        self.row_cache.finish();
        Ok(())
    }
}
