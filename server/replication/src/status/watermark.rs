//! Dates the watermarks of the incoming direction, so that they are true on the clocks of both regions (INV-43).
//!
//! The origin dates its records, but its clock may be ahead and be corrected later. The receiver therefore also derives
//! a time on its own clock from each message: when the lag was measured, minus the lag. The earlier of the two counts.
//! Both are fixed when a message or heartbeat arrives, so a watermark does not move while the link is down.

use crate::status::lag::earliest_ms;
use tidemark_base::Hlc;

pub use tidemark_proto::replication::Watermark;

/// The watermark of a message whose lag was measured at `lag_at_ms`, and that arrived at `received_ms`.
pub(crate) fn of_message(seq: u64, origin_ms: u64, lag_ms: u64, lag_at_ms: u64, received_ms: u64) -> Watermark {
    Watermark {
        seq,
        origin_ms,
        receiver_ms: lag_at_ms.min(received_ms).saturating_sub(lag_ms),
    }
}

/// Combines two watermarks of one stream. The later record wins even if its time is earlier, because the origin's
/// clock may have been set back.
pub(crate) fn merge(one: Watermark, other: Watermark) -> Watermark {
    let is_later = (other.seq, other.receiver_ms) > (one.seq, one.receiver_ms) && other.origin_ms > 0;
    Watermark {
        receiver_ms: one.receiver_ms.max(other.receiver_ms),
        ..if is_later { other } else { one }
    }
}

/// The time to report, given the tablets' durable watermark `hlc`.
///
/// Receivers keep a `Watermark` only in memory, so it is missing or stale after a restart. The greatest possible
/// lead of the HLC over either clock is then assumed.
pub(crate) fn time_ms(watermark: Watermark, hlc: Hlc) -> u64 {
    if watermark.origin_ms < earliest_ms(hlc) {
        return earliest_ms(hlc);
    }
    watermark.origin_ms.min(watermark.receiver_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A message without lag that arrives at `now_ms` from an origin whose clock is off by `offset_ms`.
    fn idle(seq: u64, now_ms: u64, offset_ms: i64) -> Watermark {
        of_message(seq, now_ms.saturating_add_signed(offset_ms), 0, now_ms, now_ms)
    }

    /// INV-43.
    #[test]
    fn a_clock_that_is_ahead_does_not_advance_a_watermark() {
        let hlc = 108_000 << 16;
        let ahead = idle(1, 100_000, 8_000);
        assert_eq!(time_ms(ahead, Hlc(hlc)), 100_000);
        assert_eq!(
            time_ms(merge(ahead, idle(2, 103_000, 0)), Hlc(hlc)),
            103_000,
            "corrected"
        );
        assert_eq!(
            time_ms(idle(1, 108_000, -8_000), Hlc(hlc)),
            100_000,
            "the receiver is ahead"
        );
    }

    #[test]
    fn a_watermark_follows_a_clock_that_is_set_back() {
        let (before, after) = (idle(1, 100_000, 0), idle(2, 101_000, -8_000));
        assert_eq!(time_ms(merge(before, after), Hlc::from_ms(100_000)), 93_000);
        assert_eq!(merge(after, before), merge(before, after), "reordered");
    }

    #[test]
    fn a_heartbeat_advances_a_watermark_without_a_record() {
        let (closed, quiet) = (idle(1, 100_000, 0), idle(1, 160_000, -250));
        assert_eq!(time_ms(merge(closed, quiet), Hlc::from_ms(100_000)), 159_750);
        assert_eq!(merge(quiet, closed), merge(closed, quiet), "reordered");
    }

    #[test]
    fn a_backlog_is_dated_by_its_lag() {
        // The clock is so far ahead that the records are accepted only 20 s after they were written.
        let late = of_message(1, 130_000, 20_000, 120_000, 120_050);
        assert_eq!(time_ms(late, Hlc::from_ms(130_000)), 100_000);
    }

    #[test]
    fn a_watermark_is_never_later_than_the_arrival() {
        let dated_before_a_step = of_message(1, 108_000, 0, 108_000, 100_000);
        assert_eq!(time_ms(dated_before_a_step, Hlc::from_ms(108_000)), 100_000);
        let undated = of_message(2, 108_200, 0, 0, 100_200);
        assert_eq!(
            time_ms(merge(dated_before_a_step, undated), Hlc::from_ms(108_200)),
            100_000
        );
    }

    #[test]
    fn a_missing_or_stale_watermark_assumes_the_greatest_lead() {
        let hlc = 108_000 << 16;
        assert_eq!(time_ms(Watermark::default(), Hlc(hlc)), 97_750);
        assert_eq!(time_ms(idle(1, 50_000, 0), Hlc(hlc)), 97_750);
    }
}
