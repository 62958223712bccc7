//! The tablet's API for cross-region replication: applying remote batches, acknowledging the feed, publishing progress
//! and managing the quarantine.

use super::Tablet;
use crate::command::operation::acknowledge_feed::{self, AcknowledgeFeed};
use crate::command::operation::{discard, remote, resend};
use crate::command::response;
use crate::error;
use crate::peer::batch::{RemoteBatch, RemoteOutcome};
use crate::peer::cursor::StreamId;
use crate::peer::quarantine::{self, Discarded, QuarantinePage};
use crate::peer::status::{PeerQuarantine, ReplicationState};
use crate::propose::proposal::{Foreign, Proposal};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::{CommitTs, Error, Hlc, PackedBatch, Reason, RegionId, Result};
use tokio::sync::{oneshot, watch};

const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Tablet {
    /// The last feed record that any replica can have shipped so far. `None` if this replica does not lead, or cannot
    /// tell within `timeout`.
    pub async fn confirmed_feed_end(&self, timeout: Duration) -> Option<u64> {
        let confirm = async {
            // A deposed leader does not know the records that its successor has shipped.
            let group = self.group();
            group.read_index().await.ok()?;
            // The read barrier does not wait for entries of this term. The previous leader may have applied them first,
            // for example because this node's disk is full, and shipped them before its stream was stopped.
            let last_index = group.status().last_index;
            while group.status().applied_index < last_index {
                tokio::time::sleep(APPLY_POLL_INTERVAL).await;
            }
            Some(self.replication_state().feed_last_seq)
        };
        tokio::time::timeout(timeout, confirm).await.ok()?
    }

    /// Applies an encoded [`RemoteBatch`] from a peer and returns an encoded [`RemoteOutcome`]. Leader only. Calls may
    /// be retried and reordered.
    ///
    /// These rejections have no effect: `TABLET_BEHIND`, `QUARANTINE_FULL`, `TABLET_BEHIND`, `PEER_CLOCK_AHEAD` (R8),
    /// `ORIGIN_ROLLED_BACK`, `TARGET_ROLLED_BACK`, `SYNC_PENDING`, `SUPERSEDED`, `TABLET_SPLIT`.
    ///
    /// [`tidemark_base::limits::RANGE_TOMBSTONES_MAX`] does not apply here. Tombstones are purged only below the GC
    /// safe point (R12), which waits for the very message that a limit would reject. After a partition, two regions
    /// would then reject each other permanently.
    pub async fn apply_remote(&self, command: Bytes) -> Result<Bytes> {
        let shared = &self.inner.shared;
        let batch = RemoteBatch::decode(&command).map_err(|e| {
            Error::invalid(
                Reason::MessageMalformed,
                format!("the remote batch is malformed: {}", e.0),
            )
        })?;
        shared.check_not_retired()?;
        shared.check_settled(batch.least_commit_ts())?;
        for part in &batch.parts {
            shared.sampler.lock().offer(&part.batch);
        }
        let rows: usize = batch.parts.iter().map(|part| part.batch.expanded_bytes()).sum();
        let foreign = Foreign {
            greatest_hlc: batch.greatest_hlc(),
            expanded_bytes: self.expanded_bytes(rows, batch.entries.iter().map(|(_, entry_batch)| entry_batch))?,
        };
        let command = remote::encode(shared.settings.quarantine_bytes_max, &command);
        let body = self
            .propose_and_wait(command.len(), |responder| Proposal::Remote(command, foreign, responder))
            .await?;
        let outcome = RemoteOutcome::decode(&body).map_err(response::decode_error)?;
        shared.counters.remote_rows.add(outcome.rows_applied);
        if outcome.duplicate {
            shared.counters.remote_duplicates.inc();
        }
        Ok(body)
    }

    /// Stores this tablet's part of a batch that a peer has committed at `first`, and that a client has brought. The
    /// caller has checked its signature for `link`. Leader only. Calls may be repeated and reordered (INV-124).
    pub async fn apply_resent(&self, link: u64, first: CommitTs, batch: &PackedBatch) -> Result<()> {
        let Some(part) = resend::Resend::part(link, first, batch, &self.descriptor().range) else {
            return Ok(());
        };
        self.inner.shared.check_settled(first)?;
        let foreign = Foreign {
            greatest_hlc: first.hlc + (batch.rows_len() as u64 - 1),
            expanded_bytes: part.batch.expanded_bytes(),
        };
        let command = resend::encode(&part);
        self.propose_and_wait(command.len(), |responder| Proposal::Remote(command, foreign, responder))
            .await
            .map(drop)
    }

    /// Records that `peer` has every feed record up to `seq` over `link`, of which `quarantine` describes the
    /// quarantined part. Trims the records that all peers have (R13).
    pub async fn acknowledge_feed(
        &self,
        peer: RegionId,
        link: u64,
        seq: u64,
        quarantine: PeerQuarantine,
    ) -> Result<()> {
        if self
            .replication_state()
            .acked
            .get(&peer)
            .is_some_and(|acked| *acked >= seq)
        {
            return Ok(());
        }
        let command = acknowledge_feed::encode(&AcknowledgeFeed {
            peer,
            link,
            seq,
            quarantine,
        });
        self.propose_and_wait(command.len(), |responder| Proposal::Encoded(command, responder))
            .await
            .map(drop)
    }

    /// The disk space of the feed that this replica keeps for `peer` over `link`; 0 if it has not applied that link.
    pub fn backlog_bytes(&self, peer: RegionId, link: u64) -> BoxFuture<'_, u64> {
        Box::pin(async move {
            let state = self.replication_state();
            if self.schema().is_none_or(|schema| schema.link(peer) != Some(link)) {
                return 0;
            }
            let from_seq = state.acked.get(&peer).map_or(0, |acked| acked + 1);
            let from_seq = from_seq.max(state.feed_start.get(&peer).copied().unwrap_or(0));
            if from_seq > state.feed_last_seq {
                return 0;
            }
            if from_seq <= state.feed_first_seq {
                return self.feed_disk_bytes();
            }
            let Ok(engine) = self.engine() else { return 0 };
            let measuring = tidemark_runtime::spawn_blocking(move || engine.feed_bytes_from(from_seq));
            let record_bytes = measuring.await.unwrap_or(0);
            self.disk_ratios().feed.disk_bytes(record_bytes)
        })
    }

    /// The bytes that this replica has appended to its feed since it last started, before compression.
    pub fn feed_appended_bytes(&self) -> u64 {
        let appended = &self.shared().feed_appended_bytes;
        appended.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// On the leader: the last record of the feed, if it has every write that was begun before this call. `None` while
    /// a write is in flight or the clock is not trusted.
    pub fn quiet_feed_end(&self) -> Option<u64> {
        let shared = &self.inner.shared;
        let assigned = Hlc(shared.assigned_hlc.load(Ordering::SeqCst));
        let state = shared.replication();
        // The children of a retired tablet take writes that this feed never shows.
        let is_quiet = state.closed_hlc >= assigned && !shared.is_retired();
        (is_quiet && shared.clock_distrust().is_none()).then_some(state.feed_last_seq)
    }

    /// Has the leader close a timestamp now. Best effort.
    pub fn request_closed_timestamp(&self) {
        let (responder, _) = oneshot::channel();
        let _ = self.enqueue(0, Proposal::ClosedTimestamp(responder));
    }

    /// Multiplies the interval between closed timestamps by `stretch`, for a node with many active tablets.
    pub fn stretch_closed_timestamp_interval(&self, stretch: u32) {
        self.inner.shared.close_stretch.store(stretch.into(), Ordering::Relaxed);
    }

    /// The replication state as of the last apply.
    pub fn replication_state(&self) -> Arc<ReplicationState> {
        self.inner.shared.replication()
    }

    /// True if the tablet has raised a TTL or a version limit above its garbage collection horizon.
    ///
    /// The entries that record the old setting would then survive a freeze. A copy would take them to regions that
    /// never had that setting, and they would delete cells there (INV-97).
    pub fn has_unpurged_raise(&self) -> Result<bool> {
        let shared = &self.inner.shared;
        let state = self.replication_state();
        if state.ttl_raised_hlc > state.gc_horizon.hlc {
            return Ok(true);
        }
        let engine = shared.engine().map_err(|e| error::engine(&shared.descriptor, e))?;
        let mut lowest_limits = BTreeMap::new();
        for limit in engine.limits() {
            let versions = limit.max_versions.unwrap_or(u32::MAX);
            let lowest = lowest_limits.entry(limit.family).or_insert(versions);
            if versions > *lowest && limit.commit_ts > state.gc_horizon {
                return Ok(true);
            }
            *lowest = versions.min(*lowest);
        }
        Ok(false)
    }

    /// Subscribes to the replication state, which is republished after every apply.
    pub fn watch_replication(&self) -> watch::Receiver<Arc<ReplicationState>> {
        self.inner.shared.watch_replication()
    }

    /// Lists up to `limit` quarantine entries, from one peer or all, ordered by stream and sequence number. Returns
    /// fewer if they are large. Works on any replica; a follower may be slightly behind.
    pub fn quarantine(&self, region: Option<RegionId>, limit: usize) -> BoxFuture<'_, Result<QuarantinePage>> {
        Box::pin(async move {
            let shared = self.inner.shared.clone();
            let page = move || {
                let page = shared
                    .engine()
                    .and_then(|engine| quarantine::page(&*engine, region, limit));
                page.map_err(|e| error::engine(&shared.descriptor, e))
            };
            let page = tidemark_runtime::spawn_blocking(page).await;
            page.map_err(|e| Error::internal(format!("listing the quarantine panicked: {e}")))?
        })
    }

    /// Discards the given quarantine entries from `region`. Leader only. The rows are lost in this region,
    /// and the complete watermark no longer waits for them. Only an operator's request calls this.
    pub async fn discard_quarantine(&self, region: RegionId, entry_ids: &[(StreamId, u64)]) -> Result<Discarded> {
        if entry_ids.len() > discard::ENTRIES_MAX {
            let message = format!(
                "{} entries were specified; the limit is {}",
                entry_ids.len(),
                discard::ENTRIES_MAX
            );
            return Err(Error::invalid(Reason::RequestTooLarge, message).action("specify fewer"));
        }
        let command = discard::encode(region, entry_ids);
        let body = self
            .propose_and_wait(command.len(), |responder| Proposal::Encoded(command, responder))
            .await?;
        discard::decode_response(&body).map_err(response::decode_error)
    }
}
