//! Removes backups that are no longer needed.

use crate::error::{BackupError, Result};
use crate::id::BackupId;
use crate::inventory::{Backup, State, list};
use crate::manifest::{LEASE, MANIFEST, Source};
use crate::store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// The files that are removed first, in order. After an interruption, a lease without a manifest would look like a
/// running backup, and a manifest without its data like a damaged one.
pub(crate) const REMOVED_FIRST: [&str; 2] = [LEASE, MANIFEST];

/// Which backups to keep. Running backups, and the chains of all that are kept, are always kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Retention {
    /// The newest complete backups of each [`Source`], and all finished ones since a time. Incomplete ones are removed.
    Policy {
        /// How many complete backups to keep. At least one is kept.
        newest: usize,
        /// Also keep those that started at or after this time, in milliseconds since the Unix epoch.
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
    /// For each source that loses a finished backup, the newest complete one that remains. Verify these first.
    pub relies_on: Vec<BackupId>,
    /// The sources that would have no complete backup left.
    pub emptied: Vec<Source>,
}

fn source_of(backup: &Backup) -> Option<&Source> {
    backup.manifest.as_ref().map(|manifest| &manifest.source)
}

/// Decides what to remove from a listing. Fails if a named backup is absent, running, or needed by another.
pub fn plan_prune(backups: &[Backup], retention: &Retention) -> Result<PrunePlan> {
    let wanted = match retention {
        Retention::Policy { newest, since_ms } => by_policy(backups, (*newest).max(1), *since_ms),
        Retention::AllExcept(ids) => all_except(backups, ids)?,
    };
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
    for source in removed.into_iter().filter_map(source_of).collect::<BTreeSet<_>>() {
        let remains = |backup: &&Backup| {
            backup.state == State::Complete && source_of(backup) == Some(source) && kept.contains(&backup.id)
        };
        match backups.iter().rfind(remains) {
            Some(backup) => plan.relies_on.push(backup.id.clone()),
            None => plan.emptied.push(source.clone()),
        }
    }
    Ok(plan)
}

fn by_policy(backups: &[Backup], newest: usize, since_ms: Option<i64>) -> Vec<&Backup> {
    let mut newer_complete: BTreeMap<Option<&Source>, usize> = BTreeMap::new();
    let mut wanted = Vec::new();
    for backup in backups.iter().rev() {
        // A damaged backup may be repairable, so it stays until enough complete ones follow it. One with an unreadable
        // manifest has no source, so it stays until it is named. A partial one may have the only copy of some
        // writes, so it stays as long as a damaged one.
        let newer = newer_complete.entry(source_of(backup)).or_default();
        let is_recent = *newer < newest || since_ms.is_some_and(|since| backup.id.started_ms() >= since);
        *newer += usize::from(backup.state == State::Complete);
        match backup.state {
            State::Running => wanted.push(backup),
            State::Complete | State::Partial | State::Damaged { .. } if is_recent => wanted.push(backup),
            _ => {}
        }
    }
    wanted
}

fn all_except<'a>(backups: &'a [Backup], ids: &[BackupId]) -> Result<Vec<&'a Backup>> {
    let is_wanted = |backup: &&Backup| !ids.contains(&backup.id);
    for id in ids {
        let state = backups
            .iter()
            .find(|backup| backup.id == *id)
            .map(|backup| &backup.state);
        let needs_it = |backup: &&Backup| backup.state != State::Incomplete && backup.chain.contains(id);
        let (message, action) = match (state, backups.iter().filter(is_wanted).find(needs_it)) {
            (None, _) => (format!("there is no backup {id}"), "tidemark backup list --from URL"),
            (Some(State::Running), _) => (
                format!("backup {id} may still be running"),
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

/// Removes the backups of `plan` that a fresh listing still allows to remove, and returns them.
pub async fn prune(
    store: &Store,
    table: Option<&str>,
    retention: &Retention,
    plan: &PrunePlan,
) -> Result<Vec<BackupId>> {
    let mut ids = plan_prune(&list(store, table).await?, retention)?.remove;
    ids.retain(|id| plan.remove.contains(id));
    for id in &ids {
        for name in REMOVED_FIRST {
            store.delete(id, vec![name.to_owned()]).await?;
        }
        store.delete_all(id).await?;
    }
    Ok(ids)
}
