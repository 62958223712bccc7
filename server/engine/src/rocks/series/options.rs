//! The options, merge operators and compaction filters of the series column families.

use crate::key::escaped_len;
use crate::rocks::filter::FilterState;
use crate::series::Merger;
use crate::series::directory::merge_entries;
use crate::series::lone_point::{is_lone, unpack};
use crate::series::record_key::{PARTITION_PREFIX_BYTES, RecordKey, family_of, parse_block_key, split_head_key};
use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rocksdb::{BlockBasedOptions, ColumnFamilyDescriptor, CompactionDecision, MergeOperands, Options, SliceTransform};
use std::ffi::CStr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::schema::Compression;
use tidemark_base::{TableSchema, limits};

// The names are persisted.
pub(in crate::rocks) const JOURNAL: &str = "series.journal";
pub(in crate::rocks) const HEAD: &str = "series.head";
pub(in crate::rocks) const BLOCKS: &str = "series.blocks";
pub(in crate::rocks) const SPARSE: &str = "series.sparse";
pub(in crate::rocks) const RUNS: &str = "series.runs";
pub(in crate::rocks) const DIRECTORY: &str = "series.directory";

/// The age for rewrites with which an engine opens; see `rewrite_age`. It suits all TTLs up to 30 days.
pub(super) const AGE_SECONDS_MIN: u64 = 32 * 86_400;

/// A latest-value read fetches one SST block from each slice of the head.
const POINT_READ_BLOCK_BYTES: usize = 4 << 10;

/// With a row per reading, the directory has an entry for every point. They are nearly alike, but zstd spells out the
/// first of each SST block.
const DIRECTORY_BLOCK_BYTES: usize = 8 << 10;

/// How many keys follow each other before one is stored in full. RocksDB's default costs a lone point half a byte.
const RESTART_INTERVAL: i32 = 64;

/// Late data makes a new file span old partitions. A small first level limits what merging that file rewrites.
const BLOCKS_OPTIONS: &str = "max_bytes_for_level_base=33554432";

/// Files move to the only other level without being rewritten, and a deletion reaches them at once.
const APPENDED_OPTIONS: &str = "num_levels=2;level0_file_num_compaction_trigger=1";

const DIRECTORY_OPTIONS: &str = "level0_file_num_compaction_trigger=2";

/// About one in a hundred slices that lack a row is read in vain.
const FILTER_BITS_PER_ROW: f64 = 10.0;

/// Describes the column families. `base` gives the common options for a compression, and lets the caller change those
/// of the SST blocks.
pub(in crate::rocks) fn column_families(
    base: impl Fn(Compression, fn(&mut BlockBasedOptions)) -> Options,
    block_file_bytes: usize,
    filter: &Arc<FilterState>,
) -> Result<Vec<ColumnFamilyDescriptor>, rocksdb::Error> {
    let mut head = base(Compression::Lz4, for_reads_of_rows).get_options_from_string(APPENDED_OPTIONS)?;
    let (row, has_row) = (|key| head_row(key).unwrap_or(key), |key: &[u8]| head_row(key).is_some());
    head.set_prefix_extractor(SliceTransform::create(c"tidemark.row", row, Some(has_row)));

    // Blocks are already encoded compactly. Only zstd finds the redundancy between them, mostly names.
    let mut sparse = base(Compression::Zstd, for_small_entries).get_options_from_string(BLOCKS_OPTIONS)?;
    sparse.set_target_file_size_base(block_file_bytes as u64);
    // Files end at a partition, so that it can be dropped without a compaction.
    let cut =
        format!("sst_partitioner_factory={{id=SstPartitionerFixedPrefixFactory;length={PARTITION_PREFIX_BYTES}}}");
    let ages = format!("ttl={AGE_SECONDS_MIN};periodic_compaction_seconds={AGE_SECONDS_MIN}");
    let blocks = sparse.clone().get_options_from_string(format!("{cut};{ages}"))?;

    let mut runs = base(Compression::Zstd, for_point_reads).get_options_from_string(DIRECTORY_OPTIONS)?;
    runs.set_merge_operator_associative("tidemark.runs", super::runs::run::merge);

    let mut directory = base(Compression::Zstd, for_directory).get_options_from_string(DIRECTORY_OPTIONS)?;
    directory.set_merge_operator_associative("tidemark.directory", merge_directory);

    let journal = base(Compression::Lz4, |_| {}).get_options_from_string(APPENDED_OPTIONS)?;
    let filtered =
        [(HEAD, head), (BLOCKS, blocks), (SPARSE, sparse), (DIRECTORY, directory)].map(|(name, mut options)| {
            let state = filter.clone();
            options.set_compaction_filter_factory(SeriesFilterFactory { name, state });
            ColumnFamilyDescriptor::new(name, options)
        });
    Ok(filtered
        .into_iter()
        .chain([(JOURNAL, journal), (RUNS, runs)].map(|(name, options)| ColumnFamilyDescriptor::new(name, options)))
        .collect())
}

