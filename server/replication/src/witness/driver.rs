//! The loop of automatic failover: polls the peers, reads the witnesses, keeps the timers, and runs each table's step.
//!
//! Every node polls: in an owner for its own leases, and in a standby to know when the owner was last heard. The nodes
//! of an owner read the witness when the standby grants nothing. Nearly all else is left to the catalog's leader.

use super::decide::Step;
use super::lease::{Reading, has_outdated_bound, nears_limit};
use super::steps::{Done, Job, Watermark};
use super::store::Outcome;
use super::tracked::{Key, Local, Replicas, Running, Tracked};
use super::{PATIENT_POLL_TIMEOUT, POLL_INTERVAL, POLL_TIMEOUT, Protector};
use futures::future::{BoxFuture, abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::TableId;
use tidemark_catalog::{CatalogView, Impairment, WitnessRecord};
use tidemark_proto::replication::{RegionLeases, TableLease};
use tidemark_runtime::next_tick;

/// The resolution of the timers.
const TICK: Duration = Duration::from_millis(50);

/// Names one [`Tracked`], so that no result reaches a later one of the same table.
#[derive(Clone, Copy)]
struct TrackedId {
    table: TableId,
    number: u64,
}

enum Event {
    Polled {
        peer: String,
        sent: Reading,
        /// `None` after an error or a timeout.
        response: Option<RegionLeases>,
    },
    PolledPatiently {
        peer: String,
        sent: Reading,
        response: Option<RegionLeases>,
    },
    Read {
        id: TrackedId,
        sent: Reading,
        result: Box<Outcome<Option<WitnessRecord>>>,
    },
    StepEnded {
        id: TrackedId,
        step: Step,
        done: Done,
    },
    StepMayRepeat {
        id: TrackedId,
        step: Step,
    },
    Cancelled,
}

/// When a peer is polled next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextPoll {
    AfterTheRunningOne,
    At(Duration),
}

/// What this node knows about its region at one moment.
struct Moment<'a> {
    view: Arc<CatalogView>,
    unwritable: parking_lot::MutexGuard<'a, BTreeMap<TableId, Impairment>>,
    is_leader: bool,
    now: Duration,
    now_ms: u64,
}

impl<'a> Moment<'a> {
    fn of(protector: &'a Protector) -> Moment<'a> {
        let admin = &protector.owners.admin;
        // INV-113: the view precedes the time, so that no phase seems older than it is.
        let view = admin.catalog.view();
        Moment {
            view,
            unwritable: protector.owners.unwritable.lock(),
            is_leader: admin.catalog.group().leadership().is_leader(),
            now: protector.leases.now().monotonic,
            now_ms: admin.clock.now_ms(),
        }
    }

    /// `None` if the table is gone, or has no owner.
    fn local(&self, id: TableId) -> Option<Local<'_>> {
        let table = self.view.table_by_id(id)?;
        Some(Local {
            view: &self.view,
            table,
            ownership: table.owner()?,
            protection: table.protection_now(),
            impairment: self.unwritable.get(&id),
            is_leader: self.is_leader,
            now: self.now,
            now_ms: self.now_ms,
        })
    }
}

pub(crate) struct Driver<'a> {
    protector: &'a Protector,
    watermark: &'a Watermark,
    tables: BTreeMap<TableId, Tracked>,
    last_number: u64,
    /// A peer without an entry is polled at once.
    polls: BTreeMap<String, NextPoll>,
    /// The peers with a running poll of [`PATIENT_POLL_TIMEOUT`].
    patient_polls: BTreeSet<String>,
    sample_due: Duration,
    pending: FuturesUnordered<BoxFuture<'a, Event>>,
}

