//! Merges the small files of blocks that a restore or a copy leaves behind, and those of a quiet tablet.
//!
//! A slow link brings small files. An old backup is loaded row by row, so each flush has a little of every partition,
//! and compaction cuts it into a file for each. The files overlap no others, so RocksDB moves them down and never
//! merges them: 128 MiB of 180 partitions stay 180 files of 700 KiB.
//!
//! ```text
//! sizes in one partition   32  1  1  1  1  1  1  1  1  32      the eight small files are a run, and are merged
//!                          32  7 .1 .1 .1 .1 .1 .1 .1          not yet: that would rewrite 7 MiB for little
//! ```
//!
//! The journal gets a file from every flush until its head is sealed. A rollup's time block lasts days, which are
//! thousands of flushes. The same holds for the feed, until enough of it has been trimmed to be worth a compaction.

use super::options::{BLOCKS, JOURNAL};
use super::store::{LastLook, SeriesStore};
use crate::api::EngineError;
use crate::rocks::shared::FEED;
use crate::series::record_key::PARTITION_PREFIX_BYTES;
use rocksdb::properties::CURRENT_SUPER_VERSION_NUMBER;
use rocksdb::{ColumnFamily, LiveFile};

/// A file is small below this fraction of the size at which compaction ends a file. That is 4 MiB, which is less than a
/// full batch of an import gives.
const SMALL_FILE_DIVISOR: usize = 8;
const RUN_FILES_MIN: usize = 8;

/// A file whose keys all belong to one partition. The journal and the feed each count as one partition.
#[derive(Debug)]
struct File {
    partition: Vec<u8>,
    first: Vec<u8>,
    last: Vec<u8>,
    bytes: usize,
}

impl File {
    fn of(file: LiveFile, partition_bytes: usize) -> Option<File> {
        let first = file.start_key?;
        let last = file.end_key?;
        let partition = first.get(..partition_bytes)?.to_vec();
        last.starts_with(&partition).then_some(File {
            partition,
            first,
            last,
            bytes: file.size,
        })
    }
}

/// The runs among `files`, which are sorted by their first keys.
fn runs(files: &[File], small_bytes: usize) -> impl Iterator<Item = &[File]> {
    let are_merged = move |a: &File, b: &File| a.bytes.max(b.bytes) < small_bytes && a.partition == b.partition;
    let runs = files.chunk_by(are_merged).map(without_large_ends);
    runs.filter(|run| run.len() >= RUN_FILES_MIN)
}

/// Leaves out end files that are larger than all others together, so that each rewrite doubles the size of a file.
fn without_large_ends(mut run: &[File]) -> &[File] {
    let mut bytes: usize = run.iter().map(|file| file.bytes).sum();
    loop {
        match run {
            [end, rest @ ..] if end.bytes > bytes / 2 => (run, bytes) = (rest, bytes - end.bytes),
            [rest @ .., end] if end.bytes > bytes / 2 => (run, bytes) = (rest, bytes - end.bytes),
            _ => return run,
        }
    }
}

impl SeriesStore {
    /// Implements [`crate::Maintenance::merge_small_files`].
    pub(in crate::rocks) fn merge_runs(&self) -> Result<usize, EngineError> {
        let of_journal = self.merge_appended_runs(JOURNAL, self.db.journal_cf())?;
        let of_feed = self.merge_appended_runs(FEED, self.db.feed_cf())?;
        Ok(of_journal + of_feed + self.merge_block_runs()?)
    }

    fn small_file_bytes(&self) -> usize {
        self.db.shared.settings.block_file_bytes / SMALL_FILE_DIVISOR
    }

    /// Merges the runs of a column family whose keys only grow, so that RocksDB never merges its files.
    fn merge_appended_runs(&self, name: &str, cf: &ColumnFamily) -> Result<usize, EngineError> {
        // This spares most tablets the list of all their files.
        let all = self.db.get_column_family_metadata_cf(cf);
        if all.file_count < RUN_FILES_MIN || all.size as usize / all.file_count >= self.small_file_bytes() {
            return Ok(0);
        }
        let mut files = self.db.live_files().map_err(|e| self.db.error(&e))?;
        files.retain(|file| file.column_family_name == name && file.level > 0);
        self.merge(cf, files, 0)
    }

    fn merge_block_runs(&self) -> Result<usize, EngineError> {
        let mut last = self.small_files.lock();
        let version = || {
            self.db
                .property(self.blocks_cf(), CURRENT_SUPER_VERSION_NUMBER.as_c_str())
        };
        let seen = version();
        let is_quiet = seen == last.version;
        if is_quiet && last.is_merged {
            return Ok(0);
        }
        let mut files = self.db.live_files().map_err(|e| self.db.error(&e))?;
        files.retain(|file| file.column_family_name == BLOCKS);
        // A manual compaction rewrites a file once for each level below it. While files arrive, they move down anyway.
        let bottom = files.iter().map(|file| file.level).max().unwrap_or(0);
        files.retain(|file| file.level > 0 && (is_quiet || file.level == bottom));
        let merged = self.merge(self.blocks_cf(), files, PARTITION_PREFIX_BYTES)?;
        *last = LastLook {
            version: if merged > 0 { version() } else { seen },
            is_merged: is_quiet && merged == 0,
        };
        Ok(merged)
    }

    /// Merges the runs among these files of a column family, and returns the number of files in those runs.
    fn merge(&self, cf: &ColumnFamily, files: Vec<LiveFile>, partition_bytes: usize) -> Result<usize, EngineError> {
        let mut files = Vec::from_iter(files.into_iter().filter_map(|file| File::of(file, partition_bytes)));
        files.sort_by(|a, b| a.first.cmp(&b.first));
        let mut merged = 0;
        for run in runs(&files, self.small_file_bytes()) {
            self.db.check_running()?;
            let last_key = run.iter().map(|file| &file.last[..]).max();
            self.db.compact_keys(cf, Some(&run[0].first), last_key);
            merged += run.len();
        }
        Ok(merged)
    }
}

#[cfg(test)]
#[path = "small_files_tests.rs"]
mod tests;
