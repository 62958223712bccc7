//! The bounds of a read and its use of disk and cache, as RocksDB read options.

use crate::key;
use rocksdb::{ReadOptions, ReadTier};

/// Whether a read may use the disk and fill the block cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadMode {
    /// Memtables and caches only.
    MemoryOnly,
    /// Reads from disk and fills the block cache.
    Normal,
    /// Reads from disk without filling the block cache.
    Bulk,
}

impl ReadMode {
    /// The options of an iterator without bounds.
    pub(super) fn options(self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.fill_cache(self != ReadMode::Bulk);
        // Otherwise a seek in the head would skip the files that lack the row of its target.
        options.set_total_order_seek(true);
        if self == ReadMode::MemoryOnly {
            options.set_read_tier(ReadTier::BlockCache);
        }
        options
    }
}

/// How a read accesses storage, and the entry keys that it stays within. The bounds are row or row-family prefixes.
#[derive(Clone, Copy)]
pub(super) struct ReadView<'a> {
    pub(super) mode: ReadMode,
    pub(super) lower: Option<&'a [u8]>,
    pub(super) upper: Option<&'a [u8]>,
}

impl ReadView<'_> {
    /// The whole tablet.
    pub(super) fn all(mode: ReadMode) -> ReadView<'static> {
        ReadView {
            mode,
            lower: None,
            upper: None,
        }
    }

    /// The options of an iterator over keys that begin with the row.
    pub(super) fn options(&self) -> ReadOptions {
        let mut options = self.mode.options();
        if let Some(lower) = self.lower {
            options.set_iterate_lower_bound(lower);
        }
        if let Some(upper) = self.upper {
            options.set_iterate_upper_bound(upper);
        }
        options
    }

    /// The length of the row that `lower` starts with, if the bounds enclose no other.
    pub(super) fn only_row(&self) -> Option<usize> {
        let (lower, upper) = self.lower.zip(self.upper)?;
        let length = key::escaped_len(lower).ok()?;
        // The next row is this one with a zero byte, whose escape begins like the terminator.
        let rest = upper.strip_prefix(&lower[..length - 1])?;
        (*rest <= key::row_prefix(&[0])[1..]).then_some(length)
    }
}
