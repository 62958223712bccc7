//! Reads the change log from a position.
//!
//! A position that was reached in this log has a hint, and continues exactly. Any other is found by its frontier. For
//! example, a reader has east's changes through 4 and west's through 2, and moves to west:
//!
//! ```text
//! west's log    west 2   east 1   west 3   east 4   east 5
//! greatest      0, 2     1, 2     1, 3     4, 3     5, 3       east, west
//!                               ^ the last mark that the position covers
//! delivered                       west 3            east 5
//! ```
//! If `west 3` has been trimmed, the position does not cover the `trimmed` mark, and the reader has a gap.

use super::log::ChangeLog;
use super::position::ChangePosition;
use super::record::Record;
use super::snapshot::SnapshotPage;
use super::{Frontier, raise_all};
use crate::peer::status::ReplicationState;
use crate::sync::state::SyncState;
use std::sync::Arc;
use tidemark_base::codec::Malformed;
use tidemark_base::{
    ClusterVersion, CommitTs, Hlc, MutationRef, PackedBatch, RowRange, RowRef, TableSchema, TabletId, TimestampRange,
};
use tidemark_engine::{CancelCheck, Engine, EngineError};
use tidemark_records::ChangeMark;
use tidemark_records::change_gap::Cause;
use tidemark_runtime::mutant;

/// The records that one page reads, unless a single one is larger.
const RECORDS_BYTES: usize = 256 << 10;
/// A page ends once its rows have about this size as messages.
const PAGE_BYTES: usize = 1 << 20;
/// The size of a mutation's message, apart from its qualifier and value.
const MUTATION_BYTES: usize = 32;

/// What one read may do.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChangeRead {
    /// Pass a gap, and plan a snapshot of the cells that were written during the gap.
    pub heals_gaps: bool,
    /// Read no page of a snapshot, because the reader is busy with the logs of other tablets.
    pub is_log_only: bool,
}

/// Some rows of a batch in the log.
#[derive(Clone, Debug)]
pub struct LoggedRows {
    /// A range delete in it can reach beyond the position's rows.
    pub batch: PackedBatch,
    /// The index and the commit timestamp of each row to deliver, ascending.
    pub rows: Vec<(usize, CommitTs)>,
}

/// Changes of the position's rows that the log cannot supply.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ChangeGap {
    /// The timestamps of the cells.
    pub timestamps: TimestampRange,
    pub(super) cause: Cause,
    hlc: Hlc,
}

impl ChangeGap {
    /// When the changes were made, and why they are missing.
    pub fn cause(&self) -> String {
        let time = jiff::Timestamp::from_millisecond(self.hlc.ms() as i64).unwrap_or_default();
        match self.cause {
            Cause::Trimmed => format!("the log has only the changes that the region applied after {time:.3}"),
            Cause::Copy => format!("cells were copied from a peer at {time:.3}"),
            Cause::Relink => format!("the reader was in a region that had no link with this one until {time:.3}"),
            Cause::Repair => format!("cells were repaired at {time:.3}"),
            Cause::Restore => format!("cells were loaded from a backup at {time:.3}"),
            Cause::Discard => format!("writes of a peer were discarded from the quarantine at {time:.3}"),
        }
    }
}

/// The result of one read or wait.
#[derive(Clone, Debug)]
pub struct ChangePage {
    /// The position after this page.
    pub position: ChangePosition,
    /// The rows from the log.
    pub logged: Vec<LoggedRows>,
    /// If the reader heals gaps, its position now asks for a snapshot. Otherwise the page ends before the gap.
    pub gap: Option<ChangeGap>,
    /// The next entries of a snapshot.
    pub snapshot: Option<SnapshotPage>,
    /// The reader has every change that the tablet had applied by this time.
    pub read_through: Hlc,
    /// The reader has every change that this region and its peers had committed by this time.
    pub complete_through: Hlc,
    /// Another read would make progress at once.
    pub has_more: bool,
    /// The position is before the end of the log.
    pub is_behind: bool,
}

impl ChangePage {
    pub(super) fn empty(position: ChangePosition) -> ChangePage {
        ChangePage {
            position,
            logged: Vec::new(),
            gap: None,
            snapshot: None,
            read_through: Hlc::MIN,
            complete_through: Hlc::MIN,
            has_more: false,
            is_behind: false,
        }
    }
}

/// The state of a tablet after one apply.
pub(crate) struct LogView {
    pub(crate) tablet: TabletId,
    pub(crate) log: Arc<ChangeLog>,
    pub(crate) frontier: Frontier,
    pub(crate) hlc_max: Hlc,
    pub(super) purge_horizon: Hlc,
    pub(super) sync: Arc<SyncState>,
    /// Every region can read a position that has the fields of [`ClusterVersion::BOUNDED_HEALS`].
    pub(super) has_bounded_heals: bool,
    /// A sync round or a restore is running. Each of its steps would start a snapshot again, so snapshots wait.
    pub(crate) is_loading: bool,
}

