//! Detects log reversion: a follower that has lost entries it acknowledged, in violation of INV-01.
//!
//! A disk that ignores syncs, or a volume that was rolled back, restarts a follower without the tail of its log. The
//! leader resends the entries immediately, which shortens the time during which a committed entry is under-replicated.
//! openraft does that without naming the group or the node. The operator has a disk to replace, so the leader tracks
//! acknowledgements here in order to log both.
//!
//! Only the leader that received the acknowledgement can detect the loss. To a later leader the follower merely lags.
//! A follower that was reset on purpose says so in its response, and is not reported.

use crate::adapter::types::{RaftVote, Types};
use crate::transport::wire::AppendAck;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::NodeId;

/// For each follower, the newest leader vote under which it responded and the last index that it acknowledged. It is
/// shared by a replica's connections: heartbeats and entries use separate ones, and either may see the conflict first.
#[derive(Default)]
pub(crate) struct AckedIndexes {
    highest: Mutex<BTreeMap<NodeId, (RaftVote, u64)>>,
    /// The followers whose last response said that they are behind; see [`crate::Members::behind`].
    behind: Mutex<BTreeSet<NodeId>>,
}

impl AckedIndexes {
    /// True if the follower has acknowledged the request's previous entry. Call it before sending: the acknowledgement
    /// of a missing entry may overtake the conflict response.
    pub(crate) fn has_acked(&self, follower: NodeId, request: &AppendEntriesRequest<Types>) -> bool {
        let highest = self.highest.lock().get(&follower).copied();
        highest
            .zip(request.prev_log_id)
            .is_some_and(|((vote, index), previous)| vote == request.vote && previous.index <= index)
    }

    /// Records the index that a response acknowledges, if any.
    pub(crate) fn record(&self, follower: NodeId, request: &AppendEntriesRequest<Types>, response: &AppendAck) {
        let last = request.entries.last().map(|entry| entry.log_id);
        if let (AppendAck::Success, Some(last)) = (response, last.or(request.prev_log_id)) {
            let acked = (request.vote, last.index);
            let mut followers = self.highest.lock();
            let highest = followers.entry(follower).or_insert(acked);
            if *highest < acked {
                *highest = acked;
            }
        }
    }

    /// Records whether the follower is behind.
    pub(crate) fn set_behind(&self, follower: NodeId, is_behind: bool) {
        if is_behind {
            self.behind.lock().insert(follower)
        } else {
            self.behind.lock().remove(&follower)
        };
    }

    pub(crate) fn behind(&self) -> BTreeSet<NodeId> {
        self.behind.lock().clone()
    }

    /// Removes and returns the follower's acknowledged index, so that a loss is reported only once.
    pub(crate) fn reset(&self, follower: NodeId) -> Option<u64> {
        self.highest.lock().remove(&follower).map(|(_, index)| index)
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
    fn only_acknowledgements_to_this_leader_count() {
        let acknowledged = AckedIndexes::default();
        let record = |term, index, response| acknowledged.record(FOLLOWER, &heartbeat(term, index), &response);
        let has_acked = |term, index| acknowledged.has_acked(FOLLOWER, &heartbeat(term, index));
        record(1, 9, AppendAck::Conflict);
        assert!(!has_acked(1, 0));
        record(1, 7, AppendAck::Success);
        record(1, 5, AppendAck::Success);
        assert!(
            has_acked(1, 7) && !has_acked(1, 8),
            "a late response must not lower the index"
        );
        assert!(!acknowledged.has_acked(NodeId(3), &heartbeat(1, 7)));
        assert!(!has_acked(3, 7), "an intervening leader may have replaced the entry");
        record(3, 4, AppendAck::Success);
        record(1, 8, AppendAck::Success);
        assert!(has_acked(3, 4) && !has_acked(3, 5));
        assert_eq!(acknowledged.reset(FOLLOWER), Some(4));
        assert_eq!(acknowledged.reset(FOLLOWER), None);
    }
}
