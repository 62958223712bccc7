//! # tidemark-checkers: verifies the history of a simulation or nemesis run
//!
//! A run produces a history (JSON lines on one clock), each region's final state, and the nodes' logs. This crate
//! checks them, with one module per property.
//!
//! ```text
//! history        record types and their writer; see docs/internals/formats/history.md
//! read           the parser, which never panics or silently skips a line
//! plan, report   the expectations for a run; the findings, as text and JSON
//! writes         an index of writes by row, and their known commit order
//! checks/        well_formed, linearizable, commit_ts (O4), converged (O5), acknowledged and decided (O6),
//!                watermark (O7), causality (O8), atomic (O12), exactly_once (O13), liveness (O14), logs,
//!                conflicts, vacuity; resync (INV-51) replaces them for a table that is not always linked, and
//!                ownership (O9) for one whose owner changes
//! ```
//! Every checker is sound: it reports only behaviour that no correct system can show, however the unknown outcomes are
//! resolved. Each counts what it checked, and [`checks::vacuity`] fails a run that gave them too little.
//!
//! A new checker needs tests in which a correct history passes and several minimally wrong ones fail.
//!
//! **May not know:** how a history was produced. It uses no network, processes, clock or server code.

pub mod checks;
pub mod history;
pub mod plan;
pub mod read;
pub mod report;
pub mod writes;

pub use history::{FinalState, NodeLog, Recorder};
pub use plan::{AllowedError, Plan};
pub use read::History;
pub use report::{Finding, Report};

use writes::Writes;

/// The input of the checkers.
pub struct Evidence<'a> {
    /// The recorded history.
    pub history: &'a History,
    /// Each region's final state.
    pub finals: &'a [FinalState],
    /// The nodes' logs.
    pub logs: &'a [NodeLog],
    /// The expectations for the run.
    pub plan: &'a Plan,
    /// The history's writes by row.
    pub writes: Writes<'a>,
}

/// Runs every checker.
pub fn check(history: &History, finals: &[FinalState], logs: &[NodeLog], plan: &Plan) -> Report {
    let mut report = Report::new(history.run());
    let evidence = Evidence {
        history,
        finals,
        logs,
        plan,
        writes: Writes::of(history, plan),
    };
    checks::well_formed::check(&evidence, &mut report);
    checks::linearizable::check(&evidence, &mut report);
    checks::acknowledged::check(&evidence, &mut report);
    checks::decided::check(&evidence, &mut report);
    checks::converged::check(&evidence, &mut report);
    checks::watermark::check(&evidence, &mut report);
    checks::commit_ts::check(&evidence, &mut report);
    checks::causality::check(&evidence, &mut report);
    checks::atomic::check(&evidence, &mut report);
    checks::exactly_once::check(&evidence, &mut report);
    checks::liveness::check(&evidence, &mut report);
    checks::logs::check(&evidence, &mut report);
    checks::conflicts::check(&evidence, &mut report);
    checks::vacuity::check(&evidence, &mut report);
    report
}
