//! Decides whether a replica may campaign, and for whom a replica may vote after its log was reset.
//!
//! Raft relies on a replica remembering its vote and the entries that it acknowledged. [`crate::Host::reset_group`]
//! discards the entries, but keeps the vote and the position of the last one, the *floor*.
//!
//! **INV-55** Until its log has regained the floor, a replica *abstains*: it does not campaign, accepts no leader
//! transfer, and refuses every candidate whose log is below the floor, as it would have with its old log. So discarding
//! a replica never elects a leader that lacks a committed entry, whichever membership the candidate believes in.

use crate::adapter::types::{self, RaftVote, Types};
use crate::error::ConsensusError;
use crate::group::Group;
use crate::transport::MessageKind;
use crate::types::LogPosition;
use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{VoteRequest, VoteResponse};
use std::sync::Arc;
use std::time::Duration;
use tidemark_runtime::mutant;
use tokio::time::MissedTickBehavior;

/// The reasons that keep a replica from campaigning.
#[derive(Default)]
pub(crate) struct Candidacy {
    /// The floor, until the log has regained it.
    floor: Option<LogPosition>,
    /// See [`Group::set_electable`].
    withdrawn: bool,
}

impl Group {
    pub(super) fn may_campaign(&self) -> bool {
        let candidacy = self.inner.candidacy.lock();
        candidacy.floor.is_none() && !candidacy.withdrawn && !self.is_quiescent()
    }

    /// True from a reset of this replica until its log is again as recent as the one that was discarded (INV-55).
    pub fn is_abstaining(&self) -> bool {
        self.inner.candidacy.lock().floor.is_some()
    }

    /// With `false`, the replica starts no election until it is restarted. It still votes, keeps a leadership that it
    /// has, and accepts a leader transfer. If its log is the only complete one, the group has no leader meanwhile.
    pub fn set_electable(&self, electable: bool) {
        self.inner.candidacy.lock().withdrawn = !electable;
    }

    /// Starts an election now, with a pre-vote, unless the replica abstains, is not electable or has a live leader. It
    /// does not wait for the result. An election in term 1 always fails; see [`Group::initialize`].
    pub fn campaign(&self) -> BoxFuture<'_, Result<(), ConsensusError>> {
        Box::pin(async move {
            if !self.may_campaign() {
                return Ok(());
            }
            let triggered = self.pre_vote_unless_leased().await;
            triggered.map_err(|fatal| self.stopped_error(&fatal))
        })
    }

    /// A sole voter has no leader to wait for.
    async fn campaign_if_alone(self) {
        let own = self.inner.node.0;
        let raft = &self.inner.raft;
        let is_alone = raft.with_raft_state(move |state| state.membership_state.effective().voter_ids().eq([own]));
        if matches!(is_alone.await, Ok(true)) {
            // It fails only if the replica has stopped.
            let _ = self.campaign().await;
        }
    }

    /// Allows elections, at once or when the log has regained its floor.
    pub(super) fn start_elections(&self) {
        let state = self.inner.log.state(self.inner.id);
        let floor = if state.is_below_floor() { state.floor } else { None };
        let floor = mutant!(FloorIgnored => None, else floor);
        self.inner.candidacy.lock().floor = floor;
        if floor.is_none() {
            // A replica without a vote is new, and `initialize` starts its first election.
            if state.vote.is_some() {
                tokio::spawn(self.clone().campaign_if_alone());
            }
            return;
        }
        let (group, mut metrics) = (Arc::downgrade(&self.inner), self.inner.raft.metrics());
        let interval = Duration::from_millis(self.inner.settings.election_timeout_max_ms);
        tokio::spawn(async move {
            let (mut wakes, mut is_due) = (tokio::time::interval(interval), false);
            wakes.set_missed_tick_behavior(MissedTickBehavior::Delay);
            while let Some(inner) = group.upgrade() {
                let state = inner.log.state(inner.id);
                if !state.is_below_floor() {
                    inner.candidacy.lock().floor = None;
                    return;
                }
                // A quiescent leader would never notice the reset. It is the one that this replica last followed.
                if let Some(vote) = state.vote.filter(|vote| is_due && vote.node != inner.node) {
                    inner.send_detached(vote.node, MessageKind::Wake, Bytes::new());
                }
                drop(inner);
                is_due = tokio::select! {
                    biased;
                    _ = wakes.tick() => true,
                    changed = metrics.changed() => match changed {
                        Ok(()) => false,
                        Err(_) => return,
                    },
                };
            }
        });
    }

    /// INV-55: the response to a candidate that may lack an entry which this replica acknowledged before its reset.
    pub(super) fn refusal(&self, request: &VoteRequest<Types>) -> Option<VoteResponse<Types>> {
        let floor = Some(types::log_id(&self.inner.candidacy.lock().floor?));
        let stored = self.inner.log.state(self.inner.id).vote;
        let vote = stored.as_ref().map_or(RaftVote::new(0, 0), types::raft_vote);
        (request.last_log_id < floor).then(|| VoteResponse::new(vote, floor, false))
    }
}
