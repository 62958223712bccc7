//! What this node knows of the running region: each node's latest response to a ping.

use crate::budgets::NodeBudgets;
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{GroupId, NodeId, TabletId};
use tidemark_catalog::access::Validity;
use tidemark_runtime::ClockState;

/// A tablet's Raft group that a node reports itself as leading.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeadingGroup {
    /// The tablet's Raft group.
    pub group: GroupId,
    /// The leader's term.
    pub term: u64,
    /// The index of the last entry that it has applied.
    pub applied: u64,
    /// Size of the replica on disk.
    pub disk_bytes: u64,
    /// The voters, ascending; during a membership change, the old and the new ones.
    pub voters: Vec<NodeId>,
    /// The members that have caught up with the log, the leader included. Empty until the leader has committed an entry
    /// of its term. An idle group does not notice that a member has stopped.
    pub caught_up: Vec<NodeId>,
}

/// A node's response to a ping.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pong {
    /// The node's software version.
    pub version: String,
    /// The node's wall clock, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// How that clock relates to its own past.
    pub clock_state: ClockState,
    /// Number of replicas on the node.
    pub tablets: u32,
    /// Used space on the file system of the data directory.
    pub disk_used_bytes: u64,
    /// Free space on that file system.
    pub disk_free_bytes: u64,
    /// A description of the node's problem; empty if it is healthy.
    pub error: String,
    /// The groups that the node leads.
    pub leading: Vec<LeadingGroup>,
    /// The node rejects writes for lack of disk space.
    pub disk_low: bool,
    /// The node's replicas that have damaged files.
    pub damaged: Vec<TabletId>,
    /// The node's replicas that were reset and do not vote yet.
    pub catching_up: Vec<TabletId>,
    /// What the health checks need to know besides.
    pub health: NodeHealth,
}

/// A node's report on itself, for [`crate::health`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeHealth {
    /// The node is shutting down.
    pub stopping: bool,
    /// Why it cannot use its disk: the Raft log is poisoned, or the disk makes no progress. Empty if it can.
    pub disk_error: String,
    /// Why its clock is not trusted; empty if it is.
    pub clock_error: String,
    /// See [`RegionState::clock_offset_ms`].
    pub clock_offset_ms: i64,
    /// A suffix for a low disk that names large replication backlogs.
    pub disk_backlog: String,
    /// The nodes that did not respond to its latest ping.
    pub unreachable: Vec<NodeId>,
    /// The node's replicas that have stopped, cannot start or make no progress, with their errors.
    pub failed: BTreeMap<GroupId, String>,
    /// The node's replicas that know no leader, have not started, or are retired.
    pub leaderless: BTreeSet<GroupId>,
    /// The revision of its view of the catalog.
    pub catalog_revision: u64,
    /// The catalog's voters, as far as it knows.
    pub catalog_voters: Vec<NodeId>,
    /// The catalog's group, if it leads it.
    pub catalog_leading: Option<LeadingGroup>,
    /// What is wrong with its own TLS files: they expire soon, have expired or cannot be reloaded. Empty if nothing is.
    pub certificate_warning: String,
    /// The nodes whose latest ping failed because of a certificate, with the error.
    pub tls_errors: BTreeMap<NodeId, String>,
    /// The node's free disk space beyond the reserve.
    pub disk_spare_bytes: u64,
    /// The groups whose snapshots it has rejected for lack of space.
    pub lacks_space_for: Vec<GroupId>,
    /// Why it cannot reload its JWT keys; empty if it can.
    pub jwt_keys_error: String,
    /// The credentials that it has seen in use, and that expire soon or have expired.
    pub expiring_credentials: Vec<ExpiringCredential>,
    /// The newest credentials that it has seen, by a hash of their holder. They replace those that other nodes saw.
    pub newest_credentials: BTreeMap<u64, Validity>,
    /// The node's disk has been too slow to commit in time, and has not recovered yet.
    pub disk_slow: bool,
    /// The linked peer regions that have responded to it recently.
    pub reached_peers: BTreeSet<String>,
    /// The linked peer regions that the node has failed to reach while other nodes did. A peer stays listed until the
    /// node has recovered.
    pub lost_peers: BTreeSet<String>,
    /// The node's most urgent outage budgets.
    pub budgets: NodeBudgets,
    /// The tables with a witness whose writes have stopped, as far as it sees.
    pub stopped_writes: Vec<tidemark_catalog::WriteStop>,
    /// The holes of the rollups whose first tablet it leads, by the rollup's name.
    pub rollup_holes: BTreeMap<String, tidemark_base::rollup::Hole>,
    /// The fastest of its recent pings to each node.
    pub round_trips: BTreeMap<NodeId, Duration>,
    /// Whether it lacks CPU.
    pub cpu: CpuPressure,
}

