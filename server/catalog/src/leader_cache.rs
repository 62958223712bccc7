//! Who leads which group, as far as this node has heard: a hint for routing, never a proof.

use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tidemark_base::{GroupId, NodeId};

#[derive(Clone, Copy)]
struct Known {
    /// In the order of leaderships: elections that collide make two leaders in one term number, and the later one has the greater id.
    leadership: (u64, NodeId),
    /// The leadership stays when the leader is forgotten, so that an older report does not bring back an older leader.
    forgotten: bool,
}

/// The best known leader per group; the latest one wins. Clones are the same table. Bounded by the groups reported;
/// [`Leaders::retain`] lets go of groups that exist no more.
#[derive(Clone, Default)]
pub struct Leaders {
    known: Arc<RwLock<BTreeMap<GroupId, Known>>>,
}

impl Leaders {
    /// An empty table.
    pub fn new() -> Leaders {
        Leaders::default()
    }

    /// Someone said that `node` leads `group` in `term`. Older leaderships are ignored; the same one refreshes a leader that was
    /// forgotten.
    pub fn report(&self, group: GroupId, term: u64, node: NodeId) {
        let new = Known {
            leadership: (term, node),
            forgotten: false,
        };
        let says_nothing_new = |known: &Known| match known.forgotten {
            true => known.leadership > new.leadership,
            false => known.leadership >= new.leadership,
        };
        if self.known.read().get(&group).is_some_and(says_nothing_new) {
            return;
        }
        let mut known = self.known.write();
        let entry = known.entry(group).or_insert(new);
        if !says_nothing_new(entry) {
            *entry = new;
        }
    }

    /// The leader of a group, if one is known.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        let known = *self.known.read().get(&group)?;
        (!known.forgotten).then_some(known.leadership.1)
    }

    /// That node does not answer: do not send anyone there until it is reported again.
    pub fn forget(&self, node: NodeId) {
        let mut known = self.known.write();
        for known in known.values_mut().filter(|known| known.leadership.1 == node) {
            known.forgotten = true;
        }
    }

    /// Keeps only these groups.
    pub fn retain(&self, groups: &BTreeSet<GroupId>) {
        self.known.write().retain(|group, _| groups.contains(group));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const G: GroupId = GroupId(2);

    #[test]
    fn the_newest_term_wins() {
        let leaders = Leaders::new();
        assert_eq!(leaders.leader(G), None);
        leaders.report(G, 3, NodeId(1));
        leaders.report(G, 2, NodeId(2));
        assert_eq!(leaders.leader(G), Some(NodeId(1)));
        leaders.clone().report(G, 4, NodeId(2));
        assert_eq!(leaders.leader(G), Some(NodeId(2)));
    }

    #[test]
    fn of_two_leaders_in_one_term_number_the_greater_id_is_later() {
        let leaders = Leaders::new();
        for node in [2, 3, 2] {
            leaders.report(G, 5, NodeId(node));
        }
        assert_eq!(leaders.leader(G), Some(NodeId(3)));
        leaders.forget(NodeId(3));
        leaders.report(G, 5, NodeId(2));
        assert_eq!(leaders.leader(G), None, "the older one does not lead again");
    }

    #[test]
    fn a_forgotten_leader_comes_back_only_with_its_own_or_a_later_term() {
        let leaders = Leaders::new();
        leaders.report(G, 4, NodeId(2));
        leaders.report(GroupId(3), 1, NodeId(1));
        leaders.forget(NodeId(2));
        assert_eq!(leaders.leader(G), None);
        assert_eq!(leaders.leader(GroupId(3)), Some(NodeId(1)));
        leaders.report(G, 3, NodeId(1));
        assert_eq!(leaders.leader(G), None);
        leaders.report(G, 4, NodeId(2));
        assert_eq!(leaders.leader(G), Some(NodeId(2)));
        leaders.retain(&BTreeSet::from([GroupId(3)]));
        assert_eq!(leaders.leader(G), None);
    }
}