fn for_small_entries(blocks: &mut BlockBasedOptions) {
    blocks.set_block_restart_interval(RESTART_INTERVAL);
}

fn for_directory(blocks: &mut BlockBasedOptions) {
    for_small_entries(blocks);
    blocks.set_block_size(DIRECTORY_BLOCK_BYTES);
}

fn for_point_reads(blocks: &mut BlockBasedOptions) {
    blocks.set_block_size(POINT_READ_BLOCK_BYTES);
}

/// A spill of a large fleet holds only some of its rows. The filter lets a read of one row skip the other slices.
fn for_reads_of_rows(blocks: &mut BlockBasedOptions) {
    for_point_reads(blocks);
    blocks.set_bloom_filter(FILTER_BITS_PER_ROW, false);
    blocks.set_partition_filters(true);
    blocks.set_whole_key_filtering(false);
}

/// The slice and row that a head key starts with.
fn head_row(key: &[u8]) -> Option<&[u8]> {
    let (_, record) = split_head_key(key).ok()?;
    key.get(..size_of::<u64>() + escaped_len(record).ok()?)
}

fn merge_directory(_key: &[u8], existing: Option<&[u8]>, operands: &MergeOperands) -> Option<Vec<u8>> {
    merge_entries(existing.into_iter().chain(operands.iter())).ok()
}

/// Creates a filter for each compaction of the column family `name`.
struct SeriesFilterFactory {
    name: &'static str,
    state: Arc<FilterState>,
}

impl CompactionFilterFactory for SeriesFilterFactory {
    type Filter = SeriesFilter;

    fn create(&mut self, _context: CompactionFilterContext) -> SeriesFilter {
        self.state.compactions.fetch_add(1, Ordering::Relaxed);
        let (now_micros, schema) = self.state.now_and_schema();
        SeriesFilter {
            name: self.name,
            schema,
            now_micros,
            merger: Merger::new(),
            state: self.state.clone(),
        }
    }

    fn name(&self) -> &CStr {
        c"tidemark.series"
    }
}

/// Drops the records of dropped families, and time blocks that have expired entirely.
///
/// The filter sees only full values, never operands. A full value shadows all older data for its key, so dropping it
/// cannot resurrect anything.
struct SeriesFilter {
    name: &'static str,
    schema: Option<Arc<TableSchema>>,
    now_micros: i64,
    /// Used to count the dropped cells.
    merger: Merger,
    state: Arc<FilterState>,
}

impl SeriesFilter {
    fn is_garbage(&self, key: &[u8]) -> Option<bool> {
        let schema = self.schema.as_ref()?;
        let record = match self.name {
            HEAD => RecordKey::parse(split_head_key(key).ok()?.1).ok()?,
            BLOCKS | SPARSE => parse_block_key(key).ok()?,
            // INV-68: an expired block may still be stored, so its entry must stay.
            _ => return Some(schema.is_dropped(family_of(key))),
        };
        if schema.is_dropped(record.family) {
            return Some(true);
        }
        let family = schema.family(record.family)?;
        let length = family.layout.block_micros()?;
        // As in the GC policy, the block must have expired for every clock within the bounds of R8.
        let now_micros = self.now_micros.saturating_sub(limits::MAX_OFFSET_MS as i64 * 1_000);
        Some(family.expired(record.start.saturating_add(length - 1), now_micros))
    }
}

impl CompactionFilter for SeriesFilter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> CompactionDecision {
        if self.is_garbage(key) != Some(true) {
            return CompactionDecision::Keep;
        }
        if self.name != DIRECTORY {
            let mut point = Vec::new();
            let is_unpacked = is_lone(value) && unpack(key, value, &mut point).is_ok();
            let value = if is_unpacked { &point } else { value };
            let cells = self.merger.union([value]).map_or(0, |column_set| column_set.len());
            self.state.cells_dropped.fetch_add(cells as u64, Ordering::Relaxed);
        }
        CompactionDecision::Remove
    }

    fn name(&self) -> &CStr {
        c"tidemark.series"
    }
}
