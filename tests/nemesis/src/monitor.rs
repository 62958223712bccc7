//! Polls the servers' status pages for leaders, errors and coverage marks.
//!
//! A mark that is hit between the last poll and a kill -9 is missed. Runs are long enough for that not to matter.

use crate::cluster::{Cluster, NodeRef};
use crate::plan::Target;
use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_harness::ready::http_get;

/// Timeout of one poll.
const POLL_TIMEOUT: Duration = Duration::from_millis(700);

/// The relevant fields of a node's status page.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct NodeStatus {
    /// The node's ID.
    #[serde(default)]
    pub node: u64,
    /// The node's error, or empty if it is healthy.
    #[serde(default)]
    pub error: String,
    /// Whether the node rejects writes for lack of disk space.
    #[serde(default)]
    pub disk_low: bool,
    /// Replicas.
    #[serde(default)]
    pub tablets: Vec<ReplicaStatus>,
    /// The process's coverage marks, by name.
    #[serde(default)]
    pub marks: BTreeMap<String, u64>,
}

/// The status of one replica.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct ReplicaStatus {
    /// The tablet ID.
    pub tablet: u64,
    /// The tablet's table.
    #[serde(default)]
    pub table: String,
    /// The Raft role, such as `Leader` or `Follower`.
    pub role: String,
    /// The Raft term.
    pub term: u64,
    /// The applied index.
    #[serde(default)]
    pub applied: Option<u64>,
    /// The last log index.
    #[serde(default)]
    pub last: Option<u64>,
    /// The last purged log index.
    #[serde(default)]
    pub purged: Option<u64>,
    /// Row mutations that originated in this region.
    #[serde(default)]
    pub rows_local: u64,
    /// Row mutations received from peers, by region ID.
    #[serde(default)]
    pub rows_from: BTreeMap<u16, u64>,
}

/// A tablet's leader and term, ordered by recency. Colliding elections can produce two leaders with the same term
/// number, and the later one has the higher node ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Leadership {
    /// The term.
    pub term: u64,
    /// The node's ID.
    pub id: u64,
    /// Its machine; see [`NodeRef::node`].
    pub node: u64,
}

/// Leaders of a region's tablets.
pub type Leaders = BTreeMap<u64, Leadership>;

#[derive(Debug, Default)]
struct State {
    /// Each server's latest status, with the time of its request.
    statuses: BTreeMap<NodeRef, (Instant, NodeStatus)>,
    /// The latest leadership that each tablet's leader reported, by region.
    leaders: BTreeMap<usize, Leaders>,
    /// Marks of exited processes, and of running ones.
    marks_before: BTreeMap<String, u64>,
    marks_now: BTreeMap<NodeRef, BTreeMap<String, u64>>,
    changes: u64,
}

/// The latest observed state of all servers. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Monitor {
    state: Arc<Mutex<State>>,
}

impl Monitor {
    /// Polls every server at this interval until the future is dropped.
    pub async fn run(self, cluster: Arc<Cluster>, interval: Duration) {
        let pollers = cluster.machines().into_iter().map(|at| {
            let (cluster, monitor) = (cluster.clone(), self.clone());
            async move {
                loop {
                    let requested = Instant::now();
                    let response = http_get(cluster.admin(at), "/status");
                    if let Ok(Ok((200, body))) = tokio::time::timeout(POLL_TIMEOUT, response).await
                        && let Ok(status) = serde_json::from_str(&body)
                    {
                        monitor.record(at, requested, status);
                    }
                    tokio::time::sleep(interval).await;
                }
            }
        });
        futures::future::join_all(pollers).await;
    }

