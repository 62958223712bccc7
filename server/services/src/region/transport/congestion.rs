//! A delay-based congestion window: limits the unacknowledged bytes of one connection.
//!
//! TCP fills every buffer on the path, which on a slow link holds many seconds of data. This window keeps the queueing
//! delay near half a second, below the connect and keepalive timeouts. All connections that share a link see the same
//! delay, so they need no coordination.
//!
//! Synchronous; the caller passes in the time.

use std::time::Duration;

/// Bounds of a chunk's size. Small chunks let many connections share a slow link; large ones cost less CPU.
pub(super) const CHUNK_BYTES_MIN: usize = 4 << 10;
const CHUNK_BYTES_MAX: usize = 32 << 10;
/// Six connections that start together queue 1.5 s of data at 1 Mbit/s.
const WINDOW_BYTES_INITIAL: usize = 32 << 10;
const WINDOW_BYTES_MIN: usize = 2 * CHUNK_BYTES_MIN;
/// The receiver's HTTP/2 connection window: 1.3 Gbit/s at a round trip of 100 ms.
const WINDOW_BYTES_MAX: usize = 16 << 20;
/// The window doubles per round trip while the queueing delay is below this.
const GROW_BELOW: Duration = Duration::from_millis(250);
/// The window halves per round trip while the queueing delay is above this.
const SHRINK_ABOVE: Duration = Duration::from_millis(500);
/// Any part of a round trip beyond this counts as queueing. A connection that is opened on a congested link would
/// otherwise take the queue for distance, and add to it.
const BASE_RTT_MAX: Duration = Duration::from_millis(500);
/// Between those two delays, the window grows by one part in this many per round trip. The delay may be the link's own,
/// and a window that stood still would then stay too small for it.
const SLOW_GROWTH_DIVISOR: usize = 8;
/// After this many slow acknowledgements in a row at the smallest window, the delay is not this connection's queue.
const SLOW_ACKS_MAX: usize = 16;
/// The part of the window that went unused for this long is given up, because others may now be using the link.
const USAGE_PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct CongestionWindow {
    limit: usize,
    in_flight: usize,
    /// The shortest round trip since the link last became slower.
    base_rtt: Duration,
    /// See [`SLOW_ACKS_MAX`].
    slow_acks: usize,
    /// The highest `in_flight` since `period_start`.
    peak: usize,
    period_start: Duration,
}

impl CongestionWindow {
    pub(super) fn new(now: Duration) -> CongestionWindow {
        CongestionWindow {
            limit: WINDOW_BYTES_INITIAL,
            in_flight: 0,
            base_rtt: BASE_RTT_MAX,
            slow_acks: 0,
            peak: 0,
            period_start: now,
        }
    }

    /// True if a chunk may be sent. It may exceed the limit, so no size waits forever.
    pub(super) fn is_open(&self) -> bool {
        self.in_flight < self.limit
    }

    /// The size of the next chunk.
    pub(super) fn chunk_bytes(&self) -> usize {
        (self.limit / 4).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX)
    }

    pub(super) fn on_sent(&mut self, bytes: usize, now: Duration) {
        let elapsed = now.saturating_sub(self.period_start);
        if elapsed >= USAGE_PERIOD {
            // After two periods the peak is too old to say anything about the link.
            let used = if elapsed < 2 * USAGE_PERIOD { self.peak } else { 0 };
            self.limit = self.limit.min((2 * used).max(WINDOW_BYTES_INITIAL));
            (self.peak, self.period_start) = (0, now);
        }
        self.in_flight += bytes;
        self.peak = self.peak.max(self.in_flight);
    }

    /// Releases a chunk. `rtt` is `None` if it was abandoned without an acknowledgement.
    pub(super) fn on_finished(&mut self, bytes: usize, rtt: Option<Duration>) {
        self.in_flight -= bytes;
        let Some(rtt) = rtt else { return };
        self.base_rtt = self.base_rtt.min(rtt);
        let delay = rtt - self.base_rtt;
        let is_at_floor = delay > SHRINK_ABOVE && self.limit == WINDOW_BYTES_MIN;
        self.slow_acks = if is_at_floor { self.slow_acks + 1 } else { 0 };
        if self.slow_acks >= SLOW_ACKS_MAX {
            self.base_rtt = BASE_RTT_MAX;
        }
        if delay > SHRINK_ABOVE {
            self.limit = self.limit.saturating_sub(bytes / 2).max(WINDOW_BYTES_MIN);
        } else if self.limit < 2 * self.peak {
            let growth = if delay < GROW_BELOW {
                bytes
            } else {
                bytes / SLOW_GROWTH_DIVISOR
            };
            self.limit = (self.limit + growth).min(WINDOW_BYTES_MAX);
        }
    }

    /// The connection failed, possibly because the link has become slower.
    pub(super) fn on_failure(&mut self) {
        self.limit = WINDOW_BYTES_MIN;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills the window and acknowledges all of it after `rtt_ms`. Returns the new limit.
    fn round_trip(window: &mut CongestionWindow, rtt_ms: u64) -> usize {
        let mut chunks = 0;
        while window.is_open() {
            window.on_sent(CHUNK_BYTES_MIN, Duration::ZERO);
            chunks += 1;
        }
        (0..chunks).for_each(|_| window.on_finished(CHUNK_BYTES_MIN, Some(Duration::from_millis(rtt_ms))));
        window.limit
    }

    #[test]
    fn the_window_follows_the_queueing_delay() {
        let mut window = CongestionWindow::new(Duration::ZERO);
        let limits = [100, 300, 500, 700, 700, 700, 700, 700].map(|rtt_ms| round_trip(&mut window, rtt_ms) >> 10);
        assert_eq!(limits, [64, 128, 144, 72, 36, 18, 8, 8]);
        (0..20).for_each(|_| _ = round_trip(&mut window, 100));
        assert_eq!(window.limit, WINDOW_BYTES_MAX);
        window.on_failure();
        assert_eq!(window.limit, WINDOW_BYTES_MIN);
    }

    #[test]
    fn the_window_opens_at_any_constant_round_trip() {
        for earlier_ms in [None, Some(10)] {
            for rtt_ms in [140, 250, 400, 500, 600, 800] {
                let mut window = CongestionWindow::new(Duration::ZERO);
                if let Some(earlier_ms) = earlier_ms {
                    round_trip(&mut window, earlier_ms);
                }
                for _ in 0..100 {
                    round_trip(&mut window, rtt_ms);
                }
                assert_eq!(window.limit, WINDOW_BYTES_MAX, "{rtt_ms} ms after {earlier_ms:?}");
            }
        }
    }

    #[test]
    fn a_standing_queue_is_not_taken_for_distance() {
        let mut window = CongestionWindow::new(Duration::ZERO);
        assert!(round_trip(&mut window, 1_200) < WINDOW_BYTES_INITIAL);
    }

    #[test]
    fn an_unused_window_does_not_grow_and_is_given_up() {
        let mut window = CongestionWindow::new(Duration::ZERO);
        for _ in 0..1_000 {
            window.on_sent(500, Duration::ZERO);
            window.on_finished(500, Some(Duration::from_millis(10)));
        }
        assert_eq!(window.limit, WINDOW_BYTES_INITIAL);
        let grown = [10; 4].map(|rtt_ms| round_trip(&mut window, rtt_ms))[3];
        window.on_sent(500, USAGE_PERIOD);
        assert_eq!(window.limit, grown);
        window.on_sent(500, 2 * USAGE_PERIOD);
        assert_eq!(window.limit, WINDOW_BYTES_INITIAL);
    }
}
