//! The request IDs of batches: the key intervals of recent client batches that this tablet holds, so that a retry does
//! not write their rows again with a later commit timestamp (INV-23, ADR 20).
//!
//! ```text
//! state key   := 'b' | order u64 be
//! state value := 0x01 | id(16) | expiry_ms u64 | first key slice | last key slice | fingerprint | [origin]
//! origin      := first commit_ts(14) | xxh3 of the batch u64
//! ```
//! A request ID alone would not do, because regions split a table differently: a tablet may have received only some of
//! the rows of a retry. Every request with an ID holds all outstanding rows of its batch between its smallest and its
//! greatest key, so that interval identifies the rows. Their [`Fingerprint`] exposes a different batch under the same
//! request ID. Intervals are evicted oldest first.
//!
//! The limits are constants because they decide what apply does, which must be the same on every replica (INV-21).

use crate::apply::fingerprint::Fingerprint;
use crate::apply::idempotency::RequestId;
use crate::command::codec::{expect_end, get_commit_ts, put_commit_ts};
use crate::state_keys::PREFIX_BATCH_REQUEST_ID;
use std::collections::{BTreeMap, VecDeque};
use tidemark_base::codec::{Malformed, Reader, put_slice};
use tidemark_base::{CommitTs, PackedBatch, RowRange, RowRef, limits};
use xxhash_rust::xxh3::xxh3_64;

/// How long an interval is kept after its commit timestamp, in log time: four default retry deadlines.
pub(crate) const RETENTION_MS: u64 = 120_000;
/// Maximum memory of one tablet's intervals.
const BYTES_MAX: usize = 8 << 20;
/// The memory charged for an interval in addition to its keys.
const OVERHEAD_BYTES: usize = 192;
/// Maximum number of intervals per request ID. Each row of a retry is compared with all of them.
const INTERVALS_PER_REQUEST_ID_MAX: usize = 64;
/// Maximum number of expired intervals evicted at a time, which bounds the work per entry.
const EXPIRE_STEP: usize = 256;

/// An inclusive interval of row keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyInterval {
    first: Box<[u8]>,
    last: Box<[u8]>,
}

impl KeyInterval {
    /// The smallest interval that contains the rows. `None` if there are none, or if one is a range delete, which has
    /// no single key.
    pub(crate) fn of<'a>(rows: impl Iterator<Item = RowRef<'a>>) -> Option<KeyInterval> {
        let mut bounds: Option<(&[u8], &[u8])> = None;
        for row in rows {
            let RowRef::Mutation { row: key, .. } = row else {
                return None;
            };
            bounds = Some(bounds.map_or((key, key), |(first, last)| (first.min(key), last.max(key))));
        }
        bounds.map(|(first, last)| KeyInterval {
            first: first.into(),
            last: last.into(),
        })
    }

    pub(crate) fn contains(&self, row: &RowRef<'_>) -> bool {
        matches!(row, RowRef::Mutation { row: key, .. } if *self.first <= **key && **key <= *self.last)
    }

    pub(crate) fn ends(&self) -> [&[u8]; 2] {
        [&self.first, &self.last]
    }

    pub(crate) fn lies_in(&self, range: &RowRange) -> bool {
        range.contains(&self.first) && range.contains(&self.last)
    }

    fn includes(&self, other: &KeyInterval) -> bool {
        self.first <= other.first && other.last <= self.last
    }

    fn charge(&self) -> usize {
        OVERHEAD_BYTES + self.first.len() + self.last.len()
    }
}

/// The local write that has stored a whole batch. An identical retry learns its commit timestamps from this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    first: CommitTs,
    batch_hash: u64,
}

impl Origin {
    pub(crate) fn of(first: CommitTs, batch: &PackedBatch) -> Origin {
        let batch_hash = xxh3_64(batch.bytes());
        Origin { first, batch_hash }
    }

    fn get(r: &mut Reader<'_>) -> Result<Option<Origin>, Malformed> {
        if r.remaining() == 0 {
            return Ok(None);
        }
        Ok(Some(Origin {
            first: get_commit_ts(r)?,
            batch_hash: r.u64()?,
        }))
    }
}

/// The record that a tablet holds every row of a batch within an interval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WrittenInterval {
    pub(crate) request_id: RequestId,
    /// In milliseconds since the Unix epoch, by log time.
    pub(crate) expiry_ms: u64,
    pub(crate) keys: KeyInterval,
    pub(crate) fingerprint: Fingerprint,
    pub(crate) origin: Option<Origin>,
}

impl WrittenInterval {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(64 + self.keys.first.len() + self.keys.last.len());
        out.push(1);
        out.extend_from_slice(&self.request_id);
        out.extend_from_slice(&self.expiry_ms.to_le_bytes());
        put_slice(&mut out, &self.keys.first);
        put_slice(&mut out, &self.keys.last);
        self.fingerprint.put(&mut out);
        if let Some(origin) = self.origin {
            put_commit_ts(&mut out, origin.first);
            out.extend_from_slice(&origin.batch_hash.to_le_bytes());
        }
        out
    }

    pub(crate) fn decode(value: &[u8]) -> Result<WrittenInterval, Malformed> {
        let mut r = Reader::new(value);
        if r.u8()? != 1 {
            return Err(Malformed("not a batch request ID record of format 1"));
        }
        let written = WrittenInterval {
            request_id: r.array()?,
            expiry_ms: r.u64()?,
            keys: KeyInterval {
                first: r.slice(limits::ROW_BYTES_MAX, "row key too long")?.into(),
                last: r.slice(limits::ROW_BYTES_MAX, "row key too long")?.into(),
            },
            fingerprint: Fingerprint::get(&mut r)?,
            origin: Origin::get(&mut r)?,
        };
        expect_end(&r)?;
        Ok(written)
    }
}

