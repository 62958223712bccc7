//! The health prober: a background task that feeds the failover state machine. It runs only in clients with several
//! regions.
//!
//! A probe requests the cluster status from all known nodes of a region concurrently. One response proves that the
//! region is reachable. A standby region is healthy if its catalog has a leader, it has the tables that the client uses
//! in the active region, and all their tablets have leaders. Probes run every second, or five times per
//! `failover_after` while the active region is suspect.

use crate::error::{ClientError, Delivery, Failure, Result};
use crate::failover::state::Event;
use crate::rpc::routing::RoutingView;
use crate::rpc::shared::Shared;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1;
use tokio::time::Instant;

/// The probe interval while the active region is not suspect.
const NORMAL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for a routing lookup, long enough to skip an unresponsive node. With the caller's deadline, which may be
/// short, one such node could make its region look unhealthy forever.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum time allowed for a routing lookup in the active region, which may be far away.
const ACTIVE_LOOKUP_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// How many tables a health check examines.
const TABLES_MAX: usize = 8;
/// How many nodes are probed concurrently.
const NODES_MAX: usize = 16;

/// Waits at startup until the preferred region responds, or fails over to another that does.
pub(crate) async fn wait_for_region(shared: &Arc<Shared>) -> Result<()> {
    let options = &shared.options;
    let timeout = options.startup_timeout.unwrap_or(options.request_timeout);
    let deadline = Instant::now() + timeout;
    loop {
        let probes = (0..shared.regions.len()).map(|region| probe(shared, region, timeout));
        let outcomes = futures::future::join_all(probes).await;
        // Record the other regions first, so that a failover target is known if the preferred region is lost.
        let mut last = None;
        for (region, outcome) in outcomes.into_iter().enumerate().rev() {
            match outcome {
                Ok(healthy) => shared.record_event(region, Event::Probed { healthy }),
                Err(failure) => {
                    shared.record_event(region, Event::ProbeLost);
                    last = Some(failure.error);
                }
            }
        }
        if !shared.is_suspect(shared.active()) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            // `failover_after` may exceed the startup timeout. No region is in use yet, so any reachable one will do.
            if shared.switch_to_reachable() {
                return Ok(());
            }
            let error = last
                .unwrap_or_else(|| ClientError::new(ErrorKind::Unavailable, Reason::NoRegion, "no region responded"));
            return Err(error);
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        tokio::time::sleep(suspect_interval(shared).min(remaining)).await;
    }
}

/// Probes until the client is dropped.
pub(crate) async fn run(client: Weak<Shared>) {
    loop {
        let Some(shared) = client.upgrade() else { return };
        let started = Instant::now();
        round(&shared).await;
        let fast = suspect_interval(&shared);
        let pause = if shared.is_suspect(shared.active()) {
            fast
        } else {
            NORMAL_INTERVAL
        };
        // Holding `shared` across this wait keeps a dropped client alive, but only briefly.
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            // Probe immediately after a first failure, and at most once per interval during a burst.
            () = shared.probe_trigger.notified() => tokio::time::sleep_until(started + fast).await,
        }
    }
}

/// The probe interval while the active region is suspect: five probes per `failover_after`.
fn suspect_interval(shared: &Shared) -> Duration {
    (shared.options.failover_after / 5).max(Duration::from_millis(10))
}

/// The timeout of one probe.
fn probe_timeout(shared: &Shared) -> Duration {
    shared.options.failover_after.max(Duration::from_millis(250))
}

async fn round(shared: &Arc<Shared>) {
    let timeout = probe_timeout(shared);
    // Record each result as it arrives, so that an unresponsive region does not delay the others. Ties go to the less
    // preferred regions, so that a failover target is known if the active region is lost.
    let mut probes: FuturesUnordered<_> = (0..shared.regions.len())
        .rev()
        .map(|region| async move { (region, probe(shared, region, timeout).await) })
        .collect();
    while let Some((region, outcome)) = probes.next().await {
        match outcome {
            Ok(healthy) => shared.record_event(region, Event::Probed { healthy }),
            Err(_) => shared.record_event(region, Event::ProbeLost),
        }
    }
}

