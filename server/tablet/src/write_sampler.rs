//! Samples the keys of the rows that a leader writes, from which a split by load takes its key.

use bytes::Bytes;
use tidemark_base::{PackedBatch, RowRef};
use xxhash_rust::xxh3::xxh3_64;

/// The most keys that are held until they are taken.
const KEYS_MAX: usize = 512;

/// Picks one row in `every`, on average. The gaps vary, because devices tend to write in a fixed order.
#[derive(Default)]
pub(crate) struct WriteSampler {
    /// 0 while nothing is sampled.
    every: u64,
    /// Rows to pass before the next sample.
    gap: u64,
    taken: u64,
    keys: Vec<Bytes>,
}

impl WriteSampler {
    pub(crate) fn offer(&mut self, batch: &PackedBatch) {
        if self.every == 0 {
            return;
        }
        let (mut rows, mut left) = (batch.rows(), batch.rows_len() as u64);
        while self.gap < left && self.keys.len() < KEYS_MAX {
            if let Some(RowRef::Mutation { row, .. }) = rows.nth(self.gap as usize) {
                self.keys.push(Bytes::copy_from_slice(row));
            }
            left -= self.gap + 1;
            self.taken += 1;
            self.gap = xxh3_64(&self.taken.to_le_bytes()) % self.every.saturating_mul(2).saturating_sub(1);
        }
        self.gap = self.gap.saturating_sub(left);
    }

    /// Returns the keys so far, and continues at this rate.
    pub(crate) fn take(&mut self, every: u64) -> Vec<Bytes> {
        self.every = every;
        self.gap = self.gap.min(every.saturating_mul(2));
        std::mem::take(&mut self.keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{BatchBuilder, FamilyId};

    #[test]
    fn a_repeating_order_is_sampled_evenly_and_within_the_bound() {
        let mut builder = BatchBuilder::new();
        for row in 0..10u8 {
            builder.begin_row(&[row]).unwrap();
            builder.put(FamilyId(1), b"q", 1, b"v").unwrap();
            builder.end_row().unwrap();
        }
        let (batch, mut sampler) = (builder.finish().unwrap(), WriteSampler::default());
        let mut sample = |every, batches| {
            sampler.take(every);
            (0..batches).for_each(|_| sampler.offer(&batch));
            sampler.take(0)
        };
        assert!(sample(0, 100).is_empty());
        let keys = sample(100, 3_000);
        let low = keys.iter().filter(|key| key[0] < 5).count();
        assert!((250..350).contains(&keys.len()), "{}", keys.len());
        assert!((110..190).contains(&low), "{low}");
        assert_eq!(sample(1, 100).len(), KEYS_MAX);
    }
}
