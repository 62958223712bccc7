//! Decides which cells of a column are visible: conflict resolution, tombstones, version limits, expiry and filters.

use super::{Run, Scanner, Step};
use crate::api::error::EngineError;
use crate::key;
use crate::read::iterator::{EntryIterator, skip_to};
use crate::read::replay::Outcome;
use tidemark_base::commit_ts::COMMIT_TS_BYTES;
use tidemark_base::{CommitTs, FamilyId};

impl<S: EntryIterator> Scanner<S> {
    /// Consumes all entries of a coordinate and decides whether to return the cell. The scanner must be at the
    /// coordinate's winning entry.
    pub(super) fn coordinate(&mut self, timestamp: i64, commit_ts: CommitTs) -> Result<Step, EngineError> {
        let family = &self.plan.families[self.row.family.expect("a family was entered before its cells")];
        let limited = self.visibility.is_limited();
        if timestamp > self.plan.timestamps.to && !limited {
            self.skip_to_timestamp();
            return Ok(Step::Continue);
        }
        // Timestamps descend, so the rest of the column is out of range or expired too.
        if timestamp < self.plan.timestamps.from || family.expired(timestamp, self.now_micros) {
            self.column.done = true;
            return Ok(Step::Continue);
        }
        if timestamp <= self.plan.timestamps.to {
            self.idle_rows = 0;
        }
        let cells = if limited { 0 } else { self.iter.run() };
        let (key, value) = self.iter.entry().expect("the caller has just read this entry");
        if cells > 0 {
            self.run = Run {
                cells,
                consumed: 0,
                key_bytes: key.len(),
            };
            return Ok(Step::Continue);
        }
        self.cell.is_hidden = self.visibility.next_cell(timestamp, commit_ts) != Outcome::Visible;
        let is_returned = !self.cell.is_hidden || self.visibility.undone.is_some();
        let is_selected = is_returned && timestamp <= self.plan.timestamps.to;
        let copied = is_selected && self.needs_value();
        self.cell.value.clear();
        if copied {
            self.cell.value.extend_from_slice(&value[1..]);
        }
        self.cell.coordinate.clear();
        self.cell
            .coordinate
            .extend_from_slice(&key[..key.len() - COMMIT_TS_BYTES - key::DIGEST_BYTES]);
        if self.cell.is_hidden
            && self.iter.placement().series
            && let Some(tombstone) = self.visibility.skippable(timestamp, commit_ts)
        {
            self.iter.skip_deleted(tombstone);
        }
        self.consume_coordinate(timestamp, commit_ts)?;
        self.column.done = self.visibility.is_column_full();
        if !is_selected {
            return Ok(Step::Continue);
        }
        self.column.latest += 1;
        self.column.done |= self.plan.latest.is_some_and(|n| self.column.latest >= n);
        let family = &self.plan.families[self.row.family.expect("the family is unchanged")];
        if !self
            .plan
            .values
            .matches(family, &self.column.qualifier, &self.cell.value)?
        {
            return Ok(Step::Continue);
        }
        self.cell.timestamp = timestamp;
        self.cell.commit_ts = commit_ts;
        Ok(Step::Cell)
    }

