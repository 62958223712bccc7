//! A follower's failure detector: decides when it has lost its leader, and refuses other candidates until then.
//!
//! A busy leader or a slow link delays a group's heartbeats, of which only one is in flight at a time. So their silence
//! alone proves little. A follower whose leader has been silent for a timeout has lost it only if:
//! - the leader's node has stopped its heartbeats too (`liveness`);
//! - that node refuses the connection, or says that its replica does not lead; or
//! - the silence has lasted for [`STALL_TIMEOUTS`] timeouts, as when the leader's task waits for a hung disk.
//!
//! openraft has one lease for two purposes. A leader rejects proposals without it, so it must exceed two round trips. A
//! follower rejects votes during it, which would delay every failover by as much. So openraft gets a long lease, and a
//! follower ends it when it has lost its leader. openraft does not renew that lease in the same term, so the refusals
//! are made here.
//!
//! **INV-193** For [`ConsensusSettings::lease`] after a follower has acknowledged a message of its leader, it neither
//! campaigns nor votes for another replica, unless that leader has given up its leadership or a later election has
//! begun. A leader counts itself as confirmed for no longer (INV-43), and never for openraft's lease.

use crate::adapter::types::{self, RaftVote, Types};
use crate::group::liveness::to_ticks;
use crate::group::transfer_leader::NO_NODE;
use crate::group::{Group, GroupInner};
use crate::settings::ConsensusSettings;
use crate::transport::{MessageKind, RaftMessage, TransportError};
use crate::types::Vote;
use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use openraft::{Instant as _, TokioInstant};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::NodeId;

/// For how many timeouts a group may be silent while its leader's node is live.
pub(super) const STALL_TIMEOUTS: u32 = 4;

/// What a replica knows about the last leader that it followed.
pub(crate) struct LeaderContact {
    last: Mutex<Option<Contact>>,
    /// Held from the decision to vote or campaign until openraft has the request, and while a message of the leader is
    /// recorded. Otherwise a heartbeat could be acknowledged between the two (INV-193).
    order: tokio::sync::Mutex<()>,
}

#[derive(Clone, Copy)]
struct Contact {
    leader: RaftVote,
    /// The tick at which its last message arrived.
    heard_at: u64,
    heard_time: TokioInstant,
    /// The leader has said since that it does not lead, or its node has refused a connection.
    is_gone: bool,
    /// The leader has begun a transfer. That ends its leadership, although it still replicates its last entries.
    is_leaving: bool,
}

impl Contact {
    fn node(&self) -> NodeId {
        NodeId(self.leader.leader_id.node_id)
    }
}

impl LeaderContact {
    /// A replica may have acknowledged a heartbeat just before it restarted, so its stored leader counts as heard.
    pub(crate) fn new(stored: Option<Vote>, own: NodeId, tick: u64) -> LeaderContact {
        let followed = stored.filter(|vote| vote.committed && vote.node != own);
        let contact = followed.map(|vote| Contact {
            leader: types::raft_vote(&vote),
            heard_at: tick,
            heard_time: TokioInstant::now(),
            is_gone: false,
            is_leaving: false,
        });
        LeaderContact {
            last: Mutex::new(contact),
            order: tokio::sync::Mutex::new(()),
        }
    }
}

/// The silence, in ticks, after which a follower may campaign.
fn election_ticks(settings: &ConsensusSettings) -> u64 {
    to_ticks(settings.election_timeout_range().0, settings)
}

/// The silence after which it may vote. The first tick may come at once, and the second one early.
fn lease_ticks(settings: &ConsensusSettings) -> u64 {
    to_ticks(settings.lease(), settings) + 1
}

impl GroupInner {
    /// Records a message of the leader with this vote. Call it before openraft gets the message.
    pub(super) async fn heard_leader(&self, leader: RaftVote) {
        let _order = self.leader_contact.order.lock().await;
        let mut last = self.leader_contact.last.lock();
        if last.is_none_or(|contact| leader >= contact.leader) {
            let is_leaving = last.is_some_and(|contact| contact.is_leaving && contact.leader == leader);
            *last = Some(Contact {
                leader,
                heard_at: self.liveness.now(),
                heard_time: TokioInstant::now(),
                is_gone: false,
                is_leaving,
            });
        }
    }

    /// Records that the leader is handing over. Its target has one election timeout to win.
    pub(super) fn heard_transfer(&self, from: RaftVote) {
        if let Some(contact) = &mut *self.leader_contact.last.lock()
            && contact.leader == from
        {
            contact.heard_at = self.liveness.now();
            contact.is_leaving = true;
        }
    }

    /// The last leader, unless this replica has stored a later vote since.
    fn followed(&self) -> Option<Contact> {
        let contact = (*self.leader_contact.last.lock())?;
        let stored = self.raft.metrics().borrow_watched().vote;
        (contact.leader >= stored).then_some(contact)
    }

