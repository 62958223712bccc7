//! Cuts merged records into files, at the end of a row.

use super::merge::count_while;
use super::{ROW_COMMIT_COLUMN, ROW_ID_COLUMN, has_row_tracking};
use crate::buffer::FileKey;
use crate::delta::columns::{ROW_HEX_COLUMN, physical_row_hex};
use crate::delta::encode::{Encoder, rows_of, with_row_hex};
use crate::delta::{Archive, PendingFile};
use crate::error::{Result, cannot, cannot_write};
use crate::limits::{BATCH_RECORDS_MAX, INTERMEDIATE_FILE_BYTES};
use delta_kernel::arrow::array::RecordBatch;
use delta_kernel::engine::arrow_data::ArrowEngineData;
use delta_kernel::transaction::RowTrackingMetadataColumns;
use delta_kernel::{ExpressionEvaluator, KernelResult, SnapshotRef};
use std::sync::Arc;

pub struct Output<'a> {
    archive: &'a Archive,
    snapshot: &'a SnapshotRef,
    key: FileKey,
    file_bytes: usize,
    /// The position of `row_hex` among the table's columns.
    row_hex_index: usize,
    /// Gives the columns the names that they have in files.
    to_physical: Arc<dyn ExpressionEvaluator>,
    encoder: Option<Encoder>,
    /// Whether that file has rows that are in their final place.
    is_final: bool,
    /// About what a record takes in a file.
    record_bytes: Option<usize>,
    pub files: Vec<PendingFile>,
}

impl<'a> Output<'a> {
    pub fn new(archive: &'a Archive, snapshot: &'a SnapshotRef, key: FileKey, file_bytes: usize) -> Result<Output<'a>> {
        let mut builder = archive.write_context(snapshot, key)?;
        if has_row_tracking(snapshot) {
            builder = builder.with_row_tracking_columns(RowTrackingMetadataColumns {
                row_id_col_name: Some(ROW_ID_COLUMN),
                row_commit_version_col_name: Some(ROW_COMMIT_COLUMN),
            });
        }
        let context = builder.build().map_err(cannot_write("prepare a Parquet file"))?;
        let logical = context.logical_data_schema().clone();
        let row_hex_index = logical.index_of(ROW_HEX_COLUMN).expect("the caller has added it");
        let to_physical = archive.engine.evaluation_handler().new_expression_evaluator(
            logical,
            context.logical_to_physical(),
            context.physical_data_schema().clone().into(),
        );
        Ok(Output {
            archive,
            snapshot,
            key,
            file_bytes,
            row_hex_index,
            to_physical: to_physical.map_err(cannot("prepare a Parquet file"))?,
            encoder: None,
            is_final: true,
            record_bytes: None,
            files: Vec::new(),
        })
    }

    /// The rows from `final_before` on go into files of their own, and into smaller ones.
    pub async fn write(&mut self, batch: &RecordBatch, final_before: Option<&[u8]>) -> Result<()> {
        let rows = rows_of(batch).map_err(cannot("read a Parquet file"))?;
        let count = count_while(rows, |row| final_before.is_none_or(|bound| row < bound));
        self.fill(batch.slice(0, count), true).await?;
        self.fill(batch.slice(count, batch.num_rows() - count), false).await
    }

    pub async fn end_file(&mut self) -> Result<()> {
        if let Some(encoder) = self.encoder.take() {
            self.files.push(self.archive.write_file(self.snapshot, encoder).await?);
        }
        Ok(())
    }

    async fn fill(&mut self, mut batch: RecordBatch, is_final: bool) -> Result<()> {
        let mut file_bytes = self.file_bytes;
        if !is_final {
            file_bytes = file_bytes.min(INTERMEDIATE_FILE_BYTES);
        }
        while batch.num_rows() > 0 {
            if self.is_final != is_final {
                self.end_file().await?;
                self.is_final = is_final;
            }
            let is_full = self.encode_some(&mut batch, file_bytes);
            if is_full.map_err(cannot("encode a Parquet file"))? {
                self.end_file().await?;
            }
        }
        Ok(())
    }

    /// Moves about as many rows from `batch` to the file as the file has room for. Returns whether the file is full.
    fn encode_some(&mut self, batch: &mut RecordBatch, file_bytes: usize) -> KernelResult<bool> {
        let room = file_bytes.saturating_sub(self.encoder.as_ref().map_or(0, Encoder::estimated_bytes));
        let wanted = self.record_bytes.map_or(1, |bytes| room / bytes);
        let rows = rows_of(batch)?;
        let last_row = rows.value(wanted.min(BATCH_RECORDS_MAX).min(batch.num_rows() - 1));
        let count = count_while(rows, |row| row <= last_row);
        let logical = with_row_hex(&batch.slice(0, count), ROW_HEX_COLUMN, self.row_hex_index)?;
        *batch = batch.slice(count, batch.num_rows() - count);

        let physical = self.to_physical.evaluate(&ArrowEngineData::new(logical))?;
        let physical = RecordBatch::from(ArrowEngineData::try_from_engine_data(physical)?);
        let encoder = match self.encoder.take() {
            Some(encoder) => encoder,
            None => Encoder::new(self.key, physical.schema(), &physical_row_hex(self.snapshot))?,
        };
        let encoder = self.encoder.insert(encoder);
        encoder.add(&physical)?;
        let estimate = encoder.estimated_bytes();
        self.record_bytes = Some(estimate / encoder.records as usize + 1);
        // The plan takes a file of less than half the size for a small one, and would merge it again for ever.
        Ok(estimate >= file_bytes && encoder.flush()? >= file_bytes / 4 * 3)
    }
}
