//! What each time window of the fleet's table must hold.
//!
//! A window is *written* once all its readings are acknowledged, and *settled* once both links have reported that the
//! peer has them too. From then until it begins to expire, every way of reading it must give the same totals.

use super::fleet::{Reading, SITES};
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_client::Timestamp;

/// The number of samples and their sum. The samples are small integers, so the sum is exact in any order.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Totals {
    pub(super) count: u64,
    pub(super) sum: f64,
}

impl Totals {
    pub(super) fn add(&mut self, count: u64, sum: f64) {
        self.count += count;
        self.sum += sum;
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Window {
    pub(super) sites: [Totals; SITES],
    pub(super) written_at: Option<Timestamp>,
    pub(super) settled_at: Option<Timestamp>,
}

impl Window {
    /// The totals of all sites.
    pub(super) fn totals(&self) -> Totals {
        let mut totals = Totals::default();
        for site in &self.sites {
            totals.add(site.count, site.sum);
        }
        totals
    }
}

#[derive(Debug)]
pub(super) struct Ledger {
    block: Duration,
    /// The windows by their start.
    windows: BTreeMap<Timestamp, Window>,
}

impl Ledger {
    pub(super) fn new(block: Duration) -> Ledger {
        Ledger {
            block,
            windows: BTreeMap::new(),
        }
    }

    /// Adds an acknowledged reading.
    pub(super) fn add(&mut self, reading: &Reading) {
        let start = window_start(reading.timestamp, self.block);
        let window = self.windows.entry(start).or_default();
        assert!(window.written_at.is_none(), "a reading is later than the fleet allows");
        for value in reading.values {
            window.sites[reading.site()].add(1, value);
        }
    }

    /// Records that the fleet will write no further reading with a timestamp before `until`.
    pub(super) fn mark_written(&mut self, until: Timestamp, now: Timestamp) {
        let ended = self.windows.range_mut(..=until - self.block).rev();
        for (_, window) in ended.take_while(|(_, window)| window.written_at.is_none()) {
            window.written_at = Some(now);
        }
    }

    /// Records that both regions have every write that was acknowledged by `replicated_through`.
    pub(super) fn mark_settled(&mut self, replicated_through: Timestamp, now: Timestamp) {
        for window in self.windows.values_mut() {
            if window.written_at.is_some_and(|written| written <= replicated_through) {
                window.settled_at.get_or_insert(now);
            }
        }
    }

    /// The settled windows that start after `after`, by their start.
    pub(super) fn settled_after(&self, after: Timestamp) -> BTreeMap<Timestamp, Window> {
        let later = self.windows.range(after..).filter(|(start, _)| **start > after);
        let settled = later.filter(|(_, window)| window.settled_at.is_some());
        settled.map(|(start, window)| (*start, window.clone())).collect()
    }

    pub(super) fn written_windows(&self) -> u64 {
        let written = self.windows.values().filter(|window| window.written_at.is_some());
        written.count() as u64
    }
}

/// The start of the window that contains `timestamp`.
pub(super) fn window_start(timestamp: Timestamp, block: Duration) -> Timestamp {
    let micros = timestamp.as_micros();
    Timestamp::from_micros(micros - micros % block.as_micros() as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_settles_once_it_is_written_and_replicated() {
        let at = Timestamp::from_secs;
        let mut ledger = Ledger::new(Duration::from_secs(10));
        for seconds in [100, 109, 110] {
            ledger.add(&Reading {
                device: 1,
                timestamp: at(seconds),
                values: [1.0, 2.0, 3.0, 4.0],
            });
        }
        ledger.mark_written(at(119), at(130));
        ledger.mark_settled(at(129), at(131));
        assert!(ledger.settled_after(at(0)).is_empty());
        ledger.mark_settled(at(130), at(132));
        let settled = ledger.settled_after(at(0));
        assert_eq!(settled.len(), 1);
        assert_eq!(settled[&at(100)].totals(), Totals { count: 8, sum: 20.0 });
        assert!(ledger.settled_after(at(100)).is_empty());
    }
}
