//! Implements openraft's network traits on top of the node's [`Transport`].
//!
//! The timeouts that openraft suggests are ignored. They are a fraction of a heartbeat interval, and a reply that is
//! dropped for being late can renew no lease and win no election (INV-194).

use crate::adapter::commit_notice::{NoticeFilter, Urgency};
use crate::adapter::elections::VotePause;
use crate::adapter::state_machine::MachineShared;
use crate::adapter::types::{self, LeaderId, LogId, Membership, RaftVote, Types};
use crate::group::log_reversion::AckedIndexes;
use crate::log::LogStore;
use crate::retention::members::MemberNeeds;
use crate::settings::ConsensusSettings;
use crate::snapshot::outgoing::Outgoing;
use crate::snapshot::{NodeSnapshots, SnapshotError, SnapshotFiles};
use crate::transport::wire::{self, AppendAck};
use crate::transport::{MessageKind, RaftMessage, Transport, TransportError};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, Stream, StreamExt};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{EmptyNode, OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2, Snapshot};
use parking_lot::Mutex;
use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};

/// An append gets a second more for each multiple of this size.
const APPEND_BYTES_PER_SECOND_MIN: usize = 1 << 20;

/// A group's connection factory.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) group: GroupId,
    pub(crate) node: NodeId,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) settings: Arc<ConsensusSettings>,
    pub(crate) snapshots: Arc<NodeSnapshots>,
    /// The group owns its transfers. Each of them holds a connection, so a strong reference would be a cycle.
    pub(crate) outgoing: Weak<Outgoing>,
    pub(crate) log: Arc<dyn LogStore>,
    pub(crate) machine: Arc<MachineShared>,
    pub(crate) needs: Arc<Mutex<MemberNeeds>>,
    pub(crate) acknowledged: Arc<AckedIndexes>,
    pub(crate) urgency: Arc<Urgency>,
    pub(crate) vote_pause: Arc<VotePause>,
}

/// A connection to one other replica.
pub(crate) struct Connection {
    pub(crate) network: Network,
    pub(crate) target: NodeId,
    /// The last snapshot transfer error that was logged.
    failure: String,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Connection {
        Connection::new(self.clone(), NodeId(target))
    }
}

impl Connection {
    fn new(network: Network, target: NodeId) -> Connection {
        Connection {
            network,
            target,
            failure: String::new(),
        }
    }

