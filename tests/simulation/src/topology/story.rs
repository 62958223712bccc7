//! Derives a run's changes of nodes, its damaged replicas and its splits from the seed.

use crate::plan::{Failing, Kind, Planned};
use crate::scenario::Scenario;
use crate::site::{self, NODES, REGIONS, SPARE, name};
use crate::workload::{SHARED, own_table};
use crate::{dr, failover, rng, sync};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use std::ops::Range;
use std::time::Duration;

/// The names of the stories. A large batch of seeds must cover each.
pub const NAMES: [&str; 6] = [
    DISK_LOSS,
    DEAD_NODE,
    SCALE_OUT,
    DECOMMISSION,
    DAMAGED_REPLICAS,
    DAMAGED_LOG,
];
pub(crate) const DISK_LOSS: &str = "disk-loss";
pub(crate) const DEAD_NODE: &str = "dead-node";
pub(crate) const SCALE_OUT: &str = "scale-out";
pub(crate) const DECOMMISSION: &str = "decommission";
pub(crate) const DAMAGED_REPLICAS: &str = "damaged-replicas";
pub(crate) const DAMAGED_LOG: &str = "damaged-log";

/// One step in a region. Nodes are named by their hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Wait(Duration),
    /// Starts a new node on an empty host.
    Join(u64),
    /// Cuts the node's power for good.
    Lose(u64),
    /// Cuts the node's power and destroys its disk.
    Wipe(u64),
    /// Waits until the fault plan has corrupted the node's log.
    AwaitDamagedLog(u64),
    /// Waits until every tablet has three good replicas again.
    AwaitRepair,
    /// Starts to drain the node.
    Drain(u64),
    /// Ends the drain.
    Undrain(u64),
    /// Decommissions the node that the host last lost, or else the one that it runs, and waits for its removal.
    Decommission(u64),
    /// Restarts a removed node from its disk, and waits until it exits.
    Fence(u64),
    /// Damages one replica, chosen by this number, and waits until it has been replaced.
    Damage(u64),
}

/// A split by the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Split {
    pub(crate) region: usize,
    pub(crate) table: String,
    pub(crate) at: &'static str,
    /// When it is requested, relative to the start of the plan.
    pub(crate) after: Duration,
    /// A sync round or a switchover of the table makes it due earlier.
    pub(crate) awaits_change: bool,
}

/// What changes in a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// The stories that it plays.
    pub names: Vec<&'static str>,
    /// The region that has a spare host.
    pub spare: Option<usize>,
    /// Faults of the spare host, for which the fault plan has none.
    pub faults: Vec<Planned>,
    /// Each region's steps. They lose one node or replica at a time, so a quorum always survives.
    pub(crate) steps: [Vec<Step>; REGIONS.len()],
    pub(crate) splits: Vec<Split>,
}

impl Split {
    pub(crate) fn new(region: usize, table: &str, at: &'static str, after: Duration) -> Split {
        Split {
            region,
            table: table.to_owned(),
            at,
            after,
            awaits_change: table == sync::TABLE || table == dr::TABLE,
        }
    }
}

impl Topology {
    /// The scenario's changes, and in addition a story in a random region, a few splits and perhaps a damaged replica.
    pub(crate) fn random(story: &'static str, scenario: &Scenario) -> Topology {
        let (seed, regions) = (scenario.shape.seed, scenario.shape.regions);
        let (mut rng, mut topology) = (rng::stream(seed, "topology"), scenario.topology.clone());
        let mut region = rng.random_range(0..regions);
        if !topology.steps[region].is_empty() {
            region = (region + 1) % regions;
        }
        topology.add(story, seed, region);
        if rng.random_bool(0.5) {
            let damage = [Step::Wait(millis(&mut rng, 500..5_000)), Step::Damage(rng.random())];
            topology.steps[(region + 1) % regions].extend(damage);
        }
        topology.splits = splits(scenario);
        topology
    }

