//! Writes Parquet files, and commits them together with the stream's token.
//!
//! A commit is valid only on top of the token that its stream started from. So after a conflict, it is repeated only
//! if the other commit has left the transaction ID alone, as a compaction does.

use super::columns::physical_row_hex;
use super::encode::{Encoder, count_statistics};
use super::history::{CHECKED_ID, Repair};
use super::loss::{LOST_ID, Loss};
use super::read::key_of;
use super::{Archive, COMMIT_DAY_COLUMN, DAY_COLUMN, ENGINE_INFO, Job, KIND_COLUMN};
use super::{Progress, Version, format_of};
use crate::buffer::{Buffer, FileKey};
use crate::error::{ArchiveError, Result, cannot, cannot_write};
use crate::limits::{CHECKPOINT_COMMITS, COMMIT_ATTEMPTS_MAX};
use crate::record::Record;
use delta_kernel::arrow::array::{RecordBatch, StructArray};
use delta_kernel::committer::FileSystemCommitter;
use delta_kernel::engine::arrow_data::ArrowEngineData;
use delta_kernel::expressions::Scalar;
use delta_kernel::scan::state::ScanFile;
use delta_kernel::schema::DataType;
use delta_kernel::transaction::{BoundWriteContext, BoundWriteContextBuilder, CommitResult};
use delta_kernel::transaction::{Transaction, UpdateTableOperation};
use delta_kernel::{FileMeta, Snapshot, SnapshotRef};
use delta_kernel_default_engine::build_add_file_metadata;
use delta_kernel_default_engine::parquet::DataFileMetadata;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use std::collections::HashMap;
use tidemark_client::Timestamp;
use tidemark_location::describe;

/// A file that is in the store, but in no commit yet.
pub struct PendingFile {
    pub(super) path: Path,
    /// The file's entry in the Delta log.
    pub(super) action: RecordBatch,
    pub bytes: u64,
    pub records: u64,
}

pub enum Outcome {
    Committed(Box<Version>),
    /// Another process has committed for the same job first. The files are in no commit.
    Overtaken,
}

impl Archive {
    /// Writes the buffer's largest files, until the buffer has at most `bytes_max`.
    pub async fn write_files(
        &self,
        base: &Version,
        buffer: &mut Buffer,
        bytes_max: usize,
        files: &mut Vec<PendingFile>,
    ) -> Result<()> {
        while buffer.bytes() > bytes_max
            && let Some((key, contents)) = buffer.pop_largest()
        {
            let encoder = Encoder::of_records(key, contents.records(), &physical_row_hex(&base.snapshot));
            // The upload need not keep the records in memory.
            drop(contents);
            let encoder = encoder.map_err(cannot("encode a Parquet file"))?;
            files.push(self.write_file(&base.snapshot, encoder).await?);
        }
        Ok(())
    }

    /// Writes one file of records that are no puts, for an archive that is partitioned by day.
    pub async fn write_deletes(&self, base: &Version, mut records: Vec<Record<'_>>) -> Result<PendingFile> {
        records.sort_by_key(|record| record.row);
        let key = FileKey {
            day: None,
            commit_day: None,
        };
        let encoder = Encoder::of_records(key, records.into_iter(), &physical_row_hex(&base.snapshot));
        let encoder = encoder.map_err(cannot("encode a Parquet file"))?;
        self.write_file(&base.snapshot, encoder).await
    }

    pub(super) async fn write_file(&self, snapshot: &SnapshotRef, encoder: Encoder) -> Result<PendingFile> {
        let context = self.write_context(snapshot, encoder.key)?.build();
        let context = context.map_err(cannot("prepare a Parquet file"))?;
        let records = encoder.records;
        let encoded = encoder.finish().map_err(cannot("encode a Parquet file"))?;
        let now = Timestamp::now();
        let name = format!("{}-{:016x}.parquet", now.as_micros(), rand::random::<u64>());
        let url = context.write_dir().join(&name).expect("the name is a relative URL");
        let meta = FileMeta::new(url, now.as_millis(), encoded.parquet.len() as u64);
        let file = PendingFile::new(&context, meta, encoded.statistics, records)?;
        let written = self.location.objects.put(&file.path, encoded.parquet.into()).await;
        written.map_err(cannot("write a Parquet file"))?;
        Ok(file)
    }

