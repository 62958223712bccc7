//! What followers have acknowledged to this replica as their leader, in order to notice one that breaks INV-01.
//!
//! A disk that lies about its syncs, or a volume that was rolled back, brings a follower back without the end of its log. Its leader
//! sends that again, as any later leader would: the sooner, the shorter the time in which a committed entry has a copy too few.
//! openraft does so without naming group or node, and the operator has a disk to replace; so it is noticed here.
//!
//! Only the leadership that got the acknowledgement can tell. To a later one such a follower is one that lags.

use crate::adapter::types::{RaftVote, Types};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tidemark_base::NodeId;

/// For each node that has followed this replica, the newest leadership that it answered and the last index that it held of its log.
/// One for a replica: heartbeats and entries go over connections of their own, and either may be the first to be rejected.
#[derive(Default)]
pub(crate) struct Acknowledged(Mutex<BTreeMap<NodeId, (RaftVote, u64)>>);

impl Acknowledged {
    /// True if the follower has acknowledged the entry that the request builds on. To be asked before the request leaves: a rejection
    /// may be overtaken by the acknowledgement of what it lacked.
    pub(crate) fn covers(&self, follower: NodeId, request: &AppendEntriesRequest<Types>) -> bool {
        let held = self.0.lock().get(&follower).copied();
        held.zip(request.prev_log_id)
            .is_some_and(|((vote, index), previous)| vote == request.vote && previous.index <= index)
    }

    /// Notes what an answer acknowledges, if anything.
    pub(crate) fn note(
        &self,
        follower: NodeId,
        request: &AppendEntriesRequest<Types>,
        response: &AppendEntriesResponse<Types>,
    ) {
        let last = request.entries.last().map(|entry| entry.log_id);
        if let (AppendEntriesResponse::Success, Some(last)) = (response, last.or(request.prev_log_id)) {
            let answered = (request.vote, last.index);
            let mut followers = self.0.lock();
            let held = followers.entry(follower).or_insert(answered);
            if *held < answered {
                *held = answered;
            }
        }
    }

    /// Takes the follower's word back, and returns the index that it was given for: once, however many requests were rejected.
    pub(crate) fn withdraw(&self, follower: NodeId) -> Option<u64> {
        self.0.lock().remove(&follower).map(|(_, index)| index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::adapter::types::{LeaderId, LogId};
    use openraft::vote::RaftLeaderId;

    const FOLLOWER: NodeId = NodeId(2);

    fn heartbeat(term: u64, index: u64) -> AppendEntriesRequest<Types> {
        AppendEntriesRequest {
            vote: RaftVote::new_committed(term, 1),
            prev_log_id: Some(LogId::new(LeaderId::new(1, 1), index)),
            entries: Vec::new(),
            leader_commit: None,
        }
    }

    #[test]
    fn a_follower_owes_only_what_it_acknowledged_to_this_leadership() {
        let acknowledged = Acknowledged::default();
        let note = |term, index, response| acknowledged.note(FOLLOWER, &heartbeat(term, index), &response);
        let owes = |term, index| acknowledged.covers(FOLLOWER, &heartbeat(term, index));
        note(1, 9, AppendEntriesResponse::Conflict);
        assert!(!owes(1, 0));
        note(1, 7, AppendEntriesResponse::Success);
        note(1, 5, AppendEntriesResponse::Success);
        assert!(owes(1, 7) && !owes(1, 8), "a late answer takes nothing back");
        assert!(!acknowledged.covers(NodeId(3), &heartbeat(1, 7)));
        assert!(!owes(3, 7), "a leader in between may have replaced it");
        note(3, 4, AppendEntriesResponse::Success);
        note(1, 8, AppendEntriesResponse::Success);
        assert!(owes(3, 4) && !owes(3, 5));
        assert_eq!(acknowledged.withdraw(FOLLOWER), Some(4));
        assert_eq!(acknowledged.withdraw(FOLLOWER), None);
    }
}
