//! [`RunQueue`]: measures how long a task that is ready waits for the executor, which shows that a node lacks CPU.

use crate::clock::{SharedClock, next_tick};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Above this delay a node refuses new requests. A write passes through a dozen tasks, so it would take seconds, and
/// Raft's messages would wait almost for an election timeout.
pub const OVERLOAD_DELAY: Duration = Duration::from_millis(500);
const PROBE_INTERVAL: Duration = Duration::from_millis(150);

/// The latest measurement. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct RunQueue {
    delay_micros: Arc<AtomicU64>,
}

impl RunQueue {
    /// The delay of the last two probes, whichever is shorter. So a pause of the process does not count as a queue.
    pub fn delay(&self) -> Duration {
        Duration::from_micros(self.delay_micros.load(Ordering::Relaxed))
    }

    /// Probes the executor that runs it, until `shutdown`.
    pub async fn measure(self, clock: SharedClock, shutdown: CancellationToken) {
        let mut previous = Duration::ZERO;
        while !shutdown.is_cancelled() {
            next_tick(&clock, PROBE_INTERVAL).await;
            let began = clock.monotonic();
            tokio::task::yield_now().await;
            let delay = clock.monotonic().saturating_sub(began);
            self.delay_micros
                .store(delay.min(previous).as_micros() as u64, Ordering::Relaxed);
            previous = delay;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ManualClock;

    #[tokio::test]
    async fn the_delay_rises_behind_busy_tasks_and_falls_after_them() {
        let clock = ManualClock::new(0);
        let queue = RunQueue::default();
        tokio::spawn(queue.clone().measure(clock.shared(), CancellationToken::new()));
        let loading = async {
            while queue.delay() < OVERLOAD_DELAY {
                clock.advance(OVERLOAD_DELAY);
                tokio::task::yield_now().await;
            }
            while !queue.delay().is_zero() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), loading).await.unwrap();
    }
}
