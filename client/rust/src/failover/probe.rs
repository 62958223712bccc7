//! The health probers: one background task per region, so that an unresponsive region delays no other. They run only in
//! clients with several regions.
//!
//! A probe asks all nodes of a region concurrently about the tables in use, and ends as soon as the responses show that
//! the region is serving. Probes run twice a second, sooner after a failed or slow request, and four times per
//! `failover_after` while the active region is suspect.

use crate::error::{Delivery, Failure, Result};
use crate::failover::health::{Health, Report, classify, has_majority, newest};
use crate::failover::state::Event;
use crate::rpc::contact::Probed;
use crate::rpc::shared::Shared;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::Reason;
use tidemark_proto::v1;
use tokio::time::Instant;

/// The probe interval while a region is not suspect.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// The probe interval while a region refuses the client. Its servers record every refusal.
const REFUSED_INTERVAL: Duration = Duration::from_secs(3);

/// Waits at startup until the preferred region responds, or the probers have moved the client to another.
pub(crate) async fn wait_for_region(shared: &Shared) -> Result<()> {
    let options = &shared.options;
    let timeout = options.startup_timeout.unwrap_or(options.request_timeout);
    let deadline = Instant::now() + timeout;
    let contact = async {
        let mut last = None;
        loop {
            let failure = match shared.identify(0, deadline).await {
                Ok(()) => return Ok(()),
                Err(failure) if failure.delivery == Delivery::Local => return Err(failure),
                Err(failure) => failure,
            };
            // An attempt that the deadline cut short says less than the one before it.
            let says_less = |last: &Failure| last.is_refusal() || failure.error.reason() == Reason::NoRegion;
            let failure = last.filter(says_less).unwrap_or(failure);
            tokio::time::sleep_until(deadline.min(Instant::now() + suspect_interval(shared))).await;
            if Instant::now() >= deadline {
                return Err(failure);
            }
            last = Some(failure);
        }
    };
    let last = tokio::select! {
        biased;
        outcome = contact => match outcome {
            Ok(()) => return Ok(()),
            // A region that is being rebuilt does not know the token yet. Another one may.
            Err(failure) if failure.error.reason() == Reason::TokenRejected => {
                let is_probed = |at| shared.read_failover(|failover, now| failover.probed_within(at, timeout, now));
                let probed = shared.after_probes(|| (1..shared.regions.len()).all(is_probed));
                let _ = tokio::time::timeout_at(deadline, probed).await;
                failure.error
            }
            Err(failure) if failure.delivery == Delivery::Local => return Err(failure.error),
            Err(failure) => failure.error,
        },
        () = shared.deactivated(0) => return Ok(()),
    };
    // `failover_after` may exceed the startup timeout. No region is in use yet, so any that responds will do.
    shared.update_failover(|failover, now| {
        if failover.active() == 0 {
            failover.fail_over(true, now);
        }
    });
    if shared.active() == 0 { Err(last) } else { Ok(()) }
}

/// Probes one region until the client is dropped.
pub(crate) async fn run(shared: Arc<Shared>, region: usize) {
    // Each region's prober has one reference. Weak ones would not do: one prober's wait keeps the others going.
    while Arc::strong_count(&shared) > shared.regions.len() {
        let started = Instant::now();
        let report = match first_contact(&shared, region, started).await {
            Ok(()) => probe(&shared, region, Instant::now()).await,
            Err(health) => Report::of(health, &shared.tables_in_use()),
        };
        shared.record_probe(region, Event::Probed { started, report });
        let soon = if shared.read_failover(|failover, _| failover.is_refused(region)) {
            started + REFUSED_INTERVAL
        } else {
            started + suspect_interval(&shared)
        };
        let suspect = shared.read_failover(|failover, now| failover.is_suspect(region, now));
        let state = &shared.regions[region];
        let due = async {
            if !suspect {
                let _ = tokio::time::timeout_at(started + IDLE_INTERVAL, state.probe_trigger.notified()).await;
            }
            // Limits the rate during a burst of failures.
            tokio::time::sleep_until(soon).await;
        };
        tokio::select! {
            biased;
            () = state.new_table.notified() => {}
            () = due => {}
        }
    }
}

