//! Reads the pages of a snapshot: the cells that a reader has asked for, or has missed in a gap.
//!
//! A position can be due both kinds. Each has its own cursor, so a gap does not start a long snapshot again.

use super::heal::{is_missed, least_hlc};
use super::position::ChangePosition;
use super::reader::{LogView, unreadable};
use crate::apply::state::ApplyState;
use crate::state_keys::KEY_APPLY_STATE;
use bytes::Bytes;
use tidemark_base::{CommitTs, Hlc, RowRange, TimestampRange};
use tidemark_engine::entry_batch::{EntryBatch, cursor_row, narrowed_cursor};
use tidemark_engine::{CancelCheck, Engine, EngineError, EntryPage, EntrySpec};
use tidemark_records::change_position::{Heal, Snapshot};

/// The stored size of one page. Its messages are about ten times as large.
const SNAPSHOT_BYTES: usize = 128 << 10;

/// Some entries of a snapshot.
#[derive(Clone, Debug)]
pub struct SnapshotPage {
    /// The snapshot's number: an hlc through which it has every delete that still counts.
    pub id: u64,
    /// The tombstones, and the cells among which [`SnapshotPage::is_due`] selects.
    pub entries: EntryBatch,
    /// The snapshot heals a gap, and the table may have forgotten a delete of that gap (INV-153).
    pub may_lack_deletes: bool,
    heal: Option<Heal>,
}

impl SnapshotPage {
    /// False if the reader already has the cell with this commit timestamp.
    pub fn is_due(&self, commit_ts: CommitTs) -> bool {
        self.heal.as_ref().is_none_or(|heal| is_missed(heal, commit_ts))
    }
}

impl LogView {
    /// Makes snapshots that may have begun in another region continue in this tablet.
    ///
    /// The regions purge tombstones at different times. So a snapshot takes a new number, sends the range deletes
    /// again, and repeats the row that it was in.
    pub(super) fn adopt_snapshots(&self, position: &mut ChangePosition) {
        let of_heal = position.heal.as_mut().and_then(|heal| heal.snapshot.as_mut());
        for snapshot in position.snapshot.iter_mut().chain(of_heal) {
            if self.has_bounded_heals
                && let Some(row) = cursor_row(&snapshot.cursor)
            {
                snapshot.first_row = row;
            }
            snapshot.id = 0;
            snapshot.cursor = Bytes::new();
        }
    }

    /// Reads the next page of the heal, or else of the other snapshot. Returns `None` if neither is due.
    pub(super) fn read_snapshot(
        &self,
        engine: &dyn Engine,
        position: &mut ChangePosition,
        should_continue: CancelCheck<'_>,
    ) -> Result<Option<SnapshotPage>, EngineError> {
        if let Some(heal) = position.heal.take() {
            return self.read_heal(engine, position, heal, should_continue).map(Some);
        }
        let Some(mut snapshot) = position.snapshot.take() else {
            return Ok(None);
        };
        let entries = self.read_entries(engine, position, &mut snapshot, None, should_continue)?;
        let page = SnapshotPage {
            id: snapshot.id,
            entries: entries.entry_batch,
            may_lack_deletes: snapshot.heals_gap && entries.next.is_none(),
            heal: None,
        };
        if entries.next.is_some() {
            position.snapshot = Some(snapshot);
        }
        Ok(Some(page))
    }

    fn read_heal(
        &self,
        engine: &dyn Engine,
        position: &mut ChangePosition,
        mut heal: Heal,
        should_continue: CancelCheck<'_>,
    ) -> Result<SnapshotPage, EngineError> {
        let mut snapshot = heal.snapshot.take().unwrap_or_default();
        let entries = self.read_entries(engine, position, &mut snapshot, Some(&heal), should_continue)?;
        // The history is checked after the read, because a tombstone can be purged at any time.
        let may_lack_deletes = heal.needs_deletes && !has_history_since(engine, least_hlc(&heal))?;
        let page = SnapshotPage {
            id: snapshot.id,
            entries: entries.entry_batch,
            may_lack_deletes,
            heal: Some(heal.clone()),
        };
        if entries.next.is_some() {
            heal.snapshot = Some(snapshot);
            heal.needs_deletes &= !may_lack_deletes;
            position.heal = Some(heal);
        }
        Ok(page)
    }

    /// Reads one page, and moves the snapshot's cursor behind that page.
    fn read_entries(
        &self,
        engine: &dyn Engine,
        position: &mut ChangePosition,
        snapshot: &mut Snapshot,
        heal: Option<&Heal>,
        should_continue: CancelCheck<'_>,
    ) -> Result<EntryPage, EngineError> {
        let through_hlc = heal.map_or(Hlc::MAX, |heal| Hlc(heal.through_hlc));
        if snapshot.id == 0 {
            self.begin(position, snapshot, through_hlc);
        } else if snapshot.tablet != self.tablet.0 {
            snapshot.cursor = narrowed_cursor(&snapshot.cursor);
        }
        let unread = RowRange {
            start: snapshot.first_row.clone(),
            end: None,
        };
        let spec = EntrySpec {
            rows: position.rows().intersect(&unread),
            times: TimestampRange {
                from: snapshot.from,
                to: snapshot.to,
            },
            after_hlc: heal.map_or(Hlc::MIN, least_hlc),
            whole_row: &|_| false,
            through_hlc,
            bytes_target: SNAPSHOT_BYTES,
            bytes_max: SNAPSHOT_BYTES,
            blocks_bytes: 0,
        };
        if spec.rows.is_empty() {
            return Ok(EntryPage {
                entry_batch: EntryBatch::default(),
                next: None,
                fraction: 1.0,
            });
        }
        let entries = engine.read_entries(&spec, &snapshot.cursor, should_continue)?;
        snapshot.cursor = entries.next.clone().unwrap_or_default();
        snapshot.tablet = self.tablet.0;
        Ok(entries)
    }

    fn begin(&self, position: &mut ChangePosition, snapshot: &mut Snapshot, through_hlc: Hlc) {
        // Every delete through this hlc has been applied, so the snapshot has those that still count.
        snapshot.id = self.frontier.values().copied().fold(through_hlc.0, u64::min).max(1);
        if snapshot.heals_gap {
            snapshot.frontier = self.frontier.clone();
        }
        // The reader may come from a region that is ahead. What has yet to arrive here must not be skipped, because
        // this snapshot lacks it.
        for (region, hlc) in &self.frontier {
            position.frontier.entry(*region).and_modify(|has| *has = *hlc.min(has));
        }
    }
}

/// True if the tablet has every tombstone that was committed after `hlc`, in any region (INV-116).
fn has_history_since(engine: &dyn Engine, hlc: Hlc) -> Result<bool, EngineError> {
    let Some(bytes) = engine.state(KEY_APPLY_STATE)? else {
        return Ok(false);
    };
    let state = ApplyState::decode(&bytes).map_err(unreadable)?;
    Ok(state.window.is_some_and(|window| window.start_hlc <= hlc))
}
