//! Batch tokens: the key intervals of recent client batches that this tablet holds, so that a retry does not write
//! their rows again with a later commit timestamp (INV-23, ADR 20).
//!
//! ```text
//! state key   := 'b' | order u64 be
//! state value := 0x01 | token(16) | expiry_ms u64 | first key slice | last key slice | fingerprint
//! ```
//! A token alone would not do, because regions split a table differently: a tablet may have received only some of the
//! rows of a retry. Every request with a token holds all outstanding rows of its batch between its smallest and its
//! greatest key, so that interval identifies the rows. Their [`Fingerprint`] exposes a different batch under the same
//! token. Intervals are evicted oldest first.
//!
//! The limits are constants because they decide what apply does, which must be the same on every replica (INV-21).

use crate::apply::fingerprint::Fingerprint;
use crate::apply::idempotency::Token;
use crate::command::codec::expect_end;
use std::collections::{BTreeMap, VecDeque};
use tidemark_base::codec::{Malformed, Reader, put_slice};
use tidemark_base::{RowRange, RowRef, limits};

pub(crate) const PREFIX: &[u8] = b"b";
/// How long an interval is kept after its commit timestamp, in log time: four default retry deadlines.
pub(crate) const RETENTION_MS: u64 = 120_000;
/// Maximum memory of one tablet's intervals.
const BYTES_MAX: usize = 8 << 20;
/// The memory charged for an interval in addition to its keys.
const OVERHEAD_BYTES: usize = 192;
/// Maximum number of intervals per token. Each row of a retry is compared with all of them.
const INTERVALS_PER_TOKEN_MAX: usize = 64;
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

/// The record that a tablet holds every row of a batch within an interval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WrittenInterval {
    pub(crate) token: Token,
    /// In milliseconds since the Unix epoch, by log time.
    pub(crate) expiry_ms: u64,
    pub(crate) keys: KeyInterval,
    pub(crate) fingerprint: Fingerprint,
}

impl WrittenInterval {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(64 + self.keys.first.len() + self.keys.last.len());
        out.push(1);
        out.extend_from_slice(&self.token);
        out.extend_from_slice(&self.expiry_ms.to_le_bytes());
        put_slice(&mut out, &self.keys.first);
        put_slice(&mut out, &self.keys.last);
        self.fingerprint.put(&mut out);
        out
    }

    pub(crate) fn decode(value: &[u8]) -> Result<WrittenInterval, Malformed> {
        let mut r = Reader::new(value);
        if r.u8()? != 1 {
            return Err(Malformed("not a batch token record of format 1"));
        }
        let written = WrittenInterval {
            token: r.array()?,
            expiry_ms: r.u64()?,
            keys: KeyInterval {
                first: r.slice(limits::ROW_BYTES_MAX, "row key too long")?.into(),
                last: r.slice(limits::ROW_BYTES_MAX, "row key too long")?.into(),
            },
            fingerprint: Fingerprint::get(&mut r)?,
        };
        expect_end(&r)?;
        Ok(written)
    }
}

pub(crate) fn key(order: u64) -> Vec<u8> {
    [PREFIX, &order.to_be_bytes()].concat()
}

/// The in-memory copy of a tablet's intervals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BatchTokens {
    by_token: BTreeMap<(Token, u64), (KeyInterval, Fingerprint)>,
    /// Order, token and expiry, oldest first.
    queue: VecDeque<(u64, Token, u64)>,
    bytes: usize,
}

impl BatchTokens {
    /// The intervals in which the tablet holds the rows of the token's batch.
    pub(crate) fn intervals(&self, token: Token) -> impl Iterator<Item = &(KeyInterval, Fingerprint)> {
        let of_token = self.by_token.range((token, 0)..=(token, u64::MAX));
        of_token.map(|(_, written)| written)
    }

    /// The order under which to store the interval. `None` if it adds nothing, or if its token has too many.
    pub(crate) fn order_for(&self, written: &WrittenInterval) -> Option<u64> {
        let mut known = self.intervals(written.token).enumerate();
        let needless = known.any(|(at, (keys, _))| at + 1 >= INTERVALS_PER_TOKEN_MAX || keys.includes(&written.keys));
        (!needless).then(|| self.queue.back().map_or(1, |(order, ..)| order + 1))
    }

    /// Adds an interval whose order is above all others.
    pub(crate) fn insert(&mut self, order: u64, written: WrittenInterval) {
        self.bytes += written.keys.charge();
        self.queue.push_back((order, written.token, written.expiry_ms));
        self.by_token
            .insert((written.token, order), (written.keys, written.fingerprint));
    }

    /// Removes the oldest intervals while they are expired or exceed the memory limit, and returns their orders.
    pub(crate) fn evict(&mut self, now_ms: u64) -> Vec<u64> {
        let mut evicted = Vec::new();
        while let Some(&(order, token, expiry_ms)) = self.queue.front() {
            let expired = expiry_ms <= now_ms && evicted.len() < EXPIRE_STEP;
            if !expired && self.bytes <= BYTES_MAX {
                break;
            }
            self.queue.pop_front();
            self.bytes -= self
                .by_token
                .remove(&(token, order))
                .map_or(0, |(keys, _)| keys.charge());
            evicted.push(order);
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(token: u128, first: &[u8], last: &[u8]) -> WrittenInterval {
        WrittenInterval {
            token: token.to_le_bytes(),
            expiry_ms: 4,
            keys: KeyInterval {
                first: first.into(),
                last: last.into(),
            },
            fingerprint: Fingerprint::default(),
        }
    }

    fn add(tokens: &mut BatchTokens, written: WrittenInterval) -> bool {
        let order = tokens.order_for(&written);
        order.map(|order| tokens.insert(order, written)).is_some()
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
        let mut tokens = BatchTokens::default();
        let long = [7; limits::ROW_BYTES_MAX];
        for token in 0..2_000 {
            assert!(add(&mut tokens, written(token, &long, &long)));
            tokens.evict(0);
            assert!(tokens.bytes <= BYTES_MAX);
        }
        let known = |token: u128| tokens.intervals(token.to_le_bytes()).count();
        assert_eq!((known(0), known(1_999)), (0, 1));
        while !tokens.evict(4).is_empty() {}
        assert_eq!(tokens, BatchTokens::default());
    }

    #[test]
    fn a_token_has_a_bounded_number_of_distinct_intervals() {
        let mut tokens = BatchTokens::default();
        assert!(add(&mut tokens, written(1, b"a", b"c")));
        assert!(!add(&mut tokens, written(1, b"b", b"c")));
        let added = (0..=255).filter(|n| add(&mut tokens, written(2, &[*n], &[*n])));
        assert_eq!(added.count(), INTERVALS_PER_TOKEN_MAX);
    }
}
