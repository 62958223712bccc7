//! Limits, timeouts and retry delays for shipping and receiving.

use crate::batch::BODY_BYTES_MAX;
use std::time::Duration;
use tidemark_base::{Backoff, limits};

/// Maximum records in a ship batch. A record takes some twenty bytes or more, so the byte limit normally applies first;
/// this one bounds the cost of a malformed count.
pub const SHIP_BATCH_RECORDS_MAX: usize = 100_000;

/// Maximum uncompressed size of a ship batch: the largest `ship_bytes_max` (2 MiB), one more record of maximum size
/// (just over 16 MiB), and headers. It is below the 24 MiB message limit between regions.
pub const SHIP_BATCH_BYTES_MAX: usize = (2 << 20) + limits::BATCH_BYTES_MAX + (1 << 20);

/// Maximum memory of one batch being read: `ship_bytes_max` of records or one larger record, plus headers.
pub const SHIP_BATCH_MEMORY_BYTES_MAX: usize = BODY_BYTES_MAX + (2 << 20);

/// Memory that each table may use beyond a shared budget: a batch of maximum size, and a few ordinary ones in flight.
pub const TABLE_RESERVE_BYTES: usize = SHIP_BATCH_MEMORY_BYTES_MAX + (4 << 20);

/// Batches never shrink below this size.
pub(crate) const SHIP_BYTES_MIN: usize = 4 << 10;

/// The entry batches of a copy never shrink below this size, unless their maximum is lower.
pub(crate) const COPY_ENTRY_BATCH_BYTES_MIN: usize = 16 << 10;

/// Replication settings. The defaults suit a WAN latency of tens of milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicationSettings {
    /// Uncompressed bytes of feed records per message; 4 KiB to 2 MiB. A larger record is sent alone. After failures a
    /// stream sends smaller batches until responses are fast again.
    pub ship_bytes_max: usize,
    /// Maximum in-flight messages per stream; 1 to 32 (a target tablet tracks 64 ranges beyond a gap).
    pub ship_window: usize,
    /// Delay after a partial batch before the next is read, so that small writes are grouped; 0 to 1,000 ms. It is
    /// multiplied by the number of the node's active streams.
    pub ship_linger_ms: u64,
    /// A message is retried if the peer neither acknowledges more of it nor responds for this long; 1,000 to
    /// 120,000 ms. The transfer as a whole may take any time.
    pub ship_timeout_ms: u64,
    /// Memory budget for the uncompressed batches of all this node's streams to one peer; at least 32 MiB. The next
    /// record's size is unknown, so a stream reserves the maximum batch size (about 18 MiB) before reading and then
    /// releases the excess. Each table also has [`TABLE_RESERVE_BYTES`] of its own.
    pub inflight_bytes_max: usize,
    /// Memory budget for the batches that this node is receiving and applying; at least 32 MiB. Beyond it and the
    /// table's [`TABLE_RESERVE_BYTES`], the origin gets BUSY.
    pub receive_memory_bytes_max: usize,
    /// Memory budget for the entry batches of all copies to one peer, and as much again for those that this node is
    /// receiving; at least 32 MiB. It is separate from the feed's budgets, which a copy must not starve.
    pub copy_memory_bytes_max: usize,
    /// Uncompressed bytes per entry batch of a copy; 1 KiB to 2 MiB. Entry batches are smaller on a slow or throttled
    /// link.
    pub copy_entry_batch_bytes_max: usize,
    /// How often a copy persists its cursor in the tablet's log; up to 60,000 ms. A new leader resumes there.
    pub copy_record_interval_ms: u64,
    /// Initial retry delay, which doubles up to `retry_delay_max_ms` and is jittered; 1 to 10,000 ms.
    pub retry_delay_ms: u64,
    /// Maximum retry delay, which also bounds how late a recovered peer is noticed; up to 60,000 ms.
    pub retry_delay_max_ms: u64,
    /// How often a stream persists its acknowledged position in the tablet's log; 10 to 60,000 ms. After a crash, later
    /// records are shipped again and the peer discards them as duplicates.
    pub ack_interval_ms: u64,
    /// The position is also persisted after advancing by this many records; at least 1.
    pub ack_records: u64,
    /// Above this lag a stream is reported as LAGGING; at least 1 ms.
    pub lag_warn_ms: u64,
    /// How often the running streams are reconciled with leaders, links and schemas, and how often a busy stream
    /// refreshes its status; 10 to 5,000 ms.
    pub reconcile_interval_ms: u64,
    /// How often a node reports its idle streams to the peers, updates its gauges and checks its backlogs, and how
    /// often an idle stream refreshes its status; 10 to 2,000 ms.
    pub heartbeat_interval_ms: u64,
    /// The backlog budget of a link without its own, as a share of the node's disk; 1 to 100.
    pub backlog_budget_percent: u64,
    /// How long enabling or disabling waits for the tablets before it fails; 1,000 to 120,000 ms.
    pub admin_timeout_ms: u64,
}

