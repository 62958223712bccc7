//! Clock steps (R8, ADR 21): decides what follows when the wall clock moves by more than the maximum offset, while the
//! node runs or across a restart. A median cannot decide that, because all clocks of a region may step together.
//!
//! | evidence, in order | decision |
//! |---|---|
//! | a confirmed clock agrees, in a peer or in this region | confirm |
//! | a confirmed clock contradicts | doubt: reject writes |
//! | any peer agrees | confirm |
//! | a node of this region has accepted the same step | accept, with that node's holdback |
//! | none of these for five seconds | accept, but hold back commit timestamps and expiry |
//!
//! The *safe time* is the last confirmed time plus the monotonic time since. After a restart it lacks the downtime, so
//! it is never ahead of the true time.

use std::sync::Arc;
use std::time::Duration;
use tidemark_base::limits::MAX_OFFSET_MS;
use tidemark_runtime::{ClockAnchor, ClockState, ClockVerdict, Holdback, PeerClock, SharedClock};
use tracing::{info, warn};

/// How long writes are rejected while a step waits for evidence.
const EVIDENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest unconfirmed downtime that commit timestamps follow. Held-back writes would lose conflicts against what
/// the peers wrote during the downtime, which is worse than a link that waits for a clock that was hours ahead.
const DOWNTIME_MS_MAX: i64 = 24 * 3_600 * 1_000;
/// A region without peers confirms a step after running this long without a correction.
const HOLD_FOR: Duration = Duration::from_secs(7 * 24 * 3_600);

/// The time that a node last saved to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedTime {
    /// The current time, in microseconds since the Unix epoch.
    pub current_micros: i64,
    /// The holdback at that time.
    pub holdback: Holdback,
}

impl SavedTime {
    /// Wraps the wall clock in a verdict that continues from this time. The downtime counts as a step.
    pub fn resume(&self, clock: SharedClock) -> Arc<ClockVerdict> {
        let verdict = ClockVerdict::new(clock);
        let saved = ClockAnchor::at(self.current_micros, verdict.wall().monotonic());
        let wall = ClockAnchor::now(verdict.wall());
        verdict.accept(if agree(saved, wall) { wall } else { saved }, self.holdback);
        verdict
    }
}

/// What other clocks show in one round.
#[derive(Debug, Default)]
pub(crate) struct Witnesses {
    /// The wall clocks of the nodes of this region that responded.
    pub(crate) nodes: Vec<(ClockAnchor, ClockState)>,
    /// True if those nodes and this one are a majority of the region.
    pub(crate) is_majority: bool,
    /// The peers that responded, by name.
    pub(crate) peers: Vec<(String, PeerClock)>,
    /// True if any peer is registered.
    pub(crate) has_peers: bool,
}

/// The conclusion from one round of witnesses.
#[derive(Debug, PartialEq, Eq)]
enum Evidence {
    Supports(Holdback),
    Contradicts(String),
    None,
}

/// Accepts or rejects the steps of this node's wall clock.
pub(crate) struct StepMonitor {
    verdict: Arc<ClockVerdict>,
    /// The commit time at shutdown, if the node has restarted and its clock has not been confirmed since.
    before_restart: Option<ClockAnchor>,
    /// Since when a step has been in doubt or held back, on the monotonic clock.
    since: Option<Duration>,
}

impl StepMonitor {
    /// Starts from the time that [`SavedTime::resume`] has set, if any.
    pub(crate) fn new(verdict: Arc<ClockVerdict>) -> StepMonitor {
        let resumed = verdict.accepted();
        StepMonitor {
            before_restart: resumed.map(|(current, holdback)| current.behind_by(holdback.commit_ms)),
            since: None,
            verdict,
        }
    }

    /// Evaluates one reading of the wall clock. Returns the reason if it is in doubt.
    pub(crate) fn update(&mut self, wall: ClockAnchor, witnesses: &Witnesses) -> Option<String> {
        if self.verdict.accepted().is_none()
            && let Some(first) = self.verdict.first_reading().filter(|first| !agree(*first, wall))
        {
            self.verdict.accept(first, Holdback::default());
        }
        let Some((current, holdback)) = self.verdict.accepted() else {
            // A new node must not confirm a step that the rest of its region holds back.
            let held = adoptable(wall, witnesses).filter(|held| *held != Holdback::default());
            held.inspect(|held| self.verdict.accept(wall, *held));
            return None;
        };
        let safe = current.behind_by(holdback.expiry_ms);
        let evidence = weigh(wall, safe, witnesses);
        if agree(wall, current) && (holdback == Holdback::default() || !matches!(evidence, Evidence::Contradicts(_))) {
            self.update_steady(current, holdback, &evidence, witnesses);
            return None;
        }
        if holdback != Holdback::default() {
            // The accepted time was wrong, or is about to be replaced.
            self.verdict.accept(safe, Holdback::default());
            self.since = None;
        }
        if agree(wall, safe) {
            self.accept(wall, Holdback::default());
            return None;
        }
        self.update_stepped(wall, safe, evidence, witnesses)
    }

