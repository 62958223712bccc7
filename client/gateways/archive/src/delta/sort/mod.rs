//! Sorts a partition by row, so that a device's readings of a day are adjacent, and one file's statistics cover them.
//!
//! ```text
//! while the plan has a step:
//!     merge the step's files, and commit the result in their place
//! ```
//!
//! Each step keeps every record but the repeats of a delete, with the columns that users have added (INV-189). An
//! interruption loses one step.

mod merge;
mod output;
mod plan;
mod repeats;

pub use plan::Sizes;

use super::columns::{ROW_HEX_COLUMN, physical_row_hex};
use super::read::key_of;
use super::write::is_own;
use super::{Archive, DAY_COLUMN, KIND_COLUMN, PendingFile};
use crate::buffer::FileKey;
use crate::error::{ArchiveError, Result, cannot};
use crate::limits::{COMMIT_DELAY_MAX, STEP_CONFLICTS_MAX};
use delta_kernel::scan::Scan;
use delta_kernel::scan::state::ScanFile;
use delta_kernel::schema::{MetadataColumnSpec, StructType};
use delta_kernel::transaction::UpdateTableOperation;
use delta_kernel::{KernelResult, Snapshot, SnapshotRef};
use merge::{Batches, Merge, Merged};
use output::Output;
use plan::{File, Span, Step, next_step};
use repeats::without_repeated_deletes;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The columns in which the row IDs of Delta's row tracking pass through a merge.
const ROW_ID_COLUMN: &str = "_tidemark_row_id";
const ROW_COMMIT_COLUMN: &str = "_tidemark_row_commit_version";

pub struct Sorter<'a> {
    pub archive: &'a Archive,
    pub sizes: Sizes,
    /// How long the vacuum leaves files alone.
    pub retention: Duration,
    /// No step begins after this time.
    pub deadline: Instant,
}

/// What the sort of a partition has done.
#[derive(Default)]
pub struct Sorted {
    pub read_files: usize,
    pub written_files: usize,
    pub is_complete: bool,
}

