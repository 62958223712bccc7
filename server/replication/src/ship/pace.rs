//! Stretches the intervals of a node's streams when many of them carry rows (ADR 47).
//!
//! A message, a persisted position and a closed timestamp each cost a log entry, whatever they carry. With fixed
//! intervals that cost would grow with the number of tablets, although the rows stay the same.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// How long a stream counts as active after its tablet has applied a row, local or remote.
const ACTIVE_FOR: Duration = Duration::from_secs(5);
/// How many active streams a node runs at the configured intervals.
const STREAMS_UNSTRETCHED: u32 = 4;
/// Bounds the added lag, to 300 ms by default.
const STRETCH_MAX: u32 = 16;

/// The number of active streams on a node. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct ActiveStreams(Arc<AtomicU32>);

/// One stream's share of [`ActiveStreams`].
#[derive(Debug)]
pub(crate) struct Pace {
    streams: ActiveStreams,
    rows_applied: u64,
    /// Set while the stream is counted.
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

    /// Records how many rows the tablet has ever applied, and returns the factor for the stream's intervals.
    pub(crate) fn stretch(&mut self, rows_applied: u64, now: Duration) -> u32 {
        if std::mem::replace(&mut self.rows_applied, rows_applied) != rows_applied
            && self.active_until.replace(now + ACTIVE_FOR).is_none()
        {
            self.streams.0.fetch_add(1, Ordering::Relaxed);
        }
        if self.active_until.take_if(|until| *until <= now).is_some() {
            self.streams.0.fetch_sub(1, Ordering::Relaxed);
        }
        match self.active_until {
            Some(_) => (self.streams.0.load(Ordering::Relaxed).div_ceil(STREAMS_UNSTRETCHED)).min(STRETCH_MAX),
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

    #[test]
    fn only_streams_with_recent_rows_count_and_are_stretched() {
        let (streams, secs) = (ActiveStreams::default(), Duration::from_secs);
        let mut paces: Vec<Pace> = (0..100).map(|_| Pace::new(streams.clone(), 7)).collect();
        assert!(paces.iter_mut().all(|pace| pace.stretch(7, secs(0)) == 1));
        let stretches: Vec<u32> = paces.iter_mut().map(|pace| pace.stretch(8, secs(1))).collect();
        assert_eq!([0, 3, 4, 99].map(|at| stretches[at]), [1, 1, 2, 16]);
        paces.truncate(9);
        assert_eq!(paces[0].stretch(9, secs(5)), 3);
        assert_eq!(paces[1].stretch(8, secs(6)), 1, "no rows for a while");
        assert_eq!(paces[0].stretch(9, secs(6)), 2);
    }
}
