//! Records every point written and its outcome, as the oracle for both regions (O5, O6).
//!
//! Timestamps are unique and increasing, so a cell's point is found by binary search. An entry takes 64 bytes: 350 MB
//! for an hour at 1,500 points per second.
//!
//! ```text
//! issue ──> pending ──┬─ acknowledged  must be in both regions at the end
//!                     ├─ rejected      the server did not apply it
//!                     └─ unknown       may or may not be present; does not count as lost
//! ```

use crate::fleet::{KINDS, METRICS, Point, device_of, reading};

/// Index of a region in the demo's list; 0 is the preferred one.
pub type RegionIndex = u8;

/// The outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// No response yet.
    Pending,
    /// Acknowledged by a region.
    Acknowledged {
        /// The region that acknowledged it.
        region: RegionIndex,
        /// When, in microseconds since the start of the run.
        at_micros: u64,
    },
    /// Definitely not applied.
    Rejected,
    /// Sent, but the response was lost.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    timestamp: i64,
    point: Point,
    outcome: Outcome,
}

/// All points of a run.
#[derive(Debug, Default)]
pub struct Ledger {
    entries: Vec<Entry>,
}

/// Index of a point in the ledger.
pub type PointIndex = usize;

/// Totals of a ledger.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Points submitted to the writer.
    pub issued: u64,
    /// Acknowledged by any region.
    pub acknowledged: u64,
    /// Definitely not applied.
    pub rejected: u64,
    /// Unknown or still pending.
    pub unknown: u64,
}

impl Ledger {
    /// Records a point before it is written. Timestamps must increase.
    pub fn issue(&mut self, timestamp: i64, point: Point) -> PointIndex {
        assert!(
            self.entries.last().is_none_or(|last| last.timestamp < timestamp),
            "timestamps must increase"
        );
        self.entries.push(Entry {
            timestamp,
            point,
            outcome: Outcome::Pending,
        });
        self.entries.len() - 1
    }

    /// Records a point's outcome.
    pub fn settle(&mut self, index: PointIndex, outcome: Outcome) {
        self.entries[index].outcome = outcome;
    }

    /// Counts the points by outcome.
    pub fn totals(&self) -> Totals {
        let mut totals = Totals {
            issued: self.entries.len() as u64,
            ..Totals::default()
        };
        for entry in &self.entries {
            match entry.outcome {
                Outcome::Acknowledged { .. } => totals.acknowledged += 1,
                Outcome::Rejected => totals.rejected += 1,
                Outcome::Pending | Outcome::Unknown => totals.unknown += 1,
            }
        }
        totals
    }

    /// Starts a comparison with a scan.
    pub fn check(&self) -> Check {
        Check {
            correct: vec![0; self.entries.len()],
            wrong: vec![0; self.entries.len()],
            unexpected_cells: 0,
        }
    }

    /// Adds a scanned cell of a device row to a comparison.
    pub fn observe(&self, check: &mut Check, row: &[u8], qualifier: &[u8], timestamp: i64, value: &[u8]) {
        let index = self.entries.binary_search_by_key(&timestamp, |e| e.timestamp).ok();
        let metric = KINDS.iter().position(|k| k.name.as_bytes() == qualifier);
        let (Some(index), Some(metric)) = (index, metric) else {
            // Points issued after the comparison began are in the ledger, so they do not count as unexpected.
            check.unexpected_cells += u64::from(index.is_none());
            return;
        };
        if index >= check.correct.len() {
            return;
        }
        let point = &self.entries[index].point;
        if device_of(row) != Some(point.device) {
            check.unexpected_cells += 1;
        } else if reading(point.values[metric]).to_be_bytes() == value {
            check.correct[index] |= 1 << metric;
        } else {
            check.wrong[index] |= 1 << metric;
        }
    }

    /// Summarizes the comparison of a full scan.
    pub fn summary(&self, check: &Check) -> CheckSummary {
        let mut summary = CheckSummary {
            unexpected_cells: check.unexpected_cells,
            ..CheckSummary::default()
        };
        for (entry, (correct, wrong)) in self.entries.iter().zip(check.correct.iter().zip(&check.wrong)) {
            if !matches!(entry.outcome, Outcome::Acknowledged { .. }) {
                summary.unacknowledged_present += u64::from(*correct != 0);
                continue;
            }
            summary.cells_expected += METRICS as u64;
            let different = u64::from((wrong & !correct).count_ones());
            let missing = METRICS as u64 - u64::from((correct | wrong).count_ones());
            summary.cells_different += different;
            summary.cells_missing += missing;
            if different + missing > 0 && summary.examples.len() < 3 {
                summary
                    .examples
                    .push(format!("device {} timestamp {}", entry.point.device, entry.timestamp));
            }
        }
        summary
    }