    /// Describes a file of an earlier version for another commit. The next maintenance gives it its statistics back.
    pub(super) fn existing_file(&self, snapshot: &SnapshotRef, file: &ScanFile) -> Result<PendingFile> {
        let damaged = || ArchiveError::Refused(format!("the log's entry of {} is damaged; restore it", file.path));
        let context = self.write_context(snapshot, key_of(file).ok_or_else(damaged)?)?.build();
        let context = context.map_err(cannot("describe a Parquet file"))?;
        let records = file.stats.as_ref().ok_or_else(damaged)?.num_records;
        let url = self.root.join(&file.path).map_err(cannot("read the Delta log"))?;
        let meta = FileMeta::new(url, file.modification_time, file.size as u64);
        PendingFile::new(&context, meta, count_statistics(records), records)
    }

    /// Deletes files that are in no commit. Delta's VACUUM finds those that it leaves.
    pub async fn discard(&self, files: Vec<PendingFile>) {
        for file in files {
            if let Err(error) = self.location.objects.delete(&file.path).await {
                tracing::warn!("cannot delete an unused file: {}", describe(&error));
                return;
            }
        }
    }

    /// Whether another process has committed for the same job since `base`.
    pub fn is_overtaken(&self, base: &Version) -> Result<bool> {
        let latest = Snapshot::builder_from(base.snapshot.clone()).build(&*self.engine);
        let latest = latest.map_err(cannot("read the Delta log"))?;
        Ok(self.transaction_id(&latest, &base.job)? != base.transaction)
    }

    /// After an error the commit may exist, so the files must stay.
    pub async fn commit(&self, base: &Version, files: &[PendingFile], progress: Progress) -> Result<Outcome> {
        let job = &base.job;
        for _ in 0..COMMIT_ATTEMPTS_MAX {
            let mut snapshot = self.newest_snapshot()?;
            format_of(&snapshot)?;
            let transaction = self.transaction_id(&snapshot, job)?;
            if transaction < base.transaction {
                tracing::warn!("the archive's storage has gone back in time; continuing from the token that it has");
            }
            if transaction != base.transaction {
                return Ok(Outcome::Overtaken);
            }
            let mut progress = progress.clone();
            let mut repair = None;
            // Only an archiver's progress reaches the metrics.
            if job.is_following() {
                let found = self.repair_of(&snapshot).await?;
                let gaps = progress.permanent_gap.take().into_iter();
                let earlier = self.read_loss(&snapshot).await?;
                let gaps = gaps.chain(found.loss.as_ref().or(earlier.as_ref()).map(Loss::gap));
                progress.permanent_gap = gaps.max_by_key(|gap| gap.found_micros);
                repair = Some(found);
            }
            let version = snapshot.version() + 1;
            let number = self.write_progress(job, version, &progress).await?;
            self.append(&snapshot, files, repair.as_ref(), Some((job, number)))
                .await?;
            // Only the log tells who has won: a request that the store's client repeats conflicts with itself.
            let next = Snapshot::builder_from(snapshot)
                .at_version(version)
                .build(&*self.engine);
            snapshot = next.map_err(cannot("read the Delta log"))?;
            if self.transaction_id(&snapshot, job)? == Some(number) {
                if let Some(repair) = &repair {
                    repair.log();
                }
                let mut committed = Box::new(Version {
                    snapshot,
                    format: base.format,
                    job: job.clone(),
                    transaction: Some(number),
                    progress: Some(progress),
                });
                committed.snapshot = self.checkpoint_if_due(&committed).await;
                return Ok(Outcome::Committed(committed));
            }
        }
        Err(ArchiveError::outrun())
    }

