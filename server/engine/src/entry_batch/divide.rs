//! Takes the blocks that become files out of an entry batch, and cuts the rest to the size of a log entry.

use super::EntryBatch;
use super::builder::EntryBatchBuilder;
use super::read::cell_load;
use super::record::{Kind, Record};
use crate::series::transfer::BlockReader;
use bytes::Bytes;
use tidemark_base::codec::Malformed;

impl EntryBatch {
    /// Calls `each` with the position among all records, the record and the bytes of every series block.
    pub(crate) fn try_blocks(
        &self,
        mut each: impl FnMut(usize, Record<'_>, Bytes) -> Result<(), Malformed>,
    ) -> Result<(), Malformed> {
        let mut position = 0;
        self.try_records(|record| {
            position += 1;
            match record.block() {
                Some(block) => each(position - 1, record, self.bytes.slice_ref(block)),
                None => Ok(()),
            }
        })
    }

    /// The entry batch without the records at these positions, which ascend.
    pub(crate) fn without(&self, removed: &[usize]) -> EntryBatch {
        if removed.is_empty() {
            return self.clone();
        }
        let (mut builder, mut removed) = (EntryBatchBuilder::default(), removed.iter().peekable());
        let mut position = 0;
        self.records(|record| {
            if removed.next_if_eq(&&position).is_none() {
                builder.push_record(record, self.greatest_hlc());
            }
            position += 1;
            Ok(())
        });
        builder.finish()
    }

    /// Cuts the entry batch between records, in order. A part ends at the first new row after `bytes_target`, and
    /// inside a row after twice as much. Cells count as they do for [`crate::EntrySpec::bytes_max`].
    pub fn divide(&self, bytes_target: usize) -> Result<Vec<EntryBatch>, Malformed> {
        let (mut parts, mut builder) = (Vec::new(), EntryBatchBuilder::default());
        let (mut reader, mut row, mut load) = (BlockReader::default(), Vec::new(), 0);
        self.try_records(|record| {
            let size = builder.len().max(load);
            if size > 2 * bytes_target || (size > bytes_target && row != record.row) {
                parts.push(std::mem::take(&mut builder).finish());
                load = 0;
            }
            if record.kind == Kind::Block {
                load += reader.for_each_point(record.body, |_| {})? * cell_load(record.row.len());
            }
            record.row.clone_into(&mut row);
            builder.push_record(record, self.greatest_hlc());
            Ok(())
        })?;
        if !builder.is_empty() {
            parts.push(builder.finish());
        }
        Ok(parts)
    }
}
