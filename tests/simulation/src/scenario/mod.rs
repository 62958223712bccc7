//! A [`Scenario`] is everything that a run does: its settings, faults and stories, and the events that it must reach.
//!
//! A named scenario (`named`) forces its events, so it must pass with any seed; the seed varies the timing, the
//! workload and the sizes of buffers. A random one also takes its faults and stories from the seed.

mod named;

use crate::plan::{self, Disaster, Kind, Planned};
use crate::pressure::Pressure;
use crate::site::{AutoSplit, Shape};
use crate::topology::{self, Topology};
use crate::{dr, epilogue, protected, rng, sync};
use rand::RngExt;
use std::time::Duration;

/// Faults and stories from the seed.
pub const RANDOM: &str = "random";
/// The same for a table with a witness.
pub const RANDOM_WITNESS: &str = "random-witness";

/// The description of one run.
pub struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) shape: Shape,
    pub(crate) faults: Vec<Planned>,
    /// The least time before the heal.
    pub(crate) fault_time: Duration,
    pub(crate) topology: Topology,
    pub(crate) sync: Option<sync::Story>,
    pub(crate) dr: Option<dr::Story>,
    pub(crate) epilogue: Option<&'static str>,
    /// The faults of a protected table. A run with any has no other table, fault or story.
    pub(crate) protected: Vec<&'static str>,
    /// The `max-rpo` of that table.
    pub(crate) max_rpo: Duration,
    /// What is slow throughout. A run with this has no other fault or story.
    pub(crate) pressure: Option<Pressure>,
    /// The faults are repeated until these coverage marks have been hit.
    pub(crate) awaited: Vec<&'static str>,
    /// The run fails without these coverage marks, or if a fault of one of these kinds had no effect.
    pub(crate) required: Vec<&'static str>,
}

/// The named scenarios.
pub fn names() -> impl Iterator<Item = &'static str> {
    named::ALL.iter().map(|(name, _)| *name).chain(protected::NAMES)
}

impl Scenario {
    /// The scenario of that name. `fault_time` applies to [`RANDOM`].
    pub fn new(name: &str, seed: u64, fault_time: Duration) -> Option<Scenario> {
        match name {
            RANDOM => Some(Scenario::random(seed, fault_time)),
            RANDOM_WITNESS => Some(Scenario::random_witness(seed)),
            _ => named::find(name, seed),
        }
    }

    /// Removes the faults, for measurements and debugging.
    pub fn without_faults(self) -> Scenario {
        Scenario {
            fault_time: self.fault_time,
            ..Scenario::calm(self.name, self.shape)
        }
    }

    fn calm(name: &'static str, shape: Shape) -> Scenario {
        Scenario {
            name,
            shape,
            faults: Vec::new(),
            fault_time: Duration::from_secs(3),
            topology: Topology::default(),
            sync: None,
            dr: None,
            epilogue: None,
            protected: Vec::new(),
            max_rpo: protected::MAX_RPO_SHORT,
            pressure: None,
            awaited: Vec::new(),
            required: Vec::new(),
        }
    }

    /// Stories follow from the seed's remainders by 7 and 11, and disasters from that by 12. So any twelve consecutive
    /// seeds have each of them, and more seeds have every combination.
    pub(crate) fn random(seed: u64, fault_time: Duration) -> Scenario {
        let mut rng = rng::stream(seed, "scenario");
        let mut scenario = Scenario::calm(RANDOM, Shape::of(seed));
        // A third region costs 50% more to simulate.
        let regions = if rng.random_ratio(1, 4) { 3 } else { 2 };
        scenario.shape.regions = regions;
        scenario.shape.scrubs = rng.random_bool(0.25);
        scenario.fault_time = fault_time;
        scenario.faults = plan::plan(seed, regions, fault_time);
        scenario.collect_garbage_during_clock_jumps();
        let (story, epilogue) = match seed % 7 {
            0 => (Some(sync::LATE_LINK), Some(epilogue::ROLLBACK)),
            1 => (Some(sync::RELINK), None),
            2 => (Some(sync::LATE_LINK), Some(epilogue::WIPE)),
            3 => (None, None),
            4 => (None, Some(epilogue::CLONE)),
            5 => (Some(sync::EXPIRY), None),
            _ => (None, Some(epilogue::NODE_LOSS)),
        };
        scenario.epilogue = epilogue;
        match story {
            Some(name) => scenario.sync = Some(sync::Story::new(name, &scenario.shape)),
            None => scenario.dr = Some(dr::Story::new(&scenario.shape, &scenario.faults, rng.random_bool(0.5))),
        }
        scenario.topology.replace_damaged_log(seed, &scenario.faults);
        let remainder = (seed % 11) as usize;
        if remainder % 2 == 1 {
            scenario.topology = Topology::random(topology::NAMES[remainder / 2], &scenario);
            // Only the scrub finds damage that no read meets.
            scenario.shape.scrubs = true;
            scenario.shape.auto_split = [AutoSplit::Size, AutoSplit::Load].get(rng.random_range(0..6)).copied();
        }
        scenario
    }

