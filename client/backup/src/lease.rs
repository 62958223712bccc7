//! The files that tell `prune` that a backup is being taken or restored (INV-93).

use crate::error::Result;
use crate::id::{BackupId, random_suffix};
use crate::manifest::{Source, hex_range, open};
use crate::store::Store;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tidemark_base::RowRange;

pub(crate) const LEASE: &str = "lease";
const RESTORE_PREFIX: &str = "restore-";
pub(crate) const RENEWAL: Duration = Duration::from_secs(60);
/// How long an operation tries to release its lease, which otherwise runs out.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// A lease holds for this long after it was last written.
const LEASE_MS: i64 = 15 * 60 * 1_000;

/// Written first and renewed while a backup runs. It stays, and identifies a backup whose manifest is unreadable.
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
    /// The backup has failed and writes no more.
    pub(crate) released: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PartRows(#[serde(with = "hex_range")] pub(crate) RowRange);

impl Lease {
    /// The lease of a backup if it is readable, and whether it is held at `now_ms`.
    pub(crate) async fn load(store: &Store, id: &BackupId, now_ms: i64) -> Result<(Option<Lease>, bool)> {
        let Some((bytes, modified_ms)) = store.get(id, LEASE).await? else {
            return Ok((None, false));
        };
        let lease = match open::<Lease>(&bytes) {
            Err(why @ crate::manifest::Unreadable::Unsupported) => return Err(why.of_file(store, id, LEASE)),
            opened => opened.ok(),
        };
        let is_held = now_ms - modified_ms < LEASE_MS && lease.as_ref().is_none_or(|lease| !lease.released);
        Ok((lease, is_held))
    }
}

/// An empty file in the directory of a backup that is being restored. Each restore has its own.
pub(crate) struct RestoreLease<'a> {
    store: &'a Store,
    id: &'a BackupId,
    name: String,
}

impl<'a> RestoreLease<'a> {
    pub(crate) fn new(store: &'a Store, id: &'a BackupId) -> RestoreLease<'a> {
        let name = format!("{RESTORE_PREFIX}{:06x}", random_suffix());
        RestoreLease { store, id, name }
    }

    pub(crate) async fn write(&self) -> Result<()> {
        self.store.put(self.id, &self.name, Vec::new()).await.map(drop)
    }

    /// A failed renewal does not end the restore, which notices by itself if a file has gone.
    pub(crate) async fn renew(&self) -> std::convert::Infallible {
        loop {
            tokio::time::sleep(RENEWAL).await;
            let _ = self.write().await;
        }
    }

    pub(crate) async fn release(self) {
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, self.store.delete(self.id, vec![self.name])).await;
    }
}

/// Whether one of `names`, the files of a backup, is the lease of a restore that is held at `now_ms`.
pub(crate) async fn is_being_restored(
    store: &Store,
    id: &BackupId,
    names: impl Iterator<Item = &String>,
    now_ms: i64,
) -> Result<bool> {
    for name in names.filter(|name| name.starts_with(RESTORE_PREFIX)) {
        let found = store.get(id, name).await?;
        if found.is_some_and(|(_, modified_ms)| now_ms - modified_ms < LEASE_MS) {
            return Ok(true);
        }
    }
    Ok(false)
}
