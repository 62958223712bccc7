//! Derives a run's overlapping faults from its seed.
//!
//! A plan gives each fault's earliest start and minimum duration. The target may be down or idle at that time, so
//! `faults` delays the start until it is up and the end until an effect has been observed.

mod disaster;

pub use disaster::{Disaster, DisasterKind, JUMP_MICROS};

use crate::rng;
use crate::site::{NODES, REGIONS, name, names, region_of};
use crate::workload::{ADMIN_HOST, clients};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeSet;
use std::time::Duration;

/// The kind of a fault, with its target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Kills the process, with a power loss half of the time, and restarts it at the end.
    Crash(String),
    /// Cuts the power of all nodes of a region.
    CrashRegion(usize),
    /// Drops the messages between two nodes.
    Cut(String, String),
    /// Drops the messages from the first node to the second.
    CutOneWay(String, String),
    /// Delays the messages between two nodes until the fault ends.
    Hold(String, String),
    /// Drops the node's responses to clients; it still executes their requests.
    LostResponses(String),
    /// Partitions the node from the rest of its region, but not from clients.
    Isolate(String),
    /// Partitions two regions.
    CutWan(usize, usize),
    /// Drops the messages from the first region to the second, so either data or acknowledgements are lost.
    CutWanOneWay(usize, usize),
    /// Delays the messages between two regions until the fault ends.
    HoldWan(usize, usize),
    /// Sets the latency between two regions to 1 to 1.5 times this many milliseconds.
    SlowWan(usize, usize, u64),
    /// Offsets a wall clock by this many milliseconds.
    ClockOffset(String, i64),
    /// Syncs take a hundred times as long.
    SlowDisk(String),
    /// Fills the disk, first for the tablets and then for the log.
    FullDisk(String),
    /// The disk fails a write or a sync with EIO, of the log or of a tablet: see [`Failing`].
    FailedSync(String),
    /// Restarts the node and fails one read of its log. That start must fail without losing data, and the next must
    /// succeed.
    FailedRead(String),
    /// Kills the node and flips a bit in its log. The node must not start again until it is wiped.
    FlippedBit(String),
    /// A lasting quorum loss, a freeze or a clock jump of a region.
    Disaster(Disaster),
}

/// The operation that [`Kind::FailedSync`] fails. It is separate from the kind because all variants allow the same
/// error logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failing {
    /// The next sync of the log. The node accepts no more writes until it is restarted at the end of the fault.
    Sync,
    /// The next write of the log, with the same consequence.
    Write,
    /// Every sync of the log directory after a segment removal, so the segment may reappear after the restart. Falls
    /// back to a log sync if no segment is removed in time.
    Directory,
    /// A write of a tablet's engine. The node opens the tablet again by itself.
    Tablet,
}

/// A fault of the plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Planned {
    /// `f3 crash e2`.
    pub id: String,
    /// The fault and its target.
    pub kind: Kind,
    /// What fails, if it is a failed sync.
    pub failing: Failing,
    /// The earliest start, relative to the start of the plan.
    pub from: Duration,
    /// The earliest end.
    pub until: Duration,
}

/// The names of all kinds. A large batch of seeds must cover each.
pub const KIND_NAMES: [&str; 23] = [
    "crash",
    "crash-region",
    "cut",
    "cut-one-way",
    "hold",
    "lost-responses",
    "isolate",
    "cut-wan",
    "cut-wan-one-way",
    "hold-wan",
    "slow-wan",
    "clock-offset",
    "slow-disk",
    "full-disk",
    "failed-sync",
    "failed-read",
    "flipped-bit",
    "quorum-loss-leader-left",
    "quorum-loss-follower-left",
    "freeze-node",
    "freeze-region",
    "clock-jump",
    "clock-jump-restart",
];

