//! Decides which link a node expires, and estimates how long that will take (INV-54). Pure.

use std::collections::VecDeque;
use std::time::Duration;

/// No smaller backlog is worth a resync to relieve the disk.
const RELIEF_BYTES_MIN: u64 = 1 << 20;
/// Growth is the average over this long.
const GROWTH_WINDOW: Duration = Duration::from_secs(60);
/// A backlog that has not grown for this long has no growth rate yet.
const GROWTH_WINDOW_MIN: Duration = Duration::from_secs(3);
/// A longer time left is not reported.
const SECONDS_LEFT_MAX: f64 = 365.0 * 86_400.0;

/// The space of a node's file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Available to the node.
    pub free_bytes: u64,
    /// Used by all processes.
    pub used_bytes: u64,
    /// With less than this free, the node rejects writes.
    pub reserve_bytes: u64,
}

impl DiskSpace {
    /// The space that data may take.
    fn usable_bytes(self) -> u64 {
        let capacity = self.free_bytes.saturating_add(self.used_bytes);
        capacity.saturating_sub(self.reserve_bytes)
    }

    /// The budget of a link that has none of its own.
    pub fn default_budget(self, percent: u64) -> u64 {
        (self.usable_bytes() / 100)
            .saturating_mul(percent)
            .max(RELIEF_BYTES_MIN)
    }

    /// Free space beyond the level at which backlogs must go. That level is above the reserve, because releasing a
    /// backlog takes seconds and a flush.
    pub(super) fn headroom_bytes(self) -> u64 {
        let margin = (self.reserve_bytes / 2).min(self.usable_bytes() / 4);
        self.free_bytes
            .saturating_sub(self.reserve_bytes)
            .saturating_sub(margin)
    }

    /// The least backlog whose release makes a difference to this disk.
    pub(super) fn relief_bytes(self) -> u64 {
        (self.usable_bytes() / 100).max(RELIEF_BYTES_MIN)
    }
}

/// The feed that a node's replicas keep for one link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Backlog {
    pub(super) table: String,
    pub(super) peer: String,
    /// Link ID.
    pub(super) link: u64,
    pub(super) bytes: u64,
    /// `None` if the link has none of its own and the disk has not been measured.
    pub(super) budget_bytes: Option<u64>,
}

/// Why a link expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    OverBudget,
    DiskNearlyFull,
}

/// The link to expire now, if any. `is_releasing` means that the space of another backlog is about to return.
///
/// INV-54: a link expires only if its backlog exceeds its budget, or if it is the largest on a nearly full disk that
/// the backlogs' release would relieve.
pub(super) fn decide(backlogs: &[Backlog], disk: Option<DiskSpace>, is_releasing: bool) -> Option<(&Backlog, Expiry)> {
    let is_over = |backlog: &&Backlog| backlog.budget_bytes.is_some_and(|budget| backlog.bytes > budget);
    if let Some(over) = backlogs.iter().filter(is_over).max_by_key(|backlog| backlog.bytes) {
        return Some((over, Expiry::OverBudget));
    }
    let disk = disk.filter(|disk| disk.headroom_bytes() == 0 && !is_releasing)?;
    let large = backlogs.iter().filter(|backlog| backlog.bytes >= disk.relief_bytes());
    let releasable: u64 = large.clone().map(|backlog| backlog.bytes).sum();
    let largest = large.max_by_key(|backlog| backlog.bytes)?;
    (disk.free_bytes.saturating_add(releasable) > disk.reserve_bytes).then_some((largest, Expiry::DiskNearlyFull))
}

/// The recent sizes of a backlog, since it was last at its smallest.
#[derive(Debug, Default)]
pub(super) struct Growth {
    samples: VecDeque<(Duration, u64)>,
}

impl Growth {
    pub(super) fn record(&mut self, now: Duration, bytes: u64) {
        // The time before an outage would otherwise lower the average, and overstate the time left.
        if self.samples.front().is_some_and(|(_, first)| bytes <= *first) {
            self.samples.clear();
        }
        self.samples.retain(|(at, _)| now.saturating_sub(*at) <= GROWTH_WINDOW);
        self.samples.push_back((now, bytes));
    }

