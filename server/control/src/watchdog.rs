//! Decides whether this node makes progress, and when it should exit (INV-102, ADR 66).
//!
//! ```text
//! one disk operation pending for 4 s    the node reports a stalled disk, and leaves its leaderships (`liveness`)
//! ... while most nodes work, for 2.5 s  it is neither ready nor alive for its probes
//! ... for up to 30 s                    it exits, and is replaced like a dead node
//! one apply pending for 10 s            the replica is reported as failed, and leaves its leadership
//! late disk operations for 10 s of 15   the node reports a slow disk, and leaves its leaderships (`leader_balance`)
//! only others reach a peer, as long     it reports the peer as lost, and leaves its leaderships
//! ```
//! A slow disk is no reason to exit. When all disks stall, no node would gain from another's exit, so none exits. Time
//! is counted in rounds, so that a pause of the process is no stall.
//!
//! The disk is judged by its syncs and not by the latency of commits, which also rises with queues and a busy CPU. A
//! route is judged by the polls of the peer's clock and not by shipping, because a node without leaderships ships
//! nothing and could never recover.

use crate::region::Observations;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};
use tidemark_catalog::CatalogView;

/// The time between two rounds.
pub const INTERVAL: Duration = Duration::from_millis(500);
/// How long only this node must have a fault before it counts as unfit. By then, the other nodes have reported a stall
/// that began at the same time.
pub(crate) const CONFIRMATION: Duration = Duration::from_millis(2_500);
const DISK_STALL: Duration = Duration::from_secs(4);
/// Longer than for the disk, because apply also waits for compactions.
const APPLY_STALL: Duration = Duration::from_secs(10);
/// A node stays unfit for leaderships for this long after a stall, so that they do not go back and forth.
const PROBATION: Duration = Duration::from_secs(10);
/// How long a node with a poisoned log stays to report it.
const POISONED_EXIT: Duration = Duration::from_secs(10);
/// The bounds for `cluster.dead_node_timeout` as the time after which a stalled node exits.
const STALLED_EXIT: (Duration, Duration) = (Duration::from_secs(15), Duration::from_secs(30));
/// A disk operation that is pending for this long is late.
const LATE: Duration = Duration::from_secs(1);
/// A [`Window`] is in doubt, fails and recovers at these amounts of bad time within these periods.
const DOUBT: Threshold = Threshold {
    bad: Duration::from_secs(5),
    period: Duration::from_secs(15),
};
const FAILURE: Threshold = Threshold {
    bad: Duration::from_secs(10),
    period: Duration::from_secs(15),
};
const RECOVERY: Threshold = Threshold {
    bad: Duration::from_secs(3),
    period: Duration::from_secs(30),
};

/// A [`Window`] reaches a threshold if at least `bad` of the latest `period` was bad.
#[derive(Clone, Copy)]
struct Threshold {
    bad: Duration,
    period: Duration,
}

/// Something that must make progress while it has work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Activity {
    /// The periodic write, sync and read of a small file.
    Probe,
    /// The writer of the Raft log.
    Log,
    /// A read of a data file, by a number that identifies it while it hangs.
    Read(u64),
    /// A replica's apply.
    Apply(GroupId),
}

/// Which nodes of this region a peer region has responded to recently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// This node.
    Here,
    /// The peer has responded only to other nodes.
    Elsewhere,
    /// None: the link or the peer is down.
    Nowhere,
}

/// What one round has found.
#[derive(Clone, Debug, Default)]
pub struct Inputs {
    /// Each activity that has work, with a number that changes when it makes progress.
    pub pending: BTreeMap<Activity, u64>,
    /// Why the last probe failed.
    pub probe_error: Option<String>,
    /// Why the Raft log is poisoned.
    pub log_error: Option<String>,
    /// Why the catalog's replica has stopped. Only a restart reopens it.
    pub catalog_error: Option<String>,
    /// See [`others_work`].
    pub others_work: bool,
    /// See [`reach_of_peers`].
    pub peers: BTreeMap<String, Reach>,
}

