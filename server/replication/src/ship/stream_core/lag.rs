//! Lag tracking of [`StreamCore`]: finds the oldest write that the peer has not applied, whether it is unread, in
//! flight or quarantined. [`crate::status::lag`] turns that into an age.

use super::StreamCore;
use crate::protocol::{Ship, Shipped};
use crate::status::lag::{Lag, LagState, OldestWrite, millis};
use std::time::Duration;
use tidemark_tablet::PeerQuarantine;

impl StreamCore {
    /// The oldest row mutation that the peer has not acknowledged.
    pub fn oldest(&self) -> Option<OldestWrite> {
        if let Some((hlc, seen_at)) = self.window.oldest_rows() {
            let hlc = Some(hlc);
            return Some(OldestWrite { hlc, seen_at });
        }
        if let Some(found) = self.peek_found() {
            return Some(found);
        }
        // There may be unread rows that no peek has dated yet.
        self.unread
    }

    /// The inputs of the lag calculation (R23). Rows in the peer's quarantine count as unapplied (R17).
    pub fn lag_state(&self) -> LagState {
        let dated = self.window.oldest_rows().is_some() || self.peek_found().is_some();
        let lost = self.halted.is_some() || self.behind;
        LagState {
            oldest: self.oldest(),
            quarantine: self.quarantine,
            quarantine_confirmed: self.quarantine_confirmed,
            bound: self.unread_age_unknown && !dated,
            unknown: lost || !self.schema_known || (self.unread_age_unknown && !dated && self.read_hlc == 0),
            linked_at_ms: self.linked_at_ms,
        }
    }

    /// HLC time through which the peer has applied all of the tablet's writes; 0 if unknown. If the peer has
    /// acknowledged the feed through `end_seq`, this is the tablet's closed timestamp, `closed`.
    pub fn acknowledged_hlc(&self, end_seq: u64, closed: u64) -> u64 {
        let all = self.window.acked_seq() >= end_seq;
        let acked = self.window.acked_hlc().max(if all { closed } else { 0 });
        match (self.lag_state().unknown, self.quarantine.rows) {
            (true, _) => 0,
            (false, 0) => acked,
            (false, _) => acked.min(self.quarantine.complete_hlc),
        }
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
        let lag = self.lag(now_ms, now);
        (ship.lag_ms, ship.lag_exact) = (lag.ms, lag.exact && self.peer_clock.is_some());
        ship.lag_at_ms = self.peer_clock.map_or(0, |(peer_ms, at)| {
            peer_ms.saturating_add(millis(now.saturating_sub(at)))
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
        (ship.lag_ms, ship.lag_exact) = (lag.ms, lag.exact);
    }

    pub(super) fn rows_unread(&self) -> bool {
        self.window.next_seq() <= self.last_rows_seq
    }

    pub(super) fn update_unread(&mut self, now: Duration) {
        if !self.rows_unread() {
            (self.unread, self.unread_age_unknown) = (None, false);
        } else if self.unread.is_none() {
            // Rows that appear while the stream runs were just written. Rows that predate it may be old, but are newer
            // than the acknowledged position.
            self.unread_age_unknown = !self.feed_observed;
            self.unread = Some(OldestWrite {
                hlc: Some(self.read_hlc).filter(|hlc| *hlc > 0 && self.unread_age_unknown),
                seen_at: now,
            });
        }
    }

    /// Advances the read position. Rows after a batch are newer than its last record.
    pub(super) fn advance_read_position(&mut self, closed_hlc: u64, now: Duration) {
        self.read_hlc = self.read_hlc.max(closed_hlc);
        let hlc = Some(self.read_hlc).filter(|hlc| *hlc > 0);
        self.unread = self.rows_unread().then_some(OldestWrite { hlc, seen_at: now });
        self.unread_age_unknown = self.unread.is_some() && hlc.is_none();
    }

    /// A lower bound for the HLC time of unread records, used for records whose time is unknown.
    pub(super) fn unread_hlc_min(&self) -> u64 {
        self.read_hlc.max(self.linked_at_ms << 16)
    }

    /// Updates the known state of the peer's quarantine from a response.
    ///
    /// Responses can be reordered. Each covers the records through its `applied_seq` and those of its own message. One
    /// that covers every possibly quarantined record replaces the state; any other can only add to it.
    pub(super) fn update_quarantine(&mut self, first_seq: u64, response: &Shipped) {
        let last_seq = self.window.message(first_seq).map_or(0, |(m, _)| m.ship.last_seq);
        let reported = PeerQuarantine {
            rows: response.rows_quarantined,
            complete_hlc: response.complete_hlc,
        };
        if response.applied_seq >= self.quarantine_seq {
            self.quarantine = if reported.rows > 0 {
                reported
            } else {
                PeerQuarantine::default()
            };
            self.quarantine_confirmed = true;
        } else if reported.rows > 0 {
            let first = self.quarantine.rows == 0;
            self.quarantine.rows = self.quarantine.rows.max(reported.rows);
            self.quarantine.complete_hlc = match first {
                true => reported.complete_hlc,
                false => self.quarantine.complete_hlc.min(reported.complete_hlc),
            };
        }
        if reported.rows > 0 {
            self.quarantine_seq = self.quarantine_seq.max(last_seq).max(response.applied_seq);
        }
    }
}
