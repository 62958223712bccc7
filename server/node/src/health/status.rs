//! [`NodeStatus`] reports this node's state: readiness, the `/status` page and responses to pings.

use crate::certificates::TlsReport;
use crate::credentials::CredentialsReport;
use crate::health::disk::DiskGauge;
use crate::health::usage::Usage;
use crate::layers::Layers;
use crate::settings::Settings;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidemark_access::AccessControl;
use tidemark_base::limits::MAX_SKEW_MS;
use tidemark_base::{GroupId, NodeId, TabletId};
use tidemark_catalog::Catalog;
use tidemark_consensus::{FileLog, GroupStatus, Host};
use tidemark_control::budgets::{self, BudgetMonitor, NodeBudgets, NodeLimits};
use tidemark_control::health::{CatchUp, check_serving};
use tidemark_control::watchdog::Verdict;
use tidemark_control::{CpuPressure, NodeHealth, RegionState, TabletRegistry};
use tidemark_ops::Readiness;
use tidemark_proto::v1::ResourceUsage;
use tidemark_replication::Replicator;
use tidemark_runtime::coverage::CoverageMark;
use tidemark_runtime::recent::{Durations, RecentDurations};
use tidemark_runtime::{ClockVerdict, Pauses, RunQueue, SharedClock};
use tidemark_services::{DiskGuard, LeadingGroup, NodeClients, NodeInfo, Pong};
use tidemark_tablet::{ReplicationState, Tablet};

/// A quiescent tablet's size changes only with flushes and compactions, and is measured about this often.
const QUIESCENT_MEASURE_SECS: u64 = 10;

/// How long after its start a node waits for its tablets' leaders before it is ready without them.
const LEADERS_WAIT: Duration = Duration::from_secs(10);

/// Short, because pings are slow as soon as the throttling begins, and health would blame the links meanwhile.
const THROTTLING_WINDOW: Duration = Duration::from_secs(10);
/// From these values on, a slow write is put down to a lack of CPU.
const SCARCE_THROTTLED_PERCENT: u32 = 25;
const SCARCE_DELAY: Duration = Duration::from_millis(50);

/// A ping names only the most urgent outage budgets, because a node may have thousands of tables.
const PING_BUDGETS_MAX: usize = 32;
const PING_WRITE_STOPS_MAX: usize = 16;
const PING_ROLLUP_HOLES_MAX: usize = 16;

/// The source of this node's health and status reports.
pub struct NodeStatus {
    settings: Settings,
    catalog: Catalog,
    registry: Arc<TabletRegistry>,
    disk: Arc<DiskGauge>,
    log: Arc<FileLog>,
    host: Host,
    access: AccessControl,
    replicator: Replicator,
    verdict: tokio::sync::watch::Sender<Verdict>,
    clock: SharedClock,
    clock_verdict: Arc<ClockVerdict>,
    region: RegionState,
    /// The monotonic time of the start.
    started_at: Duration,
    /// The tablets have started once. Those that are added later do not make the node unready.
    started: AtomicBool,
    catch_up: Mutex<CatchUp>,
    registered: AtomicBool,
    stopping: AtomicBool,
    /// Each tablet's last measured size on disk. Cached because other nodes ping several times a second.
    tablet_bytes: Mutex<BTreeMap<TabletId, u64>>,
    /// The last result of [`describe_backlog`]. Cached because every write that a full disk rejects includes it.
    backlog: Mutex<String>,
    budget_monitor: Mutex<BudgetMonitor>,
    budgets: Mutex<Arc<NodeBudgets>>,
    tls: Mutex<TlsReport>,
    credentials: Mutex<CredentialsReport>,
    usage: Mutex<Usage>,
    run_queue: RunQueue,
    pauses: Pauses,
    peers: Arc<NodeClients>,
    syncs: RecentDurations,
    rollup_holes: tidemark_rollup::Holes,
}

