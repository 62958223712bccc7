//! Embedded RocksDB, as a baseline for the storage engine without network, replication, schema or series layout.

use super::{Store, StoreEnv, StoreInfo};
use crate::dataset::Dataset;
use crate::load::{Batch, Sender};
use crate::process::disk_bytes;
use anyhow::Result;
use rocksdb::{CompactOptions, DB, DBCompressionType, IteratorMode, Options, WriteBatch, WriteOptions};
use std::path::PathBuf;
use std::sync::Arc;
use tidemark_bench::fleet;

/// What a record holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Record {
    /// One value, keyed by device, metric and time.
    Cell,
    /// All values of a point, keyed by device and time.
    Point,
}

pub(super) struct Rocks {
    store: Arc<DB>,
    dir: PathBuf,
    record: Record,
    dataset: Dataset,
}

pub(super) fn start(env: &StoreEnv, record: Record) -> Result<Rocks> {
    let dir = env.dir.join("data");
    let mut options = Options::default();
    options.create_if_missing(true);
    // The library's own default, Snappy, is not compiled in.
    options.set_compression_type(DBCompressionType::Lz4);
    options.increase_parallelism(std::thread::available_parallelism().map_or(2, |n| n.get() as i32));
    Ok(Rocks {
        store: Arc::new(DB::open(&options, &dir)?),
        dir,
        record,
        dataset: env.dataset.clone(),
    })
}

impl Store for Rocks {
    fn info(&self) -> StoreInfo {
        StoreInfo {
            version: "11.8, as in Tidemark".to_owned(),
            copies: 1,
            is_synced: true,
            durability: "one fsync of its log per batch",
            how: match self.record {
                Record::Cell => "embedded; a record per cell, synced write batches; LZ4, a thread per core",
                Record::Point => "embedded; a record per point with its values packed, otherwise the same",
            },
        }
    }

    fn pids(&self) -> Vec<u32> {
        Vec::new()
    }

    fn sender(&self) -> Result<Box<dyn Sender>> {
        Ok(Box::new(BatchSender {
            store: self.store.clone(),
            record: self.record,
            names: self.dataset.metric_names(),
        }))
    }

    fn settle(&mut self) -> Result<()> {
        self.store.flush()?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(rocksdb::BottommostLevelCompaction::Force);
        self.store.compact_range_opt(None::<&[u8]>, None::<&[u8]>, &options);
        Ok(())
    }

    fn disk_bytes(&self) -> Result<u64> {
        disk_bytes(&self.dir)
    }

    fn samples(&mut self) -> Result<Option<u64>> {
        let mut records = 0;
        for record in self.store.iterator(IteratorMode::Start) {
            record?;
            records += 1;
        }
        Ok(Some(match self.record {
            Record::Cell => records,
            Record::Point => records * self.dataset.metrics,
        }))
    }

    fn stop(self: Box<Self>) -> Result<()> {
        Ok(())
    }
}

struct BatchSender {
    store: Arc<DB>,
    record: Record,
    names: Vec<String>,
}

impl Sender for BatchSender {
    fn send(&mut self, batch: &Batch) -> Result<()> {
        let mut records = WriteBatch::default();
        let (mut key, mut packed) = (Vec::new(), Vec::new());
        for (device, timestamp, values) in batch.iter() {
            let row = fleet::row(device);
            if self.record == Record::Point {
                packed.clear();
                values.iter().for_each(|value| packed.extend(value.to_be_bytes()));
                key.clear();
                key.extend(row.bytes().chain(timestamp.to_be_bytes()));
                records.put(&key, &packed);
                continue;
            }
            for (name, value) in self.names.iter().zip(values) {
                key.clear();
                key.extend(row.bytes().chain(name.bytes()).chain(timestamp.to_be_bytes()));
                records.put(&key, value.to_be_bytes());
            }
        }
        let mut options = WriteOptions::default();
        options.set_sync(true);
        self.store.write_opt(records, &options)?;
        Ok(())
    }
}
