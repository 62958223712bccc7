//! Executes the fault plan: injects each fault, observes its effect and heals it.
//!
//! A fault starts when its time has come, its target nodes are up and no other fault affects its links. It ends when
//! its time is over and its effect has been observed; otherwise a failing disk on an idle node, or a cut across an idle
//! link, would test nothing. Both waits are bounded, and a fault without an observed effect fails the run,
//! unless the operator has changed its node (`hosts`).

mod clock;
mod disaster;
mod hosts;

use crate::failover::check::Outage;
use crate::network;
use crate::plan::{Failing, Kind, Planned};
use crate::rng;
use crate::site::{Shape, Site};
use crate::trace::Trace;
use clock::OffsetObserver;
use disaster::ActiveDisaster;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_checkers::Recorder;
use tidemark_checkers::history::{Fault, Record};
use turmoil::Sim;

/// How long a fault may be extended until its effect is observed. Disconnected streams retry every few seconds, and an
/// election takes about a second.
pub const EFFECT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a crash waits for an unsynced write, since a crash that loses nothing tests little.
const WRITE_WITHIN: Duration = Duration::from_millis(300);
/// How long a directory fault is extended while it waits for the log to remove a segment.
const REMOVED_WITHIN: Duration = Duration::from_secs(3);
/// Free space on a full disk.
const FULL_BYTES: u64 = 100;

/// Executes a fault plan.
pub struct Faults {
    sites: BTreeMap<String, Arc<Site>>,
    shape: Shape,
    plan: Vec<Planned>,
    begun: Option<Duration>,
    on: BTreeMap<usize, ActiveFault>,
    done: BTreeSet<usize>,
    effects: BTreeMap<String, String>,
    /// Faults that could not have had an effect; they do not count as coverage of their kind.
    excused: BTreeSet<String>,
    times: BTreeMap<usize, (Duration, Option<Duration>)>,
    /// How often each node was killed while running.
    killed: BTreeMap<String, u64>,
    /// Decides whether a kill also loses power.
    power: ChaCha8Rng,
    trace: Trace,
}

/// An active fault.
struct ActiveFault {
    /// The values of [`Faults::counts`] when the fault started.
    before: Vec<u64>,
    /// The planned end.
    until: Duration,
    /// Observes the node of a clock fault.
    clock: Option<OffsetObserver>,
    disaster: Option<ActiveDisaster>,
    /// Whether the Raft log is also out of space.
    log_is_full: bool,
}

impl Faults {
    /// Creates the executor with no active fault.
    pub fn new(sites: Vec<Arc<Site>>, shape: &Shape, plan: Vec<Planned>, trace: Trace) -> Faults {
        Faults {
            sites: sites.into_iter().map(|site| (site.name.clone(), site)).collect(),
            shape: shape.clone(),
            plan,
            begun: None,
            on: BTreeMap::new(),
            done: BTreeSet::new(),
            effects: BTreeMap::new(),
            excused: BTreeSet::new(),
            times: BTreeMap::new(),
            killed: BTreeMap::new(),
            power: rng::stream(shape.seed, "power"),
            trace,
        }
    }

    /// Starts the plan; its times are relative to `now`.
    pub fn begin(&mut self, now: Duration) {
        self.begun = Some(now);
    }

    /// Adds these faults again, with times that are relative to `now`.
    pub fn repeat(&mut self, faults: &[Planned], now: Duration) {
        let offset = now - self.begun.unwrap_or(now);
        for planned in faults {
            self.plan.push(Planned {
                id: format!("{} again at {offset:?}", planned.id),
                from: planned.from + offset,
                until: planned.until + offset,
                ..planned.clone()
            });
        }
    }

    /// The observed effect of a fault.
    pub fn effect(&self, id: &str) -> Option<&String> {
        self.effects.get(id)
    }

    /// Whether an injected fault explains a failed start of this node.
    pub fn may_fail_to_start(&self, site: &str) -> bool {
        self.plan.iter().enumerate().any(|(n, planned)| match &planned.kind {
            Kind::FlippedBit(damaged) => damaged == site && self.times.contains_key(&n),
            Kind::FailedRead(unread) => unread == site && self.on.contains_key(&n),
            _ => false,
        })
    }

