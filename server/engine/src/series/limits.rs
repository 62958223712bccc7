//! Size limits of a segment, the unit of encoding and decoding. Decoders bound their allocations by these limits and by
//! the input length, never by an unchecked count from the input.

/// Points per segment. Each takes 24 bytes when decoded, 384 KiB in total.
pub const POINTS_MAX: usize = 16 << 10;
/// Cells per segment. Each takes 20 bytes when decoded, 5 MiB in total. A row mutation (at most 100,000 puts) fits.
pub const CELLS_MAX: usize = 256 << 10;
/// A segment is closed once its values reach this size.
pub const SEGMENT_VALUES_BYTES: usize = 1 << 20;
/// The maximum length of a value.
pub const VALUE_BYTES_MAX: usize = tidemark_base::limits::VALUE_BYTES_MAX;
/// The maximum length of a qualifier.
pub const QUALIFIER_BYTES_MAX: usize = tidemark_base::limits::QUALIFIER_BYTES_MAX;
/// More raw points than a device that reports once a minute writes to an hourly block. That many are worth encoding
/// at once, and again at the seal.
pub(crate) const PACKED_POINTS_MIN: usize = 64;
/// A head record beyond this size makes the engine spill it from memory.
pub const HEAD_RECORD_BYTES_TARGET: usize = 4 << 20;
/// Larger blocks are sealed as several parts; see docs/internals/formats/series-block.md.
pub const BLOCK_BYTES_TARGET: usize = 1 << 20;