/// The result of a round.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Why the node cannot use its disk.
    pub disk_error: Option<String>,
    /// The replicas whose apply is stuck, with a description.
    pub stalled: BTreeMap<GroupId, String>,
    /// The disk has stalled recently, or may turn out to be slow.
    pub is_on_probation: bool,
    /// See [`crate::NodeHealth::disk_slow`].
    pub disk_slow: bool,
    /// See [`crate::NodeHealth::reached_peers`].
    pub reached_peers: BTreeSet<String>,
    /// See [`crate::NodeHealth::lost_peers`].
    pub lost_peers: BTreeSet<String>,
    /// Why the node should get no requests.
    pub unfit: Option<String>,
    /// The node should exit, for the reason in `unfit`.
    pub must_exit: bool,
}

/// True if a majority of the region's nodes works without this one.
pub fn others_work(observed: &Observations, own: NodeId) -> bool {
    let working = observed
        .nodes
        .keys()
        .filter(|node| **node != own && observed.is_working(**node));
    working.count() > observed.nodes.len() / 2
}

/// The reach of each peer that some table ships to. `reached` are the peers that have responded to this node.
pub fn reach_of_peers(
    view: &CatalogView,
    observed: &Observations,
    own: NodeId,
    reached: &BTreeSet<String>,
) -> BTreeMap<String, Reach> {
    let links = view.tables.values().flat_map(|table| table.live_links());
    let linked: BTreeSet<&String> = links.map(|(peer, _)| peer).collect();
    let reach = |peer: &String| {
        let mut others = observed.others(own);
        if reached.contains(peer) {
            Reach::Here
        } else if others.any(|(_, pong)| pong.health.reached_peers.contains(peer)) {
            Reach::Elsewhere
        } else {
            Reach::Nowhere
        }
    };
    linked.into_iter().map(|peer| (peer.clone(), reach(peer))).collect()
}

/// The recent rounds of a disk or a route. Failing takes more than a bad moment, and recovering more than a good one.
#[derive(Clone, Copy, Debug, Default)]
struct Window {
    /// A bit for each round, set if it was bad. The latest is the lowest.
    rounds: u64,
    has_failed: bool,
}

impl Window {
    /// Adds a round, and marks the last `bad` time as bad.
    fn push(&mut self, bad: Duration) {
        self.rounds = (self.rounds << 1) | Window::mask(bad);
        self.has_failed &= self.reaches(RECOVERY);
    }

    fn judge(&mut self) {
        self.has_failed |= self.reaches(FAILURE);
    }

    fn reaches(&self, threshold: Threshold) -> bool {
        INTERVAL * (self.rounds & Window::mask(threshold.period)).count_ones() >= threshold.bad
    }

    /// The bits of the rounds within `time`, which is at most 63 rounds.
    fn mask(time: Duration) -> u64 {
        (1_u64 << (time.as_millis() / INTERVAL.as_millis())) - 1
    }
}

/// The state between rounds.
#[derive(Debug)]
pub struct Watchdog {
    exit_after: Duration,
    /// The progress of each pending activity, and for how long it has been the same.
    unchanged: BTreeMap<Activity, (u64, Duration)>,
    /// How long the node has had a fault while the others worked.
    alone_for: Duration,
    poisoned_for: Duration,
    probation_left: Duration,
    /// The late operations of the log, and those of the probe, which also runs while there is nothing to commit.
    disk: [(Activity, Window); 2],
    routes: BTreeMap<String, Window>,
}

impl Watchdog {
    /// `dead_node_timeout` is the setting of that name.
    pub fn new(dead_node_timeout: Duration) -> Watchdog {
        Watchdog {
            exit_after: dead_node_timeout.clamp(STALLED_EXIT.0, STALLED_EXIT.1),
            unchanged: BTreeMap::new(),
            alone_for: Duration::ZERO,
            poisoned_for: Duration::ZERO,
            probation_left: Duration::ZERO,
            disk: [Activity::Log, Activity::Probe].map(|activity| (activity, Window::default())),
            routes: BTreeMap::new(),
        }
    }

