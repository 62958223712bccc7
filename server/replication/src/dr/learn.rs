//! Takes the ownership of tables from the responses of peers (INV-45, INV-79).
//!
//! Unlike families, ownership also crosses paused and broken links: an old primary must stop whatever became of them.

use crate::protocol::LinkNote;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use tidemark_base::TableId;
use tidemark_catalog::{Catalog, Command, LinkRecord, Ownership, OwnershipChange, TableRecord};

/// A hash of the table's name and of the part of its ownership that converges.
pub(crate) fn fingerprint(table: &TableRecord) -> Option<u64> {
    let (ours, mut hasher) = (table.ownership.as_ref()?, DefaultHasher::new());
    (&table.name, ours.mode as u8, ours.owner, ours.epoch, ours.commit_epoch).hash(&mut hasher);
    (&ours.failback, &ours.witness, ours.witness_version, &ours.reports).hash(&mut hasher);
    Some(hasher.finish())
}

/// What peers have reported and the catalog may not have yet. It stops writes while the catalog has no leader.
#[derive(Default)]
pub(crate) struct Reported {
    /// The ID of the link and the latest ownership, keyed by table.
    tables: Mutex<BTreeMap<TableId, (u64, Ownership)>>,
}

impl Reported {
    /// The reported ownership, if it supersedes the table's.
    pub(crate) fn newer(&self, table: &TableRecord) -> Option<Ownership> {
        let tables = self.tables.lock();
        let (number, theirs) = tables.get(&table.id)?;
        // Without the link, no poll would ever merge it.
        let is_linked = table.links.values().any(|link| link.link == *number);
        (is_linked && theirs.supersedes(table.ownership.as_ref()?)).then(|| theirs.clone())
    }

    /// Merges the ownership in one peer's notes about the `linked` tables.
    pub(crate) async fn merge(&self, catalog: &Catalog, linked: Vec<(&TableRecord, &LinkRecord)>, notes: &[LinkNote]) {
        let (view, mut news) = (catalog.view(), Vec::new());
        self.tables.lock().retain(|id, _| view.tables.contains_key(id));
        for (table, link) in linked {
            // Not by token: a region that was rolled back or has missed a resync has an earlier one.
            let note = notes.iter().find(|note| Some(note.table_id) == link.peer_table);
            let theirs = note.and_then(|note| note.ownership.as_ref());
            let (Some(theirs), Some(latest)) = (theirs, view.table_by_id(table.id)) else {
                continue;
            };
            if latest.ownership.as_ref().is_none_or(|ours| ours.merge(theirs) == *ours) {
                continue;
            }
            if self.newer(latest).is_none_or(|known| theirs.supersedes(&known)) {
                self.tables.lock().insert(table.id, (link.link, theirs.clone()));
            }
            news.push((table, theirs));
        }
        for (table, theirs) in news {
            let command = Command::ChangeOwnership {
                table: table.id,
                change: OwnershipChange::Merge(theirs.clone()),
            };
            let (table, owner, epoch) = (&table.name, &theirs.owner_name, theirs.epoch);
            match catalog.execute(command).await {
                Ok(_) => tracing::info!(table, owner, epoch, "learned a new ownership epoch from a peer"),
                Err(error) => tracing::warn!(table, owner, epoch, %error, "cannot record the table's owner yet"),
            }
        }
    }
}
