//! Derives from the seed how the operator links, unlinks and resyncs the table [`super::TABLE`].

use crate::rng;
use crate::site::Shape;
use rand::RngExt;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use std::ops::Range;
use std::time::Duration;

/// The names of the stories. A large batch of seeds must cover each.
pub const NAMES: [&str; 3] = [LATE_LINK, RELINK, EXPIRY];
pub(crate) const LATE_LINK: &str = "late-link";
pub(crate) const RELINK: &str = "relink";
pub(crate) const EXPIRY: &str = "expiry";

/// What the operator does. Of two regions, the first receives the command and the second is its peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Wait(Duration),
    Enable(usize, usize),
    Disable(usize, usize),
    /// Disables the link without telling the peer.
    DisableHere(usize, usize),
    /// Lets the backlog outgrow a tiny budget.
    Expire(usize, usize),
    Resync(usize, usize),
    /// Resyncs from the second region if an interrupted round has left the first one incomplete.
    ResyncEither(usize, usize),
    /// Raises a TTL in every region. The tombstones that this writes cover no cell.
    RaiseTtl,
}

/// The operator's plan. It runs during the faults, and goes on after them if they delay it.
#[derive(Clone, Debug)]
pub(crate) struct Story {
    pub(crate) name: &'static str,
    /// Whether the table is linked before the first write.
    pub(crate) starts_linked: bool,
    /// A region that gets the table only from its first link.
    pub(crate) absent: Option<usize>,
    pub(crate) steps: Vec<Step>,
    /// Bytes per second. A slow copy lasts long enough for faults to interrupt it.
    pub(crate) copy_rate: Option<u64>,
    /// A resync of the healthy shared table after a delay. It must change nothing.
    pub(crate) shared_resync: Option<(Duration, Step)>,
    /// Whether the operator goes on after the steps until a region has salvaged a cell. The steps alone salvage a
    /// cell only if the clients happen to write and delete the same row at the right times.
    pub(crate) forces_salvage: bool,
}

impl Story {
    /// The story of that name, with details from the seed.
    pub(crate) fn new(name: &'static str, shape: &Shape) -> Story {
        let rng = &mut rng::stream(shape.seed, "story");
        let mut regions: Vec<usize> = (0..shape.regions).collect();
        regions.shuffle(rng);
        let mut steps = vec![wait(rng, 800..2_500)];
        steps.extend(match name {
            LATE_LINK => late_link(rng, &regions),
            RELINK => relink(rng, &regions),
            _ => expiry(rng, &regions),
        });
        let starts_linked = name != LATE_LINK;
        let has_absent = !starts_linked && rng.random_ratio(1, 3);
        let delay = Duration::from_millis(rng.random_range(2_000..7_000));
        Story {
            name,
            starts_linked,
            absent: has_absent.then(|| regions[shape.regions - 1]),
            steps,
            copy_rate: rng
                .random_bool(0.5)
                .then(|| rng.random_range(6..16) * shape.chunk_bytes() as u64),
            shared_resync: rng
                .random_ratio(1, 3)
                .then_some((delay, Step::Resync(regions[1], regions[0]))),
            forces_salvage: false,
        }
    }

    /// A link that the owner has removed alone expires in the other region.
    pub(crate) fn expires_a_link(&self) -> bool {
        let expires = |step: &Step| matches!(step, Step::Expire(..) | Step::DisableHere(..));
        self.forces_salvage || self.steps.iter().any(expires)
    }
}

fn wait(rng: &mut ChaCha8Rng, ms: Range<u64>) -> Step {
    Step::Wait(Duration::from_millis(rng.random_range(ms)))
}

fn either_way(rng: &mut ChaCha8Rng, step: fn(usize, usize) -> Step, a: usize, b: usize) -> Step {
    if rng.random_bool(0.5) { step(a, b) } else { step(b, a) }
}

/// A third region joins during or after the first round, and the mesh must complete itself.
fn late_link(rng: &mut ChaCha8Rng, regions: &[usize]) -> Vec<Step> {
    let mut steps = vec![Step::Enable(regions[0], regions[1])];
    if let Some(third) = regions.get(2) {
        steps.extend([
            wait(rng, 0..2_000),
            Step::Enable(regions[rng.random_range(0..2)], *third),
        ]);
    }
    steps
}

/// A second unlink may interrupt the round that follows the first.
fn relink(rng: &mut ChaCha8Rng, regions: &[usize]) -> Vec<Step> {
    let (a, b) = (regions[0], regions[1]);
    let mut steps = Vec::new();
    for _ in 0..1 + u32::from(rng.random_ratio(1, 3)) {
        if rng.random_ratio(1, 4) {
            steps.extend([Step::DisableHere(a, b), wait(rng, 1_500..3_000)]);
            steps.push(either_way(rng, Step::ResyncEither, a, b));
        } else {
            steps.push(either_way(rng, Step::Disable, a, b));
            // With `a` apart from both others, it joins them again. Otherwise the third region hears from both.
            let third = regions.get(2).filter(|_| rng.random_bool(0.5));
            steps.extend(third.map(|third| Step::Disable(*third, a)));
            steps.extend([Step::RaiseTtl, wait(rng, 1_500..3_000)]);
            steps.push(match third {
                Some(_) => Step::Enable(b, a),
                None => either_way(rng, Step::Enable, a, b),
            });
        }
        steps.push(wait(rng, 0..600));
    }
    steps
}

fn expiry(rng: &mut ChaCha8Rng, regions: &[usize]) -> Vec<Step> {
    let (a, b) = (regions[0], regions[1]);
    vec![
        Step::Expire(a, b),
        Step::RaiseTtl,
        wait(rng, 1_000..3_000),
        Step::Resync(a, b),
    ]
}
