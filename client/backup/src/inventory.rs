//! Finds the backups in a location and determines their order and their state.

use crate::error::{BackupError, Result};
use crate::id::BackupId;
use crate::lease::{Lease, is_being_restored};
use crate::manifest::{MANIFEST, Manifest, Source};
use crate::now_ms;
use crate::store::{Files, Store, sizes_of};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::shell::quote;

const CONCURRENCY: usize = 8;

/// What is known about a backup without reading its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// The backup has a manifest, and all files of its chain exist with the right sizes and without known damage.
    Complete,
    /// The backup is like a `Complete` one, but the region's copy of the table was incomplete. Such a backup is
    /// restored only by its ID.
    Partial,
    /// The backup has no manifest, and was active in the last 15 minutes. The backup may still finish.
    Running,
    /// The backup has no manifest, and has failed or stopped.
    Incomplete,
    /// Another release took it, or is taking it.
    Unsupported {
        /// The file that this release cannot read.
        file: String,
    },
    /// The location refuses to return a file, as in an archive tier. The backup can be restored once that ends.
    Offline {
        /// The first such file. It may belong to an earlier backup of the chain.
        file: String,
        /// The store's error.
        cause: String,
    },
    /// The backup has a manifest, but cannot be restored.
    Damaged {
        /// The first file that is missing or damaged. It may belong to an earlier backup of the chain.
        file: String,
        /// What is wrong with it.
        problem: String,
    },
}

impl State {
    /// The word that `tidemark backup list` shows.
    pub fn name(&self) -> &'static str {
        match self {
            State::Complete => "complete",
            State::Partial => "partial",
            State::Running => "running",
            State::Incomplete => "incomplete",
            State::Unsupported { .. } => "unsupported",
            State::Offline { .. } => "offline",
            State::Damaged { .. } => "damaged",
        }
    }
}

/// A backup in a location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    /// The backup's ID.
    pub id: BackupId,
    /// The backup's state.
    pub state: State,
    /// The backup's manifest, if the manifest is readable.
    pub manifest: Option<Manifest>,
    /// The earlier backups that it builds on, oldest first.
    pub chain: Vec<BackupId>,
    /// The table that was backed up, if the backup's manifest or lease is readable.
    pub source: Option<Source>,
    /// The backup's [`Manifest::sequence`], or 0 if `source` is `None`.
    pub sequence: u64,
    /// A restore of it was active in the last 15 minutes.
    pub is_being_restored: bool,
}

impl Backup {
    /// The history ID of its table, if that is known.
    pub fn history(&self) -> Option<&str> {
        self.source.as_ref().map(|source| source.history.as_str())
    }

    /// Whether neither its manifest nor its lease can be read for now, so that only its ID is known (INV-185).
    pub fn is_opaque(&self) -> bool {
        self.source.is_none() && matches!(self.state, State::Offline { .. } | State::Running)
    }

