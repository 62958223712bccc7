//! The partitions of a tablet: their records, their list and their sizes.
//!
//! ```text
//! partition record := greatest HLC u64 | the same without late parts u64 | start of the newest time block i64
//!                     | a timestamp may repeat u8 | greatest epoch u32
//! ```
//! A record covers every block that was ever added to its partition (INV-108). A backup or a copy that needs only later
//! cells does not read the partition, and neither does a search for overwritten cells if no timestamp repeats. If
//! only late parts are newer, it reads the rows whose directory entries list them. So does a read under a tombstone.

use super::store::{SeriesEditor, SeriesStore};
use super::version::SeriesVersion;
use crate::api::EngineError;
use crate::rocks::db::{Database, PARTITION_PREFIX};
use crate::rocks::view::ReadMode;
use crate::series::directory::DirectoryEntry;
use crate::series::record_key::{PARTITION_PREFIX_BYTES, head_key, parse_partition, partition_prefix};
use rocksdb::ColumnFamily;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{FamilyId, Hlc};

/// The most partitions that are remembered for size estimates.
pub(super) const PARTITIONS_CACHED_MAX: usize = 256;
/// Stands for an expiry time that has to be looked up.
const UNKNOWN_EXPIRY: i64 = i64::MIN;

/// A column family, and the prefix of a range of keys in which the row key comes next.
type RowOrderedRange<'a> = (&'a ColumnFamily, Vec<u8>);

/// The key of a partition's record in the state keyspace.
pub(super) fn partition_key(family: FamilyId, start: i64) -> Vec<u8> {
    [&[PARTITION_PREFIX][..], &partition_prefix(family, start)].concat()
}

/// What is known about a partition without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PartitionRecord {
    pub(super) greatest_hlc: Hlc,
    /// The greatest hlc in the partition, not counting the parts that a directory entry lists as late.
    pub(super) timely_hlc: Hlc,
    pub(super) newest_start: i64,
    /// False if no row has two points with one timestamp.
    pub(super) may_repeat: bool,
    pub(super) greatest_epoch: u32,
}

/// The records by family and start.
pub(super) type PartitionRecords = BTreeMap<(FamilyId, i64), PartitionRecord>;

impl PartitionRecord {
    /// True if the row with this directory entry may have a commit at or after `hlc` in the partition at `start`.
    pub(super) fn has_changed(&self, entry: &DirectoryEntry, start: i64, hlc: Hlc) -> bool {
        self.timely_hlc >= hlc || (self.greatest_hlc >= hlc && entry.has_late(start, hlc))
    }

    pub(super) fn union(self, other: PartitionRecord) -> PartitionRecord {
        PartitionRecord {
            greatest_hlc: self.greatest_hlc.max(other.greatest_hlc),
            timely_hlc: self.timely_hlc.max(other.timely_hlc),
            newest_start: self.newest_start.max(other.newest_start),
            may_repeat: self.may_repeat || other.may_repeat,
            greatest_epoch: self.greatest_epoch.max(other.greatest_epoch),
        }
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let words = [
            self.greatest_hlc.0,
            self.timely_hlc.0,
            self.newest_start.cast_unsigned(),
        ]
        .map(u64::to_le_bytes);
        let epoch = self.greatest_epoch.to_le_bytes();
        [words.as_flattened(), &[u8::from(self.may_repeat)], &epoch].concat()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<PartitionRecord, Malformed> {
        let mut r = Reader::new(bytes);
        Ok(PartitionRecord {
            greatest_hlc: Hlc(r.u64()?),
            timely_hlc: Hlc(r.u64()?),
            newest_start: r.i64()?,
            may_repeat: r.u8()? != 0,
            greatest_epoch: u32::from_le_bytes(r.array()?),
        })
    }
}

pub(super) fn partition_records(db: &Database) -> Result<PartitionRecords, EngineError> {
    let records = db.scan_state(&[PARTITION_PREFIX], &[], usize::MAX)?;
    let parse = |(key, value): &(bytes::Bytes, bytes::Bytes)| {
        Ok((parse_partition(&key[1..])?, PartitionRecord::decode(value)?))
    };
    let records = records.iter().map(parse).collect::<Result<_, Malformed>>();
    records.map_err(|e| db.corruption(format!("{e}: a partition record")))
}

/// The bounds of a partition's keys.
fn partition_bounds(family: FamilyId, start: i64) -> [[u8; PARTITION_PREFIX_BYTES]; 2] {
    [start, start.saturating_add(1)].map(|start| partition_prefix(family, start))
}

impl SeriesStore {
    /// The family and start of the first `limit` partitions that hold blocks, in ascending order. Seeks once for each.
    pub(in crate::rocks) fn partitions(&self, limit: usize) -> Result<Vec<(FamilyId, i64)>, EngineError> {
        let mut blocks = self.block_keys(ReadMode::Normal);
        let mut found = Vec::new();
        blocks.seek(&[])?;
        while let Some(key) = blocks.key().filter(|_| found.len() < limit) {
            let (family, start) = parse_partition(key).map_err(|e| self.db.corruption(format!("{e}: {key:02x?}")))?;
            found.push((family, start));
            let Some(next) = tidemark_base::range::prefix_end(&partition_prefix(family, start)) else {
                break;
            };
            blocks.seek(&next)?;
        }
        Ok(found)
    }

