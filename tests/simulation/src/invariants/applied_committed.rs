//! Only committed entries are applied: a quorum of logs holds every entry that a tablet's engine has applied.
//!
//! Comparing the group's own applied and committed indexes would prove little, because openraft maintains both.

use super::committed_quorum::OnQuorum;
use super::{Invariant, Replica};
use anyhow::{Result, ensure};

pub(super) struct AppliedCommitted(OnQuorum);

impl Default for AppliedCommitted {
    fn default() -> AppliedCommitted {
        AppliedCommitted(OnQuorum::new("applied"))
    }
}

impl Invariant for AppliedCommitted {
    fn name(&self) -> &'static str {
        "applied <= committed"
    }

    fn check(&mut self, replicas: &[Replica]) -> Result<u64> {
        for replica in replicas {
            let status = &replica.status;
            ensure!(
                status.applied_index <= status.committed_index,
                "{} {}: applied {:?}, committed {:?}",
                replica.site.name,
                status.group,
                status.applied_index,
                status.committed_index
            );
            self.0.note(replica, replica.applied)?;
        }
        self.0.compare(replicas)
    }
}

#[cfg(test)]
mod tests {
    use super::super::fake::{at, replicas};
    use super::*;

    /// The first replica has applied entry 1, which so many logs hold.
    fn applied(logs: usize) -> Vec<Replica> {
        let mut replicas = replicas();
        replicas[..logs].iter().for_each(|replica| replica.append(at(1, 1, 1)));
        replicas[0].applied = Some(at(1, 1, 1));
        replicas
    }

    #[test]
    fn what_a_quorum_holds_may_be_applied() {
        assert_eq!(AppliedCommitted::default().check(&replicas()).unwrap(), 0);
        assert_eq!(AppliedCommitted::default().check(&applied(2)).unwrap(), 3);
    }

    #[test]
    fn what_one_log_holds_may_not() {
        let error = AppliedCommitted::default().check(&applied(1)).unwrap_err().to_string();
        assert!(error.contains("is applied, and [\"e2\", \"e3\"] lack it"), "{error}");
    }

    #[test]
    fn two_replicas_apply_the_same_entry_at_one_place() {
        let mut replicas = applied(3);
        replicas[1].applied = Some(at(2, 2, 1));
        let error = AppliedCommitted::default().check(&replicas).unwrap_err().to_string();
        assert!(error.contains("is applied, and so was"), "{error}");
    }

    #[test]
    fn the_applied_index_may_not_exceed_the_commit_index() {
        let mut replicas = replicas();
        replicas[2].status.applied_index = Some(2);
        replicas[2].status.committed_index = Some(1);
        let error = AppliedCommitted::default().check(&replicas).unwrap_err().to_string();
        assert!(error.contains("applied Some(2), committed Some(1)"), "{error}");
    }
}
