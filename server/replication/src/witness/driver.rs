//! The loop of automatic failover: polls the peers, reads the witnesses, keeps the timers, and runs each table's step.
//!
//! Every node polls: in an owner for its own leases, and in a standby to know when the owner was last heard. The nodes
//! of an owner read the witness when the standby grants nothing. Nearly all else is left to the catalog's leader.

use super::Protector;
use super::decide::{PeerState, Step};
use super::lease::{Reading, nears_limit};
use super::steps::{Done, Job, Watermark};
use super::store::Outcome;
use super::tracked::{Key, Running, Tracked};
use crate::call::{PeerCall, call_peer};
use crate::protocol::RegionIdentity;
use futures::future::{BoxFuture, abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::TableId;
use tidemark_catalog::{CatalogView, Impairment, Protection, ProtectionChange, SharedRecord, WitnessRecord};
use tidemark_proto::replication::{RegionLeases, TableLease};
use tidemark_runtime::next_tick;

/// The resolution of the timers.
const TICK: Duration = Duration::from_millis(50);
/// From one poll of a peer to the next, and from the end of a step to its repetition.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After this, the next poll goes to another node of the peer.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// A table and the number of its [`Tracked`], so that no result reaches a later one.
type Id = (TableId, u64);

enum Event {
    Polled(String, Reading, Option<RegionLeases>),
    Read(Id, Reading, Box<Outcome<Option<WitnessRecord>>>),
    /// The step in this slot has ended.
    Ended(Id, usize, Done),
    /// The step in this slot may be repeated.
    Rested(Id, usize),
    Cancelled,
}

pub(crate) struct Driver<'a> {
    protector: &'a Protector,
    watermark: &'a Watermark,
    tables: BTreeMap<TableId, (u64, Tracked)>,
    last_number: u64,
    /// When each peer's next poll is due; the maximum while one is running.
    polls: BTreeMap<String, Duration>,
    lags_due: Duration,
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
            lags_due: Duration::ZERO,
            pending: FuturesUnordered::new(),
        }
    }

    /// Returns when the catalog stops.
    pub(crate) async fn run(mut self) {
        let admin = &self.protector.owners.admin;
        let mut changes = admin.catalog.watch();
        loop {
            let view = admin.catalog.view();
            self.round(&view, admin.catalog.group().leadership().is_leader());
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

    fn round(&mut self, view: &Arc<CatalogView>, is_leader: bool) {
        let now = self.protector.leases.now().monotonic;
        self.track(view, now);
        if now >= self.lags_due {
            self.lags_due = now + POLL_INTERVAL;
            self.measure_lags(now);
            self.protector.leases.retain(|table| view.tables.contains_key(table));
        }
        self.start_polls(view, now);
        self.start_reads(view, is_leader, now);
        self.start_steps(view, is_leader, now);
    }

    fn track(&mut self, view: &CatalogView, now: Duration) {
        let mut before = std::mem::take(&mut self.tables);
        // INV-45: a copy of the region must not touch the witness.
        if self.protector.owners.location.check(view).is_err() {
            return;
        }
        for table in view.tables.values() {
            let Some(key) = Key::of(view, table) else { continue };
            let mut entry = match before.remove(&table.id) {
                Some(same) if same.1.key == key => same,
                _ => {
                    // A new owner waits for its first lease.
                    self.polls.retain(|_, due| *due == Duration::MAX);
                    self.last_number += 1;
                    (self.last_number, Tracked::new(key, table.protection.serial, now))
                }
            };
            entry.1.follow(table, now);
            self.tables.insert(table.id, entry);
        }
    }

    fn measure_lags(&mut self, now: Duration) {
        let tablets = self.protector.owners.admin.tablets.not_retired().into_iter();
        let lagging: BTreeSet<TableId> = tablets
            .filter(nears_limit)
            .map(|tablet| tablet.descriptor().table)
            .collect();
        for (table, (_, tracked)) in &mut self.tables {
            tracked.lagging_since = lagging.contains(table).then(|| tracked.lagging_since.unwrap_or(now));
        }
    }

    fn start_polls(&mut self, view: &CatalogView, now: Duration) {
        self.polls.retain(|_, due| *due > now);
        for (_, tracked) in self.tables.values() {
            let Some(peer) = view.peers.get(&tracked.key.peer) else {
                continue;
            };
            if self.polls.contains_key(&peer.name) {
                continue;
            }
            self.polls.insert(peer.name.clone(), Duration::MAX);
            let (link, here) = (self.protector.owners.admin.peers.link(peer), RegionIdentity::of(view));
            let (name, sent) = (peer.name.clone(), self.protector.leases.now());
            self.pending.push(Box::pin(async move {
                let response =
                    tokio::time::timeout(POLL_TIMEOUT, call_peer(&*link, here, PeerCall::PollLeases(()))).await;
                Event::Polled(name, sent, response.ok().and_then(Result::ok))
            }));
        }
    }

    fn start_reads(&mut self, view: &CatalogView, is_leader: bool, now: Duration) {
        let Protector { leases, stores, .. } = self.protector;
        for (&id, (number, tracked)) in &mut self.tables {
            let Some(table) = view.table_by_id(id) else { continue };
            if !tracked.begin_read(table.phase(), is_leader, leases.has_time(id, tracked.key.epoch), now) {
                continue;
            }
            let (id, key, sent) = ((id, *number), tracked.key.clone(), leases.now());
            self.pending.push(Box::pin(async move {
                Event::Read(id, sent, Box::new(stores.record(&key.witness, &key.folder).await))
            }));
        }
    }

    fn start_steps(&mut self, view: &Arc<CatalogView>, is_leader: bool, now: Duration) {
        let (protector, watermark) = (self.protector, self.watermark);
        let (unwritable, now_ms) = (protector.unwritable.lock(), protector.owners.admin.clock.now_ms());
        for (&id, (number, tracked)) in &mut self.tables {
            let Some(table) = view.table_by_id(id) else { continue };
            let state = table.protection_now();
            let Some(inputs) = tracked.inputs((view, table), (&state, unwritable.get(&id)), is_leader, (now, now_ms))
            else {
                continue;
            };
            let explain = inputs.cause().filter(|cause| *cause != state.cause);
            let steps = [
                inputs.step(),
                explain.map(|cause| Step::Commit(ProtectionChange::Explain(cause))),
            ];
            for (slot, step) in steps.into_iter().enumerate() {
                tracked.running[slot].take_if(|running| Some(&running.0) != step.as_ref());
                let (Some(step), None) = (step, &tracked.running[slot]) else {
                    continue;
                };
                let job = Job {
                    view: view.clone(),
                    table: id,
                    key: tracked.key.clone(),
                    record: tracked.record().cloned(),
                    peer: tracked.peer(now).cloned(),
                    served_at: tracked.good_at,
                };
                let (id, to_run) = ((id, *number), step.clone());
                let (work, handle) = abortable(async move { protector.execute(to_run, &job, watermark).await });
                tracked.running[slot] = Some(Running(step, handle));
                let event = work.map(move |ended| ended.map_or(Event::Cancelled, |done| Event::Ended(id, slot, done)));
                self.pending.push(Box::pin(event));
            }
        }
    }

    fn tracked(&mut self, (table, number): Id) -> Option<&mut Tracked> {
        let (current, tracked) = self.tables.get_mut(&table)?;
        (*current == number).then_some(tracked)
    }

    fn on_event(&mut self, event: Event) {
        let protector = self.protector;
        let now = protector.leases.now().monotonic;
        match event {
            Event::Polled(peer, sent, response) => {
                if let Some(response) = response {
                    self.on_response(&peer, sent, &response);
                }
                self.polls.insert(peer, sent.monotonic + POLL_INTERVAL);
            }
            Event::Read(id, sent, result) => {
                let view = protector.owners.admin.catalog.view();
                let Some(table) = view.table_by_id(id.0) else { return };
                if let Some((tracked, ours)) = self.tracked(id).zip(table.ownership.as_ref())
                    && tracked.key.epoch == ours.epoch
                {
                    let record =
                        |held: &mut _| tracked.on_read(*result, (sent, now), (ours, table.protection.serial), held);
                    protector.leases.update(id.0, ours.epoch, record);
                }
            }
            Event::Ended(id, slot, done) => self.on_ended(id, slot, done, now),
            Event::Rested(id, slot) => {
                if let Some(tracked) = self.tracked(id) {
                    tracked.running[slot] = None;
                }
            }
            Event::Cancelled => {}
        }
    }

    /// The step keeps its slot for a moment, so that only a different one can follow at once.
    fn on_ended(&mut self, id: Id, slot: usize, done: Done, now: Duration) {
        let Some(tracked) = self.tracked(id) else { return };
        match done {
            Done::Wrote(error) => tracked.on_write(error, now),
            Done::Marked(result) => tracked.on_mark(result, now),
            Done::Other => {}
        }
        let (rest, handle) = abortable(tokio::time::sleep(POLL_INTERVAL));
        let Some(running) = &mut tracked.running[slot] else {
            return;
        };
        running.1 = handle;
        let event = rest.map(move |ended| ended.map_or(Event::Cancelled, |()| Event::Rested(id, slot)));
        self.pending.push(Box::pin(event));
    }

    fn on_response(&mut self, peer: &str, sent: Reading, response: &RegionLeases) {
        let admin = &self.protector.owners.admin;
        let (view, unwritable) = (admin.catalog.view(), self.protector.unwritable.lock());
        let reported: BTreeMap<&String, &TableLease> =
            response.tables.iter().map(|theirs| (&theirs.table, theirs)).collect();
        for (id, (_, tracked)) in &mut self.tables {
            let Some(table) = view.table_by_id(*id) else { continue };
            let Some(ours) = &table.ownership else { continue };
            if tracked.key.peer != peer {
                continue;
            }
            let epoch = tracked.key.epoch;
            let theirs = reported.get(&table.name).filter(|theirs| {
                theirs.history == table.history && theirs.epoch == epoch && admin.grants.allow(peer, &table.name)
            });
            let state = theirs.and_then(|theirs| peer_state(theirs)).unwrap_or_default();
            if tracked.on_response(state, sent.monotonic, (ours, unwritable.get(id)), admin.clock.now_ms()) {
                self.protector.leases.grant(*id, epoch, sent);
            }
        }
    }
}

fn peer_state(theirs: &TableLease) -> Option<PeerState> {
    let cause = theirs.unwritable.clone();
    let impairment = if cause.is_empty() {
        None
    } else if theirs.slow {
        Some(Impairment::Slow(cause))
    } else {
        Some(Impairment::Down(cause))
    };
    Some(PeerState {
        agrees: true,
        state: Protection::from_json(&theirs.protection).ok()?,
        impairment,
    })
}
