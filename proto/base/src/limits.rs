//! The size limits of the data model, with their rationale. Each is tested at n-1, n and n+1.

/// A row key, in bytes. Keys are escaped in storage (at worst twice as long) and repeated per cell before compression.
pub const ROW_BYTES_MAX: usize = 4 << 10;
/// A column qualifier, in bytes.
pub const QUALIFIER_BYTES_MAX: usize = 16 << 10;
/// One cell's value, in bytes.
pub const VALUE_BYTES_MAX: usize = 8 << 20;
/// One encoded row mutation, in bytes: twice the maximum value size.
pub const ROW_MUTATION_BYTES_MAX: usize = 16 << 20;
/// A packed batch, in bytes: one maximum-size row mutation, plus the header, dictionary and checksum.
pub const BATCH_BYTES_MAX: usize = ROW_MUTATION_BYTES_MAX + (64 << 10);
/// The *expanded size* of a packed batch, and of the batches that share a log entry, in bytes: each mutation with its
/// row key, its qualifier and [`MUTATION_OVERHEAD_BYTES`]. It bounds the memory and the work of one apply (INV-100).
pub const BATCH_EXPANDED_BYTES_MAX: usize = 32 << 20;
/// What storage adds to each cell or tombstone, in bytes: family, timestamps and its entry in a memtable.
pub const MUTATION_OVERHEAD_BYTES: usize = 48;
/// Row mutations in one packed batch. Each consumes one commit timestamp, and the hybrid logical clock has 65,536 per
/// millisecond.
pub const BATCH_ROWS_MAX: usize = 65_536;
/// Mutations in one row mutation (the same bound as Bigtable's).
pub const ROW_MUTATIONS_MAX: usize = 100_000;
/// Live families of one table.
pub const FAMILIES_MAX: usize = 64;
/// Families of one table including dropped ones, whose IDs are kept permanently.
pub const FAMILIES_EVER_MAX: usize = 4_096;
/// IDs of dropped families in a schema: for each family its untyped ID, its typed ID, and one that a peer used.
pub const DROPPED_FAMILIES_MAX: usize = 3 * FAMILIES_EVER_MAX;
/// Columns of one family that have their own type.
pub const TYPE_OVERRIDES_MAX: usize = 1_024;
/// The qualifiers of all such columns of one table, in bytes, plus 4 for each. Every tablet and client holds them.
pub const TYPE_OVERRIDES_BYTES_MAX: usize = 64 << 10;
/// The limit on the types that were added to a table's families in all regions together, counted as the bytes of their
/// qualifiers plus 4 for each. One region adds at most [`TYPE_OVERRIDES_BYTES_MAX`].
pub const ADDED_TYPES_BYTES_MAX: usize = 8 * TYPE_OVERRIDES_BYTES_MAX;
/// A name of a table, family, region or peer, in bytes.
pub const NAME_BYTES_MAX: usize = 64;
/// Row-range tombstones of one tablet. They are held in memory and checked by every read, so a tablet at the limit
/// rejects range deletes from clients. It still accepts them from peers: each region enforces the limit on its own
/// clients.
pub const RANGE_TOMBSTONES_MAX: usize = 1_024;
/// Above this many row-range tombstones, garbage collection runs more often.
pub const RANGE_TOMBSTONES_GC_THRESHOLD: usize = RANGE_TOMBSTONES_MAX / 4 * 3;
/// Row ranges and row keys in one read request.
pub const READ_RANGES_MAX: usize = 10_000;
/// The largest message that gRPC libraries accept by default, in bytes. Responses stay below it.
pub const RESPONSE_BYTES_DEFAULT: usize = 4 << 20;
/// The largest response to a unary read that a client can ask for, in bytes: twice the maximum value size.
pub const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// The part of a response that is reserved for everything but its cells or errors, in bytes.
pub const RESPONSE_ENVELOPE_BYTES: usize = 16 << 10;
/// A regular expression in a filter, in bytes of source.
pub const REGEX_BYTES_MAX: usize = 4 << 10;
/// The compiled size of a regular expression, in bytes: about 8,000 characters once repetitions are written out.
pub const REGEX_COMPILED_BYTES_MAX: usize = 256 << 10;
/// The filter of a read, in bytes. A copy is sent for each tablet.
pub const READ_FILTER_BYTES_MAX: usize = 2 << 20;
/// The conditions on attributes in one row selector.
pub const SELECTOR_CONDITIONS_MAX: usize = 16;
/// The comparisons of all those conditions.
pub const SELECTOR_COMPARISONS_MAX: usize = 1_000;
/// A request ID, in bytes.
pub const REQUEST_ID_BYTES: usize = 16;
/// Tablets of one table at creation (pre-split).
pub const TABLETS_AT_CREATE_MAX: usize = 1_024;
/// Default for how far a client's timestamp may be ahead of the leader's clock (R8): one day.
pub const MAX_FUTURE_MICROS_DEFAULT: i64 = 24 * 3600 * 1_000_000;
/// The default for how far a client's timestamp may be ahead of the leader's clock in a new table with a series family:
/// ten minutes. A reading from the future is its device's latest value until the reading's time has come.
pub const MAX_FUTURE_MICROS_OF_READINGS: i64 = 600 * 1_000_000;
/// The groups that one pass of an aggregation yields for each tablet: about 40,000.
pub const AGGREGATE_PASS_BYTES_MAX: usize = 16 << 20;
/// Tablets that one aggregation, count or digest reads concurrently, for each node that serves it. Each occupies a
/// blocking thread.
pub const AGGREGATE_TABLETS_PER_NODE: usize = 4;
/// The most tablets that one aggregation, count or digest reads concurrently on all nodes together.
pub const AGGREGATE_TABLETS_MAX: usize = 64;
/// A read with bounded staleness sees every write that was acknowledged this long before it (INV-130).
pub const READ_STALENESS_MAX: std::time::Duration = std::time::Duration::from_secs(5);
/// Default time block length of a series family, in microseconds: one hour.
pub const SERIES_BLOCK_MICROS_DEFAULT: i64 = 3600 * 1_000_000;
/// The time blocks of a partition, whose files are stored, moved and dropped together. A read of one time block of all
/// rows reads its whole partition, and a row's history takes a seek per partition.
pub const BLOCKS_PER_PARTITION: i64 = 4;
/// How far a remote commit timestamp may be ahead of the local clock before its stream is paused (R8).
pub const MAX_OFFSET_MS: u64 = 10_000;
/// How far a leader's clock may be from the median of its group before it stops assigning commit timestamps (R8).
pub const MAX_SKEW_MS: u64 = 250;
