//! Runs in which everything is slow from the first message to the last, and nothing may stop.
//!
//! The other runs check liveness after their faults have ended. Here the fault never ends. Two regions start cold, link
//! a table and protect it with a witness. Then, while a client with default options writes and reads:
//!
//! ```text
//! the table splits ─> a node loses power ─> it returns and needs a snapshot ─> the standby gets every row
//! ```
//! INV-198: no request fails, writes never pause for long, and the standby does not take over.

mod client;

use crate::invariants::Invariants;
use crate::protected::witness::{self, Route};
use crate::run::{CHECK_INTERVAL, Outcome, build_simulation, enter_new_directory, step_hosts};
use crate::site::{NODES, Shape, Site};
use crate::trace::Trace;
use crate::workload::ADMIN_HOST;
use crate::{logs, time, verify};
use anyhow::{Context, Result, bail, ensure};
use client::Progress;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tidemark_runtime::{CoverageMark, coverage};
use turmoil::Sim;

/// The limit of each stage. Linking a table alone takes dozens of round trips.
const STAGE_LIMIT: Duration = Duration::from_secs(180);
/// The longest time without an acknowledged write, without the round trips. It covers the replacement of a leader.
const GAP_MAX: Duration = Duration::from_secs(4);
/// The round trips that the gap may take in addition: an election, the client's search for the leader, and a write.
const GAP_ROUND_TRIPS: u32 = 15;
/// A node stays down for this many writes and this long. The log then lacks what the node needs, and a standby that
/// took the loss for that of the region would have claimed the table.
const WRITES_WHILE_DOWN: u64 = 40;
const DOWN_MIN: Duration = Duration::from_secs(10);
/// A starved node runs for `STARVED_RUN` in every `STARVED_PERIOD`.
const STARVED_RUN: Duration = Duration::from_millis(20);
const STARVED_PERIOD: Duration = Duration::from_millis(400);
/// Steps between two checks of Raft's invariants.
const RAFT_CHECK_INTERVAL: u64 = 10;

/// What is slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pressure {
    /// Every round trip takes this long: between nodes, between regions, to the witness and to the client.
    Delay(Duration),
    /// The nodes take turns, as under a CPU quota: each handles its messages only in short bursts. Their timers still
    /// fire on time, so the nemesis has a real quota too.
    StarvedNodes,
}

impl Pressure {
    fn round_trip(self) -> Duration {
        match self {
            Pressure::Delay(round_trip) => round_trip,
            Pressure::StarvedNodes => 2 * STARVED_PERIOD,
        }
    }
}

struct Driver {
    sim: Sim<'static>,
    sites: Vec<Arc<Site>>,
    pressure: Pressure,
    progress: Rc<RefCell<Progress>>,
    invariants: Invariants,
    steps: u64,
}

pub(crate) fn run(pressure: Pressure, shape: &Shape, trace: &Trace, outcome: &mut Outcome) -> Result<()> {
    let _directory = enter_new_directory()?;
    let mut sites = Vec::new();
    for region in 0..2 {
        sites.extend((1..=NODES).map(|host| Site::new(shape, region, host, trace)));
    }
    let progress = Rc::new(RefCell::new(Progress::default()));
    let mut driver = Driver {
        sim: build_simulation(shape, &sites),
        invariants: Invariants::within_regions(sites.clone()),
        sites,
        pressure,
        progress: progress.clone(),
        steps: 0,
    };
    driver.sim.client(ADMIN_HOST, client::run(shape.seed, progress.clone()));
    if let Pressure::Delay(round_trip) = pressure {
        driver.delay_everything(round_trip);
    }
    let played = driver.play();
    let progress = progress.borrow();
    outcome.asked = progress.sent;
    outcome.succeeded = progress.acknowledged;
    outcome
        .faults
        .push(format!("{pressure:?}: longest gap {:?}", progress.longest_gap));
    outcome.invariant_counts = driver.invariants.counts();
    played?;
    verify::no_false_alarm(&logs::captured())
}

impl Driver {
    fn play(&mut self) -> Result<()> {
        self.until("the protection", |_| {
            witness::record().is_some_and(|record| record.protected)
        })?;
        self.progress.borrow_mut().acknowledged_at = Some(time::elapsed());
        self.until("the split", |progress| progress.has_split)?;
        // The children elect their leaders first. Two outages in a row would rightly move the client to the standby.
        let enough = self.progress.borrow().sent + 2;
        self.until("writes after the split", |progress| progress.acknowledged >= enough)?;
        self.replace_leader_and_send_snapshot()?;
        self.progress.borrow_mut().is_quiet = true;
        self.until("the standby to get every row", |progress| progress.is_replicated)?;
        self.invariants.final_check()
    }

