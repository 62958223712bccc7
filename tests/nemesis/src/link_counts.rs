//! Counts the row mutations that crossed each replication link, from the replicas' durable counters (O13).
//!
//! ```text
//! origin: rows_local ──feed, link──> peer: rows_from[origin]     per tablet, from the most advanced replica
//! ```
//! A node's link metrics are unsuitable because they reset on restart. Mutations of a third region cannot be observed
//! from outside. With two regions such a mutation would be an echo, which makes the counts differ.

use crate::cluster::{Cluster, NodeRef};
use crate::monitor::{Monitor, NodeStatus, ReplicaStatus};
use crate::operator::REPLICATED;
use crate::plan::REGIONS;
use anyhow::Result;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tidemark_checkers::history::{FinalState, LinkCount};

/// Timeout for collecting every server's status. Allows for a machine ten times slower.
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);

/// The incoming links of each region before the load. The copy that starts a link counts as a local row of its target.
pub async fn baseline(cluster: &Cluster, monitor: &Monitor) -> Result<Vec<Vec<LinkCount>>> {
    let statuses = monitor.fresh_statuses(&cluster.all(), STATUS_TIMEOUT).await?;
    Ok((0..REGIONS.len()).map(|region| links(region, &statuses)).collect())
}

/// Adds the counts of each region's incoming links since the `baseline` to its final state.
///
/// Waits up to `limit` for the counts to match: equal digests do not imply that every replica has applied the last
/// entry, and a write that its client abandoned may still arrive.
pub async fn count(
    cluster: &Cluster,
    monitor: &Monitor,
    baseline: &[Vec<LinkCount>],
    finals: &mut [FinalState],
    limit: Duration,
) -> Result<()> {
    let began = Instant::now();
    loop {
        let statuses = monitor.fresh_statuses(&cluster.all(), STATUS_TIMEOUT).await?;
        for (region, state) in finals.iter_mut().enumerate() {
            state.links = links(region, &statuses);
            for (link, before) in state.links.iter_mut().zip(&baseline[region]) {
                link.originated = link.originated.saturating_sub(before.originated);
            }
        }
        let mut all = finals.iter().flat_map(|state| &state.links);
        if all.all(|link| link.applied == link.originated) || began.elapsed() >= limit {
            return Ok(());
        }
    }
}

/// The incoming links of a region.
fn links(region: usize, statuses: &[(NodeRef, NodeStatus)]) -> Vec<LinkCount> {
    let origin = 1 - region;
    let count = |table: &&str| {
        let number = u16::try_from(origin + 1).expect("there are two regions");
        let (at_origin, local) = (replicas(origin, table, statuses), replicas(region, table, statuses));
        let arrived = local.iter().filter_map(|tablet| tablet.rows_from.get(&number));
        LinkCount {
            table: (*table).to_owned(),
            origin: REGIONS[origin].to_owned(),
            peer: REGIONS[region].to_owned(),
            originated: at_origin.iter().map(|tablet| tablet.rows_local).sum(),
            applied: arrived.sum(),
            foreign: 0,
        }
    };
    REPLICATED.iter().map(count).collect()
}

/// For each tablet of a table, the replica with the highest applied index.
fn replicas<'a>(region: usize, table: &str, statuses: &'a [(NodeRef, NodeStatus)]) -> Vec<&'a ReplicaStatus> {
    let mut most: BTreeMap<u64, &ReplicaStatus> = BTreeMap::new();
    let local = statuses.iter().filter(|(at, _)| at.region == region);
    for tablet in local
        .flat_map(|(_, status)| &status.tablets)
        .filter(|t| t.table == table)
    {
        let known = most.entry(tablet.tablet).or_insert(tablet);
        if tablet.applied > known.applied {
            *known = tablet;
        }
    }
    most.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(region: usize, node: u64, tablets: &[(u64, u64, u64, u64)]) -> (NodeRef, NodeStatus) {
        let tablets = tablets
            .iter()
            .map(|(tablet, applied, rows_local, rows_from)| ReplicaStatus {
                tablet: *tablet,
                table: REPLICATED[0].to_owned(),
                applied: Some(*applied),
                rows_local: *rows_local,
                rows_from: BTreeMap::from([(2 - region as u16, *rows_from)]),
                ..ReplicaStatus::default()
            });
        let status = NodeStatus {
            tablets: tablets.collect(),
            ..NodeStatus::default()
        };
        (NodeRef { region, node }, status)
    }

    #[test]
    fn the_replica_that_is_ahead_counts_and_tablets_add_up() {
        let statuses = [
            status(0, 1, &[(7, 90, 50, 8), (8, 10, 5, 1)]),
            status(0, 2, &[(7, 80, 40, 7)]),
            status(1, 1, &[(3, 30, 8, 44)]),
            status(1, 2, &[(3, 31, 9, 55)]),
        ];
        let east = &links(0, &statuses)[0];
        assert_eq!((&*east.origin, east.originated, east.applied), ("west", 9, 9));
        let west = &links(1, &statuses)[0];
        assert_eq!((&*west.origin, west.originated, west.applied), ("east", 55, 55));
    }

    #[test]
    fn what_did_not_cross_shows() {
        let statuses = [status(0, 1, &[(7, 90, 50, 8)]), status(1, 1, &[(3, 30, 8, 49)])];
        let west = &links(1, &statuses)[0];
        assert_eq!((west.originated, west.applied), (50, 49));
    }
}
