//! Removes backups that are no longer needed (INV-93).

use crate::error::{BackupError, Result};
use crate::id::BackupId;
use crate::inventory::{Backup, State, list, list_at};
use crate::lease::{LEASE, is_being_restored};
use crate::manifest::{MANIFEST, Manifest, Source};
use crate::store::Store;
use crate::verify::{Verified, verify};
use crate::{PARALLEL_DEFAULT, Progress};
use std::collections::{BTreeMap, BTreeSet};

/// The files that are removed first, in order. After an interruption, a lease without a manifest would look like a
/// running backup, and a manifest without its data like a damaged one.
pub(crate) const REMOVED_FIRST: [&str; 2] = [LEASE, MANIFEST];

/// Which backups to keep. Those that are being taken or restored, and the chains of all that are kept, always stay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Retention {
    /// The newest complete backups of each [`Manifest::lineage`], and all finished ones since a time. Incomplete ones
    /// are removed.
    Policy {
        /// How many complete backups to keep. At least one is kept.
        newest: usize,
        /// Also keep the backups that started at or after this time, in milliseconds since the Unix epoch.
        since_ms: Option<i64>,
    },
    /// All but these, even if one of them is a table's last backup.
    AllExcept(Vec<BackupId>),
}

/// What a prune would do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrunePlan {
    /// The backups to remove, newest first, so that an interrupted prune breaks no chain.
    pub remove: Vec<BackupId>,
    /// For each lineage that loses a finished backup, the newest complete one that remains.
    pub relies_on: Vec<BackupId>,
    /// The sources of the lineages that would have no complete backup left.
    pub emptied: Vec<Source>,
}

/// What a prune has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// The backups that are gone, newest first.
    pub removed: Vec<BackupId>,
    /// The backups that an immutable container still protects, wholly or in part. A later prune removes them.
    pub immutable: Vec<BackupId>,
}

fn lineage_of(backup: &Backup) -> Option<(&str, &str, u64)> {
    backup.manifest.as_ref().map(Manifest::lineage)
}

/// Decides what to remove from a listing. Fails if a named backup is absent, in use, or needed by another.
pub fn plan_prune(backups: &[Backup], retention: &Retention) -> Result<PrunePlan> {
    check_supported(backups)?;
    let mut wanted = match retention {
        Retention::Policy { newest, since_ms } => by_policy(backups, (*newest).max(1), *since_ms),
        Retention::AllExcept(ids) => all_except(backups, ids)?,
    };
    let opaque: Vec<&Backup> = wanted.iter().copied().filter(|backup| backup.is_opaque()).collect();
    wanted.extend(
        backups
            .iter()
            .filter(|backup| may_be_base_of(backup, &opaque, backups).is_some()),
    );
    let restorable = wanted.iter().filter(|backup| backup.state != State::Incomplete);
    let mut kept: BTreeSet<&BackupId> = restorable.flat_map(|backup| &backup.chain).collect();
    kept.extend(wanted.iter().map(|backup| &backup.id));
    let removed: Vec<&Backup> = backups
        .iter()
        .rev()
        .filter(|backup| !kept.contains(&backup.id))
        .collect();
    let mut plan = PrunePlan {
        remove: removed.iter().map(|backup| backup.id.clone()).collect(),
        ..PrunePlan::default()
    };
    let manifests = removed.into_iter().filter_map(|backup| backup.manifest.as_ref());
    let lineages: BTreeMap<_, _> = manifests.map(|lost| (lost.lineage(), &lost.source)).collect();
    for (lineage, source) in lineages {
        let remains = |backup: &&Backup| {
            backup.state == State::Complete && lineage_of(backup) == Some(lineage) && kept.contains(&backup.id)
        };
        match backups.iter().rfind(remains) {
            Some(backup) => plan.relies_on.push(backup.id.clone()),
            None => plan.emptied.push(source.clone()),
        }
    }
    Ok(plan)
}

