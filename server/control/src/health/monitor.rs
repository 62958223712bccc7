//! The health loop: assesses the region from the latest pings, exports the result as metrics and logs lasting problems.
//!
//! Every node runs it, because the node that matters may be the only one left.

use super::alerts::{Alert, Alerts};
use super::gauges::Gauges;
use super::{Inputs, LinkHealth, assess};
use crate::region::RegionState;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_base::{NodeId, TabletId};
use tidemark_catalog::{Catalog, CatalogView};
use tidemark_runtime::{CancellationToken, Metrics, SharedClock, next_tick};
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

    /// `started` holds the revision of each tablet with an operation, and when it was first seen.
    fn round(&self, links: &[LinkHealth], started: &mut BTreeMap<TabletId, (u64, Duration)>, alerts: &mut Alerts) {
        let (observed, view, now) = (self.region.get(), self.catalog.view(), self.clock.monotonic());
        let running = view.tablets.values().filter(|tablet| tablet.operation.is_some());
        let running = running.map(|tablet| {
            let same = started.get(&tablet.id).filter(|(seen, _)| *seen == tablet.revision);
            (tablet.id, same.copied().unwrap_or((tablet.revision, now)))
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
