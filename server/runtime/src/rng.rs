//! The seeded random number generator, the server's only source of randomness. One seed reproduces a run.
//!
//! It uses ChaCha8 because that stream is portable and stable, so a seed in a bug report stays valid. The default
//! generator of the `rand` crate may change between releases. Keys come from [`random_secret`] instead.

use parking_lot::Mutex;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// A seeded random stream that many tasks may share. Clones draw from the same sequence, not from copies of it.
#[derive(Clone)]
pub struct RngSource {
    seed: u64,
    /// A plain lock is enough: a draw takes nanoseconds and never spans an await.
    stream: Arc<Mutex<ChaCha8Rng>>,
}

impl RngSource {
    /// Creates the stream determined by `seed`.
    pub fn from_seed(seed: u64) -> RngSource {
        RngSource {
            seed,
            stream: Arc::new(Mutex::new(ChaCha8Rng::seed_from_u64(seed))),
        }
    }

    /// Creates a stream with a seed from the operating system.
    pub fn from_os() -> RngSource {
        RngSource::from_seed(rand::rng().next_u64())
    }

    /// The seed that started the stream.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Derives an independent stream, for a component whose draws must not affect those of others.
    pub fn fork(&self) -> RngSource {
        RngSource::from_seed(self.next_u64())
    }

    /// The next 64 bits.
    pub fn next_u64(&self) -> u64 {
        self.stream.lock().next_u64()
    }

    /// Fills `bytes` with random data.
    pub fn fill(&self, bytes: &mut [u8]) {
        self.stream.lock().fill_bytes(bytes);
    }

    /// A uniformly distributed number in `range`. An empty range yields its start.
    pub fn range(&self, range: Range<u64>) -> u64 {
        let width = range.end.saturating_sub(range.start);
        if width == 0 {
            return range.start;
        }
        // Multiply and shift (Lemire 2019) without the rejection step: its bias is below width / 2^64.
        range.start + ((u128::from(self.next_u64()) * u128::from(width)) >> 64) as u64
    }

    /// Returns a uniformly distributed number in `0.0..1.0`, such as the random number that a backoff needs.
    pub fn fraction(&self) -> f64 {
        // An `f64` holds 53 bits exactly.
        (self.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// A uniformly distributed duration between 0.5 and 1.5 times `around`, to desynchronise timeouts and retries.
    pub fn jitter(&self, around: Duration) -> Duration {
        let nanos = u64::try_from(around.as_nanos()).unwrap_or(u64::MAX).min(u64::MAX / 2);
        Duration::from_nanos(nanos / 2 + self.range(0..nanos.saturating_add(1)))
    }
}

/// 256 bits for a key, from a cryptographic generator that the operating system seeds.
pub fn random_secret() -> [u8; 32] {
    let mut secret = [0; 32];
    rand::rng().fill_bytes(&mut secret);
    secret
}

impl fmt::Debug for RngSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RngSource")
            .field("seed", &self.seed)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_always_gives_the_same_sequence() {
        let draws = |seed| {
            let rng = RngSource::from_seed(seed);
            [rng.next_u64(), rng.next_u64()]
        };
        assert_eq!(draws(1), draws(1));
        assert_ne!(draws(1), draws(2));
        // Golden: a seed in an old bug report must still reproduce its run.
        assert_eq!(RngSource::from_seed(1).next_u64(), GOLDEN_FIRST_OF_SEED_1);
    }

    const GOLDEN_FIRST_OF_SEED_1: u64 = 7_424_550_030_962_593_201;

    #[test]
    fn clones_share_the_sequence_and_forks_do_not() {
        let rng = RngSource::from_seed(9);
        let clone = rng.clone();
        assert_ne!(rng.next_u64(), clone.next_u64());
        let (left, right) = (RngSource::from_seed(9).fork(), RngSource::from_seed(9).fork());
        assert_eq!(left.next_u64(), right.next_u64());
    }

    #[test]
    fn ranges_hold_their_bounds_and_reach_both_ends() {
        let rng = RngSource::from_seed(3);
        let drawn: Vec<u64> = (0..1_000).map(|_| rng.range(10..14)).collect();
        assert!(drawn.iter().all(|n| (10..14).contains(n)));
        assert!((10..14).all(|n| drawn.contains(&n)));
        assert_eq!(rng.range(5..5), 5);
        assert!(rng.range(0..u64::MAX) < u64::MAX);
    }

    #[test]
    fn fractions_cover_the_unit_interval() {
        let rng = RngSource::from_seed(6);
        let drawn: Vec<f64> = (0..1_000).map(|_| rng.fraction()).collect();
        assert!(drawn.iter().all(|n| (0.0..1.0).contains(n)));
        assert!(drawn.iter().any(|n| *n < 0.1) && drawn.iter().any(|n| *n > 0.9));
    }

    #[test]
    fn jitter_stays_around_its_middle() {
        let rng = RngSource::from_seed(4);
        let around = Duration::from_millis(100);
        let drawn: Vec<Duration> = (0..1_000).map(|_| rng.jitter(around)).collect();
        assert!(drawn.iter().all(|d| *d >= around / 2 && *d <= around * 3 / 2));
        assert!(drawn.iter().any(|d| *d < around) && drawn.iter().any(|d| *d > around));
        assert_eq!(rng.jitter(Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn fill_reaches_every_byte() {
        let rng = RngSource::from_seed(5);
        let mut seen = [false; 33];
        for _ in 0..20 {
            let mut bytes = [0u8; 33];
            rng.fill(&mut bytes);
            for (slot, byte) in seen.iter_mut().zip(bytes) {
                *slot |= byte != 0;
            }
        }
        assert!(seen.iter().all(|s| *s));
    }
}
