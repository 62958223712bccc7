//! A cache of each Raft group's last reported leader. It is a routing hint and may be stale.

use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::{GroupId, NodeId};
use tidemark_consensus::Group;

#[derive(Clone, Copy)]
struct CachedLeader {
    /// Term and leader, in the order of leaderships: colliding elections can produce two leaders in one term, and the
    /// later one has the greater id.
    leadership: (u64, NodeId),
    /// An invalidated entry is kept, so that a delayed report cannot restore an older leader.
    invalidated: bool,
}

/// The latest known leader of each group. Clones share the cache. It has one entry per reported group;
/// [`LeaderCache::retain`] evicts groups that no longer exist.
#[derive(Clone, Default)]
pub struct LeaderCache {
    entries: Arc<RwLock<BTreeMap<GroupId, CachedLeader>>>,
}

impl LeaderCache {
    /// Creates an empty cache.
    pub fn new() -> LeaderCache {
        LeaderCache::default()
    }

    /// Records that `node` leads `group` in `term`. Older leaderships are ignored; the same one revalidates an
    /// invalidated entry.
    pub fn report(&self, group: GroupId, term: u64, node: NodeId) {
        let new = CachedLeader {
            leadership: (term, node),
            invalidated: false,
        };
        let supersedes_report = |entry: &CachedLeader| {
            if entry.invalidated {
                entry.leadership > new.leadership
            } else {
                entry.leadership >= new.leadership
            }
        };
        if self.entries.read().get(&group).is_some_and(supersedes_report) {
            return;
        }
        let mut entries = self.entries.write();
        let entry = entries.entry(group).or_insert(new);
        if !supersedes_report(entry) {
            *entry = new;
        }
    }

    /// The leader of a group, if one is known.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        let entry = *self.entries.read().get(&group)?;
        (!entry.invalidated).then_some(entry.leadership.1)
    }

    /// The leader according to this node's replica, if it has one, or else the cache. A replica that was removed from
    /// its group hears of no later leader, so the cache takes precedence over one that is not a voter.
    pub fn presumed(&self, group: GroupId, replica: Option<&Group>) -> Option<NodeId> {
        let here = replica.and_then(Group::leader);
        let of_voter = here.filter(|_| replica.is_some_and(Group::is_voter));
        of_voter.or_else(|| self.leader(group)).or(here)
    }

    /// Marks an unreachable node's entries invalid until it is reported as a leader again.
    pub fn invalidate(&self, node: NodeId) {
        let mut entries = self.entries.write();
        for entry in entries.values_mut().filter(|entry| entry.leadership.1 == node) {
            entry.invalidated = true;
        }
    }

    /// Keeps only the groups for which `exists` is true.
    pub fn retain(&self, exists: impl Fn(GroupId) -> bool) {
        self.entries.write().retain(|group, _| exists(*group));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const G: GroupId = GroupId(2);

    #[test]
    fn the_newest_term_wins() {
        let leaders = LeaderCache::new();
        assert_eq!(leaders.leader(G), None);
        leaders.report(G, 3, NodeId(1));
        leaders.report(G, 2, NodeId(2));
        assert_eq!(leaders.leader(G), Some(NodeId(1)));
        leaders.clone().report(G, 4, NodeId(2));
        assert_eq!(leaders.leader(G), Some(NodeId(2)));
    }

    #[test]
    fn of_two_leaders_in_one_term_number_the_greater_id_is_later() {
        let leaders = LeaderCache::new();
        for node in [2, 3, 2] {
            leaders.report(G, 5, NodeId(node));
        }
        assert_eq!(leaders.leader(G), Some(NodeId(3)));
        leaders.invalidate(NodeId(3));
        leaders.report(G, 5, NodeId(2));
        assert_eq!(leaders.leader(G), None, "the older one does not lead again");
    }

    #[test]
    fn an_invalidated_leader_returns_only_with_its_own_or_a_later_term() {
        let leaders = LeaderCache::new();
        leaders.report(G, 4, NodeId(2));
        leaders.report(GroupId(3), 1, NodeId(1));
        leaders.invalidate(NodeId(2));
        assert_eq!(leaders.leader(G), None);
        assert_eq!(leaders.leader(GroupId(3)), Some(NodeId(1)));
        leaders.report(G, 3, NodeId(1));
        assert_eq!(leaders.leader(G), None);
        leaders.report(G, 4, NodeId(2));
        assert_eq!(leaders.leader(G), Some(NodeId(2)));
        leaders.retain(|group| group == GroupId(3));
        assert_eq!(leaders.leader(G), None);
    }
}
