//! Lag tracking of [`StreamCore`]: finds the oldest write that the peer has not applied, whether it is unread, in
//! flight or quarantined. [`crate::status::lag`] turns that into an age.

use super::StreamCore;
use super::state::{Discarded, Link, Unread};
use crate::protocol::{Ship, Shipped};
use crate::status::lag::{Lag, LagState, OldestWrite, earliest_ms, millis, millis_up};
use std::time::Duration;
use tidemark_base::Hlc;
use tidemark_runtime::ClockAnchor;
use tidemark_tablet::PeerQuarantine;

/// A smaller backward step cannot be told from the delay between reading the wall clock and the monotonic clock.
const SET_BACK_MS_MIN: u64 = 20;

/// Backward steps of the local clock. They make the rows that were written before them look newer than they are.
#[derive(Debug, Default)]
pub(super) struct SetBack {
    /// The last reading of the clock.
    clock: Option<ClockAnchor>,
    /// The sum of the steps.
    ms: u64,
    /// The last record with rows at the time of the last step.
    through_seq: u64,
}

impl StreamCore {
    /// Records a reading of the clock. A backward step affects the rows that [`StreamCore::on_feed_end`] has reported.
    pub fn on_clock(&mut self, clock: ClockAnchor) {
        debug_assert!(
            self.feed.seen_at.is_some(),
            "the stream looks at the feed before the clock"
        );
        let step_ms = self
            .set_back
            .clock
            .replace(clock)
            .map_or(0, |last| last.ahead_of_ms(clock));
        if let Ok(step_ms @ SET_BACK_MS_MIN..) = u64::try_from(step_ms) {
            self.set_back.ms = self.set_back_ms().saturating_add(step_ms);
            self.set_back.through_seq = self.feed.last_rows_seq;
        }
    }

    /// How far the clock may have been set back since the oldest unacknowledged row was written.
    fn set_back_ms(&self) -> u64 {
        if self.window.acked_seq() < self.set_back.through_seq {
            self.set_back.ms
        } else {
            0
        }
    }

    /// The oldest row mutation that the peer has not acknowledged.
    pub fn oldest(&self) -> Option<OldestWrite> {
        if let Some(oldest) = self.window.oldest_rows() {
            return Some(oldest);
        }
        if let Some(found) = self.peek_found() {
            return Some(found);
        }
        // There may be unread rows that no peek has dated yet.
        self.unread.oldest()
    }

    /// The inputs of the lag calculation (R23). Rows in the peer's quarantine count as unapplied (R17).
    pub fn lag_state(&self) -> LagState {
        let dated = self.window.oldest_rows().is_some() || self.peek_found().is_some();
        let undated = matches!(self.unread, Unread::Undated(_)) && !dated;
        let lost = matches!(self.link, Link::Halted(_)) || self.peer.contact.is_unlinked();
        let awaits_schema = matches!(self.link, Link::AwaitingSchema);
        let set_back_ms = self.set_back_ms();
        LagState {
            oldest: self.oldest().map(|oldest| OldestWrite {
                written_ms: oldest.written_ms.map(|ms| ms.saturating_sub(set_back_ms)),
                ..oldest
            }),
            rows_quarantined: self.quarantine.held.rows,
            quarantined_from_ms: self.quarantined_from_ms(),
            seen_seq: self.feed.last_rows_seq.max(self.window.next_seq() - 1),
            feed_seen_at: self.feed.seen_at.unwrap_or_default(),
            bound: undated || set_back_ms > 0,
            unknown: lost || awaits_schema || (undated && self.reader.through_hlc == Hlc::MIN),
            acked_in_doubt: lost,
            linked_at_ms: self.linked_at_ms,
        }
    }

    /// The peer has applied all of the tablet's writes before this time, on the local clock; 0 if unknown.
    pub fn acknowledged_ms(&self) -> u64 {
        let acked_ms = self.window.acked_ms().max(earliest_ms(self.window.acked_hlc()));
        match (self.lag_state().unknown, self.quarantine.held.rows) {
            (true, _) => 0,
            (false, 0) => acked_ms,
            (false, _) => acked_ms.min(self.quarantined_from_ms()),
        }
    }

    /// No row in the peer's quarantine was written before this time; 0 if unknown.
    fn quarantined_from_ms(&self) -> u64 {
        self.quarantine
            .complete_ms
            .max(earliest_ms(self.quarantine.held.complete_hlc))
    }

    /// True once the peer has accepted a message of this stream. Until then it may be down, or have lost data.
    pub fn has_response(&self) -> bool {
        self.peer.clock.is_some()
    }

    /// The current lag.
    pub fn lag(&self, now_ms: u64, now: Duration) -> Lag {
        self.lag_state().lag(now_ms, now)
    }

    /// Sets a message's lag, and the time of that measurement on the peer's clock.
    ///
    /// INV-43: before the first response the peer's clock is unknown, so the peer cannot add the transit time and the
    /// lag is not exact.
    pub fn set_lag(&self, ship: &mut Ship, now_ms: u64, now: Duration) {
        let lag = self.lag(now_ms, now).rounded_up();
        // Rows may have been written since the stream last looked at the feed.
        let unseen_ms = millis_up(now.saturating_sub(self.feed.seen_at.unwrap_or(now)));
        ship.lag_ms = lag.ms.max(unseen_ms);
        ship.lag_exact = lag.exact && self.has_response();
        let unacked = LagState {
            rows_quarantined: 0,
            ..self.lag_state()
        };
        ship.unacked_lag_ms = unacked.lag(now_ms, now).rounded_up().ms.max(unseen_ms);
        ship.lag_at_ms = self.peer.clock.map_or(0, |clock| {
            let elapsed_ms = millis(now.saturating_sub(clock.received_at));
            clock.responded_at_ms.saturating_add(elapsed_ms)
        });
    }

