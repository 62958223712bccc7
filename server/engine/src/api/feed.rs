//! [`Feed`] and [`Changes`]: the records that a tablet keeps for its peer regions, and for readers of its changes.

use super::EngineError;
use bytes::Bytes;
use std::ops::Range;

/// Files are measured in whole blocks, and a block may also hold trimmed records. For fewer bytes of records than this,
/// that error would be more than an eighth.
const MEASURED_BYTES_MIN: u64 = 1 << 20;

/// One record of the feed (R13) or of the change log (R28). The state machine numbers records from 1, without gaps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedRecord {
    /// Position in its log.
    pub seq: u64,
    /// Opaque to the engine.
    pub bytes: Bytes,
}

/// The disk space that a log takes for each byte of its records. The default is 1, as without compression.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DiskRatio(pub(crate) f64);

impl Default for DiskRatio {
    fn default() -> DiskRatio {
        DiskRatio(1.0)
    }
}

impl DiskRatio {
    /// The ratio of records that take `disk_bytes` in files; `None` if they are too few to tell.
    pub fn of_files(disk_bytes: u64, record_bytes: u64) -> Option<DiskRatio> {
        if record_bytes < MEASURED_BYTES_MIN || disk_bytes == 0 {
            return None;
        }
        Some(DiskRatio(disk_bytes as f64 / record_bytes as f64))
    }

    /// The disk space of `record_bytes`. It is 0 only if they are.
    pub fn disk_bytes(self, record_bytes: u64) -> u64 {
        (record_bytes as f64 * self.0).ceil() as u64
    }
}

/// Reads and compacts the feed. A [`WriteBatch`](super::WriteBatch) appends to it and trims it.
pub trait Feed {
    /// Returns feed records from `from_seq` on, up to `bytes_max` but at least one if any exists.
    fn feed(&self, from_seq: u64, bytes_max: usize) -> Result<Vec<FeedRecord>, EngineError>;

    /// The first and last sequence number in the feed; `None` if it is empty.
    fn feed_bounds(&self) -> Result<Option<(u64, u64)>, EngineError>;

    /// The size of the feed before compression: its records, and 8 bytes for each.
    fn feed_bytes(&self) -> u64;

    /// Returns the size like [`Self::feed_bytes`], but only of the records from `seq` on. The call may read from disk.
    fn feed_bytes_from(&self, seq: u64) -> u64;

    /// Measures the disk space of the untrimmed records, relative to [`Self::feed_bytes`]. While few of them are in
    /// files, it predicts that space instead. `None` if the feed is too short, or was trimmed meanwhile. Blocks.
    fn feed_disk_ratio(&self) -> Option<DiskRatio> {
        None
    }

    /// The disk space of the feed's files. Does not block.
    fn feed_disk_bytes(&self) -> u64 {
        0
    }

    /// The approximate part of it that trimmed records still take. May read from disk.
    fn trimmed_feed_bytes(&self) -> u64 {
        0
    }

    /// Flushes, and releases that space. Blocks the caller; reads and writes continue.
    fn compact_feed(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

/// Reads and frees the change log. A [`WriteBatch`](super::WriteBatch) appends to it. The caller keeps its bounds.
pub trait Changes {
    /// Returns the stored records from `from_seq` on, up to `bytes_max` but at least one if any exists.
    fn changes(&self, from_seq: u64, bytes_max: usize) -> Result<Vec<FeedRecord>, EngineError>;

    /// The disk space of the log's files. Does not block.
    fn changes_disk_bytes(&self) -> u64 {
        0
    }

    /// The part of it that the records with these sequence numbers take, to within a block. May read from disk.
    fn changes_disk_bytes_in(&self, _sequences: Range<u64>) -> u64 {
        0
    }

    /// Deletes the files that have only records up to `through_seq`, which costs nothing. With `all`, it also rewrites
    /// the files that have some. A crash must not bring back a state that needs those records. Blocks.
    fn drop_changes(&self, through_seq: u64, all: bool) -> Result<(), EngineError>;
}
