//! Hybrid logical clock: timestamps that track the wall clock and keep increasing when it does not.
//!
//! Each clock has one owner (the task that assigns a tablet's commit timestamps), hence `&mut self` and no lock. Two
//! owners could obtain values in one order and use them in another.

use crate::clock::SharedClock;
use std::fmt;
use std::time::Duration;
use tidemark_base::Hlc;

/// Issues strictly increasing values, regardless of wall clock jumps (R7, O4).
pub struct HlcClock {
    clock: SharedClock,
    /// The greatest value issued or observed. All later values are greater.
    last: Hlc,
}

impl HlcClock {
    /// Creates a clock that starts above `floor`, the greatest commit timestamp in the state that it serves. A new
    /// leader, a restarted replica and a split child pass the value they recovered, so they continue after their
    /// predecessor.
    pub fn new(clock: SharedClock, floor: Hlc) -> HlcClock {
        HlcClock { clock, last: floor }
    }

    /// Reserves `count` consecutive values (at least 1) and returns the first. Each is greater than every value issued
    /// or observed before, and not below the physical time.
    pub fn reserve(&mut self, count: u32) -> Hlc {
        let physical = Hlc::from_ms(self.clock.now_ms());
        let first = self.last.next().max(physical);
        self.last = first + u64::from(count.max(1) - 1);
        assert!(
            self.last < Hlc::MAX,
            "the clock is past the year 10889: observe() received a value that R8 must reject"
        );
        first
    }

    /// Records that a row entry with this value was applied, so all later values are greater. It accepts any
    /// value, because the wall clock may have been set back since. `observe_within` is for values from a peer (R8).
    pub fn observe(&mut self, hlc: Hlc) {
        self.last = self.last.max(hlc);
    }

    /// Observes `hlc` like `observe`, but rejects a value more than `offset_max` ahead of the wall clock (R8). One node
    /// with a clock far in the future must not drag all other clocks with it.
    pub fn observe_within(&mut self, hlc: Hlc, offset_max: Duration) -> Result<(), TooFarAhead> {
        let offset_max_ms = u64::try_from(offset_max.as_millis()).unwrap_or(u64::MAX);
        let ahead_ms = hlc.ms().saturating_sub(self.clock.now_ms());
        if ahead_ms > offset_max_ms {
            return Err(TooFarAhead {
                ahead_ms,
                offset_max_ms,
            });
        }
        self.observe(hlc);
        Ok(())
    }

    /// The greatest value issued or observed so far.
    pub fn last(&self) -> Hlc {
        self.last
    }
}

impl fmt::Debug for HlcClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HlcClock")
            .field("last", &self.last)
            .finish_non_exhaustive()
    }
}

/// A remote value was further ahead of the local wall clock than allowed (R8).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the remote clock is {ahead_ms} ms ahead of ours; at most {offset_max_ms} ms is accepted: check both clocks")]
pub struct TooFarAhead {
    /// How far ahead the value was.
    pub ahead_ms: u64,
    /// The maximum offset allowed.
    pub offset_max_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manual_clock::ManualClock;
    use proptest::prelude::*;

    const START_MS: u64 = 1_700_000_000_000;

    fn manual() -> ManualClock {
        ManualClock::new(START_MS as i64 * 1_000)
    }

    #[test]
    fn values_follow_the_wall_clock_and_rise_within_one_millisecond() {
        let clock = manual();
        let mut hlc = HlcClock::new(clock.shared(), Hlc::MIN);
        assert_eq!(hlc.reserve(1), Hlc::from_ms(START_MS));
        assert_eq!(hlc.reserve(3), Hlc::from_ms(START_MS) + 1);
        assert_eq!(hlc.last(), Hlc::from_ms(START_MS) + 3);
        clock.advance(Duration::from_millis(7));
        assert_eq!(hlc.reserve(1), Hlc::from_ms(START_MS + 7));
    }

    #[test]
    fn values_rise_although_the_wall_clock_jumps_back_an_hour() {
        let clock = manual();
        let mut hlc = HlcClock::new(clock.shared(), Hlc::MIN);
        let before = hlc.reserve(10);
        clock.set_back(Duration::from_secs(3_600));
        let after = hlc.reserve(1);
        assert_eq!(after, before + 10);
        clock.advance(Duration::from_secs(3_601));
        assert_eq!(hlc.reserve(1), Hlc::from_ms(START_MS + 1_000));
    }

