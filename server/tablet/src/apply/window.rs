//! The history window: delays garbage collection, and knows since when the tablet has every entry (R26, ADR 76).
//!
//! INV-116: an entry that a read as of `start_hlc` or later needs has never been removed, here or in a region from
//! which the tablet was copied.
//!
//! Commit timestamps compare by epoch first, so the purge horizon minus the window would cover all of the previous
//! epoch. With a window of 24 and a switchover at 100:
//!
//! ```text
//! time   purge horizon   horizon
//! 90     (1, 90)         (1, 66)
//! 110    (2, 110)        (1, 76)     (2, 86) would let GC remove a delete at (1, 99)
//! 130    (2, 130)        (2, 106)    no entry of epoch 1 is in the window any more
//! ```

use crate::apply::state::ApplyState;
use tidemark_base::codec::Malformed;
use tidemark_base::schema::HistoryHold;
use tidemark_base::{CommitTs, Hlc};
use tidemark_records as records;
use tidemark_runtime::mutant;

/// What a tablet has kept of its past.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Window {
    /// Reads as of this hlc or a later one are exact. It never decreases.
    pub(crate) start_hlc: Hlc,
    /// Garbage collection uses it in place of the purge horizon, which it never exceeds.
    horizon: CommitTs,
    /// An earlier purge horizon. It keeps `horizon` moving while epochs change more often than once per window.
    sample: CommitTs,
    /// The last sync round has left the window in place, here and in the peers.
    survived_round: bool,
}

impl ApplyState {
    /// Garbage collection may remove entries at or below this.
    pub(crate) fn gc_horizon(&self) -> CommitTs {
        self.window.map_or(self.purge_horizon, |window| window.horizon)
    }

    /// Starts the window now. `now` is the leader's time, or the minimum if its clock is not trusted.
    pub(crate) fn start_window(&mut self, now: Hlc) {
        let earlier = self.window.map_or(Hlc::MIN, |window| window.start_hlc);
        self.window = Some(Window {
            start_hlc: self.hlc_max.max(now).max(earlier),
            horizon: self.purge_horizon,
            sample: self.purge_horizon,
            survived_round: false,
        });
    }

    /// Stops garbage collection for a sync round, and keeps the window's entries.
    pub(crate) fn freeze_window(&mut self) {
        if let Some(window) = &mut self.window {
            window.horizon = CommitTs::MIN;
            window.sample = CommitTs::MIN;
            window.survived_round = true;
        }
    }

    /// Records that a peer froze for a copy at `hlc`. The copy lacks what the peer had purged.
    pub(crate) fn forget_purged_by_peer(&mut self, hlc: Hlc, length_ms: u64) {
        if self.window.is_some_and(|window| window.survived_round) {
            self.forget_before(Hlc::from_ms(hlc.ms().saturating_sub(length_ms)));
        } else {
            self.forget_before(hlc);
        }
    }

    /// Records that the tablet's entries say nothing exact about the times before `hlc`.
    pub(crate) fn forget_before(&mut self, hlc: Hlc) {
        if let Some(window) = &mut self.window {
            window.start_hlc = window.start_hlc.max(hlc);
        }
    }

    /// Releases what is older than `length_ms`, as far as the purge horizon and the holds allow (INV-140).
    pub(crate) fn advance_window(&mut self, length_ms: u64, holds: &[HistoryHold]) {
        let Some(window) = &mut self.window else { return };
        let now_ms = self.hlc_max.ms();
        let held = holds.iter().filter(|hold| now_ms < hold.until_ms);
        let end_ms = held.fold(now_ms.saturating_sub(length_ms), |end, hold| end.min(hold.as_of_ms));
        let end = Hlc::from_ms(end_ms);
        let delayed = CommitTs {
            hlc: self.purge_horizon.hlc.min(end),
            ..self.purge_horizon
        };
        if delayed.hlc >= self.entries.older_hlc || mutant!(WindowIgnoresEpochs) {
            window.horizon = window.horizon.max(delayed);
        }
        if window.sample.hlc <= end {
            (window.horizon, window.sample) = (window.horizon.max(window.sample), self.purge_horizon);
        }
        window.start_hlc = window.start_hlc.max(window.horizon.hlc);
    }
}

impl From<Window> for records::HistoryWindow {
    fn from(window: Window) -> records::HistoryWindow {
        records::HistoryWindow {
            start_hlc: window.start_hlc.0,
            horizon: window.horizon.into(),
            sample: window.sample.into(),
            survived_round: window.survived_round.then_some(true),
        }
    }
}

impl TryFrom<records::HistoryWindow> for Window {
    type Error = Malformed;

    fn try_from(record: records::HistoryWindow) -> Result<Window, Malformed> {
        Ok(Window {
            start_hlc: Hlc(record.start_hlc),
            horizon: record.horizon.try_into()?,
            sample: record.sample.try_into()?,
            survived_round: record.survived_round.unwrap_or(false),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::RegionId;

    /// The horizon at each time until 300, with a window of 24 and a new epoch at each multiple of `period`.
    fn horizons(period: u64) -> impl Iterator<Item = (u64, CommitTs)> {
        let mut state = ApplyState::new();
        state.start_window(Hlc::MIN);
        (1..300).map(move |now| {
            (state.hlc_max, state.purge_horizon) = (Hlc::from_ms(now), commit_ts(now, period));
            state.entries.older_hlc = Hlc::from_ms(now / period * period);
            state.advance_window(24, &[]);
            assert!(state.window.unwrap().start_hlc >= state.gc_horizon().hlc);
            (now, state.gc_horizon())
        })
    }

    fn commit_ts(ms: u64, period: u64) -> CommitTs {
        CommitTs {
            epoch: (ms / period) as u32,
            hlc: Hlc::from_ms(ms),
            region: RegionId(1),
        }
    }

    /// INV-140.
    #[test]
    fn a_hold_stops_the_window_until_it_ends() {
        let mut state = ApplyState::new();
        state.start_window(Hlc::MIN);
        let hold = HistoryHold {
            as_of_ms: 50,
            until_ms: 200,
        };
        let mut start_at = |now| {
            state.hlc_max = Hlc::from_ms(now);
            state.purge_horizon = commit_ts(now, 1_000);
            state.advance_window(24, &[hold]);
            state.window.unwrap().start_hlc.ms()
        };
        assert_eq!([60, 100, 199, 200].map(&mut start_at), [36, 50, 50, 176]);
    }

    /// INV-116.
    #[test]
    fn the_horizon_follows_the_window_across_epochs() {
        for period in [1_000, 100, 10] {
            for (now, horizon) in horizons(period).skip(50) {
                assert!(
                    horizon < commit_ts(now - 23, period),
                    "an entry in the window may be purged at {now}"
                );
                let delay = if period > 300 { 24 } else { 48 };
                assert!(horizon >= commit_ts(now - delay, period), "GC stands still at {now}");
            }
        }
    }
}
