//! Reads the records of a version, one batch at a time.

use super::{Archive, Version};
use crate::error::{ArchiveError, Result, cannot};
use crate::record::{FILE_SCHEMA, PARTITION_COLUMN, Record, from_batch};
use delta_kernel::engine::arrow_data::ArrowEngineData;
use delta_kernel::scan::state::ScanFile;
use delta_kernel::{FileMeta, KernelResult, Predicate};
use std::ops::ControlFlow;
use std::sync::Arc;
use tidemark_client::Change;

impl Archive {
    /// Passes on the changes that `wanted` selects, from the files whose statistics may match `files`.
    ///
    /// The order is by commit day, and then that in which the files were written. The kernel's own scan would start
    /// with the newest file.
    pub fn read(
        &self,
        version: &Version,
        files: Predicate,
        wanted: impl Fn(&Record) -> bool,
        mut visit: impl FnMut(Change) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        for file in self.files(version, files).map_err(cannot("read the Delta log"))? {
            let url = self.root.join(&file.path).map_err(cannot("read the Delta log"))?;
            // A DELETE in a query engine can mark records instead of rewriting their file.
            let kept = file.dv_info.get_selection_vector(&*self.engine, &self.root);
            let mut kept = kept
                .map_err(cannot("read a deletion vector"))?
                .unwrap_or_default()
                .into_iter();
            let files = [FileMeta::new(url, file.modification_time, file.size as u64)];
            let batches = self
                .engine
                .parquet_handler()
                .read_parquet_files(&files, FILE_SCHEMA.clone(), None);
            for batch in batches.map_err(cannot("read a Parquet file"))? {
                let batch = batch.and_then(ArrowEngineData::try_from_engine_data);
                let batch = batch.map_err(cannot("read a Parquet file"))?;
                for record in from_batch(batch.record_batch()).ok_or_else(|| foreign(&file))? {
                    if kept.next().unwrap_or(true)
                        && wanted(&record)
                        && visit(record.to_change().ok_or_else(|| foreign(&file))?)?.is_break()
                    {
                        return Ok(ControlFlow::Break(()));
                    }
                }
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    fn files(&self, version: &Version, predicate: Predicate) -> KernelResult<Vec<ScanFile>> {
        let scan = version
            .snapshot
            .clone()
            .scan_builder()
            .with_predicate(Arc::new(predicate))
            .build()?;
        let mut files = Vec::new();
        for metadata in scan.scan_metadata(&*self.engine)? {
            files = metadata?.visit_scan_files(files, |files, file| files.push(file))?;
        }
        files.sort_by_cached_key(|file| {
            let day = file.partition_values.get(PARTITION_COLUMN).cloned();
            (day, file.modification_time, file.path.clone())
        });
        Ok(files)
    }
}

fn foreign(file: &ScanFile) -> ArchiveError {
    ArchiveError::Refused(format!(
        "{} has a record that this release did not write; upgrade tidemark-archive, or delete that record",
        file.path
    ))
}