/// INV-119: a backup that this release cannot read may build on any other.
fn check_supported(backups: &[Backup]) -> Result<()> {
    let unsupported = backups
        .iter()
        .find(|backup| matches!(backup.state, State::Unsupported { .. }));
    unsupported.map_or(Ok(()), |backup| backup.complete().map(drop))
}

/// INV-185: one of the `opaque` backups that may build on `backup`. It started later, and has a name that the table
/// has had. Any name is possible after the table's last known backup, because the table may have been renamed.
fn may_be_base_of<'a>(backup: &Backup, opaque: &[&'a Backup], all: &[Backup]) -> Option<&'a Backup> {
    if opaque.is_empty() || backup.state == State::Incomplete {
        return None;
    }
    let mut names = BTreeSet::new();
    let mut last_ms = i64::MIN;
    for other in all {
        let has_same_history = other.history().is_some() && other.history() == backup.history();
        if has_same_history || other.id.table() == backup.id.table() {
            names.insert(other.id.table());
            last_ms = last_ms.max(other.id.started_ms());
        }
    }
    opaque.iter().copied().find(|later| {
        let started_ms = later.id.started_ms();
        started_ms > backup.id.started_ms() && (names.contains(later.id.table()) || started_ms > last_ms)
    })
}

fn by_policy(backups: &[Backup], newest: usize, since_ms: Option<i64>) -> Vec<&Backup> {
    let mut newer_complete: BTreeMap<_, usize> = BTreeMap::new();
    let mut wanted = Vec::new();
    for backup in backups.iter().rev() {
        // A damaged backup may be repairable, so it stays until enough complete ones follow it. One with an unreadable
        // manifest has no lineage, so it stays until it is named. A partial one may have the only copy of some
        // writes, so it stays as long as a damaged one. So does an offline one.
        let newer = newer_complete.entry(lineage_of(backup)).or_default();
        let is_recent = *newer < newest || since_ms.is_some_and(|since| backup.id.started_ms() >= since);
        *newer += usize::from(backup.state == State::Complete);
        match backup.state {
            _ if backup.is_being_restored => wanted.push(backup),
            State::Running => wanted.push(backup),
            State::Complete | State::Partial | State::Damaged { .. } | State::Offline { .. } if is_recent => {
                wanted.push(backup)
            }
            _ => {}
        }
    }
    wanted
}

fn all_except<'a>(backups: &'a [Backup], ids: &[BackupId]) -> Result<Vec<&'a Backup>> {
    let is_wanted = |backup: &&Backup| !ids.contains(&backup.id);
    let opaque: Vec<&Backup> = backups.iter().filter(is_wanted).filter(|it| it.is_opaque()).collect();
    for id in ids {
        let named = backups.iter().find(|backup| backup.id == *id);
        if let Some(other) = named.and_then(|backup| may_be_base_of(backup, &opaque, backups)) {
            let message = format!("backup {} cannot be read, and may build on {id}", other.id);
            let action = "name that backup too, or make its manifest readable, as by a rehydration";
            return Err(BackupError::rejected(message, action));
        }
        let needs_it = |backup: &&Backup| backup.state != State::Incomplete && backup.chain.contains(id);
        let (message, action) = match (named, backups.iter().filter(is_wanted).find(needs_it)) {
            (None, _) => (format!("there is no backup {id}"), "tidemark backup list --from URL"),
            (Some(backup), _) if backup.state == State::Running || backup.is_being_restored => (
                format!("backup {id} may still be running, or being restored"),
                "wait until it has been inactive for 15 minutes",
            ),
            (_, Some(other)) => (
                format!("backup {} builds on {id}", other.id),
                "name that backup too, or keep both",
            ),
            _ => continue,
        };
        return Err(BackupError::rejected(message, action));
    }
    Ok(backups.iter().filter(is_wanted).collect())
}

