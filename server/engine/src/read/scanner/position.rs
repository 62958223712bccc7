//! Moves the scanner between the families of a row, and to the position where a read resumes (ADR 27).
//!
//! Families are stored in the order of their IDs, which are hashes, and returned in the order of their names. The
//! scanner therefore seeks backwards in a row where the two orders disagree. It remembers which families it has passed
//! without finding an entry, so absent families cost few seeks.

use super::{Scanner, Step};
use crate::key;
use crate::read::iterator::{EntryIterator, skip_to};
use crate::read::plan::Plan;
use bytes::Bytes;
use std::cmp::Ordering;
use tidemark_base::FamilyId;
use tidemark_base::resume::CellPosition;

/// Which of the plan's families remain to be read in the current row.
#[derive(Default)]
pub(super) struct FamilyWalk {
    /// One flag per family, by its index in the plan: true if the family has been read, or the row has no entry of it.
    finished: Vec<bool>,
    /// The index of the family from whose start the iterator has moved forwards.
    origin: usize,
    /// The number of finished families at the start of [`Plan::by_name`].
    named: usize,
}

impl FamilyWalk {
    fn reset(&mut self, families: usize) {
        self.finished.clear();
        self.finished.resize(families, false);
        (self.origin, self.named) = (0, 0);
    }

    /// Notes that the iterator has reached family `found`, or the end of the row. Returns the family to read next.
    fn next(&mut self, plan: &Plan, found: Option<FamilyId>) -> Option<usize> {
        let is_passed = |at: &usize| found.is_none_or(|found| plan.families[*at].id < found);
        for at in (self.origin..plan.families.len()).take_while(is_passed) {
            self.finished[at] = true;
        }
        while self.finished[*plan.by_name.get(self.named)?] {
            self.named += 1;
        }
        self.origin = plan.by_name[self.named];
        Some(self.origin)
    }
}

/// The cell after which a read continues.
pub(super) struct Resume {
    pub(super) row: Bytes,
    pub(super) cell: CellPosition,
    /// The end of the plan's time range, which is lowered while the interrupted column is read.
    pub(super) timestamp_max: i64,
}

impl<S: EntryIterator> Scanner<S> {
    /// At the start of a row: selects the families to read, which in a resumed row exclude those already returned.
    pub(super) fn begin_families(&mut self) {
        self.row.family = None;
        self.row.walk.reset(self.plan.families.len());
        let Some(resume) = self.resume.as_ref().filter(|resume| resume.row == self.row.row) else {
            return;
        };
        self.row.cells_returned = resume.cell.cells;
        let is_full = self.plan.cells_per_row.is_some_and(|n| resume.cell.cells >= n);
        for (family, finished) in self.plan.families.iter().zip(&mut self.row.walk.finished) {
            *finished = is_full || family.name < resume.cell.family;
        }
    }

    /// At the first entry of family `found`, or past the end of the row: enters or moves to the next family by name.
    pub(super) fn next_family(&mut self, found: Option<FamilyId>) -> Step {
        self.restore_time_range();
        self.row.family = None;
        let Some(at) = self.row.walk.next(&self.plan, found) else {
            return Step::RowEnd;
        };
        let family = self.plan.families[at].id;
        if found == Some(family) {
            self.enter_family(at);
            return Step::Continue;
        }
        key::family_start(&mut self.scratch, &self.row.prefix, family);
        if found.is_some_and(|found| found < family) {
            skip_to(
                &mut self.iter,
                &self.scratch,
                &mut self.visited,
                &mut self.seek_heuristic,
            );
        } else {
            self.iter.seek(&self.scratch);
        }
        Step::Continue
    }

    /// Skips the rest of the current family.
    pub(super) fn skip_family(&mut self, family: FamilyId) -> Step {
        if let Some(at) = self.row.family {
            self.row.walk.finished[at] = true;
        }
        self.next_family(Some(family))
    }

    /// Skips, at the start of a column, what was returned before the read resumed. The column's tombstones precede its
    /// cells, so the interrupted column is entered at its start, and the lowered time range causes the seek.
    ///
    /// Returns a seek target if the column is to be left for a later one.
    pub(super) fn resume_column(&mut self) -> Option<Bytes> {
        self.restore_time_range();
        let family = &self.plan.families[self.row.family?];
        let is_here = |resume: &&Resume| resume.row == self.row.row && resume.cell.family == family.name;
        let cell = &self.resume.as_ref().filter(is_here)?.cell;
        match self.column.qualifier[..].cmp(&cell.qualifier) {
            Ordering::Less => return Some(cell.qualifier.clone()),
            Ordering::Greater => {}
            Ordering::Equal if !self.plan.qualifiers.may_select(family.id, &cell.qualifier) => {}
            Ordering::Equal => {
                let is_full = self.plan.latest.is_some_and(|n| cell.versions >= n);
                self.column.done = is_full || cell.timestamp == i64::MIN;
                self.column.latest = self.plan.latest.map_or(0, |_| cell.versions);
                self.plan.timestamps.to = self.plan.timestamps.to.min(cell.timestamp.saturating_sub(1));
            }
        }
        None
    }

    /// Undoes the effect of [`Scanner::resume_column`] on the plan.
    pub(super) fn restore_time_range(&mut self) {
        if let Some(resume) = &self.resume {
            self.plan.timestamps.to = resume.timestamp_max;
        }
    }
}
