//! How far an archive has read its change stream.
//!
//! A commit's transaction ID is a number, so the token is in an immutable object that is written first and named by
//! that number. Delta keeps transaction IDs through checkpoints and the commits of other programs, and its VACUUM
//! leaves directories alone whose name starts with an underscore.
//!
//! ```text
//! number := the commit's version << 24 | 24 random bits
//! ```

use super::Archive;
use crate::error::{Result, cannot};
use crate::limits::PROGRESS_VERSIONS_KEPT;
use delta_kernel::Snapshot;
use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{ObjectStoreExt, PutMode};
use serde::{Deserialize, Serialize};

pub(super) const APPLICATION_ID: &str = "tidemark-archive";
const RANDOM_BITS: u32 = 24;

/// The checkpoint of the stream that a commit covers.
#[derive(Clone, Serialize, Deserialize)]
pub struct Progress {
    #[serde(with = "hex")]
    pub token: Vec<u8>,
    /// When the archive began. Of earlier changes, it has only the cells that existed then.
    pub started_micros: i64,
    pub read_through_micros: i64,
    pub complete_through_micros: i64,
    pub snapshots_pending: u32,
    pub region: String,
    /// The last one. The log of the archiver that has met them has all.
    pub permanent_gap: Option<PermanentGap>,
}

/// Changes that the archive lacks for good.
#[derive(Clone, Serialize, Deserialize)]
pub struct PermanentGap {
    pub found_micros: i64,
    pub cause: String,
}

impl Progress {
    /// For commands that read the archive.
    pub fn warn_of_gap(&self) {
        if let Some(gap) = &self.permanent_gap {
            let found = jiff::Timestamp::from_microsecond(gap.found_micros).unwrap_or_default();
            tracing::warn!("the archive can lack changes from before {found:.0}: {}", gap.cause);
        }
    }
}

impl Archive {
    pub(super) fn progress_number(&self, snapshot: &Snapshot) -> Result<Option<i64>> {
        let number = snapshot.get_app_id_version(APPLICATION_ID, &*self.engine);
        number.map_err(cannot("read the Delta log"))
    }

    pub(super) async fn read_progress(&self, snapshot: &Snapshot) -> Result<Option<Progress>> {
        let Some(number) = self.progress_number(snapshot)? else {
            return Ok(None);
        };
        let read = async {
            self.location
                .objects
                .get(&self.progress_path(number))
                .await?
                .bytes()
                .await
        };
        let json = read.await.map_err(cannot("read the archive's token"))?;
        serde_json::from_slice(&json).map_err(cannot("read the archive's token"))
    }

    /// Returns the transaction ID for the commit of `version`.
    pub(super) async fn write_progress(&self, version: u64, progress: &Progress) -> Result<i64> {
        let number = (version << RANDOM_BITS | rand::random::<u64>() >> (64 - RANDOM_BITS)) as i64;
        let json = serde_json::to_vec(progress).expect("it has only text and numbers");
        let path = self.progress_path(number);
        let written = self
            .location
            .objects
            .put_opts(&path, json.into(), PutMode::Create.into());
        written.await.map_err(cannot("write the archive's token"))?;
        Ok(number)
    }

    /// `version` must be a commit of an archiver, so that the current object is not among the old ones.
    pub(super) async fn delete_old_progress(&self, version: u64) -> object_store::Result<()> {
        let first_kept = (version.saturating_sub(PROGRESS_VERSIONS_KEPT) << RANDOM_BITS) as i64;
        let first_kept = self.progress_path(first_kept);
        let mut objects = self.location.objects.list(Some(&self.progress_directory()));
        while let Some(object) = objects.try_next().await? {
            if object.location < first_kept {
                self.location.objects.delete(&object.location).await?;
            }
        }
        Ok(())
    }

    fn progress_directory(&self) -> Path {
        self.location.root.clone().join("_tidemark")
    }

    fn progress_path(&self, number: i64) -> Path {
        self.progress_directory().join(format!("{number:020}.json"))
    }
}
