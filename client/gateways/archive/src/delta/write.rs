//! Writes Parquet files, and commits them together with the stream's token.
//!
//! A commit is valid only on top of the token that its stream started from. So after a conflict, it is repeated only
//! if the other commit has left the transaction ID alone, as a compaction does.

use super::{Archive, COMMIT_DAY_COLUMN, DAY_COLUMN, ENGINE_INFO, Job, KIND_COLUMN, Progress, Version};
use crate::buffer::{Buffer, DAY_MAX, FileContents, FileKey};
use crate::error::{ArchiveError, Result, cannot};
use crate::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, CHECKPOINT_COMMITS, COMMIT_ATTEMPTS_MAX};
use crate::record::{ARROW_SCHEMA, FILE_SCHEMA, to_batch};
use delta_kernel::arrow::array::RecordBatch;
use delta_kernel::committer::FileSystemCommitter;
use delta_kernel::engine::arrow_data::ArrowEngineData;
use delta_kernel::expressions::{ColumnName, Scalar};
use delta_kernel::parquet::arrow::ArrowWriter;
use delta_kernel::parquet::basic::{Compression, ZstdLevel};
use delta_kernel::parquet::file::properties::WriterProperties;
use delta_kernel::schema::DataType;
use delta_kernel::transaction::{BoundWriteContext, CommitResult, Transaction, UpdateTableOperation};
use delta_kernel::{FileMeta, KernelResult, Snapshot, SnapshotRef};
use delta_kernel_default_engine::build_add_file_metadata;
use delta_kernel_default_engine::parquet::DataFileMetadata;
use delta_kernel_default_engine::stats::FileStatsAccumulator;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use std::collections::HashMap;
use tidemark_client::Timestamp;
use tidemark_location::describe;