    /// Returns the next matching cell of the run. At the end of the run or column, moves the iterator past it. Runs are
    /// used only without version limits, so each cell is decided independently.
    pub(super) fn next_in_run(&mut self) -> Result<Step, EngineError> {
        let Some(family) = self.row.family.map(|at| &self.plan.families[at]) else {
            return Ok(Step::RowEnd);
        };
        while !self.column.done {
            self.cell.value.clear();
            let Some((timestamp, commit_ts)) = self.iter.run_cell(self.run.consumed, &mut self.cell.value) else {
                // `latest` counts cells whether or not they pass the value filter.
                let comparison = self.plan.values.comparison(family, &self.column.qualifier);
                match comparison.filter(|_| self.plan.latest.is_none()) {
                    Some(comparison) => self.iter.finish_run(self.run.consumed, comparison),
                    None => self.iter.skip_run(self.run.consumed),
                }
                self.run = Run::default();
                return Ok(Step::Continue);
            };
            if timestamp < self.plan.timestamps.from || family.expired(timestamp, self.now_micros) {
                self.column.done = true;
                break;
            }
            self.run.consumed += 1;
            self.visited += (self.run.key_bytes + self.cell.value.len()) as u64;
            self.cell.is_hidden =
                self.visibility.ignores_cell(commit_ts) || self.visibility.deleted_at(timestamp, commit_ts).is_some();
            if self.cell.is_hidden && self.visibility.undone.is_none() {
                if self.run.consumed == self.run.cells
                    && let Some(tombstone) = self.visibility.skippable(timestamp, commit_ts)
                {
                    self.iter.skip_deleted(tombstone);
                }
                continue;
            }
            self.column.latest += 1;
            self.column.done = self.plan.latest.is_some_and(|n| self.column.latest >= n);
            if self
                .plan
                .values
                .matches(family, &self.column.qualifier, &self.cell.value)?
            {
                self.cell.timestamp = timestamp;
                self.cell.commit_ts = commit_ts;
                return Ok(Step::Cell);
            }
        }
        self.iter.skip_column();
        self.column.done = false;
        self.run = Run::default();
        Ok(Step::Continue)
    }

    fn needs_value(&self) -> bool {
        !self.plan.strip_values || !self.plan.values.is_any()
    }

    fn skip_to_timestamp(&mut self) {
        if let Some(family) = self.row.family {
            let family = self.plan.families[family].id;
            key::column_start(&mut self.scratch, &self.row.prefix, family, &self.column.qualifier);
            key::push_timestamp(&mut self.scratch, self.plan.timestamps.to);
            skip_to(
                &mut self.iter,
                &self.scratch,
                &mut self.visited,
                &mut self.seek_heuristic,
            );
        }
    }

    /// Moves past all entries of the coordinate. Under a limit, the overwritten ones may have evicted other cells.
    fn consume_coordinate(&mut self, timestamp: i64, winner: CommitTs) -> Result<(), EngineError> {
        let family = &self.plan.families[self.row.family.expect("a family was entered before its cells")];
        let mut commit_ts = winner;
        loop {
            self.iter.next();
            let Some((key, value)) = self.iter.entry() else {
                return self.iter.status();
            };
            if !key.starts_with(&self.cell.coordinate) {
                return Ok(());
            }
            self.visited += (key.len() + value.len()) as u64;
            let next = commit_ts_of(key).ok_or_else(|| self.iter.corruption("truncated cell key".to_owned()))?;
            if next == commit_ts {
                return Err(self.iter.corruption(conflict_message(
                    &self.row.row,
                    family.id,
                    &self.column.qualifier,
                    timestamp,
                    commit_ts,
                )));
            }
            commit_ts = next;
            // An entry of an earlier epoch can have a greater hlc than the winner.
            if self.visibility.is_limited() && !self.visibility.ignores_cell(commit_ts) {
                self.visibility.next_cell(timestamp, commit_ts);
            }
        }
    }
}

/// Extracts the commit timestamp from a cell key.
fn commit_ts_of(key: &[u8]) -> Option<CommitTs> {
    let end = key.len().checked_sub(key::DIGEST_BYTES)?;
    let bytes: &[u8; COMMIT_TS_BYTES] = key.get(end.checked_sub(COMMIT_TS_BYTES)?..end)?.try_into().ok()?;
    Some(CommitTs::decode(&bytes.map(|b| !b)))
}

/// The corruption message for two values with the same coordinate and commit timestamp (R5).
pub(crate) fn conflict_message(
    row: &[u8],
    family: FamilyId,
    qualifier: &[u8],
    timestamp: i64,
    commit_ts: CommitTs,
) -> String {
    format!(
        "two values with the same commit timestamp {commit_ts:?} at row {:?}, family {family}, qualifier {:?}, \
         timestamp {timestamp}",
        bytes::Bytes::copy_from_slice(row),
        bytes::Bytes::copy_from_slice(qualifier)
    )
}
