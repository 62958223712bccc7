//! O9: checks a table whose owner and mode change (R20 to R22).
//!
//! Such a table has a history of its own, because real time does not order the writes of two regions: after a forced
//! failover, the old primary's later writes lose against the new one's earlier writes.
//!
//! ```text
//! one owner     all tablets of all regions give an epoch the same owner and mode
//! one writer    a region commits a restricted write only as the unfenced owner, and a primary with its own epoch
//! handover      a primary's first write comes after the last of the previous one, and its reads reflect all of those
//! conditional   increments and check-and-mutate are linearizable across regions, and the final value is exact
//! data          acknowledged writes are in their region's log, and all regions equal the oracle's replay of the logs
//! ```
//! A forced failover suspends `handover` and `conditional` for the operations that it overlaps, and nothing else.

mod handover;
#[cfg(test)]
mod tests;

use super::{acknowledged, atomic, causality, commit_ts, converged, decided, well_formed};
use crate::history::{Action, CommitTs, Decided, Nanos, Octets};
use crate::writes::Writes;
use crate::{Evidence, FinalState, History, Plan, Report};
use std::collections::{BTreeMap, BTreeSet};

const PROPERTY: &str = "O9 one writer";

/// Counts the committed writes that only the owner may make.
pub const RESTRICTED: &str = "restricted writes checked against the owner";
/// Counts the reads at a primary that had to reflect writes of an earlier one.
pub const HANDED_OVER: &str = "read at a new primary checked";
/// Counts the rows that several regions wrote conditionally, and that were checked for linearizability.
pub const MOVED_COUNTER: &str = "counter exact across owners";
/// Counts the writes that a deposed primary acknowledged after its successor's first.
pub const LATE: &str = "write acknowledged by a deposed primary";

/// One revision of a tablet's schema, and the part of its log in which that revision was observed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tenure {
    /// The tablet's region.
    pub region: String,
    /// Its first row.
    pub start: Octets,
    /// Its exclusive end, if it has one.
    pub end: Option<Octets>,
    /// The revision. It increases within a region.
    pub revision: u64,
    /// The ownership epoch.
    pub epoch: u32,
    /// The primary or home region.
    pub owner: String,
    /// Whether all writes are restricted to the owner, or only conditional ones.
    pub active_passive: bool,
    /// Whether a switchover is catching up.
    pub fenced: bool,
    /// The commit timestamp of the tablet's last write when the revision was first observed.
    pub after: CommitTs,
    /// The same when it was last observed. The writes in between were applied under this revision.
    pub through: CommitTs,
}

/// The time in which a forced failover may have left two writers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forced {
    /// When it was requested.
    pub from: Nanos,
    /// When all tablets had the same owner again, or `Nanos::MAX`.
    pub until: Nanos,
}

/// What a run observed of the table's owners.
#[derive(Clone, Debug, Default)]
pub struct Owners {
    /// The schema revisions of all tablets.
    pub tenures: Vec<Tenure>,
    /// The forced failovers.
    pub forced: Vec<Forced>,
}

impl Owners {
    fn is_forced(&self, from: Nanos, until: Nanos) -> bool {
        let overlaps = |forced: &Forced| forced.from <= until && from <= forced.until;
        self.forced.iter().any(overlaps)
    }

    /// The revisions under which the region may have applied a write, oldest first. There are several if the schema
    /// changed between the two observations around the write.
    fn candidates(&self, region: &str, row: &Octets, commit_ts: CommitTs) -> Vec<&Tenure> {
        let local = || self.tenures.iter().filter(|tenure| tenure.region == region);
        let own = || local().filter(|t| t.start <= *row && t.end.as_ref().is_none_or(|end| row < end));
        let oldest = own().filter(|t| t.after < commit_ts).map(|t| t.revision).max();
        let newest = own().filter(|t| commit_ts <= t.through).map(|t| t.revision).min();
        let revisions = oldest.unwrap_or(0)..=newest.unwrap_or(u64::MAX);
        let mut candidates: Vec<&Tenure> = local().filter(|t| revisions.contains(&t.revision)).collect();
        candidates.sort_by_key(|tenure| tenure.revision);
        candidates.dedup_by_key(|tenure| tenure.revision);
        candidates
    }
}

