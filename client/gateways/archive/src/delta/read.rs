//! Reads the records of a version, one batch at a time.

use super::columns::physical_row_hex;
use super::{Archive, COMMIT_DAY_COLUMN, DAY_COLUMN, KIND_COLUMN, Version};
use crate::buffer::FileKey;
use crate::error::{ArchiveError, Result, cannot};
use crate::record::{FILE_SCHEMA, Record, UNDO, from_batch};
use delta_kernel::arrow::array::{Array, AsArray, BooleanArray, RecordBatch};
use delta_kernel::arrow::compute::filter_record_batch;
use delta_kernel::engine::arrow_data::ArrowEngineData;
use delta_kernel::expressions::{Expression, lit};
use delta_kernel::scan::Scan;
use delta_kernel::scan::state::{ScanFile, transform_to_logical};
use delta_kernel::schema::SchemaRef;
use delta_kernel::{FileMeta, KernelError, KernelResult, Predicate, SnapshotRef};
use jiff::civil::Date;
use object_store::path::Path;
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

    /// Calls `visit` with each file and the JSON of its statistics, of which the kernel reports only the count.
    pub(super) fn visit_files(&self, scan: &Scan, mut visit: impl FnMut(ScanFile, &str)) -> KernelResult<()> {
        for metadata in scan.scan_metadata(&*self.engine)? {
            let metadata = metadata?;
            let files = metadata.visit_scan_files(Vec::new(), |files, file| files.push(file))?;
            let (data, selection) = metadata.scan_files.into_parts();
            let batch = RecordBatch::from(ArrowEngineData::try_from_engine_data(data)?);
            let statistics = batch.column_by_name("stats").and_then(|it| it.as_string_opt::<i32>());
            let statistics = statistics.ok_or_else(|| KernelError::generic("the scan has no statistics"))?;
            let indexes = (0..batch.num_rows()).filter(|index| selection.get(*index) != Some(&false));
            for (index, file) in indexes.zip(files) {
                let has_statistics = statistics.is_valid(index);
                visit(file, if has_statistics { statistics.value(index) } else { "" });
            }
        }
        Ok(())
    }

    /// Whether the statistics show that every record has `row_hex`.
    pub fn has_row_hex_throughout(&self, version: &Version) -> Result<bool> {
        let row_hex = physical_row_hex(&version.snapshot);
        let mut is_complete = true;
        let check = |_: ScanFile, statistics: &str| {
            let statistics: serde_json::Value = serde_json::from_str(statistics).unwrap_or_default();
            is_complete &= statistics["nullCount"][&row_hex].as_u64() == Some(0);
        };
        let scan = version.snapshot.clone().scan_builder().build();
        let visited = scan.and_then(|scan| self.visit_files(&scan, check));
        visited.map_err(cannot("read the Delta log"))?;
        Ok(is_complete)
    }

    /// Calls `visit` with the records other than puts whose hlc is at least `from`. The archive must be by day.
    pub fn visit_deletes(&self, version: &Version, from: i64, mut visit: impl FnMut(&Record)) -> Result<()> {
        let files = Predicate::and(
            Predicate::eq(Expression::column([KIND_COLUMN]), lit("deletes")),
            Expression::column(["hlc"]).ge(lit(from)),
        );
        for file in self.files(version, Some(files))? {
            let batches = self.batches(&file, FILE_SCHEMA.clone(), None);
            for batch in batches.map_err(cannot("read a Parquet file"))? {
                let batch = batch.map_err(cannot("read a Parquet file"))?;
                for record in from_batch(&batch).ok_or_else(|| foreign(&file))? {
                    if record.commit.hlc.0 >= from as u64 {
                        visit(&record);
                    }
                }
            }
        }
        Ok(())
    }

    /// The changes of a file that `wanted` selects, one batch at a time.
    pub fn changes(
        &self,
        file: &ScanFile,
        wanted: impl Fn(&Record) -> bool,
    ) -> Result<impl Iterator<Item = Result<Vec<Change>>>> {
        let changes_of = move |batch: KernelResult<RecordBatch>| {
            let batch = batch.map_err(cannot("read a Parquet file"))?;
            let mut changes = Vec::new();
            for record in from_batch(&batch).ok_or_else(|| foreign(file))? {
                if record.operation != UNDO && wanted(&record) {
                    changes.push(record.to_change().ok_or_else(|| foreign(file))?);
                }
            }
            Ok(changes)
        };
        let batches = self.batches(file, FILE_SCHEMA.clone(), None);
        Ok(batches.map_err(cannot("read a Parquet file"))?.map(changes_of))
    }

    /// The `physical` columns of a file, or the `logical` columns of the scan that has found it.
    pub(super) fn batches(
        &self,
        file: &ScanFile,
        physical: SchemaRef,
        logical: Option<SchemaRef>,
    ) -> KernelResult<impl Iterator<Item = KernelResult<RecordBatch>> + use<>> {
        // A DELETE in a query engine can mark records instead of rewriting their file.
        let kept = file.dv_info.get_selection_vector(&*self.engine, &self.root)?;
        let mut kept = kept.unwrap_or_default().into_iter();
        let url = self.root.join(&file.path)?;
        let files = [FileMeta::new(url, file.modification_time, file.size as u64)];
        let engine = self.engine.clone();
        let transform = file.transform.clone();
        let batches = engine
            .parquet_handler()
            .read_parquet_files(&files, physical.clone(), None)?;
        Ok(batches.map(move |data| -> KernelResult<RecordBatch> {
            let mut data = data?;
            if let Some(logical) = &logical {
                data = transform_to_logical(&*engine, data, &physical, logical, transform.clone())?;
            }
            let batch = RecordBatch::from(ArrowEngineData::try_from_engine_data(data)?);
            if kept.as_slice().is_empty() {
                return Ok(batch);
            }
            let mask = Vec::from_iter((0..batch.num_rows()).map(|_| kept.next().unwrap_or(true)));
            Ok(filter_record_batch(&batch, &BooleanArray::from(mask))?)
        }))
    }

    pub(super) fn path_of(&self, file: &ScanFile) -> Result<Path> {
        let url = self.root.join(&file.path).map_err(cannot("read the Delta log"))?;
        Path::from_url_path(url.path()).map_err(cannot("read the Delta log"))
    }
}

/// `None` for a partition that no archiver writes.
pub(super) fn key_of(file: &ScanFile) -> Option<FileKey> {
    let values = &file.partition_values;
    let mut key = FileKey {
        day: None,
        commit_day: None,
    };
    match values.get(KIND_COLUMN).map(String::as_str) {
        Some("readings") => key.day = Some(days_since_1970(values.get(DAY_COLUMN)?)?),
        Some("deletes") => {}
        Some(_) => return None,
        None => key.commit_day = Some(days_since_1970(values.get(COMMIT_DAY_COLUMN)?)?),
    }
    Some(key)
}

fn days_since_1970(date: &str) -> Option<i32> {
    let date: Date = date.parse().ok()?;
    Some((date.duration_since(Date::constant(1970, 1, 1)).as_hours() / 24) as i32)
}

fn foreign(file: &ScanFile) -> ArchiveError {
    ArchiveError::Refused(format!(
        "{} has a record that this release did not write; upgrade tidemark-archive, or delete that record",
        file.path
    ))
}