    /// Applies the rules at the top of this file.
    fn is_lost(&self, contact: &Contact, timeout_ticks: u64) -> bool {
        let silent_ticks = self.liveness.now().saturating_sub(contact.heard_at);
        if silent_ticks <= timeout_ticks {
            return false;
        }
        if contact.is_gone || contact.is_leaving || !self.liveness.is_live(contact.node(), timeout_ticks) {
            return true;
        }
        silent_ticks > timeout_ticks * u64::from(STALL_TIMEOUTS) + to_ticks(self.transport.slack(), &self.settings)
    }

    /// True if the leader's node is dead and `timeout` has passed. The ticks of a busy follower are far slower.
    fn has_died(&self, contact: &Contact, timeout: Duration) -> bool {
        contact.heard_time.elapsed() > timeout && self.liveness.is_dead(contact.node())
    }

    /// True if this replica follows no leader, or has lost it for an election timeout.
    pub(super) fn needs_leader(&self) -> bool {
        let timeout_ticks = election_ticks(&self.settings);
        let (timeout, _) = self.settings.election_timeout_range();
        self.followed()
            .is_none_or(|contact| self.is_lost(&contact, timeout_ticks) || self.has_died(&contact, timeout))
    }

    /// True from a leader's first message until this replica votes in a later election.
    pub(super) fn follows_leader(&self) -> bool {
        self.followed().is_some()
    }

    /// The leader to which this replica's promise still holds (INV-193).
    fn leased_leader(&self) -> Option<Contact> {
        let timeout_ticks = lease_ticks(&self.settings);
        let lease = self.settings.lease();
        self.followed()
            .filter(|contact| !self.is_lost(contact, timeout_ticks) && !self.has_died(contact, lease))
    }

    /// Ends openraft's lease on this follower, as a leader transfer to another node does.
    async fn end_lease(&self) -> Result<(), Fatal<Types>> {
        let vote = self.raft.metrics().borrow_watched().vote;
        if !vote.committed || vote.leader_id.node_id == self.node.0 {
            return Ok(());
        }
        let request = TransferLeaderRequest::<Types>::new(vote, NO_NODE, None);
        self.raft.handle_transfer_leader(request).await.map(drop)
    }
}

impl Group {
    /// Once in each election timeout of silence, asks the leader's node whether its replica still leads. The node
    /// responds without the group's task.
    pub(super) fn probe_silent_leader(&self) {
        let inner = &self.inner;
        let Some(contact) = inner.followed() else { return };
        let silent_ticks = inner.liveness.now().saturating_sub(contact.heard_at);
        if contact.is_gone || silent_ticks == 0 || !silent_ticks.is_multiple_of(election_ticks(&inner.settings)) {
            return;
        }
        let message = RaftMessage {
            group: inner.id,
            kind: MessageKind::ReplicatedIndex,
            body: Bytes::new(),
        };
        let asking = inner
            .transport
            .send(contact.node(), message, inner.settings.reply_timeout());
        let group = Arc::downgrade(inner);
        tokio::spawn(async move {
            if let Err(TransportError::Rejected(_) | TransportError::Unreachable(_)) = asking.await
                && let Some(inner) = group.upgrade()
            {
                let mut last = inner.leader_contact.last.lock();
                if let Some(latest) = last.as_mut()
                    && latest.leader == contact.leader
                    && latest.heard_at == contact.heard_at
                {
                    latest.is_gone = true;
                }
            }
        });
    }

    /// Starts a pre-vote, unless this replica's promise to its leader still holds.
    pub(super) async fn pre_vote_unless_leased(&self) -> Result<(), Fatal<Types>> {
        let inner = &self.inner;
        let _order = inner.leader_contact.order.lock().await;
        if inner.leased_leader().is_some() {
            return Ok(());
        }
        inner.end_lease().await?;
        inner.raft.trigger().elect(true).await
    }

    /// Responds to a vote or a pre-vote.
    pub(super) async fn handle_vote(
        &self,
        kind: MessageKind,
        request: VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, RaftError<Types>> {
        if let Some(refusal) = self.refusal(&request) {
            return Ok(refusal);
        }
        let inner = &self.inner;
        let _order = inner.leader_contact.order.lock().await;
        if let Some(contact) = inner.leased_leader()
            && !has_released(contact.leader, &request)
        {
            return Ok(VoteResponse::new(contact.leader, None, false));
        }
        inner.end_lease().await.map_err(RaftError::Fatal)?;
        if kind == MessageKind::PreVote {
            inner.raft.pre_vote(request).await
        } else {
            inner.raft.vote(request).await
        }
    }
}

/// True if the request shows that `leader` has transferred its leadership, or campaigns for a later one.
fn has_released(leader: RaftVote, request: &VoteRequest<Types>) -> bool {
    let candidate = request.vote.leader_id;
    let campaigns_again = candidate.node_id == leader.leader_id.node_id && candidate.term > leader.leader_id.term;
    campaigns_again || request.leadership_transfer_from.is_some_and(|from| from >= leader)
}