    /// The manifest of a complete or partial backup, or else the reason why it cannot be used.
    pub fn complete(&self) -> Result<&Manifest> {
        match (&self.state, &self.manifest) {
            (State::Complete | State::Partial, Some(manifest)) => Ok(manifest),
            (State::Unsupported { file }, _) => Err(BackupError::Unsupported { file: file.clone() }),
            (State::Offline { file, cause }, _) => Err(BackupError::Offline {
                file: file.clone(),
                cause: cause.clone(),
            }),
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
        BackupError::Unsupported { file } => Ok(State::Unsupported { file }),
        BackupError::Offline { file, cause } => Ok(State::Offline { file, cause }),
        other => Err(other),
    }
}

/// Lists all backups, or those of the histories that were ever backed up under a table name. The backups of each
/// history follow each other, oldest first.
pub async fn list(store: &Store, table: Option<&str>) -> Result<Vec<Backup>> {
    list_at(store, table, None, now_ms()).await
}

/// Lists the backups like [`list`], but also includes the backups of `history`, and judges the leases at `now_ms`.
pub(crate) async fn list_at(
    store: &Store,
    table: Option<&str>,
    history: Option<&str>,
    now_ms: i64,
) -> Result<Vec<Backup>> {
    Ok(survey(store, table, history, now_ms).await?.backups)
}

/// The result of [`survey`].
pub(crate) struct Survey {
    pub(crate) backups: Vec<Backup>,
    /// The opaque backups of all tables, since any of them may be of a renamed one.
    pub(crate) opaque: Vec<BackupId>,
}

/// Like [`list_at`], and also finds the backups whose history is unknown for now.
pub(crate) async fn survey(store: &Store, table: Option<&str>, history: Option<&str>, now_ms: i64) -> Result<Survey> {
    let has_name = |id: &BackupId| table.is_none_or(|table| id.table() == table);
    let (named, others): (Vec<BackupId>, Vec<BackupId>) = store.ids().await?.into_iter().partition(has_name);
    let mut backups = inspect_all(store, named, now_ms).await?;
    let histories: BTreeSet<&str> = backups.iter().filter_map(Backup::history).chain(history).collect();
    let found = stream::iter(&others).map(|id| history_of(store, id));
    let found: Vec<Result<Option<String>>> = found.buffered(CONCURRENCY).collect().await;
    let opaque = backups.iter().filter(|backup| backup.is_opaque());
    let mut opaque: Vec<BackupId> = opaque.map(|backup| backup.id.clone()).collect();
    let mut renamed = Vec::new();
    for (id, history) in others.into_iter().zip(found) {
        match history {
            Ok(Some(history)) if histories.contains(history.as_str()) => renamed.push(id),
            Ok(_) => {}
            Err(BackupError::Offline { .. }) => opaque.push(id),
            Err(error) => _ = damage(error)?,
        }
    }
    backups.extend(inspect_all(store, renamed, now_ms).await?);
    sort(&mut backups);
    for at in 0..backups.len() {
        if !matches!(
            backups[at].state,
            State::Complete | State::Partial | State::Offline { .. }
        ) {
            continue;
        }
        let flaw = |id: &BackupId| match backups.iter().find(|other| other.id == *id).map(|other| &other.state) {
            Some(State::Complete) => None,
            Some(flawed @ (State::Damaged { .. } | State::Unsupported { .. } | State::Offline { .. })) => {
                Some(Ok(flawed.clone()))
            }
            None if opaque.contains(id) => Some(Ok(State::Offline {
                file: format!("{}/{id}/{MANIFEST}", store.url()),
                cause: "the location refuses to return it".to_owned(),
            })),
            _ => Some(damage(store.damaged(id, MANIFEST, "is missing"))),
        };
        // Damage counts first, because it remains after a rehydration.
        let flaws = backups[at].chain.iter().filter_map(flaw);
        let found = flaws.min_by_key(|state| matches!(state, Ok(State::Offline { .. })));
        if let Some(state) = found {
            backups[at].state = state?;
        }
    }
    Ok(Survey { backups, opaque })
}

/// IDs only arrange the histories, and backups that started at the same time (INV-93).
fn sort(backups: &mut [Backup]) {
    backups.sort_by(|a, b| a.id.cmp(&b.id));
    let mut firsts = BTreeMap::new();
    backups
        .iter()
        .filter(|backup| backup.source.is_some())
        .for_each(|backup| {
            firsts
                .entry(backup.history().map(str::to_owned))
                .or_insert_with(|| backup.id.clone());
        });
    backups.sort_by_cached_key(|backup| {
        let first = firsts.get(&backup.history().map(str::to_owned));
        (first.unwrap_or(&backup.id).clone(), backup.sequence)
    });
}

/// Prefers the lease, which is small.
async fn history_of(store: &Store, id: &BackupId) -> Result<Option<String>> {
    if let Some(lease) = Lease::load(store, id).await? {
        return Ok(Some(lease.source.history));
    }
    let manifest = Manifest::load(store, id).await?;
    Ok(manifest.map(|manifest| manifest.source.history))
}

async fn inspect_all(store: &Store, ids: Vec<BackupId>, now_ms: i64) -> Result<Vec<Backup>> {
    let inspected = stream::iter(ids).map(|id| inspect(store, id, now_ms));
    let inspected: Vec<Option<Backup>> = inspected.buffered(CONCURRENCY).try_collect().await?;
    Ok(inspected.into_iter().flatten().collect())
}

/// The state of a backup's own files; `None` if it has none. Some object stores keep listing an emptied directory.
async fn inspect(store: &Store, id: BackupId, now_ms: i64) -> Result<Option<Backup>> {
    let loaded = Manifest::load(store, &id).await;
    let files = match store.files(&id).await {
        // A local directory that belongs to another user.
        Err(BackupError::Offline { .. }) if matches!(loaded, Err(BackupError::Offline { .. })) => Files::new(),
        listed => listed?,
    };
    let (mut state, manifest) = match loaded {
        Ok(Some(manifest)) => {
            let intact = match manifest.partial {
                Some(_) => State::Partial,
                None => State::Complete,
            };
            let mut checked = manifest.check_files(store, &sizes_of(&files)).await;
            if checked.is_ok() {
                checked = store.check_online(&id, &files).await;
            }
            (checked.map(|()| intact).or_else(damage)?, Some(manifest))
        }
        Ok(None) if files.is_empty() => return Ok(None),
        Ok(None) => (State::Incomplete, None),
        Err(error) => (damage(error)?, None),
    };
    let (source, sequence, chain) = match &manifest {
        Some(manifest) => (Some(manifest.source.clone()), manifest.sequence, manifest.chain.clone()),
        None => {
            // The lease is written first, and read after the other files. If it is missing, a prune has removed it.
            let (lease, is_held) = match Lease::load_held(store, &id, &files, now_ms).await {
                Ok(loaded) => loaded,
                Err(error) => {
                    state = damage(error)?;
                    (None, false)
                }
            };
            if state == State::Incomplete && is_held {
                state = State::Running;
            }
            lease.map_or_else(Default::default, |lease| {
                (Some(lease.source), lease.sequence, lease.chain)
            })
        }
    };
    Ok(Some(Backup {
        is_being_restored: is_being_restored(&files, now_ms),
        id,
        state,
        manifest,
        chain,
        source,
        sequence,
    }))
}

/// The backup with this ID, or else the newest finished one that is not partial. That may be damaged: an older one is
/// never chosen in its place. Without an ID, the list must be of one history, and of one region unless `region` is
/// given: the newest backup may be that of a new, empty table, or that of the old primary after a failover.
pub fn select<'a>(
    store: &Store,
    backups: &'a [Backup],
    id: Option<&BackupId>,
    region: Option<&str>,
) -> Result<&'a Backup> {
    let (url, list) = (
        store.url(),
        format!("tidemark backup list --from {}", quote(store.url())),
    );
    if let Some(id) = id {
        let found = backups.iter().find(|backup| backup.id == *id);
        return found.ok_or_else(|| BackupError::rejected(format!("{url} has no backup {id}"), list));
    }
    let is_partial = |backup: &Backup| backup.manifest.as_ref().is_some_and(|found| found.partial.is_some());
    // A backup as of an earlier time is chosen only if there is no other kind.
    let rank = |backup: &Backup| {
        (
            is_partial(backup),
            backup
                .manifest
                .as_ref()
                .is_some_and(|found| found.as_of_micros.is_some()),
        )
    };
    let mut choices: Vec<&Backup> = Vec::new();
    for backup in backups {
        // A backup of an unknown source may be any region's newest, so it is not skipped.
        let is_elsewhere = origin(backup)
            .zip(region)
            .is_some_and(|((_, its), region)| its != region);
        if is_elsewhere || is_superseded(backup, backups) || matches!(backup.state, State::Running | State::Incomplete)
        {
            continue;
        }
        match choices.iter_mut().find(|choice| origin(choice) == origin(backup)) {
            Some(choice) if rank(backup) > rank(choice) => {}
            Some(choice) => *choice = backup,
            None => choices.push(backup),
        }
    }
    match choices[..] {
        [only] if !is_partial(only) => Ok(only),
        [] | [_] => {
            let from = region.map(|region| format!(" from region {region}"));
            let message = format!("{url} has no complete backup{} to choose", from.unwrap_or_default());
            Err(BackupError::rejected(message, list))
        }
        _ => Err(ambiguous(url, &choices)),
    }
}

