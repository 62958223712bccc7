//! The plan, carried out: what is on at the moment, what it did, and how it is undone.
//!
//! A fault begins once its time has come, the sites that it is about are up, and nothing else is done to its links; it ends once its
//! time is over and its effect was seen: a disk that nobody writes to for want of a leader, or a cut across which nobody happens to
//! send, would otherwise prove nothing. Both waits are bounded; what was not seen by then fails the run.

mod clock;

use crate::chance;
use crate::network;
use crate::plan::{Failing, Kind, Planned};
use crate::site::{Shape, Site, names};
use crate::trace::Trace;
use clock::WrongClock;
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_checkers::Recorder;
use tidemark_checkers::history::{Fault, Record};
use turmoil::Sim;

/// How long a fault may go on beyond its time until its effect is seen. Streams that were cut off try again every few
/// seconds, and a region elects in a second.
pub const PATIENCE: Duration = Duration::from_secs(20);
/// How long a crash waits for a write that is not synced yet. One that finds nothing to lose shows little, and syncs are quick.
const WRITE_WITHIN: Duration = Duration::from_millis(300);
/// How long a failing directory waits beyond its time for the log to remove a segment.
const REMOVED_WITHIN: Duration = Duration::from_secs(3);
/// Room that a full disk has left.
const FULL_BYTES: u64 = 100;

/// Carries out a plan.
pub struct Faults {
    sites: BTreeMap<String, Arc<Site>>,
    shape: Shape,
    plan: Vec<Planned>,
    begun: Option<Duration>,
    on: BTreeMap<usize, On>,
    done: BTreeSet<usize>,
    effects: BTreeMap<String, String>,
    /// Faults from which nothing had to come: no proof for their kind.
    excused: BTreeSet<String>,
    times: BTreeMap<usize, (Duration, Option<Duration>)>,
    /// By site, how often its process was up when it was killed.
    killed: BTreeMap<String, u64>,
    /// Whether it goes.
    power: ChaCha8Rng,
    trace: Trace,
}

/// A fault that is on.
struct On {
    /// What was counted before, to see what it does; as [`Faults::counts`] says it.
    before: Vec<u64>,
    /// When its time is over.
    until: Duration,
    /// What becomes of a node whose clock is wrong.
    clock: Option<WrongClock>,
    /// The log has no room either.
    log_is_full: bool,
}

