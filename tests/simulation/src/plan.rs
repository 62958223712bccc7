//! Which faults a run has: derived from the seed, overlapping, each with something that would show that it happened.
//!
//! A plan says from when on and how long at least. What it hits may be down or idle at that moment for reasons that no plan
//! foresees (no leader, a peer that nobody dials for seconds), so `faults` begins when the target is there and ends when the
//! effect was seen.

use crate::chance;
use crate::site::{self, NODES, REGIONS, name, names, region_of};
use crate::workload::clients;
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeSet;
use std::time::Duration;

/// What is done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The process is killed, half of the time with the power; it comes back at the end.
    Crash(String),
    /// All of a region at once.
    CrashRegion(usize),
    /// What the two send to each other is dropped.
    Cut(String, String),
    /// What the first sends to the second is dropped; not the other way.
    CutOneWay(String, String),
    /// What the two send to each other waits until the end.
    Hold(String, String),
    /// What the node says to clients is lost; it hears them, and does what they ask.
    LostAnswers(String),
    /// The node cannot reach the others of its region, nor they it; clients can.
    Isolate(String),
    /// The two regions cannot reach each other.
    CutWan(usize, usize),
    /// What the first region sends to the second is dropped, not the other way: data arrives and its acknowledgements are lost,
    /// or requests are lost on a way that looks healthy from the other end.
    CutWanOneWay(usize, usize),
    /// What the two regions send to each other waits until the end.
    HoldWan(usize, usize),
    /// What the two regions send to each other takes at least so many milliseconds, and up to half as long again.
    SlowWan(usize, usize, u64),
    /// A wall clock is wrong by so many milliseconds.
    ClockOffset(String, i64),
    /// Syncs take a hundred times as long.
    SlowDisk(String),
    /// The disk is full: first for the tablets, which write in large pieces, then for the log.
    FullDisk(String),
    /// The disk fails a write or a sync with EIO, of the log or of a tablet: see [`Failing`].
    FailedSync(String),
    /// The process is killed, and when it comes back the disk fails one read of its log: it must reject to start, and lose
    /// nothing. The next start finds everything.
    FailedRead(String),
    /// The process is killed and a bit of its log flips: it must reject to start, for ever.
    FlippedBit(String),
}

/// What [`Kind::FailedSync`] means. Not a part of the kind, because everybody else is told the same by all of them: the node has
/// every reason to complain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failing {
    /// The next sync of the log. The node takes no more writes; it is restarted at the end.
    Sync,
    /// The next write of the log. The same.
    Write,
    /// The sync of the log's directory when a segment has been removed, and all further ones until the end, when the node is
    /// restarted: the segment may be back. Where none is removed in time, a sync of the log.
    Directory,
    /// A write of a tablet's engine. The node opens the tablet again by itself.
    Tablet,
}

/// A fault of the plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Planned {
    /// `f3 crash e2`.
    pub id: String,
    /// What.
    pub kind: Kind,
    /// What fails, if it is a failed sync.
    pub failing: Failing,
    /// After the begin of the faults, at the earliest.
    pub from: Duration,
    /// When it is undone, at the earliest.
    pub until: Duration,
}

/// All words for kinds. Enough seeds have met each of them.
pub const WORDS: [&str; 17] = [
    "crash",
    "crash-region",
    "cut",
    "cut-one-way",
    "hold",
    "lost-answers",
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
];