    /// Starts and ends the faults that are due.
    pub fn step(&mut self, sim: &mut Sim<'_>) {
        self.serve_requests(sim);
        let Some(begun) = self.begun else { return };
        let now = sim.elapsed() - begun.min(sim.elapsed());
        for n in 0..self.plan.len() {
            if self.done.contains(&n) {
                continue;
            }
            let Some(mut on) = self.on.remove(&n) else {
                if self.plan[n].from <= now && self.has_target(n, now) {
                    self.inject(sim, n, now);
                } else if self.plan[n].until + hosts::GRACE <= now {
                    self.skip_if_excused(sim, n);
                }
                continue;
            };
            self.advance(n, &mut on, now);
            if let Some(disaster) = &mut on.disaster {
                self.advance_disaster(sim, disaster, now);
            }
            let timeout = || self.excuse(n).map_or(EFFECT_TIMEOUT, |_| hosts::GRACE);
            let is_over = on.until <= now && (on.until + timeout() <= now || self.effect_of(n, &on).is_some());
            self.on.insert(n, on);
            if is_over {
                self.recover(sim, n);
            }
        }
    }

    /// Whether every planned fault has ended.
    pub fn all_done(&self) -> bool {
        self.done.len() == self.plan.len()
    }

    /// Ends all active faults.
    pub fn heal(&mut self, sim: &mut Sim<'_>) {
        for n in self.on.keys().copied().collect::<Vec<_>>() {
            self.recover(sim, n);
        }
        self.begun = None;
    }

    /// Describes each fault and its effect, and writes them to the history.
    pub fn report(&self, recorder: &Recorder) -> Vec<String> {
        let mut lines = Vec::new();
        for (n, planned) in self.plan.iter().enumerate() {
            let Some((began, ended)) = self.times.get(&n) else {
                continue;
            };
            let effect = self.effects.get(&planned.id).cloned();
            lines.push(format!(
                "{}: {}",
                planned.id,
                effect.as_deref().unwrap_or("no observed effect")
            ));
            recorder.write(&Record::Fault(Fault {
                id: planned.id.clone(),
                kind: planned.kind.name().to_owned(),
                target: planned.kind.target(),
                began: began.as_nanos() as u64,
                ended: ended.map(|ended| ended.as_nanos() as u64),
                effect,
            }));
        }
        lines
    }

    /// When each region had a fault.
    pub fn outages(&self) -> Vec<Outage> {
        let outage = |(n, (from, ended)): (&usize, &(Duration, Option<Duration>))| {
            let kind = &self.plan[*n].kind;
            let ended = ended.filter(|_| !matches!(kind, Kind::FlippedBit(_)));
            Some(Outage {
                region: kind.region()?,
                from: *from,
                until: ended.unwrap_or(Duration::MAX),
            })
        };
        self.times.iter().filter_map(outage).collect()
    }

    /// How often each kind had an effect.
    pub fn kinds(&self) -> BTreeMap<String, u64> {
        let mut kinds = BTreeMap::new();
        let seen = |planned: &&Planned| self.effects.contains_key(&planned.id) && !self.excused.contains(&planned.id);
        for planned in self.plan.iter().filter(seen) {
            *kinds.entry(planned.kind.name().to_owned()).or_default() += 1;
        }
        kinds
    }