    /// Counts the points that `region` acknowledged but the scan did not fully return. Also returns when the oldest was
    /// acknowledged, in microseconds since the start of the run.
    pub fn missing_of(&self, region: RegionIndex, check: &Check) -> (u64, Option<u64>) {
        let all = (1u16 << METRICS) - 1;
        let mut count = 0;
        let mut oldest: Option<u64> = None;
        for (entry, correct) in self.entries.iter().zip(&check.correct) {
            if let Outcome::Acknowledged { region: by, at_micros } = entry.outcome
                && by == region
                && *correct != all
            {
                count += 1;
                oldest = Some(oldest.map_or(at_micros, |o| o.min(at_micros)));
            }
        }
        (count, oldest)
    }
}

/// The cells that a scan returned: for each point, one bit per metric.
#[derive(Clone, Debug)]
pub struct Check {
    correct: Vec<u16>,
    wrong: Vec<u16>,
    unexpected_cells: u64,
}

/// The result of a comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckSummary {
    /// Acknowledged cells.
    pub cells_expected: u64,
    /// Acknowledged cells that the scan did not return.
    pub cells_missing: u64,
    /// Acknowledged cells with a wrong value.
    pub cells_different: u64,
    /// Points that are present but were not acknowledged. This is legal if the response was lost.
    pub unacknowledged_present: u64,
    /// Cells that the demo never wrote.
    pub unexpected_cells: u64,
    /// The first few points with a missing or wrong cell.
    pub examples: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::{Fleet, device_row};

    fn observe_point(ledger: &Ledger, check: &mut Check, index: PointIndex, skip: usize) {
        let entry = ledger.entries[index];
        for (kind, value) in KINDS.iter().zip(entry.point.values).skip(skip) {
            let row = device_row(entry.point.device);
            ledger.observe(
                check,
                row.as_bytes(),
                kind.name.as_bytes(),
                entry.timestamp,
                &reading(value).to_be_bytes(),
            );
        }
    }

    fn filled(count: i64) -> Ledger {
        let mut fleet = Fleet::new(1, 5);
        let mut ledger = Ledger::default();
        for n in 0..count {
            let index = ledger.issue(n * 10, fleet.next_point());
            ledger.settle(
                index,
                Outcome::Acknowledged {
                    region: (n % 2) as u8,
                    at_micros: n as u64,
                },
            );
        }
        ledger
    }

    #[test]
    fn a_complete_scan_has_no_losses() {
        let mut ledger = filled(4);
        ledger.settle(3, Outcome::Unknown);
        let mut check = ledger.check();
        for index in 0..4 {
            observe_point(&ledger, &mut check, index, 0);
        }
        let summary = ledger.summary(&check);
        assert_eq!(
            (summary.cells_expected, summary.cells_missing, summary.cells_different),
            (30, 0, 0)
        );
        assert_eq!((summary.unacknowledged_present, summary.unexpected_cells), (1, 0));
        assert_eq!(
            ledger.totals(),
            Totals {
                issued: 4,
                acknowledged: 3,
                rejected: 0,
                unknown: 1
            }
        );
    }

    #[test]
    fn each_kind_of_difference_is_found() {
        let ledger = filled(3);
        let mut check = ledger.check();
        observe_point(&ledger, &mut check, 0, 3);
        observe_point(&ledger, &mut check, 1, 1);
        let row = device_row(ledger.entries[1].point.device);
        ledger.observe(&mut check, row.as_bytes(), KINDS[0].name.as_bytes(), 10, b"x");
        ledger.observe(&mut check, row.as_bytes(), KINDS[0].name.as_bytes(), 11, b"x");
        ledger.observe(&mut check, b"dev-999999", KINDS[0].name.as_bytes(), 10, b"x");
        let summary = ledger.summary(&check);
        assert_eq!(
            (summary.cells_missing, summary.cells_different, summary.unexpected_cells),
            (13, 1, 2)
        );
        assert_eq!(summary.examples.len(), 3);
    }

    #[test]
    fn unreplicated_points_are_counted_with_their_age() {
        let ledger = filled(6);
        let mut check = ledger.check();
        for index in [0, 1, 3, 5] {
            observe_point(&ledger, &mut check, index, 0);
        }
        assert_eq!(ledger.missing_of(0, &check), (2, Some(2)));
        assert_eq!(ledger.missing_of(1, &check), (0, None));
    }
}