/// Whether this is an opaque backup, and a finished one of the same table name started later.
fn is_superseded(backup: &Backup, backups: &[Backup]) -> bool {
    backup.is_opaque()
        && backups.iter().any(|other| {
            let is_later = other.id.started_ms() > backup.id.started_ms();
            is_later && other.manifest.is_some() && other.id.table() == backup.id.table()
        })
}

/// The history and the region.
pub(crate) fn origin(backup: &Backup) -> Option<(&str, &str)> {
    backup
        .history()
        .zip(backup.source.as_ref().map(|source| source.region.as_str()))
}

fn ambiguous(url: &str, choices: &[&Backup]) -> BackupError {
    let mut message = format!("{url} has backups of several tables, histories or regions; the newest of each is:");
    for choice in choices {
        let details = match (&choice.manifest, &choice.state) {
            (Some(manifest), state) => {
                let Source { region, history, .. } = &manifest.source;
                let cells = match manifest.table_cells() {
                    Some(cells) => format!("{cells} cells"),
                    None => format!(
                        "{} cells on top of {} earlier backups",
                        manifest.cells,
                        manifest.chain.len()
                    ),
                };
                format!("{}, {cells}, region {region}, history {history}", state.name())
            }
            (None, _) => "its manifest is unreadable".to_owned(),
        };
        message += &format!("\n  {} ({details})", choice.id);
    }
    let action = format!(
        "choose one: tidemark backup restore --from {} --backup ID --table NEW; or narrow the choice with \
         --source TABLE or --source-region REGION",
        quote(url)
    );
    BackupError::rejected(message, action)
}
