//! Tablet settings, with units, defaults and valid ranges.
//!
//! The leader copies settings that affect apply (request ID lifetime, quarantine limit) into the commands that need
//! them, so nodes with different settings still apply identically.

use tidemark_base::{Error, Reason, Result, limits};

/// The limits and intervals of one tablet replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TabletSettings {
    /// Maximum bytes of client batches coalesced into one log entry, 4 KiB..=16 MiB. A larger batch gets its own entry.
    pub proposal_bytes_max: usize,
    /// Maximum number of proposals in flight, 1..=4,096.
    pub proposals_in_flight_max: usize,
    /// Maximum bytes of queued and in-flight requests; further requests are rejected as busy. Must be at least the
    /// maximum batch size.
    pub queue_bytes_max: usize,
    /// Unflushed bytes at which maintenance flushes the engine.
    pub flush_bytes: u64,
    /// Milliseconds after which maintenance flushes any unflushed data, however little. This bounds the log replay that
    /// a restarting node does for each tablet.
    pub flush_after_ms: u64,
    /// Maximum number of request IDs, 1..=1,000,000 (about 100 bytes of memory each). The oldest is evicted
    /// first.
    pub request_ids_max: u32,
    /// Lifetime of a request ID, in milliseconds of log time.
    pub request_id_ttl_ms: u64,
    /// Milliseconds that a write waits for commit and apply before it fails with an unknown outcome.
    pub write_timeout_ms: u64,
    /// Milliseconds without a local write after which the leader of a replicated tablet proposes a closed timestamp.
    pub closed_timestamp_interval_ms: u64,
    /// Replaces `closed_timestamp_interval_ms` once the tablet has had no local or remote rows for a few seconds. This
    /// interval bounds how far the log clock and the GC safe point of an idle tablet lag.
    pub idle_closed_timestamp_interval_ms: u64,
    /// Maximum bytes of quarantined remote rows; beyond it their stream is paused. The largest peer message (20 MiB)
    /// must fit. Each entry is charged at least 1 KiB and uses about 100 bytes of memory per replica, so the default
    /// costs up to 3 MiB per tablet. That matters because a missing family can affect hundreds of tablets.
    pub quarantine_bytes_max: u64,
    /// Milliseconds between two full garbage collections of a tablet.
    pub gc_interval_ms: u64,
}

impl Default for TabletSettings {
    fn default() -> TabletSettings {
        TabletSettings {
            proposal_bytes_max: 1 << 20,
            proposals_in_flight_max: 64,
            queue_bytes_max: 32 << 20,
            flush_bytes: 64 << 20,
            flush_after_ms: 5 * 60 * 1_000,
            request_ids_max: 100_000,
            request_id_ttl_ms: 600_000,
            write_timeout_ms: 10_000,
            closed_timestamp_interval_ms: 200,
            idle_closed_timestamp_interval_ms: 15 * 60 * 1_000,
            quarantine_bytes_max: 32 << 20,
            gc_interval_ms: 3_600_000,
        }
    }
}

impl TabletSettings {
    /// Rejects invalid values, naming the field.
    pub fn validate(&self) -> Result<()> {
        let reject = |text: &str| Err(Error::invalid(Reason::RequestInvalid, text));
        if !(4 << 10..=16 << 20).contains(&self.proposal_bytes_max) {
            return reject("proposal_bytes_max must be 4 KiB..=16 MiB");
        }
        if !(1..=4_096).contains(&self.proposals_in_flight_max) {
            return reject("proposals_in_flight_max must be 1..=4096");
        }
        if self.queue_bytes_max < limits::BATCH_BYTES_MAX {
            return reject("queue_bytes_max must hold the largest batch (16 MiB and 64 KiB)");
        }
        if !(1..=1_000_000).contains(&self.request_ids_max) {
            return reject("request_ids_max must be 1..=1000000");
        }
        if self.write_timeout_ms == 0 || self.closed_timestamp_interval_ms == 0 || self.gc_interval_ms == 0 {
            return reject("write_timeout_ms, closed_timestamp_interval_ms and gc_interval_ms must be positive");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::batch::REMOTE_BYTES_MAX;
    use crate::peer::quarantine::ENTRY_BYTES_MIN;

    #[test]
    fn full_quarantines_of_all_tablets_fit_into_a_nodes_memory() {
        const PIN_BYTES: u64 = 100;
        const TABLETS: u64 = 500;
        let max = TabletSettings::default().quarantine_bytes_max;
        assert!(max / ENTRY_BYTES_MIN * PIN_BYTES * TABLETS < 2 << 30);
        assert!(
            max > REMOTE_BYTES_MAX as u64,
            "otherwise a stream could stall permanently"
        );
    }

    #[test]
    fn the_defaults_are_valid_and_each_bound_is_checked() {
        let good = TabletSettings::default();
        good.validate().unwrap();
        let mut bad = good.clone();
        bad.proposals_in_flight_max = 0;
        assert!(bad.validate().is_err());
        let mut bad = good.clone();
        bad.queue_bytes_max = limits::BATCH_BYTES_MAX - 1;
        assert!(bad.validate().is_err());
        let mut bad = good.clone();
        bad.request_ids_max = 0;
        assert!(bad.validate().is_err());
        let mut bad = good.clone();
        bad.proposal_bytes_max = 100;
        assert!(bad.validate().is_err());
        let mut bad = good;
        bad.closed_timestamp_interval_ms = 0;
        assert!(bad.validate().is_err());
    }
}
