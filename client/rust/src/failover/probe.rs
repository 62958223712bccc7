//! The health probers: one background task per region, so that an unresponsive region delays no other. They run only in
//! clients with several regions.
//!
//! A probe asks the nodes of a region concurrently about the tables in use, and ends as soon as their reports show that
//! the region is serving. The reports of nodes that the client cannot reach come through one that it can. Probes run
//! twice a second, sooner after a failed or slow request, and four times per `failover_after` while the active region
//! is suspect.

use crate::error::{Delivery, Failure, Result};
use crate::failover::health::{Health, Report, classify, has_majority, newest};
use crate::failover::state::Event;
use crate::rpc::contact::{Probed, Question};
use crate::rpc::shared::Shared;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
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
    let started = Instant::now();
    let deadline = started + timeout;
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
            if Instant::now() >= deadline || is_not_running(shared, started) {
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

/// Whether the closed-port timeout has passed, and nothing listens at any seed.
fn is_not_running(shared: &Shared, started: Instant) -> bool {
    let timeout = shared.options.closed_port_timeout;
    let mut regions = shared.regions.iter();
    timeout.is_some_and(|timeout| started.elapsed() >= timeout)
        && regions.all(|region| region.seeds.iter().all(|seed| region.connections.is_port_closed(seed)))
}

/// Probes one region until the client is dropped.
pub(crate) async fn run(shared: Arc<Shared>, region: usize) {
    // Each region's prober has one reference. Weak ones would not do: one prober's wait keeps the others going.
    while Arc::strong_count(&shared) > shared.regions.len() {
        let started = Instant::now();
        let report = timed_probe(&shared, region, started).await;
        if matches!(report.health, Health::Electing | Health::Unable | Health::Lost) {
            reconnect_balancers(&shared, region);
        }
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

/// Probes the region, and keeps its latency up to date.
async fn timed_probe(shared: &Shared, region: usize, started: Instant) -> Report {
    let state = &shared.regions[region];
    let timeout = shared.probe_timeout(region);
    let mut probing = std::pin::pin!(async {
        match first_contact(shared, region, started).await {
            Ok(()) => probe(shared, region, Instant::now()).await,
            Err(health) => Report::of(health, &shared.tables_in_use()),
        }
    });
    if let Ok(report) = tokio::time::timeout(timeout / 2, &mut probing).await {
        state.probe_latency.record(started.elapsed());
        return report;
    }
    let mut nodes = Vec::new();
    for address in state.addresses() {
        nodes.extend(state.connections.node(&address).ok());
    }
    state.probe_latency.clone().measure(nodes);
    let report = probing.await;
    // The measurement has shown that the timeout was too short.
    if report.health == Health::Lost && shared.probe_timeout(region) > timeout {
        return inconclusive(report);
    }
    report
}

/// Makes the next probe reach the region through other nodes, whose view may be better.
fn reconnect_balancers(shared: &Shared, region: usize) {
    let state = &shared.regions[region];
    let balancers = state.seeds.iter().filter(|seed| state.may_be_balancer(seed));
    for (node, _) in balancers.filter_map(|seed| state.connections.node(seed).ok()) {
        node.retire();
    }
}

/// Identifies the region if that is still to do. Returns its health if that fails.
async fn first_contact(shared: &Shared, region: usize, started: Instant) -> std::result::Result<(), Health> {
    if shared.regions[region].connections.expectation.is_settled() {
        return Ok(());
    }
    match shared.identify(region, started + shared.probe_timeout(region)).await {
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

/// The answers to one probe of a region.
#[derive(Default)]
struct Answers {
    /// The addresses that were asked.
    asked: BTreeSet<Arc<str>>,
    /// The addresses that were asked and have not answered.
    silent: BTreeSet<Arc<str>>,
    /// The responses, keyed by node ID. They include the responses that another node has collected.
    responses: BTreeMap<u64, v1::ProbeResponse>,
    refusals: Vec<Failure>,
    /// A node responded with another error.
    rejected: bool,
    /// A node is up, but was too busy for the probe.
    overloaded: bool,
}

impl Answers {
    fn add(&mut self, Probed { address, outcome, .. }: Probed) {
        self.silent.remove(&address);
        match outcome {
            Ok(response) => self.add_response(response),
            // A node of another cluster counts as absent.
            Err(failure) if failure.is_refusal() && failure.error.reason() != Reason::WrongCluster => {
                self.refusals.push(failure);
            }
            Err(failure) => self.rejected |= failure.delivery == Delivery::Responded,
        }
    }

    fn add_response(&mut self, mut response: v1::ProbeResponse) {
        // The client's own contact with a node is more recent than a ping.
        let is_slow = |node: &v1::Node| response.slow.contains(&node.id) && !self.asked.contains(node.address.as_str());
        let has_slow_node = response.nodes.iter().any(is_slow);
        self.overloaded |= has_slow_node;
        for mut other in std::mem::take(&mut response.others) {
            // Only the node that was asked knows the client's grants.
            let denied = response.tables.iter().filter(|table| table.replica_sets.is_empty());
            other.tables.extend(denied.cloned());
            self.responses.insert(other.node, other);
        }
        self.responses.insert(response.node, response);
    }
}

/// Probes all nodes of the region, directly or through another.
async fn probe(shared: &Shared, region: usize, started: Instant) -> Report {
    let state = &shared.regions[region];
    let tables = shared.tables_in_use();
    let (relays, asked) = (state.relays(), state.addresses());
    let mut probes = FuturesUnordered::new();
    for address in &asked {
        let question = Question {
            tables: &tables,
            is_relayed: relays.contains(address),
            deadline: started + shared.probe_timeout(region),
        };
        probes.push(shared.probe_address(region, address.clone(), question));
    }
    let mut answers = Answers {
        silent: asked.clone(),
        asked,
        ..Answers::default()
    };
    while let Some(probed) = probes.next().await {
        let Some(probed) = probed else { continue };
        answers.add(probed);
        if has_majority(&answers.responses) && classify(&tables, &answers.responses).health == Health::Serving {
            break;
        }
    }
    if let Some(newest) = newest(&answers.responses) {
        state.learn_nodes(newest.nodes.iter().map(|node| node.address.as_str()));
    }
    shared.observe_owners(region, &tables, &answers.responses);
    let report = classify(&tables, &answers.responses);
    let mut overloaded = answers.overloaded;
    let silent = answers.silent.iter();
    for (node, _) in silent.filter_map(|address| state.connections.node(address).ok()) {
        if node.responded_since(started) {
            overloaded = true;
        } else if report.health == Health::Serving {
            // After an early end the node may only be the slowest, but it costs nothing to prefer the others.
            node.record_unreachable();
        } else {
            // The next probe asks another node about it.
            node.record_silence();
        }
    }
    match report.health {
        Health::Serving => report,
        _ if answers.refusals.len() > answers.asked.len() / 2 => {
            warn_refused(shared, region, &answers.refusals[0]);
            Report::of(Health::Refused, &tables)
        }
        _ if overloaded && !report.rolled_back => inconclusive(report),
        // The nodes that refused may be the missing leaders.
        Health::Electing if !answers.refusals.is_empty() => inconclusive(report),
        Health::Lost if answers.rejected => Report::of(Health::Unable, &tables),
        _ => report,
    }
}

fn inconclusive(report: Report) -> Report {
    Report {
        tables: report.tables,
        lineages: report.lineages,
        freshness: report.freshness,
        ..Report::of(Health::Inconclusive, &[])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::health::Presence;

    /// The report of node 1 of three. It has not heard from node 3 in time.
    fn relayed() -> v1::ProbeResponse {
        let node = |id: u64| v1::Node {
            id,
            address: format!("pod-{id}:1"),
            zone: String::new(),
        };
        let report = |id: u64| v1::ProbeResponse {
            node: id,
            catalog_revision: id,
            nodes: (1..=3).map(node).collect(),
            ..v1::ProbeResponse::default()
        };
        v1::ProbeResponse {
            tables: vec![v1::TableProbe {
                name: "secret".into(),
                ..v1::TableProbe::default()
            }],
            others: vec![report(2)],
            slow: vec![3],
            ..report(1)
        }
    }

    #[test]
    fn a_denied_table_is_not_missing_from_a_relayed_report() {
        let mut answers = Answers::default();
        answers.add_response(relayed());
        let report = classify(&["secret".into()], &answers.responses);
        assert_eq!(report.tables["secret"], Some(Presence::Denied));
    }

    #[test]
    fn a_slow_node_counts_as_overloaded_unless_the_client_has_asked_it() {
        for (address, overloaded) in [("balancer:1", true), ("pod-3:1", false)] {
            let mut answers = Answers::default();
            answers.asked.insert(address.into());
            answers.add_response(relayed());
            assert_eq!(answers.overloaded, overloaded);
        }
    }
}
