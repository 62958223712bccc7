//! [`Rate`], the recent growth of a counter.

use std::time::Duration;

/// Growth counts less the older it is, with this time constant. It spans several reports of every device.
pub(super) const AVERAGING_TIME: Duration = Duration::from_secs(600);

/// An exponentially weighted average. It also weighs the time, so that it does not start too low.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rate {
    amount: f64,
    seconds: f64,
}

impl Rate {
    /// Records that the counter has grown by `amount` within `elapsed`.
    pub(super) fn record(&mut self, amount: u64, elapsed: Duration) {
        let weight = (-elapsed.div_duration_f64(AVERAGING_TIME)).exp();
        self.amount = self.amount * weight + amount as f64;
        self.seconds = self.seconds * weight + elapsed.as_secs_f64();
    }

    pub(super) fn per_second(&self) -> f64 {
        if self.seconds > 0.0 {
            self.amount / self.seconds
        } else {
            0.0
        }
    }
}