impl Kind {
    /// One word for it.
    pub fn word(&self) -> &'static str {
        match self {
            Kind::Crash(_) => "crash",
            Kind::CrashRegion(_) => "crash-region",
            Kind::Cut(..) => "cut",
            Kind::CutOneWay(..) => "cut-one-way",
            Kind::Hold(..) => "hold",
            Kind::LostAnswers(_) => "lost-answers",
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
        }
    }

    /// On whom.
    pub fn target(&self) -> String {
        match self {
            Kind::Crash(site)
            | Kind::LostAnswers(site)
            | Kind::Isolate(site)
            | Kind::ClockOffset(site, _)
            | Kind::SlowDisk(site)
            | Kind::FullDisk(site)
            | Kind::FailedSync(site)
            | Kind::FailedRead(site)
            | Kind::FlippedBit(site) => site.clone(),
            Kind::CrashRegion(region) => REGIONS[*region].to_owned(),
            Kind::Cut(a, b) | Kind::Hold(a, b) => format!("{a}<->{b}"),
            Kind::CutOneWay(a, b) => format!("{a}->{b}"),
            Kind::CutWan(a, b) | Kind::HoldWan(a, b) | Kind::SlowWan(a, b, _) => {
                format!("{}<->{}", REGIONS[*a], REGIONS[*b])
            }
            Kind::CutWanOneWay(a, b) => format!("{}->{}", REGIONS[*a], REGIONS[*b]),
        }
    }

    /// The sites that it is about: they must be up, so that its effect can be seen. Between regions there is always somebody who
    /// wants to send.
    pub fn needs(&self) -> Vec<String> {
        match self {
            Kind::Cut(a, b) | Kind::Hold(a, b) | Kind::CutOneWay(a, b) => vec![a.clone(), b.clone()],
            Kind::CutWan(..) | Kind::CutWanOneWay(..) | Kind::HoldWan(..) | Kind::SlowWan(..) => Vec::new(),
            Kind::CrashRegion(region) => names(*region).collect(),
            other => vec![other.target()],
        }
    }

    /// The ways, each from one host to another, on which something else happens to messages than usual.
    pub fn ways(&self) -> Vec<(String, String)> {
        let both = |ways: Vec<(String, String)>| {
            let back: Vec<_> = ways.iter().map(|(from, to)| (to.clone(), from.clone())).collect();
            [ways, back].concat()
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
            Kind::LostAnswers(site) => vec![(site.clone(), clients(region_of(site)))],
            Kind::CutWan(a, b) | Kind::HoldWan(a, b) | Kind::SlowWan(a, b, _) => both(between(*a, *b)),
            Kind::CutWanOneWay(a, b) => between(*a, *b),
            _ => Vec::new(),
        }
    }

    /// The same as pairs of hosts, in either direction: what one fault does to a pair would hide what another does.
    pub fn pairs(&self) -> BTreeSet<(String, String)> {
        let ordered = |(a, b): (String, String)| if a < b { (a, b) } else { (b, a) };
        self.ways().into_iter().map(ordered).collect()
    }

    /// From when on its sites are as before.
    fn is_over(&self, until: Duration) -> Duration {
        match self {
            // Its node never comes back.
            Kind::FlippedBit(_) => Duration::MAX,
            _ => until + MARGIN,
        }
    }

    /// True if the sites are down, or not themselves, meanwhile.
    fn is_exclusive(&self) -> bool {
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

    /// How long it lasts at least, milliseconds.
    fn lasts(&self) -> std::ops::Range<u64> {
        match self {
            Kind::Crash(_) | Kind::CrashRegion(_) | Kind::FlippedBit(_) => 200..5_000,
            Kind::FailedRead(_) => 200..3_000,
            Kind::FailedSync(_) => 1_000..4_000,
            Kind::CutOneWay(..) | Kind::Cut(..) | Kind::CutWan(..) | Kind::CutWanOneWay(..) | Kind::Isolate(_) => {
                700..7_000
            }
            Kind::Hold(..) | Kind::HoldWan(..) => 700..4_000,
            Kind::LostAnswers(_) => 700..3_000,
            Kind::ClockOffset(..) | Kind::SlowWan(..) => 1_000..8_000,
            Kind::SlowDisk(_) | Kind::FullDisk(_) => 1_000..4_000,
        }
    }
}

/// What a node needs to be itself again after something that took it down.
const MARGIN: Duration = Duration::from_millis(1_500);