pub(crate) fn key(order: u64) -> Vec<u8> {
    [PREFIX_BATCH_REQUEST_ID, &order.to_be_bytes()].concat()
}

/// The in-memory copy of a tablet's intervals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BatchRequestIds {
    by_request_id: BTreeMap<(RequestId, u64), (KeyInterval, Fingerprint, Option<Origin>)>,
    /// Order, request ID and expiry, oldest first.
    queue: VecDeque<(u64, RequestId, u64)>,
    bytes: usize,
}

impl BatchRequestIds {
    /// The intervals in which the tablet holds the rows of the request ID's batch.
    pub(crate) fn intervals(
        &self,
        request_id: RequestId,
    ) -> impl Iterator<Item = &(KeyInterval, Fingerprint, Option<Origin>)> {
        let of_request_id = self.by_request_id.range((request_id, 0)..=(request_id, u64::MAX));
        of_request_id.map(|(_, written)| written)
    }

    /// The first commit timestamp of the earlier attempt that wrote exactly this batch here.
    pub(crate) fn stored_at(&self, request_id: RequestId, batch: &PackedBatch) -> Option<CommitTs> {
        let batch_hash = xxh3_64(batch.bytes());
        let mut origins = self.intervals(request_id).filter_map(|(.., origin)| *origin);
        origins
            .find(|origin| origin.batch_hash == batch_hash)
            .map(|origin| origin.first)
    }

    /// The order under which to store the interval. `None` if it adds nothing, or if its request ID has too many.
    pub(crate) fn order_for(&self, written: &WrittenInterval) -> Option<u64> {
        let mut known = self.intervals(written.request_id).enumerate();
        let needless =
            known.any(|(at, (keys, ..))| at + 1 >= INTERVALS_PER_REQUEST_ID_MAX || keys.includes(&written.keys));
        (!needless).then(|| self.queue.back().map_or(1, |(order, ..)| order + 1))
    }

    /// Adds an interval whose order is above all others.
    pub(crate) fn insert(&mut self, order: u64, written: WrittenInterval) {
        self.bytes += written.keys.charge();
        self.queue.push_back((order, written.request_id, written.expiry_ms));
        self.by_request_id.insert(
            (written.request_id, order),
            (written.keys, written.fingerprint, written.origin),
        );
    }

    /// Removes the oldest intervals while they are expired or exceed the memory limit, and returns their orders.
    pub(crate) fn evict(&mut self, now_ms: u64) -> Vec<u64> {
        let mut evicted = Vec::new();
        while let Some(&(order, request_id, expiry_ms)) = self.queue.front() {
            let expired = expiry_ms <= now_ms && evicted.len() < EXPIRE_STEP;
            if !expired && self.bytes <= BYTES_MAX {
                break;
            }
            self.queue.pop_front();
            self.bytes -= self
                .by_request_id
                .remove(&(request_id, order))
                .map_or(0, |(keys, ..)| keys.charge());
            evicted.push(order);
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(request_id: u128, first: &[u8], last: &[u8]) -> WrittenInterval {
        WrittenInterval {
            request_id: request_id.to_le_bytes(),
            expiry_ms: 4,
            keys: KeyInterval {
                first: first.into(),
                last: last.into(),
            },
            fingerprint: Fingerprint::default(),
            origin: None,
        }
    }

    fn add(request_ids: &mut BatchRequestIds, written: WrittenInterval) -> bool {
        let order = request_ids.order_for(&written);
        order.map(|order| request_ids.insert(order, written)).is_some()
    }

    #[test]
    fn a_record_has_the_documented_bytes() {
        let record = written(u128::MAX, b"a", b"bc");
        let golden = [
            &[1][..],
            &[255; 16],
            &[4, 0, 0, 0, 0, 0, 0, 0],
            b"\x01a\x02bc",
            &[0; 32],
        ]
        .concat();
        assert_eq!(record.encode(), golden);
        assert_eq!(WrittenInterval::decode(&golden).unwrap(), record);
        assert_eq!(key(258), [b'b', 0, 0, 0, 0, 0, 0, 1, 2]);
    }

    #[test]
    fn memory_is_bounded_and_the_oldest_interval_goes_first() {
        let mut request_ids = BatchRequestIds::default();
        let long = [7; limits::ROW_BYTES_MAX];
        for request_id in 0..2_000 {
            assert!(add(&mut request_ids, written(request_id, &long, &long)));
            request_ids.evict(0);
            assert!(request_ids.bytes <= BYTES_MAX);
        }
        let known = |request_id: u128| request_ids.intervals(request_id.to_le_bytes()).count();
        assert_eq!((known(0), known(1_999)), (0, 1));
        while !request_ids.evict(4).is_empty() {}
        assert_eq!(request_ids, BatchRequestIds::default());
    }

    #[test]
    fn a_request_id_has_a_bounded_number_of_distinct_intervals() {
        let mut request_ids = BatchRequestIds::default();
        assert!(add(&mut request_ids, written(1, b"a", b"c")));
        assert!(!add(&mut request_ids, written(1, b"b", b"c")));
        let added = (0..=255).filter(|n| add(&mut request_ids, written(2, &[*n], &[*n])));
        assert_eq!(added.count(), INTERVALS_PER_REQUEST_ID_MAX);
    }
}
