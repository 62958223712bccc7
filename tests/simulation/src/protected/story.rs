//! The faults of a protected table. Some must cause a failover, some must not, and the rest may.

use super::ledger::Ledger;
use super::witness::{Route, set_route};
use super::{Driver, MAX_RPO_SHORT, WAIT_LIMIT};
use crate::disk::SimulatedDisk;
use crate::network;
use crate::site::{NODES, REGIONS, Site, name};
use anyhow::{Context, Result, ensure};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use std::time::Duration;

/// The kinds of fault that are also a named scenario.
pub(crate) const NAMES: [&str; 12] = [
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
    "gradual-loss",
    "writer-outlives-owner",
];
/// The other kinds, which share a named scenario.
pub(crate) const CLAIMS: [&str; 2] = ["claim-abandoned", "failover-forced"];
/// Writes resume within this time after any sequence of faults. It allows for a restart, a request to the witness that
/// times out, and the wait for an abandoned claim.
pub(super) const TAKEOVER_LIMIT: Duration = Duration::from_secs(30);
/// An operator's failover may have to wait 66 s for a long lease.
const OPERATOR_LIMIT: Duration = Duration::from_secs(80);
/// Writes resume in the standby within this time after a single fault.
const RESUME_LIMIT: Duration = Duration::from_secs(15);
/// The loss of only the standby, the link or the witness stops writes for at most this long.
const PAUSE_LIMIT: Duration = Duration::from_secs(5);
/// A standby that can take over has done so by then.
const OUTAGE: Duration = Duration::from_secs(8);
/// The nodes of an unprotected owner have a long lease by then.
const RENEWED: Duration = Duration::from_secs(4);

/// All kinds of fault.
pub fn faults() -> Vec<&'static str> {
    NAMES.into_iter().chain(CLAIMS).collect()
}

