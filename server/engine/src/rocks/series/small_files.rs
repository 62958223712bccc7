//! Merges the small files of blocks that a restore or a copy leaves behind.
//!
//! A slow link brings small files. An old backup is loaded row by row, so each flush has a little of every partition,
//! and compaction cuts it into a file for each. The files overlap no others, so RocksDB moves them down and never
//! merges them: 128 MiB of 180 partitions stay 180 files of 700 KiB.
//!
//! ```text
//! sizes in one partition   32  1  1  1  1  1  1  1  1  32      the eight small files are a run, and are merged
//!                          32  7 .1 .1 .1 .1 .1 .1 .1          not yet: that would rewrite 7 MiB for little
//! ```

use super::BLOCKS;
use super::state::LastLook;
use crate::api::EngineError;
use crate::rocks::RocksEngine;
use crate::series::record_key::PARTITION_PREFIX_BYTES;
use rocksdb::LiveFile;
use rocksdb::properties::CURRENT_SUPER_VERSION_NUMBER;

/// An eighth of the size at which compaction ends a file, and less than a full batch of an import gives.
const SMALL_FILE_BYTES: usize = 4 << 20;
const RUN_FILES_MIN: usize = 8;

/// A file whose keys all belong to one partition.
#[derive(Debug)]
struct File {
    first: Vec<u8>,
    last: Vec<u8>,
    bytes: usize,
}

impl File {
    fn of(file: LiveFile) -> Option<File> {
        let (first, last) = (file.start_key?, file.end_key?);
        let bytes = file.size;
        (first.get(..PARTITION_PREFIX_BYTES)? == last.get(..PARTITION_PREFIX_BYTES)?).then_some(File {
            first,
            last,
            bytes,
        })
    }
}

/// The runs among `files`, which are sorted by their first keys.
fn runs(files: &[File]) -> impl Iterator<Item = &[File]> {
    let are_merged = |a: &File, b: &File| {
        a.bytes.max(b.bytes) < SMALL_FILE_BYTES
            && a.first[..PARTITION_PREFIX_BYTES] == b.first[..PARTITION_PREFIX_BYTES]
    };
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

impl RocksEngine {
    /// Implements [`crate::Maintenance::merge_small_files`].
    pub(in crate::rocks) fn merge_runs(&self) -> Result<usize, EngineError> {
        let mut last = self.series.small_files.lock();
        let version = || self.property(self.blocks_cf(), CURRENT_SUPER_VERSION_NUMBER.as_c_str());
        let seen = version();
        let is_quiet = seen == last.version;
        if is_quiet && last.is_merged {
            return Ok(0);
        }
        let mut files = self.db.live_files().map_err(|e| self.error(&e))?;
        files.retain(|file| file.column_family_name == BLOCKS);
        // A manual compaction rewrites a file once for each level below it. While files arrive, they move down anyway.
        let bottom = files.iter().map(|file| file.level).max().unwrap_or(0);
        files.retain(|file| file.level > 0 && (is_quiet || file.level == bottom));
        let mut files = Vec::from_iter(files.into_iter().filter_map(File::of));
        files.sort_by(|a, b| a.first.cmp(&b.first));
        let mut merged = 0;
        for run in runs(&files) {
            self.check_running()?;
            let last_key = run.iter().map(|file| &file.last[..]).max();
            self.compact_keys(self.blocks_cf(), Some(&run[0].first), last_key);
            merged += run.len();
        }
        *last = LastLook {
            version: if merged > 0 { version() } else { seen },
            is_merged: is_quiet && merged == 0,
        };
        Ok(merged)
    }
}

#[cfg(test)]
#[path = "small_files_tests.rs"]
mod tests;
