//! The health probers: one background task per region, so that an unresponsive region delays no other. They run only in
//! clients with several regions.
//!
//! A probe asks all nodes of a region concurrently about the tables in use, and ends as soon as the responses show that
//! the region is serving. Probes run twice a second, sooner after a failed or slow request, and four times per
//! `failover_after` while the active region is suspect.

use crate::error::{ClientError, Delivery, Failure, Result};
use crate::failover::health::{Health, Report, classify, has_majority, newest};
use crate::failover::state::Event;
use crate::rpc::connections::MESSAGE_BYTES_MAX;
use crate::rpc::shared::Shared;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1;
use tokio::time::Instant;

/// The probe interval while a region is not suspect.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// Waits at startup until the preferred region responds, or the probers have moved the client to another.
pub(crate) async fn wait_for_region(shared: &Shared) -> Result<()> {
    let options = &shared.options;
    let timeout = options.startup_timeout.unwrap_or(options.request_timeout);
    let preferred = &shared.regions[0];
    let message = format!("no node responded within {} ms", timeout.as_millis());
    let mut last = ClientError::new(ErrorKind::Unavailable, Reason::NoRegion, message)
        .with_action("check that the region's servers are running and that the address is correct")
        .at(&preferred.name, &preferred.seeds.join(","));
    let responded = async {
        loop {
            let seeds = preferred.seeds.iter();
            let mut probes: FuturesUnordered<_> = seeds.map(|seed| probe_node(shared, 0, seed.clone(), &[])).collect();
            while let Some((_, outcome)) = probes.next().await {
                match outcome {
                    Err(failure) if failure.delivery != Delivery::Responded => last = failure.error,
                    _ => return,
                }
            }
            tokio::time::sleep(suspect_interval(shared)).await;
        }
    };
    tokio::select! {
        biased;
        () = responded => return Ok(()),
        () = shared.deactivated(0) => return Ok(()),
        () = tokio::time::sleep(timeout) => {}
    }
    // `failover_after` may exceed the startup timeout. No region is in use yet, so any that responds will do.
    shared.update_failover(|failover, now| {
        if failover.active() == 0 {
            failover.fail_over(true, now);
        }
    });
    if shared.active() == 0 { Err(last) } else { Ok(()) }
}

/// Probes one region until the client is dropped.
pub(crate) async fn run(client: Weak<Shared>, region: usize) {
    // Holding `shared` across the waits keeps a dropped client alive, but only briefly.
    while let Some(shared) = client.upgrade() {
        let started = Instant::now();
        let report = probe(&shared, region, started).await;
        shared.record_probe(region, Event::Probed { started, report });
        let soon = started + suspect_interval(&shared);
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

/// The shortest interval between probes of the same tables.
fn suspect_interval(shared: &Shared) -> Duration {
    (shared.options.failover_after / 4).min(IDLE_INTERVAL / 2)
}

/// Probes all nodes of the region, including those that the responses reveal.
async fn probe(shared: &Shared, region: usize, started: Instant) -> Report {
    let state = &shared.regions[region];
    let tables = shared.tables_in_use();
    let deadline = started + shared.options.probe_timeout;
    let mut asked: BTreeSet<Arc<str>> = state.seeds.iter().chain(&*state.nodes.lock()).cloned().collect();
    let mut silent = asked.clone();
    let ask = |address: Arc<str>| probe_node(shared, region, address, &tables);
    let mut probes: FuturesUnordered<_> = asked.iter().cloned().map(ask).collect();
    let mut responses = BTreeMap::new();
    let mut rejected = false;
    while let Ok(Some((address, outcome))) = tokio::time::timeout_at(deadline, probes.next()).await {
        silent.remove(&address);
        let response = match outcome {
            Ok(response) => response,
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
        state.reported_name.lock().clone_from(&newest.region);
        *state.nodes.lock() = addresses(newest).collect();
    }
    let mut overloaded = false;
    for node in silent
        .iter()
        .filter_map(|address| shared.connections.node(address).ok())
    {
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
        _ if overloaded && !report.rolled_back => Report {
            tables: report.tables,
            ..Report::of(Health::Inconclusive, &[])
        },
        Health::Lost if rejected => Report::of(Health::Unable, &tables),
        _ => report,
    }
}

fn addresses(response: &v1::ProbeResponse) -> impl Iterator<Item = Arc<str>> {
    response.nodes.iter().map(|node| node.address.as_str().into())
}

/// Probes one node. The caller applies the timeout.
async fn probe_node(
    shared: &Shared,
    region: usize,
    address: Arc<str>,
    tables: &[String],
) -> (Arc<str>, std::result::Result<v1::ProbeResponse, Failure>) {
    let node = match shared.connections.node(&address) {
        Ok(node) => node,
        Err(failure) => return (address, Err(failure)),
    };
    let mut cluster =
        v1::cluster_client::ClusterClient::new(node.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let request = v1::ProbeRequest {
        tables: tables.to_vec(),
    };
    let outcome = cluster.probe(request).await.map_err(|status| {
        let mut failure = Failure::from(status);
        failure.error = failure.error.at(&shared.regions[region].name, &address);
        failure
    });
    match &outcome {
        Err(failure) if failure.delivery != Delivery::Responded => node.record_unreachable(),
        _ => node.record_response(),
    }
    (address, outcome.map(tonic::Response::into_inner))
}