/// Identifies the region if that is still to do. Returns its health if that fails.
async fn first_contact(shared: &Shared, region: usize, started: Instant) -> std::result::Result<(), Health> {
    if shared.regions[region].connections.expectation.is_settled() {
        return Ok(());
    }
    match shared.identify(region, started + shared.options.probe_timeout).await {
        Ok(()) => Ok(()),
        Err(failure) if failure.delivery == Delivery::Local => {
            warn_refused(shared, region, &failure);
            Err(Health::Refused)
        }
        Err(_) => Err(Health::Lost),
    }
}

/// Warns when a region starts to refuse the client. No request would reveal that of a standby until it is needed.
fn warn_refused(shared: &Shared, region: usize, failure: &Failure) {
    if !shared.read_failover(|failover, _| failover.is_refused(region)) {
        tracing::warn!("the client cannot use one of its regions: {}", failure.error);
    }
}

/// The shortest interval between probes of the same tables.
fn suspect_interval(shared: &Shared) -> Duration {
    (shared.options.failover_after / 4).min(IDLE_INTERVAL / 2)
}

/// Probes all nodes of the region, including those that the responses reveal.
async fn probe(shared: &Shared, region: usize, started: Instant) -> Report {
    let state = &shared.regions[region];
    let tables = shared.tables_in_use();
    let deadline = started + shared.options.probe_timeout;
    let mut asked = state.addresses();
    let mut silent = asked.clone();
    let ask = |address: Arc<str>| shared.probe_node(region, address, &tables);
    let mut probes: FuturesUnordered<_> = asked.iter().cloned().map(ask).collect();
    let mut responses = BTreeMap::new();
    let (mut rejected, mut refusals) = (false, Vec::new());
    while let Ok(Some(Probed { address, outcome, .. })) = tokio::time::timeout_at(deadline, probes.next()).await {
        silent.remove(&address);
        let response = match outcome {
            Ok(response) => response,
            // A node of another cluster counts as absent.
            Err(failure) if failure.is_refusal() && failure.error.reason() != Reason::WrongCluster => {
                refusals.push(failure);
                continue;
            }
            Err(failure) => {
                rejected |= failure.delivery == Delivery::Responded;
                continue;
            }
        };
        for address in addresses(&response).filter(|address| asked.insert(address.clone())) {
            silent.insert(address.clone());
            probes.push(ask(address));
        }
        responses.insert(response.node, response);
        if has_majority(&responses) && classify(&tables, &responses).health == Health::Serving {
            break;
        }
    }
    if let Some(newest) = newest(&responses) {
        *state.nodes.lock() = addresses(newest).collect();
    }
    shared.observe_owners(region, &tables, &responses);
    let mut overloaded = false;
    for (node, _) in silent.iter().filter_map(|address| state.connections.node(address).ok()) {
        if node.responded_since(started) {
            overloaded = true;
        } else {
            // After an early end the node may only be the slowest, but it costs nothing to prefer the others.
            node.record_unreachable();
        }
    }
    let report = classify(&tables, &responses);
    match report.health {
        Health::Serving => report,
        _ if refusals.len() > asked.len() / 2 => {
            warn_refused(shared, region, &refusals[0]);
            Report::of(Health::Refused, &tables)
        }
        _ if overloaded && !report.rolled_back => inconclusive(report),
        // The nodes that refused may be the missing leaders.
        Health::Electing if !refusals.is_empty() => inconclusive(report),
        Health::Lost if rejected => Report::of(Health::Unable, &tables),
        _ => report,
    }
}

fn inconclusive(report: Report) -> Report {
    Report {
        tables: report.tables,
        lineages: report.lineages,
        ..Report::of(Health::Inconclusive, &[])
    }
}

fn addresses(response: &v1::ProbeResponse) -> impl Iterator<Item = Arc<str>> {
    response.nodes.iter().map(|node| node.address.as_str().into())
}
