//! The failback task: returns to a preferred region once replication to it has caught up. It runs only in clients with
//! several regions.
//!
//! A recovered region is healthy within seconds, but may be missing hours of writes. Reads there would be stale. An
//! increment of a stale value would get a newer commit timestamp, and overwrite the missing increments in both regions.
//! So this task polls the active region for the replication lag, which is never underestimated.
//!
//! It is separate from the prober because a status request takes as long as the region's slowest node, and must not
//! delay failure detection.

use crate::admin::LinkStatus;
use crate::error::Failure;
use crate::failover::state::Event;
use crate::rpc::retry::jitter;
use crate::rpc::shared::Shared;
use std::sync::Weak;
use std::time::Duration;
use tidemark_proto::v1;
use tokio::time::Instant;

/// The initial polling interval. It doubles while failback is blocked, because each status request fans out to all
/// nodes of a region that is busy shipping its backlog, and many clients poll it.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The timeout of a status request. The region itself waits two seconds for an unresponsive node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum interval between warnings about what blocks failback.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Polls until the client is dropped.
pub(crate) async fn run(client: Weak<Shared>) {
    let mut interval = POLL_INTERVAL;
    let mut warned_at: Option<Instant> = None;
    while let Some(shared) = client.upgrade() {
        let blocker = try_failback(&shared).await;
        drop(shared);
        let next = match &blocker {
            None => POLL_INTERVAL,
            Some(_) => (interval * 2).min(POLL_INTERVAL_MAX),
        };
        if let Some(blocker) = blocker.filter(|_| warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL)) {
            warned_at = Some(Instant::now());
            tracing::warn!("a preferred region is healthy again, but failback is delayed: {blocker}");
        }
        tokio::time::sleep(interval.mul_f64(1.0 - jitter() / 2.0)).await;
        interval = next;
    }
}

/// Fails back if a preferred region is healthy and has caught up. Returns the reason if healthy candidates exist but
/// none has caught up.
async fn try_failback(shared: &Shared) -> Option<String> {
    let (active, candidates) = shared.failback_candidates();
    if candidates.is_empty() {
        return None;
    }
    let links = match links(shared, active).await {
        Ok(links) => links,
        Err(failure) => return Some(format!("its replication lag is unknown: {}", failure.error)),
    };
    let mut blocker = None;
    for region in candidates {
        let name = shared.regions[region].reported_name.lock().clone();
        let behind = |link: &&LinkStatus| {
            link.peer == name && shared.uses(&link.table) && !link.has_caught_up(shared.options.failback_lag)
        };
        let Some(link) = links.iter().find(behind) else {
            shared.record_event(region, Event::CaughtUp { with: active });
            return None;
        };
        let (table, state, lag_ms, cause) = (&link.table, &link.state, link.lag_ms, &link.cause);
        blocker = Some(format!(
            "replication of table {table} to {name} is {state} with a lag of {lag_ms} ms; {cause}"
        ));
    }
    blocker
}

/// Fetches a region's replication status. The result is no health signal: a region without a quorum responds too.
async fn links(shared: &Shared, region: usize) -> Result<Vec<LinkStatus>, Failure> {
    let target = shared.target(region, None, None, STATUS_TIMEOUT)?;
    let request = target.request(v1::ReplicationStatusRequest::default());
    let mut replication = target.replication();
    let rpc = async { Ok(replication.replication_status(request).await?.into_inner()) };
    let response = target.with_timeout(rpc).await?;
    Ok(response.links.into_iter().map(LinkStatus::from).collect())
}
