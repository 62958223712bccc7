//! What this node says of itself: readiness, the status page, the answer to a neighbour's ping.

use crate::health::disk::DiskGauge;
use crate::settings::Settings;
use crate::tablets::registry::TabletRegistry;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tidemark_base::limits::MAX_SKEW_MS;
use tidemark_base::{NodeId, TabletId};
use tidemark_catalog::Catalog;
use tidemark_consensus::{FileLog, GroupStatus};
use tidemark_ops::Readiness;
use tidemark_runtime::coverage::CoverageMark;
use tidemark_runtime::{ClockVerdict, GaugeFamily, Metrics, SharedClock};
use tidemark_services::{DiskGuard, LeadingGroup, NodeInfo, Pong, TabletDirectory};
use tidemark_tablet::ReplicationState;

/// Everything about this node that others ask for.
pub struct NodeStatus {
    settings: Settings,
    catalog: Catalog,
    keeper: Arc<TabletRegistry>,
    disk: Arc<DiskGauge>,
    log: Arc<FileLog>,
    clock: SharedClock,
    clock_verdict: Arc<ClockVerdict>,
    registered: AtomicBool,
    stopping: AtomicBool,
    disk_free: GaugeFamily,
    log_bytes: GaugeFamily,
    tablets: GaugeFamily,
    quiescent: GaugeFamily,
    /// Bytes on disk of each tablet, as last measured: neighbours ask several times a second.
    tablet_bytes: Mutex<BTreeMap<TabletId, u64>>,
}

impl NodeStatus {
    /// Facts about a node that has just been built.
    pub fn new(
        settings: Settings,
        catalog: Catalog,
        keeper: Arc<TabletRegistry>,
        disk: Arc<DiskGauge>,
        log: Arc<FileLog>,
        (clock, clock_verdict): (SharedClock, Arc<ClockVerdict>),
        metrics: Metrics,
    ) -> NodeStatus {
        NodeStatus {
            settings,
            catalog,
            keeper,
            disk,
            log,
            clock,
            clock_verdict,
            registered: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            disk_free: metrics.gauge(
                "tidemark_disk_free_bytes",
                "Free bytes of the data directory's file system",
                &[],
            ),
            log_bytes: metrics.gauge("tidemark_raft_log_bytes", "Bytes of Raft log segments on disk", &[]),
            tablets: metrics.gauge("tidemark_replicas", "Replicas on this node, by role", &["role"]),
            quiescent: metrics.gauge(
                "tidemark_replicas_quiescent",
                "Replicas on this node that have nothing to do and send nothing",
                &[],
            ),
            tablet_bytes: Mutex::default(),
        }
    }

    /// The settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Wall time in milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Notes that the catalog knows this node.
    pub fn set_registered(&self) {
        self.registered.store(true, Ordering::Relaxed);
    }

