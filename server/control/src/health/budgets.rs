//! Reports the outage budgets that are shorter than a setting asks for.

use super::{Finding, Inputs, Kind};
use crate::budgets::{self, Absentee, RegionBudget};
use std::time::Duration;

pub(super) fn check(inputs: &Inputs<'_>) -> Vec<Finding> {
    let all = budgets::of_region(inputs.observed).into_iter();
    all.filter(|found| found.budget.is_short).map(describe).collect()
}

fn describe(found: RegionBudget<'_>) -> Finding {
    let RegionBudget { node, budget } = found;
    let table = &budget.table;
    let (object, what, setting) = match budget.absentee {
        Absentee::Node => (
            "the Raft log".to_owned(),
            "its Raft log for an absent node".to_owned(),
            "consensus.log_retention".to_owned(),
        ),
        Absentee::Peer => (
            format!("the backlog of table {table}"),
            format!("the backlog of table {table} for an absent peer"),
            "the link's backlog budget".to_owned(),
        ),
        Absentee::Reader => (
            format!("the changes of table {table}"),
            format!("the changes of table {table}"),
            format!("the length of the log (tidemark table alter {table} --changes DURATION)"),
        ),
    };
    let time = rounded(budget.time);
    let wanted = rounded(budget.wanted.unwrap_or_default());
    let message = format!("at the current rate of writes, {node} can keep {what} for {time} instead of {wanted}");
    let action = format!(
        "give {node} more space or memory, or lower {setting}; see tidemark cluster status --budgets and \
         docs/operations/sizing.md#budgets"
    );
    Finding::new(Kind::BudgetShort, object, message).action(action)
}

fn rounded(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} minutes", seconds / 60),
        seconds => format!("{:.1} hours", seconds as f64 / 3_600.0),
    }
}
