//! Unsafe recovery: makes one replica the only voter of a group that has lost its majority for good.
//!
//! The replica is handed the messages of an imaginary leader of a higher term, which append and commit the new
//! membership. So the change is as durable and atomic as any append, and the replica keeps running.

use crate::adapter::types::{self, LeaderId, LogId, Membership, OpaqueBytes, RaftEntry, RaftPayload, RaftVote};
use crate::error::ConsensusError;
use crate::group::Group;
use crate::group::transfer_leader::NO_NODE;
use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use openraft::vote::RaftLeaderId;
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_base::NodeId;

/// How far a forced term exceeds the survivors'. Other nodes may have heard of later terms from the lost replicas.
pub const FORCED_TERM_GAP: u64 = 1_000;

impl Group {
    /// The voter sets of the last membership in this replica's log: none, one, or the two of a joint configuration.
    pub fn configurations(&self) -> Vec<BTreeSet<NodeId>> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let configs = metrics.membership_config.membership().get_joint_config().iter();
        configs
            .map(|voters| voters.iter().copied().map(NodeId).collect())
            .collect()
    }

    /// Commits this replica's whole log, makes it the only member, and waits until it leads. `command` is committed
    /// atomically with that. Rejected unless `term` exceeds the replica's.
    ///
    /// This breaks Raft's guarantees: entries that only other replicas have are lost. The caller must ensure that no
    /// replica with a greater log or term ever runs again (INV-61).
    pub fn force_leader(&self, term: u64, command: Option<Bytes>) -> BoxFuture<'_, Result<(), ConsensusError>> {
        Box::pin(async move {
            if self.leadership().term >= term {
                return Err(ConsensusError::Rejected(format!("the term is {term} or more already")));
            }
            self.end_quiescence();
            // The first message ends any leadership, so that the log no longer changes.
            self.append_forced(term, None, Vec::new()).await?;
            let last = self.inner.log.state(self.inner.id).last;
            let alone = Membership::new_with_defaults(vec![[self.inner.node.0].into()], []);
            let command = command.map(|command| RaftPayload::Normal(OpaqueBytes(command)));
            let payloads = command.into_iter().chain([RaftPayload::Membership(alone)]);
            let entries = (last.map_or(0, |last| last.index + 1)..).zip(payloads);
            let entries = entries.map(|(index, payload)| RaftEntry {
                log_id: LogId::new(LeaderId::new(term, NO_NODE), index),
                payload,
            });
            self.append_forced(term, last.as_ref().map(types::log_id), entries.collect())
                .await?;
            let elected = self.inner.raft.trigger().elect(false).await;
            elected.map_err(|fatal| self.stopped_error(&fatal))?;
            let timeout = Duration::from_millis(self.inner.settings.propose_timeout_ms);
            self.wait_leader_ready(timeout).await.map(drop)
        })
    }

    async fn append_forced(
        &self,
        term: u64,
        prev_log_id: Option<LogId>,
        entries: Vec<RaftEntry>,
    ) -> Result<(), ConsensusError> {
        let request = AppendEntriesRequest {
            vote: RaftVote::new_committed(term, NO_NODE),
            prev_log_id,
            leader_commit: entries.last().map(|entry| entry.log_id),
            entries,
        };
        match self.inner.raft.append_entries(request).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(rejection)) => Err(ConsensusError::Rejected(rejection.to_string())),
            Err(error) => Err(ConsensusError::Stopped(error.to_string())),
        }
    }
}
