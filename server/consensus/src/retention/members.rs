//! Tracks from which index on the other members of a group need the log.

use std::collections::BTreeMap;
use tidemark_base::NodeId;

/// A member needs the entries after `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Need {
    pub(crate) index: u64,
    /// The member is receiving a snapshot at that index, or catching up from one.
    pub(crate) follows_snapshot: bool,
}

/// What one replica knows about the others' logs.
#[derive(Debug, Default)]
pub(crate) struct MemberNeeds {
    /// On the leader. `None` for a member that is waiting for a snapshot, and so has no use for the log.
    members: BTreeMap<NodeId, Option<Need>>,
    /// The last index that every member has, except those that need a snapshot. A follower learns it from the leader.
    replicated: u64,
    /// The value of `replicated` for which a follower was denied retention.
    given_up: Option<u64>,
    /// The index up to which a purge was requested. openraft postpones it while it is sending those entries.
    purged: u64,
}

impl MemberNeeds {
    pub(crate) fn replicated(&self) -> u64 {
        self.replicated
    }

    pub(crate) fn set_replicated(&mut self, index: u64) {
        self.replicated = index;
    }

    pub(crate) fn record_purge(&mut self, upto: u64) {
        self.purged = self.purged.max(upto);
    }

    /// The member needs a snapshot and has not accepted one yet.
    pub(crate) fn await_snapshot(&mut self, member: NodeId) {
        self.members.insert(member, None);
    }

    /// The member has accepted a snapshot, and replication will continue after `index`.
    pub(crate) fn start_snapshot(&mut self, member: NodeId, index: u64) {
        let need = Need {
            index,
            follows_snapshot: true,
        };
        self.members.insert(member, Some(need));
    }

    /// The needs that the leader's log can still meet, ascending. `matched` has each other member with its match
    /// index, if it has responded in this term. A member at or after `tail` has caught up.
    pub(crate) fn as_leader(&mut self, matched: &BTreeMap<NodeId, Option<u64>>, tail: u64, last: u64) -> Vec<Need> {
        self.members.retain(|member, _| matched.contains_key(member));
        let assumed = Need {
            // The first entry is never retained, and purging it must not end the retention for a silent member.
            index: self.replicated.max(self.purged).max(1),
            follows_snapshot: false,
        };
        let mut needs = Vec::new();
        for (member, matched) in matched {
            let known = self.members.entry(*member).or_insert(Some(assumed));
            // During a snapshot transfer, the match index is still the one from before it.
            let need = match matched.filter(|index| *index >= self.purged) {
                Some(index) => {
                    let follows_snapshot = index < tail && known.is_some_and(|need| need.follows_snapshot);
                    let need = Need {
                        index,
                        follows_snapshot,
                    };
                    *known = known.filter(|known| known.index > index).or(Some(need));
                    Some(need)
                }
                None => *known,
            };
            needs.extend(need.filter(|need| need.index >= self.purged));
        }
        needs.sort();
        self.replicated = needs.first().map_or(last, |need| need.index);
        needs
    }

    /// The need that the leader has reported, unless this replica has given up on it. A report from before a restart is
    /// lost, and a new leader's may be too low, so a report below the purged index stands for that index.
    pub(crate) fn as_follower(&mut self) -> Option<Need> {
        self.members.clear();
        (self.given_up != Some(self.replicated)).then_some(Need {
            index: self.replicated.max(self.purged),
            follows_snapshot: false,
        })
    }

    /// A follower stops retaining until the leader reports another index.
    pub(crate) fn give_up(&mut self) {
        self.given_up = Some(self.replicated);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(2);
    const B: NodeId = NodeId(3);

    fn lead(needs: &mut MemberNeeds, matched: &[(NodeId, Option<u64>)]) -> Vec<(u64, bool)> {
        let found = needs.as_leader(&matched.iter().copied().collect(), 900, 1_000);
        found.iter().map(|need| (need.index, need.follows_snapshot)).collect()
    }

    #[test]
    fn a_new_leader_retains_for_a_silent_member_until_it_gives_up_or_the_member_leaves() {
        let mut needs = MemberNeeds::default();
        needs.set_replicated(40);
        let silent = [(A, None), (B, Some(990))];
        assert_eq!(lead(&mut needs, &silent), [(40, false), (990, false)]);
        assert_eq!(needs.replicated(), 40);
        needs.record_purge(41);
        for _ in 0..2 {
            assert_eq!(lead(&mut needs, &silent), [(990, false)]);
        }
        assert_eq!(lead(&mut needs, &[(B, Some(50))]), [(50, false)]);
        assert_eq!(lead(&mut needs, &[]), []);
        assert_eq!(needs.replicated(), 1_000);
    }

    #[test]
    fn a_member_that_never_responded_is_retained_for_after_the_first_purge() {
        let mut needs = MemberNeeds::default();
        assert_eq!(lead(&mut needs, &[(A, None)]), [(1, false)]);
        needs.record_purge(1);
        assert_eq!(lead(&mut needs, &[(A, None)]), [(1, false)]);
    }

    #[test]
    fn a_follower_keeps_its_log_without_a_report_and_gives_up_only_once_per_report() {
        let mut needs = MemberNeeds::default();
        let index = |needs: &mut MemberNeeds| needs.as_follower().map(|need| need.index);
        needs.record_purge(40);
        assert_eq!(index(&mut needs), Some(40));
        needs.set_replicated(50);
        needs.give_up();
        needs.record_purge(900);
        assert_eq!(index(&mut needs), None);
        needs.set_replicated(950);
        assert_eq!(index(&mut needs), Some(950));
    }

    #[test]
    fn the_log_after_a_snapshot_is_needed_from_its_acceptance_until_the_member_has_caught_up() {
        let mut needs = MemberNeeds::default();
        needs.record_purge(100);
        needs.await_snapshot(A);
        assert_eq!(lead(&mut needs, &[(A, None)]), []);
        needs.start_snapshot(A, 200);
        assert_eq!(lead(&mut needs, &[(A, Some(7))]), [(200, true)]);
        assert_eq!(lead(&mut needs, &[(A, Some(300))]), [(300, true)]);
        assert_eq!(lead(&mut needs, &[(A, Some(950))]), [(950, false)]);
    }
}
