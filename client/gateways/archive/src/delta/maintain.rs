//! The daily maintenance: compaction, vacuum, and cleaning the log. Archivers and queries may run at the same time.
//!
//! The kernel reads and commits the log, but has neither a vacuum nor a cleanup. Both start from the *base*: the newest
//! checkpoint that is older than the retention. Every version from the base on stays readable.
//!
//! ```text
//! the log     deleted  | base ...................... | latest
//! a file      is kept if the base or the latest version has it, or if a version in between can have added it
//! ```

use super::write::Encoder;
use super::{Archive, DAY_COLUMN, ENGINE_INFO, Format, Job, KIND_COLUMN, PendingFile};
use crate::buffer::FileKey;
use crate::error::{ArchiveError, Result, cannot};
use crate::limits::{COMMIT_ATTEMPTS_MAX, COMMIT_DELAY_MAX, MERGED_FILE_BYTES, SMALL_FILE_BYTES};
use crate::record::ARROW_SCHEMA;
use delta_kernel::arrow::array::RecordBatch;
use delta_kernel::committer::FileSystemCommitter;
use delta_kernel::engine::arrow_data::ArrowEngineData;
use delta_kernel::scan::state::ScanFile;
use delta_kernel::transaction::{CommitResult, UpdateTableOperation};
use delta_kernel::{FilteredEngineData, KernelResult, Snapshot, SnapshotRef};
use futures::{StreamExt, TryStreamExt};
use jiff::civil::Date;
use object_store::ObjectMeta;
use object_store::path::Path;
use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::time::Duration;
use tidemark_client::Timestamp;

/// What one maintenance has done.
#[derive(Default)]
pub struct Report {
    merged_files: usize,
    written_files: usize,
    deleted_files: usize,
    deleted_log_files: usize,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Merged {} files into {}. Deleted {} unused files and {} files of the log.",
            self.merged_files, self.written_files, self.deleted_files, self.deleted_log_files
        )
    }
}

/// Small files of one partition, which become one file.
struct Bin {
    key: FileKey,
    files: Vec<ScanFile>,
    bytes: i64,
}

impl Archive {
    /// Keeps the versions of the last `retention` readable.
    pub async fn maintain(&self, retention: Duration) -> Result<Report> {
        let version = self.latest(&Job::default()).await?;
        if version.format != Format::ByDay {
            let message = "release 0.2.0 created this archive, and merging its files would mix the days of readings; \
                           first run: tidemark archive convert";
            return Err(ArchiveError::Refused(message.to_owned()));
        }
        let mut report = Report::default();
        let bins = bins_of(self.files(&version, None)?);
        let mut snapshot = version.snapshot;
        for (done, bin) in bins.iter().enumerate() {
            tracing::info!("merging {} files, step {} of {}", bin.files.len(), done + 1, bins.len());
            let merged = self.merge(&snapshot, bin).await?;
            if self
                .replace(&mut snapshot, bin, &merged)
                .map_err(cannot("commit to the Delta log"))?
            {
                report.merged_files += bin.files.len();
                report.written_files += 1;
            }
        }
        let latest = Snapshot::builder_from(snapshot).build(&*self.engine);
        let latest = latest.map_err(cannot("read the Delta log"))?;
        latest
            .checkpoint(&*self.engine, None)
            .map_err(cannot("write a Delta checkpoint"))?;
        self.clean(&latest, Timestamp::now() - retention, &mut report).await?;
        Ok(report)
    }

    async fn merge(&self, snapshot: &SnapshotRef, bin: &Bin) -> Result<PendingFile> {
        let mut encoder = Encoder::new(bin.key).map_err(cannot("encode a Parquet file"))?;
        for file in &bin.files {
            for batch in self.batches(file)? {
                // The reader adds metadata to the schema, which the writer does not expect.
                let batch = RecordBatch::try_new(ARROW_SCHEMA.clone(), batch?.columns().to_vec());
                let batch = batch.map_err(cannot("read a Parquet file"))?;
                encoder.add(&batch).map_err(cannot("encode a Parquet file"))?;
            }
        }
        self.write_file(snapshot, encoder).await
    }

    /// Commits `merged` in place of the bin's files. Returns false if another program has changed one of those files,
    /// or keeps committing first. A later vacuum then deletes the merged file.
    fn replace(&self, snapshot: &mut SnapshotRef, bin: &Bin, merged: &PendingFile) -> KernelResult<bool> {
        let paths: HashSet<&str> = bin.files.iter().map(|file| file.path.as_str()).collect();
        for _ in 0..COMMIT_ATTEMPTS_MAX {
            *snapshot = Snapshot::builder_from(snapshot.clone()).build(&*self.engine)?;
            let Some(removals) = self.select(snapshot, &paths)? else {
                return Ok(false);
            };
            let builder = snapshot
                .clone()
                .update_table(UpdateTableOperation::Optimize, ENGINE_INFO, false);
            let mut transaction = builder.build(&*self.engine, Box::new(FileSystemCommitter::new()))?;
            transaction.add_files(Box::new(ArrowEngineData::new(merged.action.clone())));
            for removal in removals {
                transaction.remove_files(removal);
            }
            match transaction.commit(&*self.engine)? {
                CommitResult::Committed(_) => return Ok(true),
                CommitResult::Conflicted(_) => {}
                CommitResult::Retryable(failed) => return Err(failed.error),
            }
        }
        Ok(false)
    }

