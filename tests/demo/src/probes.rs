//! Measures write unavailability from the acknowledgement times of sequential probe writes.

use crate::ledger::RegionIndex;
use std::collections::HashSet;

/// An acknowledged probe write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeAck {
    /// Time of the acknowledgement, in microseconds since the start of the run.
    pub at_micros: u64,
    /// The region that acknowledged it.
    pub region: RegionIndex,
    /// The cell's timestamp, unique in its row. The cell's value is the same number as text.
    pub timestamp: i64,
}

/// The acknowledged probes of one tablet, in time order.
#[derive(Clone, Debug, Default)]
pub struct ProbeLog {
    probes: Vec<ProbeAck>,
}

impl ProbeLog {
    /// Appends an acknowledgement. Times must not decrease.
    pub fn record(&mut self, ack: ProbeAck) {
        self.probes.push(ack);
    }

    /// All acknowledgements.
    pub fn all(&self) -> &[ProbeAck] {
        &self.probes
    }

    /// Keeps only one region's acknowledgements, so that a client failover cannot hide a gap in that region.
    pub fn of_region(&self, region: RegionIndex) -> ProbeLog {
        ProbeLog {
            probes: self.probes.iter().copied().filter(|b| b.region == region).collect(),
        }
    }

    /// The longest interval without an acknowledgement that overlaps `from..to`, in microseconds. An interval may begin
    /// before `from`. If no acknowledgement follows it, it ends at `to`.
    pub fn gap_micros(&self, from: u64, to: u64) -> u64 {
        let first = self.probes.partition_point(|b| b.at_micros < from).saturating_sub(1);
        let mut longest = 0;
        let mut last = self.probes.get(first).map_or(from, |b| b.at_micros.min(to));
        for ack in self.probes.iter().skip(first).take_while(|b| b.at_micros <= to) {
            longest = longest.max(ack.at_micros.saturating_sub(last));
            last = ack.at_micros;
        }
        let next = self
            .probes
            .iter()
            .find(|b| b.at_micros > to)
            .map_or(to, |b| b.at_micros);
        longest.max(next.saturating_sub(last))
    }

    /// The time of the first acknowledgement by `region` after `from`.
    pub fn first_by(&self, region: RegionIndex, from: u64) -> Option<u64> {
        let start = self.probes.partition_point(|b| b.at_micros <= from);
        self.probes[start..]
            .iter()
            .find(|b| b.region == region)
            .map(|b| b.at_micros)
    }

    /// Counts the probes that are not in `scanned`, optionally for one region. Also returns when the oldest was
    /// acknowledged.
    pub fn missing(&self, region: Option<RegionIndex>, scanned: &HashSet<i64>) -> (u64, Option<u64>) {
        let mut count = 0;
        let mut oldest = None;
        for ack in self
            .probes
            .iter()
            .filter(|b| region.is_none_or(|r| r == b.region) && !scanned.contains(&b.timestamp))
        {
            count += 1;
            oldest = oldest.or(Some(ack.at_micros));
        }
        (count, oldest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probes(at: &[(u64, u8)]) -> ProbeLog {
        let mut probes = ProbeLog::default();
        at.iter().for_each(|(at, by)| {
            probes.record(ProbeAck {
                at_micros: *at,
                region: *by,
                timestamp: *at as i64,
            })
        });
        probes
    }

    #[test]
    fn the_gap_spans_the_outage() {
        let some = probes(&[(10, 0), (20, 0), (95, 0), (100, 0), (400, 0)]);
        assert_eq!(some.gap_micros(25, 100), 300);
        assert_eq!(some.gap_micros(25, 99), 75);
        assert_eq!(some.gap_micros(15, 18), 10);
        assert_eq!(some.gap_micros(96, 500), 300);
    }

    #[test]
    fn silence_is_a_gap() {
        assert_eq!(probes(&[]).gap_micros(5, 50), 45);
        assert_eq!(probes(&[(10, 0)]).gap_micros(20, 50), 40);
    }

    #[test]
    fn the_first_acknowledgement_by_the_other_region_ends_the_outage() {
        let some = probes(&[(10, 0), (20, 1), (30, 0), (40, 1)]);
        assert_eq!(some.first_by(1, 20), Some(40));
        assert_eq!(some.first_by(1, 15), Some(20));
        assert_eq!(some.first_by(1, 40), None);
    }

    #[test]
    fn missing_writes_are_counted_with_the_oldest() {
        let some = probes(&[(10, 0), (20, 1), (30, 0), (40, 1)]);
        let scanned = HashSet::from([10, 40]);
        assert_eq!(some.missing(None, &scanned), (2, Some(20)));
        assert_eq!(some.missing(Some(0), &scanned), (1, Some(30)));
        assert_eq!(some.missing(Some(0), &HashSet::from([10, 30])), (0, None));
    }
}