    fn has_target(&self, n: usize, now: Duration) -> bool {
        let kind = &self.plan[n].kind;
        let (needs, pairs) = (self.targets(kind), kind.pairs());
        let is_free = || self.on.keys().all(|on| self.plan[*on].kind.pairs().is_disjoint(&pairs));
        // A start that must fail, or a disaster, may not be masked by a restart or a clock change from another fault.
        let runs_alone = |kind: &Kind| match kind {
            Kind::Disaster(disaster) => disaster.is_exclusive(),
            _ => matches!(kind, Kind::FlippedBit(_) | Kind::FailedRead(_)),
        };
        let disturbs = |on: &usize| {
            let other = &self.plan[*on].kind;
            (runs_alone(kind) || runs_alone(other)) && other.needs().iter().any(|site| needs.contains(site))
        };
        let is_ready = match kind {
            Kind::FlippedBit(site) | Kind::FailedRead(site) => self.sites[site].storage.disk.has_sealed(),
            Kind::Crash(_) | Kind::CrashRegion(_) if now < self.plan[n].from + WRITE_WITHIN => {
                needs.iter().any(|site| self.sites[site].storage.disk.has_unsynced())
            }
            _ => true,
        };
        let is_alone = || !self.on.keys().any(disturbs);
        is_ready && needs.iter().all(|site| self.sites[site].running().is_some()) && is_free() && is_alone()
    }

    /// The fault's effect so far.
    fn effect_of(&self, n: usize, on: &ActiveFault) -> Option<String> {
        let planned = &self.plan[n];
        match &planned.kind {
            Kind::FlippedBit(site) | Kind::FailedRead(site) => return self.sites[site].rejected(),
            Kind::ClockOffset(..) => return on.clock.as_ref()?.effect(),
            Kind::Disaster(_) => return self.disaster_effect(on.disaster.as_ref()?),
            _ => {}
        }
        let counts = self.counts(planned).into_iter().zip(&on.before);
        let grown = counts.map(|((count, unit), before)| {
            let grown = count.saturating_sub(*before);
            (grown > 0).then(|| format!("{grown} {unit}"))
        });
        Some(grown.collect::<Option<Vec<_>>>()?.join(", "))
    }

    fn inject(&mut self, sim: &mut Sim<'_>, n: usize, now: Duration) {
        let planned = self.plan[n].clone();
        self.trace.event("fault on", planned.id.as_bytes());
        tracing::info!(fault = %planned.id, "on");
        let mut on = ActiveFault {
            before: self.counts(&planned).into_iter().map(|(count, _)| count).collect(),
            until: now + (planned.until - planned.from),
            clock: None,
            disaster: None,
            log_is_full: false,
        };
        let storage = |site: &String| &self.sites[site].storage;
        match &planned.kind {
            Kind::Crash(site) => self.end(sim, site),
            Kind::CrashRegion(_) => self
                .targets(&planned.kind)
                .iter()
                .for_each(|site| self.crash(sim, site)),
            Kind::FlippedBit(site) => {
                self.crash(sim, site);
                self.sites[site].storage.disk.flip_a_bit();
                sim.bounce(site.as_str());
            }
            Kind::FailedRead(site) => {
                self.crash(sim, site);
                self.sites[site].storage.disk.fail_a_read();
                sim.bounce(site.as_str());
            }
            Kind::ClockOffset(site, ms) => {
                on.clock = Some(OffsetObserver::new(&self.sites[site], self.sites.values().cloned()));
                self.sites[site].clock.set_offset_micros(ms * 1_000);
            }
            Kind::SlowDisk(site) => storage(site).disk.set_slow(true),
            Kind::FullDisk(site) => storage(site).engines.set_full(true),
            Kind::FailedSync(site) => match planned.failing {
                Failing::Tablet => storage(site).engines.fail_a_write(),
                failing => storage(site).disk.fail(failing),
            },
            Kind::Disaster(disaster) => on.disaster = Some(self.begin_disaster(sim, disaster, now)),
            _ => self.apply_network_fault(sim, &planned.kind),
        }
        self.on.insert(n, on);
        self.times.insert(n, (sim.elapsed(), None));
    }

