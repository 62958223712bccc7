//! Counts conflicts: coordinates that two regions wrote concurrently. Conflicts are legal, but a run without any has
//! not tested conflict resolution. A plan requires them with the mark [`CONFLICT_SEEN`].
//!
//! ```text
//! east   |--- x ---|
//! west        |--- y ---|        one coordinate, both acknowledged, neither certainly first: a conflict
//! ```

use crate::plan::CONFLICT_SEEN;
use crate::writes::Write;
use crate::{Evidence, Report};

/// The name of the counter.
pub const COUNTED: &str = "cross-region write conflicts";

/// Counts the conflicts, and reports a finding if the plan requires one and there is none.
pub fn check(evidence: &Evidence<'_>, report: &mut Report) {
    for (_, _, row) in evidence.writes.rows() {
        for at in row.coordinates() {
            let puts: Vec<&Write<'_>> = row.puts_at(at).filter(|put| put.certain).collect();
            let met = |a: &Write<'_>, b: &Write<'_>| {
                let (a, b) = (a.operation, b.operation);
                // Concurrency is decided by real time. Commit timestamps would order every pair.
                a.region != b.region && !evidence.writes.ended_before(a, b) && !evidence.writes.ended_before(b, a)
            };
            let is_conflict = puts
                .iter()
                .enumerate()
                .any(|(n, a)| puts[n + 1..].iter().any(|b| met(a, b)));
            report.count(COUNTED, u64::from(is_conflict));
        }
    }
    if report.counted(COUNTED) == 0 && evidence.plan.marks.iter().any(|name| name == CONFLICT_SEEN) {
        report.add_finding("vacuity", format!("coverage mark not hit: {CONFLICT_SEEN}"), []);
    }
}
