//! Writes Parquet files, and commits them together with the stream's token.
//!
//! A commit is valid only on top of the token that its stream started from. So after a conflict, it is repeated only
//! if the other commit has left the transaction ID alone, as a compaction does.

use super::progress::APPLICATION_ID;
use super::{Archive, ENGINE_INFO, Progress, Version};
use crate::buffer::{FileContents, FileKey, Kind};
use crate::error::{ArchiveError, Result, cannot};
use crate::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, CHECKPOINT_COMMITS, COMMIT_ATTEMPTS_MAX};
use crate::record::{ARROW_SCHEMA, FILE_SCHEMA, PARTITION_COLUMN, to_batch};
use delta_kernel::arrow::array::{RecordBatch, StructArray};
use delta_kernel::committer::FileSystemCommitter;
use delta_kernel::engine::arrow_data::ArrowEngineData;
use delta_kernel::expressions::{ColumnName, Scalar};
use delta_kernel::parquet::arrow::ArrowWriter;
use delta_kernel::parquet::basic::{Compression, ZstdLevel};
use delta_kernel::parquet::file::properties::WriterProperties;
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
    /// Its entry in the Delta log.
    action: RecordBatch,
    pub bytes: u64,
    pub records: u64,
}

pub enum Outcome {
    Committed(Version),
    /// Another archiver has committed first. The files are in no commit.
    Overtaken,
}

impl Archive {
    pub async fn write_file(&self, base: &Version, key: FileKey, contents: FileContents) -> Result<PendingFile> {
        let context = self
            .write_context(base, key)
            .map_err(cannot("prepare a Parquet file"))?;
        let (parquet, statistics, records) = encode(key.kind, contents).map_err(cannot("encode a Parquet file"))?;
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
            records,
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

    /// Whether another archiver has committed since `base`.
    pub fn is_overtaken(&self, base: &Version) -> Result<bool> {
        let latest = Snapshot::builder_from(base.snapshot.clone()).build(&*self.engine);
        let latest = latest.map_err(cannot("read the Delta log"))?;
        Ok(self.progress_number(&latest)? != self.progress_number(&base.snapshot)?)
    }

    /// After an error the commit may exist, so the files must stay.
    pub async fn commit(&self, base: &Version, files: &[PendingFile], progress: Progress) -> Result<Outcome> {
        let base_number = self.progress_number(&base.snapshot)?;
        let mut snapshot = base.snapshot.clone();
        for _ in 0..COMMIT_ATTEMPTS_MAX {
            let latest = Snapshot::builder_from(snapshot).build(&*self.engine);
            snapshot = latest.map_err(cannot("read the Delta log"))?;
            if self.progress_number(&snapshot)? != base_number {
                return Ok(Outcome::Overtaken);
            }
            let version = snapshot.version() + 1;
            let number = self.write_progress(version, &progress).await?;
            self.append(&snapshot, files, number)
                .map_err(cannot("commit to the Delta log"))?;
            // Only the log tells who has won: a request that the store's client repeats conflicts with itself.
            let next = Snapshot::builder_from(snapshot)
                .at_version(version)
                .build(&*self.engine);
            snapshot = next.map_err(cannot("read the Delta log"))?;
            if self.progress_number(&snapshot)? == Some(number) {
                return Ok(Outcome::Committed(Version {
                    snapshot: self.checkpoint_if_due(snapshot).await,
                    progress: Some(progress),
                }));
            }
        }
        Err(ArchiveError::Store {
            doing: "commit to the Delta log",
            cause: format!("other programs have committed first {COMMIT_ATTEMPTS_MAX} times"),
        })
    }

    /// Succeeds also after a conflict.
    fn append(&self, snapshot: &SnapshotRef, files: &[PendingFile], number: i64) -> KernelResult<()> {
        let mut transaction = self
            .transaction(snapshot, !files.is_empty())?
            .with_transaction_id(APPLICATION_ID.to_owned(), number);
        for file in files {
            transaction.add_files(Box::new(ArrowEngineData::new(file.action.clone())));
        }
        match transaction.commit(&*self.engine)? {
            CommitResult::Committed(_) | CommitResult::Conflicted(_) => Ok(()),
            CommitResult::Retryable(failed) => Err(failed.error),
        }
    }

    /// A failure only leaves the log longer, and the next commit tries again.
    async fn checkpoint_if_due(&self, snapshot: SnapshotRef) -> SnapshotRef {
        let commits = snapshot.version() - snapshot.log_segment().checkpoint_version.unwrap_or(0);
        if commits < CHECKPOINT_COMMITS as u64 {
            return snapshot;
        }
        if let Err(error) = self.delete_old_progress(snapshot.version()).await {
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

    fn write_context(&self, base: &Version, key: FileKey) -> KernelResult<BoundWriteContext> {
        let partition = HashMap::from([(PARTITION_COLUMN.to_owned(), Scalar::Date(key.commit_day))]);
        let state = self.transaction(&base.snapshot, true)?.write_state()?;
        state.write_context_builder().with_partition_values(partition).build()
    }
}

/// The file, its statistics and the number of its records.
fn encode(kind: Kind, contents: FileContents) -> KernelResult<(Vec<u8>, StructArray, u64)> {
    let mut columns = vec![ColumnName::new(["operation"]), ColumnName::new(["hlc"])];
    if kind != Kind::Undated {
        columns.push(ColumnName::new(["timestamp"]));
    }
    let mut statistics = FileStatsAccumulator::new(&columns, &FILE_SCHEMA);
    let mut writer = ArrowWriter::try_new(Vec::new(), ARROW_SCHEMA.clone(), Some(writer_properties()))?;
    let mut records = contents.records().peekable();
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    let mut count = 0;
    while let Some(record) = records.next() {
        batch_bytes += record.variable_bytes();
        batch.push(record);
        if batch.len() == BATCH_RECORDS_MAX || batch_bytes >= BATCH_BYTES_MAX || records.peek().is_none() {
            let arrays = to_batch(&batch);
            statistics.merge(&arrays)?;
            writer.write(&arrays)?;
            count += batch.len() as u64;
            batch.clear();
            batch_bytes = 0;
        }
    }
    let statistics = statistics.finish()?.expect("the buffer has no empty file");
    Ok((writer.into_inner()?, statistics, count))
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