    /// Runs one round, [`INTERVAL`] after the last.
    pub fn observe(&mut self, inputs: Inputs) -> Verdict {
        let age = |(activity, progress): (Activity, u64)| {
            let before = self.unchanged.get(&activity).filter(|(before, _)| *before == progress);
            (
                activity,
                (progress, before.map_or(Duration::ZERO, |(_, age)| *age + INTERVAL)),
            )
        };
        self.unchanged = inputs.pending.into_iter().map(age).collect();
        self.observe_disk();
        self.observe_routes(&inputs.peers);
        let stall = self.disk_stall(inputs.probe_error.as_deref());
        self.probation_left = match stall {
            Some(_) => PROBATION,
            None => self.probation_left.saturating_sub(INTERVAL),
        };
        let poisoned = inputs.log_error.map(|why| format!("the Raft log is poisoned: {why}"));
        let catalog = inputs
            .catalog_error
            .map(|why| format!("the catalog's replica has stopped: {why}"));
        let fault = stall.clone().or(catalog).filter(|_| inputs.others_work);
        let grow = |time: Duration, goes_on: bool| if goes_on { time + INTERVAL } else { Duration::ZERO };
        self.alone_for = grow(self.alone_for, fault.is_some());
        self.poisoned_for = grow(self.poisoned_for, poisoned.is_some());
        // Disks that slow down together fail some seconds apart. The last must not get the first one's leaderships.
        let is_in_doubt = self.disk.iter().any(|(_, window)| window.reaches(DOUBT));
        let reached = inputs.peers.iter().filter(|(_, reach)| **reach == Reach::Here);
        let lost = self.routes.iter().filter(|(_, window)| window.has_failed);
        Verdict {
            stalled: self.apply_stalls(),
            is_on_probation: is_in_doubt || !self.probation_left.is_zero(),
            disk_slow: self.disk.iter().any(|(_, window)| window.has_failed),
            reached_peers: reached.map(|(peer, _)| peer.clone()).collect(),
            lost_peers: lost.map(|(peer, _)| peer.clone()).collect(),
            unfit: poisoned.clone().or(fault.filter(|_| self.alone_for > CONFIRMATION)),
            must_exit: self.poisoned_for > POISONED_EXIT || self.alone_for + DISK_STALL > self.exit_after,
            disk_error: poisoned.or(stall),
        }
    }

    fn observe_disk(&mut self) {
        for (activity, window) in &mut self.disk {
            let age = self.unchanged.get(&*activity).map_or(Duration::ZERO, |(_, age)| *age);
            window.push(if age >= LATE { LATE + INTERVAL } else { Duration::ZERO });
            // Only as a further operation turns late, so that a single stall never counts, however long it is.
            if age == LATE {
                window.judge();
            }
        }
    }

    fn observe_routes(&mut self, peers: &BTreeMap<String, Reach>) {
        self.routes.retain(|peer, _| peers.contains_key(peer));
        for (peer, reach) in peers {
            let window = self.routes.entry(peer.clone()).or_default();
            let is_bad = match reach {
                Reach::Here => false,
                Reach::Elsewhere => true,
                // It proves neither a fault of this node nor its recovery.
                Reach::Nowhere => window.has_failed,
            };
            window.push(if is_bad { INTERVAL } else { Duration::ZERO });
            window.judge();
        }
    }

