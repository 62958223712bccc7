//! Tracks the feed's bounds and size in memory. They are queried often, and a RocksDB seek would have to step over the
//! deletions left by trims.

use std::collections::VecDeque;

/// A change to the feed.
pub(super) enum FeedChange {
    Put { seq: u64, bytes: u64 },
    Trim { below: u64 },
}

/// Bounds and size of the feed.
#[derive(Debug, Default)]
pub(super) struct FeedMeter {
    bounds: Option<(u64, u64)>,
    /// (last sequence number, bytes) of consecutive chunks of the feed, oldest first.
    chunks: VecDeque<(u64, u64)>,
}

/// A chunk is closed at this size, which is the granularity of accounting for trims.
const CHUNK_BYTES: u64 = 1 << 20;
/// Above this count, chunks are merged in pairs.
const CHUNKS_MAX: usize = 4_096;

impl FeedMeter {
    /// Starts from the feed found on disk at opening.
    pub(super) fn from_disk(bounds: Option<(u64, u64)>, bytes: u64) -> FeedMeter {
        FeedMeter {
            bounds,
            chunks: bounds.map(|(_, last)| (last, bytes)).into_iter().collect(),
        }
    }

    /// The first and last sequence number.
    pub(super) fn bounds(&self) -> Option<(u64, u64)> {
        self.bounds
    }

    /// The approximate size in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.chunks.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Applies a committed change.
    pub(super) fn apply(&mut self, change: &FeedChange) {
        match *change {
            FeedChange::Put { seq, bytes } => self.put(seq, bytes),
            FeedChange::Trim { below } => self.trim(below),
        }
    }

    fn put(&mut self, seq: u64, bytes: u64) {
        self.bounds = Some(match self.bounds {
            Some((first, last)) => (first.min(seq), last.max(seq)),
            None => (seq, seq),
        });
        match self.chunks.back_mut() {
            Some((last, size)) if *size < CHUNK_BYTES => {
                *last = seq.max(*last);
                *size += bytes;
            }
            _ => self.chunks.push_back((seq, bytes)),
        }
        if self.chunks.len() > CHUNKS_MAX {
            let old: Vec<(u64, u64)> = self.chunks.drain(..).collect();
            self.chunks = old
                .chunks(2)
                .map(|pair| (pair[pair.len() - 1].0, pair.iter().map(|(_, bytes)| bytes).sum()))
                .collect();
        }
    }

    fn trim(&mut self, below: u64) {
        self.bounds = self
            .bounds
            .and_then(|(first, last)| (below <= last).then_some((first.max(below), last)));
        while self.chunks.front().is_some_and(|(last, _)| *last < below) {
            self.chunks.pop_front();
        }
    }
}

/// Parses a feed key.
pub(super) fn sequence(key: &[u8]) -> Option<u64> {
    key.try_into().ok().map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_and_bytes_follow_the_changes() {
        let mut meter = FeedMeter::default();
        for seq in 1..=10 {
            meter.apply(&FeedChange::Put {
                seq,
                bytes: CHUNK_BYTES,
            });
        }
        assert_eq!((meter.bounds(), meter.bytes()), (Some((1, 10)), 10 * CHUNK_BYTES));
        meter.apply(&FeedChange::Trim { below: 4 });
        assert_eq!((meter.bounds(), meter.bytes()), (Some((4, 10)), 7 * CHUNK_BYTES));
        meter.apply(&FeedChange::Trim { below: 2 });
        assert_eq!(meter.bounds(), Some((4, 10)));
        meter.apply(&FeedChange::Trim { below: 11 });
        assert_eq!((meter.bounds(), meter.bytes()), (None, 0));
        for seq in 11..10_000 {
            meter.apply(&FeedChange::Put {
                seq,
                bytes: CHUNK_BYTES,
            });
        }
        assert!(meter.chunks.len() <= CHUNKS_MAX);
        assert_eq!(meter.bytes(), 9_989 * CHUNK_BYTES);
    }
}