    /// Notes that the node is going away: not ready from now on.
    pub fn set_stopping(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// Measures the disk, which can fill within a moment. Returns true if the disk guard's verdict changed.
    pub fn measure_disk(&self) -> bool {
        let changed = self.disk.measure();
        self.disk_free.plain().set(self.disk.free_bytes() as f64);
        self.log_bytes.plain().set(self.log.bytes_on_disk() as f64);
        changed
    }

    /// Measures the tablets.
    pub fn measure_tablets(&self) {
        let all = self.keeper.all();
        let leaders = all.iter().filter(|t| t.group().leadership().is_own()).count();
        self.tablets.with(&["leader"]).set(leaders as f64);
        let quiescent = all.iter().filter(|t| t.group().is_quiescent()).count();
        self.quiescent.plain().set(quiescent as f64);
        self.tablets.with(&["follower"]).set((all.len() - leaders) as f64);
        let bytes = all.iter().map(|t| (t.descriptor().tablet, t.engine().disk_bytes()));
        *self.tablet_bytes.lock() = bytes.collect();
    }

    /// Free bytes and the reserve, for log lines.
    pub fn disk(&self) -> &DiskGauge {
        &self.disk
    }

    /// The status page.
    pub fn status(&self) -> serde_json::Value {
        let tablets: Vec<serde_json::Value> = self
            .keeper
            .all()
            .iter()
            .map(|tablet| {
                let s = tablet.group().status();
                let (rows_local, rows_from) = rows(&tablet.replication_state());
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
            "region": self.settings.typed.region.name,
            "node": self.settings.node.0,
            "version": env!("CARGO_PKG_VERSION"),
            "catalog_leader": self.catalog.group().leader().map(|n| n.0),
            "disk_free_bytes": self.disk.free_bytes(),
            "disk_low": self.disk.is_low(),
            "raft_log_bytes": self.log.bytes_on_disk(),
            "error": self.error(),
            "tablets": tablets,
            "marks": marks(),
        })
    }

    /// What is wrong with this node, in words; empty = nothing.
    pub fn error(&self) -> String {
        let mut parts: Vec<String> = Vec::new();
        // Or its neighbours would hand back the leaderships that it has just handed over.
        if self.stopping.load(Ordering::Relaxed) {
            parts.push("stopping".into());
        }
        if let Some(why) = self.log.poisoned() {
            parts.push(format!("the Raft log is poisoned: {why}; restart this node"));
        }
        if self.log.stalled_no_space() {
            parts.push("the Raft log waits for disk space".into());
        }
        if self.disk.is_low() {
            parts.push(format!("disk low: {} bytes free", self.disk.free_bytes()));
        }
        if let Some(why) = self.clock_verdict.doubted(MAX_SKEW_MS) {
            parts.push(format!(
                "no writes are stamped here: {why}; mend the clock (is NTP running?)"
            ));
        }
        if let Some(why) = self.catalog.group().status().fault {
            parts.push(format!("the catalog replica stopped: {why}; restart this node"));
        }
        parts.extend(self.keeper.errors().into_iter().map(|(id, why)| format!("{id}: {why}")));
        parts.join("; ")
    }
}

/// Entries that a replica may lack and still be one that counts: it has them within a second or so.
const LACKING_MAX: u64 = 8_192;

/// Which replicas a leader could not rely on if it lost another one now. Whoever restarts the nodes one by one waits for them.
fn lacking(status: &GroupStatus) -> Option<String> {
    let last = status.last_index?;
    let lacks = |node: &NodeId| {
        let has = status.matched.get(node).copied().unwrap_or(0);
        has < status.purged_index.unwrap_or(0) || last.saturating_sub(has) > LACKING_MAX
    };
    let others = status.voters.iter().filter(|node| **node != status.node);
    let behind: Vec<String> = others.filter(|node| lacks(node)).map(NodeId::to_string).collect();
    (!behind.is_empty()).then(|| format!("{} must catch up: stop no other node", behind.join(", ")))
}

/// Row mutations that a replica has applied: those that its own region made, and those of its peers, by the number of the region
/// that they came from. Both are part of the replicated state and outlive the process, so that what was made can be compared with what
/// arrived (O13). The count of a link goes with the link: what came over it counts as made here from then on.
fn rows(state: &ReplicationState) -> (u64, BTreeMap<u16, u64>) {
    let mut from: BTreeMap<u16, u64> = BTreeMap::new();
    for (stream, at) in &state.streams {
        *from.entry(stream.region.0).or_default() += at.rows_applied;
    }
    (state.row_entries.saturating_sub(from.values().sum()), from)
}

/// Rare events since the process started: what a test run of real servers looks for.
fn marks() -> serde_json::Value {
    let all = CoverageMark::ALL
        .iter()
        .map(|mark| (mark.name().to_owned(), tidemark_runtime::coverage::count(*mark).into()));
    serde_json::Value::Object(all.collect())
}

impl Readiness for NodeStatus {
    fn lost(&self) -> Option<String> {
        let why = self.log.poisoned()?;
        Some(format!("the Raft log takes nothing more: {why}"))
    }

