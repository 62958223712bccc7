//! The runs of a table with a witness and with history (R26, R27).
//!
//! A failover takes longer than all faults of another run together. These runs therefore have two regions, one table
//! and few operations, on the same nodes, network and disks.
//!
//! ```text
//! story     the faults, and what must follow from each
//! gradual   a random sequence of partial failures that ends in the loss of the owner
//! writer    a client that resends what the lost owner has not shipped
//! witness   object storage, with cuts, delayed puts and slow responses
//! clients   write in both regions, read as of random times, undo deletes, and fail over
//! ledger    what was committed, acknowledged, read and promoted; the checks
//! ```

mod clients;
mod gradual;
mod ledger;
mod story;
pub(crate) mod witness;
mod writer;

pub use ledger::{LONG_LEASE_AWAITED, MARKS};
pub(crate) use ledger::{PAST_DIFFERS, PEER_AWAITED, PROMOTED, TOO_OLD, UNDONE, UNPROTECTED};
pub use story::faults;
pub(crate) use story::{CLAIMS, NAMES};

use crate::invariants::Invariants;
use crate::run::{CHECK_INTERVAL, Outcome, build_simulation, enter_new_directory, step_hosts};
use crate::scenario::Scenario;
use crate::site::{NODES, Shape, Site};
use crate::trace::Trace;
use crate::workload::ADMIN_HOST;
use crate::{logs, rng, time, verify};
use anyhow::{Context, Result, ensure};
use ledger::Ledger;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use turmoil::Sim;

const TABLE: &str = "protected";
/// A `max-rpo` that a fault of the link exceeds, so that the protection ends.
pub(crate) const MAX_RPO_SHORT: Duration = Duration::from_secs(4);
/// One that no fault exceeds, so that no failover waits for a long lease.
pub(crate) const MAX_RPO_LONG: Duration = Duration::from_secs(30);
/// The limit of the setup, of the recovery after a fault, and of the audit.
const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// The other runs check Raft this much more often.
const RAFT_CHECK_INTERVAL: u64 = 10;

struct Driver {
    sim: Sim<'static>,
    sites: Vec<Arc<Site>>,
    ledger: Rc<RefCell<Ledger>>,
    invariants: Invariants,
    steps: u64,
}

pub(crate) fn run(scenario: &Scenario, trace: &Trace, outcome: &mut Outcome) -> Result<()> {
    let ledger = Rc::new(RefCell::new(Ledger::new(scenario.max_rpo)));
    let driven = drive(scenario, trace, &ledger, outcome);
    ledger.borrow().report(outcome);
    driven
}

fn drive(scenario: &Scenario, trace: &Trace, ledger: &Rc<RefCell<Ledger>>, outcome: &mut Outcome) -> Result<()> {
    let _directory = enter_new_directory()?;
    let seed = scenario.shape.seed;
    let shape = Shape {
        gc_interval_ms: 1_500,
        ..scenario.shape.clone()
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
    for &fault in &scenario.protected {
        outcome.faults.push(fault.to_owned());
        driver.play(fault, &mut rng).context(fault)?;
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