/// Returns whether the region is healthy, or an error if no node responds.
async fn probe(shared: &Arc<Shared>, region: usize, timeout: Duration) -> std::result::Result<bool, Failure> {
    let mut probes: FuturesUnordered<_> = shared
        .addresses(region)
        .into_iter()
        .take(NODES_MAX)
        .map(|address| probe_node(shared, region, address, timeout))
        .collect();
    let mut last = Failure::local(ClientError::new(
        ErrorKind::Unavailable,
        Reason::NoAddress,
        "the region has no known address",
    ));
    let mut status = None;
    while let Some(outcome) = probes.next().await {
        match outcome {
            Ok(healthy) => {
                status = Some(healthy);
                break;
            }
            // An error response still proves that the region is reachable.
            Err(failure) if failure.delivery == Delivery::Responded => status = Some(false),
            Err(failure) => last = failure,
        }
    }
    match status {
        Some(true) if region != shared.active() => Ok(all_tablets_have_leaders(shared, region).await),
        Some(healthy) => Ok(healthy),
        None => Err(last),
    }
}

async fn probe_node(
    shared: &Arc<Shared>,
    region: usize,
    address: Arc<str>,
    timeout: Duration,
) -> std::result::Result<bool, Failure> {
    let node = shared.connections.node(&address)?;
    let mut cluster = v1::cluster_client::ClusterClient::new(node.channel());
    let mut request = tonic::Request::new(v1::ClusterStatusRequest { tablets: false });
    request.set_timeout(timeout);
    let outcome = match tokio::time::timeout(timeout, cluster.cluster_status(request)).await {
        Ok(Ok(status)) => {
            let status = status.into_inner();
            *shared.regions[region].reported_name.lock() = status.region;
            Ok(status.catalog_leader != 0)
        }
        Ok(Err(status)) => Err(Failure::from(status)),
        Err(_) => Err(Failure::timed_out(timeout)),
    };
    outcome.map_err(|mut failure| {
        failure.error = failure.error.at(&shared.regions[region].name, &address);
        if failure.delivery == Delivery::Responded {
            node.record_response();
        } else {
            node.record_unreachable();
        }
        failure
    })
}

/// Whether every tablet of the tables in use has a leader in the region. A missing table counts as unhealthy unless the
/// active region lacks it too: a partly recovered region may not know its own tables yet.
async fn all_tablets_have_leaders(shared: &Arc<Shared>, region: usize) -> bool {
    for table in shared.tables_in_use(TABLES_MAX) {
        match fresh_routing(shared, region, &table).await {
            Ok(view) if view.all_tablets_have_leaders() => {}
            Err(failure) if is_missing(&failure) => {
                // The active region may be unresponsive, and its next probe waits for this round to end.
                let lookup = fresh_routing(shared, shared.active(), &table);
                let active = tokio::time::timeout(probe_timeout(shared).max(ACTIVE_LOOKUP_TIMEOUT_MIN), lookup).await;
                if !active.is_ok_and(|view| view.is_err_and(|failure| is_missing(&failure))) {
                    return false;
                }
            }
            _ => return false,
        }
    }
    true
}

/// Fetches the table's current routing, bypassing the cache by marking the cached generation as stale.
async fn fresh_routing(
    shared: &Arc<Shared>,
    region: usize,
    table: &str,
) -> std::result::Result<Arc<RoutingView>, Failure> {
    let deadline = Instant::now() + ROUTING_TIMEOUT;
    let newest = shared.routing(region, table, None, deadline).await;
    let stale = newest.ok().map(|view| view.generation);
    shared.routing(region, table, stale, deadline).await
}

fn is_missing(failure: &Failure) -> bool {
    failure.error.kind() == ErrorKind::NotFound
}