    fn ready(&self) -> Result<(), String> {
        if self.stopping.load(Ordering::Relaxed) {
            return Err("stopping".into());
        }
        if self.catalog.group().leader().is_none() {
            return Err("the catalog has no leader: are most of the seed nodes up?".into());
        }
        if !self.registered.load(Ordering::Relaxed) {
            return Err("not registered in the catalog yet".into());
        }
        if !self.keeper.has_caught_up() {
            return Err("some tablets of this node have not started yet".into());
        }
        let leaderless = self
            .keeper
            .all()
            .iter()
            .filter(|t| t.group().leader().is_none())
            .count();
        if leaderless > 0 {
            return Err(format!("{leaderless} tablets of this node have no leader"));
        }
        match self.log.poisoned() {
            Some(why) => Err(format!("the Raft log is poisoned: {why}")),
            None => Ok(()),
        }
    }
}

impl NodeInfo for NodeStatus {
    fn pong(&self) -> Pong {
        let all = self.keeper.all();
        let bytes = self.tablet_bytes.lock();
        let leading = all
            .iter()
            .map(|tablet| (tablet.group().leadership(), tablet))
            .filter(|(leadership, _)| leadership.is_own())
            .map(|(leadership, tablet)| LeadingGroup {
                group: tablet.group().id(),
                term: leadership.term,
                disk_bytes: bytes.get(&tablet.descriptor().tablet).copied().unwrap_or(0),
                error: tablet
                    .error()
                    .or_else(|| lacking(&tablet.group().status()))
                    .unwrap_or_default(),
            })
            .collect();
        drop(bytes);
        Pong {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            now_ms: self.clock.now_ms(),
            tablets: all.len() as u32,
            disk_used_bytes: self.disk.used_bytes(),
            disk_free_bytes: self.disk.free_bytes(),
            error: self.error(),
            leading,
        }
    }
}

impl DiskGuard for NodeStatus {
    fn is_low(&self) -> bool {
        self.disk.is_low() || self.log.stalled_no_space()
    }

    fn is_low_for_peers(&self) -> bool {
        self.disk.free_bytes() < self.disk.reserve_bytes() / 2 || self.log.stalled_no_space()
    }

    fn explain(&self) -> String {
        // It may be read in another region.
        format!(
            "{} bytes are free on {} where {} are kept in reserve ({})",
            self.disk.free_bytes(),
            self.settings.node,
            self.disk.reserve_bytes(),
            self.settings.typed.node.data_dir.display()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serve::Node;
    use crate::settings;
    use tidemark_base::{RegionId, RowRange};
    use tidemark_tablet::{StreamId, StreamState};

    #[test]
    fn a_replica_that_lacks_much_is_named() {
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
        let said = lacking(&status).unwrap();
        assert!(said.starts_with("n3, n4 must catch up"), "{said}");
        let well = status.matched.keys().map(|node| (*node, 100_000)).collect();
        let voters = (1..=3).map(NodeId).collect();
        assert_eq!(
            lacking(&GroupStatus {
                matched: well,
                voters,
                ..status
            }),
            None
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_that_stops_is_given_no_leadership_back() {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::start(settings::alone_in(dir.path())).await.unwrap();
        assert_eq!(node.status().pong().error, "");
        node.status().set_stopping();
        assert_eq!(node.status().pong().error, "stopping");
        node.stop("the test is over").await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_clock_that_is_not_believed_is_trouble_of_its_node() {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::start(settings::alone_in(dir.path())).await.unwrap();
        let status = node.status();
        let is_said = || {
            status.clock_verdict.doubt("it is an hour ahead");
            status.error().contains("it is an hour ahead")
        };
        // The node may find its clock right just between the two, but not twice in a row.
        assert!((0..2).any(|_| is_said()));
        node.stop("the test is over").await.unwrap();
    }

    #[test]
    fn what_came_from_peers_was_not_made_here() {
        let stream = |region, tablet, rows_applied| {
            let id = StreamId {
                region: RegionId(region),
                tablet,
            };
            let state = StreamState {
                range: RowRange::all(),
                contiguous_seq: 1,
                applied_hlc: 0,
                complete_hlc: 0,
                ahead: Vec::new(),
                quarantined_rows: 0,
                rows_applied,
            };
            (id, state)
        };
        let state = ReplicationState {
            row_entries: 100,
            streams: [stream(2, 1, 10), stream(2, 2, 5), stream(3, 1, 7)].into(),
            ..ReplicationState::default()
        };
        assert_eq!(rows(&state), (78, BTreeMap::from([(2, 15), (3, 7)])));
    }
}
