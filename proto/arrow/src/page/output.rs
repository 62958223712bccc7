//! Builds the arrays of a page and divides them into batches.

use super::{Batch, Position};
use crate::layout::TIME_ZONE;
use arrow_array::{
    ArrayRef, BinaryArray, BooleanArray, Float64Array, Int64Array, RecordBatch, StringArray, TimestampMicrosecondArray,
};
use arrow_buffer::{BooleanBuffer, Buffer, NullBufferBuilder, OffsetBuffer};
use arrow_schema::{ArrowError, DataType, SchemaRef};
use std::mem::{replace, take};
use std::sync::Arc;
use tidemark_base::{Error, Result, ValueType};

/// The most that a field adds to an encoded batch in metadata and padding.
const FIELD_OVERHEAD_BYTES: usize = 256;

/// Buffers values as one word each: a number's bits, or the offset and length of any other value.
#[derive(Default)]
pub(super) struct Words(Vec<u8>);

impl Words {
    /// The limits of a page keep offsets and lengths far below 2^32.
    #[inline]
    pub(super) fn pack(&mut self, value_type: ValueType, stored: &[u8]) -> u64 {
        if value_type.is_numeric() {
            return number_bits(stored);
        }
        let offset = self.0.len() as u64;
        self.0.extend_from_slice(stored);
        (offset << 32) | stored.len() as u64
    }

    /// The value of a word that is not a number.
    #[inline]
    pub(super) fn bytes(&self, word: u64) -> &[u8] {
        &self.0[(word >> 32) as usize..][..word as u32 as usize]
    }

    #[inline]
    pub(super) fn with_stored<T>(&self, value_type: ValueType, word: u64, read: impl FnOnce(&[u8]) -> T) -> T {
        if value_type.is_numeric() {
            read(&word.to_be_bytes())
        } else {
            read(self.bytes(word))
        }
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

#[inline]
fn number_bits(stored: &[u8]) -> u64 {
    u64::from_be_bytes(stored.first_chunk().copied().unwrap_or_default())
}

/// The values of one field.
pub(super) struct ArrayBuilder {
    is_bytewise: bool,
    /// Numbers, timestamps and booleans.
    words: Vec<u64>,
    offsets: Vec<i32>,
    bytes: Vec<u8>,
    nulls: NullBufferBuilder,
}

impl ArrayBuilder {
    fn new(data_type: &DataType) -> ArrayBuilder {
        ArrayBuilder {
            is_bytewise: matches!(data_type, DataType::Utf8 | DataType::Binary),
            words: Vec::new(),
            offsets: vec![0],
            bytes: Vec::new(),
            nulls: NullBufferBuilder::new(0),
        }
    }

    /// Appends the bits of numbers or timestamps.
    #[inline]
    pub(super) fn extend(&mut self, words: impl ExactSizeIterator<Item = u64>) {
        self.nulls.append_n_non_nulls(words.len());
        self.words.extend(words);
    }

    /// Appends a value in its stored form.
    #[inline]
    pub(super) fn push(&mut self, stored: &[u8]) {
        self.nulls.append_non_null();
        match (self.is_bytewise, stored) {
            (true, _) => {
                self.bytes.extend_from_slice(stored);
                self.offsets.push(self.bytes.len() as i32);
            }
            (false, [flag]) => self.words.push(u64::from(*flag)),
            (false, _) => self.words.push(number_bits(stored)),
        }
    }

    #[inline]
    pub(super) fn push_nulls(&mut self, count: usize) {
        if count == 0 {
            return;
        }
        self.nulls.append_n_nulls(count);
        if self.is_bytewise {
            (self.offsets).resize(self.offsets.len() + count, self.bytes.len() as i32)
        } else {
            self.words.resize(self.words.len() + count, 0)
        }
    }

    /// Returns the array, and starts a new one.
    fn finish(&mut self, data_type: &DataType) -> std::result::Result<ArrayRef, ArrowError> {
        let (nulls, words) = (self.nulls.finish(), take(&mut self.words));
        let offsets = OffsetBuffer::<i32>::new(replace(&mut self.offsets, vec![0]).into());
        let bytes = Buffer::from_vec(take(&mut self.bytes));
        Ok(match data_type {
            DataType::Utf8 => Arc::new(StringArray::try_new(offsets, bytes, nulls)?),
            DataType::Binary => Arc::new(BinaryArray::try_new(offsets, bytes, nulls)?),
            DataType::Boolean => {
                let flags = BooleanBuffer::collect_bool(words.len(), |at| words[at] != 0);
                Arc::new(BooleanArray::new(flags, nulls))
            }
            DataType::Float64 => Arc::new(Float64Array::try_new(Buffer::from_vec(words).into(), nulls)?),
            DataType::Int64 => Arc::new(Int64Array::try_new(Buffer::from_vec(words).into(), nulls)?),
            _ => {
                let timestamps = TimestampMicrosecondArray::try_new(Buffer::from_vec(words).into(), nulls)?;
                Arc::new(timestamps.with_timezone(TIME_ZONE))
            }
        })
    }
}

/// The batches of a page.
pub(super) struct Output {
    /// The current batch, one entry per field of the schema.
    pub(super) arrays: Vec<ArrayBuilder>,
    schema: SchemaRef,
    batches: Vec<Batch>,
    capacity_bytes: usize,
    batch_bytes: usize,
    total_bytes: usize,
}

impl Output {
    pub(super) fn new(schema: SchemaRef, batch_bytes: usize) -> Output {
        let fields = schema.fields();
        Output {
            arrays: fields.iter().map(|f| ArrayBuilder::new(f.data_type())).collect(),
            capacity_bytes: batch_bytes.saturating_sub((fields.len() + 1) * FIELD_OVERHEAD_BYTES),
            schema,
            batches: Vec::new(),
            batch_bytes: 0,
            total_bytes: 0,
        }
    }

    pub(super) fn total_bytes(&self) -> usize {
        self.total_bytes
    }

    /// Accounts for a record that is about to be appended. Returns false if the batch must end first.
    #[inline]
    pub(super) fn reserve(&mut self, bytes: usize) -> bool {
        let fits = self.batch_bytes == 0 || self.batch_bytes + bytes <= self.capacity_bytes;
        if fits {
            self.batch_bytes += bytes;
            self.total_bytes += bytes;
        }
        fits
    }

    /// Ends the current batch, unless it is empty. `next` is the position after its records.
    pub(super) fn end_batch(&mut self, next: Position) -> Result<()> {
        if take(&mut self.batch_bytes) == 0 {
            return Ok(());
        }
        let fields = self.arrays.iter_mut().zip(self.schema.fields().iter());
        let arrays: std::result::Result<Vec<_>, _> = fields.map(|(array, f)| array.finish(f.data_type())).collect();
        let records = arrays.and_then(|arrays| RecordBatch::try_new(self.schema.clone(), arrays));
        let records = records.map_err(|error| Error::internal(format!("cannot build a record batch: {error}")))?;
        self.batches.push(Batch { records, next });
        Ok(())
    }

    pub(super) fn finish(mut self, next: Position) -> Result<Vec<Batch>> {
        self.end_batch(next)?;
        Ok(self.batches)
    }
}
