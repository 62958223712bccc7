//! Limits the rate at which a node sends snapshots, over all its transfers.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Unused time up to this long is made up for, because timers fire late.
const BURST: Duration = Duration::from_millis(50);

/// A rate limit that serves its callers in order.
pub(crate) struct Throttle {
    /// 0 means no limit.
    bytes_per_second: u64,
    /// When the bytes admitted so far will have been paid for.
    paid_at: Mutex<Option<Instant>>,
}

impl Throttle {
    pub(crate) fn new(bytes_per_second: u64) -> Throttle {
        Throttle {
            bytes_per_second,
            paid_at: Mutex::default(),
        }
    }

    /// Waits until `bytes` may be sent.
    pub(crate) async fn admit(&self, bytes: u64) {
        if self.bytes_per_second == 0 {
            return;
        }
        let now = Instant::now();
        let start = {
            let mut paid_at = self.paid_at.lock();
            let start = paid_at.map_or(now, |at| at.max(now.checked_sub(BURST).unwrap_or(now)));
            *paid_at = Some(start + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64));
            start
        };
        if start > now {
            tokio::time::sleep_until(start).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_transfers_share_the_rate_and_idle_time_earns_little() {
        let throttle = Throttle::new(1_000);
        throttle.admit(1).await;
        tokio::time::sleep(Duration::from_secs(100)).await;
        let began = Instant::now();
        let transfer = async || {
            for _ in 0..50 {
                throttle.admit(100).await;
            }
        };
        tokio::join!(transfer(), transfer());
        let elapsed = began.elapsed().as_millis();
        assert!((9_800..10_000).contains(&elapsed), "{elapsed}");
    }
}