impl LogView {
    /// `None` if the log is off, or if a schema change lies between `state` and `schema`.
    pub(crate) fn of(
        tablet: TabletId,
        range: &RowRange,
        state: &ReplicationState,
        sync: Arc<SyncState>,
        schema: &TableSchema,
    ) -> Option<LogView> {
        if schema.changes_ms.is_none() || schema.revision != state.schema_revision {
            return None;
        }
        Some(LogView {
            tablet,
            log: state.changes.clone()?,
            frontier: state.frontier(schema, range),
            hlc_max: state.hlc_max,
            purge_horizon: state.purge_horizon.hlc,
            sync,
            has_bounded_heals: schema.versions.shared >= ClusterVersion::BOUNDED_HEALS,
            is_loading: schema.sync.is_some() || schema.restore.is_some(),
        })
    }

    pub(super) fn has_more(&self, position: &ChangePosition) -> bool {
        self.is_behind(position) || (position.has_snapshot() && !self.is_loading)
    }

    fn is_behind(&self, position: &ChangePosition) -> bool {
        !position.is_at(&self.log.last) && !position.is_backfill()
    }

    /// Sets what follows from the page's position.
    pub(crate) fn finish(&self, mut page: ChangePage) -> ChangePage {
        let position = &mut page.position;
        if std::mem::take(&mut position.is_new) {
            position.move_to(&self.log.last);
        }
        if position.is_backfill() {
            // The reader learns which writes this region has, before it gets the first cell from here.
            position.frontier = self.frontier.clone();
        } else if position.is_at(&self.log.last) {
            // The frontier holds only at the end of the log. Earlier records have their own.
            raise_all(&mut position.frontier, &self.frontier);
            self.settle(position);
        }
        let through = self.frontier.keys().map(|region| position.through(*region));
        page.complete_through = Hlc(through.min().unwrap_or(0)).min(self.hlc_max);
        page.is_behind = self.is_behind(position);
        page.has_more = self.has_more(position);
        page
    }

    /// Reads the next records. INV-164: only a reader at the end of the log also gets the next entries of a snapshot.
    pub(crate) fn read(
        &self,
        engine: &dyn Engine,
        position: ChangePosition,
        read: ChangeRead,
        should_continue: CancelCheck<'_>,
    ) -> Result<ChangePage, EngineError> {
        let mut page = ChangePage::empty(position);
        if !page.position.is_new && self.locate(engine, &mut page, read.heals_gaps)? {
            self.read_records(engine, &mut page, read.heals_gaps)?;
            if !self.is_behind(&page.position) && !self.is_loading && !read.is_log_only {
                page.snapshot = self.read_snapshot(engine, &mut page.position, should_continue)?;
            }
        }
        Ok(self.finish(page))
    }

    /// Gives the position a hint in this log. Returns false if a gap prevents that.
    fn locate(&self, engine: &dyn Engine, page: &mut ChangePage, heals_gaps: bool) -> Result<bool, EngineError> {
        let log = &self.log;
        let position = &mut page.position;
        let is_of_this_log = match position.hint {
            Some(hint) if (log.trimmed.seq..=log.last.seq).contains(&hint.seq) => {
                position.is_at(&log.mark(engine, hint.seq)?)
            }
            _ => false,
        };
        if !is_of_this_log {
            self.adopt_snapshots(position);
        }
        if position.is_backfill() {
            position.move_to(&log.last);
            return Ok(true);
        }
        if is_of_this_log {
            return Ok(true);
        }
        if position.covers(&log.trimmed) || mutant!(TrimmedChangesSkipped) {
            position.move_to(&log.last_mark_where(engine, |mark| position.covers(mark))?);
            return Ok(true);
        }
        let gap = ChangeGap {
            timestamps: TimestampRange::ALL,
            cause: Cause::Trimmed,
            hlc: Hlc(log.trimmed.hlc),
        };
        page.report_gap(gap);
        if heals_gaps {
            self.plan_heal(&mut page.position, &gap, &log.trimmed);
            page.position.move_to(&log.trimmed);
        }
        Ok(heals_gaps)
    }