/// The signs that a node lacks CPU. What is unknown is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuPressure {
    /// The share of the recent scheduling periods in which its cgroup stopped it.
    pub throttled_percent: u32,
    /// Its cores, or the limit of its cgroup if that is lower.
    pub limit_millicores: u32,
    /// What it used in those periods.
    pub used_millicores: u32,
    /// See [`tidemark_runtime::RunQueue::delay`].
    pub run_queue_delay: Duration,
    /// See [`tidemark_runtime::Pauses::typical`].
    pub pause: Duration,
}

/// A credential that is in use, and expires soon or has expired.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpiringCredential {
    /// The credential's holder, such as `token:ingest`.
    pub principal: String,
    /// When it expires, in milliseconds since the Unix epoch.
    pub expires_ms: u64,
    /// When the node last saw it.
    pub used_ms: u64,
    /// The text of the problem.
    pub message: String,
    /// The operator's next step.
    pub action: String,
}

/// One node as this node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeObservation {
    /// The node's response in the latest round; `None` if there was none.
    pub pong: Option<Arc<Pong>>,
    /// How long it has responded in every round, or in none. At most the time since this node began to ping it.
    pub unchanged_for: Duration,
}

/// The result of the latest round of pings, this node included.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observations {
    /// The nodes of the catalog at that time.
    pub nodes: BTreeMap<NodeId, NodeObservation>,
    /// The tablets' sizes in earlier rounds, less 2 % for each round since.
    pub earlier_bytes: BTreeMap<TabletId, u64>,
    /// The nodes whose disks are low, and for how long they have reported that in every round.
    pub low_for: BTreeMap<NodeId, Duration>,
}

impl Observations {
    /// The node's latest response, unless it is silent.
    pub fn pong(&self, node: NodeId) -> Option<&Pong> {
        self.nodes.get(&node)?.pong.as_deref()
    }

    /// The node and report of each tablet's latest leader.
    pub fn leaders(&self) -> BTreeMap<TabletId, (NodeId, &LeadingGroup)> {
        let mut leaders: BTreeMap<TabletId, (NodeId, &LeadingGroup)> = BTreeMap::new();
        for (node, observation) in &self.nodes {
            for led in observation.pong.iter().flat_map(|pong| &pong.leading) {
                let latest = leaders.entry(TabletId(led.group.0)).or_insert((*node, led));
                if latest.1.term <= led.term {
                    *latest = (*node, led);
                }
            }
        }
        leaders
    }

    /// The size of each tablet, for placement. It falls slowly, because a tablet may have no leader for a moment, or a
    /// new one that has not flushed yet.
    pub(crate) fn tablet_bytes(&self) -> BTreeMap<TabletId, u64> {
        let mut sizes = self.earlier_bytes.clone();
        for (tablet, (_, led)) in self.leaders() {
            let size = sizes.entry(tablet).or_default();
            *size = led.disk_bytes.max(*size);
        }
        sizes
    }

    /// True if the node reports its replica as damaged.
    pub fn is_damaged(&self, node: NodeId, tablet: TabletId) -> bool {
        self.pong(node).is_some_and(|pong| pong.damaged.contains(&tablet))
    }

    /// True if the node responds, can use its disk, and reports its replica neither as damaged nor as catching up after
    /// a reset.
    pub fn is_intact(&self, node: NodeId, tablet: TabletId) -> bool {
        let is_intact = |pong: &Pong| !pong.damaged.contains(&tablet) && !pong.catching_up.contains(&tablet);
        self.is_working(node) && self.pong(node).is_some_and(is_intact)
    }

    /// True if the node responds and can use its disk.
    pub fn is_working(&self, node: NodeId) -> bool {
        self.pong(node).is_some_and(|pong| pong.health.disk_error.is_empty())
    }

    /// True if the node responds and reports a slow disk.
    pub(crate) fn is_slow(&self, node: NodeId) -> bool {
        self.pong(node).is_some_and(|pong| pong.health.disk_slow)
    }

    /// The responses of all nodes but `own`.
    pub(crate) fn others(&self, own: NodeId) -> impl Iterator<Item = (NodeId, &Pong)> {
        let others = self.nodes.iter().filter(move |(node, _)| **node != own);
        others.filter_map(|(node, seen)| Some((*node, seen.pong.as_deref()?)))
    }