impl Default for ReplicationSettings {
    fn default() -> Self {
        ReplicationSettings {
            ship_bytes_max: 1 << 20,
            ship_window: 8,
            ship_linger_ms: 20,
            ship_timeout_ms: 15_000,
            inflight_bytes_max: 64 << 20,
            receive_memory_bytes_max: 128 << 20,
            copy_memory_bytes_max: 64 << 20,
            copy_entry_batch_bytes_max: 1 << 20,
            copy_record_interval_ms: 2_000,
            retry_delay_ms: 100,
            retry_delay_max_ms: 3_000,
            ack_interval_ms: 500,
            ack_records: 10_000,
            lag_warn_ms: 10_000,
            reconcile_interval_ms: 200,
            heartbeat_interval_ms: 1_000,
            backlog_budget_percent: 25,
            admin_timeout_ms: 15_000,
        }
    }
}

impl ReplicationSettings {
    /// Clamps every value to its valid range, so that a typo cannot stop a stream.
    pub fn clamped(mut self) -> ReplicationSettings {
        self.ship_bytes_max = self.ship_bytes_max.clamp(SHIP_BYTES_MIN, 2 << 20);
        self.ship_window = self.ship_window.clamp(1, 32);
        self.ship_linger_ms = self.ship_linger_ms.min(1_000);
        self.ship_timeout_ms = self.ship_timeout_ms.clamp(1_000, 120_000);
        self.inflight_bytes_max = self.inflight_bytes_max.max(32 << 20);
        self.receive_memory_bytes_max = self.receive_memory_bytes_max.max(32 << 20);
        self.copy_memory_bytes_max = self.copy_memory_bytes_max.max(32 << 20);
        self.copy_entry_batch_bytes_max = self.copy_entry_batch_bytes_max.clamp(1 << 10, 2 << 20);
        self.copy_record_interval_ms = self.copy_record_interval_ms.min(60_000);
        self.retry_delay_ms = self.retry_delay_ms.clamp(1, 10_000);
        self.retry_delay_max_ms = self.retry_delay_max_ms.clamp(self.retry_delay_ms, 60_000);
        self.ack_interval_ms = self.ack_interval_ms.clamp(10, 60_000);
        self.ack_records = self.ack_records.max(1);
        self.lag_warn_ms = self.lag_warn_ms.max(1);
        self.reconcile_interval_ms = self.reconcile_interval_ms.clamp(10, 5_000);
        self.heartbeat_interval_ms = self.heartbeat_interval_ms.clamp(10, 2_000);
        self.backlog_budget_percent = self.backlog_budget_percent.clamp(1, 100);
        self.admin_timeout_ms = self.admin_timeout_ms.clamp(1_000, 120_000);
        self
    }

    /// [`ReplicationSettings::ship_linger_ms`] as a duration.
    pub(crate) fn ship_linger(&self) -> Duration {
        Duration::from_millis(self.ship_linger_ms)
    }

    /// [`ReplicationSettings::heartbeat_interval_ms`] as a duration.
    pub(crate) fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.heartbeat_interval_ms)
    }

    /// [`ReplicationSettings::ack_interval_ms`] as a duration.
    pub(crate) fn ack_interval(&self) -> Duration {
        Duration::from_millis(self.ack_interval_ms)
    }

    /// [`ReplicationSettings::ship_timeout_ms`] as a duration.
    pub(crate) fn ship_timeout(&self) -> Duration {
        Duration::from_millis(self.ship_timeout_ms)
    }

    /// A response within this time counts as fast.
    pub(crate) fn fast_response_threshold(&self) -> Duration {
        Duration::from_millis(self.ship_timeout_ms / 4)
    }

    /// Maximum retry delay for transient errors, such as a leader change.
    pub(crate) fn transient_retry_delay_max(&self) -> Duration {
        Duration::from_millis(self.retry_delay_max_ms.min(200))
    }

    /// Maximum retry delay for a busy peer.
    pub(crate) fn busy_retry_delay_max(&self) -> Duration {
        Duration::from_millis(self.retry_delay_max_ms.min(1_000))
    }

    /// The delay before the `failures`-th retry (from 1), before jitter.
    pub(crate) fn retry_delay(&self, failures: u32) -> Duration {
        let initial = Duration::from_millis(self.retry_delay_ms);
        let max = Duration::from_millis(self.retry_delay_max_ms);
        Backoff::new(initial, max).full_delay(failures)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_clamped() {
        let wild = ReplicationSettings {
            ship_bytes_max: usize::MAX,
            ship_window: 0,
            retry_delay_ms: 0,
            retry_delay_max_ms: 0,
            ..ReplicationSettings::default()
        }
        .clamped();
        assert_eq!((wild.ship_bytes_max, wild.ship_window), (2 << 20, 1));
        assert_eq!((wild.retry_delay_ms, wild.retry_delay_max_ms), (1, 1));
        let small = ReplicationSettings {
            inflight_bytes_max: 0,
            ..ReplicationSettings::default()
        };
        // A read reserves this much in one piece, so a smaller budget would block it forever.
        assert!(small.clamped().inflight_bytes_max >= SHIP_BATCH_MEMORY_BYTES_MAX);
        let default = ReplicationSettings::default();
        assert_eq!(default.clone().clamped(), default);
    }

    #[test]
    fn retry_delays_double_up_to_the_maximum() {
        let settings = ReplicationSettings::default();
        let delays: Vec<u128> = [1, 2, 3, 6, 100]
            .iter()
            .map(|n| settings.retry_delay(*n).as_millis())
            .collect();
        assert_eq!(delays, [100, 200, 400, 3_000, 3_000]);
    }
}