    fn read_records(&self, engine: &dyn Engine, page: &mut ChangePage, heals_gaps: bool) -> Result<(), EngineError> {
        let next = page.position.hint.map_or(0, |hint| hint.seq) + 1;
        if next > self.log.last.seq {
            return Ok(());
        }
        let mut room = PAGE_BYTES;
        for record in self.log.records(engine, next, RECORDS_BYTES)? {
            if let Some(gap) = record.gap
                && page.position.is_affected_by(&gap)
            {
                let gap = ChangeGap {
                    timestamps: TimestampRange {
                        from: gap.from,
                        to: gap.to,
                    },
                    cause: gap.cause(),
                    hlc: Hlc(gap.hlc),
                };
                page.report_gap(gap);
                if !heals_gaps {
                    break;
                }
                self.plan_heal(&mut page.position, &gap, &record.mark);
            }
            if !page.add_rows(&record, &mut room).map_err(unreadable)? {
                break;
            }
            page.position.move_to(&record.mark);
            page.read_through = Hlc(record.mark.hlc);
        }
        Ok(())
    }
}

impl ChangePage {
    fn report_gap(&mut self, gap: ChangeGap) {
        let earlier = self.gap.map_or(gap.timestamps, |earlier| earlier.timestamps);
        self.gap = Some(ChangeGap {
            timestamps: gap.timestamps.hull(earlier),
            ..gap
        });
    }

    /// Adds the rows that the reader lacks. Returns false if `room` has run out before the last one.
    fn add_rows(&mut self, record: &Record, room: &mut usize) -> Result<bool, Malformed> {
        let position = &mut self.position;
        let done = position.hint.map_or(0, |hint| hint.rows);
        let mut seen = 0;
        for part in record.parts()? {
            let mut rows = Vec::new();
            let mut is_full = false;
            for (index, row) in part.batch.rows().enumerate() {
                let commit_ts = part.commit_ts(index);
                let is_lacking = commit_ts.hlc.0 > position.through(commit_ts.region.0.into());
                if seen >= done && is_lacking && row.overlaps(position.rows()) {
                    is_full = *room == 0;
                    if is_full {
                        break;
                    }
                    *room = room.saturating_sub(message_bytes(&row));
                    rows.push((index, commit_ts));
                }
                seen += 1;
            }
            if !rows.is_empty() {
                let batch = part.batch;
                self.logged.push(LoggedRows { batch, rows });
            }
            if is_full {
                position.hint.get_or_insert_default().rows = seen;
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn message_bytes(row: &RowRef<'_>) -> usize {
    let of_mutation = |mutation| match mutation {
        MutationRef::Put { qualifier, value, .. } => MUTATION_BYTES + qualifier.len() + value.len(),
        MutationRef::Delete { .. } => 2 * MUTATION_BYTES,
    };
    match row {
        RowRef::Mutation { row, mutations } => row.len() + mutations.clone().map(of_mutation).sum::<usize>(),
        RowRef::RangeDelete { start, end, .. } => start.len() + end.map_or(0, <[u8]>::len) + 2 * MUTATION_BYTES,
    }
}

impl ChangeLog {
    /// At least the record `from`. `Cancelled` if a later trim has removed it.
    pub(super) fn records(&self, engine: &dyn Engine, from: u64, bytes_max: usize) -> Result<Vec<Record>, EngineError> {
        debug_assert!(
            self.trimmed.seq < from && from <= self.last.seq,
            "record {from} is not in the log"
        );
        let mut records = Vec::new();
        for (seq, stored) in (from..=self.last.seq).zip(engine.changes(from, bytes_max)?) {
            if stored.seq != seq {
                break;
            }
            records.push(Record::decode(&stored.bytes).map_err(unreadable)?);
        }
        if records.is_empty() {
            return Err(EngineError::Cancelled);
        }
        Ok(records)
    }

    pub(super) fn mark(&self, engine: &dyn Engine, seq: u64) -> Result<ChangeMark, EngineError> {
        debug_assert!(
            (self.trimmed.seq..=self.last.seq).contains(&seq),
            "mark {seq} is not in the log"
        );
        match [&self.trimmed, &self.last].into_iter().find(|mark| mark.seq == seq) {
            Some(mark) => Ok(mark.clone()),
            None => Ok(self.records(engine, seq, 0)?.swap_remove(0).mark),
        }
    }

    /// The last mark that passes `test`, or else `trimmed`. No mark may pass after one that fails.
    pub(super) fn last_mark_where(
        &self,
        engine: &dyn Engine,
        test: impl Fn(&ChangeMark) -> bool,
    ) -> Result<ChangeMark, EngineError> {
        let mut found = self.trimmed.clone();
        let mut failing = self.last.seq + 1;
        while failing - found.seq > 1 {
            let mark = self.mark(engine, found.seq.midpoint(failing))?;
            if test(&mark) {
                found = mark;
            } else {
                failing = mark.seq;
            }
        }
        Ok(found)
    }
}

pub(super) fn unreadable(error: Malformed) -> EngineError {
    EngineError::Inconsistent(format!("a record of the change log: {}", error.0))
}
