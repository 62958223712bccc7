//! The loop of automatic failover: polls the peers and the witnesses, keeps the timers, and runs each table's step.
//!
//! Every node polls: in an owner for its own leases, and in a standby to know when the owner was last heard. Everything
//! else is left to the catalog's leader.

use super::decide::{Inputs, PeerState, Step};
use super::lease::{Reading, lags};
use super::steps::{Job, Watermark};
use super::{Protector, SILENCE_MAX};
use crate::call::{PeerCall, call_peer};
use crate::protocol::RegionIdentity;
use futures::future::{AbortHandle, BoxFuture, abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::TableId;
use tidemark_catalog::{CatalogView, Protection, SharedRecord, TableRecord, TermId, TermPhase, Witness};
use tidemark_proto::replication::{RegionTerms, TableTerm};
use tidemark_runtime::next_tick;

/// The resolution of the timers.
const TICK: Duration = Duration::from_millis(50);
/// From one poll of a peer to the next, and from the end of a step to its repetition.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After this, the next poll goes to another node of the peer.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// One probe in this many also writes, which costs ten times as much.
const PROBES_PER_WRITE: u64 = 10;
/// How long a lag must last to count. A new leader overestimates it at first.
const LAG_GRACE: Duration = Duration::from_secs(1);
/// A longer error of a witness is cut.
const ERROR_CHARS_MAX: usize = 400;

/// A store's URL and ID.
type StoreKey = (String, String);

enum Event {
    Polled(String, Reading, Option<RegionTerms>),
    Probed(StoreKey, Result<(), String>),
    /// A step has ended; `None` if it was replaced.
    Ended(Option<TableId>),
}

/// What this node remembers of a table, within one epoch and with one peer. Times are monotonic.
struct Tracked {
    peer: String,
    epoch: u32,
    is_owner: bool,
    /// The latest response, and when it was requested.
    response: Option<(PeerState, Duration)>,
    /// When the latest good response was requested.
    good_at: Duration,
    troubled_at: Duration,
    caught_up_at: Duration,
    phase: Option<(TermId, TermPhase)>,
    phase_since: Duration,
    running: Option<Running>,
}

/// A step in progress, which is cancelled when this is dropped.
struct Running(Step, AbortHandle);

impl Drop for Running {
    fn drop(&mut self) {
        self.1.abort();
    }
}

#[derive(Default)]
struct Probe {
    /// The maximum while one is running.
    due: Duration,
    count: u64,
    has_failed: bool,
    verdict: Option<Result<(), String>>,
}

pub(crate) struct Driver<'a> {
    protector: &'a Protector,
    watermark: &'a Watermark,
    tables: BTreeMap<TableId, Tracked>,
    /// When each peer's next poll is due; the maximum while one is running.
    polls: BTreeMap<String, Duration>,
    probes: BTreeMap<StoreKey, Probe>,
    lags_due: Duration,
    pending: FuturesUnordered<BoxFuture<'a, Event>>,
}

/// The witness of the open term, or else that of the next one.
fn witness_of(table: &TableRecord) -> Option<&Witness> {
    table.open_term().map(|term| &term.witness).or(table.witness())
}

fn key_of(witness: &Witness) -> StoreKey {
    (witness.url.clone(), witness.store_id.clone())
}

impl<'a> Driver<'a> {
    pub(crate) fn new(protector: &'a Protector, watermark: &'a Watermark) -> Driver<'a> {
        Driver {
            protector,
            watermark,
            tables: BTreeMap::new(),
            polls: BTreeMap::new(),
            probes: BTreeMap::new(),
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
            let is_idle = view.tables.values().all(|table| witness_of(table).is_none());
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
        // INV-113: after the view was taken, so that no phase seems older than it is.
        let now = self.protector.leases.now().monotonic;
        let mut before = std::mem::take(&mut self.tables);
        // INV-45: a copy of the region must not touch the witness.
        if self.protector.owners.location.check(view).is_ok() {
            for table in view.tables.values() {
                let tracked = Tracked::of(view, table, before.remove(&table.id), now);
                self.tables.extend(tracked.map(|tracked| (table.id, tracked)));
            }
        }
        if now >= self.lags_due {
            self.lags_due = now + POLL_INTERVAL;
            self.measure_lags(now);
            self.protector.leases.retain(|table| view.tables.contains_key(table));
        }
        self.start_polls(view, now);
        self.start_probes(view, is_leader, now);
        self.start_steps(view, is_leader, now);
    }