    /// The start and size of each partition that may have a commit after `hlc`, newest first.
    pub(in crate::rocks) fn changed_partitions(&self, hlc: Hlc) -> Result<Vec<(i64, u64)>, EngineError> {
        let mut sizes: BTreeMap<i64, u64> = BTreeMap::new();
        for ((family, start), record) in partition_records(&self.db)? {
            if record.timely_hlc > hlc {
                *sizes.entry(start).or_default() += self.partition_bytes(family, start);
            }
        }
        Ok(sizes.into_iter().rev().collect())
    }

    /// Implements [`crate::Maintenance::next_expiry_micros`].
    pub(in crate::rocks) fn known_expiry_micros(&self) -> Option<i64> {
        Some(self.next_expiry_micros.load(Ordering::SeqCst)).filter(|micros| *micros != UNKNOWN_EXPIRY)
    }

    /// Call this after the partitions or the schema have changed.
    pub(in crate::rocks) fn forget_next_expiry(&self) {
        self.next_expiry_micros.store(UNKNOWN_EXPIRY, Ordering::SeqCst);
    }

    /// The approximate size of a partition's files.
    pub(in crate::rocks) fn partition_bytes(&self, family: FamilyId, start: i64) -> u64 {
        let [from, to] = partition_bounds(family, start);
        self.db.bytes_in(self.blocks_cf(), &from, &to)
    }

    pub(in crate::rocks) fn compact_partition(&self, family: FamilyId, start: i64) {
        let [from, to] = partition_bounds(family, start);
        self.db.compact_keys(self.blocks_cf(), Some(&from), Some(&to));
    }

    /// The approximate size of the flushed data between two entry keys.
    pub(in crate::rocks) fn bytes_between(&self, from: &[u8], to: &[u8]) -> u64 {
        let version = self.version();
        let blocks_cf = self.db.blocks_cf(version.is_sparse);
        // Assumes that the partitions beyond the cached ones are divided among the rows like those.
        let scale = match version.partitions.get(PARTITIONS_CACHED_MAX - 1) {
            None => 1.0,
            Some((family, start)) => {
                let cached = self.db.bytes_in(blocks_cf, &[], &partition_prefix(*family, *start));
                self.db.bytes_in(blocks_cf, &[], &[u8::MAX; 13]) as f64 / cached.max(1) as f64
            }
        };
        let size = |(cf, prefix): RowOrderedRange<'_>| {
            let bytes = self.db.bytes_in(cf, &[&prefix, from].concat(), &[&prefix, to].concat());
            if std::ptr::eq(cf, blocks_cf) {
                (bytes as f64 * scale) as u64
            } else {
                bytes
            }
        };
        self.row_ordered_ranges(&version, &version.partitions)
            .into_iter()
            .map(size)
            .sum()
    }

    /// Every key range whose keys are a prefix and then a row key, given the `partitions` to include.
    fn row_ordered_ranges(&self, version: &SeriesVersion, partitions: &[(FamilyId, i64)]) -> Vec<RowOrderedRange<'_>> {
        let mut ranges = Vec::from_iter(self.db.cell_cfs_in_use().map(|at| (self.db.entries_cf(at), Vec::new())));
        if self.db.uses_series() {
            ranges.push((self.db.directory_cf(), Vec::new()));
            ranges.extend(
                version
                    .slices
                    .iter()
                    .map(|slice| (self.db.head_cf(), head_key(slice.number, &[]))),
            );
            let prefixes = partitions
                .iter()
                .map(|(family, start)| partition_prefix(*family, *start));
            ranges.extend(prefixes.map(|prefix| (self.db.blocks_cf(version.is_sparse), prefix.to_vec())));
        }
        ranges
    }
}

impl<'a> SeriesEditor<'a> {
    /// Call this after adding or removing partitions.
    pub(in crate::rocks) fn refresh_partitions(&mut self) -> Result<(), EngineError> {
        self.store.forget_next_expiry();
        self.cache_partitions()
    }

    pub(super) fn cache_partitions(&mut self) -> Result<(), EngineError> {
        let partitions = self.store.partitions(PARTITIONS_CACHED_MAX)?;
        self.publish(|next| next.partitions = partitions.into());
        Ok(())
    }

    /// Every key range of both layouts whose keys are a prefix and then a row key.
    pub(in crate::rocks) fn row_ordered_ranges(&self) -> Result<Vec<RowOrderedRange<'a>>, EngineError> {
        let partitions = self.store.partitions(usize::MAX)?;
        Ok(self.store.row_ordered_ranges(&self.version(), &partitions))
    }
}
