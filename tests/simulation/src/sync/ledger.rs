//! Runs the clients of [`TABLE`], keeps their history apart from that of the other tables, and audits the table.

use super::{Operator, Story, TABLE};
use crate::control::Control;
use crate::retention::{EXPIRING, FIRST_LIMIT, VERSIONS};
use crate::run::Buffer;
use crate::scenario::Scenario;
use crate::site::REGIONS;
use crate::time;
use crate::trace::Trace;
use crate::workload::{ADMIN_HOST, FAMILY, Worker, connect, recorded_cell};
use futures::future::{join_all, join3};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tidemark_checkers::checks::resync::{self, Loss, Recovery};
use tidemark_checkers::history::{FORMAT, Family, Nanos, Record, Run, Table, Watermark};
use tidemark_checkers::{History, Plan, Recorder};
use tidemark_client::{Client, ClientError, LinkStatus, ReviewContent, ReviewKind};

pub(crate) const VERIFIED_LIVE: &str = "regions verified under live writes";
pub(crate) const SEEN_INCOMPLETE: &str = "region reported incomplete";
/// The checker's counters that are coverage marks.
const COUNTED: [&str; 3] = [resync::STAYED_HIDDEN, resync::SALVAGED, resync::AT_RISK];
/// The coverage marks that a ledger counts.
pub const MARKS: [&str; 5] = [VERIFIED_LIVE, SEEN_INCOMPLETE, COUNTED[0], COUNTED[1], COUNTED[2]];

/// The first client ID; the other workloads use smaller ones.
const CLIENT: u64 = 300;
/// Time between two status requests to a region.
const STATUS_INTERVAL: Duration = Duration::from_millis(250);
/// How long the clients go on after the last round, while garbage collection resumes.
const AFTERMATH: Duration = Duration::from_millis(800);

/// The record of everything that happened to the table. Clones share it.
#[derive(Clone)]
pub(crate) struct Ledger {
    pub(crate) seed: u64,
    pub(crate) regions: usize,
    pub(crate) story: Rc<Story>,
    clock_margin: Duration,
    history: Buffer,
    /// Separate from the run's control, so that this table's errors do not count against a region's recovery.
    control: Control,
    state: Rc<RefCell<State>>,
}

#[derive(Default)]
struct State {
    recovery: Recovery,
    clients: u64,
    marks: BTreeMap<&'static str, u64>,
}

impl Ledger {
    /// The ledger of a scenario that has a story.
    pub(crate) fn of(scenario: &Scenario, clock_margin: Duration, trace: &Trace) -> Option<Ledger> {
        let history = Buffer::default();
        let ledger = Ledger {
            seed: scenario.shape.seed,
            regions: scenario.shape.regions,
            story: Rc::new(scenario.sync.clone()?),
            clock_margin,
            control: Control::new(Recorder::new(history.clone()), trace.clone()),
            history,
            state: Rc::default(),
        };
        ledger.control.recorder.write(&Record::Run(ledger.description()));
        Some(ledger)
    }

    fn description(&self) -> Run {
        let regions: Vec<String> = REGIONS[..self.regions].iter().map(|name| (*name).to_owned()).collect();
        let family = |name: &str| Family {
            name: name.to_owned(),
            max_versions: (name == VERSIONS).then_some(FIRST_LIMIT),
            had_ttl: name == EXPIRING,
            ..Family::default()
        };
        Run {
            format: FORMAT,
            name: format!("simulation of table {TABLE}"),
            seed: self.seed,
            tables: vec![Table {
                name: TABLE.to_owned(),
                regions: regions.clone(),
                families: [FAMILY, VERSIONS, EXPIRING].map(family).into(),
            }],
            regions,
            command: String::new(),
        }
    }

    /// The history, as JSON lines.
    pub(crate) fn history(&self) -> Vec<u8> {
        self.history.bytes()
    }

