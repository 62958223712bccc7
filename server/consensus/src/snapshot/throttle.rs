//! Limits the rate at which a node sends snapshots, over all its transfers.

use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Interval, MissedTickBehavior};

const REFILLS_PER_SECOND: u32 = 50;

/// A token bucket that serves its callers in order. It is refilled only while one of them waits.
pub(crate) struct Throttle {
    /// 0 means no limit.
    bytes_per_second: u64,
    bucket: Mutex<Bucket>,
}

#[derive(Default)]
struct Bucket {
    bytes: u64,
    /// Created on first use, because a timer needs a runtime.
    refills: Option<Interval>,
}

impl Throttle {
    pub(crate) fn new(bytes_per_second: u64) -> Throttle {
        Throttle {
            bytes_per_second,
            bucket: Mutex::default(),
        }
    }

    /// Waits until `bytes` may be sent.
    pub(crate) async fn admit(&self, bytes: u64) {
        if self.bytes_per_second == 0 {
            return;
        }
        let mut bucket = self.bucket.lock().await;
        while bucket.bytes < bytes {
            bucket.refills.get_or_insert_with(refills).tick().await;
            bucket.bytes += self.bytes_per_second.div_ceil(u64::from(REFILLS_PER_SECOND));
        }
        bucket.bytes -= bytes;
    }
}

fn refills() -> Interval {
    let mut refills = tokio::time::interval(Duration::from_secs(1) / REFILLS_PER_SECOND);
    refills.set_missed_tick_behavior(MissedTickBehavior::Skip);
    refills
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_transfers_share_the_rate_and_idle_time_earns_little() {
        let throttle = Throttle::new(1_000);
        throttle.admit(1).await;
        tokio::time::sleep(Duration::from_secs(100)).await;
        let began = tokio::time::Instant::now();
        let transfer = async || {
            for _ in 0..50 {
                throttle.admit(100).await;
            }
        };
        tokio::join!(transfer(), transfer());
        let elapsed = began.elapsed().as_millis();
        assert!((9_800..10_100).contains(&elapsed), "{elapsed}");
    }
}
