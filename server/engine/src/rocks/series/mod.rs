//! The storage of series families: a raw head that is sealed once into partitioned blocks (ADRs 43 and 67).
//!
//! ```text
//! write --> journal     one entry per commit
//!       --> head        in memory; spilled to disk in slices of time if memory is short
//!            | seal
//!            +--> blocks      by family, partition, row and time block; encoded, immutable
//!            +--> directory   by row and family: the partitions and columns of its blocks
//!            +--> runs        by family, time block and range of rows: the statistics of their blocks
//!
//! head             the journal and the heads in memory         row_families      the cursor that all reads use
//! slices           the head on disk, and spills                keys              the iterator below that cursor
//! lending          hands heads to the children of a split      tablet_iterator   both layouts in key order
//! seal             closes, copies and deletes a cycle          blocks            adds blocks and what describes them
//! runs/            keeps and reads the summaries               small_files       merges what an import leaves
//! edits            rewrites parts for a GC sweep               sparse            keeps tiny partitions in few files
//! expiry           drops and examines whole partitions         options           merge operators, compaction filters
//! state            the cycles, heads and locks in memory       latest            skips slices for latest values
//! files/           builds and ingests files of imported blocks
//! erase            drops what an erasure cannot search
//! ```
//! [`crate::series::record_key`] describes the keys.

mod blocks;
#[cfg(test)]
mod cost_tests;
mod edits;
mod erase;
mod expiry;
mod files;
mod head;
mod keys;
mod latest;
mod lending;
pub(super) mod options;
mod row_families;
mod runs;
mod seal;
mod slices;
mod small_files;
mod sparse;
pub(super) mod state;
mod tablet_iterator;
#[cfg(test)]
mod tests;

pub(super) use edits::EditBatch;
pub(super) use keys::Keys;
pub(super) use latest::Newest;
pub(super) use lending::LentHeads;
pub(super) use row_families::RocksRowFamilies;
pub(super) use runs::RunCursor;
pub(super) use tablet_iterator::TabletIterator;

use super::db::{CYCLES_KEY, RocksEngine};
use super::shared::SERIES_CF_INDEX;
use super::view::{ReadMode, ReadView};
use crate::api::EngineError;
use crate::series::record_key::{RECORD_TAIL_BYTES, head_key, parse_partition, partition_prefix};
use rocksdb::ColumnFamily;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::FamilyId;
use tidemark_runtime::{CoverageMark, mark, mutant};

// The names are persisted.
const JOURNAL: &str = "series.journal";
const HEAD: &str = "series.head";
const BLOCKS: &str = "series.blocks";
const SPARSE: &str = "series.sparse";
const RUNS: &str = "series.runs";
const DIRECTORY: &str = "series.directory";

/// The most partitions that are remembered for size estimates.
const PARTITIONS_CACHED_MAX: usize = 256;

impl RocksEngine {
    /// Loads the cycles, and notes whether there is any series data.
    pub(super) fn load_series(&self) -> Result<(), EngineError> {
        let stored = self.db.get_cf(self.state_cf(), CYCLES_KEY);
        let stored = stored.map_err(|e| self.error(&e))?.unwrap_or(vec![0; 16]);
        let (oldest, open) = match stored.as_chunks() {
            ([oldest, open], []) => (u64::from_be_bytes(*oldest), u64::from_be_bytes(*open)),
            _ => return Err(self.corruption(format!("invalid head cycles: {stored:02x?}"))),
        };
        if oldest < open {
            mark(CoverageMark::UnfinishedSealFound);
        }
        let oldest = mutant!(UnfinishedSealForgotten => open, else oldest);
        self.series.oldest.store(oldest, Ordering::Release);
        self.series.open.store(open, Ordering::Release);
        self.remove_incoming_files()?;
        self.load_sparse()?;
        self.load_slices()?;
        self.replay_journal()?;
        self.refresh_partitions()?;
        self.find_pending_runs()?;
        let has_head = !self.series.slices.load().is_empty() || self.journal_end() > 0;
        if has_head || open > 0 || !self.series.partitions.load().is_empty() {
            self.cf_mask.fetch_or(1 << SERIES_CF_INDEX, Ordering::Release);
        }
        Ok(())
    }

    /// False if the tablet has never held series data.
    pub(super) fn uses_series(&self) -> bool {
        self.cf_mask.load(Ordering::Acquire) >> SERIES_CF_INDEX & 1 == 1
    }

    /// The family and start of the first `limit` partitions that hold blocks, in ascending order. Seeks once for each.
    pub(super) fn partitions(&self, limit: usize) -> Result<Vec<(FamilyId, i64)>, EngineError> {
        let (mut blocks, mut found) = (self.block_keys(ReadMode::Normal), Vec::new());
        blocks.seek(&[])?;
        while let Some(key) = blocks.key().filter(|_| found.len() < limit) {
            let (family, start) = parse_partition(key).map_err(|e| self.corruption(format!("{e}: {key:02x?}")))?;
            found.push((family, start));
            let Some(next) = tidemark_base::range::prefix_end(&partition_prefix(family, start)) else {
                break;
            };
            blocks.seek(&next)?;
        }
        Ok(found)
    }

    /// Call this after adding or removing partitions.
    pub(super) fn refresh_partitions(&self) -> Result<(), EngineError> {
        self.forget_next_expiry();
        self.cache_partitions()
    }

    fn cache_partitions(&self) -> Result<(), EngineError> {
        let partitions = self.partitions(PARTITIONS_CACHED_MAX)?;
        self.series.partitions.store(Arc::new(partitions));
        Ok(())
    }

