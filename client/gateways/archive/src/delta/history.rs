//! Reads the commits of the Delta log, to find what archivers have appended, and what a RESTORE has taken away.
//!
//! A RESTORE removes every file that is newer than the restored version, but keeps the transaction IDs, so the jobs
//! would continue after a hole. The files stay in the store until a vacuum. So each commit of an archiver, and each
//! maintenance, looks at the commits since the last check, and adds those files again (INV-188).
//!
//! ```text
//! version   7     8        9         10       11             12
//!           ...   append   DELETE    append   RESTORE to 8   append, and the files of 10 again
//! ```

use super::progress::APPLICATION_ID;
use super::read::key_of;
use super::{Archive, Loss, PendingFile, Version};
use crate::error::{ArchiveError, Result, cannot};
use crate::limits::{FIRST_CHECK_COMMITS, LOG_READS_MAX};
use delta_kernel::SnapshotRef;
use delta_kernel::scan::state::{DvInfo, ScanFile};
use futures::{StreamExt, TryStreamExt, stream};
use object_store::ObjectStoreExt;
use serde::Deserialize;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::pin::pin;
use tidemark_client::Timestamp;

/// The value of this transaction ID is the last version that has been checked for a RESTORE.
pub(super) const CHECKED_ID: &str = "tidemark-archive:checked";

/// What the next commit must do about rollbacks.
#[derive(Default)]
pub(super) struct Repair {
    pub(super) files: Vec<PendingFile>,
    /// Set if some of the removed readings cannot be added again.
    pub(super) loss: Option<Loss>,
}

#[derive(Default)]
struct Commit {
    is_restore: bool,
    /// One of the archive's jobs has made the commit, so its files have new records.
    is_append: bool,
    added: Vec<Add>,
    removed: HashSet<String>,
}

