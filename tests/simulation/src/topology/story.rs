//! Derives a run's changes of nodes, its damaged replicas and its splits from the seed.
//!
//! The story follows from the seed's remainder, so any eleven consecutive seeds cover them all. Independently of it, a
//! node whose log the fault plan corrupts is wiped and joins again.

use crate::plan::{Failing, Kind, Planned};
use crate::site::{self, NODES, SPARE, name};
use crate::sync::{self, Story};
use crate::workload::{SHARED, own_table};
use crate::{dr, failover, rng};
use rand::Rng;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use std::ops::Range;
use std::time::Duration;

/// The names of the stories. A large batch of seeds must cover each.
pub const NAMES: [&str; 6] = [
    "disk-loss",
    "dead-node",
    "scale-out",
    "decommission",
    "damaged-replicas",
    "damaged-log",
];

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
    pub(crate) steps: Vec<Vec<Step>>,
    pub(crate) splits: Vec<Split>,
}

/// The index of the seed's story. The modulus is coprime to those of the disasters and the epilogues.
pub(crate) fn story(seed: u64) -> Option<usize> {
    let remainder = (seed % 11) as usize;
    (remainder % 2 == 1).then_some(remainder / 2)
}

impl Topology {
    /// The changes of a seed with this fault plan.
    pub fn of(seed: u64, plan: &[Planned]) -> Topology {
        let (mut rng, regions) = (rng::stream(seed, "topology"), site::regions(seed));
        let mut topology = Topology {
            steps: vec![Vec::new(); regions],
            ..Topology::default()
        };
        let mut region = rng.random_range(0..regions);
        if let Some((damaged, host)) = damaged_log(plan) {
            topology.names.push(NAMES[5]);
            topology.steps[damaged] = [vec![Step::AwaitDamagedLog(host)], replace_disk(&mut rng, host)].concat();
            region = if region == damaged {
                (region + 1) % regions
            } else {
                region
            };
        }
        let Some(story) = story(seed) else { return topology };
        let start = millis(&mut rng, 0..2_500);
        let steps = steps(&mut rng, story, site::replaced_host(seed));
        if steps.contains(&Step::Join(SPARE)) {
            topology.spare = Some(region);
            topology.faults = spare_faults(&mut rng, region, start);
        }
        topology.names.push(NAMES[story]);
        topology.steps[region] = [vec![Step::Wait(start)], steps].concat();
        if rng.random_bool(0.5) {
            let damage = [Step::Wait(millis(&mut rng, 500..5_000)), Step::Damage(rng.random())];
            topology.steps[(region + 1) % regions].extend(damage);
        }
        topology.splits = splits(seed, plan);
        topology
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
fn steps(rng: &mut ChaCha8Rng, story: usize, host: u64) -> Vec<Step> {
    use Step::{AwaitRepair, Damage, Decommission, Drain, Fence, Join, Lose, Undrain, Wait, Wipe};
    let (pause, variant) = (Wait(millis(rng, 0..2_000)), rng.random_range(0..3));
    let leave = vec![Decommission(host), Fence(host), AwaitRepair];
    match (story, variant) {
        (0, 0) => [host, host % NODES + 1].map(|host| replace_disk(rng, host)).concat(),
        (0, _) => replace_disk(rng, host),
        (1, 0) => [vec![Lose(host), pause, Join(SPARE)], leave].concat(),
        (1, _) => [vec![Join(SPARE), pause, Lose(host), AwaitRepair], leave].concat(),
        (2, 0) => vec![Join(SPARE), pause, Damage(rng.random())],
        (2, _) => vec![Join(SPARE), Drain(host), pause, Undrain(host)],
        (3, 0) => [
            vec![Join(SPARE), pause],
            leave,
            vec![Wipe(host), Join(host), AwaitRepair],
        ]
        .concat(),
        (3, _) => [vec![Join(SPARE), Drain(host), pause], leave].concat(),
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
fn splits(seed: u64, plan: &[Planned]) -> Vec<Split> {
    let (mut rng, regions) = (rng::stream(seed, "splits"), site::regions(seed));
    let mut wanted = Vec::new();
    // Each tablet costs simulation time, so there are fewer random splits next to the aimed ones.
    for _ in 0..if Story::of(seed).is_some() { 1 } else { 2 } {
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
    if Story::of(seed).is_some() {
        let synced = |region| (region, sync::TABLE.to_owned(), millis(&mut rng, 3_000..8_000));
        wanted.extend((0..2).map(synced));
    }
    if dr::is_played(seed) {
        let rng = &mut rng::stream(seed, "owned splits");
        wanted.extend((0..2).map(|region| (region, dr::TABLE.to_owned(), millis(rng, 3_000..8_000))));
    }
    let split = |(region, table, after): (usize, String, Duration)| Split {
        region,
        at: keys(&table).choose(&mut rng).copied().unwrap_or_default(),
        awaits_change: table == sync::TABLE || table == dr::TABLE,
        table,
        after,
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
    use crate::plan::plan;
    use std::collections::BTreeSet;

    fn topologies() -> impl Iterator<Item = Topology> {
        (0..300).map(|seed| Topology::of(seed, &plan(seed, Duration::from_secs(8))))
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