    /// Advances an active fault.
    fn advance(&self, n: usize, on: &mut ActiveFault, now: Duration) {
        let planned = &self.plan[n];
        match &planned.kind {
            Kind::ClockOffset(site, _) => {
                if let Some(clock) = on.clock.as_mut().filter(|clock| clock.is_due(now)) {
                    clock.observe(now, self.reaches_all(site));
                }
            }
            Kind::FullDisk(site) => {
                // Fill the disk for the tablets first. If the log filled first, no new entry would reach the tablets
                // and their wait for space would go untested.
                let storage = &self.sites[site].storage;
                if !on.log_is_full && storage.engines.rejected() > on.before[0] {
                    on.log_is_full = true;
                    storage.disk.leave_free(FULL_BYTES);
                }
            }
            // A move or a snapshot may have replaced the engine before the node noticed.
            Kind::FailedSync(site) if planned.failing == Failing::Tablet => {
                let engines = &self.sites[site].storage.engines;
                if engines.reopened() == on.before[0] {
                    engines.fail_a_write();
                }
            }
            Kind::FailedSync(site) if planned.failing == Failing::Directory && on.until + REMOVED_WITHIN <= now => {
                let disk = &self.sites[site].storage.disk;
                if disk.counts().failed == on.before[0] {
                    disk.fail(Failing::Sync);
                }
            }
            _ => {}
        }
    }

    fn recover(&mut self, sim: &mut Sim<'_>, n: usize) {
        let planned = self.plan[n].clone();
        self.trace.event("fault off", planned.id.as_bytes());
        tracing::info!(fault = %planned.id, "off");
        let on = self.on.remove(&n);
        let seen = on.as_ref().and_then(|on| self.effect_of(n, on));
        let excuse = self.excuse(n).or_else(|| on.as_ref()?.clock.as_ref()?.excuse());
        self.done.insert(n);
        let back = self.files_back(&planned.kind);
        match &planned.kind {
            Kind::Crash(site) => sim.bounce(site.as_str()),
            Kind::CrashRegion(_) => self
                .targets(&planned.kind)
                .into_iter()
                .for_each(|site| sim.bounce(site)),
            // The node stays down until the operator wipes it.
            Kind::FlippedBit(_) => {}
            Kind::ClockOffset(site, _) => self.sites[site].clock.set_offset_micros(0),
            Kind::FullDisk(site) => {
                self.sites[site].storage.engines.set_full(false);
                self.sites[site].storage.disk.leave_free(u64::MAX / 2);
            }
            // The node reopens the tablet by itself.
            Kind::FailedSync(_) if planned.failing == Failing::Tablet => {}
            // A log store must be reopened after a failed write, sync or read.
            Kind::FailedSync(site) | Kind::FailedRead(site) => {
                match planned.failing {
                    // Removed files reappear only after a power loss.
                    Failing::Directory => self.crash(sim, site),
                    _ => self.end(sim, site),
                }
                sim.bounce(site.as_str());
            }
            Kind::SlowDisk(site) => self.sites[site].storage.disk.set_slow(false),
            Kind::Disaster(_) => {
                if let Some(disaster) = on.as_ref().and_then(|on| on.disaster.as_ref()) {
                    self.end_disaster(sim, disaster);
                }
            }
            _ => self.restore_links(sim, &planned.kind),
        }
        if let Some((_, ended)) = self.times.get_mut(&n) {
            *ended = Some(sim.elapsed());
        }
        if seen.is_none() {
            self.excused.insert(planned.id.clone());
        }
        if let Some(mut seen) = seen.or(excuse) {
            let back = self.files_back(&planned.kind) - back;
            if back > 0 {
                seen.push_str(&format!(", {back} removed files came back"));
            }
            self.effects.insert(planned.id, seen);
        }
    }