/// A file that is in the store, but in no commit yet.
pub struct PendingFile {
    path: Path,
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
            let encoder = encode(key, contents).map_err(cannot("encode a Parquet file"))?;
            files.push(self.write_file(&base.snapshot, encoder).await?);
        }
        Ok(())
    }

    pub(super) async fn write_file(&self, snapshot: &SnapshotRef, encoder: Encoder) -> Result<PendingFile> {
        let context = self.write_context(snapshot, encoder.key);
        let context = context.map_err(cannot("prepare a Parquet file"))?;
        let statistics = encoder.statistics.finish().map_err(cannot("encode a Parquet file"))?;
        let statistics = statistics.expect("no caller encodes an empty file");
        let parquet = encoder.writer.into_inner().map_err(cannot("encode a Parquet file"))?;
        let now = Timestamp::now();
        let name = format!("{}-{:016x}.parquet", now.as_micros(), rand::random::<u64>());
        let url = context.write_dir().join(&name).expect("the name is a relative URL");
        let path = Path::from_url_path(url.path()).map_err(cannot("name a Parquet file"))?;
        let bytes = parquet.len() as u64;
        let metadata = DataFileMetadata::new(FileMeta::new(url, now.as_millis(), bytes), statistics);
        let action = build_add_file_metadata(metadata, &context).and_then(ArrowEngineData::try_from_engine_data);
        let action = action
            .map_err(cannot("describe a Parquet file"))?
            .record_batch()
            .clone();
        let written = self.location.objects.put(&path, parquet.into()).await;
        written.map_err(cannot("write a Parquet file"))?;
        Ok(PendingFile {
            path,
            action,
            bytes,
            records: encoder.records,
        })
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
        let mut snapshot = base.snapshot.clone();
        for _ in 0..COMMIT_ATTEMPTS_MAX {
            let latest = Snapshot::builder_from(snapshot).build(&*self.engine);
            snapshot = latest.map_err(cannot("read the Delta log"))?;
            if self.transaction_id(&snapshot, job)? != base.transaction {
                return Ok(Outcome::Overtaken);
            }
            let version = snapshot.version() + 1;
            let number = self.write_progress(job, version, &progress).await?;
            self.append(&snapshot, files, job, number)
                .map_err(cannot("commit to the Delta log"))?;
            // Only the log tells who has won: a request that the store's client repeats conflicts with itself.
            let next = Snapshot::builder_from(snapshot)
                .at_version(version)
                .build(&*self.engine);
            snapshot = next.map_err(cannot("read the Delta log"))?;
            if self.transaction_id(&snapshot, job)? == Some(number) {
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
        Err(ArchiveError::Store {
            doing: "commit to the Delta log",
            cause: format!("other programs have committed first {COMMIT_ATTEMPTS_MAX} times"),
        })
    }

    /// Succeeds also after a conflict.
    fn append(&self, snapshot: &SnapshotRef, files: &[PendingFile], job: &Job, number: i64) -> KernelResult<()> {
        let mut transaction = self
            .transaction(snapshot, !files.is_empty())?
            .with_transaction_id(job.application_id(), number);
        for file in files {
            transaction.add_files(Box::new(ArrowEngineData::new(file.action.clone())));
        }
        match transaction.commit(&*self.engine)? {
            CommitResult::Committed(_) | CommitResult::Conflicted(_) => Ok(()),
            CommitResult::Retryable(failed) => Err(failed.error),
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
    fn transaction(&self, snapshot: &SnapshotRef, has_files: bool) -> KernelResult<Transaction> {
        let mut builder = snapshot
            .clone()
            .update_table(UpdateTableOperation::Write, ENGINE_INFO, true);
        if has_files {
            builder = builder.with_blind_append();
        }
        builder.build(&*self.engine, Box::new(FileSystemCommitter::new()))
    }

    fn write_context(&self, snapshot: &SnapshotRef, key: FileKey) -> KernelResult<BoundWriteContext> {
        let values = match (key.commit_day, key.day) {
            (Some(day), _) => vec![(COMMIT_DAY_COLUMN, Scalar::Date(day))],
            (None, Some(day)) => vec![(KIND_COLUMN, "readings".into()), (DAY_COLUMN, Scalar::Date(day))],
            (None, None) => vec![
                (KIND_COLUMN, "deletes".into()),
                (DAY_COLUMN, Scalar::Null(DataType::DATE)),
            ],
        };
        let partition = HashMap::<_, _>::from_iter(values.into_iter().map(|(name, value)| (name.to_owned(), value)));
        let state = self.transaction(snapshot, true)?.write_state()?;
        state.write_context_builder().with_partition_values(partition).build()
    }
}

/// A Parquet file in memory, with its statistics.
pub(super) struct Encoder {
    key: FileKey,
    writer: ArrowWriter<Vec<u8>>,
    statistics: FileStatsAccumulator,
    pub(super) records: u64,
}

impl Encoder {
    pub(super) fn new(key: FileKey) -> KernelResult<Encoder> {
        let mut columns = vec![ColumnName::new(["operation"]), ColumnName::new(["hlc"])];
        // Statistics cannot express the timestamps after the last day.
        if key.day != Some(DAY_MAX) {
            columns.push(ColumnName::new(["timestamp"]));
        }
        Ok(Encoder {
            key,
            writer: ArrowWriter::try_new(Vec::new(), ARROW_SCHEMA.clone(), Some(writer_properties()))?,
            statistics: FileStatsAccumulator::new(&columns, &FILE_SCHEMA),
            records: 0,
        })
    }

    pub(super) fn add(&mut self, batch: &RecordBatch) -> KernelResult<()> {
        self.statistics.merge(batch)?;
        self.writer.write(batch)?;
        self.records += batch.num_rows() as u64;
        Ok(())
    }
}

fn encode(key: FileKey, contents: FileContents) -> KernelResult<Encoder> {
    let mut encoder = Encoder::new(key)?;
    let mut records = contents.records().peekable();
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    while let Some(record) = records.next() {
        batch_bytes += record.variable_bytes();
        batch.push(record);
        if batch.len() == BATCH_RECORDS_MAX || batch_bytes >= BATCH_BYTES_MAX || records.peek().is_none() {
            encoder.add(&to_batch(&batch))?;
            batch.clear();
            batch_bytes = 0;
        }
    }
    Ok(encoder)
}

/// The columns of a row repeat the same timestamps and clock values, which zstd finds only in the plain encoding: each
/// takes 0.5 bytes a sample instead of 2.7 with deltas.
fn writer_properties() -> WriterProperties {
    WriterProperties::builder()
        .set_compression(Compression::ZSTD(ZstdLevel::try_new(3).expect("zstd has this level")))
        .set_column_dictionary_enabled("timestamp".into(), false)
        .set_column_dictionary_enabled("hlc".into(), false)
        .build()
}