    pub(crate) fn marks(&self) -> BTreeMap<&'static str, u64> {
        self.state.borrow().marks.clone()
    }

    fn mark(&self, name: &'static str, count: u64) {
        *self.state.borrow_mut().marks.entry(name).or_default() += count;
    }

    /// Records that the region has just lost what it stored since that time.
    pub(crate) fn note_loss(&self, region: usize, since: Nanos) {
        let (region, at) = (REGIONS[region].to_owned(), time::nanos());
        self.state.borrow_mut().recovery.losses.push(Loss { region, since, at });
    }

    /// Runs `task` while a client in each region uses the table and watches its links.
    pub(crate) async fn with_clients(&self, task: impl Future<Output = turmoil::Result>) -> turmoil::Result {
        let is_done = Cell::new(false);
        let write = async |region| {
            self.state.borrow_mut().clients += 1;
            let client = CLIENT + self.state.borrow().clients;
            let mut worker = Worker::new(self.seed, region, client, self.control.clone());
            while !is_done.get() {
                worker.step_synced().await;
            }
        };
        let watch = async |region| {
            let mut client = None;
            while !is_done.get() {
                match &client {
                    Some(client) => self.record_watermarks(client, region).await,
                    None => client = connect(ADMIN_HOST, region, Duration::from_secs(2)).await.ok(),
                }
                tokio::time::sleep(STATUS_INTERVAL).await;
            }
        };
        let task = async {
            let result = task.await;
            is_done.set(true);
            result
        };
        let (writers, watchers) = ((0..self.regions).map(write), (0..self.regions).map(watch));
        join3(task, join_all(writers), join_all(watchers)).await.0
    }

    /// Records what a region claims to have of its peers' writes, and what it claims that they have of its own.
    async fn record_watermarks(&self, client: &Client, region: usize) {
        let (call, call_micros) = (time::nanos(), time::wall_micros());
        let Ok(links) = client.admin().replication_status(Some(TABLE), false).await else {
            return;
        };
        let promise = |origin: &str, peer: &str, lag_ms: u64| {
            self.control.recorder.write(&Record::Watermark(Watermark {
                table: TABLE.to_owned(),
                origin: origin.to_owned(),
                peer: peer.to_owned(),
                call,
                returned: time::nanos(),
                lag_ms: Some(lag_ms),
                blocked_by: None,
                complete_hlc: None,
            }));
        };
        // A region cannot know that its peer has lost its disks until it hears from it.
        let is_informed = |link: &LinkStatus| {
            let losses = &self.state.borrow().recovery.losses;
            losses.iter().all(|loss| loss.region != link.peer)
        };
        for link in &links {
            self.mark(SEEN_INCOMPLETE, u64::from(link.incomplete));
            if !link.incomplete && link.complete_through_micros > 0 {
                let age_micros = u64::try_from(call_micros - link.complete_through_micros).unwrap_or(0);
                promise(&link.peer, REGIONS[region], age_micros.div_ceil(1_000));
            }
            if link.has_caught_up(Duration::MAX) && is_informed(link) {
                promise(REGIONS[region], &link.peer, link.lag_ms);
            }
        }
    }

    /// Waits for the end of the last round, after which the table must behave as if it had always been linked.
    pub(crate) async fn await_linked(&self, operator: &Operator) {
        operator.await_healthy(TABLE).await;
        self.state.borrow_mut().recovery.linked_since = time::nanos();
        tokio::time::sleep(AFTERMATH).await;
    }

    /// Checks the history so far against each region's content and salvage list. The clients must have stopped.
    pub(crate) async fn audit(&self, operator: &Operator) -> turmoil::Result {
        operator.await_healthy(TABLE).await;
        let finals = operator.read_converged(TABLE).await;
        for client in &operator.clients {
            while let Err(error) = self.read_salvage(client).await {
                operator.pause(format!("the salvage list is unreadable: {error}")).await;
            }
        }
        self.control.recorder.close()?;
        let plan = Plan {
            clock_margin: self.clock_margin.as_nanos() as u64,
            ..Plan::default()
        };
        let history = History::read(&self.history()[..]);
        let report = resync::check(&history, &finals, &self.state.borrow().recovery, &plan);
        if !report.passed() {
            return Err(report.to_string().into());
        }
        COUNTED
            .into_iter()
            .for_each(|name| self.mark(name, report.counted(name)));
        operator.verify(TABLE).await
    }

    async fn read_salvage(&self, client: &Client) -> Result<(), ClientError> {
        let admin = client.admin();
        let mut list = admin.list_review(TABLE, Some(ReviewKind::Salvage), None).await?;
        while let Some(salvaged) = list.next_entry().await? {
            if let Some(ReviewContent::Cell(cell)) = salvaged.content {
                let entry = ((&salvaged.row).into(), recorded_cell(&cell.into()));
                let all = &mut self.state.borrow_mut().recovery.salvaged;
                if !all.contains(&entry) {
                    all.push(entry);
                }
            }
        }
        Ok(())
    }
}
