//! Runs the clients of [`TABLE`], keeps their history and the tablets' owners, and audits the table.

use super::late::{self, Promotion, Saved};
use super::{Story, TABLE};
use crate::control::Control;
use crate::retention::{FIRST_LIMIT, VERSIONS, first_limit};
use crate::run::Buffer;
use crate::scenario::Scenario;
use crate::site::REGIONS;
use crate::trace::Trace;
use crate::workload::{FAMILY, Worker};
use crate::{sync, time};
use futures::future::{join_all, join3};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tidemark_base::TabletId;
use tidemark_checkers::checks::ownership::{self, Forced, Owners, Tenure};
use tidemark_checkers::history::{CommitTs, FORMAT, Family, Nanos, Octets, Record, Retention, Run, Table};
use tidemark_checkers::{History, Recorder};
use tidemark_client::{ReplicationMode, ReviewEntry};
use tidemark_tablet::Tablet;

pub(crate) const NOT_PRIMARY: &str = "write rejected by a standby";
pub(crate) const LATE_LISTED: &str = "late write listed";
/// The checker's counters that are coverage marks.
const COUNTED: [&str; 3] = [ownership::HANDED_OVER, ownership::MOVED_COUNTER, ownership::LATE];
pub(super) const MARKS: [&str; 5] = [NOT_PRIMARY, LATE_LISTED, COUNTED[0], COUNTED[1], COUNTED[2]];
/// The minimum of the checker's counters in every run.
const NEEDED: [(&str, u64); 4] = [
    (ownership::RESTRICTED, 5),
    ("epochs", 2),
    ("acknowledged writes checked against the logs", 3),
    ("rows compared with the oracle", 3),
];

/// The first client ID; the other workloads use smaller ones.
const CLIENT: u64 = 400;
/// The clients that know all regions. Each prefers another one.
const FOLLOWERS: usize = 2;
/// The writes that the last owner must acknowledge to each of those clients, and to the regions' clients together.
const LAST_WRITES: u64 = 4;

/// The record of everything that happened to the table. Clones share it.
#[derive(Clone)]
pub(crate) struct Ledger {
    seed: u64,
    pub(super) regions: usize,
    pub(crate) story: Rc<Story>,
    history: Buffer,
    /// Separate from the run's control, so that a standby's errors do not count against its recovery.
    control: Control,
    state: Rc<RefCell<State>>,
}

#[derive(Default)]
struct State {
    /// By region, tablet and schema revision.
    tenures: BTreeMap<(usize, TabletId, u64), Tenure>,
    forced: Option<Forced>,
    promotion: Option<Promotion>,
    saved: Vec<Saved>,
    /// The acknowledged writes of each follower, and then of all other clients.
    acknowledged: [u64; FOLLOWERS + 1],
}

impl Ledger {
    /// The ledger of a scenario that has a story.
    pub(crate) fn of(scenario: &Scenario, trace: &Trace) -> Option<Ledger> {
        let history = Buffer::default();
        let ledger = Ledger {
            seed: scenario.shape.seed,
            regions: scenario.shape.regions,
            story: Rc::new(scenario.dr.clone()?),
            control: Control::new(Recorder::new(history.clone()), trace.clone()),
            history,
            state: Rc::default(),
        };
        let limit = Retention {
            table: TABLE.to_owned(),
            ..first_limit()
        };
        ledger.recorder().write(&Record::Run(ledger.description()));
        ledger.recorder().write(&Record::Retention(limit));
        Some(ledger)
    }

    fn description(&self) -> Run {
        let regions: Vec<String> = REGIONS[..self.regions].iter().map(|name| (*name).to_owned()).collect();
        let family = |name: &str| Family {
            name: name.to_owned(),
            max_versions: (name == VERSIONS).then_some(FIRST_LIMIT),
            ..Family::default()
        };
        Run {
            format: FORMAT,
            name: format!("simulation of table {TABLE}"),
            seed: self.seed,
            tables: vec![Table {
                name: TABLE.to_owned(),
                regions: regions.clone(),
                families: [FAMILY, VERSIONS].map(family).into(),
            }],
            regions,
            command: String::new(),
        }
    }

    /// The history, as JSON lines.
    pub(crate) fn history(&self) -> Vec<u8> {
        self.history.bytes()
    }

    pub(crate) fn recorder(&self) -> &Recorder {
        &self.control.recorder
    }

