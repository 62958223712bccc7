//! INV-49, INV-51: checks a table whose regions were not linked all the time, or lost their disks.
//!
//! Such a table has a history of its own, because the other checkers assume that every write reaches every region
//! before a tombstone is purged. Here a purged delete is only certain to hide the cells that its region had.
//!
//! ```text
//! no loss       an acknowledged put is visible, superseded, evicted or salvaged, unless only lost disks had it
//! no revival    a cell that a region had, and then deleted or overwrote, never returns
//! watermarks    both also hold for reads, for the writes that the region acknowledged or was reported to have
//! salvage       a salvaged cell was written, is not visible, and a later delete in its row may have covered it
//! oracle        all regions are equal, and match the oracle in the rows whose result no purge can change
//! ```

#[cfg(test)]
mod tests;

use super::acknowledged::{beyond_limit, describe, operations};
use super::{converged, well_formed};
use crate::history::{Action, Cell, Family, FinalState, Nanos, Octets, Operation, Watermark};
use crate::writes::{Anomaly, Coordinate, RowRead, RowWrites, Write, Writes};
use crate::{Evidence, History, Plan, Report};
use std::collections::BTreeMap;

const PROPERTY: &str = "INV-51 resync";
/// The counter of cells that were absent at the end after their region had deleted or overwritten them.
pub const STAYED_HIDDEN: &str = "superseded cells that stayed hidden";
/// The counter of salvaged cells.
pub const SALVAGED: &str = "salvaged cells checked";
/// The counter of acknowledged writes that only lost disks may have had.
pub const AT_RISK: &str = "acknowledged writes at risk on lost disks";

/// What happened to the table besides its clients' operations.
#[derive(Clone, Debug, Default)]
pub struct Recovery {
    /// The losses of disks.
    pub losses: Vec<Loss>,
    /// Every cell that was ever in a region's salvage list, with its row.
    pub salvaged: Vec<(Octets, Cell)>,
    /// From this time on all regions were linked, and no sync round ran.
    pub linked_since: Nanos,
}

/// A region lost what it had stored since some time.
#[derive(Clone, Debug)]
pub struct Loss {
    /// The region.
    pub region: String,
    /// The time of the copy from which it was restored, or 0 if it was wiped.
    pub since: Nanos,
    /// The time of the loss.
    pub at: Nanos,
}

/// Checks the history of one table.
pub fn check(history: &History, finals: &[FinalState], recovery: &Recovery, plan: &Plan) -> Report {
    let mut report = Report::new(history.run());
    let evidence = Evidence {
        history,
        finals,
        logs: &[],
        plan,
        writes: Writes::of(history, plan),
    };
    well_formed::check(&evidence, &mut report);
    let reads = history.row_reads(&evidence.writes);
    let checker = Checker::new(&evidence, recovery, &reads);
    reads.iter().for_each(|read| checker.check_read(read, &mut report));
    finals.iter().for_each(|state| checker.check_final(state, &mut report));
    checker.check_salvage(&mut report);
    checker.check_exact_rows(&mut report);
    report
}

struct Checker<'a, 'e> {
    evidence: &'e Evidence<'a>,
    recovery: &'e Recovery,
    /// The reads that returned each value, by row.
    readers: BTreeMap<(&'a Octets, &'a Octets), Vec<&'a Operation>>,
}

/// The content of one row in one region.
struct View<'a, 'v> {
    region: &'v str,
    table: &'v str,
    row: &'v Octets,
    cells: &'v [Cell],
    /// Whether the region has certainly applied a write.
    known: &'v dyn Fn(&Write<'a>) -> bool,
    /// The end of the read, or `None` for a final state.
    returned: Option<Nanos>,
}

