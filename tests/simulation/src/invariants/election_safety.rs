//! Raft election safety. openraft orders leaders by (term, node), so a term can have several leaders: a voter may
//! switch to a greater node in the same term. Across all restarts of a process:
//!
//! ```text
//! vote              never decreases; a lost vote could be granted twice (INV-01, INV-55)
//! leadership        a node does not lead the same term again after a restart, with other entries at the same indexes
//! leader's log      holds every entry committed under earlier leaders
//! followed leader   never decreases within one process lifetime; it need not be durable at a crash
//! ```

use super::{GroupKey, Invariant, Replica, ReplicaKey};
use anyhow::{Result, ensure};
use std::collections::BTreeMap;
use tidemark_base::NodeId;
use tidemark_consensus::LogPosition;
use tidemark_tablet::Role;

/// A leader's term and node, ordered.
type LeaderId = (u64, NodeId);

#[derive(Default)]
pub(super) struct ElectionSafety {
    /// Each replica's last durable vote, and whether a quorum had granted it.
    voted: BTreeMap<ReplicaKey, Option<(LeaderId, bool)>>,
    /// The process incarnation in which each leadership was seen.
    led: BTreeMap<(GroupKey, LeaderId), u64>,
    /// The leader that each replica last followed, per process incarnation.
    followed: BTreeMap<(ReplicaKey, u64), LeaderId>,
    /// Each group's greatest committed position, and the leader under which it was reported.
    committed: BTreeMap<GroupKey, (LogPosition, LeaderId)>,
}

impl Invariant for ElectionSafety {
    fn name(&self) -> &'static str {
        "election safety"
    }

    fn check(&mut self, replicas: &[Replica]) -> Result<u64> {
        for replica in replicas {
            self.check_vote(replica)?;
            let Some(leader) = replica.status.leader else { continue };
            let id = (replica.status.term, leader);
            self.check_followed(replica, id)?;
            self.note_committed(replica, id);
        }
        let mut compared = 0;
        for replica in replicas.iter().filter(|replica| replica.status.role == Role::Leader) {
            compared += self.check_leader(replica)?;
        }
        Ok(compared)
    }
}

impl ElectionSafety {
    fn check_vote(&mut self, replica: &Replica) -> Result<()> {
        let state = replica.log.state(replica.status.group);
        let vote = state.vote.map(|vote| ((vote.term, vote.node), vote.committed));
        let before = self.voted.insert(replica.replica_key(), vote).flatten();
        // A reset keeps the promise, but forgets that a quorum granted it.
        let was_reset = state.floor.is_some() || state.last.is_none();
        let before = before.map(|(id, committed)| (id, committed && !was_reset));
        ensure!(
            before <= vote,
            "{} {}: its vote on disk is {vote:?} after {before:?}",
            replica.site.name,
            replica.status.group
        );
        Ok(())
    }

    fn check_followed(&mut self, replica: &Replica, id: LeaderId) -> Result<()> {
        let before = self.followed.insert((replica.replica_key(), replica.incarnation), id);
        ensure!(
            before.is_none_or(|before| before <= id),
            "{} {}: follows {id:?} after {before:?}",
            replica.site.name,
            replica.status.group
        );
        Ok(())
    }

    fn note_committed(&mut self, replica: &Replica, id: LeaderId) {
        let status = &replica.status;
        let committed = status.committed_index;
        let Some(position) = committed.and_then(|index| replica.log.position(status.group, index)) else {
            return;
        };
        let known = self.committed.entry(replica.group_key()).or_insert((position, id));
        if position.index > known.0.index {
            *known = (position, id);
        }
    }

