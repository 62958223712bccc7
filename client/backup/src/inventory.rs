//! Finds the backups in a location and determines their state.

use crate::error::{BackupError, Result};
use crate::id::BackupId;
use crate::manifest::{LEASE, Lease, MANIFEST, Manifest, open};
use crate::now_ms;
use crate::store::Store;
use futures::{StreamExt, TryStreamExt, stream};

/// A backup without a manifest counts as running for this long after it last renewed its lease.
pub(crate) const LEASE_MS: i64 = 15 * 60 * 1_000;
const CONCURRENCY: usize = 8;

/// What is known about a backup without reading its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// It has a manifest, and all files of its chain exist with the right sizes.
    Complete,
    /// Like `Complete`, but the region's copy of the table was incomplete. It is restored only by its ID.
    Partial,
    /// It has no manifest, and was active in the last 15 minutes. It may still finish.
    Running,
    /// It has no manifest, and has failed or stopped.
    Incomplete,
    /// It has a manifest, but cannot be restored.
    Damaged {
        /// The first file that is missing or damaged. It may belong to an earlier backup of the chain.
        file: String,
        /// What is wrong with it.
        problem: String,
    },
}

/// A backup in a location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    /// Its ID.
    pub id: BackupId,
    /// Its state.
    pub state: State,
    /// Its manifest, if that is readable.
    pub manifest: Option<Manifest>,
    /// The earlier backups that it builds on, oldest first.
    pub chain: Vec<BackupId>,
}

impl Backup {
    /// The manifest of a complete or partial backup, or else the reason why it cannot be used.
    pub fn complete(&self) -> Result<&Manifest> {
        match (&self.state, &self.manifest) {
            (State::Complete | State::Partial, Some(manifest)) => Ok(manifest),
            (State::Damaged { file, problem }, _) => Err(BackupError::Damaged {
                file: file.clone(),
                problem: problem.clone(),
            }),
            _ => Err(BackupError::rejected(
                format!("backup {} is incomplete: it has no {MANIFEST} file", self.id),
                "choose a complete one: tidemark backup list --from URL",
            )),
        }
    }
}

/// The state that an error proves. Other errors say nothing about the backup.
fn damage(error: BackupError) -> Result<State> {
    match error {
        BackupError::Damaged { file, problem } => Ok(State::Damaged { file, problem }),
        other => Err(other),
    }
}

/// Lists the backups of one table or of all, oldest first.
pub async fn list(store: &Store, table: Option<&str>) -> Result<Vec<Backup>> {
    let mut ids = store.ids().await?;
    ids.retain(|id| table.is_none_or(|table| id.table() == table));
    let inspected = stream::iter(ids).map(|id| inspect(store, id)).buffered(CONCURRENCY);
    let inspected: Vec<Option<Backup>> = inspected.try_collect().await?;
    let mut backups: Vec<Backup> = inspected.into_iter().flatten().collect();
    for at in 0..backups.len() {
        if !matches!(backups[at].state, State::Complete | State::Partial) {
            continue;
        }
        let flaw = |id: &BackupId| match backups.iter().find(|other| other.id == *id).map(|other| &other.state) {
            Some(State::Complete) => None,
            Some(damaged @ State::Damaged { .. }) => Some(Ok(damaged.clone())),
            _ => Some(damage(store.damaged(id, MANIFEST, "is missing"))),
        };
        let found = backups[at].chain.iter().find_map(flaw);
        if let Some(state) = found {
            backups[at].state = state?;
        }
    }
    Ok(backups)
}

/// The state of a backup's own files; `None` if it has none. Some object stores keep listing an emptied directory.
async fn inspect(store: &Store, id: BackupId) -> Result<Option<Backup>> {
    let (state, manifest) = match Manifest::load(store, &id).await {
        Ok(Some(manifest)) => {
            let intact = match manifest.partial {
                Some(_) => State::Partial,
                None => State::Complete,
            };
            let checked = manifest.check_sizes(store).await;
            (checked.map(|()| intact).or_else(damage)?, Some(manifest))
        }
        Ok(None) if store.sizes(&id).await?.is_empty() => return Ok(None),
        Ok(None) => (State::Incomplete, None),
        Err(error) => (damage(error)?, None),
    };
    let (state, chain) = match &manifest {
        Some(manifest) => (state, manifest.chain.clone()),
        None => {
            // The lease is written first, and read after the other files. If it is missing, a prune has removed it.
            let found = store.get(&id, LEASE).await?;
            let is_fresh = found
                .as_ref()
                .is_some_and(|(_, modified_ms)| now_ms() - modified_ms < LEASE_MS);
            let lease = found.and_then(|(bytes, _)| open::<Lease>(&bytes).ok());
            let is_held = is_fresh && lease.as_ref().is_none_or(|lease| !lease.released);
            let state = match state {
                State::Incomplete if is_held => State::Running,
                other => other,
            };
            (state, lease.map(|lease| lease.chain).unwrap_or_default())
        }
    };
    Ok(Some(Backup {
        id,
        state,
        manifest,
        chain,
    }))
}

/// The backup with this ID, or else the newest finished one that is not partial. That may be damaged: an older one is
/// never chosen in its place. Without an ID, the list must be of one table, and of one region unless `region` is given.
pub fn select<'a>(
    store: &Store,
    backups: &'a [Backup],
    id: Option<&BackupId>,
    region: Option<&str>,
) -> Result<&'a Backup> {
    let (url, list) = (store.url(), format!("tidemark backup list --from {}", store.url()));
    if let Some(id) = id {
        let found = backups.iter().find(|backup| backup.id == *id);
        return found.ok_or_else(|| BackupError::rejected(format!("{url} has no backup {id}"), list));
    }
    let mut tables: Vec<&str> = backups.iter().map(|backup| backup.id.table()).collect();
    tables.sort_unstable();
    tables.dedup();
    if tables.len() > 1 {
        let message = format!("{url} has backups of several tables: {}", tables.join(", "));
        return Err(BackupError::rejected(message, "add --source TABLE or --backup ID"));
    }
    let is_finished = |backup: &&Backup| matches!(backup.state, State::Complete | State::Damaged { .. });
    let manifests = backups.iter().filter_map(|backup| backup.manifest.as_ref());
    let mut regions: Vec<&str> = manifests.map(|manifest| manifest.source.region.as_str()).collect();
    regions.sort_unstable();
    regions.dedup();
    // After a failover, the newest backup may be that of the old primary.
    if region.is_none() && regions.len() > 1 {
        let message = format!(
            "{url} has backups of the table from several regions: {}",
            regions.join(", ")
        );
        return Err(BackupError::rejected(
            message,
            "add --source-region REGION or --backup ID",
        ));
    }
    // A backup with an unreadable manifest may be the region's newest, so it is not skipped.
    let qualifies = |backup: &&Backup| {
        backup.manifest.as_ref().is_none_or(|manifest| {
            manifest.partial.is_none() && region.is_none_or(|region| manifest.source.region == region)
        })
    };
    let newest = backups.iter().filter(qualifies).rfind(is_finished);
    let from = region
        .map(|region| format!(" from region {region}"))
        .unwrap_or_default();
    newest.ok_or_else(|| BackupError::rejected(format!("{url} has no complete backup{from} to choose"), list))
}
