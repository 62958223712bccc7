//! The feed and the change log of the in-memory engine.

use super::MemoryEngine;
use crate::api::{Changes, EngineError, Feed, FeedRecord};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Feed for MemoryEngine {
    fn feed(&self, from_seq: u64, bytes_max: usize) -> Result<Vec<FeedRecord>, EngineError> {
        self.damage.read()?;
        let feed = self.inner.lock().now.feed.clone();
        Ok(records(&feed, from_seq, bytes_max))
    }

    fn feed_bounds(&self) -> Result<Option<(u64, u64)>, EngineError> {
        let feed = &self.inner.lock().now.feed;
        Ok(feed
            .first_key_value()
            .zip(feed.last_key_value())
            .map(|(a, b)| (*a.0, *b.0)))
    }

    fn feed_bytes(&self) -> u64 {
        self.feed_bytes_from(0)
    }

    fn feed_bytes_from(&self, seq: u64) -> u64 {
        let feed = &self.inner.lock().now.feed;
        feed.range(seq..).map(|(_, record)| 8 + record.len() as u64).sum()
    }
}

impl Changes for MemoryEngine {
    fn changes(&self, from_seq: u64, bytes_max: usize) -> Result<Vec<FeedRecord>, EngineError> {
        self.damage.read()?;
        Ok(records(&self.inner.lock().now.changes, from_seq, bytes_max))
    }

    fn drop_changes(&self, through_seq: u64, _all: bool) -> Result<(), EngineError> {
        let inner = &mut *self.inner.lock();
        for content in [&mut inner.now, &mut inner.durable] {
            Arc::make_mut(&mut content.changes).retain(|seq, _| *seq > through_seq);
        }
        Ok(())
    }
}

fn records(log: &BTreeMap<u64, Bytes>, from_seq: u64, bytes_max: usize) -> Vec<FeedRecord> {
    let mut records = Vec::new();
    let mut bytes = 0;
    for (seq, record) in log.range(from_seq..) {
        bytes += record.len();
        if !records.is_empty() && bytes > bytes_max {
            break;
        }
        records.push(FeedRecord {
            seq: *seq,
            bytes: record.clone(),
        });
    }
    records
}