    fn disk_stall(&self, probe_error: Option<&str>) -> Option<String> {
        let describe = |(activity, (_, age)): (&Activity, &(u64, Duration))| match activity {
            _ if *age < DISK_STALL => None,
            Activity::Probe => Some((*age, probe_error.unwrap_or("a write, sync or read does not return"))),
            Activity::Log => Some((*age, "the Raft log cannot be synced, or cannot open a file")),
            Activity::Read(_) => Some((*age, "a read of a data file does not return")),
            Activity::Apply(_) => None,
        };
        let (age, cause) = self.unchanged.iter().find_map(describe)?;
        Some(format!(
            "its disk has made no progress for {} s: {cause}",
            age.as_secs()
        ))
    }

    fn apply_stalls(&self) -> BTreeMap<GroupId, String> {
        let describe = |(activity, (_, age)): (&Activity, &(u64, Duration))| match activity {
            Activity::Apply(group) if *age >= APPLY_STALL => Some((
                *group,
                format!("it has applied no committed entry for {} s", age.as_secs()),
            )),
            _ => None,
        };
        self.unchanged.iter().filter_map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict of each round of two minutes. `progress` maps a round's number to that of the activity.
    fn run(activity: Activity, others_work: impl Fn(u64) -> bool, progress: impl Fn(u64) -> u64) -> Vec<Verdict> {
        let mut watchdog = Watchdog::new(Duration::from_secs(300));
        let round = |at| {
            watchdog.observe(Inputs {
                pending: BTreeMap::from([(activity, progress(at))]),
                others_work: others_work(at),
                ..Inputs::default()
            })
        };
        (0..240).map(round).collect()
    }

    fn first_second(verdicts: &[Verdict], has: impl Fn(&Verdict) -> bool) -> Option<f64> {
        verdicts.iter().position(has).map(|round| round as f64 / 2.0)
    }

    #[test]
    fn a_hung_disk_is_reported_and_then_ends_the_node() {
        for activity in [Activity::Log, Activity::Probe, Activity::Read(1)] {
            let verdicts = run(activity, |_| true, |_| 7);
            assert_eq!(first_second(&verdicts, |v| v.disk_error.is_some()), Some(4.0));
            assert_eq!(first_second(&verdicts, |v| v.unfit.is_some()), Some(6.5));
            assert_eq!(first_second(&verdicts, |v| v.must_exit), Some(30.0));
        }
    }

    #[test]
    fn a_slow_disk_is_no_reason_to_exit() {
        let every_three_seconds = run(Activity::Log, |_| true, |round| round / 6);
        assert!(
            every_three_seconds
                .iter()
                .all(|v| v.disk_error.is_none() && v.unfit.is_none() && !v.must_exit)
        );
        let every_twenty = run(Activity::Log, |_| true, |round| round / 40);
        assert!(every_twenty[8..].iter().all(|v| v.is_on_probation && !v.must_exit));
    }

    #[test]
    fn a_crawling_disk_is_slow_without_a_break() {
        for (seconds, since) in [(2, 11.0), (3, 10.0), (5, 11.0), (6, 13.0)] {
            let verdicts = run(Activity::Log, |_| true, |round| round / (2 * seconds));
            assert_eq!(first_second(&verdicts, |v| v.disk_slow), Some(since), "{seconds}");
            assert!(verdicts[26..].iter().all(|v| v.disk_slow), "{seconds}");
        }
    }

    /// An idle node has only the probe, which pauses for a second after each attempt.
    #[test]
    fn the_probe_finds_a_crawling_disk_and_first_puts_it_on_probation() {
        for (seconds, since) in [(3, 13.0), (5, 13.0), (6, 15.0)] {
            let period = 2 * seconds + 2;
            let progress = |round: u64| {
                if round % period < 2 * seconds {
                    round / period
                } else {
                    1_000 + round
                }
            };
            let verdicts = run(Activity::Probe, |_| true, progress);
            assert_eq!(first_second(&verdicts, |v| v.disk_slow), Some(since), "{seconds}");
            assert!(verdicts[12..].iter().all(|v| v.is_on_probation), "{seconds}");
            assert!(verdicts[30..].iter().all(|v| v.disk_slow), "{seconds}");
        }
    }

    #[test]
    fn a_busy_disk_and_occasional_stalls_are_not_slow() {
        let patterns: [fn(u64) -> u64; 4] = [
            // Always busy, with syncs of a second.
            |round| round / 2,
            // One stall, of 5 s or of a minute.
            |round| round.max(9),
            |round| round.max(119),
            // A stall of 3 s every 10 s.
            |round| if round % 20 < 6 { round / 20 } else { 1_000 + round },
        ];
        for progress in patterns {
            assert!(run(Activity::Log, |_| true, progress).iter().all(|v| !v.disk_slow));
        }
    }

    #[test]
    fn a_slow_disk_recovers_only_after_a_long_good_time() {
        let is_good = |round: u64| (30..60).contains(&round) || round >= 90;
        let verdicts = run(
            Activity::Log,
            |_| true,
            |round| if is_good(round) { 1_000 + round } else { round / 6 },
        );
        assert!(verdicts[20..144].iter().all(|v| v.disk_slow));
        assert!(verdicts[144..].iter().all(|v| *v == Verdict::default()));
    }

    /// Whether west counts as lost at the end of each phase, whose length is in seconds.
    fn lost_after(phases: &[(Option<Reach>, u64)]) -> Vec<bool> {
        let (mut watchdog, mut lost) = (Watchdog::new(Duration::from_secs(300)), Vec::new());
        for &(reach, seconds) in phases {
            let inputs = Inputs {
                peers: reach.iter().map(|reach| ("west".to_owned(), *reach)).collect(),
                ..Inputs::default()
            };
            let mut verdict = Verdict::default();
            for _ in 0..2 * seconds {
                verdict = watchdog.observe(inputs.clone());
            }
            assert_eq!(verdict.reached_peers.contains("west"), reach == Some(Reach::Here));
            lost.push(verdict.lost_peers.contains("west"));
        }
        lost
    }

    #[test]
    fn a_peer_that_only_others_reach_is_lost_until_it_has_responded_for_long() {
        let [here, elsewhere, nowhere] = [Reach::Here, Reach::Elsewhere, Reach::Nowhere].map(Some);
        let phases = [
            (elsewhere, 9),
            (elsewhere, 1),
            (here, 10),
            (nowhere, 100),
            (here, 27),
            (here, 1),
        ];
        assert_eq!(lost_after(&phases), [false, true, true, true, true, false]);
        assert_eq!(
            lost_after(&[(elsewhere, 10), (None, 1)]),
            [true, false],
            "the link is removed"
        );
    }

    /// The nodes notice an outage and its end some seconds apart.
    #[test]
    fn an_outage_of_the_whole_link_is_no_fault_of_a_node() {
        let [here, elsewhere, nowhere] = [Reach::Here, Reach::Elsewhere, Reach::Nowhere].map(Some);
        for seconds in [2, 100] {
            let flaps = [(elsewhere, 2), (nowhere, seconds), (elsewhere, 5), (here, 6)].repeat(50);
            assert!(!lost_after(&flaps).contains(&true));
        }
    }

    #[test]
    fn nobody_exits_while_all_disks_stall_or_just_after() {
        let verdicts = run(Activity::Probe, |round| round >= 120, |_| 7);
        assert_eq!(first_second(&verdicts, |v| v.disk_error.is_some()), Some(4.0));
        assert_eq!(first_second(&verdicts, |v| v.unfit.is_some()), Some(62.5));
        assert_eq!(first_second(&verdicts, |v| v.must_exit), Some(86.0));
    }

    #[test]
    fn a_stuck_apply_concerns_only_its_replica() {
        let verdicts = run(Activity::Apply(GroupId(9)), |_| true, |_| 7);
        assert_eq!(
            first_second(&verdicts, |v| v.stalled.contains_key(&GroupId(9))),
            Some(10.0)
        );
        assert!(
            verdicts
                .iter()
                .all(|v| v.disk_error.is_none() && v.unfit.is_none() && !v.must_exit)
        );
    }
}
