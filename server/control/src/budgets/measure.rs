//! [`BudgetMonitor`] measures how fast a node's logs grow, and [`limit_change_logs`] applies the disks' limits.

use super::NodeBudgets;
use super::estimate::{self, ChangeLog, Feed, RaftLog, Stream, Usage};
use super::rate::{AVERAGING_TIME, Rate};
use crate::region::Observations;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::{Hlc, TableId, TabletId};
use tidemark_catalog::CatalogView;
use tidemark_consensus::{LogSize, RetentionLimit};
use tidemark_runtime::SharedClock;
use tidemark_tablet::{DiskRatios, Tablet};

/// A replica that applies older entries is catching up, at a multiple of the rate at which they were written.
const CATCH_UP_LAG: Duration = Duration::from_secs(10);

/// What a node may keep now.
#[derive(Clone, Copy, Debug)]
pub struct NodeLimits {
    /// The free disk space beyond the reserve.
    pub spare_bytes: u64,
    /// The backlog budget of a link that has none of its own.
    pub backlog_bytes: u64,
    /// The limit of the retained Raft log.
    pub raft_log: RetentionLimit,
    /// `consensus.log_retention`, unless it is `auto`.
    pub raft_log_setting_bytes: Option<u64>,
    /// `cluster.dead_node_timeout`.
    pub dead_node_timeout: Duration,
}

/// Follows the growth of one node's logs.
pub struct BudgetMonitor {
    clock: SharedClock,
    previous: Option<Counters>,
    /// The time that the rates cover.
    measured: Duration,
    raft_bytes: Rate,
    raft_entries: Rate,
    tables: BTreeMap<TableId, TableRates>,
}

#[derive(Default)]
struct TableRates {
    feed: Rate,
    changes: Rate,
}

/// The counters of a node at one monotonic time.
struct Counters {
    at: Duration,
    raft_log: LogSize,
    tablets: BTreeMap<TabletId, TabletCounters>,
}

#[derive(Clone, Copy)]
struct TabletCounters {
    table: TableId,
    hlc: Hlc,
    feed_bytes: u64,
    changes_bytes: Option<u64>,
    /// Turns the growth of those two counters into disk space.
    ratios: DiskRatios,
}

/// The disk space that a table's logs have grown by between two measurements.
#[derive(Default)]
struct Growth {
    feed: u64,
    changes: u64,
}

impl BudgetMonitor {
    /// Creates a monitor that has measured nothing yet.
    pub fn new(clock: SharedClock) -> BudgetMonitor {
        BudgetMonitor {
            clock,
            previous: None,
            measured: Duration::ZERO,
            raft_bytes: Rate::default(),
            raft_entries: Rate::default(),
            tables: BTreeMap::new(),
        }
    }

    /// Measures the rates. `appended` is the Raft log that the node has written since its start. Call it about once a
    /// second.
    pub fn measure(&mut self, tablets: &[Tablet], appended: LogSize) {
        let count = |tablet: &Tablet| TabletCounters {
            table: tablet.descriptor().table,
            hlc: tablet.replication_state().hlc_max,
            feed_bytes: tablet.feed_appended_bytes(),
            changes_bytes: tablet.change_log_size().map(|size| size.appended_bytes),
            ratios: tablet.disk_ratios(),
        };
        let tablets = tablets.iter().map(|tablet| (tablet.descriptor().tablet, count(tablet)));
        let current = Counters {
            at: self.clock.monotonic(),
            raft_log: appended,
            tablets: tablets.collect(),
        };
        if let Some(previous) = self.previous.take() {
            self.record(&previous, &current);
        }
        self.previous = Some(current);
    }