/// Verifies the backups that `plan` relies on. It then removes those of its backups that a fresh listing still allows
/// to remove.
pub async fn prune(
    store: &Store,
    table: Option<&str>,
    retention: &Retention,
    plan: &PrunePlan,
    progress: &dyn Fn(Progress),
) -> Result<Pruned> {
    if plan.remove.is_empty() {
        return Ok(Pruned::default());
    }
    let is_relied_on = |backup: &&Backup| plan.relies_on.contains(&backup.id);
    let all = list(store, table).await?;
    let kept: Vec<&Backup> = all.iter().filter(is_relied_on).collect();
    for Verified { id, problems, offline } in verify(store, &all, &kept, PARALLEL_DEFAULT, progress).await? {
        if let Some(problem) = problems.first().or(offline.as_ref()) {
            let message = format!("nothing was removed, because backup {id} cannot be restored: {problem}");
            let action = "replace the file from a copy, or take a new backup with tidemark backup create";
            return Err(BackupError::rejected(message, action));
        }
    }
    // The verification can take hours.
    let now_ms = store.now_ms().await?;
    let all = list_at(store, table, None, now_ms).await?;
    let remaining = all.iter().filter(is_relied_on);
    if remaining.filter(|backup| backup.state == State::Complete).count() < plan.relies_on.len() {
        let message = "nothing was removed, because a backup that was to remain has been removed or damaged";
        return Err(BackupError::rejected(message, "run it again"));
    }
    let mut allowed = plan_prune(&all, retention)?.remove;
    if table.is_some() {
        // The table may have had another name.
        let whole = list_at(store, None, None, now_ms).await?;
        check_supported(&whole)?;
        let opaque = whole.iter().filter(|it| it.is_opaque() && !allowed.contains(&it.id));
        let opaque: Vec<&Backup> = opaque.collect();
        for base in all.iter().filter(|it| may_be_base_of(it, &opaque, &whole).is_some()) {
            allowed.retain(|id| *id != base.id && !base.chain.contains(id));
        }
    }
    let is_doomed = |backup: &&Backup| allowed.contains(&backup.id) && plan.remove.contains(&backup.id);
    remove(store, all.iter().rev().filter(is_doomed).collect(), now_ms).await
}

/// Removes backups, newest first. One that has to stay keeps its chain.
async fn remove(store: &Store, doomed: Vec<&Backup>, now_ms: i64) -> Result<Pruned> {
    let (mut pruned, mut withdrawn, mut needed) = (Pruned::default(), Vec::new(), Vec::new());
    for Backup { id, chain, .. } in doomed {
        if !needed.contains(&id) {
            match withdraw(store, id, now_ms).await {
                Ok(true) => withdrawn.push(id),
                Ok(false) => {}
                Err(BackupError::Immutable { .. }) => pruned.immutable.push(id.clone()),
                Err(error) => return Err(error),
            }
        }
        if withdrawn.last() != Some(&id) {
            needed.extend(chain);
        }
    }
    for id in withdrawn {
        match store.delete_all(id).await {
            Ok(()) => pruned.removed.push(id.clone()),
            Err(BackupError::Immutable { .. }) => pruned.immutable.push(id.clone()),
            Err(error) => return Err(error),
        }
    }
    Ok(pruned)
}

/// Removes the manifest, unless a restore has started since the listing. A restore writes its lease and then reads the
/// manifest, and this does the reverse, so one of them sees the other.
pub(crate) async fn withdraw(store: &Store, id: &BackupId, now_ms: i64) -> Result<bool> {
    let manifest = match store.get(id, MANIFEST).await {
        // No restore can start from it.
        Err(BackupError::Offline { .. }) => None,
        read => read?,
    };
    for name in REMOVED_FIRST {
        store.delete(id, vec![name.to_owned()]).await?;
    }
    if !is_being_restored(&store.files(id).await?, now_ms) {
        return Ok(true);
    }
    if let Some((bytes, _)) = manifest {
        store.put(id, MANIFEST, bytes.to_vec()).await?;
    }
    Ok(false)
}
