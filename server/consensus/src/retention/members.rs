//! Tracks from which index on the other members of a group need the log.

use std::collections::BTreeMap;
use tidemark_base::NodeId;

/// A member needs the entries after `index`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Need {
    pub(crate) index: u64,
    /// The member is receiving a snapshot at that index, or catching up from one.
    pub(crate) follows_snapshot: bool,
}

/// What one replica knows about the others' logs.
#[derive(Debug, Default)]
pub(crate) struct MemberNeeds {
    /// The entries that each member needs, as the leader tracks them. The value is `None` for a member that is waiting
    /// for a snapshot, and so has no use for the log.
    members: BTreeMap<NodeId, Option<Need>>,
    /// The lowest need of any member, except those that wait for a snapshot. A follower learns it from the leader.
    replicated: Need,
    /// The value of `replicated` for which a follower was denied retention.
    given_up: Option<Need>,
    /// The index up to which a purge was requested. openraft postpones it while it is sending those entries.
    purged: u64,
}

impl MemberNeeds {
    pub(crate) fn replicated(&self) -> Need {
        self.replicated
    }

    pub(crate) fn set_replicated(&mut self, need: Need) {
        self.replicated = need;
    }

    pub(crate) fn purged(&self) -> u64 {
        self.purged
    }

    pub(crate) fn record_purge(&mut self, upto: u64) {
        self.purged = self.purged.max(upto);
    }

    /// The member needs a snapshot and has not accepted one yet.
    pub(crate) fn await_snapshot(&mut self, member: NodeId) {
        self.members.insert(member, None);
    }

    /// The member needs a snapshot and has not answered an offer. If a former leader is sending it one, that transfer
    /// may still resume.
    pub(crate) fn record_failed_offer(&mut self, member: NodeId) {
        let need = self.members.entry(member).or_insert(Some(self.replicated));
        *need = need.filter(|need| need.follows_snapshot);
    }

    /// The lowest index of a snapshot that a member is receiving, and after which the log has not been purged.
    pub(crate) fn earliest_snapshot(&self) -> Option<u64> {
        let needs = self.members.values().flatten();
        let usable = needs.filter(|need| need.follows_snapshot && need.index >= self.purged);
        usable.map(|need| need.index).min()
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
            index: self.replicated.index.max(self.purged).max(1),
            ..self.replicated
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
        let alone = Need {
            index: last,
            follows_snapshot: false,
        };
        self.replicated = needs.first().copied().unwrap_or(alone);
        needs
    }

    /// The need that the leader has reported, unless this replica has given up on it. A report from before a restart is
    /// lost, and a new leader's may be too low, so a report below the purged index stands for that index.
    pub(crate) fn as_follower(&mut self) -> Option<Need> {
        self.members.clear();
        (self.given_up != Some(self.replicated)).then_some(Need {
            index: self.replicated.index.max(self.purged),
            ..self.replicated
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

    fn at(index: u64) -> Need {
        Need {
            index,
            follows_snapshot: false,
        }
    }

    fn lead(needs: &mut MemberNeeds, matched: &[(NodeId, Option<u64>)]) -> Vec<(u64, bool)> {
        let found = needs.as_leader(&matched.iter().copied().collect(), 900, 1_000);
        found.iter().map(|need| (need.index, need.follows_snapshot)).collect()
    }

    #[test]
    fn a_new_leader_retains_for_a_silent_member_until_it_gives_up_or_the_member_leaves() {
        let mut needs = MemberNeeds::default();
        needs.set_replicated(at(40));
        let silent = [(A, None), (B, Some(990))];
        assert_eq!(lead(&mut needs, &silent), [(40, false), (990, false)]);
        assert_eq!(needs.replicated(), at(40));
        needs.record_purge(41);
        for _ in 0..2 {
            assert_eq!(lead(&mut needs, &silent), [(990, false)]);
        }
        assert_eq!(lead(&mut needs, &[(B, Some(50))]), [(50, false)]);
        assert_eq!(lead(&mut needs, &[]), []);
        assert_eq!(needs.replicated(), at(1_000));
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
        needs.set_replicated(at(50));
        needs.give_up();
        needs.record_purge(900);
        assert_eq!(index(&mut needs), None);
        needs.set_replicated(at(950));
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

    #[test]
    fn a_follower_and_the_next_leader_keep_the_log_after_the_snapshot_of_a_former_leader() {
        let mut needs = MemberNeeds::default();
        let after_snapshot = Need {
            index: 200,
            follows_snapshot: true,
        };
        needs.record_purge(100);
        needs.set_replicated(after_snapshot);
        assert_eq!(needs.as_follower(), Some(after_snapshot));
        needs.record_failed_offer(A);
        assert_eq!(
            lead(&mut needs, &[(A, None), (B, Some(990))]),
            [(200, true), (990, false)]
        );
        assert_eq!(needs.earliest_snapshot(), Some(200));
        needs.record_purge(201);
        assert_eq!(needs.earliest_snapshot(), None);
    }
}