    /// True if `node` did not respond to the latest ping, but `other` did and reaches it.
    pub fn is_reachable_only_through(&self, node: NodeId, other: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|seen| seen.pong.is_none())
            && self
                .pong(other)
                .is_some_and(|pong| !pong.health.unreachable.contains(&node))
    }

    /// The observations after a round that ended `elapsed` after the previous one.
    pub(crate) fn next(&self, round: impl Iterator<Item = (NodeId, Option<Pong>)>, elapsed: Duration) -> Observations {
        let observe = |(node, pong): (NodeId, Option<Pong>)| {
            let before = self
                .nodes
                .get(&node)
                .filter(|before| before.pong.is_some() == pong.is_some());
            let observation = NodeObservation {
                pong: pong.map(Arc::new),
                unchanged_for: before.map_or(Duration::ZERO, |before| before.unchanged_for + elapsed),
            };
            (node, observation)
        };
        let faded = self
            .tablet_bytes()
            .into_iter()
            .map(|(tablet, bytes)| (tablet, bytes / 50 * 49));
        let nodes: BTreeMap<NodeId, NodeObservation> = round.map(observe).collect();
        let mut low_for = BTreeMap::new();
        for (node, seen) in &nodes {
            if seen.pong.as_ref().is_some_and(|pong| pong.disk_low) {
                let before = self.low_for.get(node);
                low_for.insert(*node, before.map_or(Duration::ZERO, |before| *before + elapsed));
            }
        }
        Observations {
            nodes,
            low_for,
            earlier_bytes: faded.filter(|(_, bytes)| *bytes > 0).collect(),
        }
    }
}

/// The latest [`Observations`] and what is derived from them. The liveness and health loops write it; clones share it.
#[derive(Clone, Debug, Default)]
pub struct RegionState(Arc<RwLock<Latest>>);

#[derive(Debug, Default)]
struct Latest {
    observations: Arc<Observations>,
    /// The monotonic time of the observations.
    observed_at: Option<Duration>,
    clock_offset_ms: i64,
    operation_ages: Arc<BTreeMap<TabletId, Duration>>,
}

impl RegionState {
    /// The latest observations; empty before the first round.
    pub fn get(&self) -> Arc<Observations> {
        self.0.read().observations.clone()
    }

    /// Returns the age of the observations at the monotonic time `now`.
    pub fn age(&self, now: Duration) -> Duration {
        now.saturating_sub(self.0.read().observed_at.unwrap_or(now))
    }

    /// How far this node's clock is ahead of the region's median, beyond the error of the measurement.
    pub fn clock_offset_ms(&self) -> i64 {
        self.0.read().clock_offset_ms
    }

    /// How long this node has seen each tablet's current operation.
    pub fn operation_ages(&self) -> Arc<BTreeMap<TabletId, Duration>> {
        self.0.read().operation_ages.clone()
    }

    pub(crate) fn set(&self, observations: Observations, now: Duration, clock_offset_ms: i64) {
        let mut latest = self.0.write();
        latest.observations = Arc::new(observations);
        (latest.observed_at, latest.clock_offset_ms) = (Some(now), clock_offset_ms);
    }

    pub(crate) fn set_operation_ages(&self, ages: BTreeMap<TabletId, Duration>) {
        self.0.write().operation_ages = Arc::new(ages);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_counts_as_low_since_it_last_had_space() {
        let (node, second) = (NodeId(1), Duration::from_secs(1));
        let mut observed = Observations::default();
        let seconds = [true, true, false, true].map(|disk_low| {
            let pong = Pong {
                disk_low,
                ..Pong::default()
            };
            observed = observed.next([(node, Some(pong))].into_iter(), second);
            observed.low_for.get(&node).map(Duration::as_secs)
        });
        assert_eq!(seconds, [Some(0), Some(1), None, Some(0)]);
    }

    /// A tablet that lost its size would count as empty, and move back to a full disk to even out the counts.
    #[test]
    fn a_tablet_keeps_its_size_while_a_new_leader_has_not_flushed() {
        let round = |before: &Observations, disk_bytes| {
            let leading = vec![LeadingGroup {
                disk_bytes,
                ..LeadingGroup::default()
            }];
            let pong = Pong {
                leading,
                ..Pong::default()
            };
            before.next([(NodeId(1), Some(pong))].into_iter(), Duration::ZERO)
        };
        let sizes = |observed: &Observations| Vec::from_iter(observed.tablet_bytes().into_values());
        let mut observed = round(&round(&Observations::default(), 1_000), 0);
        assert_eq!(sizes(&observed), [980]);
        for _ in 0..100 {
            observed = round(&observed, 400);
        }
        assert_eq!(sizes(&observed), [400]);
    }
}
