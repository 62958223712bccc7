//! Reads the change log from a position, and the snapshots that replace what the log lacks.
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
use super::{Frontier, raise_all};
use crate::peer::status::ReplicationState;
use crate::sync::state::SyncState;
use std::sync::Arc;
use tidemark_base::codec::Malformed;
use tidemark_base::{
    CommitTs, Hlc, MutationRef, PackedBatch, RegionId, RowRange, RowRef, TableSchema, TabletId, TimestampRange,
};
use tidemark_engine::entry_batch::{EntryBatch, narrowed_cursor};
use tidemark_engine::{CancelCheck, Engine, EngineError, EntrySpec};
use tidemark_records::ChangeMark;
use tidemark_records::change_gap::Cause;
use tidemark_records::change_position::Snapshot;
use tidemark_runtime::mutant;

/// The records that one page reads, unless a single one is larger.
const RECORDS_BYTES: usize = 256 << 10;
/// A page ends once its rows have about this size as messages.
const PAGE_BYTES: usize = 1 << 20;
/// The size of a mutation's message, apart from its qualifier and value.
const MUTATION_BYTES: usize = 32;
/// The stored size of one page of a snapshot. Its messages are about ten times as large.
const SNAPSHOT_BYTES: usize = 128 << 10;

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
    cause: Cause,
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

/// The end of a snapshot that has healed a gap.
#[derive(Clone, Debug, PartialEq)]
pub struct SnapshotEnd {
    /// The snapshot's number.
    pub id: u64,
    /// The timestamps that it covered.
    pub timestamps: TimestampRange,
    /// It had every live cell that each region wrote through this hlc.
    pub through: Vec<(RegionId, Hlc)>,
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
    /// A snapshot's number and its next entries.
    pub snapshot: Option<(u64, EntryBatch)>,
    /// Set after its last entries.
    pub snapshot_end: Option<SnapshotEnd>,
    /// The reader has every change that the tablet had applied by this time.
    pub read_through: Hlc,
    /// It has every change that this region and its peers had committed by this time.
    pub complete_through: Hlc,
    /// Another read would make progress at once.
    pub has_more: bool,
}

impl ChangePage {
    pub(super) fn empty(position: ChangePosition) -> ChangePage {
        ChangePage {
            position,
            logged: Vec::new(),
            gap: None,
            snapshot: None,
            snapshot_end: None,
            read_through: Hlc::MIN,
            complete_through: Hlc::MIN,
            has_more: false,
        }
    }
}

/// The state of a tablet after one apply.
pub(crate) struct LogView {
    pub(crate) tablet: TabletId,
    pub(crate) log: Arc<ChangeLog>,
    pub(crate) frontier: Frontier,
    pub(crate) hlc_max: Hlc,
    sync: Arc<SyncState>,
    /// A sync round or a restore is running. Each of its steps would start a snapshot again, so snapshots wait.
    pub(crate) is_loading: bool,
}