impl Faults {
    /// Nothing is on.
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
            power: chance::stream(shape.seed, "power"),
            trace,
        }
    }

    /// The plan's times count from here.
    pub fn begin(&mut self, now: Duration) {
        self.begun = Some(now);
    }

    /// What showed that a fault had an effect.
    pub fn effect(&self, id: &str) -> Option<&String> {
        self.effects.get(id)
    }

    /// True if a node has every reason not to start.
    pub fn may_reject(&self, site: &str) -> bool {
        self.plan.iter().enumerate().any(|(n, planned)| match &planned.kind {
            Kind::FlippedBit(damaged) => damaged == site && self.times.contains_key(&n),
            Kind::FailedRead(unread) => unread == site && self.on.contains_key(&n),
            _ => false,
        })
    }

    /// Turns on and off what is due.
    pub fn step(&mut self, sim: &mut Sim<'_>) {
        let Some(begun) = self.begun else { return };
        let now = sim.elapsed() - begun.min(sim.elapsed());
        for n in 0..self.plan.len() {
            if self.done.contains(&n) {
                continue;
            }
            let Some(mut on) = self.on.remove(&n) else {
                if self.plan[n].from <= now && self.has_target(n, now) {
                    self.turn_on(sim, n, now);
                }
                continue;
            };
            self.go_on(n, &mut on, now);
            let is_over = on.until + PATIENCE <= now || (on.until <= now && self.effect_of(n, &on).is_some());
            self.on.insert(n, on);
            if is_over {
                self.turn_off(sim, n);
            }
        }
    }

    /// True if every fault of the plan has come and gone.
    pub fn all_done(&self) -> bool {
        self.done.len() == self.plan.len()
    }

    /// Undoes everything.
    pub fn heal(&mut self, sim: &mut Sim<'_>) {
        for n in self.on.keys().copied().collect::<Vec<_>>() {
            self.turn_off(sim, n);
        }
        self.begun = None;
    }

    /// Each fault with its effect, for people; also into the history.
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
                effect.as_deref().unwrap_or("nothing was seen of it")
            ));
            recorder.write(&Record::Fault(Fault {
                id: planned.id.clone(),
                kind: planned.kind.word().to_owned(),
                target: planned.kind.target(),
                began: began.as_nanos() as u64,
                ended: ended.map(|ended| ended.as_nanos() as u64),
                effect,
            }));
        }
        lines
    }

    /// How often each kind had an effect.
    pub fn kinds(&self) -> BTreeMap<String, u64> {
        let mut kinds = BTreeMap::new();
        let seen = |planned: &&Planned| self.effects.contains_key(&planned.id) && !self.excused.contains(&planned.id);
        for planned in self.plan.iter().filter(seen) {
            *kinds.entry(planned.kind.word().to_owned()).or_default() += 1;
        }
        kinds
    }

    fn has_target(&self, n: usize, now: Duration) -> bool {
        let kind = &self.plan[n].kind;
        let (needs, pairs) = (kind.needs(), kind.pairs());
        let is_free = || self.on.keys().all(|on| self.plan[*on].kind.pairs().is_disjoint(&pairs));
        // A start that is to fail must not be hidden by another one that some other fault asks for.
        let fails_a_start = |kind: &Kind| matches!(kind, Kind::FlippedBit(_) | Kind::FailedRead(_));
        let disturbs = |on: &usize| {
            let other = &self.plan[*on].kind;
            (fails_a_start(kind) || fails_a_start(other)) && other.needs().iter().any(|site| needs.contains(site))
        };
        let is_ready = match kind {
            Kind::FlippedBit(site) | Kind::FailedRead(site) => self.sites[site].storage.disk.has_sealed(),
            Kind::Crash(_) | Kind::CrashRegion(_) if now < self.plan[n].from + WRITE_WITHIN => {
                needs.iter().any(|site| self.sites[site].storage.disk.has_unsynced())
            }
            _ => true,
        };
        let is_alone = || !self.on.keys().any(disturbs);
        is_ready && needs.iter().all(|site| self.sites[site].inside().is_some()) && is_free() && is_alone()
    }

    /// What it has done so far.
    fn effect_of(&self, n: usize, on: &On) -> Option<String> {
        let planned = &self.plan[n];
        match &planned.kind {
            Kind::FlippedBit(site) | Kind::FailedRead(site) => return self.sites[site].rejected(),
            Kind::ClockOffset(..) => return on.clock.as_ref()?.effect(),
            _ => {}
        }
        let counts = self.counts(planned).into_iter().zip(&on.before);
        let grown = counts.map(|((count, unit), before)| {
            let grown = count.saturating_sub(*before);
            (grown > 0).then(|| format!("{grown} {unit}"))
        });
        Some(grown.collect::<Option<Vec<_>>>()?.join(", "))
    }

    fn turn_on(&mut self, sim: &mut Sim<'_>, n: usize, now: Duration) {
        let planned = self.plan[n].clone();
        self.trace.event("fault on", planned.id.as_bytes());
        tracing::info!(fault = %planned.id, "on");
        let mut on = On {
            before: self.counts(&planned).into_iter().map(|(count, _)| count).collect(),
            until: now + (planned.until - planned.from),
            clock: None,
            log_is_full: false,
        };
        let storage = |site: &String| &self.sites[site].storage;
        match &planned.kind {
            Kind::Crash(site) => self.end(sim, site),
            Kind::CrashRegion(region) => names(*region).for_each(|site| self.crash(sim, &site)),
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
                on.clock = Some(WrongClock::new(&self.sites[site], self.sites.values().cloned()));
                self.sites[site].clock.set_offset_micros(ms * 1_000);
            }
            Kind::SlowDisk(site) => storage(site).disk.be_slow(true),
            Kind::FullDisk(site) => storage(site).engines.be_full(true),
            Kind::FailedSync(site) => match planned.failing {
                Failing::Tablet => storage(site).engines.fail_a_write(),
                failing => storage(site).disk.fail(failing),
            },
            _ => impose(sim, &planned.kind),
        }
        self.on.insert(n, on);
        self.times.insert(n, (sim.elapsed(), None));
    }

    /// What a fault does beyond its first moment.
    fn go_on(&self, n: usize, on: &mut On, now: Duration) {
        let planned = &self.plan[n];
        match &planned.kind {
            Kind::ClockOffset(site, _) => {
                if let Some(clock) = on.clock.as_mut().filter(|clock| clock.is_due(now)) {
                    clock.look(now, self.reaches_all(site));
                }
            }
            Kind::FullDisk(site) => {
                // Tablets write in larger pieces than the log, so they find no room first. The other way round nothing new would
                // reach them, and they would not be seen to wait.
                let storage = &self.sites[site].storage;
                if !on.log_is_full && storage.engines.rejected() > on.before[0] {
                    on.log_is_full = true;
                    storage.disk.leave_free(FULL_BYTES);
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

    fn turn_off(&mut self, sim: &mut Sim<'_>, n: usize) {
        let planned = self.plan[n].clone();
        self.trace.event("fault off", planned.id.as_bytes());
        tracing::info!(fault = %planned.id, "off");
        let on = self.on.remove(&n);
        let seen = on.as_ref().and_then(|on| self.effect_of(n, on));
        let excuse = || on.as_ref()?.clock.as_ref()?.excuse();
        self.done.insert(n);
        let back = self.files_back(&planned.kind);
        match &planned.kind {
            Kind::Crash(site) => sim.bounce(site.as_str()),
            Kind::CrashRegion(region) => names(*region).for_each(|site| sim.bounce(site)),
            // It stays away: its log is damaged.
            Kind::FlippedBit(_) => {}
            Kind::ClockOffset(site, _) => self.sites[site].clock.set_offset_micros(0),
            Kind::FullDisk(site) => {
                self.sites[site].storage.engines.be_full(false);
                self.sites[site].storage.disk.leave_free(u64::MAX / 2);
            }
            // A tablet is opened again without anybody's help.
            Kind::FailedSync(_) if planned.failing == Failing::Tablet => {}
            // A store that saw a write or a sync fail takes nothing until it is opened again, and one that could not be read is not
            // open.
            Kind::FailedSync(site) | Kind::FailedRead(site) => {
                match planned.failing {
                    // What comes back then comes back with the power.
                    Failing::Directory => self.crash(sim, site),
                    _ => self.end(sim, site),
                }
                sim.bounce(site.as_str());
            }
            Kind::SlowDisk(site) => self.sites[site].storage.disk.be_slow(false),
            _ => self.lift(sim, &planned.kind),
        }
        if let Some((_, ended)) = self.times.get_mut(&n) {
            *ended = Some(sim.elapsed());
        }
        if seen.is_none() {
            self.excused.insert(planned.id.clone());
        }
        if let Some(mut seen) = seen.or_else(excuse) {
            let back = self.files_back(&planned.kind) - back;
            if back > 0 {
                seen.push_str(&format!(", {back} removed files came back"));
            }
            self.effects.insert(planned.id, seen);
        }
    }

    /// The numbers that grow when the fault has an effect, each of them.
    fn counts(&self, planned: &Planned) -> Vec<(u64, &'static str)> {
        let storage = |site: &String| &self.sites[site].storage;
        let disk = |site: &String| storage(site).disk.counts();
        let ways = |count: fn(&str, &str) -> u64| -> u64 {
            let ways = planned.kind.ways();
            ways.iter().map(|(from, to)| count(from, to)).sum()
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
                    (storage(site).engines.rejected(), "writes of tablets without room"),
                    (disk(site).rejected, "writes of the log without room"),
                ];
            }
            Kind::FailedSync(site) => match planned.failing {
                Failing::Sync | Failing::Directory => (disk(site).failed, "syncs failed"),
                Failing::Write => (disk(site).failed, "writes failed"),
                Failing::Tablet => (
                    storage(site).engines.mended(),
                    "tablets opened again after a failed write",
                ),
            },
            Kind::Hold(..) | Kind::HoldWan(..) => (ways(network::sent), "messages held"),
            Kind::SlowWan(..) => (ways(network::late), "messages late"),
            Kind::LostAnswers(_) => (ways(network::sent), "messages to clients lost"),
            Kind::Cut(..) | Kind::CutOneWay(..) | Kind::Isolate(_) | Kind::CutWan(..) | Kind::CutWanOneWay(..) => {
                (ways(network::sent), "messages sent into the cut")
            }
            // They are seen otherwise.
            Kind::ClockOffset(..) | Kind::FailedRead(_) | Kind::FlippedBit(_) => return Vec::new(),
        }]
    }

    fn files_back(&self, kind: &Kind) -> u64 {
        match kind {
            Kind::FailedSync(site) => self.sites[site].storage.disk.counts().back,
            _ => 0,
        }
    }

    /// True if no fault is on the links of a node with its neighbours.
    fn reaches_all(&self, site: &str) -> bool {
        let is_here = |host: &String| self.sites.get(host).is_some_and(|other| other.name[..1] == site[..1]);
        let touches = |(a, b): &(String, String)| (a == site || b == site) && is_here(a) && is_here(b);
        !self.on.keys().any(|on| self.plan[*on].kind.pairs().iter().any(touches))
    }

    /// The process ends, and half of the time the power goes with it.
    fn end(&mut self, sim: &mut Sim<'_>, site: &str) {
        match self.power.random_bool(0.5) {
            true => self.crash(sim, site),
            false => {
                self.kill(sim, site);
                self.sites[site].storage.disk.let_go();
            }
        }
    }

    fn crash(&mut self, sim: &mut Sim<'_>, site: &str) {
        self.kill(sim, site);
        self.sites[site].storage.disk.crash();
    }

    fn kill(&mut self, sim: &mut Sim<'_>, site: &str) {
        let own = self.sites[site].clone();
        *self.killed.entry(own.name.clone()).or_default() += u64::from(own.inside().is_some());
        own.forget();
        sim.crash(site);
    }

    /// Makes its links as they were.
    fn lift(&self, sim: &Sim<'_>, kind: &Kind) {
        for (a, b) in kind.pairs() {
            match kind {
                Kind::SlowWan(one, other, _) => sim.set_link_latency(a, b, self.shape.wan_latency(*one, *other)),
                _ => sim.release(a, b),
            }
        }
    }
}

/// Does to links what the fault says. No other does anything to them meanwhile.
fn impose(sim: &Sim<'_>, kind: &Kind) {
    match kind {
        Kind::Hold(..) | Kind::HoldWan(..) => {
            kind.pairs().into_iter().for_each(|(a, b)| sim.hold(a, b));
        }
        Kind::SlowWan(.., ms) => {
            let least = Duration::from_millis(*ms);
            for (a, b) in kind.pairs() {
                sim.set_link_latency(a.as_str(), b.as_str(), least);
                sim.set_link_max_message_latency(a, b, least * 3 / 2);
            }
        }
        _ => {
            let ways = kind.ways().into_iter();
            ways.for_each(|(from, to)| sim.partition_oneway(from, to));
        }
    }
}
