//! State shared between the driver and the clients: the run's stage, operation counts and the final state.

use crate::failover::check::{Outage, Put};
use crate::trace::Trace;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_checkers::history::{Phase, PhaseName, Record};
use tidemark_checkers::{FinalState, Recorder};
use tidemark_runtime::{CoverageMark, coverage};
use tokio::sync::{RwLock, watch};

/// The stage of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Tables are being created.
    Setup,
    /// Clients run while faults are injected.
    Begin,
    /// All faults are healed and clients still run.
    Healed,
    /// Clients stop.
    Quiet,
    /// The audit is done.
    End,
}

/// What the driver and the clients share.
#[derive(Clone)]
pub struct Control {
    stage: Arc<watch::Sender<Stage>>,
    counts: Arc<Mutex<Counts>>,
    finals: Arc<Mutex<Vec<FinalState>>>,
    awaited: Arc<Mutex<String>>,
    /// The failover client's puts, by row.
    puts: Arc<Mutex<BTreeMap<String, Put>>>,
    /// The rows of the failover client's table after convergence.
    final_rows: Arc<Mutex<BTreeSet<String>>>,
    /// Shared by changes of the shared table's retention, and exclusive for its resync. A resync replaces a link whose
    /// regions differ in retention, and the checks that count each link's mutations need it to stay.
    pub(crate) retention: Arc<RwLock<()>>,
    /// The history.
    pub recorder: Recorder,
    /// The trace.
    pub trace: Trace,
}

#[derive(Clone, Debug, Default)]
struct Counts {
    asked: u64,
    succeeded: u64,
    /// Clients that have not ended.
    clients: u64,
    /// When a region's complete watermark first covered client writes from another region.
    promised_at: Option<Duration>,
    /// Each region's successful operations since its last failure or the last change of stage.
    streaks: BTreeMap<usize, Streak>,
    /// The row mutations of the shared table that each region has written to its feeds.
    originated: BTreeMap<usize, u64>,
    marks: BTreeMap<&'static str, u64>,
    /// The periods in which a region lacked a replica that the operator's story had destroyed.
    losses: Vec<Outage>,
}

/// Consecutive successes, about a second's worth, after which a region counts as recovered. One success of each kind is
/// not enough, because most reads could still be failing.
const STREAK_MIN: u64 = 60;

/// Consecutive successful operations.
#[derive(Clone, Debug, Default)]
struct Streak {
    operations: u64,
    /// Tables, and whether they were written or read.
    kinds: BTreeSet<(String, bool)>,
}

/// An operation in flight.
pub(crate) struct Pending {
    pub(crate) id: u64,
    pub(crate) table: String,
    pub(crate) write: bool,
    /// The stage in which it started.
    pub(crate) stage: Stage,
}

impl Control {
    /// Creates the state of a new run.
    pub fn new(recorder: Recorder, trace: Trace) -> Control {
        Control {
            stage: Arc::new(watch::Sender::new(Stage::Setup)),
            counts: Arc::default(),
            finals: Arc::default(),
            awaited: Arc::default(),
            puts: Arc::default(),
            final_rows: Arc::default(),
            retention: Arc::default(),
            recorder,
            trace,
        }
    }

    /// The stage.
    pub fn stage(&self) -> Stage {
        *self.stage.borrow()
    }

    /// Waits until the run has reached `stage`.
    pub async fn reached(&self, stage: Stage) {
        let mut stages = self.stage.subscribe();
        // The driver holds the sender as long as there are hosts.
        let _ = stages.wait_for(|now| *now >= stage).await;
    }

    /// Advances to `stage`.
    pub fn enter(&self, stage: Stage) {
        self.counts.lock().streaks.clear();
        self.trace.event("stage", format!("{stage:?}").as_bytes());
        self.stage.send_replace(stage);
        let names: &[PhaseName] = match stage {
            Stage::Setup => &[],
            Stage::Begin => &[PhaseName::Begin, PhaseName::Faults],
            Stage::Healed => &[PhaseName::Healed],
            Stage::Quiet => &[PhaseName::Quiet],
            Stage::End => &[PhaseName::Converged, PhaseName::End],
        };
        let at = crate::time::nanos();
        for name in names {
            self.recorder.write(&Record::Phase(Phase { name: *name, at }));
        }
    }

    /// Records or updates a put of the failover client.
    pub fn record_put(&self, put: &Put) {
        self.trace.event("failover client", format!("{put:?}").as_bytes());
        self.puts.lock().insert(put.row.clone(), put.clone());
    }

    /// The failover client's puts.
    pub fn puts(&self) -> Vec<Put> {
        self.puts.lock().values().cloned().collect()
    }

    /// The rows of the failover client's table after convergence.
    pub fn final_rows(&self) -> BTreeSet<String> {
        self.final_rows.lock().clone()
    }

    /// Stores each region's final state, and the rows of the failover client's table.
    pub fn finish(&self, finals: Vec<FinalState>, rows: BTreeSet<String>) {
        *self.final_rows.lock() = rows;
        *self.finals.lock() = finals;
    }

