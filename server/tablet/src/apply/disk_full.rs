//! Decides how long apply keeps retrying while the engine reports a full disk.
//!
//! Meanwhile committed entries wait, new proposals are rejected, and applied data stays readable. The consensus layer
//! retries the waiting entries several times a second ([`tidemark_consensus::ApplyError`]), and the engine normally
//! resumes by itself once space is free. If it keeps failing although probe writes have succeeded for a while, apply
//! stops the replica, and reopening the engine recovers it.

use std::time::Duration;

/// Interval between free-space probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Apply fails if the disk has had free space for this long and the engine still rejects writes.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Tracks one disk-full episode.
#[derive(Debug)]
pub(crate) struct DiskFullWait {
    probed_at: Duration,
    free_since: Option<Duration>,
}

impl DiskFullWait {
    /// Starts an episode at monotonic time `now`.
    pub(crate) fn new(now: Duration) -> DiskFullWait {
        DiskFullWait {
            probed_at: now,
            free_since: None,
        }
    }

    /// Called after each failed retry. Returns true if apply should stop waiting. Calls `has_free_space` at most once
    /// per [`PROBE_INTERVAL`].
    pub(crate) fn has_timed_out(&mut self, now: Duration, has_free_space: impl FnOnce() -> bool) -> bool {
        if now.saturating_sub(self.probed_at) >= PROBE_INTERVAL {
            self.probed_at = now;
            self.free_since = has_free_space().then(|| self.free_since.unwrap_or(now));
        }
        self.free_since
            .is_some_and(|since| now.saturating_sub(since) >= RECOVERY_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_out_only_while_the_disk_has_free_space() {
        let seconds = Duration::from_secs;
        let mut wait = DiskFullWait::new(seconds(100));
        for second in 100..1_000 {
            assert!(!wait.has_timed_out(seconds(second), || false));
        }
        for second in 1_000..1_030 {
            // The grace period restarts whenever a probe finds the disk full.
            assert!(!wait.has_timed_out(seconds(second), || second != 1_010));
        }
        let end = (1_030..1_100).find(|second| wait.has_timed_out(seconds(*second), || true));
        assert!(end.is_some_and(|end| (1_040..=1_050).contains(&end)), "{end:?}");
    }
}
