//! Health and automatic failover: which tables are not protected, and which take no writes (R27).

use super::{Finding, GroupHealth, Groups, Kind, OBSERVATIONS_AGE_MAX};
use crate::region::Observations;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::{NodeId, TableId};
use tidemark_catalog::{CatalogView, Impairment, WriteStop};

pub(super) fn check(view: &CatalogView) -> Option<Finding> {
    let here = (view.region, &view.region_name[..]);
    let mut unprotected = view
        .tables
        .values()
        .filter_map(|table| Some((&table.name, table.check_protected(here)?.err()?)));
    let (table, cause) = unprotected.next()?;
    let others = match unprotected.count() {
        0 => String::new(),
        others => format!(" and {others} more"),
    };
    let message = format!("table {table}{others} would not fail over automatically: {cause}");
    Some(Finding::new(Kind::LinkUnprotected, "witness", message).action("tidemark dr status"))
}

/// One finding for each table that some node reports.
pub(super) fn check_writes(observed: &Observations) -> Vec<Finding> {
    let pongs = observed.nodes.values().filter_map(|seen| seen.pong.as_ref());
    let stops = pongs.flat_map(|pong| &pong.health.stopped_writes);
    let by_table: BTreeMap<&String, &WriteStop> = stops.map(|stop| (&stop.table, stop)).collect();
    let describe = |stop: &WriteStop| {
        let WriteStop { table, cause, action } = stop;
        let message = format!("writes to table {table} have stopped: {cause}");
        Finding::new(Kind::WritesStopped, format!("table {table}"), message).action(action)
    };
    by_table.into_values().map(describe).collect()
}

/// The replicated tables of which some tablet cannot take writes, or not in time. An election, a move, or a lost or
/// slow minority is no reason, and neither is a lack of observations.
pub fn unwritable_tables(
    view: &CatalogView,
    observed: &Observations,
    observed_ago: Duration,
) -> BTreeMap<TableId, Impairment> {
    let mut tables = view.tables.values().filter(|table| table.owner().is_some()).peekable();
    if tables.peek().is_none() || observed.nodes.is_empty() || observed_ago > OBSERVATIONS_AGE_MAX {
        return BTreeMap::new();
    }
    let groups = Groups::of(view, observed);
    let verdicts = tables.filter_map(|table| Some((table.id, impairment(view, observed, &groups, table.id)?)));
    verdicts.collect()
}

/// The worst state of the table's tablets.
pub(super) fn impairment(
    view: &CatalogView,
    observed: &Observations,
    groups: &Groups,
    table: TableId,
) -> Option<Impairment> {
    let may_write = |node: &NodeId| {
        observed
            .pong(*node)
            .is_some_and(|pong| !pong.disk_low && pong.health.clock_error.is_empty())
    };
    let problem = |group: &GroupHealth| {
        if group.leader.is_none() && !group.has_quorum() {
            Some("has lost the quorum of a tablet")
        } else {
            (!group.voters.iter().any(may_write))
                .then_some("has a tablet whose nodes all have a full disk or a wrong clock")
        }
    };
    let region = &view.region_name;
    let tablets = || {
        view.tablets_of(table)
            .filter_map(|tablet| groups.tablets.get(&tablet.id))
    };
    if let Some(problem) = tablets().find_map(problem) {
        return Some(Impairment::Down(format!("{region} {problem}")));
    }
    let is_slow = tablets().any(|group| group.waits_for_slow_disk(observed));
    is_slow.then(|| {
        Impairment::Slow(format!(
            "{region} has a tablet whose disks are too slow to commit in time"
        ))
    })
}
