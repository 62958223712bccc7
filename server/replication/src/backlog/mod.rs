//! Bounds the disk space that a node's replicas keep for peers, by expiring links (INV-54, ADR 31).
//!
//! Every node measures its own replicas, followers included, because each has a copy of the feed. [`decision`] picks
//! the link. The catalog then removes the peer from the table's schema, and the tablets trim their feeds.

mod decision;

pub use decision::DiskSpace;

use crate::protocol::TabletAccess;
use crate::settings::ReplicationSettings;
use crate::status::{self, report::BacklogReport};
use decision::{Backlog, Expiry, Growth};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_catalog::{Catalog, Command, LinkChange};
use tidemark_runtime::{GaugeFamily, Metrics, SharedClock, next_tick};

/// How long the space of a released backlog may take to return. Meanwhile no other link expires for a full disk.
const RELEASE_TIME: Duration = Duration::from_secs(40);
/// Interval between warnings about one link.
const WARN_INTERVAL: Duration = Duration::from_secs(600);

/// Measures this node's backlogs and enforces their budgets.
pub(crate) struct BacklogGuard {
    catalog: Catalog,
    tablets: Arc<dyn TabletAccess>,
    clock: SharedClock,
    settings: Arc<ReplicationSettings>,
    gauges: Gauges,
    disk: Mutex<Option<DiskSpace>>,
    reports: Mutex<Vec<BacklogReport>>,
}

struct Gauges {
    bytes: GaugeFamily,
    budget_bytes: GaugeFamily,
    seconds_left: GaugeFamily,
    expired: GaugeFamily,
}

/// What the guard's task remembers between rounds.
#[derive(Default)]
struct History {
    /// The history of each link, keyed by table and peer.
    links: BTreeMap<(String, String), LinkHistory>,
    /// When a large backlog last disappeared.
    released_at: Option<Duration>,
}

#[derive(Default)]
struct LinkHistory {
    bytes: u64,
    growth: Growth,
    warned_at: Option<Duration>,
}

impl BacklogGuard {
    pub(crate) fn new(
        catalog: Catalog,
        tablets: Arc<dyn TabletAccess>,
        clock: SharedClock,
        settings: Arc<ReplicationSettings>,
        metrics: &Metrics,
    ) -> BacklogGuard {
        let gauge = |name, help| metrics.gauge(name, help, &["table", "peer"]);
        BacklogGuard {
            catalog,
            tablets,
            clock,
            settings,
            gauges: Gauges {
                bytes: gauge(
                    "tidemark_replication_backlog_bytes",
                    "Disk space of the feed that this node's replicas keep for the peer.",
                ),
                budget_bytes: gauge(
                    "tidemark_replication_backlog_budget_bytes",
                    "The backlog on this node beyond which the link expires.",
                ),
                seconds_left: gauge(
                    "tidemark_replication_backlog_seconds_left",
                    "Seconds until this node expires the link at the current growth; absent if there is no growth.",
                ),
                expired: gauge(
                    "tidemark_replication_expired",
                    "1 if the link has expired and needs a resync, otherwise 0.",
                ),
            },
            disk: Mutex::default(),
            reports: Mutex::default(),
        }
    }

    pub(crate) fn set_disk_space(&self, disk: DiskSpace) {
        *self.disk.lock() = Some(disk);
    }

    /// The backlogs as of the last round.
    pub(crate) fn reports(&self) -> Vec<BacklogReport> {
        self.reports.lock().clone()
    }

    /// Runs until the future is dropped.
    pub(crate) async fn run(&self) {
        let mut history = History::default();
        loop {
            // The catalog replica may lag, and miss that the budget was raised or that another link has expired.
            if self.round(&mut history).await.is_some()
                && self.catalog.read_barrier().await.is_ok()
                && let Some((backlog, why)) = self.round(&mut history).await
            {
                self.expire(&backlog, why).await;
            }
            next_tick(&self.clock, self.settings.heartbeat_interval()).await;
        }
    }

    /// Measures and publishes the backlogs. Returns the link that must expire, if any.
    async fn round(&self, history: &mut History) -> Option<(Backlog, Expiry)> {
        let disk = *self.disk.lock();
        let backlogs = self.measure(disk).await;
        let now = self.clock.monotonic();
        self.record(history, &backlogs, disk, now);
        self.publish(history, &backlogs, disk, now);
        let is_releasing = history.released_at.is_some_and(|at| now < at + RELEASE_TIME);
        decision::decide(&backlogs, disk, is_releasing).map(|(backlog, why)| (backlog.clone(), why))
    }