    fn record(&mut self, previous: &Counters, current: &Counters) {
        let elapsed = current.at.saturating_sub(previous.at);
        let current_from_ms = self
            .clock
            .now_ms()
            .saturating_sub((elapsed + CATCH_UP_LAG).as_millis() as u64);
        let mut growth: BTreeMap<TableId, Growth> = BTreeMap::new();
        for (id, now) in &current.tablets {
            let table = growth.entry(now.table).or_default();
            let before = previous.tablets.get(id).unwrap_or(now);
            if now.hlc > before.hlc && now.hlc.ms() < current_from_ms {
                return;
            }
            let ratios = now.ratios;
            table.feed += ratios.feed.disk_bytes(now.feed_bytes.saturating_sub(before.feed_bytes));
            if let (Some(now), Some(before)) = (now.changes_bytes, before.changes_bytes) {
                table.changes += ratios.changes.disk_bytes(now.saturating_sub(before));
            }
        }
        self.measured += elapsed;
        let bytes = current.raft_log.disk_bytes() - previous.raft_log.disk_bytes();
        self.raft_bytes.record(bytes, elapsed);
        let entries = current.raft_log.entries - previous.raft_log.entries;
        self.raft_entries.record(entries, elapsed);
        self.tables.retain(|table, _| growth.contains_key(table));
        for (table, growth) in growth {
            let rates = self.tables.entry(table).or_default();
            rates.feed.record(growth.feed, elapsed);
            rates.changes.record(growth.changes, elapsed);
        }
    }

    /// The node's budgets at the measured rates.
    pub fn budgets(&self, view: &CatalogView, tablets: &[Tablet], limits: &NodeLimits) -> NodeBudgets {
        let mut usage = Usage {
            spare_bytes: limits.spare_bytes,
            is_settled: self.measured >= AVERAGING_TIME,
            ..Usage::default()
        };
        if view.nodes.len() > 1 {
            usage.raft_log = Some(RaftLog {
                limit: limits.raft_log,
                bytes_rate: self.raft_bytes.per_second(),
                entries_rate: self.raft_entries.per_second(),
                setting_bytes: limits.raft_log_setting_bytes,
                dead_node_timeout: limits.dead_node_timeout,
            });
        }
        let mut by_table: BTreeMap<TableId, Vec<&Tablet>> = BTreeMap::new();
        // The children of a retired tablet continue its logs.
        for tablet in tablets.iter().filter(|tablet| !tablet.is_retired()) {
            by_table.entry(tablet.descriptor().table).or_default().push(tablet);
        }
        let unmeasured = TableRates::default();
        for (id, tablets) in by_table {
            let Some(table) = view.table_by_id(id) else { continue };
            let rates = self.tables.get(&id).unwrap_or(&unmeasured);
            let links = table.live_links();
            let link_budgets = links.map(|(_, link)| link.backlog_budget.unwrap_or(limits.backlog_bytes));
            if let Some(budget_bytes) = link_budgets.min() {
                usage.feeds.push(Feed {
                    table: table.name.clone(),
                    bytes: tablets.iter().map(|tablet| tablet.feed_disk_bytes()).sum(),
                    bytes_rate: rates.feed.per_second(),
                    budget_bytes,
                });
            }
            add_change_logs(&mut usage, &table.name, &tablets, rates.changes);
        }
        estimate::estimate(&usage)
    }
}

fn add_change_logs(usage: &mut Usage, table: &str, tablets: &[&Tablet], rate: Rate) {
    let mut length = None;
    for tablet in tablets {
        let Some(size) = tablet.change_log_size() else { continue };
        length = Some(size.length);
        let age = size.age.max(Duration::from_millis(1));
        usage.changes_disk_bytes += tablet.changes_disk_bytes();
        usage.kept_changes.push(Stream {
            bytes_rate: size.kept_bytes as f64 / age.as_secs_f64(),
            length: age,
        });
    }
    if let Some(length) = length {
        usage.change_logs.push(ChangeLog {
            table: table.to_owned(),
            stream: Stream {
                bytes_rate: rate.per_second(),
                length,
            },
        });
    }
}

/// Tells each tablet how much change log the fullest disk among its replicas can keep (INV-157). A trim is replicated,
/// so the leader must decide for the followers' disks too.
pub fn limit_change_logs(view: &CatalogView, observed: &Observations, tablets: &[Tablet]) {
    for tablet in tablets {
        let Some(record) = view.tablets.get(&tablet.descriptor().tablet) else {
            continue;
        };
        let pongs = record.replicas.iter().filter_map(|node| observed.pong(*node));
        tablet.limit_change_log(pongs.filter_map(|pong| pong.health.budgets.changes_age_max).min());
    }
}
