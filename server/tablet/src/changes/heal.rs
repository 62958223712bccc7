//! Decides which cells a reader has missed in a gap, so that healing costs only what was written meanwhile (ADR 111).
//!
//! If the log has lost only ordinary rows, the reader lacks each region's cells above its frontier. A copy or a repair
//! can also bring cells from below the frontier, such as the writes that a region has lost in a rollback. For those
//! gaps, the position keeps a lower bound, `settled_hlc`:
//!
//! ```text
//! hlc     settled_hlc              frontier                   through_hlc
//!              |                       |--- after a trim ----------|
//!              |--- after a copy or a repair ----------------------|
//! ```

use super::position::ChangePosition;
use super::reader::{ChangeGap, LogView};
use super::{Frontier, raise};
use crate::sync::state::Agreement;
use tidemark_base::{CommitTs, Hlc, TimestampRange};
use tidemark_records::ChangeMark;
use tidemark_records::change_gap::Cause;
use tidemark_records::change_position::{Heal, Snapshot};

impl LogView {
    /// Raises the lower bounds of later heals, for a reader that has just reached the end of the log.
    pub(super) fn settle(&self, position: &mut ChangePosition) {
        if !self.has_bounded_heals || self.is_loading || self.lags(position) {
            return;
        }
        // No entry can arrive below the purge horizon, except from a region that is no longer in step with this one.
        let mut settled = self.purge_horizon;
        for (region, history) in &self.sync.peers {
            let id = u32::from(region.0);
            if self.frontier.contains_key(&id) || history.common != Agreement::Nothing {
                settled = settled.min(history.common.hlc());
            }
            if history.greatest_received().0 > position.through(id) {
                raise(&mut position.copied, id, history.greatest_received().0);
            }
        }
        position.settled_hlc = position.settled_hlc.max(settled.0);
    }

    /// True if the reader has seen changes of a peer that this tablet lacks. The peer may have been rolled back, and
    /// the reader's frontier may then have passed writes that the reader never got.
    fn lags(&self, position: &ChangePosition) -> bool {
        let mut known = self.log.last.frontier.clone();
        super::raise_all(&mut known, &self.frontier);
        let is_ahead = |region: &u32| position.frontier.get(region) > known.get(region);
        known.keys().any(is_ahead)
    }

    /// Adds the cells of a gap to those that the reader is due. `mark` is that of the gap's last record.
    pub(super) fn plan_heal(&self, position: &mut ChangePosition, gap: &ChangeGap, mark: &ChangeMark) {
        if !self.has_bounded_heals {
            position.need_snapshot(gap.timestamps, true);
            return;
        }
        let has_only_rows = gap.cause == Cause::Trimmed && mark.is_detailed && position.has_all(&mark.gaps);
        let mut after = Frontier::new();
        if gap.cause == Cause::Trimmed {
            for (region, hlc) in &mark.greatest {
                if *hlc > position.through(*region) {
                    after.insert(*region, position.through(*region));
                }
            }
        }
        let mut others_after = u64::MAX;
        if gap.cause == Cause::Restore {
            // Restored cells have the least commit timestamps.
            others_after = 0;
        } else if !has_only_rows {
            others_after = position.settled_hlc.max(position.floor_hlc);
            for (region, history) in &self.sync.peers {
                let id = u32::from(region.0);
                let copied = position.copied.get(&id).copied().unwrap_or(0);
                if history.greatest_received().0 > position.through(id).max(copied) {
                    after.insert(id, position.through(id));
                }
            }
        }
        let mut heal = Heal {
            snapshot: Some(snapshot_of(gap.timestamps)),
            after,
            others_after,
            through_hlc: mark.greatest.values().copied().fold(mark.hlc, u64::max),
            needs_deletes: !has_only_rows || !position.has_all(&mark.deletes),
        };
        if let Some(earlier) = position.heal.take() {
            merge(&mut heal, earlier);
        }
        position.heal = Some(heal);
    }
}

fn snapshot_of(timestamps: TimestampRange) -> Snapshot {
    Snapshot {
        from: timestamps.from,
        to: timestamps.to,
        ..Snapshot::default()
    }
}

/// Extends `heal` by an earlier one, which therefore starts again.
fn merge(heal: &mut Heal, earlier: Heal) {
    if let (Some(snapshot), Some(other)) = (&mut heal.snapshot, earlier.snapshot) {
        snapshot.from = snapshot.from.min(other.from);
        snapshot.to = snapshot.to.max(other.to);
    }
    for (region, hlc) in earlier.after {
        let after = heal.after.entry(region).or_insert(hlc);
        *after = hlc.min(*after);
    }
    heal.others_after = heal.others_after.min(earlier.others_after);
    heal.through_hlc = heal.through_hlc.max(earlier.through_hlc);
    heal.needs_deletes |= earlier.needs_deletes;
}

/// The reader has the cells of all regions through this hlc.
pub(super) fn least_hlc(heal: &Heal) -> Hlc {
    Hlc(heal.after.values().copied().fold(heal.others_after, u64::min))
}

/// True if the reader may have missed a cell with this commit timestamp.
pub(super) fn is_missed(heal: &Heal, commit_ts: CommitTs) -> bool {
    let of_region = heal.after.get(&commit_ts.region.0.into()).copied();
    commit_ts.hlc.0 > of_region.unwrap_or(u64::MAX).min(heal.others_after)
}
