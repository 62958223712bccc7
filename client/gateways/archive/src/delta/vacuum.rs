//! Deletes the files and the log entries that no retained version needs.
//!
//! The kernel reads and commits the log, but has neither a vacuum nor a cleanup. Both start from the *base*: the newest
//! checkpoint that is older than the retention. Every version from the base on stays readable.
//!
//! ```text
//! the log     deleted  | base ...................... | latest
//! a file      is kept if the base or the latest version has it, or if a version in between can have added it
//! ```

use super::{Archive, KIND_COLUMN};
use crate::error::{Result, cannot};
use crate::limits::COMMIT_DELAY_MAX;
use delta_kernel::table_features::ColumnMappingMode;
use delta_kernel::{Snapshot, SnapshotRef};
use futures::{StreamExt, TryStreamExt};
use object_store::ObjectMeta;
use object_store::path::Path;
use std::collections::HashSet;
use tidemark_client::Timestamp;

#[derive(Default)]
pub(super) struct Deleted {
    pub(super) files: usize,
    pub(super) log_files: usize,
}

impl Archive {
    /// Keeps the versions from `cutoff` on readable.
    pub(super) async fn vacuum(&self, latest: &SnapshotRef, cutoff: Timestamp) -> Result<Deleted> {
        // The base may share the sidecar files of older checkpoints, which are in a directory of their own.
        let mut log = self
            .children(&self.location.root.clone().join("_delta_log"))
            .await?
            .objects;
        log.sort_by(|one, other| one.location.cmp(&other.location));
        let is_base = |object: &&ObjectMeta| {
            object.location.as_ref().ends_with(".checkpoint.parquet") && modified(object) <= cutoff
        };
        let Some(base) = log.iter().rfind(is_base) else {
            return Ok(Deleted::default());
        };
        let Some(base_number) = version_of(base) else {
            return Ok(Deleted::default());
        };
        let snapshot = Snapshot::builder_for(&self.root)
            .at_version(base_number)
            .build(&*self.engine);
        let mut used = HashSet::new();
        for snapshot in [&snapshot.map_err(cannot("read the Delta log"))?, latest] {
            for file in self.scan_files(snapshot, None).map_err(cannot("read the Delta log"))? {
                used.insert(self.path_of(&file)?);
            }
        }
        let written_before = modified(base) - COMMIT_DELAY_MAX;
        let mut unused = Vec::new();
        for object in self.data_objects(latest).await? {
            let is_data = object.location.extension() == Some("parquet");
            if is_data && modified(&object) < written_before && !used.contains(&object.location) {
                unused.push(object.location);
            }
        }
        let is_old = |object: &&ObjectMeta| version_of(object).is_some_and(|number| number < base_number);
        let old = log.iter().filter(is_old).map(|object| object.location.clone());
        Ok(Deleted {
            files: self.delete_all(unused).await?,
            log_files: self.delete_all(old.collect()).await?,
        })
    }

    /// Everything in the directories into which Delta's writers put records. An erasure must reach all of them.
    async fn data_objects(&self, latest: &Snapshot) -> Result<Vec<ObjectMeta>> {
        let properties = latest.table_properties();
        let has_random_directories = properties.should_randomize_file_prefixes()
            || latest.table_configuration().column_mapping_mode() != ColumnMappingMode::None;
        let mut objects = Vec::new();
        for directory in self.children(&self.location.root).await?.common_prefixes {
            let name = directory.filename().unwrap_or_default();
            let may_be_random = name.len() == properties.random_prefix_length().get()
                && name.chars().all(|letter| letter.is_ascii_alphanumeric());
            if name.starts_with(&format!("{KIND_COLUMN}=")) || name == "_change_data" {
                let listing = self.location.objects.list(Some(&directory)).try_collect::<Vec<_>>();
                objects.extend(listing.await.map_err(cannot("list the archive"))?);
            } else if has_random_directories && may_be_random {
                let children = self.children(&directory).await?;
                // Another table in this place would have a directory for its log.
                if children.common_prefixes.is_empty() {
                    objects.extend(children.objects);
                }
            }
        }
        Ok(objects)
    }

    async fn delete_all(&self, paths: Vec<Path>) -> Result<usize> {
        let count = paths.len();
        let mut results = self
            .location
            .objects
            .delete_stream(futures::stream::iter(paths).map(Ok).boxed());
        while let Some(result) = results.next().await {
            match result {
                // The job of another region has been faster.
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(cannot("delete a file")(error)),
            }
        }
        Ok(count)
    }
}

/// The version with which the name of a file in the log begins.
fn version_of(object: &ObjectMeta) -> Option<u64> {
    object.location.filename()?.split('.').next()?.parse().ok()
}

fn modified(object: &ObjectMeta) -> Timestamp {
    Timestamp::from_millis(object.last_modified.timestamp_millis())
}
