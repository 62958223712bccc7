//! O4: a region's commit timestamps for a row increase across leader changes, restarts and clock jumps, and no two
//! writes of a row share one (R5). Applies only to histories that record commit timestamps.

use crate::history::{CommitTs, Operation, Outcome};
use crate::{Evidence, Report};
use std::collections::BTreeMap;

const PROPERTY: &str = "O4 commit timestamps";

/// Checks every row.
pub fn check(evidence: &Evidence<'_>, report: &mut Report) {
    for (table, row, writes) in evidence.writes.rows() {
        let mut with_commit_ts: BTreeMap<u64, (&Operation, CommitTs)> = BTreeMap::new();
        for operation in writes.writes.iter().map(|write| write.operation) {
            if let (Outcome::Ok, Some(commit_ts)) = (operation.outcome, operation.commit_ts) {
                with_commit_ts.insert(operation.id, (operation, commit_ts));
            }
        }
        report.count("commit timestamps compared", with_commit_ts.len() as u64);
        let mut holders: BTreeMap<CommitTs, u64> = BTreeMap::new();
        for (id, (_, commit_ts)) in &with_commit_ts {
            if let Some(other) = holders.insert(*commit_ts, *id) {
                let what = format!("{table} {row:?}: two writes have the commit timestamp {commit_ts:?}");
                report.add_finding(PROPERTY, what, [other, *id]);
            }
        }
        for (later, commit_ts) in with_commit_ts.values() {
            let before = |earlier: &Operation| earlier.region == later.region && earlier.end() < later.call;
            let fell = with_commit_ts
                .values()
                .find(|(earlier, greater)| before(earlier) && greater > commit_ts);
            if let Some((earlier, greater)) = fell {
                let what = format!(
                    "{table} {row:?} in {}: the commit timestamp decreased from {greater:?} to {commit_ts:?}",
                    later.region
                );
                report.add_finding(PROPERTY, what, [earlier.id, later.id]);
            }
        }
    }
}
