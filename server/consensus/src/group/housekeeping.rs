//! A group's periodic housekeeping round, which compacts its Raft log.
//!
//! Each round expires unused snapshots, requests a state machine flush if the log is long, purges the log up to the
//! durable index (INV-05) except for a tail, and quiesces the group if it is idle.

use crate::error::ConsensusError;
use crate::group::Group;
use crate::types::GroupStatus;
use futures::future::BoxFuture;
use std::time::Duration;

/// Housekeeping rounds after which an unused checkpoint or an idle incoming transfer is dropped.
const IDLE_ROUNDS_MAX: u32 = 120;

/// While a follower receives a checkpoint or catches up from it, the log may grow to this multiple of the normal tail:
/// 1 GiB or half a million entries per group, with about 45 MB of index in memory. A follower that has not caught up by
/// then needs another checkpoint, which is better than filling the disks of healthy replicas. There is no per-node
/// limit: a follower receives few checkpoints at a time (see `snapshot::reservation`), and the other groups retain
/// nothing.
const RETAINED_TAILS_MAX: u64 = 64;

impl Group {
    /// Requests a state machine flush and purges the log as far as the settings allow.
    pub fn trigger_snapshot(&self) -> BoxFuture<'_, Result<(), ConsensusError>> {
        Box::pin(async move {
            let machine = self.inner.machine.clone();
            tidemark_runtime::spawn_blocking(move || machine.request_flush())
                .await
                .map_err(|error| ConsensusError::Stopped(error.to_string()))?;
            self.inner.machine.refresh_durable();
            self.purge().await
        })
    }

    /// Drops the cached checkpoint unless a follower is using it. Its hard links keep deleted files on the disk.
    pub fn release_checkpoint(&self) {
        self.inner.machine.expire_checkpoint(0);
    }

    /// Runs one housekeeping round.
    pub(crate) async fn housekeep(&self) {
        let inner = &self.inner;
        inner.machine.expire_checkpoint(IDLE_ROUNDS_MAX);
        if let Some(mut receiver) = inner.receiver.try_lock() {
            receiver.expire(IDLE_ROUNDS_MAX);
        }
        if inner.quiescence.skips_round() {
            return;
        }
        inner.machine.refresh_durable();
        let durable = inner.machine.durable_index().unwrap_or(0);
        let unflushed = self.status().applied_index.unwrap_or(0).saturating_sub(durable);
        if unflushed > inner.settings.log_entries_before_flush
            || inner.log.bytes_after(inner.id, durable) > inner.settings.log_bytes_before_flush
        {
            let machine = inner.machine.clone();
            // The result only shows whether the thread ran. A fault appears in the status.
            let _ = tidemark_runtime::spawn_blocking(move || machine.request_flush()).await;
        }
        if let Err(error) = self.purge().await {
            tracing::debug!(group = %inner.id, %error, "log not purged in this round");
        }
        inner.publish();
        self.maybe_quiesce().await;
    }

    async fn purge(&self) -> Result<(), ConsensusError> {
        let inner = &self.inner;
        let Some(durable) = inner.machine.durable_index() else {
            return Ok(());
        };
        let (entries, bytes) = (inner.settings.snapshot_lag_entries, inner.settings.snapshot_lag_bytes);
        let kept_from = inner.log.tail_start(inner.id, durable, entries, bytes);
        let status = self.status();
        let upto = self.limit_purge(kept_from.saturating_sub(1).min(durable), durable, &status);
        if upto == 0 || status.purged_index.is_some_and(|purged| purged >= upto) {
            return Ok(());
        }
        let trigger = inner.raft.trigger();
        if status.snapshot_index.is_none_or(|index| index < upto) {
            trigger.snapshot().await.map_err(|fatal| self.stopped_error(&fatal))?;
            let timeout = Duration::from_millis(inner.settings.housekeeping_ms);
            let advanced = |status: &GroupStatus| status.snapshot_index.is_some_and(|index| index >= upto);
            self.wait(timeout, "to advance its snapshot index", advanced).await?;
        }
        inner
            .raft
            .trigger()
            .purge_log(upto)
            .await
            .map_err(|fatal| self.stopped_error(&fatal))
    }

    /// Lowers `upto` if the purge would remove entries that a follower needs after a checkpoint. See
    /// `snapshot::retention`.
    fn limit_purge(&self, upto: u64, durable: u64, status: &GroupStatus) -> u64 {
        let inner = &self.inner;
        let Some(at) = inner.machine.retained_from(upto, status.matched.values().copied()) else {
            return upto;
        };
        // The first entry after the checkpoint is already purged, so the later ones are useless.
        if status.purged_index.is_some_and(|purged| purged > at) {
            return upto;
        }
        let longer_than = |retained: u64, tail: u64| retained > tail.saturating_mul(RETAINED_TAILS_MAX);
        if longer_than(durable.saturating_sub(at), inner.settings.snapshot_lag_entries)
            || longer_than(inner.log.bytes_after(inner.id, at), inner.settings.snapshot_lag_bytes)
        {
            tracing::warn!(
                group = %inner.id, checkpoint = at,
                "a follower is catching up too slowly and will need another checkpoint"
            );
            return upto;
        }
        at
    }
}
