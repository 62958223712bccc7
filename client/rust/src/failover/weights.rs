//! Assigns rows to regions by weight, with rendezvous hashing (ADR 51).
//!
//! Each region draws a number from its name and the row key, and the best draw wins. So a row moves only to a region
//! whose weight has grown relative to that of its own, and the rows of a failed region spread over the others.
//!
//! The hash must never change: clients of different versions would send the same row to different regions.

/// One region's share of the rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Share {
    /// The region's index.
    pub(crate) region: usize,
    seed: u64,
    weight: u32,
}

impl Share {
    pub(crate) fn new(region: usize, name: &str, weight: u32) -> Share {
        assert!(weight > 0, "a region without weight has no share");
        let seed = mix(fnv1a(name.as_bytes()));
        Share { region, seed, weight }
    }

    /// Exponentially distributed at the rate `weight`, so the chance of being the least is proportional to it.
    fn draw(&self, row_hash: u64) -> f64 {
        let uniform = ((mix(row_hash ^ self.seed) >> 12) as f64 + 0.5) / (1u64 << 52) as f64;
        -uniform.ln() / f64::from(self.weight)
    }
}

/// The region of a row. `None` if there are no shares.
pub(crate) fn region_of(shares: &[Share], row: &[u8]) -> Option<usize> {
    let row_hash = fnv1a(row);
    let draws = shares.iter().map(|share| (share.draw(row_hash), share.region));
    draws.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, region)| region)
}

fn fnv1a(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

/// The SplitMix64 finalizer: a bijection in which every input bit affects every output bit.
pub(crate) fn mix(x: u64) -> u64 {
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assign(weights: &[u32]) -> Vec<usize> {
        let regions = ["east", "west", "north"].into_iter().zip(weights).enumerate();
        let shares: Vec<Share> = regions
            .map(|(at, (name, weight))| Share::new(at, name, *weight))
            .collect();
        let region = |n| region_of(&shares, format!("device-{n:05}").as_bytes()).unwrap();
        (0..20_000).map(region).collect()
    }

    #[test]
    fn shares_follow_the_weights_and_the_hash_is_fixed() {
        let regions = assign(&[70, 25, 5]);
        let count = |region| regions.iter().filter(|at| **at == region).count();
        assert_eq!([0, 1, 2].map(count), [13_992, 4_969, 1_039]);
    }

    #[test]
    fn rows_move_only_to_the_region_that_gains() {
        let (before, after) = (assign(&[70, 5, 25]), assign(&[70, 30, 25]));
        assert_ne!(before, after);
        assert!(before.iter().zip(&after).all(|(old, new)| old == new || *new == 1));
    }
}