    fn record(&self, at: NodeRef, requested: Instant, status: NodeStatus) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        for tablet in status.tablets.iter().filter(|t| t.role == "Leader") {
            let new = Leadership {
                term: tablet.term,
                id: status.node,
                node: at.node,
            };
            let old = state
                .leaders
                .entry(at.region)
                .or_default()
                .entry(tablet.tablet)
                .or_insert(new);
            if new > *old {
                state.changes += u64::from(new.node != old.node);
                *old = new;
            }
        }
        // Marks only increase, so a lower count means that the process restarted.
        let before = state.marks_now.insert(at, status.marks.clone()).unwrap_or_default();
        if before
            .iter()
            .any(|(name, count)| status.marks.get(name).unwrap_or(&0) < count)
        {
            for (name, count) in before {
                *state.marks_before.entry(name).or_default() += count;
            }
        }
        state.statuses.insert(at, (requested, status));
        // A tablet that has split disappears from every node.
        let statuses = state.statuses.iter().filter(|(other, _)| other.region == at.region);
        let replicas = statuses.flat_map(|(_, (_, status))| &status.tablets);
        let listed: BTreeSet<u64> = replicas.map(|replica| replica.tablet).collect();
        let leaders = state.leaders.entry(at.region).or_default();
        leaders.retain(|tablet, _| listed.contains(tablet));
    }

    /// A server's latest status, if it is not older than `age`.
    pub fn status(&self, at: NodeRef, age: Duration) -> Option<NodeStatus> {
        let state = self.state.lock();
        let (when, status) = state.statuses.get(&at)?;
        (when.elapsed() <= age).then(|| status.clone())
    }

    /// A server's latest status, if it was requested after `since`.
    pub fn status_since(&self, at: NodeRef, since: Instant) -> Option<NodeStatus> {
        let state = self.state.lock();
        let (when, status) = state.statuses.get(&at)?;
        (*when > since).then(|| status.clone())
    }

    /// Waits for a status from each server that was requested after this call.
    pub async fn fresh_statuses(&self, of: &[NodeRef], limit: Duration) -> Result<Vec<(NodeRef, NodeStatus)>> {
        let since = Instant::now();
        loop {
            let statuses = of.iter().map(|at| Some((*at, self.status_since(*at, since)?)));
            if let Some(statuses) = statuses.collect() {
                return Ok(statuses);
            }
            ensure!(
                since.elapsed() < limit,
                "no status page of some of {of:?} within {limit:?}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// The self-reported leaders of a region's tablets.
    pub fn leaders(&self, region: usize) -> Leaders {
        self.state.lock().leaders.get(&region).cloned().unwrap_or_default()
    }

    /// The number of observed leader changes.
    pub fn leader_changes(&self) -> u64 {
        self.state.lock().changes
    }

    /// The coverage marks summed over all processes.
    pub fn marks(&self) -> BTreeMap<String, u64> {
        let state = self.state.lock();
        let mut all = state.marks_before.clone();
        for (name, count) in state.marks_now.values().flatten() {
            *all.entry(name.clone()).or_default() += count;
        }
        all
    }

    /// Resolves a role to the node that has it now.
    pub fn resolve(&self, target: Target, among: &[NodeRef]) -> Result<NodeRef> {
        let leaders = self.leaders(target.region());
        let led = |at: &&NodeRef| leaders.values().filter(|l| l.node == at.node).count();
        let at = match target {
            Target::Leader(_) => among.iter().max_by_key(led),
            Target::Follower(_) => among.iter().min_by_key(led),
            Target::Node(node) => among.iter().find(|at| **at == node),
        };
        at.copied().context("a region has nodes")
    }

    /// Drops the last status of a server that has left its region.
    pub fn forget(&self, at: NodeRef) {
        self.state.lock().statuses.remove(&at);
    }

    /// Waits until a tablet that `old` led in `before` has a new leader, and describes the change.
    pub async fn wait_for_leader_change(&self, old: NodeRef, before: &Leaders, limit: Duration) -> Option<String> {
        let began = Instant::now();
        loop {
            if let Some(change) = self.leader_change(old, before) {
                return Some(change);
            }
            if began.elapsed() >= limit {
                return None;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Like [`Monitor::wait_for_leader_change`], without waiting.
    pub fn leader_change(&self, old: NodeRef, before: &Leaders) -> Option<String> {
        let now = self.leaders(old.region);
        before
            .iter()
            .filter(|(_, l)| l.node == old.node)
            .find_map(|(tablet, was)| {
                let is = now.get(tablet)?;
                (is > was && is.node != was.node).then(|| {
                    format!(
                        "tablet {tablet}: leader n{} in term {}, then n{} in term {}",
                        was.node, was.term, is.node, is.term
                    )
                })
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(tablet: u64, role: &str, term: u64, tails: u64) -> NodeStatus {
        NodeStatus {
            tablets: vec![ReplicaStatus {
                tablet,
                role: role.into(),
                term,
                ..ReplicaStatus::default()
            }],
            marks: BTreeMap::from([("tail torn".to_owned(), tails)]),
            ..NodeStatus::default()
        }
    }

    #[test]
    fn leaders_follow_terms_not_response_order() {
        let monitor = Monitor::default();
        let at = |node| NodeRef { region: 0, node };
        monitor.record(at(1), Instant::now(), status(7, "Leader", 3, 0));
        let before = monitor.leaders(0);
        assert_eq!(monitor.resolve(Target::Leader(0), &[1, 2, 3].map(at)).unwrap(), at(1));
        assert_ne!(monitor.resolve(Target::Follower(0), &[1, 2, 3].map(at)).unwrap(), at(1));
        monitor.record(at(2), Instant::now(), status(7, "Leader", 5, 0));
        monitor.record(at(1), Instant::now(), status(7, "Leader", 3, 0));
        assert_eq!(monitor.resolve(Target::Leader(0), &[1, 2, 3].map(at)).unwrap(), at(2));
        assert!(
            monitor
                .leader_change(at(1), &before)
                .is_some_and(|s| s.contains("term 5"))
        );
        assert!(monitor.leader_change(at(3), &before).is_none());
        assert_eq!(monitor.leader_changes(), 1);
        let before = monitor.leaders(0);
        monitor.record(at(3), Instant::now(), status(7, "Leader", 5, 0));
        monitor.record(at(2), Instant::now(), status(7, "Leader", 5, 0));
        assert!(monitor.leader_change(at(2), &before).is_some(), "the election collided");
    }

    #[test]
    fn marks_of_processes_that_ended_still_count() {
        let monitor = Monitor::default();
        let at = NodeRef { region: 0, node: 1 };
        monitor.record(at, Instant::now(), status(1, "Follower", 1, 2));
        monitor.record(at, Instant::now(), status(1, "Follower", 1, 3));
        monitor.record(at, Instant::now(), status(1, "Follower", 1, 1));
        assert_eq!(monitor.marks()["tail torn"], 4);
    }
}
