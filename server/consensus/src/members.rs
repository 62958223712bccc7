//! The steps that take a group from any membership to a target, as a pure function.
//!
//! ```text
//! finish a joint configuration -> remove unwanted learners -> add learners -> wait until they have caught up
//!   -> a leader that leaves: make its successor a voter, and transfer the leadership
//!   -> change the voters by joint consensus; the former ones become learners, and so learn that they may not campaign
//! ```
//!
//! Each step follows from the membership alone, so any leader continues where another one stopped. A leader is never
//! removed, because the group would then have to wait for an election.

use crate::types::LogPosition;
use std::collections::BTreeSet;
use tidemark_base::NodeId;

/// A group's membership and the progress of its members, as its leader sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// The leader.
    pub leader: NodeId,
    /// The leader's term.
    pub term: u64,
    /// The last membership entry in its log.
    pub position: Option<LogPosition>,
    /// The last membership entry in the leader's log is committed.
    pub is_committed: bool,
    /// The voters; in a joint configuration, the new ones.
    pub voters: BTreeSet<NodeId>,
    /// The old voters of a joint configuration; otherwise empty.
    pub outgoing: BTreeSet<NodeId>,
    /// The other members.
    pub learners: BTreeSet<NodeId>,
    /// The members whose log has the membership entry and is close to the leader's, the leader included.
    pub caught_up: BTreeSet<NodeId>,
    /// The members that have responded recently, the leader included. A quiescent group hears from nobody.
    pub responsive: BTreeSet<NodeId>,
    /// The members that abstain or have much left to apply. As the leader, they would serve nothing for a while.
    pub behind: BTreeSet<NodeId>,
}

/// The membership that a group should have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberTarget {
    /// The voters; not empty.
    pub voters: BTreeSet<NodeId>,
    /// Other nodes that may remain learners.
    pub learners: BTreeSet<NodeId>,
    /// The members of `voters` that may take over from a leader that leaves, best first.
    pub successors: Vec<NodeId>,
}

/// One change on the way to a [`MemberTarget`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Leaves a joint configuration for its new voters.
    FinishJoint,
    /// Removes these learners.
    RemoveLearners(BTreeSet<NodeId>),
    /// Adds these learners.
    AddLearners(BTreeSet<NodeId>),
    /// Makes these members the voters.
    SetVoters(BTreeSet<NodeId>),
    /// Transfers the leadership to this voter.
    TransferLeader(NodeId),
}

/// The result of [`Members::next_step`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberStep {
    /// The committed membership is the target.
    Done,
    /// A change must commit or a member must catch up first.
    Wait,
    /// The next change.
    Change(MemberChange),
}

impl Members {
    /// True if `node` is a voter that could serve at once after a leader transfer, provided that it still runs.
    pub fn may_lead(&self, node: NodeId) -> bool {
        self.voters.contains(&node) && self.caught_up.contains(&node) && !self.behind.contains(&node)
    }

    /// What the leader does next to reach `target`.
    pub fn next_step(&self, target: &MemberTarget) -> MemberStep {
        if !self.is_committed {
            return MemberStep::Wait;
        }
        let unwanted = &(&self.learners - &target.voters) - &target.learners;
        let missing = &(&target.voters - &self.voters) - &self.learners;
        let change = if !self.outgoing.is_empty() {
            Some(MemberChange::FinishJoint)
        } else if !unwanted.is_empty() {
            Some(MemberChange::RemoveLearners(unwanted))
        } else if !missing.is_empty() {
            Some(MemberChange::AddLearners(missing))
        } else if self.voters == target.voters {
            return MemberStep::Done;
        } else if target.voters.contains(&self.leader) {
            self.promotion(target.voters.clone())
        } else {
            self.succession(target)
        };
        change.map_or(MemberStep::Wait, MemberStep::Change)
    }

    /// The change to `voters`, once every new one and a majority of them are in step.
    fn promotion(&self, voters: BTreeSet<NodeId>) -> Option<MemberChange> {
        let is_safe = self.is_ready_for(&voters) && voters != self.voters;
        is_safe.then_some(MemberChange::SetVoters(voters))
    }

    /// The next change of a leader that leaves. It waits for the learners, because a transfer would restart their
    /// snapshots.
    fn succession(&self, target: &MemberTarget) -> Option<MemberChange> {
        let is_fit = |node: &&NodeId| self.is_in_step(node) && !self.behind.contains(node);
        let successor = *target.successors.iter().find(is_fit)?;
        if !self.is_ready_for(&target.voters) {
            return None;
        }
        if self.voters.contains(&successor) {
            return Some(MemberChange::TransferLeader(successor));
        }
        self.promotion(target.voters.iter().copied().chain([self.leader]).collect())
    }

