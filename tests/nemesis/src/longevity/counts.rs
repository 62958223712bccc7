//! Settles the ledger's windows, and compares each region's aggregates with them.
//!
//! Every pass reads the whole table, so a window is counted in the head, after its seal, and after the next faults.

use super::figures::Figure;
use super::fleet::METRICS;
use super::ledger::Totals;
use super::{Attempts, EAST, Rig, TABLE, WEST};
use crate::load::FAMILY;
use crate::plan::REGIONS;
use anyhow::{Context, Result};
use futures::TryStreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_client::{AggregateRequest, Filter, ScanRequest, StreamState, Timestamp};

const PROPERTY: &str = "exact counts";
const COUNTED: [&str; 2] = ["windows counted in east", "windows counted in west"];
const LAG_INTERVAL: Duration = Duration::from_secs(2);
/// Allows for the rounding of times, and for a logical clock that is a little ahead.
pub(super) const CLOCK_MARGIN: Duration = Duration::from_secs(1);

/// Follows the lag of both links, and settles the windows that it covers.
pub(super) async fn settle(rig: &Rig<'_>) -> Result<()> {
    let mut attempts = Attempts::of("requests for the lag");
    loop {
        tokio::time::sleep(LAG_INTERVAL).await;
        let both = async { tokio::try_join!(replicated_through(rig, EAST), replicated_through(rig, WEST)) };
        if let Some((Some(east), Some(west))) = attempts.make(rig, both).await {
            rig.ledger.lock().mark_settled(east.min(west), Timestamp::now());
        }
    }
}

/// The time through which the peer has the region's writes, unless the link does not vouch for that.
async fn replicated_through(rig: &Rig<'_>, region: usize) -> Result<Option<Timestamp>> {
    let asked_at = Timestamp::now();
    let admin = rig.operator.client(region).admin();
    let links = admin.replication_status(Some(TABLE), false).await?;
    let link = links.first().context("the table has no link")?;
    let lag = Duration::from_millis(link.lag_ms);
    rig.clients.record_lag(link.lag_ms);
    rig.plot(Figure::ReplicationLag, REGIONS[region], lag.as_secs_f64());
    let is_streaming = link.state() == StreamState::Streaming && link.sync.is_none() && !link.incomplete;
    Ok(is_streaming.then(|| asked_at - lag - CLOCK_MARGIN))
}

/// Counts all windows in both regions, once per time block.
pub(super) async fn compare(rig: &Rig<'_>) -> Result<()> {
    tokio::try_join!(compare_in(rig, EAST), compare_in(rig, WEST))?;
    Ok(())
}

async fn compare_in(rig: &Rig<'_>, region: usize) -> Result<()> {
    let name = REGIONS[region];
    let ttl = rig.schedule.ttl();
    let mut attempts = Attempts::of("aggregates");
    let mut counted = BTreeSet::new();
    loop {
        tokio::time::sleep(rig.schedule.block).await;
        let asked_at = Timestamp::now();
        let mut expected = rig.ledger.lock().settled_after(asked_at - ttl);
        let Some(found) = attempts.make(rig, aggregate(rig, region)).await else {
            continue;
        };
        expected.retain(|start, _| *start + ttl > Timestamp::now() + CLOCK_MARGIN);
        for (start, window) in expected {
            let written = window.totals();
            let read = found.get(&start).copied().unwrap_or_default();
            if read != written {
                rig.find(PROPERTY, format!("{name} has {read:?} at {start}, not {written:?}"));
            }
            rig.count("comparisons of a window", 1);
            rig.count(COUNTED[region], u64::from(counted.insert(start)));
        }
        let has_expired = |start: &&Timestamp| **start + rig.schedule.block + ttl + CLOCK_MARGIN < asked_at;
        for start in found.keys().filter(has_expired) {
            rig.find(PROPERTY, format!("{name} returns the expired window at {start}"));
        }
    }
}

async fn aggregate(rig: &Rig<'_>, region: usize) -> Result<BTreeMap<Timestamp, Totals>> {
    let filter = Filter::new().columns(METRICS.map(|metric| (FAMILY, metric)));
    let request = AggregateRequest::of(ScanRequest::all().filter(filter)).every(rig.schedule.block);
    let mut groups = rig.table(region).aggregate(request);
    let mut windows: BTreeMap<Timestamp, Totals> = BTreeMap::new();
    while let Some(group) = groups.try_next().await? {
        let sum = group.stats.sum.map_or(0.0, |sum| sum.value().to_f64());
        windows.entry(group.bucket).or_default().add(group.stats.count, sum);
    }
    Ok(windows)
}

/// The last windows never settle, and on a slow machine a few more expire before the end of a resync.
pub(super) fn require_coverage(rig: &Rig<'_>) {
    let written = rig.ledger.lock().written_windows();
    rig.count("windows written", written);
    rig.require_count(
        "windows written",
        rig.schedule.length.as_secs() / rig.schedule.block.as_secs() * 3 / 4,
    );
    for counter in COUNTED {
        rig.require_count(counter, written * 3 / 4);
    }
}
