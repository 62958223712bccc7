//! A committed entry stays on a quorum, unchanged: the running replicas that lack it or hold a different entry at its
//! index are a minority. This also holds after crashes, when logs are recovered from durable data.

use super::{GroupKey, Invariant, Replica};
use crate::site::NODES;
use anyhow::{Result, ensure};
use std::collections::BTreeMap;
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
    /// Each group's greatest such entry; it implies all earlier ones.
    greatest: BTreeMap<GroupKey, LogPosition>,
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
        let known = self.greatest.entry(replica.group_key()).or_insert(position);
        ensure!(
            position.index != known.index || position == *known,
            "{} {}: {position:?} is {what}, and so was {known:?}",
            replica.site.name,
            replica.status.group,
            what = self.what
        );
        if position.index > known.index {
            *known = position;
        }
        Ok(())
    }

    /// Checks the running replicas, and returns how many were checked.
    pub(super) fn compare(&self, replicas: &[Replica]) -> Result<u64> {
        let mut compared = 0;
        for (group_key, position) in &self.greatest {
            let here = replicas.iter().filter(|replica| replica.group_key() == *group_key);
            let mut missing = Vec::new();
            for replica in here {
                if !replica.holds(position) {
                    missing.push(&replica.site.name);
                }
                compared += 1;
            }
            ensure!(
                missing.len() as u64 <= NODES / 2,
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
    use super::super::fake::{at, replicas};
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