    /// The catalog's leader is the node whose loss the standby notices most.
    fn replace_leader_and_send_snapshot(&mut self) -> Result<()> {
        let sites = self.sites.clone();
        self.until("a leader of the catalog", |_| {
            sites.iter().any(|site| leads_owner(site))
        })?;
        let site = sites.iter().find(|site| leads_owner(site)).context("no leader")?;
        site.detach();
        self.sim.crash(site.name.as_str());
        site.storage.disk.crash();
        let enough = self.progress.borrow().acknowledged + WRITES_WHILE_DOWN;
        let earliest = time::elapsed() + DOWN_MIN;
        self.until("writes without the node", |progress| {
            progress.acknowledged >= enough && time::elapsed() >= earliest
        })?;

        let snapshots = coverage::count(CoverageMark::SnapshotInstalled);
        let owners = sites.iter().filter(|other| other.region == site.region);
        let needed = owners.map(|other| rows_applied(other)).max().unwrap_or(0);
        self.sim.bounce(site.name.as_str());
        self.until("the node to catch up from a snapshot", |_| {
            coverage::count(CoverageMark::SnapshotInstalled) > snapshots && rows_applied(site) >= needed
        })
    }

    fn delay_everything(&self, round_trip: Duration) {
        for (index, site) in self.sites.iter().enumerate() {
            let others = self.sites[..index].iter().map(|other| other.name.as_str());
            for other in others.chain([ADMIN_HOST]) {
                self.sim.set_link_latency(site.name.as_str(), other, round_trip / 2);
            }
        }
        for region in 0..2 {
            witness::set_route(region, Route::Slow(round_trip - 2 * witness::LATENCY));
        }
    }

    /// Opens each link for [`STARVED_RUN`] in every period, at a time that depends on the link's node.
    fn starve(&self) {
        let now_ms = self.sim.elapsed().as_millis();
        for (index, site) in self.sites.iter().enumerate() {
            let turn_ms = (STARVED_PERIOD * site.host as u32 / NODES as u32).as_millis();
            let runs = (now_ms + turn_ms) % STARVED_PERIOD.as_millis() < STARVED_RUN.as_millis();
            let others = self.sites[..index].iter().map(|other| other.name.as_str());
            for other in others.chain([ADMIN_HOST]) {
                if runs {
                    self.sim.release(site.name.as_str(), other);
                } else {
                    self.sim.hold(site.name.as_str(), other);
                }
            }
        }
    }

    fn until(&mut self, what: &str, is_reached: impl Fn(&Progress) -> bool) -> Result<()> {
        let end = self.sim.elapsed() + STAGE_LIMIT;
        while !is_reached(&self.progress.borrow()) {
            ensure!(self.sim.elapsed() < end, "waited {STAGE_LIMIT:?} for {what}");
            self.step()
                .with_context(|| format!("at {:?}, while waiting for {what}", time::elapsed()))?;
        }
        tracing::info!(what, "reached");
        Ok(())
    }

    fn step(&mut self) -> Result<()> {
        if self.pressure == Pressure::StarvedNodes {
            self.starve();
        }
        for _ in 0..CHECK_INTERVAL {
            step_hosts(&mut self.sim)?;
        }
        self.steps += 1;
        if self.steps.is_multiple_of(RAFT_CHECK_INTERVAL) {
            self.invariants.check(self.steps / RAFT_CHECK_INTERVAL)?;
        }
        self.check_progress()
    }

    fn check_progress(&self) -> Result<()> {
        for site in &self.sites {
            if let Some(why) = site.rejected() {
                bail!("{} does not start: {why}", site.name);
            }
        }
        let claim = witness::record().and_then(|record| record.claim);
        ensure!(claim.is_none(), "the standby claims the table");
        let mut progress = self.progress.borrow_mut();
        if let Some(failure) = &progress.failure {
            bail!("{failure}");
        }
        if let Some(last) = progress.acknowledged_at.filter(|_| !progress.is_quiet) {
            let gap = time::elapsed().saturating_sub(last);
            progress.longest_gap = progress.longest_gap.max(gap);
            let limit = GAP_MAX + self.pressure.round_trip() * GAP_ROUND_TRIPS;
            ensure!(gap <= limit, "no write has succeeded for {gap:?}");
        }
        Ok(())
    }
}

/// Whether the node leads the catalog of the region that owns the table.
fn leads_owner(site: &Site) -> bool {
    let running = site.running().filter(|_| site.region == client::OWNER);
    running.is_some_and(|running| running.catalog.group().leadership().is_leader())
}

/// The sum of the feed positions of the node's replicas, which grows with every write that they apply.
fn rows_applied(site: &Site) -> u64 {
    let tablets = site.tablets();
    let current = tablets.iter().filter(|tablet| !tablet.is_retired());
    current.map(|tablet| tablet.replication_state().last_rows_seq).sum()
}