    /// Bytes per second; 0 unless the backlog is growing.
    pub(super) fn rate(&self) -> f64 {
        match self.samples.front().zip(self.samples.back()) {
            Some(((from, first), (to, last))) if to.saturating_sub(*from) >= GROWTH_WINDOW_MIN => {
                last.saturating_sub(*first) as f64 / (*to - *from).as_secs_f64()
            }
            _ => 0.0,
        }
    }
}

/// Seconds until a backlog that grows at `rate` exceeds its budget, or until all backlogs, which grow at `total_rate`,
/// have nearly filled the disk. `None` if it is not growing.
pub(super) fn seconds_left(backlog: &Backlog, rate: f64, total_rate: f64, disk: Option<DiskSpace>) -> Option<u64> {
    if rate <= 0.0 {
        return None;
    }
    let by_budget = backlog
        .budget_bytes
        .map(|budget| budget.saturating_sub(backlog.bytes) as f64 / rate);
    let by_disk = disk.map(|disk| {
        let until_large = disk.relief_bytes().saturating_sub(backlog.bytes) as f64 / rate;
        (disk.headroom_bytes() as f64 / total_rate).max(until_large)
    });
    let seconds = by_budget.into_iter().chain(by_disk).reduce(f64::min)?;
    (seconds <= SECONDS_LEFT_MAX).then_some(seconds as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A disk with 10,000 MiB for data.
    fn disk(free_mib: u64) -> DiskSpace {
        DiskSpace {
            free_bytes: free_mib * MIB,
            used_bytes: (10_500 - free_mib) * MIB,
            reserve_bytes: 500 * MIB,
        }
    }

    fn backlog(link: u64, mib: u64) -> Backlog {
        Backlog {
            table: format!("t{link}"),
            peer: "west".to_owned(),
            link,
            bytes: mib * MIB,
            budget_bytes: Some(disk(0).default_budget(25)),
        }
    }

    fn decided(mibs: &[u64], free_mib: u64, is_releasing: bool) -> Option<(u64, Expiry)> {
        let backlogs: Vec<Backlog> = (0..).zip(mibs).map(|(link, mib)| backlog(link, *mib)).collect();
        decide(&backlogs, Some(disk(free_mib)), is_releasing).map(|(backlog, why)| (backlog.link, why))
    }

    /// INV-54.
    #[test]
    fn a_link_expires_past_its_budget() {
        assert_eq!(decided(&[2_500, 2_500], 5_000, false), None);
        assert_eq!(decided(&[2_500, 2_501], 5_000, true), Some((1, Expiry::OverBudget)));
    }

    /// INV-54.
    #[test]
    fn the_largest_backlog_goes_before_writes_are_rejected() {
        assert_eq!(decided(&[900, 2_000, 1_000], 751, false), None);
        let expired = Some((1, Expiry::DiskNearlyFull));
        assert_eq!(decided(&[900, 2_000, 1_000], 750, false), expired);
        assert_eq!(decided(&[200, 300, 200], 0, false), expired, "together they suffice");
        assert_eq!(decided(&[900, 1_000], 700, true), None, "one at a time");
    }

    /// INV-54.
    #[test]
    fn no_link_is_lost_for_nothing() {
        assert_eq!(decided(&[99, 99], 600, false), None, "other data fills the disk");
        assert_eq!(decided(&[400], 50, false), None, "writes would still be rejected");
        assert_eq!(decided(&[], 0, false), None);
    }

    #[test]
    fn growth_is_measured_from_the_start_of_an_outage() {
        let mut growth = Growth::default();
        let mut record = |seconds: std::ops::Range<u64>, bytes: fn(u64) -> u64| {
            seconds.for_each(|second| growth.record(Duration::from_secs(second), bytes(second)));
            growth.rate() as u64
        };
        assert_eq!(record(0..101, |_| 0), 0);
        assert_eq!(record(101..111, |second| (second - 100) * 1_000), 1_000);
        assert_eq!(record(111..300, |second| second * 3_000), 3_000);
        assert_eq!(record(300..301, |_| 5), 0, "caught up");
    }

    #[test]
    fn the_time_left_ends_at_the_budget_or_at_the_disk() {
        let (backlog, rate) = (backlog(0, 500), MIB as f64);
        assert_eq!(seconds_left(&backlog, rate, rate, Some(disk(9_000))), Some(2_000));
        assert_eq!(seconds_left(&backlog, rate, 2.0 * rate, Some(disk(1_750))), Some(500));
        assert_eq!(seconds_left(&backlog, 0.0, rate, Some(disk(1_750))), None);
    }
}