impl Sorter<'_> {
    /// The partitions that need work. Erasures and the deletes come first, and then the newest day, so that none of
    /// them waits for the many days of an older release.
    pub fn partitions(&self, snapshot: &SnapshotRef) -> Result<Vec<FileKey>> {
        let scan = scan_of(snapshot).map_err(cannot("read the Delta log"))?;
        let mut urgent = Vec::new();
        let mut others = Vec::new();
        for (key, files) in self.files(&scan, None)?.into_iter().rev() {
            if next_step(&files, self.sizes).is_none() {
                continue;
            }
            if key.day.is_none() || files.iter().any(|file| file.scan.dv_info.has_vector()) {
                urgent.push(key);
            } else {
                others.push(key);
            }
        }
        urgent.extend(others);
        Ok(urgent)
    }

    pub async fn sort(&self, key: FileKey) -> Result<Sorted> {
        let mut sorted = Sorted::default();
        let mut written = HashSet::new();
        let mut conflicts = 0;
        let mut at_start: Option<HashSet<String>> = None;
        while conflicts < STEP_CONFLICTS_MAX && Instant::now() < self.deadline {
            let snapshot = self.archive.ensure_row_hex()?;
            let scan = scan_of(&snapshot).map_err(cannot("read the Delta log"))?;
            let mut files = self.files(&scan, Some(key))?.remove(&key).unwrap_or_default();
            let at_start = at_start.get_or_insert_with(|| files.iter().map(|file| file.scan.path.clone()).collect());
            for file in &mut files {
                file.is_new = written.contains(&self.archive.path_of(&file.scan)?);
                if file.is_new && file.rows.is_none() {
                    let message = "the Delta log drops the statistics of row_hex; add that column to the table \
                                   property delta.dataSkippingStatsColumns";
                    return Err(ArchiveError::Altered(message.to_owned()));
                }
            }
            // The files that archivers keep adding wait for the next run, or this one would never end.
            files.retain(|file| file.is_new || at_start.contains(&file.scan.path));
            let Some(step) = next_step(&files, self.sizes) else {
                sorted.is_complete = true;
                break;
            };
            tracing::info!("merging {} of the {} files of {key}", step.files.len(), files.len());
            let merged = self.merge(&scan, key, &step).await?;
            let old = Vec::from_iter(step.files.iter().map(|file| &file.scan));
            if self.archive.replace(&old, &merged, UpdateTableOperation::Optimize)? {
                sorted.read_files += old.len();
                sorted.written_files += merged.len();
                written.extend(merged.into_iter().map(|file| file.path));
            } else {
                conflicts += 1;
            }
        }
        Ok(sorted)
    }

    /// Writes the step's new files. After a failure, a later vacuum deletes them.
    async fn merge(&self, scan: &Scan, key: FileKey, step: &Step) -> Result<Vec<PendingFile>> {
        let started = Instant::now();
        let open = |file: &File| -> KernelResult<Batches> {
            let physical = scan.physical_schema().clone();
            let logical = scan.logical_schema().clone();
            Ok(Box::new(self.archive.batches(&file.scan, physical, Some(logical))?))
        };
        let mut merge = Merge::new(&step.files, &open);
        let mut output = Output::new(self.archive, scan.snapshot(), key, self.sizes.file_bytes)?;
        let mut dropped = 0;
        while let Some(merged) = merge.advance().map_err(cannot("read a Parquet file"))? {
            match merged {
                Merged::Records(mut batch) => {
                    if key.day.is_none() {
                        let unique = without_repeated_deletes(&batch).map_err(cannot("read a Parquet file"))?;
                        dropped += (batch.num_rows() - unique.num_rows()) as u64;
                        batch = unique;
                    }
                    output.write(&batch, step.final_before.as_deref()).await?;
                }
                Merged::NextRun => output.end_file().await?,
            }
        }
        output.end_file().await?;
        // INV-189: the vacuum would make a mistake final.
        let written = dropped + output.files.iter().map(|file| file.records).sum::<u64>();
        let read: Option<u64> = step.files.iter().map(File::records).sum();
        if let Some(read) = read.filter(|read| *read != written) {
            let message = format!("files of {key} have {written} records, not {read} as the log says; restore them");
            return Err(ArchiveError::Refused(message));
        }
        if started.elapsed() > self.retention.saturating_add(COMMIT_DELAY_MAX) {
            let message = "a merge took so long that another maintenance may have deleted its files; raise --retain";
            return Err(ArchiveError::Refused(message.to_owned()));
        }
        Ok(output.files)
    }

    /// The files of each partition, or of `only` that one.
    fn files(&self, scan: &Scan, only: Option<FileKey>) -> Result<BTreeMap<FileKey, Vec<File>>> {
        let row_hex = physical_row_hex(scan.snapshot());
        let mut partitions: BTreeMap<FileKey, Vec<File>> = BTreeMap::new();
        let add = |file: ScanFile, statistics: &str| {
            let Some(key) = key_of(&file).filter(|key| only.is_none_or(|only| only == *key)) else {
                return;
            };
            // Another program's file need not be sorted, and an UPDATE of `row` leaves `row_hex` as it was.
            let is_own = is_own(&file);
            partitions.entry(key).or_default().push(File {
                rows: span_of(statistics, &row_hex).filter(|_| is_own),
                scan: file,
                is_own,
                is_new: false,
            });
        };
        let visited = self.archive.visit_files(scan, add);
        visited.map_err(cannot("read the Delta log"))?;
        Ok(partitions)
    }
}

fn span_of(statistics: &str, row_hex: &str) -> Option<Span> {
    let statistics: serde_json::Value = serde_json::from_str(statistics).ok()?;
    Some(Span {
        first: hex::decode(statistics["minValues"][row_hex].as_str()?).ok()?,
        last: hex::decode(statistics["maxValues"][row_hex].as_str()?).ok()?,
    })
}

fn has_row_tracking(snapshot: &Snapshot) -> bool {
    snapshot.table_properties().enable_row_tracking == Some(true)
}

/// Reads what a new file must keep.
fn scan_of(snapshot: &SnapshotRef) -> KernelResult<Scan> {
    let table = snapshot.schema();
    let omitted = [KIND_COLUMN, DAY_COLUMN, ROW_HEX_COLUMN];
    let fields = table.fields().filter(|field| !omitted.contains(&field.name().as_str()));
    let mut schema = StructType::try_new(fields.cloned())?;
    if has_row_tracking(snapshot) {
        schema = schema
            .add_metadata_column(ROW_ID_COLUMN, MetadataColumnSpec::RowId)?
            .add_metadata_column(ROW_COMMIT_COLUMN, MetadataColumnSpec::RowCommitVersion)?;
    }
    snapshot.clone().scan_builder().with_schema(Arc::new(schema)).build()
}