/// A plan for so long.
pub fn plan(seed: u64, lasting: Duration) -> Vec<Planned> {
    let mut rng = chance::stream(seed, "plan");
    let wanted = rng.random_range(4..=10);
    let mut plan: Vec<Planned> = Vec::new();
    // Bounded: what does not fit between the others is not tried for ever.
    for _ in 0..wanted * 4 {
        if plan.len() >= wanted {
            break;
        }
        let kind = kind(&mut rng, site::regions(seed), &plan);
        let failing = FAILING[rng.random_range(0..FAILING.len())];
        let from = Duration::from_millis(rng.random_range(0..lasting.as_millis() as u64 * 3 / 4));
        let until = (from + Duration::from_millis(rng.random_range(kind.lasts()))).min(lasting);
        if until < from + Duration::from_millis(200) || !fits(&plan, &kind, from, until) {
            continue;
        }
        let id = format!("f{} {} {}", plan.len() + 1, kind.word(), kind.target());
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

/// By how much the plan's clocks are wrong at most.
pub fn greatest_offset(plan: &[Planned]) -> Duration {
    let offsets = plan.iter().filter_map(|planned| match planned.kind {
        Kind::ClockOffset(_, ms) => Some(ms.unsigned_abs()),
        _ => None,
    });
    Duration::from_millis(offsets.max().unwrap_or(0))
}

/// By how much they are ahead at most.
pub fn greatest_lead(plan: &[Planned]) -> Duration {
    let leads = plan.iter().filter_map(|planned| match planned.kind {
        Kind::ClockOffset(_, ms) => u64::try_from(ms).ok(),
        _ => None,
    });
    Duration::from_millis(leads.max().unwrap_or(0))
}

/// A fault whose target is down anyway would have no effect of its own, nor one of two on the same link; and with a node less for
/// good nobody can tell whose clock is wrong.
fn fits(plan: &[Planned], kind: &Kind, from: Duration, until: Duration) -> bool {
    let (needs, pairs) = (kind.needs(), kind.pairs());
    plan.iter().all(|other| {
        let apart = other.kind.is_over(other.until) < from || kind.is_over(until) < other.from;
        let together = other.kind.needs().iter().any(|site| needs.contains(site));
        let one_by_one = other.kind.is_exclusive() || kind.is_exclusive() || other.kind.word() == kind.word();
        let same_link = !pairs.is_disjoint(&other.kind.pairs());
        !is_untold(&other.kind, kind)
            && !is_untold(kind, &other.kind)
            && (apart || !(together && one_by_one || same_link))
    })
}

fn is_untold(clock: &Kind, damage: &Kind) -> bool {
    match (clock, damage) {
        (Kind::ClockOffset(site, _), Kind::FlippedBit(damaged)) => region_of(site) == region_of(damaged),
        _ => false,
    }
}

/// What a failed sync may be. Syncs of the log more often than the others: who trusts a second try loses writes, and not each time.
const FAILING: [Failing; 5] = [
    Failing::Sync,
    Failing::Sync,
    Failing::Write,
    Failing::Directory,
    Failing::Tablet,
];

/// By how much clocks are wrong, milliseconds. The smaller ones a region allows (R8): the node goes on. The others are beyond that
/// also where clocks are skewed anyway: it must give no stamps.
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
        // One node of the run at most: a region needs its quorum back.
        118..124 if flipped => Kind::Crash(here),
        118..124 => Kind::FlippedBit(here),
        _ => Kind::LostAnswers(here),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LASTING: Duration = Duration::from_secs(20);

    #[test]
    fn a_seed_has_one_plan_and_all_kinds_come_up() {
        assert_eq!(plan(7, LASTING), plan(7, LASTING));
        let mut words = BTreeSet::new();
        for seed in 0..200 {
            let plan = plan(seed, LASTING);
            assert!(plan.len() >= 3, "seed {seed}: {plan:?}");
            words.extend(plan.iter().map(|planned| planned.kind.word()));
            assert!(plan.iter().all(|planned| planned.until <= LASTING));
        }
        assert_eq!(words, BTreeSet::from(WORDS));
    }

    #[test]
    fn faults_overlap_and_no_two_share_a_link() {
        let (mut overlapping, mut links) = (0, 0);
        for seed in 0..200 {
            let plan = plan(seed, LASTING);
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
    fn a_way_has_a_direction_and_a_pair_has_none() {
        let (there, back) = (Kind::CutWanOneWay(0, 1), Kind::CutWanOneWay(1, 0));
        assert_eq!(there.ways().len(), 9);
        assert!(there.ways().contains(&("e1".into(), "w3".into())));
        assert!(!there.ways().contains(&("w3".into(), "e1".into())));
        assert_eq!(there.pairs(), back.pairs());
        assert_eq!(Kind::CutWan(0, 1).ways().len(), 18);
        assert_eq!(Kind::Isolate("e2".into()).pairs().len(), 2);
        assert!(Kind::Crash("e2".into()).ways().is_empty());
    }
}
