//! Entry batches: checksummed sets of row entries that are copied between tablets. See
//! docs/internals/formats/entry-batch.md.
//!
//! ```text
//! Engine::read_entries -> EntryBatch -> bytes -> decode, validate -> clip -> WriteBatch::import
//!
//! record    the encoding of tombstones, limit entries, cells and series blocks
//! builder   writes an entry batch
//! backup    checks what a restore loads
//! cursor    the position at which a read of entries continues
//! divide    takes the blocks out of an entry batch, and cuts the rest to the size of a log entry
//! pass      the partitions that a read of entries is at
//! read      the scan behind Engine::read_entries, for both engines
//! ```
//! An entry batch holds logical entries and self-contained series blocks, so it does not depend on storage keys, on the
//! receiver's layouts or on its time block lengths. It is not compressed.

mod backup;
mod builder;
mod cursor;
mod divide;
pub(crate) mod pass;
pub(crate) mod read;
mod record;
#[cfg(test)]
mod tests;

pub use cursor::{cursor_row, narrowed_cursor};
pub use read::{EntryPage, EntrySpec};
pub(crate) use record::Record;

use crate::api::write_batch::WriteBatch;
use crate::range_entry::RangeTombstone;
use crate::series::transfer::{BlockReader, Cells};
use builder::EntryBatchBuilder;
use bytes::Bytes;
use record::{CHECKSUM_BYTES, FORMAT, HEADER_BYTES, Kind};
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::batch::key_bytes;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{
    CellRef, CommitTs, FamilyId, FamilySettings, Hlc, RegionId, RowRange, Scope, TableSchema, TimestampRange,
    TombstoneRef, VersionLimit, limits,
};

/// An encoded set of row entries. Everything but the contents of its series blocks is known to be well formed.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct EntryBatch {
    bytes: Bytes,
}

impl std::fmt::Debug for EntryBatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "EntryBatch({} bytes)", self.bytes.len())
    }
}

impl EntryBatch {
    /// Verifies the checksum and the framing. Series blocks stay encoded, so this is cheap.
    pub fn decode(bytes: Bytes) -> Result<EntryBatch, Malformed> {
        let entry_batch = EntryBatch { bytes };
        if entry_batch.is_empty() {
            return Ok(entry_batch);
        }
        let parts = entry_batch.bytes.split_last_chunk::<CHECKSUM_BYTES>();
        let (content, sum) = parts
            .filter(|(content, _)| content.len() > HEADER_BYTES)
            .ok_or(Malformed("entry batch has no records"))?;
        if crc32c::crc32c(content).to_le_bytes() != *sum {
            return Err(Malformed("entry batch checksum mismatch"));
        }
        if content[0] != FORMAT {
            return Err(Malformed::NEWER);
        }
        let mut greatest = Hlc::MIN;
        let mut note = |commit_ts: CommitTs| greatest = commit_ts.hlc.max(greatest);
        entry_batch.try_records(|record| match record.kind {
            Kind::Block => Ok(()),
            Kind::Cells => record.plain_cells(|cell| note(cell.commit_ts)),
            Kind::Limit => record.limit().map(|limit| note(limit.commit_ts)),
            _ => record.tombstone().map(|tombstone| note(tombstone.commit_ts)),
        })?;
        entry_batch.check_hlc(greatest)?;
        Ok(entry_batch)
    }

    /// Decodes every cell and checks it against the header and the size limits. Call this once on an entry batch from
    /// another region: an import stores blocks without decoding their values.
    pub fn validate(&self) -> Result<(), Malformed> {
        self.validate_with(&|| {})
    }

    /// Validates the batch like [`EntryBatch::validate`], and calls `pause` before each record.
    pub fn validate_with(&self, pause: &dyn Fn()) -> Result<(), Malformed> {
        let (mut greatest, mut fits) = (Hlc::MIN, true);
        let mut reader = BlockReader::default();
        self.try_records(|record| {
            pause();
            fits &= !record.has_cells() || record.row.len() <= limits::ROW_BYTES_MAX;
            match record.kind {
                // The format of a block limits its qualifiers.
                Kind::Block => reader.for_each_column(record.body, |column| {
                    if column.has_new_points {
                        greatest = (column.points.iter()).fold(greatest, |hlc, point| hlc.max(point.commit_ts.hlc));
                    }
                    if let Cells::Any { values, .. } = column.cells {
                        fits &= values.iter().all(|value| value.len() <= limits::VALUE_BYTES_MAX);
                    }
                }),
                Kind::Cells => record.plain_cells(|cell| {
                    greatest = greatest.max(cell.commit_ts.hlc);
                    fits &= cell.qualifier.len() <= limits::QUALIFIER_BYTES_MAX
                        && cell.value.len() <= limits::VALUE_BYTES_MAX;
                }),
                _ => Ok(()),
            }
        })?;
        if !fits {
            return Err(Malformed("a cell in the entry batch exceeds the size limits"));
        }
        self.check_hlc(greatest)
    }

