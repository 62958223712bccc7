//! Decides how long partial batches wait for more rows (ADR 47).
//!
//! The servers pay for each batch, however small. So the wait grows with the number of tablets and with the latency,
//! but only while writes keep arriving: a caller that awaits its writes must not be kept waiting for more of them.

use std::time::Duration;
use tokio::time::Instant;

/// The wait for each tablet with a partial batch. It limits a writer to about 500 of them per second.
const PER_TABLET: Duration = Duration::from_millis(2);
/// How many times longer than configured the wait may become.
const GROWTH_MAX: u32 = 100;

/// The recent load of one writer.
#[derive(Debug)]
pub(super) struct Linger {
    min: Duration,
    max: Duration,
    /// The latency of successful batches. It rises slowly and falls at once, so that a stall has no lasting effect.
    latency: Duration,
    last_write_at: Option<Instant>,
}

impl Linger {
    pub(super) fn new(linger: Duration, retry_deadline: Duration) -> Linger {
        Linger {
            min: linger,
            max: (linger * GROWTH_MAX).min(retry_deadline / 8).max(linger),
            latency: Duration::ZERO,
            last_write_at: None,
        }
    }

    pub(super) fn record_write(&mut self, now: Instant) {
        self.last_write_at = Some(now);
    }

    pub(super) fn record_latency(&mut self, latency: Duration) {
        self.latency = latency.min(self.latency + latency.saturating_sub(self.latency) / 8);
    }

    /// When to send the partial batches of `tablets` tablets, the oldest of which was started at `since`.
    pub(super) fn due_at(&self, since: Instant, tablets: usize) -> Instant {
        // A shorter gap between writes does not count as a pause.
        let gap = (self.latency / 2).clamp(self.min, self.max);
        let longest = (PER_TABLET * tablets as u32).clamp(gap, self.max);
        let paused_at = self.last_write_at.unwrap_or(since) + gap;
        paused_at.clamp(since + self.min, since + longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The wait in milliseconds, if the last write came `last_write_ms` after the first.
    fn wait_ms(linger: &mut Linger, tablets: usize, last_write_ms: u64) -> u128 {
        let since = Instant::now();
        linger.record_write(since + Duration::from_millis(last_write_ms));
        (linger.due_at(since, tablets) - since).as_millis()
    }

    #[test]
    fn the_wait_grows_with_tablets_and_latency_while_writes_arrive() {
        let mut linger = Linger::new(Duration::from_millis(5), Duration::from_secs(30));
        assert_eq!([1, 64, 1_000].map(|n| wait_ms(&mut linger, n, 999)), [5, 128, 500]);
        assert_eq!(wait_ms(&mut linger, 1_000, 1), 6, "the writes have paused");
        linger.record_latency(Duration::from_millis(800));
        assert_eq!(wait_ms(&mut linger, 1, 999), 50);
        linger.record_latency(Duration::from_millis(2));
        assert_eq!(wait_ms(&mut linger, 1, 999), 5);
    }

    #[test]
    fn the_wait_respects_a_zero_linger_and_a_short_deadline() {
        let mut none = Linger::new(Duration::ZERO, Duration::from_secs(30));
        assert_eq!(wait_ms(&mut none, 1_000, 999), 0);
        let mut hurried = Linger::new(Duration::from_millis(5), Duration::from_millis(400));
        assert_eq!(wait_ms(&mut hurried, 1_000, 999), 50);
    }
}