    /// Adds a story in a region. At most one story of a run may need the spare host.
    pub(crate) fn add(&mut self, story: &'static str, seed: u64, region: usize) {
        let mut rng = rng::stream(seed, story);
        let start = millis(&mut rng, 0..2_500);
        let steps = steps(&mut rng, story, site::replaced_host(seed));
        if steps.contains(&Step::Join(SPARE)) {
            self.spare = Some(region);
            self.faults = spare_faults(&mut rng, region, start);
        }
        self.names.push(story);
        self.steps[region] = [vec![Step::Wait(start)], steps].concat();
    }

    /// If the plan corrupts a node's log, that node is wiped and joins again.
    pub(crate) fn replace_damaged_log(&mut self, seed: u64, plan: &[Planned]) {
        if let Some((region, host)) = damaged_log(plan) {
            let steps = replace_disk(&mut rng::stream(seed, DAMAGED_LOG), host);
            self.names.push(DAMAGED_LOG);
            self.steps[region] = [vec![Step::AwaitDamagedLog(host)], steps].concat();
        }
    }
}

fn millis(rng: &mut ChaCha8Rng, range: Range<u64>) -> Duration {
    Duration::from_millis(rng.random_range(range))
}

/// The region and host whose log the plan corrupts.
fn damaged_log(plan: &[Planned]) -> Option<(usize, u64)> {
    plan.iter().find_map(|planned| match &planned.kind {
        Kind::FlippedBit(site) => Some((site::region_of(site), site[1..].parse().ok()?)),
        _ => None,
    })
}

/// Every story leaves the region repaired.
fn steps(rng: &mut ChaCha8Rng, story: &str, host: u64) -> Vec<Step> {
    use Step::{AwaitRepair, Damage, Decommission, Drain, Fence, Join, Lose, Undrain, Wait, Wipe};
    let (pause, variant) = (Wait(millis(rng, 0..2_000)), rng.random_range(0..3));
    let leave = vec![Decommission(host), Fence(host), AwaitRepair];
    match (story, variant) {
        (DISK_LOSS, 0) => [host, host % NODES + 1].map(|host| replace_disk(rng, host)).concat(),
        (DISK_LOSS, _) => replace_disk(rng, host),
        (DEAD_NODE, 0) => [vec![Lose(host), pause, Join(SPARE)], leave].concat(),
        (DEAD_NODE, _) => [vec![Join(SPARE), pause, Lose(host), AwaitRepair], leave].concat(),
        (SCALE_OUT, 0) => vec![Join(SPARE), pause, Damage(rng.random())],
        (SCALE_OUT, _) => vec![Join(SPARE), Drain(host), pause, Undrain(host)],
        (DECOMMISSION, 0) => [
            vec![Join(SPARE), pause],
            leave,
            vec![Wipe(host), Join(host), AwaitRepair],
        ]
        .concat(),
        (DECOMMISSION, _) => [vec![Join(SPARE), Drain(host), pause], leave].concat(),
        _ => vec![Damage(rng.random()), Damage(rng.random())],
    }
}

/// The host comes back as a new node. The old one is decommissioned at once, or after the region has replaced it.
fn replace_disk(rng: &mut ChaCha8Rng, host: u64) -> Vec<Step> {
    let mut steps = vec![Step::Wipe(host), Step::Wait(millis(rng, 0..2_000)), Step::Join(host)];
    steps.extend(rng.random_bool(0.5).then_some(Step::AwaitRepair));
    steps.extend([Step::Decommission(host), Step::AwaitRepair]);
    steps
}

/// Faults that hit the spare host while it receives its first replicas.
fn spare_faults(rng: &mut ChaCha8Rng, region: usize, start: Duration) -> Vec<Planned> {
    let fault = |n| {
        let (spare, other) = (name(region, SPARE), name(region, rng.random_range(1..=NODES)));
        let kind = match rng.random_range(0..4) {
            0 => Kind::Isolate(spare),
            1 => Kind::Hold(other, spare),
            _ => Kind::Crash(spare),
        };
        let from = start + millis(rng, 300..4_000);
        Planned {
            id: format!("s{n} {} {}", kind.name(), kind.target()),
            kind,
            failing: Failing::Sync,
            from,
            until: from + millis(rng, 200..2_000),
        }
    };
    (1..=2).map(fault).collect()
}