    pub(crate) async fn send(
        &self,
        kind: MessageKind,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, TransportError> {
        let message = RaftMessage {
            group: self.network.group,
            kind,
            body,
        };
        let reply = self.network.transport.send(self.target, message, timeout);
        // The transport enforces the timeout itself; this is a backstop.
        tokio::time::timeout(timeout * 2, reply)
            .await
            .unwrap_or(Err(TransportError::Timeout))
    }

    async fn rpc(&self, kind: MessageKind, action: RPCTypes, body: Bytes) -> Result<Bytes, RPCError<Types>> {
        let transfer = Duration::from_secs((body.len() / APPEND_BYTES_PER_SECOND_MIN) as u64);
        let timeout = self.network.settings.reply_timeout() + transfer;
        self.send(kind, body, timeout)
            .await
            .map_err(|error| self.rpc_error(error, action, timeout))
    }

    /// Gives the target a state that includes entry `last`, with a snapshot if the target has no such state yet.
    async fn catch_up(
        &mut self,
        vote: RaftVote,
        last: Option<LogId>,
    ) -> Result<SnapshotResponse<Types>, SnapshotError> {
        let not_yet = |reason: &str| SnapshotError::NotAccepted(reason.to_owned());
        let connection = Connection::new(self.network.clone(), self.target);
        let index = last.map_or(0, |last| last.index);
        let outgoing = self.network.outgoing.upgrade();
        let started = outgoing.and_then(|outgoing| outgoing.start(connection, types::vote(&vote), index));
        let transfer = started.ok_or_else(|| not_yet("the transfer of an earlier term is still running"))?;
        transfer.await.map_err(|_| not_yet("the transfer was cancelled"))??;
        // INV-155: openraft takes the response as the target's acknowledgement of `last` and of this leader. The files
        // may have come from another leader, so an empty append obtains that acknowledgement.
        let request = AppendEntriesRequest {
            vote,
            prev_log_id: last,
            entries: Vec::new(),
            leader_commit: None,
        };
        let option = RPCOption::new(self.network.settings.reply_timeout());
        match self.append_entries(request, option).await {
            Ok(Ok(_)) => Ok(SnapshotResponse::new(vote)),
            Ok(Err(AppendError::HigherVote(higher))) => Ok(SnapshotResponse::new(higher)),
            Ok(Err(AppendError::Conflict { .. })) => Err(not_yet("it has received an earlier snapshot")),
            Err(error) => Err(not_yet(&error.to_string())),
        }
    }

    /// Logs each distinct error once: it recurs for every group while the follower is down or has no free reservation.
    fn report_failure(&mut self, error: &SnapshotError) {
        let (group, target) = (self.network.group, self.target);
        let is_new = std::mem::replace(&mut self.failure, error.to_string()) != self.failure;
        match error {
            SnapshotError::NotAccepted(reason) if is_new => {
                tracing::info!(%group, %target, %reason, "a replica needs a snapshot but cannot receive it yet");
            }
            SnapshotError::NotAccepted(_) => {}
            _ => {
                self.network.snapshots.metrics.failed_transfers.inc();
                if is_new {
                    tracing::warn!(%group, %target, %error, "snapshot transfer failed; will retry");
                }
            }
        }
    }

    fn rpc_error(&self, error: TransportError, action: RPCTypes, timeout: Duration) -> RPCError<Types> {
        match error {
            TransportError::Timeout => RPCError::Timeout(Timeout {
                action,
                id: self.network.node.0,
                target: self.target.0,
                timeout,
            }),
            // Back off from a node that rejects the message (unknown group, failed replica) as from an unreachable one.
            TransportError::Unreachable(_) | TransportError::Rejected(_) => {
                RPCError::Unreachable(Unreachable::new(&error))
            }
        }
    }
}

fn malformed<E: std::error::Error + 'static>(error: E) -> RPCError<Types> {
    RPCError::Network(NetworkError::new(&error))
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = SnapshotFiles;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let body = wire::encode_append(&rpc);
        let acknowledged = &self.network.acknowledged;
        let was_acked = acknowledged.has_acked(self.target, &rpc);
        let reply = self.rpc(MessageKind::Append, RPCTypes::AppendEntries, body).await?;
        let is_behind = wire::says_behind(&reply);
        let response = wire::decode_append_ack(reply).map_err(malformed)?;
        acknowledged.set_behind(self.target, is_behind);
        acknowledged.record(self.target, &rpc, &response);
        if was_acked
            && response == AppendAck::Conflict
            && let Some(index) = acknowledged.reset(self.target)
            // A replica whose log was reset on purpose says that it is behind.
            && !is_behind
        {
            tracing::error!(
                group = %self.network.group, follower = %self.target, acknowledged = index,
                "a follower has lost entries that it had acknowledged; resending them; \
                 check whether its disk loses synced writes or was rolled back"
            );
        }
        response.into_result(&rpc).map_err(malformed)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let mut notices = NoticeFilter::new(self.network.urgency.clone());
        let input = input.filter(move |request| std::future::ready(notices.admit(request)));
        stream_append_sequential::<Types, _, _>(self, input, option)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        // Only openraft's `initialize` campaigns in term 1, and that election must fail; see `Group::initialize`.
        if rpc.vote.leader_id.term == 1 {
            return Ok(VoteResponse::new(rpc.vote, None, false));
        }
        let reply = self
            .rpc(MessageKind::Vote, RPCTypes::Vote, wire::encode_vote_request(&rpc))
            .await?;
        wire::decode_vote_response(reply).map_err(malformed)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        // Every election after a timeout starts with a pre-vote.
        if self.network.vote_pause.is_active() {
            return Ok(VoteResponse::new(RaftVote::new(0, 0), None, false));
        }
        let reply = self
            .rpc(MessageKind::PreVote, RPCTypes::Vote, wire::encode_vote_request(&rpc))
            .await?;
        wire::decode_vote_response(reply).map_err(malformed)
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: Snapshot<LeaderId, Membership, SnapshotFiles>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let sending = self.catch_up(vote, snapshot.meta.last_log_id);
        let sent = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            sent = sending => sent,
        };
        sent.map_err(|error| {
            self.report_failure(&error);
            // Always report "unreachable", so that openraft backs off before the next attempt.
            StreamingError::Unreachable(Unreachable::new(&error))
        })
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let body = wire::encode_transfer(&req);
        let reply = self
            .rpc(MessageKind::TransferLeader, RPCTypes::TransferLeader, body)
            .await?;
        wire::decode_transfer_ack(reply).map_err(malformed)
    }
}