impl Driver {
    /// Injects a fault, heals it, and waits until the table is protected again.
    pub(super) fn play(&mut self, fault: &str, rng: &mut ChaCha8Rng) -> Result<()> {
        let owner = self.ledger.borrow().protected_owner.context("no protection")?;
        let standby = 1 - owner;
        self.run_for(Duration::from_millis(rng.random_range(0..1_000)))?;
        tracing::info!(fault, owner, "fault");
        self.ledger.borrow_mut().has_restarted = [false; 2];
        match fault {
            "owner-killed" => self.expect_failover(standby, |driver| driver.kill(owner, 0)),
            "owner-isolated" => self.expect_failover(standby, |driver| driver.isolate(owner)),
            "owner-without-quorum" => {
                self.expect_failover(standby, |driver| driver.kill(owner, rng.random_range(1..=NODES)))
            }
            // Writes that were admitted under the lease commit after the promotion.
            "owner-stalled" => self.expect_failover(standby, |driver| {
                driver.disks(owner).for_each(|disk| disk.stall(OUTAGE));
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
                    Route::Delayed(Duration::from_millis(delay + rng.random_range(2_000..3_600))),
                );
                self.cut_from(rng.random_range(0..2));
                self.run_for(Duration::from_millis(rng.random_range(5_000..9_000)))
            }
            "gradual-loss" => self.lose_owner_gradually(owner, rng),
            "writer-outlives-owner" => self.lose_owner_of_writer(owner),
            "claim-abandoned" => self.lose_standby_after_its_claim(owner),
            "failover-forced" => self.force_failover_across_cut(owner, rng),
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
        self.expect_writes(standby, began, RESUME_LIMIT)
    }

    /// Runs a little longer, so that the other region has time to acknowledge what it must not.
    pub(super) fn expect_writes(&mut self, region: usize, since: Duration, limit: Duration) -> Result<()> {
        let left = (since + limit).saturating_sub(self.sim.elapsed());
        self.until(left, &format!("writes in {}", REGIONS[region]), |ledger| {
            ledger.acknowledged_at[region] > since
        })?;
        self.run_for(Duration::from_secs(1))
    }

    /// An operator promotes `region`. The run fails if the command does.
    pub(super) fn fail_over(&mut self, region: usize, force: bool) -> Result<()> {
        self.ledger.borrow_mut().failover = Some((region, force));
        self.until(OPERATOR_LIMIT, "the operator's failover", |ledger| {
            ledger.failover.is_none()
        })?;
        self.expect_writes(region, self.sim.elapsed(), PAUSE_LIMIT)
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

    /// The claim has stopped the owner, which must get past it.
    fn lose_standby_after_its_claim(&mut self, owner: usize) -> Result<()> {
        self.isolate(owner);
        self.until(RESUME_LIMIT, "the standby's claim", |ledger| {
            ledger.record.as_ref().is_some_and(|record| record.claim.is_some())
        })?;
        self.kill(1 - owner, 0);
        set_route(owner, Route::Healthy);
        // The writes of its last lease must not count.
        self.run_for(PAUSE_LIMIT)?;
        self.expect_writes(owner, self.sim.elapsed(), TAKEOVER_LIMIT - PAUSE_LIMIT)
    }

    /// Only the witness can stop the owner. One that cannot read the claim writes until its long lease ends.
    fn force_failover_across_cut(&mut self, owner: usize, rng: &mut ChaCha8Rng) -> Result<()> {
        self.cut_link();
        let max_rpo = self.ledger.borrow().max_rpo;
        if max_rpo == MAX_RPO_SHORT {
            self.until(RESUME_LIMIT, "the end of the protection", Ledger::is_unprotected)?;
            self.run_for(RENEWED)?;
            if rng.random_bool(0.5) {
                set_route(owner, Route::Cut);
            }
        }
        self.fail_over(1 - owner, true)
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
    pub(super) fn kill(&mut self, region: usize, spared: u64) {
        self.cut_power(|site| site.region == region && site.host != spared);
    }

    pub(super) fn cut_power(&mut self, is_hit: impl Fn(&Site) -> bool) {
        for site in &self.sites {
            if is_hit(site) {
                site.detach();
                self.sim.crash(site.name.as_str());
                site.storage.disk.crash();
                self.ledger.borrow_mut().has_restarted[site.region] = true;
            }
        }
    }

    /// Starts the hosts of a region that are off.
    pub(super) fn start(&mut self, region: usize) {
        for host in (1..=NODES).map(|host| name(region, host)) {
            if !self.sim.is_host_running(host.as_str()) {
                self.sim.bounce(host.as_str());
            }
        }
    }

    pub(super) fn disks(&self, region: usize) -> impl Iterator<Item = &SimulatedDisk> {
        let sites = self.sites.iter().filter(move |site| site.region == region);
        sites.map(|site| &site.storage.disk)
    }

    pub(super) fn cut_from(&mut self, region: usize) {
        wan(region).for_each(|(here, there)| self.sim.partition_oneway(here, there));
    }

    pub(super) fn cut_link(&mut self) {
        wan(0).for_each(|(here, there)| self.sim.partition(here, there));
    }

    /// Clients still reach it.
    pub(super) fn isolate(&mut self, region: usize) {
        self.cut_link();
        set_route(region, Route::Cut);
    }

    pub(super) fn repair_link(&mut self) {
        wan(0).for_each(|(here, there)| self.sim.release(here, there));
        network::drop_large_messages(false);
    }

    pub(super) fn heal(&mut self) {
        self.repair_link();
        for region in 0..2 {
            lan(region).for_each(|(here, there)| self.sim.release(here, there));
            set_route(region, Route::Healthy);
            self.disks(region).for_each(|disk| disk.set_slow(false));
            self.start(region);
        }
    }
}

/// The routes from a region to the other.
pub(super) fn wan(from: usize) -> impl Iterator<Item = (String, String)> {
    (1..=NODES).flat_map(move |here| (1..=NODES).map(move |there| (name(from, here), name(1 - from, there))))
}

/// The links within a region.
pub(super) fn lan(region: usize) -> impl Iterator<Item = (String, String)> {
    (1..=NODES).flat_map(move |here| (1..here).map(move |there| (name(region, here), name(region, there))))
}