    /// The expanded size of the cells, except those of blocks that an import under `schema` leaves encoded. Counting
    /// stops soon after `bytes_max`.
    pub fn expanded_bytes(&self, schema: &TableSchema, bytes_max: usize) -> Result<usize, Malformed> {
        let (mut bytes, mut reader) = (self.bytes.len(), BlockReader::default());
        self.try_records(|record| {
            let is_series = |family: &FamilySettings| family.layout.block_micros().is_some();
            let stays_encoded = record.kind == Kind::Block && schema.family(record.family).is_some_and(is_series);
            if bytes > bytes_max || stays_encoded || !matches!(record.kind, Kind::Block | Kind::Cells) {
                return Ok(());
            }
            let key = key_bytes(record.row);
            record.cells(&mut reader, |cell| {
                bytes += key + cell.qualifier.len() + cell.value.len()
            })
        })?;
        Ok(bytes)
    }

    fn check_hlc(&self, hlc: Hlc) -> Result<(), Malformed> {
        if hlc <= self.greatest_hlc() {
            Ok(())
        } else {
            Err(Malformed("an entry is newer than the entry batch header states"))
        }
    }

    /// The encoded entry batch.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// True if the entry batch has no entries.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Encodes entries that are given in any order.
    pub fn from_entries(entries: &[RowEntry]) -> EntryBatch {
        let mut builder = EntryBatchBuilder::default();
        for entry in entries.iter().collect::<BTreeSet<_>>() {
            builder.push_entry(entry);
        }
        builder.finish()
    }