impl LogView {
    /// `None` if the log is off, or if a schema change lies between `state` and `schema`.
    pub(crate) fn of(
        (tablet, range): (TabletId, &RowRange),
        (state, sync): (&ReplicationState, Arc<SyncState>),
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
            sync,
            is_loading: schema.sync.is_some() || schema.restore.is_some(),
        })
    }

    pub(super) fn has_more(&self, position: &ChangePosition) -> bool {
        !position.is_at(&self.log.last) || (position.has_snapshot() && !self.is_loading)
    }

    /// Sets what follows from the page's position.
    pub(crate) fn finish(&self, mut page: ChangePage) -> ChangePage {
        let position = &mut page.position;
        if std::mem::take(&mut position.is_new) {
            position.move_to(&self.log.last);
        }
        // The frontier holds only at the end of the log. Earlier records have their own.
        if position.is_at(&self.log.last) {
            raise_all(&mut position.frontier, &self.frontier);
        }
        let through = self.frontier.keys().map(|region| position.through(*region));
        page.complete_through = Hlc(through.min().unwrap_or(0)).min(self.hlc_max);
        page.has_more = self.has_more(position);
        page
    }

    /// Reads the next records, and the next entries of a snapshot. Doing both keeps a long snapshot from falling behind
    /// the log, and the order does not matter, because commit timestamps decide.
    pub(crate) fn read(
        &self,
        engine: &dyn Engine,
        position: ChangePosition,
        heals_gaps: bool,
        should_continue: CancelCheck<'_>,
    ) -> Result<ChangePage, EngineError> {
        let mut page = ChangePage::empty(position);
        if !page.position.is_new && self.locate(engine, &mut page, heals_gaps)? {
            self.read_records(engine, &mut page, heals_gaps)?;
            if !self.is_loading {
                self.read_snapshot(engine, &mut page, should_continue)?;
            }
        }
        Ok(self.finish(page))
    }

    /// Gives the position a hint in this log. Returns false if a gap prevents that.
    fn locate(&self, engine: &dyn Engine, page: &mut ChangePage, heals_gaps: bool) -> Result<bool, EngineError> {
        let (log, position) = (&self.log, &mut page.position);
        if let Some(hint) = position.hint
            && (log.trimmed.seq..=log.last.seq).contains(&hint.seq)
            && position.is_at(&log.mark(engine, hint.seq)?)
        {
            return Ok(true);
        }
        // What has been read of a snapshot may be of another region.
        if let Some(Snapshot { from, to, .. }) = position.snapshot {
            position.need_snapshot(TimestampRange { from, to }, false);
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
        let passes = page.pass_gap(gap, heals_gaps);
        if passes {
            page.position.move_to(&log.trimmed);
        }
        Ok(passes)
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
                if !page.pass_gap(gap, heals_gaps) {
                    break;
                }
            }
            if !page.add_rows(&record, &mut room).map_err(unreadable)? {
                break;
            }
            page.position.move_to(&record.mark);
            page.read_through = Hlc(record.mark.hlc);
        }
        Ok(())
    }

    /// The frontier, with the origins that send nothing more: former peers, and repairs (R25). Their cells can be
    /// deleted too. If a copy or a repair brings further ones, that is another gap.
    fn snapshot_frontier(&self) -> Frontier {
        let former = self.sync.peers.iter();
        let mut all = Frontier::from_iter(former.map(|(region, it)| (region.0.into(), it.greatest_received().0)));
        all.insert(u16::MAX.into(), self.hlc_max.0);
        all.extend(&self.frontier);
        all
    }

    fn read_snapshot(
        &self,
        engine: &dyn Engine,
        page: &mut ChangePage,
        should_continue: CancelCheck<'_>,
    ) -> Result<(), EngineError> {
        let position = &mut page.position;
        let Some(mut snapshot) = position.snapshot.take() else {
            return Ok(());
        };
        if snapshot.id == 0 {
            // Every delete through this hlc has been applied, so the snapshot has those that still count.
            snapshot.id = self.frontier.values().copied().min().unwrap_or(0).max(1);
            snapshot.frontier = self.snapshot_frontier();
            // The reader may have passed a gap in a region that is ahead. What has yet to arrive here must not be
            // skipped, because this snapshot lacks it.
            for (region, hlc) in &self.frontier {
                position.frontier.entry(*region).and_modify(|has| *has = *hlc.min(has));
            }
        } else if snapshot.tablet != self.tablet.0 {
            snapshot.cursor = narrowed_cursor(&snapshot.cursor);
        }
        let Snapshot { from, to, id, .. } = snapshot;
        let timestamps = TimestampRange { from, to };
        let spec = EntrySpec {
            rows: position.rows().clone(),
            times: timestamps,
            after_hlc: Hlc::MIN,
            whole_row: &|_| true,
            through_hlc: Hlc::MAX,
            bytes_target: SNAPSHOT_BYTES,
            bytes_max: SNAPSHOT_BYTES,
            blocks_bytes: 0,
        };
        let entries = engine.read_entries(&spec, &snapshot.cursor, should_continue)?;
        page.snapshot = Some((id, entries.entry_batch));
        if let Some(cursor) = entries.next {
            snapshot.cursor = cursor;
            snapshot.tablet = self.tablet.0;
            position.snapshot = Some(snapshot);
        } else if snapshot.heals_gap {
            let through = snapshot.frontier.into_iter().filter(|(_, hlc)| *hlc > 0);
            let through = through.map(|(region, hlc)| (RegionId(region as u16), Hlc(hlc)));
            page.snapshot_end = Some(SnapshotEnd {
                id,
                timestamps,
                through: through.collect(),
            });
        }
        Ok(())
    }
}

impl ChangePage {
    /// Reports a gap, and returns whether the reader may pass it.
    fn pass_gap(&mut self, gap: ChangeGap, heals_gaps: bool) -> bool {
        let earlier = self.gap.map_or(gap.timestamps, |earlier| earlier.timestamps);
        self.gap = Some(ChangeGap {
            timestamps: gap.timestamps.hull(earlier),
            ..gap
        });
        if heals_gaps {
            self.position.need_snapshot(gap.timestamps, true);
        }
        heals_gaps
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
    /// At least the record `from`, which must be in the log. `Cancelled` if a later trim has removed it.
    pub(super) fn records(&self, engine: &dyn Engine, from: u64, bytes_max: usize) -> Result<Vec<Record>, EngineError> {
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

    /// `seq` must be from that of `trimmed` to that of `last`.
    pub(super) fn mark(&self, engine: &dyn Engine, seq: u64) -> Result<ChangeMark, EngineError> {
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