    /// A run with the short `max-rpo` may wait for a long lease, so it has only one fault.
    fn random_witness(seed: u64) -> Scenario {
        let (mut rng, all) = (rng::stream(seed, "scenario"), protected::faults());
        let mut scenario = Scenario::calm(RANDOM_WITNESS, Shape::of(seed));
        scenario.protected.push(all[seed as usize % all.len()]);
        if rng.random_bool(0.5) {
            scenario.max_rpo = protected::MAX_RPO_LONG;
            if rng.random_bool(0.5) {
                scenario.protected.push(all[rng.random_range(0..all.len())]);
            }
        }
        scenario
    }

    /// A wrong clock purges rows only if GC runs while it is wrong.
    fn collect_garbage_during_clock_jumps(&mut self) {
        if self.disasters().any(Disaster::is_clock_jump) {
            self.shape.gc_interval_ms = self.shape.gc_interval_ms.min(3_000);
        }
    }

    fn disasters(&self) -> impl Iterator<Item = &Disaster> {
        self.faults.iter().filter_map(|planned| match &planned.kind {
            Kind::Disaster(disaster) => Some(disaster),
            _ => None,
        })
    }

    /// The region that the failover client prefers: the one that a disaster will hit, if there is one.
    pub(crate) fn preferred_region(&self) -> usize {
        self.disasters().next().map_or(0, |disaster| disaster.region)
    }

    pub(crate) fn changes_nodes(&self) -> bool {
        !self.topology.names.is_empty()
    }

    /// Its own faults, and those that the stories add.
    pub(crate) fn plan(&self) -> Vec<Planned> {
        let partition = self.dr.as_ref().and_then(|story| story.partition.as_ref());
        self.faults
            .iter()
            .chain(&self.topology.faults)
            .chain(partition)
            .cloned()
            .collect()
    }

    /// The names of its stories, its epilogue and the faults of its protected table.
    pub(crate) fn stories(&self) -> Vec<&'static str> {
        let mut names = self.topology.names.clone();
        names.extend(self.sync.as_ref().map(|story| story.name));
        names.extend(self.dr.as_ref().map(|story| story.name));
        names.extend(self.epilogue);
        names.extend(&self.protected);
        names
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{run, series};
    use std::collections::BTreeSet;

    #[test]
    fn named_scenarios_require_every_fault_story_and_mark() {
        let scenarios = names().map(|name| named::find(name, 1).unwrap());
        let required: BTreeSet<&str> = scenarios
            .flat_map(|one| [one.stories(), one.required].concat())
            .collect();
        let all = run::kinds().chain(run::marks()).chain(series::marks());
        let all = all.chain(protected::faults()).chain(protected::MARKS);
        assert_eq!(required, all.collect());
    }

    #[test]
    fn random_scenarios_have_every_story_and_both_modes() {
        let scenarios = Vec::from_iter((0..200).map(|seed| Scenario::random(seed, Duration::from_secs(8))));
        let mut names: BTreeSet<&str> = scenarios.iter().flat_map(Scenario::stories).collect();
        names.extend(plan::KIND_NAMES);
        assert_eq!(names, run::kinds().collect());
        let owned = scenarios.iter().filter_map(|scenario| scenario.dr.as_ref());
        let kinds: BTreeSet<_> = owned
            .map(|story| (story.forces_a_failover(), story.mode.to_string()))
            .collect();
        assert_eq!(kinds.len(), 4);
    }
}