    /// Returns 1 if there was a committed entry to check.
    fn check_leader(&mut self, replica: &Replica) -> Result<u64> {
        let (status, who) = (&replica.status, &replica.site.name);
        let id = (status.term, status.node);
        let incarnation = *self.led.entry((replica.group_key(), id)).or_insert(replica.incarnation);
        ensure!(
            incarnation == replica.incarnation,
            "{who} leads {} in term {} in incarnation {}, and did in incarnation {incarnation}",
            status.group,
            status.term,
            replica.incarnation
        );
        let Some((position, under)) = self.committed.get(&replica.group_key()) else {
            return Ok(0);
        };
        // A deposed leader that does not know it yet is harmless, because it has no followers.
        if id < *under {
            return Ok(0);
        }
        ensure!(
            replica.holds(position),
            "{who} leads {} of region {} in term {} without entry {position:?}, which is committed",
            status.group,
            replica.site.region,
            status.term
        );
        Ok(1)
    }
}

#[cfg(test)]
mod tests {
    use super::super::fake::{at, replicas};
    use super::*;

    /// Makes all replicas vote for and follow that leader.
    fn elect(replicas: &mut [Replica], term: u64, leader: u64) {
        for replica in replicas {
            replica.vote(term, leader);
            replica.follow(term, leader);
        }
    }

    /// Node 1 leads term 1 and has committed entry 1, which all hold.
    fn begun(invariant: &mut ElectionSafety) -> Vec<Replica> {
        let mut replicas = replicas();
        elect(&mut replicas, 1, 1);
        for replica in &mut replicas {
            replica.append(at(1, 1, 1));
            replica.status.committed_index = Some(1);
        }
        assert_eq!(invariant.check(&replicas).unwrap(), 1);
        replicas
    }

    fn violation(invariant: &mut ElectionSafety, replicas: &[Replica]) -> String {
        invariant.check(replicas).unwrap_err().to_string()
    }

    #[test]
    fn leaders_follow_each_other_and_a_term_may_have_two() {
        let mut invariant = ElectionSafety::default();
        let mut replicas = begun(&mut invariant);
        for (term, leader) in [(2, 2), (2, 3), (3, 1)] {
            elect(&mut replicas, term, leader);
            assert_eq!(invariant.check(&replicas).unwrap(), 1);
        }
        // A restarted node keeps its vote and knows no leader yet.
        replicas[1].incarnation += 1;
        replicas[1].status.leader = None;
        assert_eq!(invariant.check(&replicas).unwrap(), 1);
    }

    #[test]
    fn a_vote_survives_a_restart() {
        let mut invariant = ElectionSafety::default();
        let mut replicas = begun(&mut invariant);
        replicas[2].vote(2, 2);
        invariant.check(&replicas).unwrap();
        replicas[2].restart_empty();
        replicas[2].vote(2, 1);
        let error = violation(&mut invariant, &replicas);
        assert!(error.contains("e3 g7: its vote on disk is"), "{error}");
        replicas[2].restart_empty();
        let error = violation(&mut invariant, &replicas);
        assert!(error.contains("its vote on disk is None after"), "{error}");
    }

    #[test]
    fn a_term_is_not_led_in_two_incarnations() {
        let mut invariant = ElectionSafety::default();
        let mut replicas = begun(&mut invariant);
        replicas[0].incarnation += 1;
        let error = violation(&mut invariant, &replicas);
        assert!(
            error.contains("in term 1 in incarnation 2, and did in incarnation 1"),
            "{error}"
        );
    }

    #[test]
    fn a_follower_never_returns_to_an_earlier_leader() {
        let mut invariant = ElectionSafety::default();
        let mut replicas = begun(&mut invariant);
        replicas[2].follow(2, 2);
        invariant.check(&replicas).unwrap();
        replicas[2].follow(1, 1);
        let error = violation(&mut invariant, &replicas);
        assert!(error.contains("e3 g7: follows (1, n1) after"), "{error}");
    }

    #[test]
    fn a_leader_holds_what_was_committed() {
        let mut invariant = ElectionSafety::default();
        let mut replicas = begun(&mut invariant);
        replicas[1].restart_empty();
        elect(&mut replicas, 2, 2);
        let error = violation(&mut invariant, &replicas);
        assert!(
            error.contains("e2 leads g7 of region 0 in term 2 without entry"),
            "{error}"
        );
    }
}
