//! Computes a stream's lag: the age of the oldest write that the peer has not applied (R23). The result is either exact
//! or marked as an upper bound. It never underestimates (INV-43).
//!
//! ```text
//! feed    ├── acknowledged ──────────┤── in flight ──┤── unread ──┤
//!              may be in the             oldest          dated by a peek, or newer than the last read
//!              peer's quarantine
//! ```
//! The lag is only a bound in these cases:
//! - The leader's lease has expired. A newer leader may have committed writes that it cannot see, so the bound is the
//!   time since a quorum last confirmed it. Otherwise a partitioned leader would report zero lag.
//! - A new leader has not yet peeked at the unread records. They are newer than the acknowledged position.
//! - The peer cannot date its quarantine, or has lost records for good. The bound is the age of the link, because no
//!   unapplied write is older.

use std::time::Duration;
use tidemark_tablet::PeerQuarantine;

/// A lag measurement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// Milliseconds; 0 if the peer has applied every write.
    pub ms: u64,
    /// False if `ms` is only an upper bound.
    pub exact: bool,
}

impl Lag {
    /// Turns the lag into an upper bound if a quorum has not confirmed the leader for `unconfirmed` (zero if it has).
    /// Writes committed by a newer leader are no older than that, and no older than the link.
    pub fn confirmed(self, unconfirmed: Duration, link_age_ms: u64) -> Lag {
        match unconfirmed.is_zero() {
            true => self,
            false => Lag {
                ms: self.ms.max(millis(unconfirmed).min(link_age_ms)),
                exact: false,
            },
        }
    }
}

/// The oldest row mutation that is not applied at the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OldestWrite {
    /// Its HLC time, or a lower bound; `None` if unknown.
    pub hlc: Option<u64>,
    /// When this stream first saw it, on the monotonic clock.
    pub seen_at: Duration,
}

impl OldestWrite {
    /// R23: its age on the local clock, but at least the time since it was first seen. A backward clock jump, or an HLC
    /// advanced by another region, must not reduce the lag.
    pub fn age_ms(&self, now_ms: u64, now: Duration) -> u64 {
        let by_clock = self.hlc.map_or(0, |hlc| now_ms.saturating_sub(hlc >> 16));
        by_clock.max(millis(now.saturating_sub(self.seen_at)))
    }
}

/// The inputs of the lag calculation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LagState {
    /// The oldest known row mutation that the peer has not acknowledged.
    pub oldest: Option<OldestWrite>,
    /// Rows that the peer acknowledged but quarantined.
    pub quarantine: PeerQuarantine,
    /// The peer has reported its quarantine to this stream. Until then, some of it may have drained.
    pub quarantine_confirmed: bool,
    /// `oldest` is only a lower bound: the time of a write that the peer already has.
    pub bound: bool,
    /// Other writes of unknown age may be unapplied.
    pub unknown: bool,
    /// When the link was created, on the local clock.
    pub linked_at_ms: u64,
}

impl LagState {
    /// The state of a link about which nothing is known.
    #[cfg(test)]
    fn unknown(linked_at_ms: u64) -> LagState {
        LagState {
            oldest: None,
            quarantine: PeerQuarantine::default(),
            quarantine_confirmed: false,
            bound: false,
            unknown: true,
            linked_at_ms,
        }
    }

    /// INV-43: the exact lag, or an upper bound.
    pub fn lag(&self, now_ms: u64, now: Duration) -> Lag {
        let oldest_ms = self.oldest.map_or(0, |oldest| oldest.age_ms(now_ms, now));
        let quarantined = self.quarantine.rows > 0;
        let age_unknown = self.unknown || (quarantined && self.quarantine.complete_hlc == 0);
        let quarantine = match (quarantined, age_unknown) {
            (_, true) => now_ms.saturating_sub(self.linked_at_ms),
            (true, false) => now_ms.saturating_sub(self.quarantine.complete_hlc >> 16),
            (false, false) => 0,
        };
        Lag {
            ms: oldest_ms.max(quarantine),
            exact: !age_unknown && !self.bound && (!quarantined || self.quarantine_confirmed),
        }
    }
}

/// Converts to whole milliseconds, saturating.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_700_000_000_000;

    fn state(rows: u64, complete_ms: u64, quarantine_confirmed: bool) -> LagState {
        LagState {
            quarantine: PeerQuarantine {
                rows,
                complete_hlc: complete_ms << 16,
            },
            quarantine_confirmed,
            unknown: false,
            ..LagState::unknown(NOW_MS - 90_000)
        }
    }

    fn lag(state: LagState) -> (u64, bool) {
        let lag = state.lag(NOW_MS, Duration::from_secs(50));
        (lag.ms, lag.exact)
    }

    /// INV-43.
    #[test]
    fn a_leader_that_may_have_been_replaced_states_a_bound() {
        let exact = |ms| Lag { ms, exact: true };
        assert_eq!(exact(5).confirmed(Duration::ZERO, 9_000), exact(5));
        for (ms, bound) in [(0, 700), (5_000, 5_000)] {
            let lag = exact(ms).confirmed(Duration::from_millis(700), 9_000);
            assert_eq!((lag.ms, lag.exact), (bound, false));
        }
        assert_eq!(exact(0).confirmed(Duration::MAX, 9_000).ms, 9_000);
    }

    #[test]
    fn an_unknown_lag_is_never_zero() {
        assert_eq!(lag(state(0, 0, true)), (0, true));
        assert_eq!(lag(state(2, NOW_MS - 4_000, true)), (4_000, true));
        assert_eq!(
            lag(state(2, NOW_MS - 4_000, false)),
            (4_000, false),
            "some may have drained"
        );
        assert_eq!(
            lag(state(2, 0, true)),
            (90_000, false),
            "the peer cannot date its quarantine"
        );
        assert_eq!(lag(LagState::unknown(NOW_MS - 90_000)), (90_000, false));
    }

    #[test]
    fn the_oldest_write_determines_the_lag() {
        let mut both = state(2, NOW_MS - 4_000, true);
        both.oldest = Some(OldestWrite {
            hlc: Some((NOW_MS - 7_000) << 16),
            seen_at: Duration::from_secs(49),
        });
        assert_eq!(lag(both), (7_000, true));
        both.oldest = Some(OldestWrite {
            hlc: Some((NOW_MS + 7_000) << 16),
            seen_at: Duration::from_secs(45),
        });
        assert_eq!(
            lag(both),
            (5_000, true),
            "a backward clock jump does not reduce the lag"
        );
    }
}
