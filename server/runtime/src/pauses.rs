//! [`Pauses`]: notices that the whole process keeps being stopped, as on a virtual machine that its host starves.

use crate::clock::{SharedClock, next_tick};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const PROBE_INTERVAL: Duration = Duration::from_millis(150);
const PROBES: usize = 15;

/// The latest measurement. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Pauses {
    typical_micros: Arc<AtomicU64>,
}

impl Pauses {
    /// The median of how late a timer has fired lately. A single pause does not raise it, however long it was.
    pub fn typical(&self) -> Duration {
        Duration::from_micros(self.typical_micros.load(Ordering::Relaxed))
    }

    /// Measures until `shutdown`. Run it with [`crate::urgent::spawn`], where no other work delays the timer.
    pub async fn measure(self, clock: SharedClock, shutdown: CancellationToken) {
        let mut delays = VecDeque::from([Duration::ZERO; PROBES]);
        while !shutdown.is_cancelled() {
            let due = clock.monotonic() + PROBE_INTERVAL;
            next_tick(&clock, PROBE_INTERVAL).await;
            delays.pop_front();
            delays.push_back(clock.monotonic().saturating_sub(due));
            let mut sorted = Vec::from(delays.clone());
            sorted.sort_unstable();
            self.typical_micros
                .store(sorted[PROBES / 2].as_micros() as u64, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TokioClock;

    #[tokio::test(start_paused = true)]
    async fn repeated_pauses_are_measured_and_a_single_one_is_not() {
        let pauses = Pauses::default();
        tokio::spawn(pauses.clone().measure(TokioClock::shared(), CancellationToken::new()));
        let stop_for = async |ms| {
            tokio::time::sleep(Duration::from_millis(1)).await;
            tokio::time::advance(Duration::from_millis(ms)).await;
        };
        stop_for(60_000).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(pauses.typical() < Duration::from_millis(5));
        for _ in 0..PROBES {
            stop_for(400).await;
        }
        assert!((245..=255).contains(&pauses.typical().as_millis()), "{pauses:?}");
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(pauses.typical() < Duration::from_millis(5));
    }
}
