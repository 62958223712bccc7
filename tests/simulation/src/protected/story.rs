//! The faults of a protected table. Some must cause a failover, some must not, and the rest may.

use super::witness::{Route, set_route};
use super::{Driver, WAIT_LIMIT};
use crate::network;
use crate::site::{NODES, name};
use anyhow::{Context, Result, ensure};
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use std::time::Duration;

/// The kinds of fault. Each is also a named scenario.
pub const NAMES: [&str; 10] = [
    "owner-killed",
    "owner-isolated",
    "owner-without-quorum",
    "owner-stalled",
    "standby-killed",
    "link-cut-one-way",
    "witness-cut",
    "standby-lagging",
    "puts-delayed",
    "flapping",
];
/// Writes resume in the standby within this time.
const RESUME_LIMIT: Duration = Duration::from_secs(15);
/// The loss of only the standby, the link or the witness stops writes for at most this long.
const PAUSE_LIMIT: Duration = Duration::from_secs(5);
/// A standby that can take over has done so by then.
const OUTAGE: Duration = Duration::from_secs(7);

impl Driver {
    /// Injects a fault, heals it, and waits until the table is protected again.
    pub(super) fn play(&mut self, fault: &str, rng: &mut ChaCha8Rng) -> Result<()> {
        let owner = self.ledger.borrow().protected_owner.context("no protection")?;
        let standby = 1 - owner;
        self.run_for(Duration::from_millis(rng.random_range(0..1_000)))?;
        tracing::info!(fault, owner, "fault");
        match fault {
            "owner-killed" => self.expect_failover(standby, |driver| driver.kill(owner, 0)),
            "owner-isolated" => self.expect_failover(standby, |driver| driver.isolate(owner)),
            "owner-without-quorum" => {
                self.expect_failover(standby, |driver| driver.kill(owner, rng.random_range(1..=NODES)))
            }
            // Writes that were admitted under the lease commit after the promotion.
            "owner-stalled" => self.expect_failover(standby, |driver| {
                let sites = driver.sites.iter().filter(|site| site.region == owner);
                sites.for_each(|site| site.storage.disk.stall(OUTAGE - Duration::from_secs(1)));
                driver.isolate(owner);
            }),
            "standby-killed" => self.expect_calm(owner, |driver| driver.kill(standby, 0)),
            "link-cut-one-way" => self.expect_calm(owner, |driver| driver.cut_from(rng.random_range(0..2))),
            "witness-cut" => self.expect_calm(owner, |_| set_route(rng.random_range(0..2), Route::Cut)),
            "standby-lagging" => self.lose_owner_of_lagging_standby(owner),
            "puts-delayed" => {
                // The owner's put arrives at about the time of the standby's.
                let delay = rng.random_range(0..3_000);
                set_route(standby, Route::Delayed(Duration::from_millis(delay)));
                set_route(
                    owner,
                    Route::Delayed(Duration::from_millis(delay + rng.random_range(2_500..4_500))),
                );
                self.cut_from(rng.random_range(0..2));
                self.run_for(Duration::from_millis(rng.random_range(5_000..9_000)))
            }
            _ => (0..4).try_for_each(|_| self.flap(rng)),
        }?;
        self.heal();
        let healed = self.sim.elapsed();
        self.until(WAIT_LIMIT, "protection after the fault", |ledger| {
            ledger
                .protected_owner
                .is_some_and(|owner| ledger.acknowledged_at[owner] > healed + PAUSE_LIMIT)
        })
    }

    fn expect_failover(&mut self, standby: usize, inject: impl FnOnce(&mut Driver)) -> Result<()> {
        let began = self.sim.elapsed();
        inject(self);
        self.until(RESUME_LIMIT, "writes in the standby", |ledger| {
            ledger.acknowledged_at[standby] > began
        })?;
        self.run_for(Duration::from_secs(1))
    }

    fn expect_calm(&mut self, owner: usize, inject: impl FnOnce(&mut Driver)) -> Result<()> {
        let (end, before) = (self.sim.elapsed() + OUTAGE, self.ledger.borrow().failovers());
        inject(self);
        while self.sim.elapsed() < end {
            let last = self.ledger.borrow().acknowledged_at[owner];
            self.until(PAUSE_LIMIT, "the next write in the owner", |ledger| {
                ledger.acknowledged_at[owner] > last
            })?;
        }
        ensure!(self.ledger.borrow().failovers() == before, "a needless failover");
        Ok(())
    }

    /// Polls are small, so leases go on while no batch arrives.
    fn lose_owner_of_lagging_standby(&mut self, owner: usize) -> Result<()> {
        self.expect_calm(owner, |_| network::drop_large_messages(true))?;
        self.kill(owner, 0);
        self.run_for(OUTAGE)
    }

    fn flap(&mut self, rng: &mut ChaCha8Rng) -> Result<()> {
        if rng.random_bool(0.4) {
            self.heal();
        }
        for region in 0..2 {
            let delayed = Route::Delayed(Duration::from_millis(rng.random_range(0..9_000)));
            set_route(
                region,
                [Route::Healthy, Route::Cut, Route::LosesResponses, delayed][rng.random_range(0..4)],
            );
        }
        let (region, host) = (rng.random_range(0..2), rng.random_range(1..=NODES));
        match rng.random_range(0..5) {
            0 | 1 => self.cut_from(region),
            2 => wan(region).for_each(|(here, there)| self.sim.hold(here, there)),
            3 => (1..=NODES).for_each(|other| self.sim.partition_oneway(name(region, host), name(1 - region, other))),
            _ => self.kill(region, host),
        }
        self.run_for(Duration::from_millis(rng.random_range(500..4_000)))
    }

    /// Cuts the power of all hosts of a region but `spared`.
    fn kill(&mut self, region: usize, spared: u64) {
        for site in self
            .sites
            .iter()
            .filter(|site| site.region == region && site.host != spared)
        {
            site.detach();
            self.sim.crash(site.name.as_str());
            site.storage.disk.crash();
        }
    }

    fn cut_from(&mut self, region: usize) {
        wan(region).for_each(|(here, there)| self.sim.partition_oneway(here, there));
    }

    /// Clients still reach it.
    fn isolate(&mut self, region: usize) {
        wan(region).for_each(|(here, there)| self.sim.partition(here, there));
        set_route(region, Route::Cut);
    }

    fn heal(&mut self) {
        wan(0).for_each(|(here, there)| self.sim.release(here, there));
        (0..2).for_each(|region| set_route(region, Route::Healthy));
        network::drop_large_messages(false);
        for site in &self.sites {
            if !self.sim.is_host_running(site.name.as_str()) {
                self.sim.bounce(site.name.as_str());
            }
        }
    }
}

/// The routes from a region to the other.
fn wan(from: usize) -> impl Iterator<Item = (String, String)> {
    (1..=NODES).flat_map(move |here| (1..=NODES).map(move |there| (name(from, here), name(1 - from, there))))
}
