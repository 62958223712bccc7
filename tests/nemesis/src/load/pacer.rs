//! Paces a client's operations and provides its random numbers.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::time::Duration;
use tokio::sync::watch;

/// A client's operation interval, RNG and stop signal.
#[derive(Debug)]
pub(crate) struct Pacer {
    /// The client's ID in the history.
    pub(crate) client: u64,
    /// Seeded by the run's seed and the client ID.
    pub(crate) rng: ChaCha8Rng,
    interval: Duration,
    stop: watch::Receiver<bool>,
}

impl Pacer {
    pub(crate) fn new(seed: u64, client: u64, interval_ms: u64, stop: watch::Receiver<bool>) -> Pacer {
        Pacer {
            client,
            rng: ChaCha8Rng::seed_from_u64(seed.wrapping_mul(1_000_003).wrapping_add(client)),
            interval: Duration::from_millis(interval_ms),
            stop,
        }
    }

    /// Waits for the interval ±50%. Returns false when the load stops.
    pub(crate) async fn tick(&mut self) -> bool {
        let wait = self.interval.mul_f64(self.rng.random_range(0.5..1.5));
        // Both a stop signal and a dropped sender end the wait early.
        let stopped = self.stop.wait_for(|stop| *stop);
        tokio::time::timeout(wait, stopped).await.is_err()
    }
}
