//! [`ClockVerdict`]: whether the wall clock is trusted, and the times that a node uses in its place (R8, ADR 21).
//!
//! No component reads the wall clock directly, so a jump has no effect until the clock monitor accepts it. If nothing
//! can confirm the new time, the irreversible uses of time stay behind:
//!
//! ```text
//!                        jump          accepted without confirmation      confirmed
//! wall clock     ─────────┘‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾
//! Current        ───────────────────────┘‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾‾
//! Commit, Expiry ──────────────────────────────────────────────────────────┘‾‾‾‾‾‾‾‾
//! writes                  |  rejected   |
//! ```

use crate::clock::{Clock, ClockAnchor, SharedClock};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidemark_base::limits::{MAX_OFFSET_MS, MAX_SKEW_MS};

/// How long a reading of a peer region's clock stays valid. Peers are polled every second.
const PEER_READING_VALID_FOR: Duration = Duration::from_secs(5);

/// The purpose for which a time is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeKind {
    /// Reversible uses: TTLs in reads, server-assigned cell timestamps and display.
    Current,
    /// Commit timestamps. One that is in the future would block the links until that time.
    Commit,
    /// Physical removal of expired cells. Never ahead of the wall clock.
    Expiry,
}

/// How far the commit and expiry times are behind the current time, in milliseconds. Negative after a backward step,
/// and zero once the clock is confirmed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Holdback {
    /// Applies to [`TimeKind::Commit`].
    pub commit_ms: i64,
    /// Applies to [`TimeKind::Expiry`].
    pub expiry_ms: i64,
}

/// How a wall clock relates to its own past.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClockState {
    /// The clock has never been trusted.
    #[default]
    New,
    /// The clock is within the maximum offset of the current time.
    Steady(Holdback),
    /// The clock has moved further than the maximum offset, and the step has not been accepted.
    Stepped,
}

impl ClockState {
    /// A steady clock that holds nothing back. Only such a clock can contradict another.
    pub const CONFIRMED: ClockState = ClockState::Steady(Holdback {
        commit_ms: 0,
        expiry_ms: 0,
    });
}

/// A reading of a peer region's wall clock.
#[derive(Clone, Copy, Debug)]
pub struct PeerClock {
    /// The peer's time on the local monotonic clock, so that a local jump does not invalidate it.
    pub time: ClockAnchor,
    /// The maximum error: half of the round trip.
    pub error_ms: u64,
    /// The responding node trusts its clock and holds nothing back.
    pub confirmed: bool,
}

/// Whether this process's wall clock is trusted. Shared by all components, and updated by the clock monitor. If the
/// wall clock jumps between two updates, the anchor reveals the jump and trust ends immediately.
pub struct ClockVerdict {
    wall: SharedClock,
    state: RwLock<State>,
    /// The last reading of each peer, with the monotonic time of its arrival.
    peers: Mutex<BTreeMap<String, (PeerClock, Duration)>>,
    /// The greatest commit timestamp that a leader on this node has assigned or observed, in milliseconds.
    commit_ms_max: AtomicU64,
}

#[derive(Default)]
struct State {
    /// The current time; `None` until the clock is first trusted.
    anchor: Option<ClockAnchor>,
    /// Stands in for `anchor` on a new node, which serves requests before its first comparison.
    first_reading: Option<ClockAnchor>,
    holdback: Holdback,
    distrust: Option<String>,
}

impl State {
    fn expected(&self) -> Option<ClockAnchor> {
        self.anchor.or(self.first_reading)
    }
}

impl ClockVerdict {
    /// Creates a verdict that trusts the clock until the first comparison with other nodes.
    pub fn new(wall: SharedClock) -> Arc<ClockVerdict> {
        Arc::new(ClockVerdict {
            wall,
            state: RwLock::default(),
            peers: Mutex::default(),
            commit_ms_max: AtomicU64::new(0),
        })
    }

    /// Records the time at which a node starts for the first time, so that a jump before the first comparison is
    /// detected like any other.
    pub fn set_first_reading(&self, wall: ClockAnchor) {
        self.state.write().first_reading = Some(wall);
    }

    /// The reading given to [`ClockVerdict::set_first_reading`].
    pub fn first_reading(&self) -> Option<ClockAnchor> {
        self.state.read().first_reading
    }

    /// The unchecked wall clock. Use it only to compare clocks.
    pub fn wall(&self) -> &SharedClock {
        &self.wall
    }

    /// A clock whose wall time is the time of this kind.
    pub fn clock(self: &Arc<Self>, kind: TimeKind) -> SharedClock {
        Arc::new(CheckedClock(self.clone(), kind))
    }

    /// The time of this kind, in microseconds since the Unix epoch.
    pub fn now_micros(&self, kind: TimeKind) -> i64 {
        let state = self.state.read();
        let wall = self.wall.now_micros();
        let expected = state.expected().map_or(wall, |at| at.micros_at(self.wall.monotonic()));
        let jumped = wall.abs_diff(expected) > MAX_SKEW_MS * 1_000;
        let current = if jumped { expected } else { wall };
        let held = |ms: i64| current.saturating_sub(ms.saturating_mul(1_000));
        match kind {
            TimeKind::Current => current,
            TimeKind::Commit => held(state.holdback.commit_ms),
            // INV-24: the least of all candidates for the true time.
            TimeKind::Expiry => held(state.holdback.expiry_ms).min(current).min(wall),
        }
    }

    /// The physical time of new commit timestamps, in milliseconds since the Unix epoch.
    pub fn commit_ms(&self) -> u64 {
        u64::try_from(self.now_micros(TimeKind::Commit) / 1_000).unwrap_or(0)
    }

