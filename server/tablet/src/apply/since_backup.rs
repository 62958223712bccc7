//! [`SinceBackup`]: bounds on the row entries that a tablet has applied since a backup began (INV-83).
//!
//! A backup finds its changes by them. They hold whatever brought the entries: a client, a lagging peer, a copy or a
//! repair.

use crate::apply::state::TabletState;
use tidemark_base::codec::Malformed;
use tidemark_base::{CommitTs, Hlc, VersionLimit};
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_records as records;

/// What has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SinceBackup {
    /// No cell has a smaller hlc, except in rows that `delete_hlc` selects.
    pub(crate) row_hlc: Hlc,
    /// No tombstone or limit entry has a smaller hlc.
    pub(crate) delete_hlc: Hlc,
    /// An entry is of an earlier epoch than one before it, so hlc order may not be commit order.
    pub(crate) is_late: bool,
    /// A limit entry may differ from the limit before it.
    pub(crate) changes_limit: bool,
}

impl SinceBackup {
    pub(crate) const NONE: SinceBackup = SinceBackup {
        row_hlc: Hlc::MAX,
        delete_hlc: Hlc::MAX,
        is_late: false,
        changes_limit: false,
    };

    pub(crate) fn add(&mut self, other: SinceBackup) {
        self.row_hlc = self.row_hlc.min(other.row_hlc);
        self.delete_hlc = self.delete_hlc.min(other.delete_hlc);
        self.is_late |= other.is_late;
        self.changes_limit |= other.changes_limit;
    }
}

impl From<SinceBackup> for records::SinceBackup {
    fn from(since: SinceBackup) -> records::SinceBackup {
        records::SinceBackup {
            row_hlc: since.row_hlc.0,
            delete_hlc: since.delete_hlc.0,
            is_late: since.is_late,
            changes_limit: since.changes_limit,
        }
    }
}

impl From<records::SinceBackup> for SinceBackup {
    fn from(record: records::SinceBackup) -> SinceBackup {
        SinceBackup {
            row_hlc: Hlc(record.row_hlc),
            delete_hlc: Hlc(record.delete_hlc),
            is_late: record.is_late,
            changes_limit: record.changes_limit,
        }
    }
}

impl TabletState {
    fn note_epoch(&mut self, commit_ts: CommitTs) {
        let epoch = self.epoch().max(self.apply_state.entries.epoch);
        self.apply_state.since_backup.is_late |= commit_ts.epoch < epoch;
    }

    /// Accounts for the cells of a row.
    pub(crate) fn note_cells(&mut self, commit_ts: CommitTs) {
        self.note_epoch(commit_ts);
        let since_backup = &mut self.apply_state.since_backup;
        since_backup.row_hlc = since_backup.row_hlc.min(commit_ts.hlc);
    }

    /// Accounts for a tombstone.
    pub(crate) fn note_delete(&mut self, commit_ts: CommitTs) {
        self.note_epoch(commit_ts);
        let since_backup = &mut self.apply_state.since_backup;
        since_backup.delete_hlc = since_backup.delete_hlc.min(commit_ts.hlc);
    }

    /// Accounts for a limit entry. One that repeats the setting acts like a delete: only through other deletes.
    pub(crate) fn note_limit(&mut self, limit: &VersionLimit) {
        let family = self.schema.as_ref().and_then(|schema| schema.family(limit.family));
        let is_change = family.is_some_and(|family| family.max_versions != limit.max_versions);
        self.apply_state.since_backup.changes_limit |= is_change;
        self.note_delete(limit.commit_ts);
    }

    /// Accounts for an entry batch.
    ///
    /// A copy brings all cells of the rows in which this tablet has purged a recent delete (INV-51). A backup replaces
    /// those rows, instead of taking every row from their oldest cell on.
    pub(crate) fn note_entry_batch(&mut self, entry_batch: &EntryBatch) -> Result<(), Malformed> {
        for limit in entry_batch.limits() {
            // Every copy repeats the limit entries.
            if !self.recent_deletes.has_limit(&limit) && !self.purged_deletes.has_limit(&limit) {
                self.note_limit(&limit);
            }
        }
        entry_batch.visit_tombstones(|tombstone| self.note_delete(tombstone.commit_ts));
        let common_hlc = (self.sync).synced_with_all(self.schema.as_ref().map_or(&[], |schema| &schema.peers));
        let (purged, mut last) = (self.purged_deletes.clone(), (Vec::new(), false));
        entry_batch.visit_commits(|row, commit_ts| {
            if commit_ts.hlc <= common_hlc && last.0 != row {
                last = (row.to_vec(), purged.has_row_delete_above(row, common_hlc));
            }
            if commit_ts.hlc <= common_hlc && last.1 {
                self.note_delete(CommitTs {
                    hlc: common_hlc,
                    ..commit_ts
                })
            } else {
                self.note_cells(commit_ts)
            }
        })
    }
}
