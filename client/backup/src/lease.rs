//! The files that tell `prune` that a backup is being taken or restored (INV-93).
//!
//! An immutable container lets no file change, so a lease is a group of files: `NAME`, an empty `NAME.N` for each
//! renewal, and an empty `NAME.end` once it is released (ADR 99).

use crate::error::{BackupError, Result};
use crate::id::{BackupId, random_suffix};
use crate::manifest::{Source, hex_range, open};
use crate::store::{Files, Store};
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::time::Duration;
use tidemark_base::RowRange;

pub(crate) const LEASE: &str = "lease";
const RESTORE_PREFIX: &str = "restore-";
const END: &str = "end";
pub(crate) const RENEWAL: Duration = Duration::from_secs(60);
/// How long an operation tries to release its lease, which otherwise runs out.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// A lease holds for this long after it was last renewed.
pub(crate) const LEASE_MS: i64 = 15 * 60 * 1_000;

/// The first file of a backup. It stays, and identifies a backup whose manifest is unreadable.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Lease {
    pub(crate) source: Source,
    pub(crate) sequence: u64,
    /// The earlier backups that it builds on.
    pub(crate) chain: Vec<BackupId>,
    /// The newest finished backup when it started, against which it judges its line.
    pub(crate) previous: Option<BackupId>,
    /// The bounds of its parts, for a backup that resumes it. Empty if it reads an incomplete copy of the table.
    pub(crate) parts: Vec<PartRows>,
    /// Older backups set this instead of writing `lease.end`.
    pub(crate) released: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PartRows(#[serde(with = "hex_range")] pub(crate) RowRange);

impl Lease {
    /// The lease of a backup, if it is readable.
    pub(crate) async fn load(store: &Store, id: &BackupId) -> Result<Option<Lease>> {
        Ok(Lease::load_held(store, id, &Files::new(), 0).await?.0)
    }

    /// Loads the backup's lease, and tells from the backup's `files` whether the lease is held at `now_ms`.
    pub(crate) async fn load_held(
        store: &Store,
        id: &BackupId,
        files: &Files,
        now_ms: i64,
    ) -> Result<(Option<Lease>, bool)> {
        let is_recent = recent(files, now_ms).any(|name| name == LEASE);
        let (bytes, modified_ms) = match store.get(id, LEASE).await {
            Ok(Some(found)) => found,
            Ok(None) => return Ok((None, false)),
            Err(BackupError::Offline { .. }) => return Ok((None, is_recent && !has_ended(files, LEASE))),
            Err(error) => return Err(error),
        };
        let lease = match open::<Lease>(&bytes) {
            Err(why @ crate::manifest::Unreadable::Unsupported) => return Err(why.of_file(store, id, LEASE)),
            opened => opened.ok(),
        };
        let is_released = has_ended(files, LEASE) || lease.as_ref().is_some_and(|lease| lease.released);
        let is_renewed = now_ms - modified_ms < LEASE_MS || is_recent;
        Ok((lease, is_renewed && !is_released))
    }
}

/// Writes the files of one lease in the directory of a backup.
pub(crate) struct Holder<'a> {
    store: &'a Store,
    id: BackupId,
    name: String,
    renewals: Cell<u32>,
}

impl<'a> Holder<'a> {
    /// For the backup itself, which writes its [`Lease`] first.
    pub(crate) fn of_backup(store: &'a Store, id: &BackupId) -> Holder<'a> {
        Holder {
            store,
            id: id.clone(),
            name: LEASE.to_owned(),
            renewals: Cell::new(0),
        }
    }

    /// Each restore has a lease of its own, which starts with its first renewal.
    pub(crate) fn of_restore(store: &'a Store, id: &BackupId) -> Holder<'a> {
        Holder {
            name: format!("{RESTORE_PREFIX}{:06x}", random_suffix()),
            ..Holder::of_backup(store, id)
        }
    }

    fn file(&self, suffix: impl std::fmt::Display) -> String {
        format!("{}.{suffix}", self.name)
    }

    pub(crate) async fn renew(&self) -> Result<()> {
        self.renewals.set(self.renewals.get() + 1);
        let name = self.file(self.renewals.get());
        self.store.put(&self.id, &name, Vec::new()).await.map(drop)
    }

    /// Marks the lease as ended.
    pub(crate) async fn release(&self) {
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, self.store.put(&self.id, &self.file(END), Vec::new())).await;
    }

    /// Removes the renewals, or else releases the lease.
    pub(crate) async fn remove(&self) {
        let names = (1..=self.renewals.get()).map(|number| self.file(number)).collect();
        let removed = tokio::time::timeout(RELEASE_TIMEOUT, self.store.delete(&self.id, names)).await;
        if !matches!(removed, Ok(Ok(()))) {
            self.release().await;
        }
    }
}

/// Whether the files of a backup have the lease of a restore that is held at `now_ms`.
pub(crate) fn is_being_restored(files: &Files, now_ms: i64) -> bool {
    recent(files, now_ms).any(|name| name.starts_with(RESTORE_PREFIX) && !has_ended(files, name))
}

/// The names, without their suffixes, of the files that are younger than a lease.
fn recent(files: &Files, now_ms: i64) -> impl Iterator<Item = &str> {
    let recent = files
        .iter()
        .filter(move |(_, file)| now_ms - file.modified_ms < LEASE_MS);
    recent.filter_map(|(name, _)| name.split('.').next())
}

fn has_ended(files: &Files, name: &str) -> bool {
    files.contains_key(&format!("{name}.{END}"))
}