impl Kind {
    /// The kind's name.
    pub fn name(&self) -> &'static str {
        match self {
            Kind::Crash(_) => "crash",
            Kind::CrashRegion(_) => "crash-region",
            Kind::Cut(..) => "cut",
            Kind::CutOneWay(..) => "cut-one-way",
            Kind::Hold(..) => "hold",
            Kind::LostResponses(_) => "lost-responses",
            Kind::Isolate(_) => "isolate",
            Kind::CutWan(..) => "cut-wan",
            Kind::CutWanOneWay(..) => "cut-wan-one-way",
            Kind::HoldWan(..) => "hold-wan",
            Kind::SlowWan(..) => "slow-wan",
            Kind::ClockOffset(..) => "clock-offset",
            Kind::SlowDisk(_) => "slow-disk",
            Kind::FullDisk(_) => "full-disk",
            Kind::FailedSync(_) => "failed-sync",
            Kind::FailedRead(_) => "failed-read",
            Kind::FlippedBit(_) => "flipped-bit",
            Kind::Disaster(disaster) => disaster.name(),
        }
    }

    /// The target's name.
    pub fn target(&self) -> String {
        match self {
            Kind::Crash(site)
            | Kind::LostResponses(site)
            | Kind::Isolate(site)
            | Kind::ClockOffset(site, _)
            | Kind::SlowDisk(site)
            | Kind::FullDisk(site)
            | Kind::FailedSync(site)
            | Kind::FailedRead(site)
            | Kind::FlippedBit(site) => site.clone(),
            Kind::Disaster(disaster) => disaster.target(),
            Kind::CrashRegion(region) => REGIONS[*region].to_owned(),
            Kind::Cut(a, b) | Kind::Hold(a, b) => format!("{a}<->{b}"),
            Kind::CutOneWay(a, b) => format!("{a}->{b}"),
            Kind::CutWan(a, b) | Kind::HoldWan(a, b) | Kind::SlowWan(a, b, _) => {
                format!("{}<->{}", REGIONS[*a], REGIONS[*b])
            }
            Kind::CutWanOneWay(a, b) => format!("{}->{}", REGIONS[*a], REGIONS[*b]),
        }
    }

    /// The nodes that must be up for the effect to be observable. Faults between regions need none, because some node
    /// always sends. Here and in [`Kind::routes`], a region includes its spare host, which few runs have.
    pub fn needs(&self) -> Vec<String> {
        match self {
            Kind::Cut(a, b) | Kind::Hold(a, b) | Kind::CutOneWay(a, b) => vec![a.clone(), b.clone()],
            Kind::CutWan(..) | Kind::CutWanOneWay(..) | Kind::HoldWan(..) | Kind::SlowWan(..) => Vec::new(),
            Kind::CrashRegion(region) => names(*region).collect(),
            Kind::Disaster(disaster) => disaster.nodes(),
            other => vec![other.target()],
        }
    }

    /// The affected region, or `None` for a fault between regions.
    pub fn region(&self) -> Option<usize> {
        self.needs().first().map(|site| region_of(site))
    }

    /// Whether it hits all nodes of a region, whichever they are.
    pub fn is_regional(&self) -> bool {
        self.needs().len() > 2
    }

    /// The affected directions, as (sender, receiver).
    pub fn routes(&self) -> Vec<(String, String)> {
        let both = |routes: Vec<(String, String)>| {
            let back: Vec<_> = routes.iter().map(|(from, to)| (to.clone(), from.clone())).collect();
            [routes, back].concat()
        };
        let between = |a: usize, b: usize| -> Vec<(String, String)> {
            names(a)
                .flat_map(|here| names(b).map(move |there| (here.clone(), there)))
                .collect()
        };
        match self {
            Kind::Cut(a, b) | Kind::Hold(a, b) => both(vec![(a.clone(), b.clone())]),
            Kind::CutOneWay(a, b) => vec![(a.clone(), b.clone())],
            Kind::Isolate(site) => {
                let others = names(region_of(site)).filter(|other| other != site);
                both(others.map(|other| (site.clone(), other)).collect())
            }
            Kind::LostResponses(site) => {
                let hosts = [clients(region_of(site)), ADMIN_HOST.to_owned()];
                hosts.map(|host| (site.clone(), host)).into()
            }
            Kind::Disaster(disaster) => both(disaster.links()),
            Kind::CutWan(a, b) | Kind::HoldWan(a, b) | Kind::SlowWan(a, b, _) => both(between(*a, *b)),
            Kind::CutWanOneWay(a, b) => between(*a, *b),
            _ => Vec::new(),
        }
    }

    /// The affected pairs of hosts. Two faults on one pair would mask each other.
    pub fn pairs(&self) -> BTreeSet<(String, String)> {
        let ordered = |(a, b): (String, String)| if a < b { (a, b) } else { (b, a) };
        self.routes().into_iter().map(ordered).collect()
    }

    /// When the target nodes have recovered.
    fn is_over(&self, until: Duration) -> Duration {
        match self {
            // Its node is replaced at a time that the plan does not know.
            Kind::FlippedBit(_) => Duration::MAX,
            _ => until + MARGIN,
        }
    }

    /// Whether the target nodes are down or degraded during the fault.
    pub fn is_exclusive(&self) -> bool {
        if let Kind::Disaster(disaster) = self {
            return disaster.is_exclusive();
        }
        matches!(
            self,
            Kind::Crash(_)
                | Kind::CrashRegion(_)
                | Kind::FailedSync(_)
                | Kind::FailedRead(_)
                | Kind::FlippedBit(_)
                | Kind::FullDisk(_)
        )
    }

    /// The range of the planned duration, in milliseconds.
    fn lasts(&self) -> std::ops::Range<u64> {
        match self {
            Kind::Crash(_) | Kind::CrashRegion(_) | Kind::FlippedBit(_) => 200..5_000,
            Kind::FailedRead(_) => 200..3_000,
            Kind::FailedSync(_) => 1_000..4_000,
            Kind::CutOneWay(..) | Kind::Cut(..) | Kind::CutWan(..) | Kind::CutWanOneWay(..) | Kind::Isolate(_) => {
                700..7_000
            }
            Kind::Hold(..) | Kind::HoldWan(..) => 700..4_000,
            Kind::LostResponses(_) => 700..3_000,
            Kind::ClockOffset(..) | Kind::SlowWan(..) => 1_000..8_000,
            Kind::SlowDisk(_) | Kind::FullDisk(_) => 1_000..4_000,
            Kind::Disaster(disaster) => disaster.lasts.as_millis() as u64..disaster.lasts.as_millis() as u64 + 1,
        }
    }
}

