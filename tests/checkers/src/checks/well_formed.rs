//! Checks that the history is well formed. The other checkers prove nothing about a partial or inconsistent history.

use crate::{Evidence, Report};

/// Reports each of the parser's problems as a finding.
pub fn check(evidence: &Evidence<'_>, report: &mut Report) {
    report.count("operations", evidence.history.operations.len() as u64);
    for problem in &evidence.history.problems {
        report.add_finding("history", problem.clone(), []);
    }
}
