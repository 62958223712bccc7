//! Computes a stream's lag: the age of the oldest write that the peer has not applied (R23). The result is either exact
//! or marked as an upper bound. It never underestimates (INV-43).
//!
//! ```text
//! feed    ├── acknowledged ──────────┤── in flight ──┤── unread ──┤
//!              may be in the             oldest          dated by a peek, or newer than the last read
//!              peer's quarantine
//! ```
//! Ages are computed from the time at which a record was written, on the writer's clock. Its HLC can be ahead of that
//! time, because it follows the fastest clock of all regions.
//!
//! The lag is only a bound in these cases:
//! - The leader's lease has expired. A newer leader may have committed writes that it cannot see, so the bound is the
//!   time since a quorum last confirmed it. Otherwise a partitioned leader would report zero lag.
//! - A new leader has not yet peeked at the unread records. They are newer than the acknowledged position.
//! - The tablet has applied rows that the stream has not seen yet. They are newer than its last look at the feed.
//! - The clock was set back after the rows were written. They may be older by the size of the step.
//! - Rows are in the peer's quarantine. They are newer than the last position at which it was empty.
//! - The peer may have lost records. The bound is the age of the link, because no unapplied write is older.

use std::time::Duration;
use tidemark_base::Hlc;
use tidemark_base::limits::{MAX_OFFSET_MS, MAX_SKEW_MS};

/// A time, on the writer's clock, before which every write has an HLC at or below `hlc`; 0 if `hlc` is. Used where
/// only the HLC is known: it can follow a peer that is ahead, and an earlier leader's clock.
pub fn earliest_ms(hlc: Hlc) -> u64 {
    hlc.ms().saturating_sub(MAX_OFFSET_MS + MAX_SKEW_MS)
}

/// A lag measurement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// Milliseconds; 0 if the peer has applied every write.
    pub ms: u64,
    /// False if `ms` is only an upper bound.
    pub exact: bool,
}

impl Lag {
    /// Adds the fraction that clocks in whole milliseconds drop, so that a reported age is never below the true one.
    pub fn rounded_up(self) -> Lag {
        Lag {
            ms: self.ms.saturating_add(u64::from(self.ms > 0)),
            ..self
        }
    }

    /// Turns the lag into an upper bound if a quorum has not confirmed the leader for `unconfirmed` (zero if it has).
    /// Writes committed by a newer leader are no older than that, and no older than the link.
    pub fn confirmed(self, unconfirmed: Duration, link_age_ms: u64) -> Lag {
        if unconfirmed.is_zero() {
            self
        } else {
            Lag {
                ms: self.ms.max(millis_up(unconfirmed).min(link_age_ms)),
                exact: false,
            }
        }
    }
}

/// The oldest row mutation that is not applied at the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OldestWrite {
    /// When it was written, or a lower bound; `None` if unknown.
    pub written_ms: Option<u64>,
    /// When this stream first saw it, on the monotonic clock.
    pub seen_at: Duration,
}

impl OldestWrite {
    /// R23: its age on the local clock, but at least the time since it was first seen, because a backward clock jump
    /// must not reduce the lag.
    pub fn age_ms(&self, now_ms: u64, now: Duration) -> u64 {
        let by_clock = self
            .written_ms
            .map_or(0, |written_ms| now_ms.saturating_sub(written_ms));
        by_clock.max(millis(now.saturating_sub(self.seen_at)))
    }
}

/// The inputs of the lag calculation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LagState {
    /// The oldest known row mutation that the peer has not acknowledged.
    pub oldest: Option<OldestWrite>,
    /// Rows that the peer acknowledged but quarantined.
    pub rows_quarantined: u64,
    /// None of them was written before this time; 0 if unknown.
    pub quarantined_from_ms: u64,
    /// The stream knows of every row through this sequence number.
    pub seen_seq: u64,
    /// When it last looked at the feed, on the monotonic clock. Later rows were applied after that.
    pub feed_seen_at: Duration,
    /// `oldest` is only a lower bound: the time of a write that the peer already has.
    pub bound: bool,
    /// Other writes of unknown age may be unapplied.
    pub unknown: bool,
    /// The peer may have lost writes that it acknowledged. Implies `unknown`.
    pub acked_in_doubt: bool,
    /// When the link was created, on the local clock.
    pub linked_at_ms: u64,
}

