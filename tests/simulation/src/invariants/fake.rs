//! Fake replicas for the invariants' unit tests: an in-memory log and a status that the test sets.

use super::Replica;
use crate::site::{NODES, Shape, Site};
use crate::trace::Trace;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::{GroupId, NodeId};
use tidemark_consensus::{Entry, GroupStatus, LogPosition, MemoryLog, Payload, Role, Vote};

/// The group of all fake replicas.
const GROUP: GroupId = GroupId(7);

/// A log position.
pub(super) fn at(term: u64, leader: u64, index: u64) -> LogPosition {
    LogPosition {
        term,
        leader: NodeId(leader),
        index,
    }
}

/// Empty replicas of one group in the first region, with no known leader.
pub(super) fn replicas() -> Vec<Replica> {
    (1..=NODES).map(replica).collect()
}

/// An empty replica on that node.
pub(super) fn replica(node: u64) -> Replica {
    let site = Site::new(&Shape::of(1), 0, node, &Trace::new());
    let status = GroupStatus {
        group: GROUP,
        node: NodeId(node),
        role: Role::Follower,
        leader: None,
        leader_ready: false,
        term: 0,
        last_index: Some(u64::MAX),
        committed_index: None,
        applied_index: None,
        durable_index: None,
        snapshot_index: None,
        purged_index: None,
        voters: (1..=NODES).map(NodeId).collect(),
        learners: Vec::new(),
        fault: None,
        matched: BTreeMap::new(),
    };
    Replica {
        site,
        incarnation: 1,
        status,
        tablet: None,
        catalog: None,
        newest: Arc::default(),
        applied: None,
        log: MemoryLog::new(),
    }
}

impl Replica {
    /// Appends an entry to the log.
    pub(super) fn append(&self, position: LogPosition) {
        let payload = Payload::Blank;
        let appended = self
            .log
            .append(GROUP, vec![Entry { position, payload }], Box::new(|_| {}));
        appended.expect("it follows the last one");
    }

    /// Saves a vote in the log.
    pub(super) fn vote(&self, term: u64, node: u64) {
        let vote = Vote {
            term,
            node: NodeId(node),
            committed: false,
        };
        let saved = self.log.save_vote(GROUP, vote, Box::new(|_| {}));
        saved.expect("an in-memory log cannot fail");
    }

    /// Resets the log, as a move or a reseed does.
    pub(super) fn reset(&self) {
        let reset = self.log.reset(GROUP, Box::new(|_| {}));
        reset.expect("an in-memory log cannot fail");
    }

    /// Restarts the process with an empty log.
    pub(super) fn restart_empty(&mut self) {
        self.incarnation += 1;
        self.log = MemoryLog::new();
    }

    /// Sets the leader. The replica becomes the leader if that is its own node.
    pub(super) fn follow(&mut self, term: u64, leader: u64) {
        self.status.term = term;
        self.status.leader = Some(NodeId(leader));
        self.status.role = if NodeId(leader) == self.status.node {
            Role::Leader
        } else {
            Role::Follower
        };
    }
}
