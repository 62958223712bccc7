//! The failback task: returns to a preferred region once replication to it has caught up. It runs only in clients with
//! several regions.
//!
//! A recovered region is healthy within seconds, but may be missing hours of writes. Reads there would be stale. An
//! increment of a stale value would get a newer commit timestamp, and overwrite the missing increments in both regions.
//! So this task polls the active region for the replication lag, which is never underestimated.
//!
//! Once the lag is small, it pauses this client's writes until the last of them has been replicated, so that the client
//! reads its own writes after the switch (INV-50).
//!
//! It is separate from the prober because a status request takes as long as the region's slowest node, and must not
//! delay failure detection.

use crate::error::Failure;
use crate::failover::state::Event;
use crate::rpc::retry::jitter;
use crate::rpc::shared::Shared;
use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;
use tidemark_base::backoff::with_jitter;
use tidemark_proto::v1::{self, LinkStatus};
use tokio::time::Instant;

/// The initial polling interval. It doubles while failback is blocked, because each status request fans out to all
/// nodes of a region that is busy shipping its backlog, and many clients poll it.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The longest interval while a region has nearly caught up. Its lag varies, and rare polls would miss the low points.
const NEAR_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a status request. The region itself waits two seconds for a node, and up to eight if it is slow.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// A lag that has stayed small for this long is the link's own, and no backlog.
const OVERDUE_AFTER: Duration = Duration::from_secs(20);
/// How long writes may be paused on a fast link; see [`pause_max`].
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The polling interval while writes are paused.
const PAUSED_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The minimum interval between warnings about what blocks failback.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Since when the lag towards each region has been within `overdue_failback_lag`.
#[derive(Default)]
struct SmallLags(BTreeMap<usize, Instant>);

impl SmallLags {
    /// Records the links' status, and returns the lag at which the region counts as caught up.
    fn lag_max(&mut self, shared: &Shared, links: &[LinkStatus], region: usize) -> Duration {
        let is_small = lag(shared, links, region, shared.options.overdue_failback_lag).is_ok();
        if self.is_overdue(region, is_small, Instant::now()) {
            shared.options.overdue_failback_lag
        } else {
            shared.options.failback_lag
        }
    }

    fn is_overdue(&mut self, region: usize, is_small: bool, now: Instant) -> bool {
        if !is_small {
            self.0.remove(&region);
            return false;
        }
        now >= *self.0.entry(region).or_insert(now) + OVERDUE_AFTER
    }
}

/// Polls until the client is dropped.
pub(crate) async fn run(client: Weak<Shared>) {
    let mut interval = POLL_INTERVAL;
    let mut warned_at: Option<Instant> = None;
    let mut small_lags = SmallLags::default();
    while let Some(shared) = client.upgrade() {
        let blocker = try_failback(&shared, &mut small_lags).await;
        let blocker = blocker.or(try_readmit(&shared, &mut small_lags).await);
        shared.read_failover(|failover, now| {
            small_lags
                .0
                .retain(|region, _| *region != failover.active() && !failover.is_down(*region, now));
        });
        drop(shared);
        let next = match &blocker {
            None => POLL_INTERVAL,
            Some(_) => (interval * 2).min(POLL_INTERVAL_MAX),
        };
        if let Some(blocker) = blocker.filter(|_| warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL)) {
            warned_at = Some(Instant::now());
            tracing::warn!("a preferred region is healthy again, but failback is delayed: {blocker}");
        }
        let pause = if small_lags.0.is_empty() {
            interval
        } else {
            interval.min(NEAR_POLL_INTERVAL)
        };
        tokio::time::sleep(with_jitter(pause, jitter())).await;
        interval = next;
    }
}

/// Fails back if a preferred region is healthy and has caught up. Returns the reason if healthy candidates exist but
/// none has caught up.
async fn try_failback(shared: &Shared, small_lags: &mut SmallLags) -> Option<String> {
    let (active, candidates) = shared.read_failover(|failover, now| (failover.active(), failover.healthy_again(now)));
    if candidates.is_empty() {
        return None;
    }
    let requested_at = Instant::now();
    let links = match links(shared, active).await {
        Ok(links) => links,
        Err(blocker) => return Some(blocker),
    };
    let mut blocker = None;
    for region in candidates {
        let lag_max = small_lags.lag_max(shared, &links, region);
        match lag(shared, &links, region, lag_max) {
            Ok(lag) => {
                // If the switch fails, the polls back off, because each attempt pauses the writes.
                small_lags.0.remove(&region);
                let until = Instant::now() + pause_max(lag, requested_at.elapsed());
                shared.update_failover(|failover, _| failover.pause_writes(Some(until)));
                let switched = tokio::time::timeout_at(until, switch(shared, active, region, lag, lag_max)).await;
                shared.update_failover(|failover, _| failover.pause_writes(None));
                let too_slow = "this client's last writes were not replicated while it paused writing";
                return switched.unwrap_or_else(|_| Err(too_slow.to_owned())).err();
            }
            Err(behind) => blocker = Some(behind),
        }
    }
    blocker
}

