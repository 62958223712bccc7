//! Handles incoming Raft messages: decodes them, wakes a quiescent replica, and passes them to openraft.

use crate::adapter::types::{self, Types};
use crate::error::HandleError;
use crate::group::Group;
use crate::transport::wire::AppendAck;
use crate::transport::{MessageKind, RaftMessage, wire};
use bytes::Bytes;
use futures::FutureExt;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, FlushPoint};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::codec::Malformed;

/// Maximum number of committed but unapplied entries at which a follower still accepts appends. Otherwise it would
/// appear caught up, could be elected, and would serve nothing until apply finished. Heartbeats and votes are not
/// affected.
const APPLY_LAG_MAX: u64 = 8_192;
/// The number of such entries above which a follower tells its leader that it is behind.
const APPLY_LAG_BEHIND: u64 = 128;

impl Group {
    pub(crate) async fn handle(&self, message: RaftMessage) -> Result<Bytes, HandleError> {
        let raft = &self.inner.raft;
        let malformed = |error: Malformed| HandleError::Malformed(error.to_string());
        let failed = |error: RaftError<Types>| HandleError::Failed(error.to_string());
        // Other replicas keep sending during a graceful stop.
        if self.inner.stopped.load(Ordering::Acquire) {
            return Err(HandleError::Failed("stopped".to_owned()));
        }
        if self.is_quiescent() && !matches!(message.kind, MessageKind::ReplicatedIndex | MessageKind::ReadIndex) {
            self.wake_on_message(message.kind).await?;
        }
        match message.kind {
            MessageKind::Append => {
                let request = wire::decode_append(message.body).map_err(malformed)?;
                if self.is_quiescent() {
                    self.wake_on_append(&request);
                }
                if !request.entries.is_empty() && self.apply_lag() > APPLY_LAG_MAX {
                    return Err(HandleError::Failed(
                        "apply lags too far behind the commit index".to_owned(),
                    ));
                }
                let was_abstaining = self.is_abstaining();
                let response = self.append(request).await.map_err(failed)?;
                let ack = wire::encode_append_ack(&response);
                let is_behind = was_abstaining || self.apply_lag() > APPLY_LAG_BEHIND;
                Ok(if is_behind { wire::mark_behind(&ack) } else { ack })
            }
            MessageKind::Vote | MessageKind::PreVote => {
                let request = wire::decode_vote_request(message.body).map_err(malformed)?;
                let response = self.handle_vote(message.kind, request).await.map_err(failed)?;
                Ok(wire::encode_vote_response(&response))
            }
            MessageKind::TransferLeader => {
                let request = wire::decode_transfer(message.body).map_err(malformed)?;
                let is_target = *request.to_node_id() == self.inner.node.0;
                if is_target && self.is_abstaining() {
                    return Err(HandleError::Failed("the replica is catching up".to_owned()));
                }
                self.inner.heard_transfer(*request.from_leader());
                let from_term = request.from_leader().leader_id.term;
                let response = raft.handle_transfer_leader(request).await;
                let response = response.map_err(|fatal| HandleError::Failed(fatal.to_string()))?;
                if is_target && response.is_ok() {
                    tracing::info!(group = %self.inner.id, from_term, "leader transfer accepted");
                }
                Ok(wire::encode_transfer_ack(&response))
            }
            MessageKind::SnapshotOffer
            | MessageKind::SnapshotBegin
            | MessageKind::SnapshotChunk
            | MessageKind::SnapshotEnd => self.handle_snapshot(message).await,
            MessageKind::ReplicatedIndex => self.handle_replicated_index(),
            MessageKind::ReadIndex => self.handle_read_index().await,
            MessageKind::Quiesce => self.handle_quiesce(message.body).await,
            // `Wake` was handled by `wake_on_message`. The host handles the other two.
            MessageKind::Wake | MessageKind::CoalescedHeartbeat | MessageKind::VoteCheck => Ok(Bytes::new()),
        }
    }

    /// Handles entries or a heartbeat from the leader.
    ///
    /// openraft responds to either only when everything accepted earlier is on disk. Entries require that, but
    /// heartbeats do not: on a slow or full disk, leaders would appear unconfirmed and linearizable reads would fail
    /// needlessly. So a delayed heartbeat is acknowledged as soon as this replica is known to still follow that leader
    /// and to have the heartbeat's previous entry on disk ([`holds_on_disk`]).
    pub(crate) async fn append(&self, request: AppendEntriesRequest<Types>) -> Result<AppendAck, RaftError<Types>> {
        self.inner.heard_leader(request.vote).await;
        let raft = self.inner.raft.clone();
        if !request.entries.is_empty() {
            return raft.append_entries(request).await.map(AppendAck::of);
        }
        let (vote, previous) = (request.vote, request.prev_log_id);
        let handler = raft.clone();
        let mut response = Box::pin(async move { handler.append_entries(request).await.map(AppendAck::of) });
        let timeout = Duration::from_millis(self.inner.settings.heartbeat_ms / 5);
        if let Ok(response) = tokio::time::timeout(timeout, &mut response).await {
            return response;
        }
        // This request is queued behind the heartbeat, so if the vote is still the sender's, the heartbeat was
        // accepted.
        let current = raft.with_raft_state(|state| *state.vote_ref()).await?;
        // openraft's own response takes precedence if it has arrived meanwhile: it may be a rejection.
        if let Some(response) = (&mut response).now_or_never() {
            return response;
        }
        let flushed = raft.watch_log_progress().get();
        if current == vote && flushed.is_some_and(|flushed| holds_on_disk(&vote, previous, &flushed)) {
            return Ok(AppendAck::Success);
        }
        response.await
    }

    /// The applied index, while committed entries are being applied or wait for memory. If it stays the same, apply is
    /// stuck.
    pub fn apply_progress(&self) -> Option<u64> {
        let machine = &self.inner.machine;
        let is_waiting = machine.is_applying() && machine.fault().is_none();
        is_waiting.then(|| machine.applied_position().map_or(0, |position| position.index))
    }

    /// The number of committed entries that are not applied yet.
    fn apply_lag(&self) -> u64 {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = metrics.local_committed.map_or(0, |id| id.index);
        let applied = metrics.last_applied.map_or(0, |id| id.index);
        committed.saturating_sub(applied)
    }
}

/// True if the flush point proves that entry `previous` of the leader with `vote` is on this replica's disk.
///
/// Comparing log IDs is not enough: an uncommitted entry of a later term may occupy the index of `previous`. But an
/// entry created by this leader was appended only after everything before it in the leader's log, and is never
/// truncated under the same vote. Once such an entry is flushed, the leader's whole log up to it is on disk here. Until
/// then, only a message without a previous entry passes.
pub(crate) fn holds_on_disk(
    vote: &types::RaftVote,
    previous: Option<types::LogId>,
    flushed: &FlushPoint<Types>,
) -> bool {
    let follows = vote.committed && flushed.vote == *vote;
    let made_by_leader = flushed.last_log_id.is_some_and(|last| last.leader_id == vote.leader_id);
    follows && (previous.is_none() || (made_by_leader && flushed.last_log_id >= previous))
}
