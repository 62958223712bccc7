//! Reads the records of a version, one batch at a time.

use super::{Archive, COMMIT_DAY_COLUMN, DAY_COLUMN, Version};
use crate::error::{ArchiveError, Result, cannot};
use crate::record::{FILE_SCHEMA, Record, from_batch};
use delta_kernel::arrow::array::RecordBatch;
use delta_kernel::engine::arrow_data::ArrowEngineData;
use delta_kernel::scan::state::ScanFile;
use delta_kernel::{FileMeta, KernelResult, Predicate, SnapshotRef};
use std::sync::Arc;
use tidemark_client::Change;

impl Archive {
    /// The files whose statistics may match `predicate`, by day, and then in the order in which they were written. The
    /// kernel's own scan would start with the newest file.
    pub fn files(&self, version: &Version, predicate: Option<Predicate>) -> Result<Vec<ScanFile>> {
        let mut files = self
            .scan_files(&version.snapshot, predicate)
            .map_err(cannot("read the Delta log"))?;
        files.sort_by_cached_key(|file| {
            let values = &file.partition_values;
            let day = values.get(DAY_COLUMN).or(values.get(COMMIT_DAY_COLUMN)).cloned();
            (day, file.modification_time, file.path.clone())
        });
        Ok(files)
    }

    pub(super) fn scan_files(
        &self,
        snapshot: &SnapshotRef,
        predicate: Option<Predicate>,
    ) -> KernelResult<Vec<ScanFile>> {
        let scan = snapshot
            .clone()
            .scan_builder()
            .with_predicate(predicate.map(Arc::new))
            .build()?;
        let mut files = Vec::new();
        for metadata in scan.scan_metadata(&*self.engine)? {
            files = metadata?.visit_scan_files(files, |files, file| files.push(file))?;
        }
        Ok(files)
    }

    /// The changes of a file that `wanted` selects, one batch at a time.
    pub fn changes(
        &self,
        file: &ScanFile,
        wanted: impl Fn(&Record) -> bool,
    ) -> Result<impl Iterator<Item = Result<Vec<Change>>>> {
        // A DELETE in a query engine can mark records instead of rewriting their file.
        let kept = file.dv_info.get_selection_vector(&*self.engine, &self.root);
        let mut kept = kept
            .map_err(cannot("read a deletion vector"))?
            .unwrap_or_default()
            .into_iter();
        let changes_of = move |batch: Result<RecordBatch>| {
            let batch = batch?;
            let mut changes = Vec::new();
            for record in from_batch(&batch).ok_or_else(|| foreign(file))? {
                if kept.next().unwrap_or(true) && wanted(&record) {
                    changes.push(record.to_change().ok_or_else(|| foreign(file))?);
                }
            }
            Ok(changes)
        };
        Ok(self.batches(file)?.map(changes_of))
    }

    /// All records of a file, including those that a deletion vector marks.
    pub(super) fn batches(&self, file: &ScanFile) -> Result<impl Iterator<Item = Result<RecordBatch>> + use<>> {
        let url = self.root.join(&file.path).map_err(cannot("read the Delta log"))?;
        let files = [FileMeta::new(url, file.modification_time, file.size as u64)];
        let handler = self.engine.parquet_handler();
        let batches = handler.read_parquet_files(&files, FILE_SCHEMA.clone(), None);
        Ok(batches.map_err(cannot("read a Parquet file"))?.map(|batch| {
            let batch = batch.and_then(ArrowEngineData::try_from_engine_data);
            Ok(batch.map_err(cannot("read a Parquet file"))?.record_batch().clone())
        }))
    }
}

fn foreign(file: &ScanFile) -> ArchiveError {
    ArchiveError::Refused(format!(
        "{} has a record that this release did not write; upgrade tidemark-archive, or delete that record",
        file.path
    ))
}
