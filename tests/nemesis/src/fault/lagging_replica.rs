//! Keeps a node down until the others have purged the log entries that it needs, which forces a snapshot transfer.

use super::{EFFECT_TIMEOUT, FaultContext, Injected};
use crate::load::{FAMILY, RetryMode, connect};
use crate::monitor::NodeStatus;
use crate::plan::Target;
use anyhow::Result;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tidemark_client::Timestamp;

/// Coverage mark of a follower that installed a snapshot.
pub(crate) const SNAPSHOT_INSTALLED: &str = "snapshot installed";
/// These servers keep 16 MiB of flushed log per group, retain 4 MiB more for absent replicas, and flush at 14 MiB.
/// About forty puts of this size therefore cause a purge.
const PUT_BYTES: usize = 1 << 20;
/// Concurrent puts. A single one would mostly wait for the disks.
const PUTS_AT_A_TIME: usize = 4;
/// The pause after those puts. A faster writer would fill a small disk before the nodes have measured it again.
const PUT_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for the purge. Allows for a machine ten times slower.
const PURGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Kills a node, writes large values to a local table until the log is purged past the kill, and restarts the node.
pub(crate) async fn fall_behind(ctx: &FaultContext<'_>, target: Target, table: &str) -> Result<Injected> {
    let at = ctx.resolve(target)?;
    let mut server = ctx.cluster.lock(at).await;
    server.process.kill()?;
    let mut others = ctx.cluster.members(at.region);
    others.retain(|other| *other != at);
    // The other nodes have every committed entry that the killed node had.
    let statuses = ctx.monitor.fresh_statuses(&others, EFFECT_TIMEOUT).await?;
    let had = last(statuses.iter().map(|(_, status)| status));
    let client = connect(at.region, &ctx.cluster.addresses(at.region), RetryMode::Idempotent).await?;
    let table = client.table(table);
    // Random bytes are incompressible.
    let mut ballast = vec![0; PUT_BYTES];
    ChaCha8Rng::seed_from_u64(0).fill_bytes(&mut ballast);
    let began = Instant::now();
    let mut purge = None;
    let mut puts = 0;
    while purge.is_none() && began.elapsed() < PURGE_TIMEOUT {
        // Failed puts are harmless: the loop continues until the log is purged.
        let put = |row| table.put(format!("ballast-{row}"), FAMILY, "b", Timestamp::now(), &ballast);
        futures::future::join_all((0..PUTS_AT_A_TIME).map(put)).await;
        puts += PUTS_AT_A_TIME;
        tokio::time::sleep(PUT_INTERVAL).await;
        let now: Option<Vec<NodeStatus>> = others
            .iter()
            .map(|at| ctx.monitor.status(*at, EFFECT_TIMEOUT))
            .collect();
        purge = now.and_then(|now| purged_past(&had, &now));
    }
    let (lasted, started) = (began.elapsed(), Instant::now());
    server.process.start()?;
    let ready = ctx.cluster.wait_ready(at, &mut server).await?;
    let installed = super::poll_until(EFFECT_TIMEOUT, || {
        let status = ctx.monitor.status_since(at, started)?;
        status.marks.get(SNAPSHOT_INSTALLED).copied().filter(|count| *count > 0)
    })
    .await;
    let effect = purge.zip(installed).map(|((tablet, from, had), snapshots)| {
        format!(
            "after {puts} MiB in {} ms the log of tablet {tablet} was purged up to {from}, past the node's last entry \
             {had}; it installed {snapshots} snapshot(s); ready after {} ms",
            lasted.as_millis(),
            ready.as_millis()
        )
    });
    Ok(Injected::to(at, effect))
}

/// The highest log index of each tablet on any of the nodes.
fn last<'a>(statuses: impl Iterator<Item = &'a NodeStatus>) -> BTreeMap<u64, u64> {
    let mut last: BTreeMap<u64, u64> = BTreeMap::new();
    for tablet in statuses.flat_map(|status| &status.tablets) {
        let known = last.entry(tablet.tablet).or_default();
        *known = (*known).max(tablet.last.unwrap_or(0));
    }
    last
}

/// Finds a tablet that every node has purged past its index in `then`. Returns the tablet, the lowest purged index, and
/// the index from `then`.
fn purged_past(then: &BTreeMap<u64, u64>, now: &[NodeStatus]) -> Option<(u64, u64, u64)> {
    then.iter().find_map(|(tablet, had)| {
        let of = |status: &NodeStatus| status.tablets.iter().find(|t| t.tablet == *tablet)?.purged;
        let purged: Option<Vec<u64>> = now.iter().map(of).collect();
        let least = purged?.into_iter().min()?;
        (least > *had).then_some((*tablet, least, *had))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::ReplicaStatus;

    #[test]
    fn every_node_must_have_purged() {
        let status = |last, purged| NodeStatus {
            tablets: vec![ReplicaStatus {
                tablet: 7,
                last: Some(last),
                purged: Some(purged),
                ..ReplicaStatus::default()
            }],
            ..NodeStatus::default()
        };
        let then = last([status(90, 0), status(100, 0)].iter());
        assert_eq!(purged_past(&then, &[status(200, 101), status(200, 100)]), None);
        assert_eq!(
            purged_past(&then, &[status(200, 101), status(200, 150)]),
            Some((7, 101, 100))
        );
        assert_eq!(purged_past(&then, &[NodeStatus::default(), status(200, 150)]), None);
    }
}
