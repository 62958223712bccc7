//! Periodic tablet maintenance: flushing, row cache eviction, quarantine replay, request ID expiry, feed compaction and
//! garbage collection. The node runs it about once a second. Only the last two may take longer than that.

use crate::apply::log_clock::log_micros;
use crate::command::operation::replay;
use crate::propose::proposal::Proposal;
use crate::shared::{TRIMMED_FEED_BYTES_MIN, durable_apply_state, is_large_backlog};
use crate::tablet::Tablet;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::{CommitTs, TabletId, limits};
use tidemark_engine::{Engine, EngineError, GcSafePoint};

/// The size charged to the queue budget for a command without a payload.
const SMALL_COMMAND_BYTES: usize = 64;
/// Garbage collection runs this many times as often while the tablet is near its row-range tombstone limit.
const GC_SPEEDUP: i64 = 60;
/// An idle tablet with this much is flushed early if most of its data is unflushed.
const UNMEASURED_BYTES_MIN: u64 = 1 << 20;
/// The least time between two compactions of a tablet's feed. Each costs a flush.
const FEED_COMPACTION_GAP_MICROS: i64 = 30_000_000;

impl Tablet {
    /// Runs [`Tablet::maintenance_tick`] and then the long tasks that are due. A node with many tablets schedules
    /// them separately.
    #[cfg(any(test, feature = "testing"))]
    pub async fn maintain(&self) {
        self.maintenance_tick().await;
        self.summarize_head_if_due().await;
        self.seal_head_if_due().await;
        self.drop_expired().await;
        self.merge_small_files().await;
        self.measure_logs_if_due().await;
        self.compact_feed_if_due().await;
        self.collect_garbage_if_due().await;
    }