impl<'a, 'e> Checker<'a, 'e> {
    fn new(evidence: &'e Evidence<'a>, recovery: &'e Recovery, reads: &[RowRead<'a>]) -> Self {
        let mut readers: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for read in reads {
            for cell in read.cells {
                readers.entry((read.row, &cell.value)).or_default().push(read.operation);
            }
        }
        Checker {
            evidence,
            recovery,
            readers,
        }
    }

    fn check_read(&self, read: &RowRead<'a>, report: &mut Report) {
        let (here, call) = (&read.operation.region, read.operation.call);
        let returned = read.operation.end();
        let is_valid = |promise: &&Watermark| {
            promise.peer == *here && promise.returned < call && !self.is_lost_between(here, promise.call, returned)
        };
        // The latest promises come first, because they cover the most.
        let promises: Vec<&Watermark> = self.evidence.history.watermarks.iter().rev().filter(is_valid).collect();
        let known = |write: &Write<'a>| {
            let operation = write.operation;
            write.certain
                && if operation.region == *here {
                    operation.end() < call && !self.is_lost_between(here, operation.call, returned)
                } else {
                    promises.iter().any(|promise| self.covers(promise, operation))
                }
        };
        let view = View {
            region: here,
            table: &read.operation.table,
            row: read.row,
            cells: read.cells,
            known: &known,
            returned: Some(returned),
        };
        report.count("row reads checked across sync rounds", 1);
        self.check_view(&view, &format!("operation {} in {here}", read.operation.id), report);
    }

    fn check_final(&self, state: &FinalState, report: &mut Report) {
        for table in &state.tables {
            let written = self.evidence.writes.rows().map(|(_, row, _)| (row, &[][..]));
            let shown = table.rows.iter().map(|seen| (&seen.row, &seen.cells[..]));
            for (row, cells) in written.chain(shown).collect::<BTreeMap<_, _>>() {
                let view = View {
                    region: &state.region,
                    table: &table.table,
                    row,
                    cells,
                    known: &|write| self.is_durable(write),
                    returned: None,
                };
                self.check_view(&view, &format!("at the end {}", state.region), report);
                for cell in cells {
                    if self.is_salvaged(row, &cell.value) {
                        let what = format!("{} shows {row:?} {cell:?}, which is salvaged", state.region);
                        report.add_finding(PROPERTY, what, []);
                    }
                }
            }
        }
    }

    fn check_view(&self, view: &View<'a, '_>, place: &str, report: &mut Report) {
        let empty = RowWrites::default();
        let row = self.evidence.writes.row(view.table, view.row).unwrap_or(&empty);
        let mut found = Vec::new();
        for cell in view.cells {
            let at = cell.coordinate();
            let anomaly = match row.puts_at(&at).find(|put| put.puts.get(&at) == Some(&&cell.value)) {
                Some(put) => self
                    .hidden_by(view, row, &at, put)
                    .map(|by| Anomaly::Stale(put.operation.id, by)),
                None => Some(Anomaly::NeverWritten),
            };
            found.extend(anomaly.map(|anomaly| (at, anomaly)));
        }
        let is_absent = |at: &&Coordinate<'_>| view.cells.iter().all(|cell| cell.coordinate() != **at);
        for at in row.coordinates().filter(is_absent) {
            for put in row.puts_at(at).filter(|put| (view.known)(put)) {
                if !self.may_be_absent(view, row, at, put) {
                    found.push((*at, Anomaly::Lost(put.operation.id)));
                } else if view.returned.is_none() && self.hidden_by(view, row, at, put).is_some() {
                    report.count(STAYED_HIDDEN, 1);
                }
            }
        }
        for (at, anomaly) in found {
            let what = describe(view.table, view.row, &at, &anomaly);
            report.add_finding(PROPERTY, format!("{place}: {what}"), operations(&anomaly));
        }
    }

    /// A write that must hide the cell that `put` wrote.
    fn hidden_by(&self, view: &View<'a, '_>, row: &RowWrites<'a>, at: &Coordinate<'_>, put: &Write<'a>) -> Option<u64> {
        let is_limited = self.family(view.table, at).is_some_and(|f| f.max_versions.is_some());
        // A later write of a region that lacked the cell may be purged before they meet.
        let is_never_purged = !is_limited && !row.touching(at).any(|write| write.deletes_at(at));
        let is_ordered_everywhere = is_never_purged || put.operation.call >= self.recovery.linked_since;
        let hides = |later: &&Write<'a>| {
            // An eviction leaves no trace that could hide the overwritten cell in another region.
            let had = (!is_limited || later.deletes_at(at)) && self.had(later.operation, view.row, at, put);
            let had = had && !self.may_overtake(view, at, put, later.operation);
            (had || (is_ordered_everywhere && self.precedes(put.operation, later.operation))) && (view.known)(later)
        };
        row.touching(at).find(hides).map(|later| later.operation.id)
    }

    /// Whether the region of `later` had the cell of `put` when `later` was called.
    fn had(&self, later: &Operation, row: &Octets, at: &Coordinate<'_>, put: &Write<'a>) -> bool {
        let readers = put.puts.get(at).and_then(|value| self.readers.get(&(row, *value)));
        let mut witnesses = readers.into_iter().flatten().chain([&put.operation]);
        witnesses.any(|witness| witness.end() < later.call && self.share_a_log(witness, later))
    }

    /// Whether a copy may have brought a third region a cell that it never had, after it purged the delete `later`. The
    /// deleting region's own copy hides the cell before the sync round ends.
    fn may_overtake(&self, view: &View<'a, '_>, at: &Coordinate<'_>, put: &Write<'a>, later: &Operation) -> bool {
        let (writer, deleter) = (&put.operation.region, &later.region);
        let readers = put.puts.get(at).and_then(|value| self.readers.get(&(view.row, *value)));
        let mut readers = readers.into_iter().flatten();
        let had = (view.known)(put) || readers.any(|read| read.region == view.region && read.end() < later.call);
        view.returned
            .is_some_and(|returned| returned < self.recovery.linked_since)
            && (writer != deleter && view.region != writer && view.region != deleter)
            && !had
    }

    /// Whether anything explains an empty coordinate although the region has applied `put`.
    fn may_be_absent(&self, view: &View<'a, '_>, row: &RowWrites<'a>, at: &Coordinate<'_>, put: &Write<'a>) -> bool {
        let family = self.family(view.table, at);
        // A clock that is ahead hides the cells of a family with a TTL from reads.
        let may_expire = view.returned.is_some() && family.is_some_and(Family::may_expire);
        let removes = |write: &Write<'a>| {
            let is_salvaged = write
                .puts
                .get(at)
                .is_some_and(|value| self.is_salvaged(view.row, value));
            (is_salvaged || write.deletes_at(at))
                && view.returned.is_none_or(|returned| write.operation.call <= returned)
                && !self.precedes(write.operation, put.operation)
        };
        may_expire || beyond_limit(row, family, at) || row.touching(at).any(removes)
    }

    /// A tablet summarizes its purged deletes by row, so any later delete in the row explains a salvaged cell.
    fn check_salvage(&self, report: &mut Report) {
        for (name, cell) in &self.recovery.salvaged {
            report.count(SALVAGED, 1);
            let at = cell.coordinate();
            let mut rows = self.evidence.writes.rows().filter(|(_, row, _)| *row == name);
            let is_explained = rows.any(|(_, _, row)| {
                let mut puts = row.puts_at(&at).filter(|put| put.puts.get(&at) == Some(&&cell.value));
                puts.any(|put| {
                    let mut deletes = row.writes.iter().filter(|write| !write.deletes.is_empty());
                    deletes.any(|delete| !self.precedes(delete.operation, put.operation))
                })
            });
            if !is_explained {
                let what = format!("{name:?} {cell:?} is salvaged, but was never written or no delete explains it");
                report.add_finding(PROPERTY, what, []);
            }
        }
    }

    /// Compares the regions with each other, and the rows whose result is certain with the oracle.
    fn check_exact_rows(&self, report: &mut Report) {
        let evidence = self.evidence;
        let mut exact = Vec::new();
        for (table, name, row) in evidence.writes.rows() {
            let at_risk = row
                .writes
                .iter()
                .filter(|write| write.certain && !self.is_durable(write));
            report.count(AT_RISK, at_risk.count() as u64);
            if self.is_exact(table, row) {
                exact.push(name);
            }
        }
        let mut history = evidence.history.clone();
        let is_range = |operation: &Operation| matches!(operation.action, Action::DeleteRange { .. });
        history.operations.retain(|o| is_range(o) || exact.contains(&&o.row));
        let evidence = Evidence {
            history: &history,
            writes: Writes::of(&history, evidence.plan),
            ..*evidence
        };
        converged::check(&evidence, report);
    }

    /// Whether the row has the same result whenever the regions purge and exchange its entries.
    fn is_exact(&self, table: &str, row: &RowWrites<'a>) -> bool {
        let is_safe = |write: &Write<'a>| {
            self.is_durable(write) && !self.is_lost_between(&write.operation.region, 0, write.operation.end())
        };
        let is_unlimited = |at| {
            self.family(table, at)
                .is_none_or(|family| family.max_versions.is_none())
        };
        let has_one_origin = row
            .writes
            .windows(2)
            .all(|w| w[0].operation.region == w[1].operation.region);
        let has_deletes = row.writes.iter().any(|write| !write.deletes.is_empty());
        row.writes.iter().all(is_safe) && (!has_deletes || (has_one_origin && row.coordinates().all(is_unlimited)))
    }

    /// Whether the write was acknowledged, and reached disks that were not lost.
    fn is_durable(&self, write: &Write<'a>) -> bool {
        let operation = write.operation;
        let survives = |loss: &Loss| {
            let is_at_risk =
                loss.region == operation.region && loss.since <= operation.end() && operation.call <= loss.at;
            let mut promises = self.evidence.history.watermarks.iter();
            let readers = write
                .puts
                .values()
                .filter_map(|value| self.readers.get(&(&operation.row, *value)));
            !is_at_risk
                || promises.any(|promise| self.covers(promise, operation))
                || readers.flatten().any(|reader| reader.region != loss.region)
        };
        write.certain && self.recovery.losses.iter().all(survives)
    }

    /// Whether the peer was reported to have the write. A report after a loss says nothing about the lost writes.
    fn covers(&self, promise: &Watermark, write: &Operation) -> bool {
        let lag = promise.lag_ms.map_or(Nanos::MAX, |ms| ms.saturating_mul(1_000_000));
        write.end().saturating_add(self.evidence.plan.clock_margin) < promise.call.saturating_sub(lag)
            && promise.origin == write.region
            && !self.is_lost_between(&write.region, write.call, promise.returned)
    }

    /// Whether `a` certainly has the lower commit timestamp.
    fn precedes(&self, a: &Operation, b: &Operation) -> bool {
        let margin = if self.share_a_log(a, b) {
            0
        } else {
            self.evidence.plan.clock_margin
        };
        a.end().saturating_add(margin) < b.call
    }

    /// Whether `later` was served by the same region as `earlier`, with no loss in between.
    fn share_a_log(&self, earlier: &Operation, later: &Operation) -> bool {
        earlier.region == later.region && !self.is_lost_between(&later.region, earlier.call, later.end())
    }

    fn is_lost_between(&self, region: &str, from: Nanos, until: Nanos) -> bool {
        let mut losses = self.recovery.losses.iter();
        losses.any(|loss| (from..=until).contains(&loss.at) && loss.region == region)
    }

    fn is_salvaged(&self, row: &Octets, value: &Octets) -> bool {
        let mut all = self.recovery.salvaged.iter();
        all.any(|(of, cell)| of == row && cell.value == *value)
    }

    fn family(&self, table: &str, at: &Coordinate<'_>) -> Option<&'a Family> {
        self.evidence.history.family(table, at.0)
    }
}
