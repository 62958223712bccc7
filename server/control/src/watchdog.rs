//! Decides whether this node makes progress, and when it should exit (INV-102, ADR 66).
//!
//! ```text
//! one disk operation pending for 4 s    the node reports a stalled disk, and leaves its leaderships (`liveness`)
//! ... while most nodes work, for 2.5 s  it is neither ready nor alive for its probes
//! ... for up to 30 s                    it exits, and is replaced like a dead node
//! one apply pending for 10 s            the replica is reported as failed, and leaves its leadership
//! ```
//! A slow disk completes its operations, so it never counts. When all disks stall, no node would gain from another's
//! exit, so none exits. Time is counted in rounds, so that a pause of the process is no stall.

use crate::region::Observations;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::{GroupId, NodeId};

/// The time between two rounds.
pub const INTERVAL: Duration = Duration::from_millis(500);
/// By then, the other nodes have reported a stall that began at the same time.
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
}

/// The result of a round.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Why the node cannot use its disk.
    pub disk_error: Option<String>,
    /// The replicas whose apply is stuck, with a description.
    pub stalled: BTreeMap<GroupId, String>,
    /// The disk has stalled recently.
    pub is_on_probation: bool,
    /// Why the node should get no requests.
    pub unfit: Option<String>,
    /// It should exit, for the same reason.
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
        Verdict {
            stalled: self.apply_stalls(),
            is_on_probation: !self.probation_left.is_zero(),
            unfit: poisoned.clone().or(fault.filter(|_| self.alone_for > CONFIRMATION)),
            must_exit: self.poisoned_for > POISONED_EXIT || self.alone_for + DISK_STALL > self.exit_after,
            disk_error: poisoned.or(stall),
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
    fn a_slow_disk_is_no_fault() {
        let every_three_seconds = run(Activity::Log, |_| true, |round| round / 6);
        assert!(every_three_seconds.iter().all(|verdict| *verdict == Verdict::default()));
        let every_twenty = run(Activity::Log, |_| true, |round| round / 40);
        assert!(every_twenty[8..].iter().all(|v| v.is_on_probation && !v.must_exit));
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
