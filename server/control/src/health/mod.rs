//! The health of a region: a pure function from the catalog, the nodes' pings and the links to a list of problems.
//!
//! It needs no quorum. Only positive evidence counts: a replica is healthy if its node responds and reports no fault,
//! and a leader that reaches it has it caught up. Whatever is missing or stale is a problem.
//!
//! | module | responsibility |
//! |---|---|
//! | `finding` | the kinds of problems and operations |
//! | `groups` | the leader and the healthy replicas of each Raft group |
//! | `nodes`, `certificates`, `credentials`, `replicas`, `operations`, `links`, `budgets` | the checks |
//! | `pressure` | nodes that lack CPU, and slow links between nodes |
//! | `protection` | the tables that would not fail over by themselves, and those that should now |
//! | `unreplicated` | the tables that are neither replicated nor marked as local |
//! | `serving` | whether a node reaches enough of the region to be ready |
//! | `monitor`, `gauges`, `alerts` | the loop that exports the result as metrics and logs lasting problems |

mod alerts;
mod budgets;
mod certificates;
mod credentials;
mod finding;
mod gauges;
mod groups;
mod links;
mod monitor;
mod nodes;
mod operations;
mod pressure;
mod protection;
mod replicas;
mod serving;
#[cfg(test)]
mod tests;
mod unreplicated;

pub use credentials::EXPIRING_CREDENTIALS_MAX;
pub use finding::{Finding, Kind};
pub use groups::{GroupHealth, Groups};
pub use links::{LinkCondition, LinkHealth};
pub use monitor::HealthMonitor;
pub use operations::describe_operation;
pub use protection::unwritable_tables;
pub use serving::{CatchUp, check_serving};

use crate::region::Observations;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::column_types::{Claim, Room};
use tidemark_base::{NodeId, TabletId};
use tidemark_catalog::CatalogView;

/// Older observations prove nothing. A round of pings normally takes less than two seconds.
const OBSERVATIONS_AGE_MAX: Duration = Duration::from_secs(10);

/// What [`assess`] decides from.
#[derive(Clone, Copy)]
pub struct Inputs<'a> {
    /// The node that made the observations.
    pub node: NodeId,
    /// The observing node's view of the catalog.
    pub view: &'a CatalogView,
    /// The nodes' responses.
    pub observed: &'a Observations,
    /// The time since they were collected.
    pub observed_ago: Duration,
    /// The links whose state is known.
    pub links: &'a [LinkHealth],
    /// How long each tablet's operation has been running, at least.
    pub operation_ages: &'a BTreeMap<TabletId, Duration>,
}

/// The result of [`assess`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The most severe first. Empty if the region is healthy.
    pub problems: Vec<Finding>,
    /// What is in progress and needs no operator.
    pub operations: Vec<Finding>,
    /// The replicas that each tablet should have.
    pub replication_factor: usize,
    /// Tablets with fewer healthy replicas than they should have.
    pub under_replicated_tablets: usize,
    /// Tablets without a leader that has a quorum.
    pub leaderless_tablets: usize,
}

/// Finds every problem of the region.
pub fn assess(inputs: &Inputs<'_>) -> Health {
    let groups = Groups::of(inputs.view, inputs.observed);
    let mut findings = Vec::new();
    findings.extend(check_inputs(inputs));
    findings.extend(nodes::check(inputs, &groups));
    findings.extend(pressure::check(inputs));
    findings.extend(replicas::check(inputs, &groups));
    findings.extend(operations::check(inputs, &groups));
    findings.extend(links::check(inputs));
    findings.extend(budgets::check(inputs));
    findings.extend(protection::check(inputs.view));
    findings.extend(protection::check_writes(inputs.observed));
    findings.extend(check_restores(inputs.view));
    findings.extend(unreplicated::check(inputs.view));
    findings.extend(check_rollups(inputs.view));
    findings.extend(check_column_types(inputs.view));
    findings.extend(check_rollup_holes(inputs.observed));
    findings.extend(certificates::check(inputs));
    findings.extend(credentials::check(inputs));
    certificates::correct_advice(&mut findings);
    findings.sort_by_key(|finding| finding.kind);
    let (problems, operations) = findings.into_iter().partition(|finding| finding.kind.is_problem());
    let tablets = || groups.tablets.values();
    Health {
        problems,
        operations,
        replication_factor: groups.replication_factor,
        under_replicated_tablets: tablets().filter(|tablet| tablet.healthy() < tablet.wanted).count(),
        leaderless_tablets: tablets().filter(|tablet| tablet.leader.is_none()).count(),
    }
}

