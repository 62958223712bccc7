//! A group's periodic housekeeping round, which compacts its Raft log.
//!
//! Each round expires unused snapshots, requests a state machine flush if the log is long, purges the log up to the
//! durable index (INV-05) except for a tail and what it retains, and quiesces the group if it is idle.

use crate::error::ConsensusError;
use crate::group::Group;
use crate::types::GroupStatus;
use std::time::Duration;

impl Group {
    /// Requests a state machine flush and purges the log as far as the settings allow.
    #[cfg(any(test, feature = "testing"))]
    pub fn trigger_snapshot(&self) -> futures::future::BoxFuture<'_, Result<(), ConsensusError>> {
        Box::pin(async move {
            let machine = self.inner.machine.clone();
            tidemark_runtime::spawn_blocking(move || machine.request_flush())
                .await
                .map_err(|error| ConsensusError::Stopped(error.to_string()))?;
            self.inner.machine.refresh_durable();
            self.purge(0).await
        })
    }

    /// Purges the log through `index` as far as it is flushed and no other member needs it. Returns true once all of
    /// that is gone; call it again until then.
    pub fn purge_through(&self, index: u64) -> futures::future::BoxFuture<'_, Result<bool, ConsensusError>> {
        Box::pin(async move {
            let inner = &self.inner;
            inner.machine.refresh_durable();
            self.purge(index).await?;
            Ok(inner
                .log
                .state(inner.id)
                .purged
                .is_some_and(|purged| purged.index >= index))
        })
    }

    /// Drops the checkpoints of interrupted transfers. Their hard links keep deleted files on the disk.
    pub fn release_checkpoint(&self) {
        self.inner.outgoing.end_interrupted();
    }

    fn expire_transfers(&self) {
        let inner = &self.inner;
        inner.outgoing.retain_members(|node| {
            let status = self.status();
            status.voters.contains(&node) || status.learners.contains(&node)
        });
        if inner.retention.is_disk_full() {
            self.release_checkpoint();
        }
        if let Some(mut receiver) = inner.receiver.try_lock() {
            receiver.count_round(inner.machine.durable_index());
        }
    }

    /// Runs one housekeeping round.
    pub(crate) async fn housekeep(&self) {
        let inner = &self.inner;
        self.expire_transfers();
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
        if let Err(error) = self.purge(0).await {
            tracing::debug!(group = %inner.id, %error, "log not purged in this round");
        }
        inner.publish();
        self.maybe_quiesce();
    }

    /// Keeps the usual tail only beyond `wanted`.
    async fn purge(&self, wanted: u64) -> Result<(), ConsensusError> {
        let inner = &self.inner;
        let Some(durable) = inner.machine.durable_index() else {
            return Ok(());
        };
        let (entries, bytes) = (inner.settings.snapshot_lag_entries, inner.settings.snapshot_lag_bytes);
        let kept_from = inner.log.tail_start(inner.id, durable, entries, bytes);
        let upto = self
            .limit_purge(kept_from.saturating_sub(1).max(wanted).min(durable))
            .await;
        let status = self.status();
        if upto == 0 || status.purged_index.is_some_and(|purged| purged >= upto) {
            return Ok(());
        }
        inner.needs.lock().record_purge(upto);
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
}
