//! The readings that a RESTORE has removed and whose files are gone. Whichever process finds them records them for all
//! archivers, replays and backfills: in `_tidemark/lost/NUMBER.json`, which a transaction ID names like a token.

use super::{Archive, PermanentGap, Version};
use crate::buffer::FileKey;
use crate::error::{Result, cannot};
use delta_kernel::Snapshot;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The value of this transaction ID is [`Loss::found_micros`].
pub(super) const LOST_ID: &str = "tidemark-archive:lost";

/// All losses so far, because a backfill may not have repaired the earlier ones.
#[derive(Default, Serialize, Deserialize)]
pub struct Loss {
    /// When the last one was found.
    pub found_micros: i64,
    /// The days of the lost readings, since 1970.
    pub days: BTreeSet<i32>,
    /// Deletes are lost, or the log no longer says what is.
    pub may_be_any_day: bool,
}

impl Loss {
    /// Adds a day, or else every day.
    pub(super) fn add(&mut self, day: Option<i32>) {
        self.days.extend(day);
        self.may_be_any_day |= day.is_none();
    }

    pub fn gap(&self) -> PermanentGap {
        let day = |day: &i32| FileKey {
            day: Some(*day),
            commit_day: None,
        };
        let what = match (self.days.first().map(day), self.days.last().map(day)) {
            (Some(first), Some(last)) if !self.may_be_any_day => format!("has removed readings of {first} to {last}"),
            _ => "may have removed readings and deletes of any day".to_owned(),
        };
        PermanentGap {
            found_micros: self.found_micros,
            cause: format!(
                "a RESTORE {what}, and their files are gone; to copy what the table still has, run: tidemark archive \
                 backfill"
            ),
        }
    }
}

impl Archive {
    pub async fn loss(&self, version: &Version) -> Result<Option<Loss>> {
        self.read_loss(&version.snapshot).await
    }

    pub(super) async fn read_loss(&self, snapshot: &Snapshot) -> Result<Option<Loss>> {
        let number = snapshot.get_app_id_version(LOST_ID, &*self.engine);
        let Some(number) = number.map_err(cannot("read the Delta log"))? else {
            return Ok(None);
        };
        let response = self.location.objects.get(&self.loss_path(number)).await;
        let json = response.map_err(cannot("read the archive's gaps"))?.bytes().await;
        let json = json.map_err(cannot("read the archive's gaps"))?;
        serde_json::from_slice(&json).map_err(cannot("read the archive's gaps"))
    }

    pub(super) async fn write_loss(&self, loss: &Loss) -> Result<()> {
        let json = serde_json::to_vec(loss).expect("it has only numbers");
        let path = self.loss_path(loss.found_micros);
        let written = self.location.objects.put(&path, json.into()).await;
        written.map(drop).map_err(cannot("write the archive's gaps"))
    }

    fn loss_path(&self, number: i64) -> Path {
        let directory = self.location.root.clone().join("_tidemark").join("lost");
        directory.join(format!("{number:020}.json"))
    }
}
