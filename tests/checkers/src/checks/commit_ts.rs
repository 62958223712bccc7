//! O4: a region's stamps rise along a row, over leader changes, restarts and clocks that jump; and no two writes of a row
//! share one (R5). Only for histories in which stamps are known.

use crate::history::{CommitTs, Operation, Outcome};
use crate::{Evidence, Report};
use std::collections::BTreeMap;

const PROPERTY: &str = "O4 stamps";

/// Row by row.
pub fn check(evidence: &Evidence<'_>, report: &mut Report) {
    for (table, row, writes) in evidence.writes.rows() {
        let mut stamped: BTreeMap<u64, (&Operation, CommitTs)> = BTreeMap::new();
        for operation in writes.writes.iter().map(|write| write.operation) {
            if let (Outcome::Ok, Some(commit_ts)) = (operation.outcome, operation.commit_ts) {
                stamped.insert(operation.id, (operation, commit_ts));
            }
        }
        report.count("stamps compared", stamped.len() as u64);
        let mut holders: BTreeMap<CommitTs, u64> = BTreeMap::new();
        for (id, (_, commit_ts)) in &stamped {
            if let Some(other) = holders.insert(*commit_ts, *id) {
                let what = format!("{table} {row:?}: two writes have the stamp {commit_ts:?}");
                report.find(PROPERTY, what, [other, *id]);
            }
        }
        for (later, commit_ts) in stamped.values() {
            let before = |earlier: &Operation| earlier.region == later.region && earlier.end() < later.call;
            let fell = stamped
                .values()
                .find(|(earlier, greater)| before(earlier) && greater > commit_ts);
            if let Some((earlier, greater)) = fell {
                let what = format!(
                    "{table} {row:?} in {}: the stamp fell from {greater:?} to {commit_ts:?}",
                    later.region
                );
                report.find(PROPERTY, what, [earlier.id, later.id]);
            }
        }
    }
}