/// The servers cannot tell whether the command that loads a table still runs.
fn check_restores(view: &CatalogView) -> impl Iterator<Item = Finding> {
    let restoring = view.tables.values().filter(|table| table.restore.is_some());
    restoring.map(|table| {
        let name = &table.name;
        let message = format!("table {name} is incomplete; if tidemark backup restore has stopped, run it again");
        Finding::new(Kind::Restore, format!("table {name}"), message)
    })
}

fn check_rollups(view: &CatalogView) -> impl Iterator<Item = Finding> {
    view.tables.values().filter_map(|table| {
        let error = view.rollup_here(table).err()?;
        let (object, message) = (format!("table {}", table.name), error.message().to_owned());
        Some(Finding::new(Kind::RollupBlocked, object, message).action(error.next_action()))
    })
}

/// Warns an eighth before the first values of a device get no type any more.
fn check_column_types(view: &CatalogView) -> Vec<Finding> {
    let mut findings = Vec::new();
    for table in view.tables.values() {
        let all = || table.families.iter().map(|family| &family.settings);
        for family in all().filter(|family| family.types.is_automatic) {
            let room = Room::of(&family.types, all().map(|other| &other.types));
            if room.eighths_taken() + 1 < Claim::OneRow as usize {
                continue;
            }
            let name = &table.name;
            let count = family.types.added.len();
            let message = format!(
                "family {} of {name} has types for {count} columns, with {} bytes of names, and little room for more",
                family.name,
                family.types.added_bytes()
            );
            let finding = Finding::new(Kind::ColumnTypesScarce, format!("table {name}"), message);
            findings.push(finding.action(format!(
                "look for invented names: tidemark table columns {name} --types"
            )));
        }
    }
    findings
}

/// While a rollup's leader changes, two nodes can report the same hole.
fn check_rollup_holes(observed: &Observations) -> Vec<Finding> {
    let pongs = observed.nodes.values().filter_map(|seen| seen.pong.as_ref());
    let holes = std::collections::BTreeMap::from_iter(pongs.flat_map(|pong| &pong.health.rollup_holes));
    let mut findings = Vec::new();
    for (name, hole) in holes {
        let finding = Finding::new(Kind::RollupIncomplete, format!("table {name}"), hole.describe(name));
        findings.push(finding.action(hole.action(name)));
    }
    findings
}

/// Reports inputs that may hide a problem.
fn check_inputs(inputs: &Inputs<'_>) -> Option<Finding> {
    let Inputs { node, view, .. } = *inputs;
    let pongs = inputs.observed.nodes.values().filter_map(|seen| seen.pong.as_ref());
    let revision = pongs.map(|pong| pong.health.catalog_revision).max().unwrap_or(0);
    let message = if !view.nodes.contains_key(&node) {
        format!("{node} has not joined the region yet")
    } else if inputs.observed_ago > OBSERVATIONS_AGE_MAX {
        format!("{node} has not completed a round of pings recently")
    } else if view.revision < revision {
        let own = view.revision;
        format!("{node} has revision {own} of the catalog, but another node has revision {revision}")
    } else {
        return None;
    };
    let action = "ask another node: tidemark --address HOST:PORT cluster health";
    Some(Finding::new(Kind::ViewStale, node, message).action(action))
}
