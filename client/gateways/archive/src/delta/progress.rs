//! How far each job of an archive has read its change stream.
//!
//! A commit's transaction ID is a number, so the token is in an immutable object that is written first and named by
//! that number. Delta keeps transaction IDs through checkpoints and the commits of other programs, and its VACUUM
//! leaves directories alone whose name starts with an underscore.
//!
//! ```text
//! number := the commit's version << 24 | 24 random bits
//! ```

use super::{Archive, Version};
use crate::error::{Result, cannot};
use crate::limits::PROGRESS_VERSIONS_KEPT;
use delta_kernel::Snapshot;
use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{ObjectStoreExt, PutMode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidemark_client::{RowRange, Timestamp};
use tidemark_serving::Rows;

pub(super) const APPLICATION_ID: &str = "tidemark-archive";
const RANDOM_BITS: u32 = 24;

/// A writer with its own token. Processes that do the same job take turns, and different jobs commit independently.
#[derive(Clone, Default)]
pub struct Job {
    /// The names that identify the job. The path is empty for the archiver of the whole table.
    path: Vec<String>,
}

impl Job {
    /// Following the changes of these rows.
    pub fn following(rows: &Rows) -> Job {
        Job {
            path: Vec::from_iter(rows.name()),
        }
    }

    /// Another job for the same rows, such as one step of a backfill.
    pub fn child(&self, name: String) -> Job {
        debug_assert!(
            name.starts_with(char::is_alphabetic),
            "the job's directory would be deleted as an old token"
        );
        let mut job = self.clone();
        job.path.push(name);
        job
    }

    /// The job whose only commit says that the backfill of this job's rows is complete.
    pub fn backfilled(&self) -> Job {
        self.child("backfilled".to_owned())
    }

    /// Whether it is the job of an archiver.
    pub(super) fn is_following(&self) -> bool {
        self.path.iter().all(|name| rows_of(name).is_some())
    }

    pub(super) fn application_id(&self) -> String {
        self.path
            .iter()
            .fold(APPLICATION_ID.to_owned(), |id, part| id + "/" + part)
    }
}

/// The checkpoint of the stream that a commit covers.
#[derive(Clone, Serialize, Deserialize)]
pub struct Progress {
    #[serde(with = "hex")]
    pub token: Vec<u8>,
    /// When the job began. Of earlier changes, the archive has only the cells that a backfill has found.
    pub started_micros: i64,
    /// The region in which the job began. Release 0.2.0 did not record it.
    #[serde(default)]
    pub started_region: String,
    /// The progress of the conversion, if `convert` has made the commit.
    #[serde(default)]
    pub conversion: Option<Conversion>,
    /// For each family with a TTL and with cells, a lower bound of its timestamps when the job began. Release 0.3 did
    /// not record them.
    #[serde(default)]
    pub oldest_micros: Option<BTreeMap<String, i64>>,
    /// When the commit was made, or 0 for release 0.3.
    #[serde(default)]
    pub committed_micros: i64,
    pub read_through_micros: i64,
    pub complete_through_micros: i64,
    pub snapshots_pending: u32,
    pub region: String,
    /// The last one. The log of the archiver that has met them has all.
    pub permanent_gap: Option<PermanentGap>,
}

/// How far one round of `convert` has copied the files that the old archive has gained between two versions.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Conversion {
    /// `None` in the first round.
    pub after_version: Option<u64>,
    pub through_version: u64,
    pub copied_files: usize,
}

/// Changes that the archive lacks for good.
#[derive(Clone, Serialize, Deserialize)]
pub struct PermanentGap {
    pub found_micros: i64,
    pub cause: String,
}

impl PermanentGap {
    pub fn now(cause: String) -> PermanentGap {
        PermanentGap {
            found_micros: Timestamp::now().as_micros(),
            cause,
        }
    }
}

/// The rows of the job with this name, which [`Rows::name`] has made.
fn rows_of(name: &str) -> Option<RowRange> {
    let (start, end) = name.strip_prefix("rows-")?.split_once('-')?;
    let end = hex::decode(end).ok()?;
    Some(RowRange {
        start: hex::decode(start).ok()?.into(),
        end: if end.is_empty() { None } else { Some(end.into()) },
    })
}

impl Progress {
    /// Logs a warning if the archive has a permanent gap. Commands that read the archive call this method.
    pub fn warn_of_gap(&self) {
        if let Some(gap) = &self.permanent_gap {
            let found = jiff::Timestamp::from_microsecond(gap.found_micros).unwrap_or_default();
            tracing::warn!("the archive can lack changes from before {found:.0}: {}", gap.cause);
        }
    }
}