    /// Commits on top of `snapshot`, with the new transaction ID of a job. Returns false after a conflict.
    pub(super) async fn append(
        &self,
        snapshot: &SnapshotRef,
        files: &[PendingFile],
        repair: Option<&Repair>,
        transaction_id: Option<(&Job, i64)>,
    ) -> Result<bool> {
        let files = Vec::from_iter(files.iter().chain(repair.iter().flat_map(|repair| &repair.files)));
        let mut transaction = self.transaction(snapshot, !files.is_empty())?;
        if let Some((job, number)) = transaction_id {
            transaction = transaction.with_transaction_id(job.application_id(), number);
        }
        if repair.is_some() {
            transaction = transaction.with_transaction_id(CHECKED_ID.to_owned(), snapshot.version() as i64 + 1);
        }
        if let Some(loss) = repair.and_then(|repair| repair.loss.as_ref()) {
            self.write_loss(loss).await?;
            transaction = transaction.with_transaction_id(LOST_ID.to_owned(), loss.found_micros);
        }
        for file in files {
            transaction.add_files(Box::new(ArrowEngineData::new(file.action.clone())));
        }
        let result = transaction.commit(&*self.engine);
        match result.map_err(cannot_write("commit to the Delta log"))? {
            CommitResult::Committed(_) => Ok(true),
            CommitResult::Conflicted(_) => Ok(false),
            CommitResult::Retryable(failed) => Err(cannot("commit to the Delta log")(failed.error)),
        }
    }

    /// A failure only leaves the log longer, and the next commit tries again.
    async fn checkpoint_if_due(&self, committed: &Version) -> SnapshotRef {
        let snapshot = committed.snapshot.clone();
        let commits = snapshot.version() - snapshot.log_segment().checkpoint_version.unwrap_or(0);
        if commits < CHECKPOINT_COMMITS as u64 {
            return snapshot;
        }
        if let Err(error) = self.delete_old_progress(committed).await {
            tracing::warn!("cannot delete old tokens: {}", describe(&error));
        }
        match snapshot.checkpoint(&*self.engine, None) {
            Ok((_, checkpointed)) => checkpointed,
            Err(error) => {
                tracing::warn!("cannot write a Delta checkpoint: {}", describe(&error));
                snapshot
            }
        }
    }

    /// A blind append does not conflict with a compaction. The kernel refuses one without files.
    fn transaction(&self, snapshot: &SnapshotRef, has_files: bool) -> Result<Transaction> {
        let mut builder = snapshot
            .clone()
            .update_table(UpdateTableOperation::Write, ENGINE_INFO, true);
        if has_files {
            builder = builder.with_blind_append();
        }
        let transaction = builder.build(&*self.engine, Box::new(FileSystemCommitter::new()));
        let mut transaction = transaction.map_err(cannot_write("commit to the Delta log"))?;
        // The archiver leaves the columns of users null, even if they have a default.
        transaction.ack_column_defaults();
        Ok(transaction)
    }

    pub(super) fn write_context(&self, snapshot: &SnapshotRef, key: FileKey) -> Result<BoundWriteContextBuilder> {
        let values = match (key.commit_day, key.day) {
            (Some(day), _) => vec![(COMMIT_DAY_COLUMN, Scalar::Date(day))],
            (None, Some(day)) => vec![(KIND_COLUMN, "readings".into()), (DAY_COLUMN, Scalar::Date(day))],
            (None, None) => vec![
                (KIND_COLUMN, "deletes".into()),
                (DAY_COLUMN, Scalar::Null(DataType::DATE)),
            ],
        };
        let partition = HashMap::<_, _>::from_iter(values.into_iter().map(|(name, value)| (name.to_owned(), value)));
        let state = self.transaction(snapshot, true)?.write_state();
        let state = state.map_err(cannot_write("prepare a Parquet file"))?;
        Ok(state.write_context_builder().with_partition_values(partition))
    }
}

impl PendingFile {
    fn new(context: &BoundWriteContext, meta: FileMeta, statistics: StructArray, records: u64) -> Result<PendingFile> {
        let path = Path::from_url_path(meta.location.path()).map_err(cannot("name a Parquet file"))?;
        let bytes = meta.size;
        let action = build_add_file_metadata(DataFileMetadata::new(meta, statistics), context)
            .and_then(ArrowEngineData::try_from_engine_data)
            .map_err(cannot("describe a Parquet file"))?;
        Ok(PendingFile {
            path,
            action: action.into(),
            bytes,
            records,
        })
    }
}

/// Whether the file has a name that [`Archive::write_file`] gives.
pub(super) fn is_own(file: &ScanFile) -> bool {
    let name = file.path.rsplit('/').next().unwrap_or_default();
    let parts = name.strip_suffix(".parquet").and_then(|stem| stem.split_once('-'));
    parts.is_some_and(|(micros, random)| micros.parse::<u64>().is_ok() && u64::from_str_radix(random, 16).is_ok())
}
