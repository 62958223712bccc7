//! Stretches the intervals of a node's streams when several of them carry rows (ADR 47 and 89).
//!
//! A message, a persisted position and a closed timestamp each cost a log entry, whatever they carry. With fixed
//! intervals that cost would grow with the number of tablets, although the rows stay the same.
//!
//! For example, with a linger of 20 ms one active stream sends 50 partial batches a second. Five such streams each
//! linger for 100 ms, and together also send 50.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tidemark_catalog::MAX_RPO_MS_DEFAULT;

/// How long a stream counts as active after its tablet has applied a row, local or remote.
const ACTIVE_FOR: Duration = Duration::from_secs(5);
/// How many active streams a node runs at the configured intervals of acknowledgements and closed timestamps.
const STREAMS_UNSTRETCHED: u32 = 4;
/// The greatest factor for those intervals.
const STRETCH_MAX: u32 = 16;
/// A stream lingers for at most this fraction of its table's `max-rpo`: 1.5 s by default.
const LINGERS_PER_MAX_RPO: u64 = 20;

/// The number of active streams on a node. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct ActiveStreams(Arc<AtomicU32>);

/// One stream's share of [`ActiveStreams`].
#[derive(Debug)]
pub(crate) struct Pace {
    streams: ActiveStreams,
    rows_applied: u64,
    /// The time until which the stream counts as active; `None` while the stream is not counted.
    active_until: Option<Duration>,
}

impl Pace {
    pub(crate) fn new(streams: ActiveStreams, rows_applied: u64) -> Pace {
        Pace {
            streams,
            rows_applied,
            active_until: None,
        }
    }

    /// Records how many rows the tablet has ever applied.
    pub(crate) fn observe(&mut self, rows_applied: u64, now: Duration) {
        if std::mem::replace(&mut self.rows_applied, rows_applied) != rows_applied
            && self.active_until.replace(now + ACTIVE_FOR).is_none()
        {
            self.streams.0.fetch_add(1, Ordering::Relaxed);
        }
        if self.active_until.take_if(|until| *until <= now).is_some() {
            self.streams.0.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// The factor for the intervals of acknowledgements and closed timestamps.
    pub(crate) fn stretch(&self) -> u32 {
        self.sharing().div_ceil(STREAMS_UNSTRETCHED).min(STRETCH_MAX)
    }

    /// The delay after a partial batch. Together, the active streams send as often as one stream that waits `alone`.
    pub(crate) fn linger(&self, alone: Duration, max_rpo_ms: u64) -> Duration {
        let limit = Duration::from_millis(max_rpo_ms.min(MAX_RPO_MS_DEFAULT) / LINGERS_PER_MAX_RPO);
        (alone * self.sharing()).min(limit)
    }

    /// How many streams share the node's rate with this one, itself included.
    fn sharing(&self) -> u32 {
        match self.active_until {
            Some(_) => self.streams.0.load(Ordering::Relaxed),
            None => 1,
        }
    }
}

impl Drop for Pace {
    fn drop(&mut self) {
        if self.active_until.is_some() {
            self.streams.0.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINGER: Duration = Duration::from_millis(20);

    fn stretch(pace: &mut Pace, rows_applied: u64, second: u64) -> u32 {
        pace.observe(rows_applied, Duration::from_secs(second));
        pace.stretch()
    }

    fn active(count: usize) -> Vec<Pace> {
        let streams = ActiveStreams::default();
        let mut paces: Vec<Pace> = (0..count).map(|_| Pace::new(streams.clone(), 0)).collect();
        paces.iter_mut().for_each(|pace| pace.observe(1, Duration::ZERO));
        paces
    }

    #[test]
    fn only_streams_with_recent_rows_count_and_are_stretched() {
        let streams = ActiveStreams::default();
        let mut paces: Vec<Pace> = (0..100).map(|_| Pace::new(streams.clone(), 7)).collect();
        assert!(paces.iter_mut().all(|pace| stretch(pace, 7, 0) == 1));
        let stretches: Vec<u32> = paces.iter_mut().map(|pace| stretch(pace, 8, 1)).collect();
        assert_eq!([0, 3, 4, 99].map(|at| stretches[at]), [1, 1, 2, 16]);
        paces.truncate(9);
        assert_eq!(stretch(&mut paces[0], 9, 5), 3);
        assert_eq!(stretch(&mut paces[1], 8, 6), 1, "no rows for a while");
        assert_eq!(paces[1].linger(LINGER, MAX_RPO_MS_DEFAULT), LINGER);
        assert_eq!(stretch(&mut paces[0], 9, 6), 2);
    }

    #[test]
    fn a_node_sends_as_many_batches_for_many_tablets_as_for_one() {
        for count in [1, 2, 6, 64] {
            let rate = |pace: &Pace| 1.0 / pace.linger(LINGER, MAX_RPO_MS_DEFAULT).as_secs_f64();
            let batches_per_second: f64 = active(count).iter().map(rate).sum();
            assert_eq!(batches_per_second.round(), 50.0, "{count} streams");
        }
    }

    #[test]
    fn the_linger_stays_far_below_the_max_rpo() {
        let paces = active(1_000);
        let lingers = [1_000, MAX_RPO_MS_DEFAULT, u64::MAX].map(|max_rpo_ms| paces[0].linger(LINGER, max_rpo_ms));
        assert_eq!(lingers.map(|linger| linger.as_millis()), [50, 1_500, 1_500]);
    }
}
