//! [`Pace`]: the pauses between the calls of a verification that has a rate.
//!
//! Each call pins the purge horizons of its tablets for a minute. A slow run would renew those pins for many hours, so
//! it regularly pauses until they have ended.

use std::num::NonZeroU64;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// A run renews its pins for this long before it lets them end.
const PINNED_MAX: Duration = Duration::from_secs(600);
/// The minute of a pin, plus the replication lag that a verification tolerates in both directions.
const PIN_RELEASE: Duration = Duration::from_secs(90);

/// Decides when the next call may begin.
#[derive(Debug)]
pub(super) struct Pace {
    bytes_per_second: NonZeroU64,
    /// The first call after the last pause that has ended the pins.
    pinned_since: Instant,
    last_call_ended: Instant,
    pause: Duration,
}

impl Pace {
    pub(super) fn new(bytes_per_second: NonZeroU64, now: Instant) -> Pace {
        Pace {
            bytes_per_second,
            pinned_since: now,
            last_call_ended: now,
            pause: Duration::ZERO,
        }
    }

    /// The time until the next call.
    pub(super) fn wait(&self, now: Instant) -> Duration {
        self.pause.saturating_sub(now - self.last_call_ended)
    }

    /// Accounts for a call. A slow call or a long pause earns no credit, so the run never bursts to catch up.
    pub(super) fn record(&mut self, call: Range<Instant>, bytes: u64) {
        if call.start - self.last_call_ended >= PIN_RELEASE {
            self.pinned_since = call.start;
        }
        let micros = bytes.saturating_mul(1_000_000) / self.bytes_per_second;
        self.pause = Duration::from_micros(micros).saturating_sub(call.end - call.start);
        if call.end - self.pinned_since >= PINNED_MAX {
            self.pause = self.pause.max(PIN_RELEASE);
        }
        self.last_call_ended = call.end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pauses, in seconds, after calls that each take two seconds and read `bytes` at 100 bytes per second.
    fn pauses(bytes: u64, calls: usize) -> Vec<u64> {
        let mut now = Instant::now();
        let mut pace = Pace::new(NonZeroU64::new(100).unwrap(), now);
        let mut pauses = Vec::new();
        for _ in 0..calls {
            let ended = now + Duration::from_secs(2);
            pace.record(now..ended, bytes);
            pauses.push(pace.wait(ended).as_secs());
            now = ended + pace.wait(ended);
        }
        pauses
    }

    #[test]
    fn a_run_keeps_to_its_rate() {
        assert_eq!(pauses(1_000, 2), [8, 8]);
        assert_eq!(pauses(100, 2), [0, 0]);
        assert_eq!(pauses(100_000, 2), [998, 998]);
    }

    #[test]
    fn a_run_lets_its_pins_end_every_ten_minutes() {
        let ten_minutes = [vec![8; 60], vec![90]].concat();
        assert_eq!(pauses(1_000, 3 * 61), ten_minutes.repeat(3));
    }
}