/// Checks the history of one table, which must have `decided` records.
///
/// A row takes either conditional writes or plain ones. A conditional write may name any region, because its client
/// follows the owner.
pub fn check(history: &History, finals: &[FinalState], owners: &Owners) -> Report {
    let mut report = Report::new(history.run());
    let plan = Plan {
        clock_margin: Nanos::MAX,
        ..Plan::default()
    };
    let operations = history.operations.iter().filter(|op| is_conditional(&op.action));
    let conditional: BTreeSet<&Octets> = operations.map(|op| &op.row).collect();

    let all = evidence(history, finals, &plan);
    well_formed::check(&all, &mut report);
    decided::check(&all, &mut report);
    converged::check(&all, &mut report);
    one_owner(owners, &mut report);
    for write in &history.decided {
        one_writer(write, conditional.contains(&write.row), owners, &mut report);
    }
    for row in &conditional {
        handover::check_conditional(&all, row, owners, &mut report);
    }

    let (mut plain_history, mut plain_finals) = (history.clone(), finals.to_vec());
    plain_history.operations.retain(|op| !conditional.contains(&op.row));
    for table in plain_finals.iter_mut().flat_map(|state| &mut state.tables) {
        table.rows.retain(|row| !conditional.contains(&row.row));
    }
    let plain = evidence(&plain_history, &plain_finals, &plan);
    acknowledged::check(&plain, &mut report);
    commit_ts::check(&plain, &mut report);
    causality::check(&plain, &mut report);
    atomic::check(&plain, &mut report);
    handover::check_primaries(&plain, owners, &mut report);
    report
}

fn evidence<'a>(history: &'a History, finals: &'a [FinalState], plan: &'a Plan) -> Evidence<'a> {
    Evidence {
        history,
        finals,
        logs: &[],
        plan,
        writes: Writes::of(history, plan),
    }
}

fn is_conditional(action: &Action) -> bool {
    matches!(
        action,
        Action::Increment { .. } | Action::Append { .. } | Action::CheckAndMutate { .. }
    )
}

fn one_owner(owners: &Owners, report: &mut Report) {
    let mut epochs: BTreeMap<u32, &Tenure> = BTreeMap::new();
    for tenure in &owners.tenures {
        let first = *epochs.entry(tenure.epoch).or_insert(tenure);
        if (&first.owner, first.active_passive) != (&tenure.owner, tenure.active_passive) {
            let what = format!("an epoch has two owners or modes: {first:?} and {tenure:?}");
            report.add_finding(PROPERTY, what, []);
        }
    }
    report.count("epochs", epochs.len() as u64);
}

fn one_writer(write: &Decided, is_conditional: bool, owners: &Owners, report: &mut Report) {
    let candidates = owners.candidates(&write.region, &write.row, write.commit_ts);
    let restricts = |tenure: &Tenure| is_conditional || tenure.active_passive;
    let permits = |(n, tenure): (usize, &&Tenure)| {
        // A newer fenced revision may follow an unfenced one of its epoch that was too brief to be observed.
        let is_open = !tenure.fenced || n > 0;
        let has_epoch = !tenure.active_passive || write.commit_ts.epoch == tenure.epoch;
        !restricts(tenure) || (tenure.owner == write.region && is_open && has_epoch)
    };
    report.count(RESTRICTED, u64::from(candidates.iter().all(|t| restricts(t))));
    if !candidates.iter().enumerate().any(permits) {
        let (region, row, commit_ts) = (&write.region, &write.row, write.commit_ts);
        let what = format!("{region} committed a write of {row:?} at {commit_ts:?} under {candidates:?}");
        report.add_finding(PROPERTY, what, []);
    }
}