    fn is_ready_for(&self, voters: &BTreeSet<NodeId>) -> bool {
        let in_step = voters.iter().filter(|node| self.is_in_step(node)).count();
        in_step > voters.len() / 2 && voters.difference(&self.voters).all(|node| self.is_in_step(node))
    }

    fn is_in_step(&self, node: &NodeId) -> bool {
        self.caught_up.contains(node) && self.responsive.contains(node)
    }
}

#[cfg(test)]
mod tests {
    use super::MemberChange::{AddLearners, FinishJoint, RemoveLearners, SetVoters, TransferLeader};
    use super::*;

    fn set(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// A group led by node 1 in which nodes 1 to 9 are in step.
    fn group(voters: &[u64], learners: &[u64]) -> Members {
        Members {
            leader: NodeId(1),
            is_committed: true,
            voters: set(voters),
            learners: set(learners),
            caught_up: (1..10).map(NodeId).collect(),
            responsive: (1..10).map(NodeId).collect(),
            ..Members::default()
        }
    }

    fn target(voters: &[u64]) -> MemberTarget {
        MemberTarget {
            voters: set(voters),
            learners: BTreeSet::new(),
            successors: voters.iter().copied().map(NodeId).collect(),
        }
    }

    /// The changes until the target is reached or the leader must wait, and whether it is reached.
    fn path(mut members: Members, voters: &[u64]) -> (Vec<MemberChange>, bool) {
        let mut changes = Vec::new();
        while let MemberStep::Change(change) = members.next_step(&target(voters)) {
            match &change {
                FinishJoint => members
                    .learners
                    .extend(&std::mem::take(&mut members.outgoing) - &members.voters),
                RemoveLearners(nodes) => members.learners = &members.learners - nodes,
                AddLearners(nodes) => members.learners.extend(nodes),
                SetVoters(nodes) => {
                    members.learners = &(&members.learners | &members.voters) - nodes;
                    members.voters.clone_from(nodes);
                }
                TransferLeader(node) => members.leader = *node,
            }
            changes.push(change);
            assert!(changes.len() < 10 && members.voters.contains(&members.leader));
        }
        (changes, members.next_step(&target(voters)) == MemberStep::Done)
    }

    #[test]
    fn a_dead_follower_is_replaced_without_a_transfer() {
        let members = Members {
            responsive: set(&[1, 2, 4]),
            ..group(&[1, 2, 3], &[])
        };
        let expected = [
            AddLearners(set(&[4])),
            SetVoters(set(&[1, 2, 4])),
            RemoveLearners(set(&[3])),
        ];
        assert_eq!(path(members, &[1, 2, 4]), (expected.into(), true));
    }

    #[test]
    fn a_leader_that_leaves_transfers_once() {
        let expected = [
            AddLearners(set(&[2])),
            SetVoters(set(&[1, 2])),
            TransferLeader(NodeId(2)),
            SetVoters(set(&[2])),
            RemoveLearners(set(&[1])),
        ];
        assert_eq!(path(group(&[1], &[]), &[2]), (expected.into(), true));
        let applying = Members {
            behind: set(&[4]),
            ..group(&[1, 2, 3], &[4])
        };
        let (changes, is_done) = path(applying, &[4, 2, 3]);
        assert_eq!((&changes[0], is_done), (&TransferLeader(NodeId(2)), true));
    }

    #[test]
    fn nothing_is_promoted_before_it_and_a_majority_are_in_step() {
        let with = |caught_up: &[u64], responsive: &[u64]| Members {
            caught_up: set(caught_up),
            responsive: set(responsive),
            ..group(&[1, 2, 3], &[4])
        };
        for voters in [[1, 2, 4], [2, 3, 4]] {
            assert_eq!(path(with(&[1, 2, 3], &[1, 2, 3, 4]), &voters), (Vec::new(), false));
            assert_eq!(path(with(&[1, 2, 3, 4], &[1, 2, 3]), &voters), (Vec::new(), false));
        }
        let (changes, is_done) = path(with(&[1, 3], &[1, 3]), &[1, 2]);
        assert_eq!((changes, is_done), (vec![RemoveLearners(set(&[4]))], false));
    }

    #[test]
    fn an_interrupted_change_is_finished_before_it_is_undone() {
        let joint = Members {
            outgoing: set(&[1, 2, 3]),
            ..group(&[1, 2, 4], &[])
        };
        let uncommitted = Members {
            is_committed: false,
            ..joint.clone()
        };
        assert_eq!(uncommitted.next_step(&target(&[1, 2, 4])), MemberStep::Wait);
        let expected = [FinishJoint, SetVoters(set(&[1, 2, 3])), RemoveLearners(set(&[4]))];
        assert_eq!(path(joint, &[1, 2, 3]), (expected.into(), true));
    }
}