/// A few splits: at random times, on both sides of a fault between regions, and during a sync round or a switchover.
fn splits(scenario: &Scenario) -> Vec<Split> {
    let (seed, plan) = (scenario.shape.seed, &scenario.faults);
    let (mut rng, regions) = (rng::stream(seed, "splits"), scenario.shape.regions);
    let mut wanted = Vec::new();
    // Each tablet costs simulation time, so there are fewer random splits next to the aimed ones.
    for _ in 0..if scenario.sync.is_some() { 1 } else { 2 } {
        let region = rng.random_range(0..regions);
        let table = match rng.random_range(0..4) {
            0 => own_table(region),
            1 => failover::TABLE.to_owned(),
            _ => SHARED.to_owned(),
        };
        wanted.push((region, table, millis(&mut rng, 0..7_000)));
    }
    if let Some(planned) = plan.iter().find(|planned| planned.kind.region().is_none()) {
        let mut middle = |region| (region, SHARED.to_owned(), planned.from + millis(&mut rng, 500..1_500));
        wanted.extend([0, regions - 1].map(&mut middle));
    }
    if scenario.sync.is_some() {
        let synced = |region| (region, sync::TABLE.to_owned(), millis(&mut rng, 3_000..8_000));
        wanted.extend((0..2).map(synced));
    }
    if scenario.dr.is_some() {
        let rng = &mut rng::stream(seed, "owned splits");
        wanted.extend((0..2).map(|region| (region, dr::TABLE.to_owned(), millis(rng, 3_000..8_000))));
    }
    let split = |(region, table, after): (usize, String, Duration)| {
        let at = keys(&table).choose(&mut rng).copied().unwrap_or_default();
        Split::new(region, &table, at, after)
    };
    wanted.into_iter().map(split).collect()
}

/// Keys at and between the table's rows. Some are boundaries of tablets in another region.
fn keys(table: &str) -> &'static [&'static str] {
    match table {
        failover::TABLE => &["f-0005", "f-0020", "f-0040"],
        sync::TABLE => &["kept/01", "kept/02", "mixed/03", "mixed/05", "own-", "own-west"],
        dr::TABLE => &dr::SPLITS,
        SHARED => &["gone-0030", "r-01", "r-02x", "r-04", "r-06", "r-09", "tie"],
        _ => &["r-01", "r-05", "r-08x"],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn topologies() -> impl Iterator<Item = Topology> {
        (0..300).map(|seed| Scenario::random(seed, Duration::from_secs(8)).topology)
    }

    #[test]
    fn all_stories_come_up_and_many_seeds_have_none() {
        let names: BTreeSet<&str> = topologies().flat_map(|topology| topology.names).collect();
        assert_eq!(names, BTreeSet::from(NAMES));
        let without = topologies().filter(|topology| topology.names.is_empty()).count();
        assert!((100..200).contains(&without), "{without}");
    }

    #[test]
    fn a_region_is_repaired_before_its_next_loss() {
        for steps in topologies().flat_map(|topology| topology.steps) {
            let mut lost = None;
            for step in &steps {
                match step {
                    Step::Lose(host) | Step::Wipe(host) | Step::AwaitDamagedLog(host) => {
                        assert!(lost.replace(host).is_none_or(|lost| lost == host), "{steps:?}");
                    }
                    Step::Damage(_) => assert_eq!(lost, None, "{steps:?}"),
                    Step::AwaitRepair => lost = None,
                    _ => {}
                }
            }
            assert_eq!(lost, None, "{steps:?}");
        }
    }
}