    /// The counters that must all grow for the fault to have had an effect.
    fn counts(&self, planned: &Planned) -> Vec<(u64, &'static str)> {
        let storage = |site: &String| &self.sites[site].storage;
        let disk = |site: &String| storage(site).disk.counts();
        let routes = |count: fn(&str, &str) -> u64| -> u64 {
            let routes = planned.kind.routes();
            routes.iter().map(|(from, to)| count(from, to)).sum()
        };
        vec![match &planned.kind {
            Kind::Crash(_) | Kind::CrashRegion(_) => {
                let sites = planned.kind.needs();
                let killed = sites.iter().filter_map(|site| self.killed.get(site)).sum();
                (killed, "processes killed")
            }
            Kind::SlowDisk(site) => (disk(site).slow_syncs, "slow syncs"),
            Kind::FullDisk(site) => {
                return vec![
                    (
                        storage(site).engines.rejected(),
                        "tablet writes rejected for lack of space",
                    ),
                    (disk(site).rejected, "log writes rejected for lack of space"),
                ];
            }
            Kind::FailedSync(site) => match planned.failing {
                Failing::Sync | Failing::Directory => (disk(site).failed, "syncs failed"),
                Failing::Write => (disk(site).failed, "writes failed"),
                Failing::Tablet => (
                    storage(site).engines.reopened(),
                    "tablets opened again after a failed write",
                ),
            },
            Kind::Hold(..) | Kind::HoldWan(..) => (routes(network::sent), "messages held"),
            Kind::SlowWan(..) => (routes(network::late), "messages late"),
            Kind::LostResponses(_) => (routes(network::sent), "messages to clients lost"),
            Kind::Cut(..) | Kind::CutOneWay(..) | Kind::Isolate(_) | Kind::CutWan(..) | Kind::CutWanOneWay(..) => {
                (routes(network::sent), "messages sent into the cut")
            }
            // These effects are observed in `effect_of`.
            Kind::ClockOffset(..) | Kind::FailedRead(_) | Kind::FlippedBit(_) | Kind::Disaster(_) => return Vec::new(),
        }]
    }

    fn files_back(&self, kind: &Kind) -> u64 {
        match kind {
            Kind::FailedSync(site) => self.sites[site].storage.disk.counts().back,
            _ => 0,
        }
    }

    /// Whether no active fault affects the node's links within its region.
    fn reaches_all(&self, site: &str) -> bool {
        let is_here = |host: &String| self.sites.get(host).is_some_and(|other| other.name[..1] == site[..1]);
        let touches = |(a, b): &(String, String)| (a == site || b == site) && is_here(a) && is_here(b);
        !self.on.keys().any(|on| self.plan[*on].kind.pairs().iter().any(touches))
    }

    /// Kills the process, with a power loss half of the time.
    fn end(&mut self, sim: &mut Sim<'_>, site: &str) {
        if self.power.random_bool(0.5) {
            self.crash(sim, site)
        } else {
            self.kill(sim, site);
            self.sites[site].storage.disk.exit_process();
        }
    }

    fn crash(&mut self, sim: &mut Sim<'_>, site: &str) {
        self.kill(sim, site);
        self.sites[site].storage.disk.crash();
    }

    fn kill(&mut self, sim: &mut Sim<'_>, site: &str) {
        let own = self.sites[site].clone();
        *self.killed.entry(own.name.clone()).or_default() += u64::from(own.running().is_some());
        own.detach();
        sim.crash(site);
    }

    /// Restores the fault's links.
    fn restore_links(&self, sim: &Sim<'_>, kind: &Kind) {
        for (a, b) in self.existing(kind.pairs()) {
            match kind {
                Kind::SlowWan(one, other, _) => sim.set_link_latency(a, b, self.shape.wan_latency(*one, *other)),
                _ => sim.release(a, b),
            }
        }
    }

    /// Applies a network fault. No other fault affects these links at the same time.
    fn apply_network_fault(&self, sim: &Sim<'_>, kind: &Kind) {
        match kind {
            Kind::Hold(..) | Kind::HoldWan(..) => {
                self.existing(kind.pairs()).for_each(|(a, b)| sim.hold(a, b));
            }
            Kind::SlowWan(.., ms) => {
                let least = Duration::from_millis(*ms);
                for (a, b) in self.existing(kind.pairs()) {
                    sim.set_link_latency(a.as_str(), b.as_str(), least);
                    sim.set_link_max_message_latency(a, b, least * 3 / 2);
                }
            }
            _ => {
                let routes = self.existing(kind.routes());
                routes.for_each(|(from, to)| sim.partition_oneway(from, to));
            }
        }
    }
}
