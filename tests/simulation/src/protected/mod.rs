//! The seeds of a table with a witness and with history (R26, R27).
//!
//! A failover takes longer than all faults of another seed together. These seeds therefore have two regions, one table
//! and few operations, on the same nodes, network and disks.
//!
//! ```text
//! story     the faults, and what must follow from each
//! witness   object storage, with cuts and delayed puts
//! clients   write in both regions, read as of random times, and undo deletes
//! ledger    what was committed, acknowledged, read and promoted; the checks
//! ```

mod clients;
mod ledger;
mod story;
pub(crate) mod witness;

pub use ledger::MARKS;
pub use story::NAMES;

use crate::invariants::Invariants;
use crate::run::{CHECK_INTERVAL, Outcome, build_simulation, enter_new_directory, step_hosts};
use crate::site::{NODES, Shape, Site};
use crate::trace::Trace;
use crate::workload::ADMIN_HOST;
use crate::{logs, rng, time, verify};
use anyhow::{Context, Result, ensure};
use ledger::Ledger;
use rand::Rng;
use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use turmoil::Sim;

/// The seeds that run this.
pub const SEEDS: Range<u64> = 1_000_000..2_000_000;
const TABLE: &str = "protected";
const LAG_MAX: Duration = Duration::from_secs(1);
/// The limit of the setup, of the recovery after a fault, and of the audit.
const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// The other seeds check Raft this much more often.
const RAFT_CHECK_INTERVAL: u64 = 10;

struct Driver {
    sim: Sim<'static>,
    sites: Vec<Arc<Site>>,
    ledger: Rc<RefCell<Ledger>>,
    invariants: Invariants,
    steps: u64,
}

pub(crate) fn run(seed: u64) -> Outcome {
    let (trace, ledger) = (Trace::new(), Rc::new(RefCell::new(Ledger::default())));
    let mut outcome = Outcome {
        seed,
        regions: 2,
        ..Outcome::default()
    };
    if let Err(error) = drive(seed, &trace, &ledger, &mut outcome) {
        outcome.failure = format!("{error:#}");
    }
    ledger.borrow().report(&mut outcome);
    let (hash, events) = trace.sum();
    (outcome.trace, outcome.events) = (format!("{hash:016x}"), events);
    outcome.simulated_ms = time::elapsed().as_millis() as u64;
    outcome
}

fn drive(seed: u64, trace: &Trace, ledger: &Rc<RefCell<Ledger>>, outcome: &mut Outcome) -> Result<()> {
    let _directory = enter_new_directory()?;
    let shape = Shape {
        regions: 2,
        gc_interval_ms: 1_500,
        scrubs: false,
        auto_split: None,
        ..Shape::of(seed)
    };
    let places = (0..2).flat_map(|region| (1..=NODES).map(move |host| (region, host)));
    let sites: Vec<Arc<Site>> = places
        .map(|(region, host)| Site::new(&shape, region, host, trace))
        .collect();
    let mut driver = Driver {
        sim: build_simulation(&shape, &sites),
        invariants: Invariants::within_regions(sites.clone()),
        sites,
        ledger: ledger.clone(),
        steps: 0,
    };
    driver.sim.client(ADMIN_HOST, clients::run(seed, ledger.clone()));
    driver.until(WAIT_LIMIT, "the first protection", |ledger| {
        ledger.protected_owner.is_some()
    })?;
    let mut rng = rng::stream(seed, "protected");
    let second = rng.random_ratio(1, 4).then(|| rng.random_range(0..NAMES.len()));
    for fault in [seed as usize % NAMES.len()].into_iter().chain(second) {
        outcome.faults.push(NAMES[fault].to_owned());
        driver.play(fault, &mut rng).context(NAMES[fault])?;
        outcome.kinds.insert(NAMES[fault].to_owned(), 1);
    }
    ledger.borrow_mut().is_quiet = true;
    driver.until(WAIT_LIMIT, "the audit", |ledger| ledger.is_audited)?;
    driver.invariants.final_check()?;
    outcome.invariant_counts = driver.invariants.counts();
    verify::no_false_alarm(&logs::captured())?;
    ledger.borrow_mut().check_reads()
}

impl Driver {
    fn run_for(&mut self, time: Duration) -> Result<()> {
        let end = self.sim.elapsed() + time;
        while self.sim.elapsed() < end {
            self.step()?;
        }
        Ok(())
    }

    fn until(&mut self, limit: Duration, what: &str, is_reached: impl Fn(&Ledger) -> bool) -> Result<()> {
        let end = self.sim.elapsed() + limit;
        while !is_reached(&self.ledger.borrow()) {
            ensure!(
                self.sim.elapsed() < end,
                "waited {limit:?} for {what}; {}",
                self.ledger.borrow().describe()
            );
            self.step()?;
        }
        Ok(())
    }

    /// Ends with an observation, so that a fault hides no commit.
    fn step(&mut self) -> Result<()> {
        (0..CHECK_INTERVAL).try_for_each(|_| step_hosts(&mut self.sim))?;
        self.steps += 1;
        let at = || format!("at {:?}", time::elapsed());
        if self.steps.is_multiple_of(RAFT_CHECK_INTERVAL) {
            self.invariants
                .check(self.steps / RAFT_CHECK_INTERVAL)
                .with_context(at)?;
        }
        self.ledger.borrow_mut().observe(&self.sites).with_context(at)
    }
}
