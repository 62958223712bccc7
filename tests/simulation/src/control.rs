//! What the driver of a run and its clients share: where the run is, what was asked, what was seen.

use crate::trace::Trace;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_checkers::history::{Phase, PhaseName, Record};
use tidemark_checkers::{FinalState, Recorder};
use tokio::sync::watch;

/// Where a run is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Tables are made.
    Setup,
    /// Clients write, faults come and go.
    Begin,
    /// All faults are undone; clients go on.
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
    /// When a region first said that it has some of what clients wrote in another.
    promised_at: Option<Duration>,
    /// By region, what it has served since the last change of stage and since it last failed anybody.
    streaks: BTreeMap<usize, Streak>,
}

/// Operations that a region must serve one after the other to count as well again: about a second of them. One success of each kind
/// would not do: most reads may fail for ever beside it.
const STREAK_MIN: u64 = 60;

/// Successes without a failure between them.
#[derive(Clone, Debug, Default)]
struct Streak {
    operations: u64,
    /// Tables, and whether they were written or read.
    kinds: BTreeSet<(String, bool)>,
}

/// An operation on its way.
pub(crate) struct Asked {
    pub(crate) id: u64,
    pub(crate) table: String,
    pub(crate) write: bool,
    /// When it began.
    pub(crate) stage: Stage,
}

impl Control {
    /// At the begin of a run.
    pub fn new(recorder: Recorder, trace: Trace) -> Control {
        Control {
            stage: Arc::new(watch::Sender::new(Stage::Setup)),
            counts: Arc::default(),
            finals: Arc::default(),
            awaited: Arc::default(),
            recorder,
            trace,
        }
    }

    /// The stage.
    pub fn stage(&self) -> Stage {
        *self.stage.borrow()
    }

    /// Returns when the run is there.
    pub async fn reached(&self, stage: Stage) {
        let mut stages = self.stage.subscribe();
        // The driver holds the sender as long as there are hosts.
        let _ = stages.wait_for(|now| *now >= stage).await;
    }

    /// Goes on to the next stage.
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

    /// Hands in what each region shows in the end.
    pub fn finish(&self, finals: Vec<FinalState>) {
        *self.finals.lock() = finals;
    }

    /// What each region showed in the end.
    pub fn finals(&self) -> Vec<FinalState> {
        self.finals.lock().clone()
    }

    /// Says what is not as it should be yet, for whoever runs out of patience.
    pub fn awaits(&self, what: String) {
        *self.awaited.lock() = what;
    }

    /// What was said last.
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

    /// A region has said that it has some of what clients wrote in another.
    pub fn note_promise(&self) {
        self.counts.lock().promised_at.get_or_insert_with(crate::time::elapsed);
    }

    /// When that was first said, since the start of the run.
    pub fn promised_at(&self) -> Option<Duration> {
        self.counts.lock().promised_at
    }

    /// Operations asked for, and those that succeeded.
    pub fn totals(&self) -> (u64, u64) {
        let counts = self.counts.lock();
        (counts.asked, counts.succeeded)
    }

    /// True if the last operations of that region have all succeeded, a write and a read of each of those tables among them.
    pub fn serves(&self, region: usize, tables: &[&str]) -> bool {
        self.counts.lock().streaks.get(&region).is_some_and(|streak| {
            let has = |table: &str, write| streak.kinds.contains(&(table.to_owned(), write));
            streak.operations >= STREAK_MIN && tables.iter().all(|table| has(table, true) && has(table, false))
        })
    }

    /// Counts an operation of a client. One that began in an earlier stage says nothing for this one.
    pub(crate) fn note(&self, region: usize, asked: &Asked, succeeded: bool) {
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
                    &Asked {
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
