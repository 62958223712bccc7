//! What the archive needs of the Delta table's columns. Users may comment on them, reorder them and add their own.
//!
//! Delta has no statistics of binary columns, so `row_hex` repeats the row key as text that sorts like the key. The
//! files of release 0.3 and earlier lack that column until the maintenance has rewritten them.

use super::{Archive, ENGINE_INFO, Format, KIND_COLUMN};
use crate::error::{ArchiveError, Result, cannot_write};
use crate::limits::COMMIT_ATTEMPTS_MAX;
use crate::record::table_schema;
use delta_kernel::committer::FileSystemCommitter;
use delta_kernel::schema::{DataType, StructField};
use delta_kernel::transaction::UpdateTableOperation;
use delta_kernel::{Snapshot, SnapshotRef};

pub(super) const ROW_HEX_COLUMN: &str = "row_hex";
/// Every record has a value in these columns.
const NEVER_NULL: [&str; 7] = ["operation", "row", "epoch", "hlc", "origin", "snapshot", KIND_COLUMN];

/// Fails if the table's readers would misread the archiver's files.
pub(super) fn check(snapshot: &Snapshot, format: Format) -> Result<()> {
    let schema = snapshot.schema();
    let mapping = snapshot.table_configuration().column_mapping_mode();
    for own in table_schema(&format.partition_columns()).fields() {
        let name = own.name();
        let is_intact = schema
            .field(name)
            .is_some_and(|field| field.data_type() == own.data_type() && field.physical_name(mapping) == name.as_str());
        if !is_intact {
            return Err(ArchiveError::Altered(format!(
                "the archive's column {name} has been renamed, dropped or retyped; give it its name and its type {} \
                 back, or choose an empty location",
                own.data_type()
            )));
        }
    }
    for field in schema.fields() {
        let name = field.name();
        if name == ROW_HEX_COLUMN && *field.data_type() != DataType::STRING {
            let message = format!("the archive needs the name {name} for a string column; rename your column");
            return Err(ArchiveError::Altered(message));
        }
        if !field.is_nullable() && !NEVER_NULL.contains(&name.as_str()) {
            let message = format!("the archiver writes nulls into {name}; run: ALTER COLUMN {name} DROP NOT NULL");
            return Err(ArchiveError::Altered(message));
        }
    }
    Ok(())
}

pub(super) fn has_row_hex(snapshot: &Snapshot) -> bool {
    snapshot.schema().field(ROW_HEX_COLUMN).is_some()
}

/// The name of `row_hex` in files and statistics. It differs if the column was added under column mapping.
pub(super) fn physical_row_hex(snapshot: &Snapshot) -> String {
    let mapping = snapshot.table_configuration().column_mapping_mode();
    match snapshot.schema().field(ROW_HEX_COLUMN) {
        Some(field) => field.physical_name(mapping).to_owned(),
        None => ROW_HEX_COLUMN.to_owned(),
    }
}

impl Archive {
    /// Returns the newest snapshot, after adding `row_hex` to an archive of release 0.3.
    pub(super) fn ensure_row_hex(&self) -> Result<SnapshotRef> {
        for _ in 0..COMMIT_ATTEMPTS_MAX {
            let snapshot = self.newest_snapshot()?;
            if has_row_hex(&snapshot) {
                return Ok(snapshot);
            }
            snapshot
                .update_table(UpdateTableOperation::AlterTable, ENGINE_INFO, false)
                .add_column(StructField::nullable(ROW_HEX_COLUMN, DataType::STRING))
                .build(&*self.engine, Box::new(FileSystemCommitter::new()))
                .and_then(|transaction| transaction.commit(&*self.engine))
                .map(drop)
                .map_err(cannot_write("add the string column row_hex"))?;
        }
        Err(ArchiveError::outrun())
    }
}
