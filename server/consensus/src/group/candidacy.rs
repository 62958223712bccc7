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
use crate::group::{Group, GroupInner};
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
    /// The replica leads, hears its leader or is quiescent. It still campaigns on request.
    is_timer_off: bool,
}

impl Candidacy {
    fn may_campaign(&self) -> bool {
        self.floor.is_none() && !self.withdrawn
    }
}

impl GroupInner {
    fn change_candidacy(&self, change: impl FnOnce(&mut Candidacy)) {
        let mut candidacy = self.candidacy.lock();
        change(&mut candidacy);
        let on = candidacy.may_campaign() && !candidacy.is_timer_off;
        let switches = self.raft.runtime_config();
        // Setting the switch wakes openraft's task, and the host calls this on every tick.
        if switches.is_elect_enabled() != on {
            switches.elect(on);
        }
    }

    /// Turns the election timer on or off. It stays off while the replica may not campaign (INV-55).
    pub(super) fn set_election_timer(&self, on: bool) {
        self.change_candidacy(|candidacy| candidacy.is_timer_off = !on);
    }
}

impl Group {
    /// True from a reset of this replica until its log is again as recent as the one that was discarded (INV-55).
    pub fn is_abstaining(&self) -> bool {
        self.inner.candidacy.lock().floor.is_some()
    }

    /// With `false`, the replica starts no election until it is restarted. It still votes, keeps a leadership that it
    /// has, and accepts a leader transfer. If its log is the only complete one, the group has no leader meanwhile.
    pub fn set_electable(&self, electable: bool) {
        let change = |candidacy: &mut Candidacy| candidacy.withdrawn = !electable;
        self.inner.change_candidacy(change);
    }

    /// Starts an election now, with a pre-vote, unless the replica abstains, is not electable or has a live leader. It
    /// does not wait for the result. An election in term 1 always fails; see [`Group::initialize`].
    pub fn campaign(&self) -> BoxFuture<'_, Result<(), ConsensusError>> {
        Box::pin(async move {
            if !self.inner.candidacy.lock().may_campaign() || self.is_quiescent() {
                return Ok(());
            }
            let triggered = self.inner.raft.trigger().elect(true).await;
            triggered.map_err(|fatal| self.stopped_error(&fatal))
        })
    }

    /// Turns elections on, at once or when the log has regained its floor.
    pub(super) fn start_elections(&self) {
        let state = self.inner.log.state(self.inner.id);
        let floor = if state.is_below_floor() { state.floor } else { None };
        let floor = mutant!(FloorIgnored => None, else floor);
        self.inner.change_candidacy(|candidacy| candidacy.floor = floor);
        if floor.is_none() {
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
                    return inner.change_candidacy(|candidacy| candidacy.floor = None);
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
