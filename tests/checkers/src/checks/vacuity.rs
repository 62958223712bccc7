//! Fails a run that tested too little: too few successful operations, a fault without an observed effect, a coverage
//! mark that was never hit, or a checker without input.

use crate::history::{Action, Outcome};
use crate::plan::CONFLICT_SEEN;
use crate::{Evidence, Report};

const PROPERTY: &str = "vacuity";

/// Must run last, because it reads the other checkers' counters.
pub fn check(evidence: &Evidence<'_>, report: &mut Report) {
    operations(evidence, report);
    faults(evidence, report);
    marks(evidence, report);
    minimum_counts(evidence, report);
}

fn operations(evidence: &Evidence<'_>, report: &mut Report) {
    let plan = evidence.plan;
    let (mut writes, mut reads, mut all) = (0, 0, 0);
    for operation in &evidence.history.operations {
        all += 1;
        if operation.outcome == Outcome::Ok {
            match operation.action {
                Action::Read { .. } | Action::Scan { .. } => reads += 1,
                _ => writes += 1,
            }
        }
    }
    report.count("acknowledged writes", writes);
    report.count("successful reads", reads);
    for (kind, count, min) in [("writes", writes, plan.writes_min), ("reads", reads, plan.reads_min)] {
        if count < min {
            report.add_finding(PROPERTY, format!("only {count} {kind} succeeded, {min} are needed"), []);
        }
    }
    if (writes + reads) * 100 < all * plan.success_percent_min {
        let what = format!("only {} of {all} operations succeeded", writes + reads);
        report.add_finding(PROPERTY, what, []);
    }
}

fn faults(evidence: &Evidence<'_>, report: &mut Report) {
    for id in &evidence.plan.faults {
        let done: Vec<_> = evidence.history.faults.iter().filter(|fault| fault.id == *id).collect();
        if done.is_empty() {
            report.add_finding(PROPERTY, format!("the planned fault {id} was not injected"), []);
        }
    }
    for fault in &evidence.history.faults {
        report.count("faults", 1);
        if fault.effect.as_ref().is_none_or(|effect| effect.trim().is_empty()) {
            let what = format!(
                "{} of {} ({}) had no observed effect",
                fault.kind, fault.target, fault.id
            );
            report.add_finding(PROPERTY, what, []);
        }
    }
}

fn marks(evidence: &Evidence<'_>, report: &mut Report) {
    // The conflicts checker handles this mark.
    for name in evidence.plan.marks.iter().filter(|name| *name != CONFLICT_SEEN) {
        let fired = evidence
            .history
            .marks
            .iter()
            .any(|mark| mark.name == *name && mark.count > 0);
        if !fired {
            report.add_finding(PROPERTY, format!("coverage mark not hit: {name}"), []);
        }
    }
}

fn minimum_counts(evidence: &Evidence<'_>, report: &mut Report) {
    for (what, min) in &evidence.plan.counted_min {
        let counted = report.counted(what);
        if counted < *min {
            report.add_finding(PROPERTY, format!("only {counted} {what}, {min} are needed"), []);
        }
    }
    let rows = report.counted("rows checked for linearizability");
    if rows < evidence.plan.linearizable_rows_min {
        let min = evidence.plan.linearizable_rows_min;
        report.add_finding(
            PROPERTY,
            format!("only {rows} rows were checked for linearizability, {min} are needed"),
            [],
        );
    }
    let regions = evidence.history.run().map_or(0, |run| run.regions.len());
    let needed = if evidence.plan.finals == 0 {
        regions
    } else {
        evidence.plan.finals
    };
    if evidence.finals.len() < needed {
        let what = format!("only {} final states, {needed} are needed", evidence.finals.len());
        report.add_finding(PROPERTY, what, []);
    }
}