    /// Turns a message's lag into an upper bound if a quorum has not confirmed this leader for `unconfirmed`.
    pub fn bound_lag_if_unconfirmed(&self, ship: &mut Ship, unconfirmed: Duration, now_ms: u64) {
        let lag = Lag {
            ms: ship.lag_ms,
            exact: ship.lag_exact,
        };
        let link_age_ms = now_ms.saturating_sub(self.lag_state().linked_at_ms);
        let lag = lag.confirmed(unconfirmed, link_age_ms);
        ship.lag_ms = lag.ms;
        ship.lag_exact = lag.exact;
        let unacked = Lag {
            ms: ship.unacked_lag_ms,
            ..lag
        };
        ship.unacked_lag_ms = unacked.confirmed(unconfirmed, link_age_ms).ms;
    }

    pub(super) fn rows_unread(&self) -> bool {
        self.window.next_seq() <= self.feed.last_rows_seq
    }

    pub(super) fn update_unread(&mut self, now: Duration) {
        if !self.rows_unread() {
            self.unread = Unread::Nothing;
        } else if matches!(self.unread, Unread::Nothing) {
            self.unread = match self.feed.seen_at {
                // Rows that appear while the stream runs were applied since it last looked at the feed.
                Some(seen_at) => Unread::Dated(OldestWrite {
                    written_ms: None,
                    seen_at,
                }),
                // Rows that predate the stream may be old, but are newer than the acknowledged position.
                None => Unread::Undated(OldestWrite {
                    written_ms: Some(self.unread_from_ms()),
                    seen_at: now,
                }),
            };
        }
    }

    /// Advances the read position. Rows after a batch are newer than its last record.
    pub(super) fn advance_read_position(&mut self, closed_hlc: Hlc, closed_ms: u64, now: Duration) {
        self.reader.through_hlc = self.reader.through_hlc.max(closed_hlc);
        // Not the maximum: the clock may have been set back.
        if closed_ms > 0 {
            self.reader.through_ms = closed_ms;
        }
        let oldest = OldestWrite {
            written_ms: Some(self.unread_from_ms()),
            seen_at: now,
        };
        self.unread = if !self.rows_unread() {
            Unread::Nothing
        } else if self.reader.through_ms == 0 {
            Unread::Undated(oldest)
        } else {
            Unread::Dated(oldest)
        };
    }

    /// No unread record was written before this time. Used for records whose own time is unknown.
    pub(super) fn unread_from_ms(&self) -> u64 {
        self.reader
            .through_ms
            .max(earliest_ms(self.reader.through_hlc))
            .max(self.linked_at_ms)
    }

    /// The time through which the peer may have discarded acknowledged rows.
    pub fn discarded_ms(&self) -> Option<u64> {
        self.peer.discarded.map(|discarded| discarded.through_ms)
    }

    /// INV-82: responses can be reordered, so only a message that was sent later can show that a resync has ended.
    pub(super) fn update_discarded(&mut self, first_seq: u64, response: &Shipped) {
        if let Some(reported_ms) = response.discarded_ms {
            self.peer.discarded = Some(Discarded {
                through_ms: reported_ms.max(self.discarded_ms().unwrap_or(0)),
                feed_seq: self.feed.last_seq,
            });
        } else if self.peer.discarded.is_some_and(|known| first_seq > known.feed_seq) {
            self.peer.discarded = None;
        }
    }

    /// Updates the known state of the peer's quarantine from a response.
    ///
    /// Responses can be reordered. Each covers the records through its `applied_seq` and those of its own message. One
    /// that covers every possibly quarantined record replaces the state; any other can only add to it.
    pub(super) fn update_quarantine(&mut self, first_seq: u64, response: &Shipped) {
        if self.quarantine.held.rows == 0 {
            self.quarantine.complete_ms = self.window.acked_ms();
        }
        let last_seq = self.window.message(first_seq).map_or(0, |(m, _)| m.ship.last_seq);
        let reported = PeerQuarantine {
            rows: response.rows_quarantined,
            complete_hlc: response.complete_hlc,
        };
        if response.applied_seq >= self.quarantine.through_seq {
            self.quarantine.held = if reported.rows > 0 {
                reported
            } else {
                PeerQuarantine::default()
            };
        } else if reported.rows > 0 {
            let first = self.quarantine.held.rows == 0;
            self.quarantine.held.rows = self.quarantine.held.rows.max(reported.rows);
            self.quarantine.held.complete_hlc = if first {
                reported.complete_hlc
            } else {
                self.quarantine.held.complete_hlc.min(reported.complete_hlc)
            };
        }
        if reported.rows > 0 {
            self.quarantine.through_seq = self.quarantine.through_seq.max(last_seq).max(response.applied_seq);
        }
    }
}
