//! Writes one Parquet file, a row group at a time. The file appears only when it is complete.

use crate::error::{ParquetError, Result};
use crate::location::{Location, wait};
use arrow_array::RecordBatch;
use arrow_schema::SchemaRef;
use object_store::buffered::BufWriter;
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use tokio::io::AsyncWriteExt;

/// A row group ends when it takes this much memory, in addition to [`FIELD_BYTES`] for each field.
const ROW_GROUP_BYTES: usize = 64 << 20;
/// An allowance for the encoder of a field, which takes memory even when it is empty.
const FIELD_BYTES: usize = 96 << 10;
/// The size of an upload's parts. S3 accepts 10,000 of them.
const PART_BYTES: usize = 16 << 20;
/// An upload waits while this many parts are in flight.
const PARTS_IN_FLIGHT: usize = 2;

pub(crate) struct FileWriter {
    pub(crate) location: Location,
    encoder: ArrowWriter<Vec<u8>>,
    /// `None` once the upload is being completed.
    upload: Option<BufWriter>,
}

impl FileWriter {
    pub(crate) fn new(location: Location, schema: SchemaRef) -> Result<FileWriter> {
        // Page indexes would stay in memory until the end of the file, and zstd would keep a context for each field.
        let properties = WriterProperties::builder()
            .set_compression(Compression::SNAPPY)
            .set_statistics_enabled(EnabledStatistics::Chunk)
            .set_offset_index_disabled(true)
            .build();
        let encoder = ArrowWriter::try_new(Vec::new(), schema, Some(properties)).map_err(ParquetError::encoding)?;
        let upload = BufWriter::with_capacity(location.objects.clone(), location.path.clone(), PART_BYTES);
        Ok(FileWriter {
            location,
            encoder,
            upload: Some(upload.with_max_concurrency(PARTS_IN_FLIGHT)),
        })
    }

    pub(crate) fn write(&mut self, batch: &RecordBatch) -> Result<()> {
        self.encoder.write(batch).map_err(ParquetError::encoding)?;
        if self.encoder.memory_size() >= ROW_GROUP_BYTES + FIELD_BYTES * batch.num_columns() {
            self.encoder.flush().map_err(ParquetError::encoding)?;
        }
        self.send()
    }

    /// The size of the finished row groups.
    pub(crate) fn bytes(&self) -> usize {
        self.encoder.bytes_written()
    }

    fn send(&mut self) -> Result<()> {
        let encoded = std::mem::take(self.encoder.inner_mut());
        match self.upload.as_mut().filter(|_| !encoded.is_empty()) {
            Some(upload) => wait(upload.put(encoded.into())).map_err(|error| self.location.failed(error)),
            None => Ok(()),
        }
    }

    /// Completes the file, and returns its size.
    pub(crate) fn finish(mut self) -> Result<usize> {
        self.encoder.finish().map_err(ParquetError::encoding)?;
        self.encoder.sync().map_err(ParquetError::encoding)?;
        self.send()?;
        if let Some(mut upload) = self.upload.take() {
            wait(upload.shutdown()).map_err(|error| self.location.failed(error))?;
        }
        Ok(self.bytes())
    }
}

impl Drop for FileWriter {
    fn drop(&mut self) {
        if let Some(mut upload) = self.upload.take() {
            // Object stores charge for abandoned parts. The export's own error matters more than this one.
            let _ = wait(upload.abort());
        }
    }
}