impl NodeStatus {
    /// Creates the status of a node that has not registered yet.
    pub(crate) fn new(
        settings: Settings,
        layers: &Layers,
        disk: Arc<DiskGauge>,
        clock: SharedClock,
        clock_verdict: Arc<ClockVerdict>,
    ) -> NodeStatus {
        NodeStatus {
            usage: Mutex::new(Usage::new(&settings.raw.node.data_dir)),
            run_queue: RunQueue::default(),
            pauses: Pauses::default(),
            peers: layers.peers.clone(),
            syncs: layers.syncs.clone(),
            settings,
            catalog: layers.catalog.clone(),
            registry: layers.registry.clone(),
            disk,
            log: layers.log.clone(),
            host: layers.host.clone(),
            access: layers.access.clone(),
            replicator: layers.replicator.clone(),
            verdict: Default::default(),
            region: RegionState::default(),
            started_at: clock.monotonic(),
            budget_monitor: Mutex::new(BudgetMonitor::new(clock.clone())),
            budgets: Mutex::default(),
            started: AtomicBool::new(false),
            clock,
            clock_verdict,
            catch_up: Mutex::default(),
            registered: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            tablet_bytes: Mutex::default(),
            backlog: Mutex::default(),
            tls: Mutex::default(),
            credentials: Mutex::default(),
            rollup_holes: Default::default(),
        }
    }

    /// The settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// What this node knows of the other nodes.
    pub fn region(&self) -> &RegionState {
        &self.region
    }

    /// Where the workers of this node's rollups report their holes.
    pub(crate) fn rollup_holes(&self) -> tidemark_rollup::Holes {
        self.rollup_holes.clone()
    }

    /// Wall time in milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Records that this node has registered in the catalog.
    pub fn set_registered(&self) {
        self.registered.store(true, Ordering::Relaxed);
    }

