//! The health loop: assesses the region from the latest pings, exports the result as metrics and logs lasting problems.
//!
//! Every node runs it, because the node that matters may be the only one left.

use super::alerts::{Alert, Alerts};
use super::{Health, Inputs, Kind, LinkHealth, assess};
use crate::region::RegionState;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_base::{NodeId, TabletId};
use tidemark_catalog::{Catalog, CatalogView, NodeLiveness, NodeRecord};
use tidemark_runtime::{CancellationToken, GaugeFamily, Metrics, SharedClock, next_tick};
use tracing::{info, warn};

/// Delay between two assessments.
const INTERVAL: Duration = Duration::from_secs(2);
/// Delay between two polls of the links, each of which asks every node.
const LINKS_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout of a poll of the links.
const LINKS_TIMEOUT: Duration = Duration::from_secs(3);

/// The health loop and its dependencies.
pub struct HealthMonitor {
    node: NodeId,
    catalog: Catalog,
    region: RegionState,
    clock: SharedClock,
    gauges: Gauges,
}

impl HealthMonitor {
    /// Creates the monitor and declares its gauges.
    pub fn new(node: NodeId, catalog: Catalog, region: RegionState, clock: SharedClock, metrics: &Metrics) -> Self {
        HealthMonitor {
            node,
            catalog,
            region,
            clock,
            gauges: Gauges::new(metrics),
        }
    }

    /// Runs until `shutdown`. `poll_links` returns the links whose state it could determine.
    pub async fn run<F>(self, poll_links: impl Fn() -> F, shutdown: CancellationToken)
    where
        F: Future<Output = Vec<LinkHealth>>,
    {
        let rounds = async {
            let (mut alerts, mut started, mut links) = (Alerts::default(), BTreeMap::new(), Vec::new());
            let mut polled_at = Duration::ZERO;
            loop {
                next_tick(&self.clock, INTERVAL).await;
                let is_due = self.clock.monotonic().saturating_sub(polled_at) >= LINKS_INTERVAL;
                if needs_poll(&self.catalog.view(), &links, is_due) {
                    let polling = tokio::time::timeout(LINKS_TIMEOUT, poll_links());
                    (links, polled_at) = (polling.await.unwrap_or_default(), self.clock.monotonic());
                }
                self.round(&links, &mut started, &mut alerts);
            }
        };
        shutdown.run_until_cancelled(rounds).await;
    }

    /// `started` holds the generation of each tablet with an operation, and when it was first seen.
    fn round(&self, links: &[LinkHealth], started: &mut BTreeMap<TabletId, (u64, Duration)>, alerts: &mut Alerts) {
        let (observed, view, now) = (self.region.get(), self.catalog.view(), self.clock.monotonic());
        let running = view.tablets.values().filter(|tablet| tablet.operation.is_some());
        let running = running.map(|tablet| {
            let same = started.get(&tablet.id).filter(|(seen, _)| *seen == tablet.generation);
            (tablet.id, same.copied().unwrap_or((tablet.generation, now)))
        });
        *started = running.collect();
        let ages = started.iter().map(|(id, (_, at))| (*id, now.saturating_sub(*at)));
        self.region.set_operation_ages(ages.collect());
        let inputs = Inputs {
            node: self.node,
            view: &view,
            observed: &observed,
            observed_ago: self.region.age(now),
            links,
            operation_ages: &self.region.operation_ages(),
        };
        let health = assess(&inputs);
        self.gauges.set(&inputs, &health, self.region.clock_offset_ms());
        for alert in alerts.update(&health.problems, now, LINKS_INTERVAL) {
            match alert {
                Alert::Raised(problem) => {
                    let (kind, object, next) = (problem.kind.name(), &problem.object, &problem.action);
                    warn!(%kind, object, next, "{}", problem.message);
                }
                Alert::Cleared(kind, object) => info!(kind = %kind.name(), object, "a problem has cleared"),
            }
        }
    }
}

/// True if the region has links, and the poll is due or one of them has no known state.
fn needs_poll(view: &CatalogView, known: &[LinkHealth], is_due: bool) -> bool {
    let known: BTreeSet<_> = known.iter().map(|link| (&link.table, &link.peer)).collect();
    let tables = view.tables.values();
    let mut links = tables.flat_map(|table| table.links.keys().map(|peer| (&table.name, peer)));
    links.any(|link| is_due || !known.contains(&link))
}

struct Gauges {
    problems: GaugeFamily,
    nodes: GaugeFamily,
    tablets: GaugeFamily,
    under_replicated: GaugeFamily,
    leaderless: GaugeFamily,
    damaged: GaugeFamily,
    operations: GaugeFamily,
    clock_offset: GaugeFamily,
}

impl Gauges {
    fn new(metrics: &Metrics) -> Gauges {
        let plain = |name, help| metrics.gauge(name, help, &[]);
        Gauges {
            problems: metrics.gauge(
                "tidemark_cluster_problems",
                "Problems that `cluster health` reports, by kind, as seen by this node",
                &["kind"],
            ),
            nodes: metrics.gauge(
                "tidemark_cluster_nodes",
                "Nodes of the region that are live, down or dead, as seen by this node",
                &["state"],
            ),
            tablets: plain("tidemark_cluster_tablets", "Tablets of the region"),
            under_replicated: plain(
                "tidemark_cluster_under_replicated_tablets",
                "Tablets with fewer healthy replicas than they should have",
            ),
            leaderless: plain(
                "tidemark_cluster_leaderless_tablets",
                "Tablets without a leader that reaches a quorum",
            ),
            damaged: plain(
                "tidemark_cluster_damaged_replicas",
                "Replicas with damaged files on the nodes that respond",
            ),
            operations: metrics.gauge(
                "tidemark_cluster_operations",
                "Tablets with a move, reseed or split in progress",
                &["kind"],
            ),
            clock_offset: plain(
                "tidemark_clock_offset_seconds",
                "How far this node's clock is ahead of the region's median, beyond the error of the measurement",
            ),
        }
    }

    fn set(&self, inputs: &Inputs<'_>, health: &Health, clock_offset_ms: i64) {
        let set = |family: &GaugeFamily, labels: &[&str], count: usize| family.with(labels).set(count as f64);
        for kind in Kind::ALL.iter().filter(|kind| kind.is_problem()) {
            let problems = health.problems.iter().filter(|problem| problem.kind == *kind);
            set(&self.problems, &[kind.name()], problems.count());
        }
        for (kind, label) in [(Kind::Move, "move"), (Kind::Reseed, "reseed"), (Kind::Split, "split")] {
            let running = health.operations.iter().filter(|operation| operation.kind == kind);
            set(&self.operations, &[label], running.map(|one| one.tablets.len()).sum());
        }
        let state = |node: &NodeRecord| match inputs.observed.pong(node.id) {
            Some(_) => "live",
            None if node.liveness == NodeLiveness::Dead => "dead",
            None => "down",
        };
        for label in ["live", "down", "dead"] {
            let nodes = inputs.view.nodes.values().filter(|node| state(node) == label);
            set(&self.nodes, &[label], nodes.count());
        }
        let pongs = inputs.observed.nodes.values().filter_map(|seen| seen.pong.as_ref());
        set(&self.damaged, &[], pongs.map(|pong| pong.damaged.len()).sum());
        set(&self.tablets, &[], inputs.view.tablets.len());
        set(&self.under_replicated, &[], health.under_replicated_tablets);
        set(&self.leaderless, &[], health.leaderless_tablets);
        self.clock_offset.unlabelled().set(clock_offset_ms as f64 / 1e3);
    }
}