/// How long writes may be paused. The writes in flight must end and be replicated, and a status request or two must
/// show that. On a slow link, each of these takes about as long as the lag or the last status request.
fn pause_max(lag: Duration, status_time: Duration) -> Duration {
    PAUSE_MAX + 2 * (lag.saturating_sub(PAUSE_MAX / 2) + status_time)
}

/// Returns their weighted share of rows to the regions that are healthy and have caught up. Returns the reason if a
/// healthy one has not.
async fn try_readmit(shared: &Shared, small_lags: &mut SmallLags) -> Option<String> {
    let (active, recovered) = shared.read_failover(|failover, now| (failover.active(), failover.recovered(now)));
    if recovered.is_empty() || !shared.has_weights() {
        return None;
    }
    let links = match links(shared, active).await {
        Ok(links) => links,
        Err(blocker) => return Some(blocker),
    };
    let mut blocker = None;
    for region in recovered {
        let lag_max = small_lags.lag_max(shared, &links, region);
        match lag(shared, &links, region, lag_max) {
            Ok(_) => shared.update_failover(|failover, _| failover.readmit(region)),
            Err(behind) => blocker = Some(behind),
        }
    }
    blocker
}

/// With writes paused, waits until `region` has those that were sent to `active`, and fails back to it. The caller
/// applies the timeout.
async fn switch(
    shared: &Shared,
    active: usize,
    region: usize,
    mut last_lag: Duration,
    lag_max: Duration,
) -> Result<(), String> {
    let through = loop {
        match shared.read_failover(|failover, _| failover.last_write(active)) {
            Some(through) => break through,
            None => tokio::time::sleep(PAUSED_POLL_INTERVAL).await,
        }
    };
    if let Some(written_at) = through {
        loop {
            // A status request is expensive, so wait until it is likely to succeed.
            let likely = written_at + last_lag.min(PAUSE_MAX / 2);
            tokio::time::sleep_until(likely.max(Instant::now()) + PAUSED_POLL_INTERVAL).await;
            let age = written_at.elapsed();
            last_lag = lag(shared, &links(shared, active).await?, region, lag_max)?;
            // The lag is the age of the oldest write that has not been replicated, in whole milliseconds.
            if last_lag.as_millis() < age.as_millis() {
                break;
            }
        }
    }
    shared.record_event(region, Event::CaughtUp { with: active, through });
    Ok(())
}

/// The highest lag of the tables in use towards `region`, or a description of a link that has not caught up.
fn lag(shared: &Shared, links: &[LinkStatus], region: usize, lag_max: Duration) -> Result<Duration, String> {
    let name = shared.regions[region].name();
    let tables = shared.tables_in_use();
    let mut highest_ms = 0;
    for link in links
        .iter()
        .filter(|link| *link.peer == *name && tables.contains(&link.table))
    {
        let (table, state, lag_ms, cause) = (&link.table, link.state(), link.lag_ms, &link.cause);
        if !link.has_caught_up(lag_max) {
            return Err(format!(
                "replication of table {table} to {name} is {state} with a lag of {lag_ms} ms; {cause}"
            ));
        }
        highest_ms = highest_ms.max(lag_ms);
    }
    Ok(Duration::from_millis(highest_ms))
}

/// Fetches a region's replication status. The result is no health signal: a region without a quorum responds too.
async fn links(shared: &Shared, region: usize) -> Result<Vec<LinkStatus>, String> {
    let unknown = |failure: Failure| format!("its replication lag is unknown: {}", failure.error);
    let target = shared.target(region, None, None, STATUS_TIMEOUT).map_err(unknown)?;
    let request = target.request(v1::ReplicationStatusRequest::default());
    let mut replication = target.replication();
    let rpc = async { Ok(replication.replication_status(request).await?.into_inner()) };
    let response = target.with_timeout(rpc).await.map_err(unknown)?;
    Ok(response.links)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lag_that_has_stayed_small_is_accepted() {
        let start = Instant::now();
        let mut lags = SmallLags::default();
        assert!(!lags.is_overdue(0, false, start));
        assert!(!lags.is_overdue(0, true, start + OVERDUE_AFTER), "the end of a backlog");
        assert!(lags.is_overdue(0, true, start + 2 * OVERDUE_AFTER));
        assert!(!lags.is_overdue(1, true, start + 2 * OVERDUE_AFTER), "another region");
        assert!(!lags.is_overdue(0, false, start + 3 * OVERDUE_AFTER));
        assert!(!lags.is_overdue(0, true, start + 4 * OVERDUE_AFTER), "a new backlog");
    }
}