    #[test]
    fn a_successor_starts_above_its_floor_even_with_a_slower_clock() {
        let mut old = HlcClock::new(manual().shared(), Hlc::MIN);
        let last = old.reserve(100) + 99;
        let slower = ManualClock::new((START_MS as i64 - 5_000) * 1_000);
        let mut new = HlcClock::new(slower.shared(), last);
        assert_eq!(new.reserve(1), last + 1);
    }

    #[test]
    fn a_full_logical_part_carries_into_the_milliseconds() {
        let mut hlc = HlcClock::new(manual().shared(), Hlc::MIN);
        hlc.reserve(70_000);
        let next = hlc.reserve(1);
        assert_eq!(next, Hlc::from_ms(START_MS) + 70_000);
        assert_eq!(next.ms(), START_MS + 1);
    }

    #[test]
    fn a_value_too_far_ahead_is_rejected_and_changes_nothing() {
        let mut hlc = HlcClock::new(manual().shared(), Hlc::MIN);
        let limit = Duration::from_secs(10);
        assert_eq!(hlc.observe_within(Hlc::from_ms(START_MS + 10_000), limit), Ok(()));
        let last = hlc.last();
        let rejected = hlc.observe_within(Hlc::from_ms(START_MS + 10_001), limit);
        assert_eq!(
            rejected,
            Err(TooFarAhead {
                ahead_ms: 10_001,
                offset_max_ms: 10_000
            })
        );
        assert_eq!(hlc.last(), last);
    }

    /// Events that a clock may see, in any order.
    #[derive(Debug, Clone)]
    enum Event {
        Advance(u64),
        SetBack(u64),
        Reserve(u32),
        Observe(i64),
        Restart,
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            (0u64..5_000).prop_map(Event::Advance),
            (0u64..7_200_000).prop_map(Event::SetBack),
            (0u32..1_000).prop_map(Event::Reserve),
            (-20_000i64..20_000).prop_map(Event::Observe),
            Just(Event::Restart),
        ]
    }

    proptest! {
        /// O4: every reserved value is above all values reserved or observed before, and not below physical time.
        #[test]
        fn commit_timestamps_rise_over_every_history(events in prop::collection::vec(event(), 1..200)) {
            let clock = manual();
            let mut hlc = HlcClock::new(clock.shared(), Hlc::MIN);
            let mut greatest = Hlc::MIN;
            for event in events {
                match event {
                    Event::Advance(ms) => clock.advance(Duration::from_millis(ms)),
                    Event::SetBack(ms) => clock.set_back(Duration::from_millis(ms)),
                    Event::Reserve(count) => {
                        let first = hlc.reserve(count);
                        prop_assert!(first > greatest);
                        prop_assert!(first >= Hlc::from_ms(crate::clock::Clock::now_ms(&clock)));
                        greatest = first + u64::from(count.max(1) - 1);
                    }
                    Event::Observe(offset_ms) => {
                        let seen = Hlc::from_ms(START_MS.saturating_add_signed(offset_ms));
                        hlc.observe(seen);
                        greatest = greatest.max(seen);
                    }
                    Event::Restart => hlc = HlcClock::new(clock.shared(), greatest),
                }
                prop_assert_eq!(hlc.last(), greatest);
            }
        }

        /// O8: a write issued after reading a remote write wins over it, even if the local clock is behind.
        #[test]
        fn a_write_after_a_read_beats_what_was_read(behind_ms in 0u64..10_000, count in 1u32..100) {
            let mut remote = HlcClock::new(manual().shared(), Hlc::MIN);
            let seen = remote.reserve(count) + u64::from(count - 1);
            let clock = manual();
            clock.set_back(Duration::from_millis(behind_ms));
            let mut local = HlcClock::new(clock.shared(), Hlc::MIN);
            prop_assert!(local.observe_within(seen, Duration::from_secs(11)).is_ok());
            prop_assert!(local.reserve(1) > seen);
        }
    }
}