    async fn measure(&self, disk: Option<DiskSpace>) -> Vec<Backlog> {
        let view = self.catalog.view();
        let default_budget = disk.map(|disk| disk.default_budget(self.settings.backlog_budget_percent));
        let mut backlogs = BTreeMap::new();
        for tablet in self.tablets.not_retired() {
            let Some(table) = view.table_by_id(tablet.descriptor().table) else {
                continue;
            };
            for (peer, link) in table.live_links() {
                let bytes = tablet.backlog_bytes(link.peer, link.link).await;
                let backlog = backlogs.entry((table.id, link.peer)).or_insert_with(|| Backlog {
                    table: table.name.clone(),
                    peer: peer.clone(),
                    link: link.link,
                    bytes: 0,
                    budget_bytes: link.backlog_budget.or(default_budget),
                });
                backlog.bytes += bytes;
            }
        }
        backlogs.into_values().collect()
    }

    fn record(&self, history: &mut History, backlogs: &[Backlog], disk: Option<DiskSpace>, now: Duration) {
        let mut before = std::mem::take(&mut history.links);
        let mut released = 0;
        for backlog in backlogs {
            let key = (backlog.table.clone(), backlog.peer.clone());
            let mut link = before.remove(&key).unwrap_or_default();
            released += std::mem::replace(&mut link.bytes, backlog.bytes).saturating_sub(backlog.bytes);
            link.growth.record(now, backlog.bytes);
            history.links.insert(key, link);
        }
        released += before.values().map(|link| link.bytes).sum::<u64>();
        if disk.is_some_and(|disk| released >= disk.relief_bytes()) {
            history.released_at = Some(now);
        }
    }

    fn publish(&self, history: &mut History, backlogs: &[Backlog], disk: Option<DiskSpace>, now: Duration) {
        let total_rate = history.links.values().map(|link| link.growth.rate()).sum();
        let mut reports = Vec::with_capacity(backlogs.len());
        for backlog in backlogs {
            let (table, peer) = (backlog.table.clone(), backlog.peer.clone());
            let link = history.links.entry((table.clone(), peer.clone())).or_default();
            let report = BacklogReport {
                table,
                peer,
                bytes: backlog.bytes,
                budget_bytes: backlog.budget_bytes,
                seconds_left: decision::seconds_left(backlog, link.growth.rate(), total_rate, disk),
            };
            if let Some(warning) = status::backlog::warning(&report)
                && link.warned_at.is_none_or(|at| now >= at + WARN_INTERVAL)
            {
                link.warned_at = Some(now);
                tracing::warn!(table = report.table, peer = report.peer, "{warning}");
            }
            reports.push(report);
        }
        self.export(&reports);
        *self.reports.lock() = reports;
    }

    fn export(&self, reports: &[BacklogReport]) {
        let replace = |gauge: &GaugeFamily, value: fn(&BacklogReport) -> Option<u64>| {
            gauge.replace(
                reports
                    .iter()
                    .filter_map(|one| Some(([&one.table, &one.peer], value(one)? as f64))),
            );
        };
        replace(&self.gauges.bytes, |report| Some(report.bytes));
        replace(&self.gauges.budget_bytes, |report| report.budget_bytes);
        replace(&self.gauges.seconds_left, |report| report.seconds_left);
        let view = self.catalog.view();
        self.gauges.expired.replace(view.tables.values().flat_map(|table| {
            let links = table.links.iter();
            links.map(move |(peer, link)| ([&table.name, peer], f64::from(u8::from(link.state().is_expired()))))
        }));
    }

    async fn expire(&self, backlog: &Backlog, why: Expiry) {
        let Backlog { table, peer, bytes, .. } = backlog;
        let command = Command::SetLink {
            table: table.clone(),
            peer: peer.clone(),
            change: LinkChange::Expire { link: backlog.link },
        };
        let why = match why {
            Expiry::OverBudget => "its backlog exceeds the budget",
            Expiry::DiskNearlyFull => "the disk is nearly full, and its backlog is the largest",
        };
        match self.catalog.execute(command).await {
            Ok(_) => tracing::error!(
                table,
                peer,
                bytes,
                budget_bytes = backlog.budget_bytes,
                "expired a link: {why}; when the peer is back: tidemark replication resync {table} --peer {peer}"
            ),
            Err(error) => tracing::warn!(table, peer, %error, "cannot expire a link yet: {why}"),
        }
    }
}
