//! A committed entry stays on a quorum, unchanged: the running voters that lack it or hold a different entry at its
//! index are a minority. This also holds after crashes, when logs are recovered from durable data.
//!
//! The voters are those of the replica that reported the entry; during a membership change, the old and the new ones,
//! because either majority may have committed it. A voter that was reset counts as holding what is below its floor,
//! since it elects no leader until it has that again (INV-55). A node whose disk was lost never runs again.

use super::{GroupKey, Invariant, Replica};
use anyhow::{Result, ensure};
use std::collections::BTreeMap;
use tidemark_base::NodeId;
use tidemark_consensus::LogPosition;

pub(super) struct CommittedQuorum(OnQuorum);

impl Default for CommittedQuorum {
    fn default() -> CommittedQuorum {
        CommittedQuorum(OnQuorum::new("committed"))
    }
}

impl Invariant for CommittedQuorum {
    fn name(&self) -> &'static str {
        "committed on a quorum"
    }

    fn check(&mut self, replicas: &[Replica]) -> Result<u64> {
        for replica in replicas {
            let status = &replica.status;
            let committed = status.committed_index;
            let position = committed.and_then(|index| replica.log.position(status.group, index));
            self.0.note(replica, position)?;
        }
        self.0.compare(replicas)
    }
}

/// Tracks entries that must stay on a quorum forever.
pub(super) struct OnQuorum {
    /// "committed" or "applied", for messages.
    what: &'static str,
    /// Each group's greatest such entry, which implies all earlier ones, and its voters.
    greatest: BTreeMap<GroupKey, (LogPosition, Vec<NodeId>)>,
}

impl OnQuorum {
    pub(super) fn new(what: &'static str) -> OnQuorum {
        OnQuorum {
            what,
            greatest: BTreeMap::new(),
        }
    }

    /// Records the position that a replica currently treats as committed.
    pub(super) fn note(&mut self, replica: &Replica, position: Option<LogPosition>) -> Result<()> {
        let Some(position) = position else { return Ok(()) };
        let status = &replica.status;
        let known = self.greatest.get(&replica.group_key()).map(|(known, _)| *known);
        ensure!(
            known.is_none_or(|known| position.index != known.index || position == known),
            "{} {}: {position:?} is {what}, and so was {known:?}",
            replica.site.name,
            replica.status.group,
            what = self.what
        );
        // A status that has yet to show an installed snapshot names outdated voters.
        let is_current = status.last_index >= Some(position.index) && !status.voters.is_empty();
        if is_current && known.is_none_or(|known| position.index > known.index) {
            self.greatest
                .insert(replica.group_key(), (position, status.voters.clone()));
        }
        Ok(())
    }

    /// Checks the running replicas, and returns how many were checked.
    pub(super) fn compare(&self, replicas: &[Replica]) -> Result<u64> {
        let mut compared = 0;
        for (group_key, (position, voters)) in &self.greatest {
            let here = replicas.iter().filter(|replica| replica.group_key() == *group_key);
            let mut missing = Vec::new();
            for replica in here.filter(|replica| voters.contains(&replica.status.node)) {
                if !replica.holds(position) && replica.floor() < Some(*position) {
                    missing.push(&replica.site.name);
                }
                compared += 1;
            }
            ensure!(
                missing.len() <= voters.len() / 2,
                "{} of region {}: entry {position:?} is {}, and {missing:?} lack it",
                group_key.1,
                group_key.0,
                self.what
            );
        }
        Ok(compared)
    }
}

#[cfg(test)]
mod tests {
    use super::super::fake::{at, replica, replicas};
    use super::*;

    /// Entry 1 is in all logs, entry 2 in two, and the first replica knows that.
    fn committed() -> Vec<Replica> {
        let mut replicas = replicas();
        replicas.iter().for_each(|replica| replica.append(at(1, 1, 1)));
        replicas[..2].iter().for_each(|replica| replica.append(at(1, 1, 2)));
        replicas[0].status.committed_index = Some(2);
        replicas
    }

    #[test]
    fn a_quorum_holds_it() {
        let mut invariant = CommittedQuorum::default();
        assert_eq!(invariant.check(&replicas()).unwrap(), 0, "nothing is committed yet");
        let mut replicas = committed();
        assert_eq!(invariant.check(&replicas).unwrap(), 3);
        // A purged entry is not lost.
        let log = &replicas[1].log;
        log.purge(replicas[1].status.group, at(1, 1, 2)).unwrap();
        assert_eq!(invariant.check(&replicas).unwrap(), 3);
        // A replica that is down is not counted.
        replicas.remove(0);
        assert_eq!(invariant.check(&replicas).unwrap(), 2);
    }

    #[test]
    fn a_crash_must_not_take_it_from_a_quorum() {
        let mut invariant = CommittedQuorum::default();
        let mut replicas = committed();
        invariant.check(&replicas).unwrap();
        replicas[1].restart_empty();
        let error = invariant.check(&replicas).unwrap_err().to_string();
        assert!(error.contains("is committed, and [\"e2\", \"e3\"] lack it"), "{error}");
    }

    #[test]
    fn only_voters_count_and_a_reset_one_holds_what_is_below_its_floor() {
        let mut invariant = CommittedQuorum::default();
        let mut replicas = committed();
        replicas.push(replica(4));
        assert_eq!(invariant.check(&replicas).unwrap(), 3, "a learner may lack it");
        replicas[1].reset();
        replicas[2].reset();
        invariant.check(&replicas).unwrap();
        // Node 4 has replaced node 2, and neither it nor node 3 has the next entry.
        replicas[0].append(at(1, 1, 3));
        replicas[0].status.committed_index = Some(3);
        replicas[0].status.voters = [1, 3, 4].map(NodeId).into();
        let error = invariant.check(&replicas).unwrap_err().to_string();
        assert!(error.contains("[\"e3\", \"e4\"] lack it"), "{error}");
    }

    #[test]
    fn another_entry_in_its_place_is_not_it() {
        let mut invariant = CommittedQuorum::default();
        let mut replicas = committed();
        invariant.check(&replicas).unwrap();
        replicas[1].restart_empty();
        replicas[1].append(at(1, 1, 1));
        replicas[1].append(at(2, 2, 2));
        let error = invariant.check(&replicas).unwrap_err().to_string();
        assert!(error.contains("[\"e2\", \"e3\"] lack it"), "{error}");
        replicas[1].status.committed_index = Some(2);
        let error = invariant.check(&replicas).unwrap_err().to_string();
        assert!(error.contains("is committed, and so was"), "{error}");
    }
}
