//! A fast, seekable random number generator whose output is the same on every machine.

use std::convert::Infallible;

/// SplitMix64 (Steele, Lea and Flood, 2014). Each state is the previous one plus a constant, so it can start anywhere.
/// It is implemented here because a seed's output must never change, and generating a reading must cost less than
/// sending it.
#[derive(Clone, Copy, Debug)]
pub struct SplitMix64(u64);

const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

impl SplitMix64 {
    /// Seeds a generator from a list of coordinates (seed, device, point, …).
    pub fn at(parts: &[u64]) -> SplitMix64 {
        let mut rng = SplitMix64(0);
        for part in parts {
            rng.0 = rng.bits() ^ *part;
        }
        rng.bits();
        rng
    }

    /// 64 random bits.
    pub fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GAMMA);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number below `bound`, which must be positive. The bias is under 2^-32 for the bounds used here.
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.bits()) * u128::from(bound)) >> 64) as u64
    }
}

/// Lets `rand_distr` sample from this generator.
impl rand::TryRng for SplitMix64 {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok((self.bits() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.bits())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        rand::rand_core::utils::fill_bytes_via_next_word(bytes, || self.try_next_u64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_for_given_coordinates_never_changes() {
        let mut rng = SplitMix64::at(&[1, 2, 3]);
        assert_eq!(
            [rng.bits(), rng.bits()],
            [SplitMix64::at(&[1, 2, 3]).bits(), {
                let mut again = SplitMix64::at(&[1, 2, 3]);
                again.bits();
                again.bits()
            }]
        );
        // The published first outputs for state 0.
        let mut zero = SplitMix64(0);
        assert_eq!(
            [zero.bits(), zero.bits()],
            [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4]
        );
        assert_ne!(SplitMix64::at(&[1, 2, 3]).bits(), SplitMix64::at(&[1, 3, 2]).bits());
    }

    #[test]
    fn numbers_stay_in_their_bounds_and_reach_them() {
        let mut rng = SplitMix64::at(&[7]);
        let drawn: Vec<u64> = (0..1_000).map(|_| rng.below(10)).collect();
        assert!((0..10).all(|n| drawn.contains(&n)) && drawn.iter().all(|n| *n < 10));
    }
}
