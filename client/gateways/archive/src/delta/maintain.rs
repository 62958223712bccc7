//! The daily maintenance. Archivers and queries may run at the same time.
//!
//! ```text
//! add what a RESTORE has removed; expire old days; vacuum; sort the days; write a checkpoint
//! ```
//!
//! The sort comes last, because it can take all the time that is left.

use super::read::key_of;
use super::sort::{Sizes, Sorted, Sorter};
use super::vacuum::Deleted;
use super::{Archive, ENGINE_INFO, Format, Job, PendingFile};
use crate::arguments::Maintain;
use crate::buffer::FileKey;
use crate::error::{ArchiveError, Result, cannot, cannot_write};
use crate::limits::{CHECKPOINT_COMMITS, COMMIT_ATTEMPTS_MAX};
use crate::record::DAY_MICROS;
use crate::threads::in_threads;
use delta_kernel::committer::FileSystemCommitter;
use delta_kernel::engine::arrow_data::ArrowEngineData;
use delta_kernel::scan::state::{DvInfo, ScanFile};
use delta_kernel::transaction::{CommitResult, UpdateTableOperation};
use delta_kernel::{FilteredEngineData, KernelResult, SnapshotRef};
use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;
use tidemark_client::Timestamp;

/// What one maintenance has done.
#[derive(Default)]
pub struct Report {
    expired_files: usize,
    deleted: Deleted,
    merged_files: usize,
    written_files: usize,
    unsorted_days: usize,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Merged {} files into {}. Expired {} files. Deleted {} unused files and {} files of the log.",
            self.merged_files, self.written_files, self.expired_files, self.deleted.files, self.deleted.log_files
        )?;
        if self.unsorted_days > 0 {
            write!(f, " {} days are left for the next run.", self.unsorted_days)?;
        }
        Ok(())
    }
}

impl Archive {
    pub async fn maintain(&self, arguments: &Maintain) -> Result<Report> {
        let sorter = Sorter {
            archive: self,
            sizes: Sizes {
                buffer_bytes: arguments.buffer,
                file_bytes: arguments.file_size,
            },
            retention: arguments.retain,
            deadline: Instant::now() + arguments.time_limit,
        };
        let version = self.latest(&Job::default()).await?;
        if version.format != Format::ByDay {
            let message = "release 0.2.0 created this archive, and merging its files would mix the days of readings; \
                           first run: tidemark archive convert";
            return Err(ArchiveError::Refused(message.to_owned()));
        }
        self.repair_rollbacks().await?;
        let mut report = Report::default();
        if let Some(age) = arguments.expire_after {
            report.expired_files = self.expire(Timestamp::now() - age)?;
        }
        let snapshot = self.ensure_row_hex()?;
        report.deleted = self.vacuum(&snapshot, Timestamp::now() - arguments.retain).await?;

        let partitions = sorter.partitions(&snapshot)?;
        let next = AtomicUsize::new(0);
        let results = in_threads(arguments.parallel, || sort_each(&sorter, &partitions, &next));
        let latest = self.newest_snapshot()?;
        let checkpoint = latest.checkpoint(&*self.engine, None);
        checkpoint.map_err(cannot("write a Delta checkpoint"))?;
        for result in results.into_iter().flatten() {
            let sorted = result?;
            report.merged_files += sorted.read_files;
            report.written_files += sorted.written_files;
            report.unsorted_days += usize::from(!sorted.is_complete);
        }
        Ok(report)
    }

    /// Without it, the vacuum could delete what a RESTORE has removed while no archiver was running.
    async fn repair_rollbacks(&self) -> Result<()> {
        for _ in 0..COMMIT_ATTEMPTS_MAX {
            let snapshot = self.newest_snapshot()?;
            let repair = self.repair_of(&snapshot).await?;
            if self.append(&snapshot, &[], Some(&repair), None).await? {
                repair.log();
                return Ok(());
            }
        }
        Err(ArchiveError::outrun())
    }

