//! Checks the replication links. It iterates over the catalog's links, so one without a report is a problem.

use super::Inputs;
use super::finding::{Finding, Kind};
use std::collections::BTreeMap;

/// What the status of a link amounts to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkCondition {
    /// The link ships and has no warning.
    Healthy,
    /// A sync round is running.
    Syncing,
    /// The link ships, but has a warning or quarantined rows.
    Degraded,
    /// The link ships, but is far behind.
    Lagging,
    /// An operator has paused it.
    Paused,
    /// The peer has not confirmed its state.
    Unknown,
    /// The link cannot ship.
    Blocked,
    /// The link needs a resync.
    Broken,
}

impl LinkCondition {
    /// Every condition, with its label in metrics.
    pub(super) const LABELS: [(LinkCondition, &'static str); 8] = [
        (LinkCondition::Healthy, "healthy"),
        (LinkCondition::Syncing, "syncing"),
        (LinkCondition::Degraded, "degraded"),
        (LinkCondition::Lagging, "lagging"),
        (LinkCondition::Paused, "paused"),
        (LinkCondition::Unknown, "unknown"),
        (LinkCondition::Blocked, "blocked"),
        (LinkCondition::Broken, "broken"),
    ];
}

/// The state of one table's link with one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkHealth {
    /// The table's name.
    pub table: String,
    /// The peer's name.
    pub peer: String,
    /// The link's condition.
    pub condition: LinkCondition,
    /// The age of the oldest write that would be lost if the peer failed, or an upper bound.
    pub rpo_ms: u64,
    /// The lag in either direction is beyond the table's `max-rpo`.
    pub rpo_exceeded: bool,
    /// The reason for the condition.
    pub cause: String,
    /// The operator's next step, if the cause has one.
    pub action: String,
}

pub(super) fn check(inputs: &Inputs<'_>) -> Vec<Finding> {
    let known = inputs.links.iter().map(|link| ((&link.table, &link.peer), link));
    let known: BTreeMap<_, _> = known.collect();
    let mut by_cause: BTreeMap<(Kind, &String), Vec<&String>> = BTreeMap::new();
    for table in inputs.view.tables.values() {
        for peer in table.links.keys() {
            let link = known.get(&(&table.name, peer));
            if let Some(kind) = kind(link.map_or(LinkCondition::Unknown, |link| link.condition)) {
                by_cause.entry((kind, peer)).or_default().push(&table.name);
            }
            if link.is_some_and(|link| link.rpo_exceeded) {
                by_cause
                    .entry((Kind::LinkRpoExceeded, peer))
                    .or_default()
                    .push(&table.name);
            }
        }
    }
    let describe = |((kind, peer), tables): ((Kind, &String), Vec<&String>)| {
        let (table, link) = (tables[0], known.get(&(tables[0], peer)));
        let cause = link.map_or("its status could not be determined", |link| &link.cause);
        let action = link.map_or("", |link| &link.action);
        let (others, action) = match (tables.len() - 1, action) {
            (0, "") => (String::new(), format!("tidemark replication status {table}")),
            (0, action) => (String::new(), action.to_owned()),
            (others, action) => {
                let separator = if action.is_empty() { "" } else { "; " };
                let action = format!("{action}{separator}for all tables: tidemark replication status");
                (format!(" and {others} more"), action)
            }
        };
        let message = format!("table {table}{others} with {peer}: {cause}");
        let finding = Finding::new(kind, format!("peer {peer}"), message);
        finding.action(if kind.is_problem() { action } else { String::new() })
    };
    by_cause.into_iter().map(describe).collect()
}

fn kind(condition: LinkCondition) -> Option<Kind> {
    Some(match condition {
        LinkCondition::Healthy => return None,
        LinkCondition::Syncing => Kind::Sync,
        LinkCondition::Degraded => Kind::LinkDegraded,
        LinkCondition::Lagging => Kind::LinkLagging,
        LinkCondition::Paused => Kind::LinkPaused,
        LinkCondition::Unknown => Kind::LinkUnknown,
        LinkCondition::Blocked => Kind::LinkBlocked,
        LinkCondition::Broken => Kind::LinkBroken,
    })
}