impl Archive {
    /// The progress of the backfill that has archived the cells from before the job of `version` began, with the gap
    /// that it has left. `None` until one is complete.
    pub async fn backfill_of(&self, version: &Version) -> Result<Option<Progress>> {
        // Release 0.2.0 began with those cells.
        if let Some(progress) = version.progress.as_ref().filter(|it| it.started_region.is_empty()) {
            return Ok(Some(Progress {
                permanent_gap: None,
                ..progress.clone()
            }));
        }
        if let Some(own) = self.progress_of(version, &version.job.backfilled()).await? {
            return Ok(Some(own));
        }
        // The archiver of the whole table counts only if it has read on until this job began.
        let started = version.progress.as_ref().map_or(i64::MAX, |it| it.started_micros);
        match self.progress_of(version, &Job::default()).await? {
            Some(whole) if whole.read_through_micros >= started => {
                self.progress_of(version, &Job::default().backfilled()).await
            }
            _ => Ok(None),
        }
    }

    /// The rows of each archiver that has committed changes from `since_micros` or later.
    pub async fn followed_rows(&self, version: &Version, since_micros: i64) -> Result<Vec<RowRange>> {
        let mut jobs = vec![(Job::default(), RowRange::all())];
        for directory in self
            .children(&self.progress_directory(&Job::default()))
            .await?
            .common_prefixes
        {
            let name = directory.filename().unwrap_or_default();
            if let Some(rows) = rows_of(name) {
                jobs.push((Job::default().child(name.to_owned()), rows));
            }
        }
        let mut followed = Vec::new();
        for (job, rows) in jobs {
            let progress = self.progress_of(version, &job).await?;
            if progress.is_some_and(|it| it.read_through_micros >= since_micros) {
                followed.push(rows);
            }
        }
        Ok(followed)
    }

    async fn progress_of(&self, version: &Version, job: &Job) -> Result<Option<Progress>> {
        let transaction = self.transaction_id(&version.snapshot, job)?;
        self.read_progress(job, transaction).await
    }

    pub(super) fn transaction_id(&self, snapshot: &Snapshot, job: &Job) -> Result<Option<i64>> {
        let number = snapshot.get_app_id_version(&job.application_id(), &*self.engine);
        number.map_err(cannot("read the Delta log"))
    }

    pub(super) async fn read_progress(&self, job: &Job, transaction: Option<i64>) -> Result<Option<Progress>> {
        let Some(number) = transaction else {
            return Ok(None);
        };
        let read = async {
            self.location
                .objects
                .get(&self.progress_path(job, number))
                .await?
                .bytes()
                .await
        };
        let json = read.await.map_err(cannot("read the archive's token"))?;
        serde_json::from_slice(&json).map_err(cannot("read the archive's token"))
    }

    /// Returns the transaction ID for the commit of `version`.
    pub(super) async fn write_progress(&self, job: &Job, version: u64, progress: &Progress) -> Result<i64> {
        let number = (version << RANDOM_BITS | rand::random::<u64>() >> (64 - RANDOM_BITS)) as i64;
        let json = serde_json::to_vec(progress).expect("it has only text and numbers");
        let path = self.progress_path(job, number);
        let written = self
            .location
            .objects
            .put_opts(&path, json.into(), PutMode::Create.into());
        written.await.map_err(cannot("write the archive's token"))?;
        Ok(number)
    }

    /// Deletes the objects that are much older than that of `current`. The directories of other jobs sort after all
    /// numbers.
    pub(super) async fn delete_old_progress(&self, current: &Version) -> object_store::Result<()> {
        let job = &current.job;
        let version = current.transaction.map_or(0, |number| number as u64 >> RANDOM_BITS);
        let first_kept = (version.saturating_sub(PROGRESS_VERSIONS_KEPT) << RANDOM_BITS) as i64;
        let first_kept = self.progress_path(job, first_kept);
        let mut objects = self.location.objects.list(Some(&self.progress_directory(job)));
        while let Some(object) = objects.try_next().await? {
            if object.location < first_kept {
                self.location.objects.delete(&object.location).await?;
            }
        }
        Ok(())
    }

    fn progress_directory(&self, job: &Job) -> Path {
        let root = self.location.root.clone().join("_tidemark");
        job.path.iter().fold(root, |path, part| path.join(part.as_str()))
    }

    fn progress_path(&self, job: &Job, number: i64) -> Path {
        self.progress_directory(job).join(format!("{number:020}.json"))
    }
}