    /// Removes the days that have ended by `cutoff`, and returns the number of their files. The deletes stay, because
    /// they have no day.
    fn expire(&self, cutoff: Timestamp) -> Result<usize> {
        let first_kept = cutoff.as_micros().div_euclid(DAY_MICROS);
        for _ in 0..COMMIT_ATTEMPTS_MAX {
            let snapshot = self.newest_snapshot()?;
            let mut files = self.scan_files(&snapshot, None).map_err(cannot("read the Delta log"))?;
            files.retain(|file| {
                let day = key_of(file).and_then(|key| key.day);
                day.is_some_and(|day| i64::from(day) < first_kept)
            });
            if files.is_empty() {
                return Ok(0);
            }
            if snapshot.table_properties().append_only == Some(true) {
                let message = "the table property delta.appendOnly forbids expiry; unset it, or omit --expire-after";
                return Err(ArchiveError::Altered(message.to_owned()));
            }
            if self.replace(&Vec::from_iter(&files), &[], UpdateTableOperation::Delete)? {
                return Ok(files.len());
            }
        }
        Err(ArchiveError::outrun())
    }

    /// Commits `new` in place of `old`. Returns false if another program has changed one of the old files, or keeps
    /// committing first. A later vacuum then deletes the new files.
    pub(super) fn replace(
        &self,
        old: &[&ScanFile],
        new: &[PendingFile],
        operation: UpdateTableOperation,
    ) -> Result<bool> {
        let vectors = HashMap::from_iter(old.iter().map(|file| (file.path.as_str(), &file.dv_info)));
        let changes_data = operation != UpdateTableOperation::Optimize;
        for _ in 0..COMMIT_ATTEMPTS_MAX {
            let mut snapshot = self.newest_snapshot()?;
            // Each step reads the log, and no archiver may be running to keep it short.
            let commits = snapshot.version() - snapshot.log_segment().checkpoint_version.unwrap_or(0);
            if commits >= CHECKPOINT_COMMITS as u64 {
                let checkpoint = snapshot.checkpoint(&*self.engine, None);
                (_, snapshot) = checkpoint.map_err(cannot("write a Delta checkpoint"))?;
            }
            let Some(removals) = self.select(&snapshot, &vectors).map_err(cannot("read the Delta log"))? else {
                return Ok(false);
            };
            let mut transaction = snapshot
                .update_table(operation.clone(), ENGINE_INFO, changes_data)
                .build(&*self.engine, Box::new(FileSystemCommitter::new()))
                .map_err(cannot_write("commit to the Delta log"))?;
            transaction.ack_row_tracking_preservation();
            for file in new {
                transaction.add_files(Box::new(ArrowEngineData::new(file.action.clone())));
            }
            for removal in removals {
                transaction.remove_files(removal);
            }
            let result = transaction.commit(&*self.engine);
            match result.map_err(cannot_write("commit to the Delta log"))? {
                CommitResult::Committed(_) => return Ok(true),
                CommitResult::Conflicted(_) => {}
                CommitResult::Retryable(failed) => return Err(cannot("commit to the Delta log")(failed.error)),
            }
        }
        Ok(false)
    }

    /// The log's entries of these files, or `None` unless the version has all of them with these deletion vectors.
    fn select(
        &self,
        snapshot: &SnapshotRef,
        vectors: &HashMap<&str, &DvInfo>,
    ) -> KernelResult<Option<Vec<FilteredEngineData>>> {
        let mut selected = Vec::new();
        let mut found = 0;
        for metadata in snapshot.clone().scan_builder().build()?.scan_metadata(&*self.engine)? {
            let metadata = metadata?;
            let files = metadata.visit_scan_files(Vec::new(), |files, file| files.push(file))?;
            let (data, mut selection) = metadata.scan_files.into_parts();
            selection.resize(data.len(), true);
            let found_before = found;
            for (is_selected, file) in selection.iter_mut().filter(|it| **it).zip(files) {
                *is_selected = vectors.get(file.path.as_str()) == Some(&&file.dv_info);
                found += usize::from(*is_selected);
            }
            if found > found_before {
                selected.push(FilteredEngineData::try_new(data, selection)?);
            }
        }
        Ok((found == vectors.len()).then_some(selected))
    }
}

/// Sorts the partitions that no other thread takes. A damaged file must not keep the other days from being sorted.
async fn sort_each(sorter: &Sorter<'_>, partitions: &[FileKey], next: &AtomicUsize) -> Vec<Result<Sorted>> {
    let mut results = Vec::new();
    while let Some(key) = partitions.get(next.fetch_add(1, Ordering::Relaxed)) {
        let result = sorter.sort(*key).await;
        if let Err(error) = &result {
            tracing::error!("cannot sort {key}: {error}");
        }
        results.push(result);
    }
    results
}