/// One line of a commit.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Action {
    commit_info: Option<serde_json::Value>,
    txn: Option<Txn>,
    add: Option<Add>,
    remove: Option<Remove>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Txn {
    app_id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Add {
    path: String,
    partition_values: HashMap<String, Option<String>>,
    size: i64,
    modification_time: i64,
    data_change: bool,
    stats: Option<String>,
}

#[derive(Deserialize)]
struct Remove {
    path: String,
}

impl Archive {
    /// The files that the jobs have added after version `after`, even if the maintenance has replaced them since.
    pub async fn appended(&self, after: u64, through: u64) -> Result<Vec<ScanFile>> {
        let mut files = Vec::new();
        for number in after + 1..=through {
            let Some(commit) = self.read_commit(number).await? else {
                let message = format!("the Delta log no longer has version {number}; begin again with a later --from");
                return Err(ArchiveError::Refused(message));
            };
            if commit.is_append {
                files.extend(commit.added.into_iter().map(Add::into_file));
            }
        }
        Ok(files)
    }

    /// Checks the versions through that of `snapshot`.
    pub(super) async fn repair_of(&self, snapshot: &SnapshotRef) -> Result<Repair> {
        let checked = snapshot.get_app_id_version(CHECKED_ID, &*self.engine);
        let checked = checked.map_err(cannot("read the Delta log"))?;
        let after = checked.map_or(snapshot.version().saturating_sub(FIRST_CHECK_COMMITS), |it| it as u64);
        let commits = stream::iter(after + 1..=snapshot.version())
            .map(|number| async move { Ok::<_, ArchiveError>((number, self.read_commit(number).await?)) })
            .buffered(LOG_READS_MAX);
        let mut commits = pin!(commits);
        let mut repair = Repair::default();
        let mut lost = BTreeMap::new();
        while let Some((number, commit)) = commits.try_next().await? {
            let is_known = match commit {
                Some(commit) => !commit.is_restore || self.find_lost(number, &commit, &mut lost).await?,
                None => checked.is_none(),
            };
            if !is_known {
                repair.loss.get_or_insert_default().add(None);
            }
        }
        if !lost.is_empty() {
            for file in self.scan_files(snapshot, None).map_err(cannot("read the Delta log"))? {
                lost.remove(&file.path);
            }
        }
        for file in lost.values() {
            match self.location.objects.head(&self.path_of(file)?).await {
                Ok(_) => repair.files.push(self.existing_file(snapshot, file)?),
                Err(object_store::Error::NotFound { .. }) => {
                    let day = key_of(file).and_then(|key| key.day);
                    repair.loss.get_or_insert_default().add(day);
                }
                Err(error) => return Err(cannot("look for a Parquet file")(error)),
            }
        }
        if let Some(loss) = &mut repair.loss {
            loss.found_micros = Timestamp::now().as_micros();
            if let Some(earlier) = self.read_loss(snapshot).await? {
                loss.days.extend(earlier.days);
                loss.may_be_any_day |= earlier.may_be_any_day;
            }
        }
        Ok(repair)
    }

    /// Logs what a reader of `version` lacks because of a RESTORE, even if no archiver has run since.
    pub async fn warn_of_rollbacks(&self, version: &Version) -> Result<()> {
        let repair = self.repair_of(&version.snapshot).await?;
        if !repair.files.is_empty() {
            tracing::warn!("a RESTORE has removed readings; to add them again, run: tidemark archive maintain");
        }
        let reported = version.progress.as_ref().and_then(|it| it.permanent_gap.as_ref());
        if let Some(loss) = repair.loss.or(self.loss(version).await?)
            && reported.is_none_or(|gap| gap.found_micros != loss.found_micros)
        {
            tracing::warn!("the archive has a gap: {}", loss.gap().cause);
        }
        Ok(())
    }

    /// Adds to `lost` the files that were appended after the version that commit `number` has restored. Returns false
    /// if the log does not reach back to that version.
    ///
    /// A RESTORE may name only a local time, so this method walks back until a version has the same files.
    async fn find_lost(&self, number: u64, restore: &Commit, lost: &mut BTreeMap<String, ScanFile>) -> Result<bool> {
        let mut difference = restore.changed_paths();
        let mut appended = Vec::new();
        for earlier in (1..number).rev() {
            if difference.is_empty() {
                break;
            }
            let Some(commit) = self.read_commit(earlier).await? else {
                break;
            };
            for path in commit.changed_paths() {
                if !difference.remove(&path) {
                    difference.insert(path);
                }
            }
            if commit.is_append {
                appended.extend(commit.added);
            }
        }
        for add in appended {
            // Without the version, any other file may have readings that were erased on purpose.
            if difference.is_empty() || restore.removed.contains(&add.path) {
                lost.insert(add.path.clone(), add.into_file());
            }
        }
        Ok(difference.is_empty())
    }

    /// `None` if the log has been cleaned.
    async fn read_commit(&self, number: u64) -> Result<Option<Commit>> {
        let log = self.location.root.clone().join("_delta_log");
        let lines = match self.location.objects.get(&log.join(format!("{number:020}.json"))).await {
            Ok(response) => response.bytes().await.map_err(cannot("read the Delta log"))?,
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            Err(error) => return Err(cannot("read the Delta log")(error)),
        };
        let mut commit = Commit::default();
        for action in serde_json::Deserializer::from_slice(&lines).into_iter::<Action>() {
            let action = action.map_err(cannot("read the Delta log"))?;
            commit.is_restore |= action.commit_info.is_some_and(|info| info["operation"] == "RESTORE");
            commit.is_append |= action.txn.is_some_and(|txn| txn.app_id.starts_with(APPLICATION_ID));
            commit.added.extend(action.add);
            commit.removed.extend(action.remove.map(|remove| remove.path));
        }
        Ok(Some(commit))
    }
}

impl Repair {
    /// Call it once the repair is committed.
    pub(super) fn log(&self) {
        if !self.files.is_empty() {
            tracing::warn!(
                "a RESTORE has rolled the archive back; the {} files that were archived after the restored version \
                 are in it again; repeat any erasure from after that version",
                self.files.len()
            );
        }
        if let Some(loss) = &self.loss {
            tracing::error!("no snapshot replaces a gap: {}", loss.gap().cause);
        }
    }
}

impl Commit {
    /// The files that enter or leave the table. A new deletion vector removes and adds the same path, and new
    /// statistics add a path again without a change of data.
    fn changed_paths(&self) -> HashSet<String> {
        let mut added = HashSet::new();
        for add in &self.added {
            if add.data_change || !self.removed.is_empty() {
                added.insert(add.path.clone());
            }
        }
        &added ^ &self.removed
    }
}

impl Add {
    fn into_file(self) -> ScanFile {
        let values = self.partition_values.into_iter();
        ScanFile {
            path: self.path,
            size: self.size,
            modification_time: self.modification_time,
            stats: self.stats.and_then(|json| serde_json::from_str(&json).ok()),
            dv_info: DvInfo::default(),
            transform: None,
            partition_values: values.filter_map(|(name, value)| Some((name, value?))).collect(),
        }
    }
}