    /// All entries, in unspecified order. Use it on small entry batches only.
    pub fn entries(&self) -> Result<Vec<RowEntry>, Malformed> {
        let mut entries: Vec<RowEntry> = self.limits().into_iter().map(RowEntry::Limit).collect();
        self.visit_tombstones(|tombstone| {
            entries.push(RowEntry::Tombstone {
                row: Bytes::copy_from_slice(tombstone.row),
                scope: tombstone.scope.to_owned(),
                timestamps: tombstone.timestamps,
                commit_ts: tombstone.commit_ts,
            });
        });
        let push = |cell: CellRef<'_>| {
            entries.push(RowEntry::Cell {
                row: Bytes::copy_from_slice(cell.row),
                family: cell.family,
                qualifier: Bytes::copy_from_slice(cell.qualifier),
                timestamp: cell.timestamp,
                commit_ts: cell.commit_ts,
                value: Bytes::copy_from_slice(cell.value),
            });
        };
        self.visit_cells(|_| true, push)?;
        Ok(entries)
    }

    /// The entries within `rows`. Range tombstones and limit entries are intersected with it.
    pub fn clip(&self, rows: &RowRange) -> EntryBatch {
        let mut is_inside = true;
        self.records(|record| {
            is_inside &= match record.kind {
                Kind::Limit => is_within(&record.limit()?.rows, rows),
                Kind::RangeTombstone => is_within(&RangeTombstone::new(record.tombstone()?).rows, rows),
                _ => rows.contains(record.row),
            };
            Ok(())
        });
        if is_inside {
            return self.clone();
        }
        let mut builder = EntryBatchBuilder::default();
        self.records(|record| {
            match record.kind {
                Kind::Limit => builder.push_limit_within(&record.limit()?, rows),
                Kind::RangeTombstone => builder.push_range_within(&RangeTombstone::new(record.tombstone()?), rows),
                _ if rows.contains(record.row) => builder.push_record(record, self.greatest_hlc()),
                _ => {}
            }
            Ok(())
        });
        builder.finish()
    }

    /// The families that the entries name, ascending.
    pub fn families(&self) -> Vec<FamilyId> {
        let mut families = BTreeSet::new();
        self.records(|record| {
            families.insert(record.family);
            Ok(())
        });
        families.into_iter().filter(|family| family.0 != 0).collect()
    }

    /// The greatest HLC of any commit timestamp; the minimum if the entry batch is empty. An upper bound after
    /// [`EntryBatch::clip`].
    pub fn greatest_hlc(&self) -> Hlc {
        Hlc(Reader::new(self.bytes.get(1..).unwrap_or_default()).u64().unwrap_or(0))
    }

    /// The greatest HLC among the cells that each region wrote. Decodes no value of a block.
    pub fn greatest_hlc_by_region(&self) -> Result<BTreeMap<RegionId, Hlc>, Malformed> {
        let mut regions = BTreeMap::new();
        self.visit_commits(|_, commit_ts| {
            let greatest = regions.entry(commit_ts.region).or_insert(Hlc::MIN);
            *greatest = commit_ts.hlc.max(*greatest);
        })?;
        Ok(regions)
    }

    /// Visits the row and commit timestamp of all cells, but only once for a point. Decodes no value of a block.
    pub fn visit_commits(&self, mut each: impl FnMut(&[u8], CommitTs)) -> Result<(), Malformed> {
        let mut reader = BlockReader::default();
        self.try_records(|record| match record.kind {
            Kind::Cells => record.plain_cells(|cell| each(record.row, cell.commit_ts)),
            Kind::Block => (reader.for_each_point(record.body, |point| each(record.row, point.commit_ts))).map(drop),
            _ => Ok(()),
        })
    }

    /// Visits the family, timestamp and commit timestamp of all cells, but only once for a point. Decodes no value of
    /// a block.
    pub fn visit_times(&self, mut each: impl FnMut(FamilyId, i64, CommitTs)) -> Result<(), Malformed> {
        let mut reader = BlockReader::default();
        self.try_records(|record| match record.kind {
            Kind::Cells => record.plain_cells(|cell| each(record.family, cell.timestamp, cell.commit_ts)),
            Kind::Block => reader
                .for_each_point(record.body, |point| {
                    each(record.family, point.timestamp, point.commit_ts)
                })
                .map(drop),
            _ => Ok(()),
        })
    }

    /// The least range with the timestamps of all cells and of the clients' deletes; `None` if there are none. Decodes
    /// no value of a block.
    pub fn timestamps(&self) -> Result<Option<TimestampRange>, Malformed> {
        let mut hull: Option<TimestampRange> = None;
        let mut add = |range: TimestampRange| hull = Some(hull.map_or(range, |hull| hull.hull(range)));
        self.visit_tombstones(|tombstone| {
            if !matches!(tombstone.scope, Scope::RowRange { family: Some(_), .. }) {
                add(tombstone.timestamps);
            }
        });
        let mut reader = BlockReader::default();
        let mut add_one = |timestamp| add(TimestampRange::one(timestamp));
        self.try_records(|record| match record.kind {
            Kind::Cells => record.plain_cells(|cell| add_one(cell.timestamp)),
            Kind::Block => (reader.for_each_point(record.body, |point| add_one(point.timestamp))).map(drop),
            _ => Ok(()),
        })?;
        Ok(hull)
    }

    /// Visits the tombstones, including range tombstones. Decodes no block.
    pub fn visit_tombstones(&self, mut each: impl FnMut(TombstoneRef<'_>)) {
        self.records(|record| match record.kind {
            Kind::Cells | Kind::Block | Kind::Limit => Ok(()),
            _ => record.tombstone().map(&mut each),
        });
    }

    /// The limit entries. Decodes no block.
    pub fn limits(&self) -> Vec<VersionLimit> {
        let mut limits = Vec::new();
        self.records(|record| match record.kind {
            Kind::Limit => record.limit().map(|limit| limits.push(limit)),
            _ => Ok(()),
        });
        limits
    }

    /// Visits the cells of the rows that `wants_row` selects, and decodes only their blocks. The cells of one row and
    /// family are adjacent, but in no particular order.
    pub fn visit_cells(
        &self,
        mut wants_row: impl FnMut(&[u8]) -> bool,
        mut each: impl FnMut(CellRef<'_>),
    ) -> Result<(), Malformed> {
        let mut reader = BlockReader::default();
        self.try_records(|record| {
            if record.has_cells() && wants_row(record.row) {
                record.cells(&mut reader, &mut each)
            } else {
                Ok(())
            }
        })
    }

    /// Adds the tombstones and limit entries to `batch`, and leaves each record of cells to `put_cells`. Skips dropped
    /// families.
    pub(crate) fn import<B: WriteBatch>(
        &self,
        batch: &mut B,
        schema: Option<&TableSchema>,
        mut put_cells: impl FnMut(&mut B, Record<'_>) -> Result<(), Malformed>,
    ) -> Result<(), Malformed> {
        self.try_records(|record| match record.kind {
            _ if schema.is_some_and(|schema| schema.is_dropped(record.family)) => Ok(()),
            Kind::Cells | Kind::Block => put_cells(batch, record),
            Kind::Limit => record.limit().map(|limit| batch.put_limit(&limit)),
            _ => record.tombstone().map(|tombstone| batch.put_tombstone(tombstone)),
        })
    }

    fn try_records(&self, each: impl FnMut(Record<'_>) -> Result<(), Malformed>) -> Result<(), Malformed> {
        let end = self.bytes.len().saturating_sub(CHECKSUM_BYTES);
        record::for_each(self.bytes.get(HEADER_BYTES..end).unwrap_or_default(), each)
    }

    /// For visitors that decode no block, and therefore repeat only what [`EntryBatch::decode`] has checked.
    fn records(&self, each: impl FnMut(Record<'_>) -> Result<(), Malformed>) {
        let visited = self.try_records(each);
        debug_assert_eq!(visited, Ok(()), "an entry batch is well formed");
    }
}

fn is_within(inner: &RowRange, outer: &RowRange) -> bool {
    inner.intersect(outer) == *inner
}