    /// The log's entries of these files, or `None` unless the version has all of them without a deletion vector.
    fn select(&self, snapshot: &SnapshotRef, paths: &HashSet<&str>) -> KernelResult<Option<Vec<FilteredEngineData>>> {
        let mut selected = Vec::new();
        let mut found = 0;
        for metadata in snapshot.clone().scan_builder().build()?.scan_metadata(&*self.engine)? {
            let metadata = metadata?;
            let files = metadata.visit_scan_files(Vec::new(), |files, file| files.push(file))?;
            let (data, mut selection) = metadata.scan_files.into_parts();
            selection.resize(data.len(), true);
            let found_before = found;
            for (is_selected, file) in selection.iter_mut().filter(|it| **it).zip(files) {
                *is_selected = paths.contains(file.path.as_str()) && !file.dv_info.has_vector();
                found += usize::from(*is_selected);
            }
            if found > found_before {
                selected.push(FilteredEngineData::try_new(data, selection)?);
            }
        }
        Ok((found == paths.len()).then_some(selected))
    }

    async fn clean(&self, latest: &SnapshotRef, cutoff: Timestamp, report: &mut Report) -> Result<()> {
        let mut log = self.list(self.location.root.clone().join("_delta_log")).await?;
        log.sort_by(|one, other| one.location.cmp(&other.location));
        let is_base = |object: &&ObjectMeta| {
            object.location.as_ref().ends_with(".checkpoint.parquet") && modified(object) <= cutoff
        };
        let Some(base) = log.iter().rfind(is_base) else {
            return Ok(());
        };
        let Some(base_number) = version_of(base) else {
            return Ok(());
        };
        let snapshot = Snapshot::builder_for(&self.root)
            .at_version(base_number)
            .build(&*self.engine);
        let mut used = HashSet::new();
        for snapshot in [&snapshot.map_err(cannot("read the Delta log"))?, latest] {
            for file in self.scan_files(snapshot, None).map_err(cannot("read the Delta log"))? {
                let url = self.root.join(&file.path).map_err(cannot("read the Delta log"))?;
                used.insert(Path::from_url_path(url.path()).map_err(cannot("read the Delta log"))?);
            }
        }
        let written_before = modified(base) - COMMIT_DELAY_MAX;
        let mut unused = Vec::new();
        for kind in ["readings", "deletes"] {
            for object in self
                .list(self.location.root.clone().join(format!("{KIND_COLUMN}={kind}")))
                .await?
            {
                let is_data = object.location.extension() == Some("parquet");
                if is_data && modified(&object) < written_before && !used.contains(&object.location) {
                    unused.push(object.location);
                }
            }
        }
        report.deleted_files = self.delete_all(unused).await?;
        let is_old = |object: &&ObjectMeta| version_of(object).is_some_and(|number| number < base_number);
        let old = log.iter().filter(is_old).map(|object| object.location.clone());
        report.deleted_log_files = self.delete_all(old.collect()).await?;
        Ok(())
    }

    async fn list(&self, directory: Path) -> Result<Vec<ObjectMeta>> {
        let objects = self.location.objects.list(Some(&directory));
        objects.try_collect().await.map_err(cannot("list the archive"))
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

/// Keeps the order of the files, so that a merged file covers a short time.
fn bins_of(files: Vec<ScanFile>) -> Vec<Bin> {
    let mut open: BTreeMap<FileKey, Bin> = BTreeMap::new();
    let mut bins = Vec::new();
    for file in files {
        let is_empty = file.stats.as_ref().is_some_and(|stats| stats.num_records == 0);
        let Some(key) = key_of(&file) else { continue };
        if file.size >= SMALL_FILE_BYTES || file.dv_info.has_vector() || is_empty {
            continue;
        }
        let bin = open.entry(key).or_insert_with(|| Bin {
            key,
            files: Vec::new(),
            bytes: 0,
        });
        bin.bytes += file.size;
        bin.files.push(file);
        if bin.bytes >= MERGED_FILE_BYTES {
            bins.extend(open.remove(&key));
        }
    }
    bins.extend(open.into_values().filter(|bin| bin.files.len() > 1));
    bins
}

/// `None` for a partition that no archiver writes.
fn key_of(file: &ScanFile) -> Option<FileKey> {
    let mut day = None;
    if file.partition_values.get(KIND_COLUMN)? != "deletes" {
        let date: Date = file.partition_values.get(DAY_COLUMN)?.parse().ok()?;
        day = Some((date.duration_since(Date::constant(1970, 1, 1)).as_hours() / 24) as i32);
    }
    Some(FileKey { day, commit_day: None })
}

/// The version with which the name of a file in the log begins.
fn version_of(object: &ObjectMeta) -> Option<u64> {
    object.location.filename()?.split('.').next()?.parse().ok()
}

fn modified(object: &ObjectMeta) -> Timestamp {
    Timestamp::from_millis(object.last_modified.timestamp_millis())
}