    /// Records how far the hybrid logical clock of a tablet has advanced.
    pub fn record_commit_ms(&self, commit_ms: u64) {
        self.commit_ms_max.fetch_max(commit_ms, Ordering::Relaxed);
    }

    /// The time from which clients compute commit deadlines. A tablet's commit timestamps can be ahead of the physical
    /// time, for example after rows from a peer with a fast clock, and it would reject deadlines based on that alone.
    pub fn deadline_clock_ms(&self) -> u64 {
        self.commit_ms().max(self.commit_ms_max.load(Ordering::Relaxed))
    }

    /// The anchor of the current time, if there is one, and the holdback.
    pub fn accepted(&self) -> Option<(ClockAnchor, Holdback)> {
        let state = self.state.read();
        state.anchor.map(|anchor| (anchor, state.holdback))
    }

    /// The holdback, which is zero unless a step of the clock is unconfirmed.
    pub fn holdback(&self) -> Holdback {
        self.state.read().holdback
    }

    /// Sets the current time and the holdback, without changing whether the clock is trusted.
    pub fn accept(&self, current: ClockAnchor, holdback: Holdback) {
        let mut state = self.state.write();
        (state.anchor, state.holdback) = (Some(current), holdback);
    }

    /// The wall clock in milliseconds since the Unix epoch, and its state, for other nodes. Both come from one reading,
    /// so that a jumped time is never reported as steady.
    pub fn report(&self) -> (u64, ClockState) {
        let wall = ClockAnchor::now(&self.wall);
        let known = self.state.read();
        let state = match known.expected() {
            Some(anchor) if wall.ahead_of_ms(anchor).unsigned_abs() > MAX_OFFSET_MS => ClockState::Stepped,
            _ if known.anchor.is_none() => ClockState::New,
            _ => ClockState::Steady(known.holdback),
        };
        let wall_ms = u64::try_from(wall.micros_at(self.wall.monotonic()) / 1_000);
        (wall_ms.unwrap_or(0), state)
    }

    /// Records that the clock is correct now.
    pub fn trust(&self) {
        self.trust_at(ClockAnchor::now(&self.wall));
    }

    /// Records that the clock was correct when `checked` was read. A later jump is still detected.
    pub fn trust_at(&self, checked: ClockAnchor) {
        let mut state = self.state.write();
        (state.anchor, state.distrust) = (Some(checked), None);
    }

    /// Records that the clock is wrong, with a reason for the operator.
    pub fn distrust(&self, reason: &str) {
        self.state.write().distrust = Some(reason.to_owned());
    }

    /// Why the clock is not trusted, if so: the recorded reason, or a jump of more than `jump_ms_max` since it was last
    /// trusted.
    pub fn distrust_reason(&self, jump_ms_max: u64) -> Option<String> {
        let state = self.state.read();
        state.distrust.clone().or_else(|| {
            let jumped_ms = state.expected()?.jumped_ms(&self.wall);
            (jumped_ms > jump_ms_max).then(|| format!("it jumped by {jumped_ms} ms since it was last verified"))
        })
    }

    /// Records a reading of a peer region's clock.
    pub fn record_peer(&self, peer: &str, reading: PeerClock) {
        let now = self.wall.monotonic();
        self.peers.lock().insert(peer.to_owned(), (reading, now));
    }

    /// The recent readings of the peer regions' clocks, by peer name.
    pub fn peers(&self) -> BTreeMap<String, PeerClock> {
        let now = self.wall.monotonic();
        let mut peers = self.peers.lock();
        peers.retain(|_, (_, at)| now.saturating_sub(*at) < PEER_READING_VALID_FOR);
        let readings = peers.iter().map(|(peer, (reading, _))| (peer.clone(), *reading));
        readings.collect()
    }
}

struct CheckedClock(Arc<ClockVerdict>, TimeKind);

impl Clock for CheckedClock {
    fn now_micros(&self) -> i64 {
        self.0.now_micros(self.1)
    }

    fn monotonic(&self) -> Duration {
        self.0.wall.monotonic()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manual_clock::ManualClock;

    #[test]
    fn a_jump_ends_trust() {
        let manual = ManualClock::new(1_700_000_000_000_000);
        let verdict = ClockVerdict::new(manual.shared());
        manual.set_back(Duration::from_secs(60));
        assert_eq!(verdict.distrust_reason(250), None, "trusted until the first comparison");
        verdict.trust();
        manual.set_back(Duration::from_millis(250));
        assert_eq!(verdict.distrust_reason(250), None);
        manual.set_back(Duration::from_millis(1));
        assert!(verdict.distrust_reason(250).is_some_and(|why| why.contains("251 ms")));
        verdict.distrust("an hour off");
        assert_eq!(verdict.distrust_reason(250).as_deref(), Some("an hour off"));
        verdict.trust();
        assert_eq!(verdict.distrust_reason(250), None);
    }

    #[test]
    fn a_peer_reading_survives_a_local_jump_and_expires() {
        let manual = ManualClock::new(1_700_000_000_000_000);
        let verdict = ClockVerdict::new(manual.shared());
        let reading = PeerClock {
            time: ClockAnchor::now(verdict.wall()),
            error_ms: 0,
            confirmed: true,
        };
        verdict.record_peer("west", reading);
        manual.set_back(Duration::from_secs(60));
        let here = ClockAnchor::now(verdict.wall());
        assert_eq!(verdict.peers()["west"].time.ahead_of_ms(here), 60_000);
        manual.advance(PEER_READING_VALID_FOR);
        assert!(verdict.peers().is_empty());
    }
}