    /// Each region's final state.
    pub fn finals(&self) -> Vec<FinalState> {
        self.finals.lock().clone()
    }

    /// Records what the audit is waiting for, to be included in a timeout message.
    pub fn awaits(&self, what: String) {
        *self.awaited.lock() = what;
    }

    /// What the audit was last waiting for.
    pub fn awaited(&self) -> String {
        self.awaited.lock().clone()
    }

    /// A client has begun.
    pub fn join(&self) {
        self.counts.lock().clients += 1;
    }

    /// A client has ended.
    pub fn leave(&self) {
        self.counts.lock().clients -= 1;
    }

    /// Clients that have not ended.
    pub fn clients(&self) -> u64 {
        self.counts.lock().clients
    }

    /// Records that a region's complete watermark covers client writes from another region.
    pub fn note_promise(&self) {
        self.counts.lock().promised_at.get_or_insert_with(crate::time::elapsed);
    }

    /// When that first happened, measured from the start of the run.
    pub fn promised_at(&self) -> Option<Duration> {
        self.counts.lock().promised_at
    }

    /// Counts row mutations in a region's feeds of the shared table.
    pub fn note_originated(&self, region: usize, rows: u64) {
        *self.counts.lock().originated.entry(region).or_default() += rows;
    }

    /// How many there have been.
    pub fn originated(&self, region: usize) -> u64 {
        self.counts.lock().originated.get(&region).copied().unwrap_or(0)
    }

    /// Counts a coverage mark, if it was hit.
    pub fn mark(&self, name: &'static str, is_hit: bool) {
        *self.counts.lock().marks.entry(name).or_default() += u64::from(is_hit);
    }

    /// Whether the run or a node has hit the coverage mark.
    pub fn has_mark(&self, name: &str) -> bool {
        match CoverageMark::ALL.iter().find(|mark| mark.name() == name) {
            Some(mark) => coverage::count(*mark) > 0,
            None => self.counts.lock().marks.get(name).is_some_and(|count| *count > 0),
        }
    }

    /// The coverage marks so far.
    pub fn marks(&self) -> BTreeMap<&'static str, u64> {
        self.counts.lock().marks.clone()
    }

    /// Records that the region has lost a node or a replica.
    pub fn begin_loss(&self, region: usize) {
        let (from, until) = (crate::time::elapsed(), Duration::MAX);
        self.counts.lock().losses.push(Outage { region, from, until });
    }

    /// Records that the region has replaced all that it lost.
    pub fn end_losses(&self, region: usize) {
        let now = crate::time::elapsed();
        for loss in self
            .counts
            .lock()
            .losses
            .iter_mut()
            .filter(|loss| loss.region == region)
        {
            loss.until = loss.until.min(now);
        }
    }

    /// Those periods.
    pub fn losses(&self) -> Vec<Outage> {
        self.counts.lock().losses.clone()
    }

    /// The number of attempted and of successful operations.
    pub fn totals(&self) -> (u64, u64) {
        let counts = self.counts.lock();
        (counts.asked, counts.succeeded)
    }

    /// Whether the region's recent operations all succeeded and include a write and a read of each table.
    pub fn serves(&self, region: usize, tables: &[&str]) -> bool {
        self.counts.lock().streaks.get(&region).is_some_and(|streak| {
            let has = |table: &str, write| streak.kinds.contains(&(table.to_owned(), write));
            streak.operations >= STREAK_MIN && tables.iter().all(|table| has(table, true) && has(table, false))
        })
    }

    /// Counts a client operation. One that started in an earlier stage does not extend the streak.
    pub(crate) fn note(&self, region: usize, asked: &Pending, succeeded: bool) {
        let mut counts = self.counts.lock();
        counts.asked += 1;
        counts.succeeded += u64::from(succeeded);
        if !succeeded {
            counts.streaks.remove(&region);
        } else if asked.stage == self.stage() {
            let streak = counts.streaks.entry(region).or_default();
            streak.operations += 1;
            streak.kinds.insert((asked.table.clone(), asked.write));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_serves_when_nothing_has_failed_for_a_while() {
        let control = Control::new(Recorder::new(std::io::sink()), Trace::new());
        control.enter(Stage::Healed);
        let serves_after = |count, stage, write, succeeded| {
            for id in 0..count {
                let table = "t".to_owned();
                control.note(
                    0,
                    &Pending {
                        id,
                        table,
                        write,
                        stage,
                    },
                    succeeded,
                );
            }
            control.serves(0, &["t"])
        };
        assert!(!serves_after(STREAK_MIN, Stage::Healed, true, true), "no read");
        assert!(!serves_after(1, Stage::Begin, false, true), "a read from before");
        assert!(serves_after(1, Stage::Healed, false, true));
        assert!(!serves_after(1, Stage::Healed, false, false));
        assert!(!serves_after(1, Stage::Healed, true, true));
        assert!(!serves_after(STREAK_MIN - 2, Stage::Healed, false, true));
        assert!(serves_after(1, Stage::Healed, false, true));
    }
}