/// The time a node needs to recover after a fault.
const MARGIN: Duration = Duration::from_millis(1_500);

/// Derives a plan of the given length. Only a disaster may last longer.
pub fn plan(seed: u64, regions: usize, lasting: Duration) -> Vec<Planned> {
    let mut rng = rng::stream(seed, "plan");
    let wanted = rng.random_range(4..=10);
    let mut plan: Vec<Planned> = Vec::new();
    let disaster = Disaster::of(seed, regions);
    let spared = disaster.as_ref().and_then(|disaster| disaster.spared);
    plan.extend(disaster.map(|disaster| Planned {
        id: format!("f1 {} {}", disaster.name(), disaster.target()),
        failing: Failing::Sync,
        from: disaster.from,
        until: disaster.from + disaster.lasts,
        kind: Kind::Disaster(disaster),
    }));
    // Limits the attempts to fit another fault between the existing ones.
    for _ in 0..wanted * 4 {
        if plan.len() >= wanted {
            break;
        }
        let kind = kind(&mut rng, regions, &plan);
        let failing = FAILING[rng.random_range(0..FAILING.len())];
        let from = Duration::from_millis(rng.random_range(0..lasting.as_millis() as u64 * 3 / 4));
        let until = (from + Duration::from_millis(rng.random_range(kind.lasts()))).min(lasting);
        let is_spared = spared.is_some() && kind.region() == spared;
        if until < from + Duration::from_millis(200) || is_spared || !fits(&plan, &kind, from, until) {
            continue;
        }
        let id = format!("f{} {} {}", plan.len() + 1, kind.name(), kind.target());
        plan.push(Planned {
            id,
            kind,
            failing,
            from,
            until,
        });
    }
    plan.sort_by(|a, b| (a.from, &a.id).cmp(&(b.from, &b.id)));
    plan
}