    fn measure_lags(&mut self, now: Duration) {
        let tablets = self.protector.owners.admin.tablets.not_retired().into_iter();
        let lagging = tablets.filter_map(|tablet| {
            let schema = tablet.schema()?;
            lags(&tablet, &schema, schema.lease?, Duration::ZERO).then(|| tablet.descriptor().table)
        });
        let lagging: BTreeSet<TableId> = lagging.collect();
        for (_, tracked) in self.tables.iter_mut().filter(|(table, _)| !lagging.contains(table)) {
            tracked.caught_up_at = now;
        }
    }

    fn start_polls(&mut self, view: &CatalogView, now: Duration) {
        self.polls.retain(|_, due| *due > now);
        for peer in self.tables.values().filter_map(|tracked| view.peers.get(&tracked.peer)) {
            if self.polls.contains_key(&peer.name) {
                continue;
            }
            self.polls.insert(peer.name.clone(), Duration::MAX);
            let (link, here) = (self.protector.owners.admin.peers.link(peer), RegionIdentity::of(view));
            let (name, sent) = (peer.name.clone(), self.protector.leases.now());
            self.pending.push(Box::pin(async move {
                let response =
                    tokio::time::timeout(POLL_TIMEOUT, call_peer(&*link, here, PeerCall::PollTerms(()))).await;
                Event::Polled(name, sent, response.ok().and_then(Result::ok))
            }));
        }
    }

    fn start_probes(&mut self, view: &CatalogView, is_leader: bool, now: Duration) {
        let tables = self
            .tables
            .keys()
            .filter(|_| is_leader)
            .filter_map(|table| view.table_by_id(*table));
        let witnesses: BTreeMap<StoreKey, &Witness> = tables
            .filter_map(witness_of)
            .map(|witness| (key_of(witness), witness))
            .collect();
        self.probes.retain(|key, _| witnesses.contains_key(key));
        for (key, witness) in witnesses {
            let probe = self.probes.entry(key.clone()).or_default();
            if probe.due <= now {
                let writes = probe.has_failed || probe.count.is_multiple_of(PROBES_PER_WRITE);
                let minute = self.protector.owners.admin.clock.now_ms() / 60_000;
                let check = writes.then(|| format!("{}-{minute}", view.region_name));
                (probe.due, probe.count) = (Duration::MAX, probe.count + 1);
                let (stores, witness) = (&self.protector.stores, witness.clone());
                self.pending.push(Box::pin(async move {
                    Event::Probed(key, stores.probe(&witness, check).await)
                }));
            }
        }
    }