    /// Reduces the holdback of a clock that has not stepped again, if the evidence allows it.
    fn update_steady(&mut self, current: ClockAnchor, holdback: Holdback, evidence: &Evidence, witnesses: &Witnesses) {
        if holdback == Holdback::default() {
            (self.before_restart, self.since) = (None, None);
            return;
        }
        let held_for = self.waited();
        match evidence {
            Evidence::Supports(less) if less.expiry_ms.abs() < holdback.expiry_ms.abs() => self.accept(current, *less),
            _ if !witnesses.has_peers && held_for >= HOLD_FOR => self.accept(current, Holdback::default()),
            _ => {}
        }
    }

    fn update_stepped(
        &mut self,
        wall: ClockAnchor,
        safe: ClockAnchor,
        evidence: Evidence,
        witnesses: &Witnesses,
    ) -> Option<String> {
        let step_ms = wall.ahead_of_ms(safe);
        let has_timed_out = self.waited() >= EVIDENCE_TIMEOUT;
        // A region without peers has nothing more to learn, and most restarts are just downtime.
        let is_plain_restart = self.before_restart.is_some() && !witnesses.has_peers && witnesses.is_majority;
        let why = match evidence {
            Evidence::Supports(holdback) => {
                self.accept(wall, holdback);
                return None;
            }
            Evidence::None if has_timed_out || is_plain_restart => {
                let commit_ms = match self.before_restart.map(|before| wall.ahead_of_ms(before)) {
                    Some(0..=DOWNTIME_MS_MAX) => 0,
                    Some(gap_ms) => gap_ms,
                    None => step_ms,
                };
                let expiry_ms = step_ms;
                self.accept(wall, Holdback { commit_ms, expiry_ms });
                return None;
            }
            Evidence::None => "waiting for another node or a peer to confirm it".to_owned(),
            Evidence::Contradicts(why) => why,
        };
        let when = self.before_restart.map_or("", |_| " across a restart");
        Some(format!("this node's clock moved by {} s{when}; {why}", step_ms / 1_000))
    }

    fn accept(&mut self, current: ClockAnchor, holdback: Holdback) {
        self.verdict.accept(current, holdback);
        self.since = None;
        let (commit_s, expiry_s) = (holdback.commit_ms / 1_000, holdback.expiry_ms / 1_000);
        match holdback {
            Holdback { expiry_ms: 0, .. } => info!("the clock is confirmed"),
            Holdback { commit_ms: 0, .. } => info!(expiry_s, "holding back expiry until the clock is confirmed"),
            _ => warn!(
                commit_s,
                expiry_s, "nothing confirms the clock's step; holding back commit timestamps and expiry"
            ),
        }
    }

    fn waited(&mut self) -> Duration {
        let now = self.verdict.wall().monotonic();
        now.saturating_sub(*self.since.get_or_insert(now))
    }
}

fn agree(a: ClockAnchor, b: ClockAnchor) -> bool {
    a.ahead_of_ms(b).unsigned_abs() <= MAX_OFFSET_MS
}

/// The least holdback among the region's steady clocks that agree with `wall`.
fn adoptable(wall: ClockAnchor, witnesses: &Witnesses) -> Option<Holdback> {
    let holdbacks = witnesses.nodes.iter().filter_map(|(time, state)| match state {
        ClockState::Steady(holdback) if agree(*time, wall) => Some(*holdback),
        _ => None,
    });
    holdbacks.min_by_key(|holdback| holdback.expiry_ms.abs())
}

/// Applies the table at the top of this file.
fn weigh(wall: ClockAnchor, safe: ClockAnchor, witnesses: &Witnesses) -> Evidence {
    let peers = || witnesses.peers.iter();
    if peers().any(|(_, peer)| peer.confirmed && agree(peer.time, wall)) {
        return Evidence::Supports(Holdback::default());
    }
    let adopted = adoptable(wall, witnesses);
    if adopted == Some(Holdback::default()) {
        return Evidence::Supports(Holdback::default());
    }
    // A witness whose time is before the safe time is wrong itself, and one that is further ahead than a plausible
    // clock proves nothing. Neither may stop a healthy region.
    let is_plausible = |time: ClockAnchor| time.ahead_of_ms(safe) >= -(MAX_OFFSET_MS as i64);
    let contradicts = |time: ClockAnchor| {
        !agree(time, wall) && is_plausible(time) && (time.ahead_of_ms(wall) < 0 || !is_plausible(wall))
    };
    let describe = |who: &str, time: ClockAnchor| {
        Evidence::Contradicts(format!(
            "it is {} s from the clock of {who}",
            wall.ahead_of_ms(time) / 1_000
        ))
    };
    if let Some((name, peer)) = peers().find(|(_, peer)| peer.confirmed && contradicts(peer.time)) {
        return describe(&format!("peer {name}"), peer.time);
    }
    let mut nodes = witnesses.nodes.iter();
    if let Some((time, _)) = nodes.find(|(time, state)| *state == ClockState::CONFIRMED && contradicts(*time)) {
        return describe("another node of the region", *time);
    }
    if peers().any(|(_, peer)| agree(peer.time, wall)) {
        Evidence::Supports(Holdback::default())
    } else {
        adopted.map_or(Evidence::None, Evidence::Supports)
    }
}

#[cfg(test)]
#[path = "clock_step_tests.rs"]
mod tests;
