//! Derives from the seed how the operator changes the owner and the mode of the table [`super::TABLE`].
//!
//! For a forced failover, a story gives the table to a region that the fault plan takes away.

use crate::plan::{DisasterKind, Failing, Kind, Planned};
use crate::rng;
use crate::site::Shape;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use std::ops::Range;
use std::time::Duration;
use tidemark_client::ReplicationMode;

/// The names of the stories. A large batch of seeds must cover each.
pub const NAMES: [&str; 4] = [
    "switchovers",
    "failover-from-crashed-owner",
    "failover-from-frozen-owner",
    "failover-from-partitioned-owner",
];

/// More steps than fit into the faults of an ordinary run.
const STEPS: usize = 40;
/// How long the regions stay apart, so that both write for a while. A failover waits 4 s for a silent owner.
const APART: Duration = Duration::from_secs(6);

/// What the operator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Wait(Duration),
    /// Waits until this time after the start of the plan.
    Until(Duration),
    /// Asks region `via` to move the table to the region that is `by` places after the owner.
    Switchover {
        via: usize,
        by: usize,
        catch_up_timeout: Duration,
        /// The operator abandons the request after this long.
        timeout: Duration,
    },
    /// Asks this region to change to the other mode.
    ChangeMode(usize),
    /// Forces a failover to this region.
    Failover(usize),
}

/// The operator's plan. It ends with the faults.
#[derive(Clone, Debug)]
pub(crate) struct Story {
    pub(crate) name: &'static str,
    /// The region that links the table, and so owns it first.
    pub(crate) owner: usize,
    pub(crate) mode: ReplicationMode,
    pub(crate) steps: Vec<Step>,
    /// A partition that follows an outage which would end before the failover.
    pub(crate) partition: Option<Planned>,
}

/// A planned fault that separates one region from another.
struct Outage {
    name: &'static str,
    lost: usize,
    survivor: usize,
    from: Duration,
    lasts: Duration,
    is_disaster: bool,
}

impl Story {
    /// Like [`Story::new`], but leaves less to the seed. A failover interrupts no switchover, which could have moved
    /// the table already, and is the last step, so the failback begins during the outage. Without a failover, the story
    /// begins with a switchover that has too little time, one that has enough, and a change of the mode.
    pub(crate) fn forced(shape: &Shape, plan: &[Planned], mode: ReplicationMode) -> Story {
        let mut story = Story::new(shape, plan, true);
        story.mode = mode;
        match story.steps.iter().position(|step| matches!(step, Step::Failover(_))) {
            // The wait for the outage stays.
            Some(failover) => story.steps = story.steps[failover - 1..=failover].to_vec(),
            None => {
                let pause = Step::Wait(Duration::from_millis(700));
                let [aborted, completed] = [Duration::from_millis(1), APART].map(|catch_up_timeout| Step::Switchover {
                    via: story.owner,
                    by: 1,
                    catch_up_timeout,
                    timeout: APART,
                });
                let first = [pause, aborted, pause, completed, pause, Step::ChangeMode(story.owner)];
                story.steps.splice(..0, first);
            }
        }
        story
    }

    /// A story for this fault plan. The operator forces a failover in a disaster, or in any outage if `is_eager`.
    pub(crate) fn new(shape: &Shape, plan: &[Planned], is_eager: bool) -> Story {
        let (rng, regions) = (&mut rng::stream(shape.seed, "dr story"), shape.regions);
        let mut story = Story {
            name: NAMES[0],
            owner: rng.random_range(0..regions),
            mode: if rng.random_ratio(2, 3) {
                ReplicationMode::ActivePassive
            } else {
                ReplicationMode::ActiveActive
            },
            steps: Vec::new(),
            partition: None,
        };
        let outages = plan.iter().filter_map(|planned| outage(planned, regions));
        let outage = outages.max_by_key(|outage| (outage.is_disaster, outage.lasts));
        if let Some(outage) = outage.filter(|outage| outage.is_disaster || is_eager) {
            story.name = outage.name;
            story.owner = outage.lost;
            story.steps = fail_over(rng, &outage, regions);
            if rng.random_ratio(3, 4) {
                story.partition = partition(&outage);
            }
        }
        for _ in 0..STEPS {
            let via = rng.random_range(0..regions);
            let step = if rng.random_ratio(1, 5) {
                Step::ChangeMode(via)
            } else {
                Step::Switchover {
                    via,
                    by: rng.random_range(1..regions),
                    catch_up_timeout: millis(rng, 200..1_500),
                    timeout: millis(rng, 300..2_500),
                }
            };
            story.steps.extend([Step::Wait(millis(rng, 50..700)), step]);
        }
        story
    }

    pub(crate) fn forces_a_failover(&self) -> bool {
        self.name != NAMES[0]
    }
}

fn millis(rng: &mut ChaCha8Rng, range: Range<u64>) -> Duration {
    Duration::from_millis(rng.random_range(range))
}

fn outage(planned: &Planned, regions: usize) -> Option<Outage> {
    let next = |region: usize| (region + 1) % regions;
    let (name, lost, survivor) = match &planned.kind {
        Kind::CrashRegion(region) => (NAMES[1], *region, next(*region)),
        Kind::CutWan(a, b) | Kind::CutWanOneWay(a, b) | Kind::HoldWan(a, b) => (NAMES[3], *a, *b),
        Kind::Disaster(disaster) => match disaster.kind {
            DisasterKind::QuorumLoss { .. } => (NAMES[1], disaster.region, next(disaster.region)),
            DisasterKind::FreezeRegion { .. } => (NAMES[2], disaster.region, next(disaster.region)),
            DisasterKind::ClockJump { wan_cut: true, .. } => (NAMES[3], disaster.region, next(disaster.region)),
            _ => return None,
        },
        _ => return None,
    };
    Some(Outage {
        name,
        lost,
        survivor,
        from: planned.from,
        lasts: planned.until - planned.from,
        is_disaster: matches!(planned.kind, Kind::Disaster(_)),
    })
}

fn partition(outage: &Outage) -> Option<Planned> {
    let kind = Kind::CutWan(outage.lost.min(outage.survivor), outage.lost.max(outage.survivor));
    (outage.lasts + Duration::from_millis(500) < APART).then(|| Planned {
        id: format!("d1 {} {}", kind.name(), kind.target()),
        kind,
        failing: Failing::Sync,
        from: outage.from + outage.lasts,
        until: outage.from + APART,
    })
}

/// Sometimes the outage interrupts a switchover, before or after its decision, and its target may be a third region.
fn fail_over(rng: &mut ChaCha8Rng, outage: &Outage, regions: usize) -> Vec<Step> {
    let mut steps = Vec::new();
    if rng.random_ratio(1, 3) {
        let switchover = Step::Switchover {
            via: outage.lost,
            by: rng.random_range(1..regions),
            catch_up_timeout: millis(rng, 500..3_000),
            timeout: Duration::from_millis(600),
        };
        steps.extend([Step::Until(outage.from.saturating_sub(millis(rng, 0..300))), switchover]);
    }
    steps.extend([
        Step::Until(outage.from + millis(rng, 300..800)),
        Step::Failover(outage.survivor),
    ]);
    steps
}