    fn start_steps(&mut self, view: &Arc<CatalogView>, is_leader: bool, now: Duration) {
        let (protector, watermark) = (self.protector, self.watermark);
        let unwritable = protector.unwritable.lock();
        for (&id, tracked) in &mut self.tables {
            let Some(table) = view.table_by_id(id) else { continue };
            let since = |at: Duration| now.saturating_sub(at);
            let peer = tracked
                .response
                .as_ref()
                .filter(|(_, sent)| since(*sent) < SILENCE_MAX)
                .map(|(state, _)| state);
            let inputs = Inputs {
                regions: (&view.region_name, &tracked.peer),
                is_leader,
                term: table.term(),
                cause: &table.protection.cause,
                phase_age: since(tracked.phase_since),
                obstacle: table.failover_obstacle((view.region, &view.region_name)),
                unwritable: unwritable.get(&id),
                witness: witness_of(table).and_then(|witness| self.probes.get(&key_of(witness))?.verdict.as_ref()),
                lags: since(tracked.caught_up_at) >= LAG_GRACE,
                peer,
                silence: since(tracked.good_at),
                contact_age: tracked.response.as_ref().map(|(_, sent)| since(*sent)),
                calm: since(tracked.troubled_at),
            };
            if inputs.owner_problem().is_some() {
                tracked.troubled_at = now;
            }
            let step = if tracked.is_owner {
                inputs.in_owner()
            } else {
                inputs.in_standby().filter(|_| is_leader)
            };
            tracked.running.take_if(|running| Some(&running.0) != step.as_ref());
            let Some(step) = step.filter(|_| tracked.running.is_none()) else {
                continue;
            };
            let job = Job {
                step: step.clone(),
                view: view.clone(),
                table: id,
                peer: tracked.peer.clone(),
                phase_since: tracked.phase_since,
                served_at: tracked.good_at,
                is_drill: peer.is_some_and(|peer| peer.phase() == Some(TermPhase::Yielded)),
            };
            let (work, handle) = abortable(async move {
                if let Err(error) = protector.execute(job, watermark).await {
                    tracing::debug!(table = %id, %error, "a step of automatic failover has failed");
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            });
            tracked.running = Some(Running(step, handle));
            self.pending
                .push(Box::pin(work.map(move |ended| Event::Ended(ended.ok().map(|()| id)))));
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Polled(peer, sent, response) => {
                if let Some(response) = response {
                    self.on_response(&peer, sent, &response);
                }
                self.polls.insert(peer, sent.monotonic + POLL_INTERVAL);
            }
            Event::Probed(key, result) => {
                if let Some(probe) = self.probes.get_mut(&key) {
                    probe.record(result, self.protector.leases.now().monotonic);
                }
            }
            Event::Ended(table) => {
                if let Some(tracked) = table.and_then(|table| self.tables.get_mut(&table)) {
                    tracked.running = None;
                }
            }
        }
    }

    fn on_response(&mut self, peer: &str, sent: Reading, response: &RegionTerms) {
        let admin = &self.protector.owners.admin;
        let view = admin.catalog.view();
        let reported: BTreeMap<&String, &TableTerm> =
            response.tables.iter().map(|theirs| (&theirs.table, theirs)).collect();
        for (id, tracked) in self.tables.iter_mut().filter(|(_, tracked)| tracked.peer == peer) {
            let Some((table, record)) = view.table_by_id(*id).zip(view.peers.get(peer)) else {
                continue;
            };
            let theirs = reported.get(&table.name).filter(|theirs| {
                theirs.history == table.history
                    && theirs.epoch == tracked.epoch
                    && admin.grants.allow(peer, &table.name)
            });
            let state = theirs.and_then(|theirs| peer_state(theirs)).unwrap_or_default();
            let is_lease = tracked.is_owner && state.grants();
            if is_lease {
                self.protector.leases.renew(*id, record.region, tracked.epoch, sent);
            }
            if is_lease || (!tracked.is_owner && state.serves()) {
                tracked.good_at = tracked.good_at.max(sent.monotonic);
            }
            tracked.response = Some((state, sent.monotonic));
        }
    }
}

fn peer_state(theirs: &TableTerm) -> Option<PeerState> {
    let Protection { term, cause } = Protection::from_json(&theirs.protection).ok()?;
    let given = |text: String| Some(text).filter(|text| !text.is_empty());
    Some(PeerState {
        agrees: true,
        term: term.filter(|term| term.id.epoch == theirs.epoch),
        cause: given(cause),
        unwritable: given(theirs.unwritable.clone()),
    })
}

impl Tracked {
    /// Continues `before`, or starts afresh. `None` if this region has no part in the table's automatic failover.
    fn of(view: &CatalogView, table: &TableRecord, before: Option<Tracked>, now: Duration) -> Option<Tracked> {
        let (ours, witness) = (table.owner()?, witness_of(table)?);
        let peer = witness
            .partner(&ours.owner_name)
            .and(witness.partner(&view.region_name))?;
        let same = before.filter(|before| before.epoch == ours.epoch && before.peer == *peer);
        let phase = table.term().map(|term| (term.id, term.phase));
        let mut tracked = same.unwrap_or_else(|| Tracked {
            peer: peer.clone(),
            epoch: ours.epoch,
            is_owner: ours.owner == view.region,
            response: None,
            good_at: now,
            troubled_at: now,
            caught_up_at: now,
            phase,
            phase_since: now,
            running: None,
        });
        if let Some((id, next)) = phase.filter(|_| phase != tracked.phase) {
            (tracked.phase, tracked.phase_since, tracked.running) = (phase, now, None);
            let cause = &table.protection.cause;
            tracing::info!(table = table.name, term = id.revision, phase = ?next, cause, "automatic failover");
        }
        Some(tracked)
    }
}

impl Probe {
    /// Two failures in a row count. The first message stays, because each new one would be a catalog command.
    fn record(&mut self, result: Result<(), String>, now: Duration) {
        let had_failed = std::mem::replace(&mut self.has_failed, result.is_err());
        self.due = if result.is_err() && !had_failed {
            now
        } else {
            now + PROBE_INTERVAL
        };
        if result.is_ok() || (had_failed && !matches!(self.verdict, Some(Err(_)))) {
            let one_line = |error: String| {
                error
                    .chars()
                    .filter(char::is_ascii)
                    .filter(|c| !c.is_control())
                    .take(ERROR_CHARS_MAX)
                    .collect()
            };
            self.verdict = Some(result.map_err(one_line));
        }
    }
}