    /// Runs one round of everything except the long tasks. Calls must not overlap. It waits for one round of
    /// proposals. Errors are logged here, and the next round retries.
    pub fn maintenance_tick(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.flush_if_due();
            self.shared().slices.expire(self.shared().clock.monotonic());
            if self.has_large_backlog() {
                *self.shared().backlog_end.lock() = Some(self.replication_state().last_commit_ts);
            }
            self.evict_row_cache();
            tokio::join!(
                self.replay_quarantine(),
                self.prepare_expiry(),
                self.trim_changes_if_due()
            );
        })
    }

    fn flush_if_due(&self) {
        let shared = self.shared();
        let bytes = self.unflushed_bytes();
        let (now, since) = (
            self.monotonic_micros(),
            shared.unflushed_at_micros.load(Ordering::Relaxed),
        );
        let overdue = since != i64::MIN
            && u64::try_from(now.saturating_sub(since) / 1_000).is_ok_and(|ms| ms >= shared.settings.flush_after_ms);
        // A drop in unflushed bytes since the last round means that a flush happened. A failed one is requested again.
        let before = shared.unflushed_seen_bytes.swap(bytes, Ordering::Relaxed);
        // Placement goes by the size of the files, and a new replica may have received everything through the log.
        let is_unmeasured = bytes == before && bytes >= UNMEASURED_BYTES_MIN && bytes / 4 > self.disk_bytes();
        if bytes >= shared.settings.flush_bytes || (bytes > 0 && overdue) || is_unmeasured {
            shared.flush_requested.notify_one();
        }
        if bytes == 0 {
            shared.unflushed_at_micros.store(i64::MIN, Ordering::Relaxed);
        } else if since == i64::MIN || bytes < before {
            shared.unflushed_at_micros.store(now, Ordering::Relaxed);
        }
    }

    /// On the leader, proposes the next step of quarantine replay or request ID expiry.
    async fn replay_quarantine(&self) {
        let shared = self.shared();
        let state = shared.replication();
        let needed = state.replay_pending || (state.request_ids > 0 && self.request_id_expiry_due());
        // Request ID expiry uses this node's clock, so skip it while the clock is untrusted.
        let trusted = shared.clock_distrust().is_none();
        if !needed || !trusted || !self.is_leader() || self.is_retired() {
            return;
        }
        let command = replay::encode(shared.clock.now_ms());
        if let Err(error) = self
            .propose_and_wait(SMALL_COMMAND_BYTES, |responder| Proposal::Encoded(command, responder))
            .await
        {
            tracing::debug!(tablet = %shared.descriptor, %error, "replay proposal failed; retrying in the next round");
        }
    }

    /// Updates what reads of the latest values and of the open time block take from memory (ADR 107).
    pub fn summarize_head_if_due(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let shared = self.shared();
            let now = shared.clock.monotonic();
            let is_due = |engine: &Arc<dyn Engine>| engine.needs_head_summary(now) && !shared.is_retired();
            let Some(engine) = shared.engine().ok().filter(is_due) else {
                return;
            };
            let descriptor = &shared.descriptor;
            match tidemark_runtime::spawn_blocking(move || engine.summarize_head(now)).await {
                Ok(Ok(()) | Err(EngineError::Cancelled)) => {}
                Ok(Err(error)) => tracing::warn!(tablet = %descriptor, %error, "cannot summarize the recent writes"),
                Err(error) => tracing::error!(tablet = %descriptor, %error, "summarizing the recent writes panicked"),
            }
        })
    }

    /// Encodes recent series writes into blocks once their time blocks are finished. Takes about a second for every ten
    /// million samples.
    pub fn seal_head_if_due(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let shared = self.shared();
            let now = shared.clock.monotonic();
            // The children of a split seal their own halves.
            let is_due = |engine: &Arc<dyn Engine>| engine.needs_sealing(now) && !shared.is_retired();
            let Some(engine) = shared.engine().ok().filter(is_due) else {
                return;
            };
            let descriptor = &shared.descriptor;
            match tidemark_runtime::spawn_blocking(move || engine.seal_head(now)).await {
                Ok(Ok(true)) => shared.counters.head_seals.inc(),
                Ok(Ok(false) | Err(EngineError::Cancelled)) => {}
                Ok(Err(_)) if shared.engine().is_err() => {}
                Ok(Err(error)) => tracing::warn!(tablet = %descriptor, %error, "cannot seal series blocks; will retry"),
                Err(error) => tracing::error!(tablet = %descriptor, %error, "sealing series blocks panicked"),
            }
        })
    }

    /// Merges the small files that a restore or a copy leaves. Takes about as long as writing them did.
    pub fn merge_small_files(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let shared = self.shared();
            // Rewriting a retired tablet would only stop it from sharing files with its children.
            let Some(engine) = shared.engine().ok().filter(|_| !shared.is_retired()) else {
                return;
            };
            let descriptor = &shared.descriptor;
            match tidemark_runtime::spawn_blocking(move || engine.merge_small_files()).await {
                Ok(Ok(0) | Err(EngineError::Cancelled)) => {}
                Ok(Ok(files)) => tracing::debug!(tablet = %descriptor, files, "merged small files"),
                Ok(Err(_)) if shared.engine().is_err() => {}
                Ok(Err(error)) => tracing::warn!(tablet = %descriptor, %error, "cannot merge small files; will retry"),
                Err(error) => tracing::error!(tablet = %descriptor, %error, "merging small files panicked"),
            }
        })
    }

    /// Returns the disk space of the trimmed change log, and of trimmed feed records if there are many (INV-54).
    /// Nothing else would: an idle tablet neither flushes nor compacts.
    pub fn compact_feed_if_due(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.drop_trimmed_changes().await;
            let shared = self.shared().clone();
            let (now, Ok(engine)) = (self.monotonic_micros(), shared.engine()) else {
                return;
            };
            let since = now.saturating_sub(shared.feed_compacted_at_micros.load(Ordering::Relaxed));
            if since < FEED_COMPACTION_GAP_MICROS || engine.feed_disk_bytes() < TRIMMED_FEED_BYTES_MIN {
                return;
            }
            let compact = move || -> Result<_, EngineError> {
                let trimmed = engine.trimmed_feed_bytes();
                if trimmed < TRIMMED_FEED_BYTES_MIN {
                    return Ok(());
                }
                shared.feed_compacted_at_micros.store(now, Ordering::Relaxed);
                engine.compact_feed()?;
                shared.advance_log_clock(&*engine);
                Ok(())
            };
            let descriptor = &self.shared().descriptor;
            match tidemark_runtime::spawn_blocking(compact).await {
                Ok(Ok(()) | Err(EngineError::Cancelled)) => {}
                Ok(Err(error)) => tracing::warn!(tablet = %descriptor, %error, "cannot compact the feed; will retry"),
                Err(error) => tracing::error!(tablet = %descriptor, %error, "compacting the feed panicked"),
            }
        })
    }

    /// Collects garbage if the GC interval has elapsed. After large deletes that takes minutes to hours, so
    /// nothing urgent may wait for it.
    pub fn collect_garbage_if_due(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let shared = self.shared();
            // Rewriting a retired tablet would only stop it from sharing files with its children.
            if shared.schema().is_none() || shared.is_retired() {
                return;
            }
            let interval = self.gc_interval_micros();
            let since = self.since_gc_micros(interval);
            let urgent = shared.range_tombstones() > limits::RANGE_TOMBSTONES_GC_THRESHOLD;
            let is_released = self.take_released_backlog();
            if is_released && let Ok(engine) = self.engine() {
                engine.expect_garbage();
            }
            if !is_released && since < if urgent { interval / GC_SPEEDUP } else { interval } {
                return;
            }
            shared.gc_at_micros.store(self.monotonic_micros(), Ordering::Relaxed);
            // Expiry follows the log clock, so an idle tablet needs a closed timestamp to advance it.
            self.advance_log_time().await;
            if self.is_gc_due().await {
                self.collect_garbage().await;
            }
        })
    }

    /// On the leader, proposes an entry with the current time.
    pub(crate) async fn advance_log_time(&self) {
        if !self.is_leader() {
            return;
        }
        let closed = self.propose_and_wait(SMALL_COMMAND_BYTES, Proposal::ClosedTimestamp);
        if let Err(error) = closed.await {
            tracing::debug!(tablet = %self.shared().descriptor, %error, "cannot advance the log clock for expiry");
        }
    }

    /// Asks the engine about the applied state, to save the flush of a GC that would be skipped. An error counts as
    /// due, so that the GC reports it.
    async fn is_gc_due(&self) -> bool {
        let Ok(engine) = self.engine() else { return false };
        let state = self.replication_state();
        let safe_point = GcSafePoint {
            purge_horizon: state.gc_horizon,
            now_micros: log_micros(state.hlc_max).min(self.expiry_micros()),
        };
        let is_due = tidemark_runtime::spawn_blocking(move || engine.is_gc_due(safe_point)).await;
        !matches!(is_due, Ok(Ok(false)))
    }

    /// Collects garbage up to the purge horizon now, on a blocking thread.
    pub async fn collect_garbage(&self) {
        let shared = self.shared().clone();
        let expiry_micros = self.expiry_micros();
        let collect = move || -> Result<_, EngineError> {
            shared.flush()?;
            let engine = shared.engine()?;
            // Entries after the last flush are applied again after a crash, so only flushed state counts.
            let durable = durable_apply_state(&*engine);
            let now_micros = durable
                .map_or(i64::MIN, |state| log_micros(state.hlc_max))
                .min(expiry_micros);
            let report = engine.collect_garbage(GcSafePoint {
                purge_horizon: durable.map_or(CommitTs::MIN, |state| state.gc_horizon()),
                now_micros,
            })?;
            if !report.skipped {
                shared.counters.garbage_collections.inc();
            }
            Ok(report)
        };
        let descriptor = &self.shared().descriptor;
        match tidemark_runtime::spawn_blocking(collect).await {
            Ok(Ok(report)) => {
                tracing::debug!(tablet = %descriptor, cells = report.cells_dropped,
                    tombstones = report.tombstones_dropped, skipped = report.skipped, "garbage collected");
            }
            Ok(Err(EngineError::Cancelled)) => {
                tracing::debug!(tablet = %descriptor, "garbage collection cancelled: the engine is closed")
            }
            Ok(Err(error)) if self.shared().engine().is_err() => {
                tracing::debug!(tablet = %descriptor, %error, "garbage collection cancelled: the tablet has stopped")
            }
            Ok(Err(error)) => tracing::error!(tablet = %descriptor, %error, "garbage collection failed"),
            Err(error) => tracing::error!(tablet = %descriptor, %error, "garbage collection panicked"),
        }
    }

    /// The GC safe point (R12): no row entry with a commit timestamp at or below it can still arrive.
    pub fn gc_safe_point(&self) -> CommitTs {
        let shared = self.shared();
        match shared.schema() {
            Some(schema) => shared.replication().gc_safe_point(&schema, &shared.descriptor.range),
            None => CommitTs::MIN,
        }
    }

    /// Microseconds since the last garbage collection. The first call only starts the timer, backdated by a per-tablet
    /// fraction of half an interval, so that a node that starts a thousand tablets does not compact them back to back.
    fn since_gc_micros(&self, interval: i64) -> i64 {
        let shared = self.shared();
        let now = self.monotonic_micros();
        let last = shared.gc_at_micros.load(Ordering::Relaxed);
        if last == i64::MIN {
            let before = stagger(interval / 2, shared.descriptor.tablet);
            shared.gc_at_micros.store(now.saturating_sub(before), Ordering::Relaxed);
            return 0;
        }
        now.saturating_sub(last)
    }

    /// True once after the purge horizon has passed a large backlog. The absent peer held the horizon, so overwritten
    /// cells have piled up. Rewriting the tablet costs little compared with that backlog, and needs about its space.
    fn take_released_backlog(&self) -> bool {
        let is_released = |end: &mut CommitTs| *end <= self.replication_state().gc_horizon && !self.has_large_backlog();
        self.shared().backlog_end.lock().take_if(is_released).is_some()
    }

    /// This is observed while the records exist, because a background compaction may remove them once they are trimmed.
    fn has_large_backlog(&self) -> bool {
        let backlog = self.replication_state().feed_bytes;
        self.engine().is_ok_and(|engine| is_large_backlog(backlog, &*engine))
    }

    fn gc_interval_micros(&self) -> i64 {
        let interval_ms = i64::try_from(self.shared().settings.gc_interval_ms).unwrap_or(i64::MAX);
        interval_ms.saturating_mul(1_000)
    }

    fn monotonic_micros(&self) -> i64 {
        i64::try_from(self.shared().clock.monotonic().as_micros()).unwrap_or(i64::MAX)
    }

    /// True once every sixty calls.
    fn request_id_expiry_due(&self) -> bool {
        self.shared().rounds.fetch_add(1, Ordering::Relaxed).is_multiple_of(60)
    }
}

/// A per-tablet offset within `span`. Fibonacci hashing spreads consecutive IDs far apart.
fn stagger(span: i64, tablet: TabletId) -> i64 {
    const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
    const PARTS_LOG2: u32 = 16;
    let part = tablet.0.wrapping_mul(STEP) >> (u64::BITS - PARTS_LOG2);
    (span >> PARTS_LOG2) * part as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tablets_that_start_together_are_due_one_by_one() {
        const SPAN: i64 = 1_800_000_000;
        let mut parts: Vec<i64> = (2..10).map(|id| stagger(SPAN, TabletId(id))).collect();
        parts.sort_unstable();
        assert!(parts[0] >= 0 && parts[7] < SPAN, "{parts:?}");
        assert!(parts.is_sorted_by(|a, b| b - a > SPAN / 16), "{parts:?}");
    }
}
