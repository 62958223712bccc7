//! Derives from the seed how the operator links, unlinks and resyncs the table [`super::TABLE`].

use crate::site::Shape;
use crate::{epilogue, rng, site};
use rand::Rng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use std::ops::Range;
use std::time::Duration;

/// The names of the stories. A large batch of seeds must cover each.
pub const NAMES: [&str; 3] = ["late-link", "relink", "expiry"];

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
}

impl Story {
    /// The story of a seed. Three seeds in seven have none.
    pub(crate) fn of(seed: u64) -> Option<Story> {
        let rng = &mut rng::stream(seed, "story");
        let mut regions: Vec<usize> = (0..site::regions(seed)).collect();
        regions.shuffle(rng);
        let mut steps = vec![wait(rng, 800..2_500)];
        let name = match seed % 7 {
            1 => {
                steps.extend(relink(rng, &regions));
                NAMES[1]
            }
            5 => {
                steps.extend(expiry(rng, &regions));
                NAMES[2]
            }
            _ if epilogue::loses_disks(seed) => {
                steps.extend(late_link(rng, &regions));
                NAMES[0]
            }
            _ => return None,
        };
        let starts_linked = name != NAMES[0];
        let delay = Duration::from_millis(rng.random_range(2_000..7_000));
        Some(Story {
            name,
            starts_linked,
            absent: regions
                .last()
                .copied()
                .filter(|_| !starts_linked && rng.random_ratio(1, 3)),
            steps,
            copy_rate: rng
                .random_bool(0.5)
                .then(|| rng.random_range(6..16) * Shape::of(seed).chunk_bytes() as u64),
            shared_resync: rng
                .random_ratio(1, 3)
                .then_some((delay, Step::Resync(regions[1], regions[0]))),
        })
    }

    /// A link that the owner has removed alone expires in the other region.
    pub(crate) fn expires_a_link(&self) -> bool {
        self.steps
            .iter()
            .any(|step| matches!(step, Step::Expire(..) | Step::DisableHere(..)))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seven_consecutive_seeds_cover_every_story_and_none() {
        let names: Vec<_> = (100..107).map(|seed| Story::of(seed).map(|story| story.name)).collect();
        assert!(NAMES.iter().all(|name| names.contains(&Some(name))), "{names:?}");
        assert_eq!(names.iter().filter(|name| name.is_none()).count(), 3);
    }
}