impl LagState {
    /// Accounts for rows that the tablet has applied since this state was captured.
    pub fn with_feed(self, last_rows_seq: u64) -> LagState {
        if last_rows_seq <= self.seen_seq || self.oldest.is_some() {
            return self;
        }
        let unseen = OldestWrite {
            written_ms: None,
            seen_at: self.feed_seen_at,
        };
        LagState {
            oldest: Some(unseen),
            bound: true,
            ..self
        }
    }

    /// INV-43: the exact lag, or an upper bound. It is 0 only if the peer has every write.
    pub fn lag(&self, now_ms: u64, now: Duration) -> Lag {
        let quarantined = self.rows_quarantined > 0;
        let since = |ms: u64| now_ms.saturating_sub(ms.max(self.linked_at_ms));
        let ages = [
            self.oldest.map(|oldest| oldest.age_ms(now_ms, now)),
            quarantined.then(|| since(self.quarantined_from_ms)),
            self.unknown.then(|| since(0)),
        ];
        Lag {
            ms: ages.into_iter().flatten().max().map_or(0, |ms| ms.max(1)),
            exact: !self.unknown && !self.bound && !quarantined,
        }
    }
}

/// Converts to whole milliseconds, rounding up.
pub fn millis_up(duration: Duration) -> u64 {
    millis(duration.saturating_add(Duration::from_nanos(999_999)))
}

/// Converts to whole milliseconds, saturating.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_700_000_000_000;

    fn state(rows_quarantined: u64, quarantined_from_ms: u64) -> LagState {
        LagState {
            oldest: None,
            rows_quarantined,
            quarantined_from_ms,
            seen_seq: 7,
            feed_seen_at: Duration::from_millis(49_900),
            bound: false,
            unknown: false,
            acked_in_doubt: false,
            linked_at_ms: NOW_MS - 90_000,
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
        assert_eq!(lag(state(0, 0)), (0, true));
        assert_eq!(lag(state(2, NOW_MS - 4_000)), (4_000, false));
        assert_eq!(lag(state(2, 0)), (90_000, false), "the quarantine's age is unknown");
        assert_eq!(
            lag(LagState {
                unknown: true,
                ..state(0, 0)
            }),
            (90_000, false)
        );
    }

    /// INV-43.
    #[test]
    fn an_outstanding_write_is_never_zero_lag() {
        let oldest = Some(OldestWrite {
            written_ms: Some(NOW_MS),
            seen_at: Duration::from_secs(50),
        });
        assert_eq!(lag(LagState { oldest, ..state(0, 0) }), (1, true));
        assert_eq!(lag(state(1, NOW_MS + 5)), (1, false));
        assert_eq!(lag(state(0, 0).with_feed(7)), (0, true));
        assert_eq!(
            lag(state(0, 0).with_feed(8)),
            (100, false),
            "the stream has not seen it yet"
        );
    }

    #[test]
    fn the_oldest_write_determines_the_lag() {
        let mut both = state(2, NOW_MS - 4_000);
        both.oldest = Some(OldestWrite {
            written_ms: Some(NOW_MS - 7_000),
            seen_at: Duration::from_secs(49),
        });
        assert_eq!(lag(both), (7_000, false));
        both.oldest = Some(OldestWrite {
            written_ms: Some(NOW_MS + 7_000),
            seen_at: Duration::from_secs(45),
        });
        assert_eq!(
            lag(both),
            (5_000, false),
            "a backward clock jump does not reduce the lag"
        );
    }
}
