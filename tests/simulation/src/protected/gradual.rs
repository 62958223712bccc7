//! A gradual disaster: partial failures that overlap, and then the loss of the owner.

use super::Driver;
use super::story::{TAKEOVER_LIMIT, lan, wan};
use super::witness::{Route, set_route};
use crate::network;
use crate::site::{NODES, name};
use anyhow::{Context, Result};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use std::ops::Range;
use std::time::Duration;

/// After this long, the last put of a lost owner has arrived, and its renewal is too old to need `--force`.
const OPERATOR_WAITS: Duration = Duration::from_secs(12);

/// A partial failure, or the end of some. Each lasts until the region is lost, unless it says otherwise.
#[derive(Clone, Copy, Debug)]
enum Event {
    LinkCut,
    LinkCutOneWay,
    LinkStalled,
    /// Polls pass, and batches do not.
    BatchesDropped,
    LinkRepaired,
    /// For one region, as are the next two.
    WitnessCut,
    WitnessSlow,
    WitnessDelaysPuts,
    WitnessRepaired,
    StandbyRestarted,
    StandbyDown,
    /// Its nodes reach neither each other, nor the owner, nor the witness.
    StandbyFrozen,
    OwnerNodeRestarted,
    OwnerDisksSlow,
    /// For up to three seconds.
    OwnerDisksStalled,
}

const EVENTS: [Event; 15] = [
    Event::LinkCut,
    Event::LinkCutOneWay,
    Event::LinkStalled,
    Event::BatchesDropped,
    Event::LinkRepaired,
    Event::WitnessCut,
    Event::WitnessSlow,
    Event::WitnessDelaysPuts,
    Event::WitnessRepaired,
    Event::StandbyRestarted,
    Event::StandbyDown,
    Event::StandbyFrozen,
    Event::OwnerNodeRestarted,
    Event::OwnerDisksSlow,
    Event::OwnerDisksStalled,
];

fn millis(rng: &mut ChaCha8Rng, range: Range<u64>) -> Duration {
    Duration::from_millis(rng.random_range(range))
}

impl Driver {
    /// Once the other region and the witness are up, that region must take writes in bounded time: by itself if it can
    /// prove that the loss is within the limit, and otherwise after a failover without `--force`.
    pub(super) fn lose_owner_gradually(&mut self, owner: usize, rng: &mut ChaCha8Rng) -> Result<()> {
        let mut events = Vec::new();
        for _ in 0..rng.random_range(3..=6) {
            let event = EVENTS[rng.random_range(0..EVENTS.len())];
            events.push(event);
            self.inject(event, owner, rng);
            self.run_for(millis(rng, 300..2_500))
                .with_context(|| format!("after {events:?}"))?;
        }
        self.lose_owner(rng).with_context(|| format!("after {events:?}"))
    }

    fn inject(&mut self, event: Event, owner: usize, rng: &mut ChaCha8Rng) {
        let (standby, region, host) = (1 - owner, rng.random_range(0..2), rng.random_range(1..=NODES));
        tracing::info!(?event, region, host, "partial failure");
        match event {
            Event::LinkCut => self.cut_link(),
            Event::LinkCutOneWay => self.cut_from(region),
            Event::LinkStalled => wan(0).for_each(|(here, there)| self.sim.hold(here, there)),
            Event::BatchesDropped => network::drop_large_messages(true),
            Event::LinkRepaired => self.repair_link(),
            Event::WitnessCut => set_route(region, Route::Cut),
            Event::WitnessSlow => set_route(region, Route::Slow(millis(rng, 200..3_000))),
            Event::WitnessDelaysPuts => set_route(region, Route::Delayed(millis(rng, 200..5_000))),
            Event::WitnessRepaired => (0..2).for_each(|region| set_route(region, Route::Healthy)),
            Event::StandbyRestarted => {
                self.kill(standby, 0);
                self.start(standby);
            }
            Event::StandbyDown => self.kill(standby, 0),
            Event::StandbyFrozen => {
                for (here, there) in wan(0).chain(lan(standby)) {
                    self.sim.hold(here, there);
                }
                set_route(standby, Route::Cut);
            }
            Event::OwnerNodeRestarted => {
                self.cut_power(|site| site.name == name(owner, host));
                self.start(owner);
            }
            Event::OwnerDisksSlow => self.disks(owner).for_each(|disk| disk.set_slow(true)),
            Event::OwnerDisksStalled => {
                let time = millis(rng, 500..3_000);
                self.disks(owner).for_each(|disk| disk.stall(time));
            }
        }
    }

    /// The partial failures may have moved the table, so this hits whichever region has it by now.
    fn lose_owner(&mut self, rng: &mut ChaCha8Rng) -> Result<()> {
        let lost = self.ledger.borrow().owner().context("no owner")?;
        let (survivor, keeps_running) = (1 - lost, rng.random_bool(0.3));
        let lose = |driver: &mut Driver| {
            if keeps_running {
                driver.isolate(lost);
            } else {
                driver.kill(lost, 0);
            }
        };
        tracing::info!(lost, keeps_running, "region lost");
        lose(self);
        self.run_for(millis(rng, 0..2_000))?;
        // No time passes in between, so only the survivor and its route to the witness return.
        self.heal();
        lose(self);

        let back = self.sim.elapsed();
        while self.ledger.borrow().acknowledged_at[survivor] <= back && self.sim.elapsed() < back + TAKEOVER_LIMIT {
            let needs_operator = self.ledger.borrow().needs_operator(survivor);
            if needs_operator && self.sim.elapsed() >= back + OPERATOR_WAITS {
                return self.fail_over(survivor, false);
            }
            self.step()?;
        }
        self.expect_writes(survivor, back, TAKEOVER_LIMIT)
    }
}