    /// Records that this node is shutting down, which makes it not ready.
    pub fn set_stopping(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// Records the watchdog's verdict.
    pub(crate) fn set_verdict(&self, verdict: Verdict) {
        self.verdict.send_replace(verdict);
    }

    /// Returns the reason once the watchdog wants this node to exit.
    pub(crate) async fn given_up(&self) -> String {
        let mut verdicts = self.verdict.subscribe();
        let verdict = verdicts.wait_for(|verdict| verdict.must_exit).await;
        verdict
            .ok()
            .and_then(|verdict| verdict.unfit.clone())
            .unwrap_or_default()
    }

    /// Records the state of the certificates.
    pub(crate) fn set_tls(&self, report: TlsReport) {
        *self.tls.lock() = report;
    }

    /// Records which credentials expire.
    pub(crate) fn set_credentials(&self, report: CredentialsReport) {
        *self.credentials.lock() = report;
    }

    /// Samples the CPU and disk usage, if that is due.
    pub(crate) fn sample_usage(&self) {
        self.usage.lock().sample(self.clock.monotonic());
    }

    /// How long this node's tasks wait for a core.
    pub(crate) fn run_queue(&self) -> &RunQueue {
        &self.run_queue
    }

    /// Whether this process keeps being stopped.
    pub(crate) fn pauses(&self) -> &Pauses {
        &self.pauses
    }

    /// The signs that this node lacks CPU.
    pub(crate) fn cpu_pressure(&self) -> CpuPressure {
        let usage = self.usage.lock().report_for(self.clock.monotonic(), THROTTLING_WINDOW);
        CpuPressure {
            throttled_percent: (usage.cpu_throttled_ratio.unwrap_or(0.0) * 100.0).round() as u32,
            limit_millicores: (usage.cpu_limit_cores.unwrap_or(0.0) * 1_000.0).round() as u32,
            used_millicores: (usage.cpu_cores.unwrap_or(0.0) * 1_000.0).round() as u32,
            run_queue_delay: self.run_queue.delay(),
            pause: self.pauses.typical(),
        }
    }

    /// Updates the cached tablet sizes and backlogs.
    pub fn measure_tablets(&self) {
        let all = self.registry.all();
        let (before, second) = (self.tablet_bytes.lock().clone(), self.clock.monotonic().as_secs());
        let measure = |tablet: &Tablet| {
            let id = tablet.descriptor().tablet;
            let is_due =
                !tablet.group().is_quiescent() || second.wrapping_add(id.0).is_multiple_of(QUIESCENT_MEASURE_SECS);
            let cached = before.get(&id).copied().filter(|_| !is_due);
            (id, cached.unwrap_or_else(|| tablet.disk_bytes()))
        };
        let bytes: BTreeMap<TabletId, u64> = all.iter().map(measure).collect();
        let (view, mut backlog) = (self.catalog.view(), BTreeMap::new());
        for tablet in &all {
            let state = tablet.replication_state();
            if let Some(peer) = tablet.schema().and_then(|schema| state.slowest_peer(&schema)) {
                *backlog.entry(view.peer_name(peer)).or_default() += tablet.feed_disk_bytes();
            }
        }
        *self.backlog.lock() = describe_backlog(&backlog, bytes.values().sum());
        *self.tablet_bytes.lock() = bytes;
    }

    /// Updates this node's outage budgets, and limits the change logs of its tablets to what the disks can keep.
    pub(crate) fn update_budgets(&self, tablets: &[Tablet]) {
        let raw = &self.settings.raw;
        let view = self.catalog.view();
        let limits = NodeLimits {
            spare_bytes: self.disk.spare_bytes(),
            backlog_bytes: self.disk.space().default_budget(raw.replication.backlog_budget_percent),
            raft_log: self.host.retention_limit(),
            raft_log_setting_bytes: raw.consensus.log_retention.bytes(),
            dead_node_timeout: raw.cluster.dead_node_timeout,
        };
        let mut monitor = self.budget_monitor.lock();
        monitor.measure(tablets, self.log.appended());
        *self.budgets.lock() = Arc::new(monitor.budgets(&view, tablets, &limits));
        budgets::limit_change_logs(&view, &self.region.get(), tablets);
    }

    /// This node's outage budgets, as last updated.
    pub(crate) fn budgets(&self) -> Arc<NodeBudgets> {
        self.budgets.lock().clone()
    }

    /// The disk gauge.
    pub fn disk(&self) -> &DiskGauge {
        &self.disk
    }

    /// Whether the wall clock may be used for commit timestamps (R8).
    pub(crate) fn is_clock_trusted(&self) -> bool {
        self.clock_verdict.distrust_reason(MAX_SKEW_MS).is_none()
    }

    /// The status page.
    pub fn status(&self) -> serde_json::Value {
        let tablets: Vec<serde_json::Value> = self
            .registry
            .all()
            .iter()
            .map(|tablet| {
                let s = tablet.group().status();
                // The children of a retired tablet report its rows.
                let is_retired = self.catalog.view().retired.contains_key(&tablet.descriptor().tablet);
                let (rows_local, rows_from) = if is_retired {
                    Default::default()
                } else {
                    rows(&tablet.replication_state())
                };
                serde_json::json!({
                    "tablet": tablet.descriptor().tablet.0,
                    "table": tablet.descriptor().table_name,
                    "role": format!("{:?}", s.role),
                    "leader": s.leader.map(|n| n.0),
                    "term": s.term,
                    "applied": s.applied_index,
                    "durable": s.durable_index,
                    "last": s.last_index,
                    "quiescent": tablet.group().is_quiescent(),
                    "purged": s.purged_index,
                    "snapshot": s.snapshot_index,
                    "rows_local": rows_local,
                    "rows_from": rows_from,
                    "error": tablet.error(),
                })
            })
            .collect();
        serde_json::json!({
            "region": self.settings.raw.region.name,
            "node": self.settings.node.0,
            "version": tidemark_runtime::release::name(),
            "cluster_version": self.catalog.view().version.0,
            "catalog_leader": self.catalog.group().leader().map(|n| n.0),
            "disk_free_bytes": self.disk.free_bytes(),
            "disk_low": self.disk.is_low(),
            "raft_log_bytes": self.log.bytes_on_disk(),
            "error": self.error(),
            "tablets": tablets,
            "marks": marks(),
        })
    }

    /// Fails until this node has opened its tablets for the first time, and they have had time to find their leaders.
    fn check_started(&self) -> Result<(), String> {
        if self.started.load(Ordering::Relaxed) {
            return Ok(());
        }
        if !self.registry.has_caught_up() {
            return Err("some tablets of this node have not started yet".into());
        }
        let all = self.registry.all();
        let leaderless = all.iter().filter(|t| t.group().leader().is_none()).count();
        if leaderless > 0 && self.clock.monotonic() < self.started_at + LEADERS_WAIT {
            return Err(format!("{leaderless} tablets of this node have no leader yet"));
        }
        self.started.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// This node's part of the health checks. `running` are its replicas.
    fn health(&self, running: &[Tablet]) -> NodeHealth {
        let (view, observed, catalog) = (self.catalog.view(), self.region.get(), self.catalog.group());
        let hosted = view.tablets_on(self.settings.node).map(|tablet| tablet.id.group());
        let mut leaderless: BTreeSet<GroupId> = hosted.chain([GroupId::CATALOG]).collect();
        // A retired tablet serves nothing, so it counts as leaderless until the catalog lists its children.
        let serving = running.iter().filter(|tablet| !tablet.is_retired());
        for group in serving.map(Tablet::group).chain([catalog]) {
            if group.leader().is_some() {
                leaderless.remove(&group.id());
            }
        }
        let status = catalog.status();
        let failed = self.registry.errors().into_iter().map(|(id, why)| (id.group(), why));
        let silent = observed.nodes.iter().filter(|(_, seen)| seen.pong.is_none());
        let (tls, verdict) = (self.tls.lock().clone(), self.verdict.borrow().clone());
        let budgets = self.budgets();
        let credentials = self.credentials.lock().clone();
        let mut stopped_writes = self.replicator.stopped_writes();
        stopped_writes.truncate(PING_WRITE_STOPS_MAX);
        let rollup_holes = self.rollup_holes.borrow().clone();
        NodeHealth {
            stopped_writes,
            round_trips: self.peers.round_trips(),
            cpu: self.cpu_pressure(),
            rollup_holes: rollup_holes.into_iter().take(PING_ROLLUP_HOLES_MAX).collect(),
            budgets: NodeBudgets {
                outages: budgets.outages.iter().take(PING_BUDGETS_MAX).cloned().collect(),
                changes_age_max: budgets.changes_age_max,
            },
            certificate_warning: tls.warning,
            tls_errors: tls.errors,
            expiring_credentials: credentials.expiring,
            newest_credentials: credentials.newest,
            stopping: self.stopping.load(Ordering::Relaxed),
            disk_error: self.log_error().or(verdict.disk_error).unwrap_or_default(),
            disk_slow: verdict.disk_slow,
            reached_peers: verdict.reached_peers,
            lost_peers: verdict.lost_peers,
            disk_spare_bytes: self.disk.spare_bytes(),
            lacks_space_for: self.host.lacks_space_for(self.disk.free_bytes()),
            jwt_keys_error: self.access.jwt_keys_error().unwrap_or_default(),
            clock_error: self.clock_verdict.distrust_reason(MAX_SKEW_MS).unwrap_or_default(),
            clock_offset_ms: self.region.clock_offset_ms(),
            disk_backlog: self.backlog.lock().clone(),
            unreachable: silent.map(|(node, _)| *node).collect(),
            failed: (verdict.stalled.into_iter().chain(failed))
                .chain(status.fault.clone().map(|why| (GroupId::CATALOG, why)))
                .collect(),
            leaderless,
            catalog_revision: view.revision,
            catalog_voters: status.voters.clone(),
            catalog_leading: catalog.leadership().is_leader().then(|| leading_group(status, 0)),
        }
    }

    /// Does not wait for the watchdog's next round.
    fn log_error(&self) -> Option<String> {
        let why = self.log.poisoned()?;
        Some(format!("the Raft log is poisoned: {why}"))
    }

    /// This node's current errors as one message; empty if it is healthy.
    pub fn error(&self) -> String {
        let mut parts: Vec<String> = Vec::new();
        // Otherwise the other nodes would return the leaderships that this node has just transferred away.
        if self.stopping.load(Ordering::Relaxed) {
            parts.push("stopping".into());
        }
        let verdict = self.verdict.borrow().clone();
        let slow = verdict
            .disk_slow
            .then(|| "its disk is too slow to commit in time".to_owned());
        let probation = verdict
            .is_on_probation
            .then(|| "its disk has stalled recently".to_owned());
        parts.extend(self.log_error().or(verdict.disk_error).or(slow).or(probation));
        parts.extend(verdict.stalled.iter().map(|(group, why)| format!("{group}: {why}")));
        if self.log.stalled_no_space() {
            parts.push("the Raft log is waiting for disk space".into());
        }
        if self.disk.is_low() {
            parts.push(format!(
                "disk low: {} bytes free{}",
                self.disk.free_bytes(),
                self.backlog.lock()
            ));
        }
        if let Some(why) = self.clock_verdict.distrust_reason(MAX_SKEW_MS) {
            parts.push(format!(
                "clock not trusted, rejecting writes: {why}; fix the clock (is NTP running?)"
            ));
        }
        if let Some(why) = self.catalog.group().status().fault {
            parts.push(format!("the catalog replica stopped: {why}; restart this node"));
        }
        parts.extend(
            self.registry
                .errors()
                .into_iter()
                .map(|(id, why)| format!("{id}: {why}")),
        );
        parts.join("; ")
    }
}

/// A smaller replication backlog is not worth naming as a cause of a full disk.
const BACKLOG_BYTES_MIN: u64 = 1 << 20;

/// A suffix for a full-disk error that names each peer whose backlog is at least a tenth of the tablets' disk use.
fn describe_backlog(bytes_by_peer: &BTreeMap<String, u64>, tablet_bytes: u64) -> String {
    let threshold = (tablet_bytes / 10).max(BACKLOG_BYTES_MIN);
    let large = bytes_by_peer.iter().filter(|(_, bytes)| **bytes >= threshold);
    let parts: Vec<String> = large
        .map(|(peer, bytes)| format!("{bytes} bytes for peer {peer}"))
        .collect();
    if parts.is_empty() {
        String::new()
    } else {
        format!(
            "; the replication backlog holds {} (see tidemark replication status)",
            parts.join(" and ")
        )
    }
}

/// Log entries by which a follower may lag and still count as caught up; it replicates that many in about a second.
const LAG_ENTRIES_MAX: u64 = 8_192;

/// See [`LeadingGroup::caught_up`].
fn caught_up(status: &GroupStatus) -> Vec<NodeId> {
    let last = status.last_index.unwrap_or(0);
    let least = last
        .saturating_sub(LAG_ENTRIES_MAX)
        .max(status.purged_index.unwrap_or(0));
    let followers = status.matched.iter().filter(|(_, matched)| **matched >= least);
    let members = followers.map(|(node, _)| *node).chain([status.node]);
    members.filter(|_| status.leader_ready).collect()
}

fn leading_group(status: GroupStatus, disk_bytes: u64) -> LeadingGroup {
    LeadingGroup {
        group: status.group,
        term: status.term,
        applied: status.applied_index.unwrap_or(0),
        disk_bytes,
        caught_up: caught_up(&status),
        voters: status.voters,
    }
}

/// Counts the row mutations that a replica has applied: local ones, and remote ones by region ID. Both counts are
/// replicated and durable, so rows written in one region can be compared with rows received in another (O13). When a
/// link is removed, the rows received over it count as local.
fn rows(state: &ReplicationState) -> (u64, BTreeMap<u16, u64>) {
    let mut from: BTreeMap<u16, u64> = BTreeMap::new();
    for (stream, at) in &state.streams {
        *from.entry(stream.region.0).or_default() += at.rows_applied;
    }
    (state.rows_applied.saturating_sub(from.values().sum()), from)
}

/// The coverage marks counted since process start, which tests of real servers read.
fn marks() -> serde_json::Value {
    let all = CoverageMark::ALL
        .iter()
        .map(|mark| (mark.name().to_owned(), tidemark_runtime::coverage::count(*mark).into()));
    serde_json::Value::Object(all.collect())
}

impl Readiness for NodeStatus {
    fn fatal_error(&self) -> Option<String> {
        self.log_error().or_else(|| self.verdict.borrow().unfit.clone())
    }

    fn caught_up(&self) -> Result<(), String> {
        let last_index = |group| {
            let log = self.host.log().state(group);
            log.last.or(log.purged).map_or(0, |last| last.index)
        };
        let (view, observed) = (self.catalog.view(), self.region.get());
        self.catch_up
            .lock()
            .check(self.settings.node, &view, &observed, last_index)
    }

    fn ready(&self) -> Result<(), String> {
        if self.stopping.load(Ordering::Relaxed) {
            return Err("stopping".into());
        }
        if !self.registered.load(Ordering::Relaxed) {
            return Err(match self.tls.lock().errors.first_key_value() {
                Some((node, error)) => format!("not registered in the catalog yet; cannot connect to {node}: {error}"),
                None => "not registered in the catalog yet: are most nodes of the region up?".to_owned(),
            });
        }
        if let Some(error) = &self.tls.lock().unusable {
            return Err(error.to_string());
        }
        self.check_started()?;
        let (view, voters) = (self.catalog.view(), self.catalog.group().status().voters);
        let age = self.region.age(self.clock.monotonic());
        check_serving(&view, &voters, &self.region.get(), age)?;
        self.fatal_error().map_or(Ok(()), Err)
    }
}

impl NodeInfo for NodeStatus {
    fn usage(&self) -> ResourceUsage {
        self.usage.lock().report(self.clock.monotonic())
    }

    fn syncs(&self) -> Durations {
        self.syncs.get(self.clock.monotonic())
    }

    fn pong(&self) -> Pong {
        let all = self.registry.all();
        let bytes = self.tablet_bytes.lock();
        let leading = all
            .iter()
            .map(|tablet| (tablet.group().leadership(), tablet))
            .filter(|(leadership, _)| leadership.is_leader())
            .map(|(_, tablet)| {
                let disk_bytes = bytes.get(&tablet.descriptor().tablet).copied().unwrap_or(0);
                leading_group(tablet.group().status(), disk_bytes)
            })
            .collect();
        drop(bytes);
        let (now_ms, clock_state) = self.clock_verdict.report();
        Pong {
            version: tidemark_runtime::release::name().to_owned(),
            now_ms,
            clock_state,
            tablets: all.len() as u32,
            disk_used_bytes: self.disk.used_bytes(),
            disk_free_bytes: self.disk.free_bytes(),
            error: self.error(),
            leading,
            disk_low: self.is_low(),
            health: self.health(&all),
            // Before `catching_up`: a reseed adds the replica there first, so it is always in one of them.
            damaged: self.registry.damaged().into_keys().collect(),
            catching_up: self.registry.catching_up(),
        }
    }
}

impl DiskGuard for NodeStatus {
    fn lacks_cpu(&self) -> bool {
        let cpu = self.cpu_pressure();
        cpu.throttled_percent >= SCARCE_THROTTLED_PERCENT || cpu.pause.max(cpu.run_queue_delay) >= SCARCE_DELAY
    }

    fn run_queue_delay(&self) -> Duration {
        self.run_queue.delay()
    }

    fn is_low(&self) -> bool {
        self.disk.is_low() || self.log.stalled_no_space()
    }

    fn is_low_for_peers(&self) -> bool {
        self.disk.free_bytes() < self.disk.reserve_bytes() / 2 || self.log.stalled_no_space()
    }

    fn explain(&self) -> String {
        // Name the node, because the message may be read in another region.
        format!(
            "{} bytes are free on {}, and the reserve is {} ({}); writes resume at {}{}",
            self.disk.free_bytes(),
            self.settings.node,
            self.disk.reserve_bytes(),
            self.settings.raw.node.data_dir.display(),
            self.disk.resume_bytes(),
            self.backlog.lock()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::validate;
    use crate::serve::Node;
    use tidemark_base::{Hlc, RegionId, RowRange};
    use tidemark_tablet::{StreamId, StreamState};

    #[test]
    fn only_a_substantial_backlog_is_blamed_for_a_full_disk() {
        let backlog = BTreeMap::from([("north".to_owned(), 5_000), ("west".to_owned(), 30_000_000)]);
        let text = describe_backlog(&backlog, 100_000_000);
        assert!(
            text.contains("30000000 bytes for peer west") && !text.contains("north"),
            "{text}"
        );
        assert_eq!(describe_backlog(&backlog, 1_000_000_000), "");
    }

    #[test]
    fn lagging_followers_are_not_caught_up() {
        let status = GroupStatus {
            last_index: Some(100_000),
            purged_index: Some(95_000),
            voters: (1..=4).map(NodeId).collect(),
            matched: [(NodeId(2), 99_000), (NodeId(3), 94_999)].into(),
            group: tidemark_base::GroupId(7),
            node: NodeId(1),
            role: tidemark_consensus::Role::Leader,
            leader: Some(NodeId(1)),
            leader_ready: true,
            term: 1,
            committed_index: None,
            applied_index: None,
            durable_index: None,
            snapshot_index: None,
            learners: Vec::new(),
            fault: None,
        };
        assert_eq!(caught_up(&status), [2, 1].map(NodeId));
        let matched = status.matched.keys().map(|node| (*node, 100_000)).collect();
        assert_eq!(caught_up(&GroupStatus { matched, ..status }), [2, 3, 1].map(NodeId));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_stopping_node_reports_an_error_in_pings() {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::start(validate::single_node(dir.path())).await.unwrap();
        assert_eq!(node.status().pong().error, "");
        node.status().set_stopping();
        assert_eq!(node.status().pong().error, "stopping");
        node.stop("the test is over").await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_distrusted_clock_is_reported_as_a_node_error() {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::start(validate::single_node(dir.path())).await.unwrap();
        let status = node.status();
        let is_reported = || {
            status.clock_verdict.distrust("it is an hour ahead");
            status.error().contains("it is an hour ahead")
        };
        // The clock monitor may trust the clock again between the two calls, so retry.
        assert!((0..1_000).any(|_| is_reported()));
        node.stop("the test is over").await.unwrap();
    }

    #[test]
    fn rows_from_peers_are_not_counted_as_local() {
        let stream = |region, tablet, rows_applied| {
            let id = StreamId {
                region: RegionId(region),
                tablet,
            };
            let state = StreamState {
                range: RowRange::all(),
                contiguous_seq: 1,
                applied_hlc: Hlc::MIN,
                complete_hlc: Hlc::MIN,
                ahead: Vec::new(),
                quarantined_rows: 0,
                rows_applied,
            };
            (id, state)
        };
        let state = ReplicationState {
            rows_applied: 100,
            streams: [stream(2, 1, 10), stream(2, 2, 5), stream(3, 1, 7)].into(),
            ..ReplicationState::default()
        };
        assert_eq!(rows(&state), (78, BTreeMap::from([(2, 15), (3, 7)])));
    }
}