/// Derives a few crashes and network faults for the resync of an epilogue.
pub fn during_resync(seed: u64, regions: usize) -> Vec<Planned> {
    let mut rng = rng::stream(seed, "resync plan");
    let mut plan = Vec::new();
    for n in 1..=4 {
        let kind = kind(&mut rng, regions, &plan);
        let from = Duration::from_millis(rng.random_range(0..2_500));
        let until = from + Duration::from_millis(rng.random_range(200..2_000));
        // The epilogue's clients are not on the hosts to which responses get lost.
        let is_network = !kind.routes().is_empty() && !matches!(kind, Kind::LostResponses(_));
        if is_network || matches!(kind, Kind::Crash(_) | Kind::CrashRegion(_)) {
            plan.push(Planned {
                id: format!("r{n} {} {}", kind.name(), kind.target()),
                kind,
                failing: Failing::Sync,
                from,
                until,
            });
        }
    }
    plan
}

/// The furthest that the plan may move commit timestamps from true time.
pub fn greatest_offset(plan: &[Planned]) -> Duration {
    let offsets = plan.iter().filter_map(|planned| match planned.kind {
        Kind::ClockOffset(_, ms) => Some(ms.unsigned_abs()),
        Kind::Disaster(ref disaster) => Some(disaster.commit_ts_delay().as_millis() as u64),
        _ => None,
    });
    Duration::from_millis(offsets.max().unwrap_or(0))
}

/// The largest forward clock offset in the plan.
pub fn greatest_lead(plan: &[Planned]) -> Duration {
    let leads = plan.iter().filter_map(|planned| match planned.kind {
        Kind::ClockOffset(_, ms) => u64::try_from(ms).ok(),
        _ => None,
    });
    Duration::from_millis(leads.max().unwrap_or(0))
}

/// Whether the fault can be added. It must not be masked by another fault on the same node or link, and a clock fault
/// needs all three nodes to identify the wrong clock.
fn fits(plan: &[Planned], kind: &Kind, from: Duration, until: Duration) -> bool {
    let (needs, pairs) = (kind.needs(), kind.pairs());
    plan.iter().all(|other| {
        let apart = other.kind.is_over(other.until) < from || kind.is_over(until) < other.from;
        let together = other.kind.needs().iter().any(|site| needs.contains(site));
        let one_by_one = other.kind.is_exclusive() || kind.is_exclusive() || other.kind.name() == kind.name();
        let same_link = !pairs.is_disjoint(&other.kind.pairs());
        !hides_wrong_clock(&other.kind, kind)
            && !hides_wrong_clock(kind, &other.kind)
            && (apart || !(together && one_by_one || same_link))
    })
}

fn hides_wrong_clock(clock: &Kind, damage: &Kind) -> bool {
    match (clock, damage) {
        (Kind::ClockOffset(site, _), Kind::FlippedBit(damaged)) => region_of(site) == region_of(damaged),
        _ => false,
    }
}

/// The variants of a failed sync. Log syncs are more frequent, because trusting a retried sync only sometimes loses
/// writes.
const FAILING: [Failing; 5] = [
    Failing::Sync,
    Failing::Sync,
    Failing::Write,
    Failing::Directory,
    Failing::Tablet,
];

/// Clock offsets in milliseconds. The small ones are within the maximum offset (R8); the others exceed it even with
/// background skew.
const OFFSETS_MS: [i64; 7] = [-3_600_000, -2_000, -100, 100, 600, 5_000, 60_000];

