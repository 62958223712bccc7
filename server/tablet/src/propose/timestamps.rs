//! The leader's timestamp allocator: commit timestamps from a hybrid logical clock, and server-assigned cell
//! timestamps (R2, R7, R8).
//!
//! The proposer assigns both in log order, so a write that follows a read of a value never gets a lower one. Requests
//! are validated concurrently, so a cell timestamp assigned during validation could be lower than that of a put earlier
//! in the log. The later put would then be hidden below the earlier one.

use crate::apply::log_clock::log_micros;
use crate::error;
use crate::shared::Shared;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::normalize::normalize;
use tidemark_base::{CommitTs, Error, Hlc, PackedBatch, Precision, Reason, Result, TableSchema, limits};
use tidemark_consensus::LeaderStatus;
use tidemark_runtime::{HlcClock, TimeKind};

/// Assigns the timestamps of one tablet. Owned by its proposer.
pub(crate) struct TimestampAllocator {
    shared: Arc<Shared>,
    hlc: HlcClock,
    /// An upper bound on the server-assigned cell timestamps in the log.
    timestamp_last: i64,
    /// Monotonic time of the last commit timestamp assignment, or of the start of the leadership.
    assigned_at: Duration,
}

impl TimestampAllocator {
    pub(crate) fn new(shared: Arc<Shared>) -> TimestampAllocator {
        TimestampAllocator {
            hlc: HlcClock::new(shared.clock_verdict.clock(TimeKind::Commit), Hlc::MIN),
            timestamp_last: 0,
            assigned_at: shared.clock.monotonic(),
            shared,
        }
    }

    /// Advances past everything that earlier leaders assigned.
    pub(crate) fn begin_term(&mut self, status: LeaderStatus) {
        debug_assert!(status.leader_ready, "the entries of earlier terms are applied");
        self.observe(self.shared.replication().hlc_max);
        self.shared.assigned_hlc.store(0, Ordering::SeqCst);
        self.assigned_at = self.shared.clock.monotonic();
    }

    /// Time since the last commit timestamp was assigned.
    pub(crate) fn idle_time(&self) -> Duration {
        self.shared.clock.monotonic().saturating_sub(self.assigned_at)
    }

    /// The greatest hlc assigned or observed.
    pub(crate) fn last_hlc(&self) -> Hlc {
        self.hlc.last()
    }

    /// How far the last commit timestamp is ahead of the clock, in milliseconds; 0 if no peer needs to know.
    pub(crate) fn lead_ms(&self) -> u64 {
        if self.shared.schema().is_none_or(|schema| schema.peers.is_empty()) {
            return 0;
        }
        // Replication computes ages on the commit clock, which differs from the current time during a holdback.
        self.hlc
            .last()
            .ms()
            .saturating_sub(self.shared.clock_verdict.commit_ms())
    }

    /// Advances past a peer's hlc (R7), unless it exceeds the maximum clock offset (R8): a peer whose clock runs ahead
    /// must not drag the local clock along.
    pub(crate) fn observe_remote(&mut self, hlc: Hlc) -> Result<()> {
        let offset_max = Duration::from_millis(limits::MAX_OFFSET_MS);
        if let Err(ahead) = self.hlc.observe_within(hlc, offset_max) {
            return Err(Error::unavailable(
                Reason::PeerClockAhead,
                ahead.to_string(),
                Duration::from_secs(1),
            ));
        }
        self.observe(hlc);
        Ok(())
    }

    /// Records that `hlc` is in the log, so that everything assigned from now on is greater.
    fn observe(&mut self, hlc: Hlc) {
        self.hlc.observe(hlc);
        // Round up to the end of the millisecond: no timestamp assigned along with that hlc is later.
        self.timestamp_last = self.timestamp_last.max(log_micros(hlc).saturating_add(999));
    }

    /// Assigns server timestamps and normalises the batch (R5). A batch without any was normalised during validation.
    pub(crate) fn with_timestamps(&mut self, batch: PackedBatch) -> Result<PackedBatch> {
        if batch.has_server_timestamps() {
            normalize(&batch, self.next_timestamp()?)
        } else {
            Ok(batch)
        }
    }

    /// The next server-assigned timestamp: the current time, but not below any timestamp assigned before (INV-111).
    ///
    /// In microseconds it is above them. In milliseconds it may repeat the last one, or a thousand writes per second
    /// would carry it away from the clock. The commit timestamp then lets the later put win.
    pub(crate) fn next_timestamp(&mut self) -> Result<i64> {
        self.shared.check_clock()?;
        let now = self.shared.clock.now_micros();
        let (now, next) = match self.shared.schema().ok_or_else(error::schema_pending)?.precision {
            Precision::Microseconds => (now, self.timestamp_last.saturating_add(1)),
            // Rounded up, because the last timestamp may predate a change of precision.
            Precision::Milliseconds => (
                now / 1_000 * 1_000,
                self.timestamp_last.saturating_add(999) / 1_000 * 1_000,
            ),
        };
        // A log that is further ahead stems from a badly wrong clock. Following it would delay expiry.
        let follows = next.saturating_sub(now) <= limits::MAX_FUTURE_MICROS_DEFAULT;
        self.timestamp_last = if follows { next.max(now) } else { now.max(0) };
        // The next leader can infer assigned timestamps only from commit timestamps, so advance the HLC as well.
        // INV-24: but not to a time that commit timestamps hold back from.
        let assigned_ms = self.timestamp_last.unsigned_abs() / 1_000;
        if assigned_ms <= self.hlc.last().ms().max(self.shared.clock_verdict.commit_ms()) + 1 {
            self.hlc.observe(Hlc::from_ms(assigned_ms));
        }
        Ok(self.timestamp_last)
    }

    /// Reserves `count` consecutive commit timestamps above all assigned or observed so far, and returns the first.
    pub(crate) fn commit_ts(&mut self, count: usize) -> Result<CommitTs> {
        let schema = self.shared.schema().ok_or_else(error::schema_pending)?;
        self.commit_ts_under(&schema, count)
    }

    /// Assigns commit timestamps like [`TimestampAllocator::commit_ts`], with the epoch and region of a schema that may
    /// not be applied yet.
    pub(crate) fn commit_ts_under(&mut self, schema: &TableSchema, count: usize) -> Result<CommitTs> {
        self.shared.check_clock()?;
        self.assigned_at = self.shared.clock.monotonic();
        let count = u32::try_from(count).map_err(|_| Error::internal("the batch's row count is out of range"))?;
        let hlc = self.hlc.reserve(count);
        self.shared.assigned_hlc.store(hlc.0, Ordering::SeqCst);
        Ok(CommitTs {
            epoch: schema.epoch,
            hlc,
            region: schema.region,
        })
    }
}