impl<'a> Driver<'a> {
    pub(crate) fn new(protector: &'a Protector, watermark: &'a Watermark) -> Driver<'a> {
        Driver {
            protector,
            watermark,
            tables: BTreeMap::new(),
            last_number: 0,
            polls: BTreeMap::new(),
            patient_polls: BTreeSet::new(),
            sample_due: Duration::ZERO,
            pending: FuturesUnordered::new(),
        }
    }

    /// Returns when the catalog stops.
    pub(crate) async fn run(mut self) {
        let admin = &self.protector.owners.admin;
        let mut changes = admin.catalog.watch();
        loop {
            let view = self.round();
            let is_idle = view.tables.values().all(|table| table.witness_in_force().is_none());
            let mut tick = std::pin::pin!(next_tick(&admin.clock, TICK));
            loop {
                tokio::select! {
                    biased;
                    Some(event) = self.pending.next() => self.on_event(event),
                    () = &mut tick, if !is_idle => break,
                    changed = changes.changed(), if is_idle => match changed {
                        Ok(()) => break,
                        Err(_) => return,
                    },
                }
            }
        }
    }

    /// Starts whatever is due, and returns the view that this was decided on.
    fn round(&mut self) -> Arc<CatalogView> {
        let moment = Moment::of(self.protector);
        let view = &moment.view;
        self.track(view, moment.now);
        if moment.now >= self.sample_due {
            self.sample_due = moment.now + POLL_INTERVAL;
            self.sample_replicas(view, moment.now);
            self.protector.leases.retain(|table| view.tables.contains_key(table));
        }
        self.start_polls(view, moment.now);
        self.start_reads(&moment);
        self.start_steps(&moment);
        self.publish_stops(&moment);
        moment.view
    }

    fn track(&mut self, view: &CatalogView, now: Duration) {
        let mut before = std::mem::take(&mut self.tables);
        // INV-45: a copy of the region must not touch the witness.
        if self.protector.owners.location.check(view).is_err() {
            return;
        }
        for table in view.tables.values() {
            let Some(key) = Key::of(view, table) else { continue };
            let mut tracked = match before.remove(&table.id) {
                Some(same) if same.key == key => same,
                earlier => {
                    // A new owner waits for its first lease, so the next poll starts at once.
                    self.polls.retain(|_, next| *next == NextPoll::AfterTheRunningOne);
                    self.last_number += 1;
                    let mut new = Tracked::new(self.last_number, key, table.protection.serial, now);
                    new.latest_writes = earlier.and_then(|earlier| earlier.latest_writes);
                    new
                }
            };
            tracked.follow(table, now);
            self.tables.insert(table.id, tracked);
        }
    }

    fn sample_replicas(&mut self, view: &CatalogView, now: Duration) {
        let mut by_table: BTreeMap<TableId, Replicas> = BTreeMap::new();
        for tablet in self.protector.owners.admin.tablets.not_retired() {
            let table = view.table_by_id(tablet.descriptor().table);
            let Some(table) = table.filter(|table| self.tables.contains_key(&table.id)) else {
                continue;
            };
            let replicas = by_table.entry(table.id).or_default();
            if has_outdated_bound(&tablet, table) {
                replicas.outdated_bound_at = Some(table.revision);
            }
            replicas.nears_limit |= nears_limit(&tablet);
            replicas.fence = replicas.fence.or(self.protector.leases.fence(&tablet));
            let state = tablet.replication_state();
            let of_peers: u64 = state.streams.values().map(|stream| stream.rows_applied).sum();
            replicas.writes += state.last_rows_seq + of_peers;
        }
        for (table, tracked) in &mut self.tables {
            tracked.on_sample(by_table.remove(table).unwrap_or_default(), now);
        }
    }

    fn publish_stops(&self, moment: &Moment<'_>) {
        let stop_of = |(table, tracked): (&TableId, &Tracked)| {
            let local = moment.local(*table)?;
            tracked.inputs(&local).write_stop(&local.table.name)
        };
        *self.protector.stopped_writes.lock() = self.tables.iter().filter_map(stop_of).collect();
    }

    fn start_polls(&mut self, view: &Arc<CatalogView>, now: Duration) {
        self.polls.retain(|_, next| match next {
            NextPoll::AfterTheRunningOne => true,
            NextPoll::At(due) => *due > now,
        });
        for tracked in self.tables.values() {
            if self.polls.contains_key(&tracked.key.peer) {
                continue;
            }
            let peer = tracked.key.peer.clone();
            self.polls.insert(peer.clone(), NextPoll::AfterTheRunningOne);
            let protector = self.protector;
            let view = view.clone();
            let sent = protector.leases.now();
            self.pending.push(Box::pin(async move {
                let response = protector.poll(&view, &peer, protector.poll_timeout(&peer)).await;
                Event::Polled { peer, sent, response }
            }));
        }
    }

    /// Runs beside the ordinary polls, which must give up early to get past a frozen node.
    fn start_patient_poll(&mut self, peer: String) {
        if !self.patient_polls.insert(peer.clone()) {
            return;
        }
        let protector = self.protector;
        let view = protector.owners.admin.catalog.view();
        let sent = protector.leases.now();
        self.pending.push(Box::pin(async move {
            let response = protector.poll(&view, &peer, PATIENT_POLL_TIMEOUT).await;
            Event::PolledPatiently { peer, sent, response }
        }));
    }

    fn start_reads(&mut self, moment: &Moment<'_>) {
        let Protector { leases, stores, .. } = self.protector;
        for (&table, tracked) in &mut self.tables {
            let Some(local) = moment.local(table) else { continue };
            if !tracked.begin_read(leases.has_long_lease(table, tracked.key.epoch), &local) {
                continue;
            }
            let number = tracked.number;
            let key = tracked.key.clone();
            let sent = leases.now();
            self.pending.push(Box::pin(async move {
                Event::Read {
                    id: TrackedId { table, number },
                    sent,
                    result: Box::new(stores.record(&key.witness, &key.folder).await),
                }
            }));
        }
    }

    /// Starts the steps that the decisions want, and cancels the others.
    fn start_steps(&mut self, moment: &Moment<'_>) {
        let protector = self.protector;
        let watermark = self.watermark;
        for (&table, tracked) in &mut self.tables {
            let Some(local) = moment.local(table) else { continue };
            let steps = tracked.inputs(&local).steps();
            tracked.running.retain(|running| steps.contains(&running.step));
            for step in steps {
                if tracked.running.iter().any(|running| running.step == step) {
                    continue;
                }
                let job = Job {
                    view: moment.view.clone(),
                    table,
                    key: tracked.key.clone(),
                    record: tracked.record().cloned(),
                    peer: tracked.peer(moment.now).cloned(),
                    served_at: tracked.good_at,
                };
                let id = TrackedId {
                    table,
                    number: tracked.number,
                };
                let wanted = step.clone();
                let (work, task) = abortable(async move {
                    let done = protector.execute(&step, &job, watermark).await;
                    Event::StepEnded { id, step, done }
                });
                tracked.running.push(Running { step: wanted, task });
                self.pending
                    .push(work.map(|event| event.unwrap_or(Event::Cancelled)).boxed());
            }
        }
    }

    fn tracked(&mut self, id: TrackedId) -> Option<&mut Tracked> {
        self.tables
            .get_mut(&id.table)
            .filter(|tracked| tracked.number == id.number)
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Polled { peer, sent, response } => {
                if let Some(response) = response {
                    self.on_response(&peer, sent, &response);
                } else if self.protector.leases.now().monotonic >= sent.monotonic + POLL_TIMEOUT {
                    self.start_patient_poll(peer.clone());
                }
                self.polls.insert(peer, NextPoll::At(sent.monotonic + POLL_INTERVAL));
            }
            Event::PolledPatiently { peer, sent, response } => {
                if let Some(response) = response {
                    self.on_response(&peer, sent, &response);
                }
                self.patient_polls.remove(&peer);
            }
            Event::Read { id, sent, result } => self.on_read(id, sent, *result),
            Event::StepEnded { id, step, done } => self.on_step_ended(id, step, done),
            Event::StepMayRepeat { id, step } => {
                if let Some(tracked) = self.tracked(id) {
                    tracked.running.retain(|running| running.step != step);
                }
            }
            Event::Cancelled => {}
        }
    }

    fn on_read(&mut self, id: TrackedId, sent: Reading, result: Outcome<Option<WitnessRecord>>) {
        let protector = self.protector;
        let moment = Moment::of(protector);
        let Some(local) = moment.local(id.table) else { return };
        let Some(tracked) = self.tracked(id) else { return };
        let epoch = tracked.key.epoch;
        if epoch == local.ownership.epoch {
            let record = |held: &mut _| tracked.on_read(result, sent, &local, held);
            protector.leases.update(id.table, epoch, record);
        }
    }

    /// The step counts as running for another moment, so that only a different step can follow at once.
    fn on_step_ended(&mut self, id: TrackedId, step: Step, done: Done) {
        let now = self.protector.leases.now().monotonic;
        let Some(tracked) = self.tracked(id) else { return };
        match done {
            Done::Wrote(error) => tracked.on_write(error, now),
            Done::Marked(result) => tracked.on_mark(result, now),
            Done::Other => {}
        }
        let Some(running) = tracked.running.iter_mut().find(|running| running.step == step) else {
            return;
        };
        let delay = tokio::time::sleep(POLL_INTERVAL);
        let (rest, task) = abortable(delay.map(move |()| Event::StepMayRepeat { id, step }));
        running.task = task;
        self.pending
            .push(rest.map(|event| event.unwrap_or(Event::Cancelled)).boxed());
    }

    fn on_response(&mut self, peer: &str, sent: Reading, response: &RegionLeases) {
        let moment = Moment::of(self.protector);
        let reported: BTreeMap<&String, &TableLease> =
            response.tables.iter().map(|theirs| (&theirs.table, theirs)).collect();
        for (&id, tracked) in &mut self.tables {
            let Some(local) = moment.local(id) else { continue };
            if tracked.key.peer != peer {
                continue;
            }
            let epoch = tracked.key.epoch;
            tracked.slack = self.protector.slack(peer);
            let theirs = reported.get(&local.table.name);
            let state = theirs.and_then(|theirs| self.protector.peer_state(theirs, peer, local.table, epoch));
            if tracked.on_response(state.unwrap_or_default(), sent.monotonic, &local) {
                self.protector.leases.grant(id, epoch, sent);
            }
        }
    }
}