fn kind(rng: &mut ChaCha8Rng, regions: usize, plan: &[Planned]) -> Kind {
    let region = rng.random_range(0..regions);
    let a = rng.random_range(1..=NODES);
    let b = a % NODES + 1;
    let (here, there) = (name(region, a), name(region, b));
    let other = (region + 1) % regions;
    let (first, second) = (region.min(other), region.max(other));
    let flipped = plan.iter().any(|other| matches!(other.kind, Kind::FlippedBit(_)));
    match rng.random_range(0..130) {
        0..24 => Kind::Crash(here),
        24..34 => Kind::CrashRegion(region),
        34..39 => Kind::Cut(here, there),
        39..46 => Kind::Isolate(here),
        46..54 => Kind::CutOneWay(here, there),
        54..60 => Kind::Hold(here, there),
        60..66 => Kind::CutWan(first, second),
        66..70 => Kind::CutWanOneWay(region, other),
        70..74 => Kind::CutWanOneWay(other, region),
        74..79 => Kind::HoldWan(first, second),
        79..85 => Kind::SlowWan(first, second, rng.random_range(150..1_000)),
        85..93 => Kind::ClockOffset(here, OFFSETS_MS[rng.random_range(0..OFFSETS_MS.len())]),
        93..99 => Kind::SlowDisk(here),
        99..104 => Kind::FullDisk(here),
        104..113 => Kind::FailedSync(here),
        113..118 => Kind::FailedRead(here),
        // At most one node per run, so that every region regains its quorum.
        118..124 if flipped => Kind::Crash(here),
        118..124 => Kind::FlippedBit(here),
        _ => Kind::LostResponses(here),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LASTING: Duration = Duration::from_secs(20);

    #[test]
    fn a_seed_has_one_plan_and_all_kinds_come_up() {
        assert_eq!(plan(7, 2, LASTING), plan(7, 2, LASTING));
        let mut words = BTreeSet::new();
        for seed in 0..200 {
            let plan = plan(seed, 2, LASTING);
            assert!(
                plan.len() >= 3 || Disaster::of(seed, 2).is_some(),
                "seed {seed}: {plan:?}"
            );
            words.extend(plan.iter().map(|planned| planned.kind.name()));
            assert!(plan.iter().all(|planned| planned.until <= LASTING));
        }
        assert_eq!(words, BTreeSet::from(KIND_NAMES));
    }

    #[test]
    fn faults_overlap_and_no_two_share_a_link() {
        let (mut overlapping, mut links) = (0, 0);
        for seed in 0..200 {
            let plan = plan(seed, 2, LASTING);
            for (at, one) in plan.iter().enumerate() {
                for other in &plan[at + 1..] {
                    if one.until <= other.from || other.until <= one.from {
                        continue;
                    }
                    overlapping += 1;
                    let (a, b) = (one.kind.pairs(), other.kind.pairs());
                    links += u64::from(!a.is_empty() && !b.is_empty());
                    assert!(a.is_disjoint(&b), "seed {seed}: {} and {}", one.id, other.id);
                }
            }
        }
        assert!(overlapping > 200 && links > 20, "{overlapping} {links}");
    }

    #[test]
    fn routes_are_directed_and_pairs_are_not() {
        let (there, back) = (Kind::CutWanOneWay(0, 1), Kind::CutWanOneWay(1, 0));
        assert_eq!(there.routes().len(), 16);
        assert!(there.routes().contains(&("e1".into(), "w3".into())));
        assert!(!there.routes().contains(&("w3".into(), "e1".into())));
        assert_eq!(there.pairs(), back.pairs());
        assert_eq!(Kind::CutWan(0, 1).routes().len(), 32);
        assert_eq!(Kind::Isolate("e2".into()).pairs().len(), 3);
        assert!(Kind::Crash("e2".into()).routes().is_empty());
    }
}