    /// Every key range whose keys are a prefix and then a row key, given the `partitions` to include.
    pub(super) fn row_ordered_ranges(&self, partitions: &[(FamilyId, i64)]) -> Vec<(&ColumnFamily, Vec<u8>)> {
        let mut ranges = Vec::from_iter(self.cell_cfs_in_use().map(|at| (self.entries_cf(at), Vec::new())));
        if self.uses_series() {
            ranges.push((self.directory_cf(), Vec::new()));
            ranges.extend(
                self.series
                    .slices
                    .load()
                    .iter()
                    .map(|slice| (self.head_cf(), head_key(slice.number, &[]))),
            );
            let prefixes = partitions
                .iter()
                .map(|(family, start)| partition_prefix(*family, *start));
            ranges.extend(prefixes.map(|prefix| (self.blocks_cf(), prefix.to_vec())));
        }
        ranges
    }

    /// The approximate size of the flushed data between two entry keys.
    pub(super) fn bytes_between(&self, from: &[u8], to: &[u8]) -> u64 {
        let partitions = self.series.partitions.load();
        // Assumes that the partitions beyond the cached ones are divided among the rows like those.
        let scale = match partitions.get(PARTITIONS_CACHED_MAX - 1) {
            None => 1.0,
            Some((family, start)) => {
                let cached = self.bytes_in(self.blocks_cf(), &[], &partition_prefix(*family, *start));
                self.bytes_in(self.blocks_cf(), &[], &[u8::MAX; 13]) as f64 / cached.max(1) as f64
            }
        };
        let size = |(cf, prefix): (&ColumnFamily, Vec<u8>)| {
            let bytes = self.bytes_in(cf, &[&prefix, from].concat(), &[&prefix, to].concat());
            if std::ptr::eq(cf, self.blocks_cf()) {
                (bytes as f64 * scale) as u64
            } else {
                bytes
            }
        };
        self.row_ordered_ranges(&partitions).into_iter().map(size).sum()
    }

    /// The approximate size of a key range in the files of a column family.
    pub(super) fn bytes_in(&self, cf: &ColumnFamily, from: &[u8], to: &[u8]) -> u64 {
        let sizes = self.db.get_approximate_sizes_cf(cf, &[rocksdb::Range::new(from, to)]);
        sizes.into_iter().sum()
    }

    fn head_keys(&self, slice: u64, view: &ReadView<'_>) -> Keys<'_> {
        let mut options = view.mode.options();
        options.set_iterate_lower_bound(head_key(slice, view.lower.unwrap_or_default()));
        // With both bounds inside one row, every seek has that row, so the files' row filters apply.
        let row = view.lower.zip(view.only_row()).map(|(lower, length)| &lower[..length]);
        let row_end = row.map(|row| [row, &[u8::MAX; RECORD_TAIL_BYTES]].concat());
        let upper = view.upper.into_iter().chain(row_end.as_deref()).min();
        let is_within_row = row.zip(upper).is_some_and(|(row, upper)| upper.starts_with(row));
        options.set_total_order_seek(!is_within_row);
        options.set_iterate_upper_bound(match upper {
            Some(upper) => head_key(slice, upper),
            None => head_key(slice + 1, &[]),
        });
        let iterator = self.db.raw_iterator_cf_opt(self.head_cf(), options);
        Keys::new(self, iterator, &slice.to_be_bytes(), 8)
    }

    fn directory_keys(&self, view: &ReadView<'_>) -> Keys<'_> {
        Keys::new(
            self,
            self.db.raw_iterator_cf_opt(self.directory_cf(), view.options()),
            &[],
            2,
        )
    }

    fn block_keys(&self, mode: ReadMode) -> Keys<'_> {
        let iterator = self.db.raw_iterator_cf_opt(self.blocks_cf(), mode.options());
        Keys::new(self, iterator, &[], 12).unpacking()
    }

    /// A family's time block length; `None` if it uses the cell layout or is unknown.
    pub(super) fn block_micros_of(&self, family: FamilyId) -> Option<i64> {
        let schema = self.schema.load();
        schema.as_ref()?.family(family)?.layout.block_micros()
    }

    pub(super) fn series_cfs(&self) -> [&ColumnFamily; 5] {
        let [blocks, sparse] = [false, true].map(|is_sparse| self.blocks_cf_if(is_sparse));
        [self.head_cf(), blocks, sparse, self.directory_cf(), self.runs_cf()]
    }

    pub(super) fn journal_cf(&self) -> &ColumnFamily {
        self.db.cf_handle(JOURNAL).expect("opened with this column family")
    }

    pub(super) fn head_cf(&self) -> &ColumnFamily {
        self.db.cf_handle(HEAD).expect("opened with this column family")
    }

    pub(super) fn blocks_cf(&self) -> &ColumnFamily {
        self.blocks_cf_if(self.series.is_sparse.load(Ordering::Acquire))
    }

    fn blocks_cf_if(&self, is_sparse: bool) -> &ColumnFamily {
        let name = if is_sparse { SPARSE } else { BLOCKS };
        self.db.cf_handle(name).expect("opened with this column family")
    }

    fn runs_cf(&self) -> &ColumnFamily {
        self.db.cf_handle(RUNS).expect("opened with this column family")
    }

    pub(super) fn directory_cf(&self) -> &ColumnFamily {
        self.db.cf_handle(DIRECTORY).expect("opened with this column family")
    }
}