    /// Records the owner that a replica of the table has applied, and how far its log has come.
    pub(crate) fn observe(&self, region: usize, tablet: &Tablet) {
        let Some(schema) = tablet.schema() else { return };
        let Some(writer) = &schema.writer else { return };
        let (descriptor, last) = (tablet.descriptor(), tablet.replication_state().last_commit_ts);
        let last = CommitTs {
            epoch: last.epoch,
            hlc: last.hlc.0,
            region: last.region.0,
        };
        let first = || Tenure {
            region: REGIONS[region].to_owned(),
            start: Octets::from(&descriptor.range.start),
            end: descriptor.range.end.as_ref().map(Octets::from),
            revision: schema.revision,
            epoch: writer.epoch,
            owner: REGIONS[usize::from(writer.owner.0) - 1].to_owned(),
            active_passive: writer.mode == ReplicationMode::ActivePassive,
            fenced: writer.fenced,
            after: last,
            through: last,
        };
        let (mut state, key) = (self.state.borrow_mut(), (region, descriptor.tablet, schema.revision));
        let tenure = state.tenures.entry(key).or_insert_with(first);
        (tenure.after, tenure.through) = (tenure.after.min(last), tenure.through.max(last));
    }

    pub(super) fn begin_forced_period(&self) {
        let (from, until) = (time::nanos(), Nanos::MAX);
        self.state.borrow_mut().forced = Some(Forced { from, until });
    }

    pub(super) fn note_promotion(&self, promotion: Promotion) {
        self.state.borrow_mut().promotion = Some(promotion);
    }

    pub(super) fn save_late_writes(&self, region: &str, writes: Vec<ReviewEntry>) {
        let region = region.to_owned();
        self.state.borrow_mut().saved.push(Saved { region, writes });
    }

    pub(super) fn end_forced_period(&self) {
        if let Some(forced) = &mut self.state.borrow_mut().forced {
            forced.until = time::nanos();
        }
    }

    /// Runs `task` while a client in each region puts and deletes, and the followers write conditionally.
    pub(super) async fn with_clients(&self, task: impl Future<Output = turmoil::Result>) -> turmoil::Result {
        let is_done = Cell::new(false);
        let worker = |region, n: usize| Worker::new(self.seed, region, CLIENT + n as u64, self.control.clone());
        let count = |n: usize, is_acknowledged: bool| {
            self.state.borrow_mut().acknowledged[n] += u64::from(is_acknowledged);
        };
        let write = async |region| {
            let mut worker = worker(region, FOLLOWERS + region);
            while !is_done.get() {
                count(FOLLOWERS, worker.step_owned().await);
            }
        };
        let follow = async |n| {
            let mut worker = worker(n, n);
            while !is_done.get() {
                count(n, worker.step_following(self.regions).await);
            }
        };
        let task = async {
            let result = task.await;
            is_done.set(true);
            result
        };
        let (writers, followers) = ((0..self.regions).map(write), (0..FOLLOWERS).map(follow));
        join3(task, join_all(writers), join_all(followers)).await.0
    }

    /// Waits until the table takes plain writes, and both followers have found its owner.
    pub(super) async fn await_writes(&self, operator: &sync::Operator) {
        self.state.borrow_mut().acknowledged = Default::default();
        loop {
            let acknowledged = self.state.borrow().acknowledged;
            if acknowledged.iter().all(|writes| *writes >= LAST_WRITES) {
                return;
            }
            let why = format!("the clients of {TABLE} have made {acknowledged:?} writes since the last switchover");
            operator.pause(why).await;
        }
    }

    /// Checks the history against each region's content. The clients must have stopped.
    pub(super) async fn audit(&self, operator: &sync::Operator, control: &Control) -> turmoil::Result {
        operator.await_healthy(TABLE).await;
        let finals = operator.read_converged(TABLE).await;
        self.recorder().close()?;
        let history = History::read(&self.history()[..]);
        let owners = Owners {
            tenures: self.state.borrow().tenures.values().cloned().collect(),
            forced: self.state.borrow().forced.into_iter().collect(),
        };
        let mut report = ownership::check(&history, &finals, &owners);
        for (what, min) in NEEDED {
            if report.counted(what) < min {
                report.add_finding("vacuity", format!("fewer than {min} {what}"), []);
            }
        }
        if !report.passed() {
            return Err(format!("{report}  forced failovers: {:?}", owners.forced).into());
        }
        for name in COUNTED {
            control.mark(name, report.counted(name) > 0);
        }
        let mut errors = history.operations.iter().filter_map(|op| op.error.as_ref());
        control.mark(NOT_PRIMARY, errors.any(|error| error.contains("NOT_PRIMARY")));
        let promotion = self.state.borrow().promotion;
        let saved = std::mem::take(&mut self.state.borrow_mut().saved);
        control.mark(
            LATE_LISTED,
            late::review(operator, &history, &finals, promotion, &saved).await? > 0,
        );
        operator.verify(TABLE).await
    }
}
