//! Erases deleted rows from a tablet's files (ADR 101).
//!
//! ```text
//! remove    spill the head, sweep, and delete what only describes the rows: directory, time index, runs
//! look      no key of any column family belongs to the rows
//! rewrite   flush, and compact every column family to its last level, which drops deleted keys and their markers
//! reopen    by the caller, because RocksDB's manifest keeps the first and last key of every file that it has had
//! confirm   no file from before the rewrite is left, and the look still finds nothing
//! ```
//! INV-150 rests on the two checks, because a sweep may leave entries and a compaction fails silently. All files are
//! rewritten, also in a tablet whose range lacks the rows: a split leaves them in the files of both children.

use super::error::io;
use super::sweeper::Sweeper;
use super::tablet::RocksEngine;
use super::view::ReadMode;
use crate::api::{EngineError, GcSafePoint, OldFiles, RowSet};
use crate::gc::target::Target;
use crate::key::{self, EntryKind};
use crate::read::iterator::EntryIterator;
use crate::series::record_key::PARTITION_PREFIX_BYTES;
use rocksdb::ColumnFamily;
use rocksdb::properties::BACKGROUND_ERRORS;
use std::collections::BTreeSet;
use std::path::PathBuf;
use tidemark_base::codec::Malformed;
use tidemark_base::range::prefix_end;
use tidemark_base::{CommitTs, RowRange, TimestampRange};

/// A background compaction can move a file past the manual one without rewriting it.
const REWRITES_MAX: usize = 3;
/// Keys of the time index that are deleted while commits wait.
const INDEX_KEYS_PER_LOCK: usize = 256;
/// The length of a slice number, and of a bucket of the time index.
const NUMBER_BYTES: usize = 8;

impl RocksEngine {
    /// Implements [`crate::Maintenance::newest_delete`].
    pub(super) fn find_newest_delete(&self, rows: &RowSet) -> Result<Option<CommitTs>, EngineError> {
        let (mut entries, ranges) = self.tombstone_iterator();
        let over_ranges = ranges.tombstones.iter().filter(|found| rows.overlaps(&found.rows));
        let mut newest = over_ranges.map(|found| found.commit_ts).max();
        for range in rows.ranges() {
            let (lower, upper) = key::bounds(range);
            entries.seek(&lower);
            while let Some((key, _)) = entries.entry().filter(|(key, _)| **key < upper[..]) {
                let tail = key::escaped_len(key).and_then(|length| key::parse_tail(&key[length..]));
                let tail = tail.map_err(|e| self.db.corruption(e.to_string()))?;
                if let EntryKind::Tombstone { commit_ts, .. } = tail.kind {
                    newest = newest.max(Some(commit_ts));
                }
                entries.next();
            }
            entries.status()?;
        }
        Ok(newest)
    }

    /// Implements [`crate::Maintenance::erase`].
    pub(super) fn erase_rows(&self, rows: &RowSet, safe_point: GcSafePoint) -> Result<OldFiles, EngineError> {
        self.series.drop_heads_for_erasure()?;
        self.sweep_rows(rows, safe_point)?;
        self.unindex_rows(rows)?;
        self.check_absent(rows)?;
        // Only now can no seal and no summarizer put the rows back into a run.
        self.series.edit().merge_runs_of(rows)?;
        self.drop_trimmed_feed()?;
        self.series.flush()?;
        let mut paths = self.files_named(|name| name.ends_with(".sst"))?;
        self.rewrite_files(&paths)?;
        paths.extend(self.files_named(|name| name.starts_with("MANIFEST-"))?);
        let dir = self.db.dir.clone();
        Ok(OldFiles { dir, paths })
    }

    /// Implements [`crate::Maintenance::confirm_erased`].
    pub(super) fn confirm_rows_erased(&self, rows: &RowSet, old: &OldFiles) -> Result<(), EngineError> {
        if old.dir != self.db.dir {
            return Err(EngineError::Invalid("a snapshot has replaced its files".to_owned()));
        }
        // RocksDB's warnings may quote keys.
        for path in self.files_named(|name| name.starts_with("LOG.old"))? {
            std::fs::remove_file(&path).map_err(|e| io(&path, &e))?;
        }
        if let Some(path) = self.files_named(|_| true)?.intersection(&old.paths).next() {
            return Err(EngineError::Invalid(format!("{} still exists", path.display())));
        }
        let synced = std::fs::File::open(&self.db.dir).and_then(|dir| dir.sync_all());
        synced.map_err(|e| io(&self.db.dir, &e))?;
        self.check_absent(rows)
    }

    fn sweep_rows(&self, rows: &RowSet, safe_point: GcSafePoint) -> Result<(), EngineError> {
        let schema = self.db.schema.load_full();
        let schema = schema.ok_or_else(|| EngineError::Invalid("it has no schema yet".to_owned()))?;
        let own = rows.within(&self.own_rows());
        let _one = self.last_gc.lock();
        let mut sweeper = Sweeper::collecting(self, safe_point);
        sweeper.sweep_tombstones(&schema)?;
        for range in own {
            // Expired cells have no tombstone.
            sweeper.sweep_cells(&whole(&range))?;
            self.series.prune_directory(&range)?;
        }
        Ok(())
    }

    /// Deletes the rows from the time index, unless they have cell records.
    fn unindex_rows(&self, rows: &RowSet) -> Result<(), EngineError> {
        let mut from = Vec::new();
        loop {
            let found = self.keys_of(self.db.times_cf(), NUMBER_BYTES, rows, &from, INDEX_KEYS_PER_LOCK)?;
            let Some(last) = found.last() else { return Ok(()) };
            from = [&last[..], &[0]].concat();
            // INV-139: no commit may add a cell between the look and the deletion.
            let _writer = self.db.lock_writer()?;
            let mut batch = rocksdb::WriteBatch::default();
            for key in found {
                if !self.has_cell_records(&key[NUMBER_BYTES..])? {
                    batch.delete_cf(self.db.times_cf(), key);
                }
            }
            self.db.write_raw(batch)?;
        }
    }

    fn has_cell_records(&self, row_prefix: &[u8]) -> Result<bool, EngineError> {
        for at in self.db.cell_cfs_in_use() {
            let mut options = ReadMode::Bulk.options();
            let mut end = Vec::new();
            key::after_prefix(row_prefix, &mut end);
            options.set_iterate_upper_bound(end);
            let mut keys = self.db.raw_iterator_cf_opt(self.db.entries_cf(at), options);
            keys.seek(row_prefix);
            keys.status().map_err(|e| self.db.error(&e))?;
            if keys.valid() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Fails if the tablet has an entry of the rows, or any key that names one.
    fn check_absent(&self, rows: &RowSet) -> Result<(), EngineError> {
        let found = |row: &[u8]| {
            let row = tidemark_base::escape::escape(row);
            Err(EngineError::Invalid(format!("it still has entries of row {row}")))
        };
        // This sees the head in memory.
        for range in rows.within(&self.own_rows()) {
            let (mut entries, _) = self.sweep_iterator(&range, Some(&whole(&range)));
            entries.seek(&key::row_prefix(&range.start));
            entries.status()?;
            if let Some((key, _)) = entries.entry() {
                return found(&self.row_of(key, 0)?);
            }
        }
        let [head, blocks, sparse, directory, _runs] = self.db.series_cfs();
        let others = [
            (head, NUMBER_BYTES),
            (blocks, PARTITION_PREFIX_BYTES),
            (sparse, PARTITION_PREFIX_BYTES),
            (directory, 0),
            (self.db.times_cf(), NUMBER_BYTES),
        ];
        for (cf, prefix_len) in self
            .db
            .cell_cfs_in_use()
            .map(|at| (self.db.entries_cf(at), 0))
            .chain(others)
        {
            if let Some(key) = self.keys_of(cf, prefix_len, rows, &[], 1)?.first() {
                return found(&self.row_of(key, prefix_len)?);
            }
        }
        Ok(())
    }

    /// The first keys from `from` on that belong to the rows, in a column family whose keys are a prefix and a row.
    fn keys_of(
        &self,
        cf: &ColumnFamily,
        prefix_len: usize,
        rows: &RowSet,
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<Vec<u8>>, EngineError> {
        let mut keys = self.db.raw_iterator_cf_opt(cf, ReadMode::Bulk.options());
        let mut found = Vec::new();
        keys.seek(from);
        while found.len() < limit
            && let Some(key) = keys.key()
        {
            self.db.check_running()?;
            let row = self.row_of(key, prefix_len)?;
            let next = match rows.first_from(&row) {
                Some(range) if range.contains(&row) => {
                    found.push(key.to_vec());
                    Some([key, &[0]].concat())
                }
                Some(range) => Some([&key[..prefix_len], &key::row_prefix(&range.start)].concat()),
                None => prefix_end(&key[..prefix_len]),
            };
            let Some(next) = next else { break };
            keys.seek(next);
        }
        keys.status().map_err(|e| self.db.error(&e))?;
        Ok(found)
    }

    fn row_of(&self, key: &[u8], prefix_len: usize) -> Result<bytes::Bytes, EngineError> {
        let rest = key.get(prefix_len..).ok_or(Malformed("a key is too short"));
        let row = rest.and_then(|rest| Ok(key::unescaped(&rest[..key::escaped_len(rest)?])));
        row.map_err(|e| self.db.corruption(e.to_string()))
    }

    /// Compacts until RocksDB uses none of these files.
    fn rewrite_files(&self, old: &BTreeSet<PathBuf>) -> Result<(), EngineError> {
        let errors = || self.db.property(self.db.state_cf(), BACKGROUND_ERRORS.as_c_str());
        let errors_before = errors();
        for attempt in 0..=REWRITES_MAX {
            let live = self.db.live_files().map_err(|e| self.db.error(&e))?;
            // The first pass takes newer files too: a background compaction may have copied deleted keys into them.
            let is_old = |name: &str| attempt == 0 || old.contains(&self.db.dir.join(name.trim_start_matches('/')));
            let left = live.iter().filter(|file| is_old(&file.name));
            let names: BTreeSet<&str> = left.map(|file| file.column_family_name.as_str()).collect();
            if names.is_empty() {
                return Ok(());
            }
            if attempt == REWRITES_MAX {
                break;
            }
            for cf in names.into_iter().filter_map(|name| self.db.cf_handle(name)) {
                self.db.compact_keys(cf, None, None);
                self.db.check_running()?;
            }
            // A compaction that fails halfway, as on a full disk, may leave deleted keys in new files.
            if errors() != errors_before {
                break;
            }
        }
        Err(EngineError::Io(
            "RocksDB did not rewrite all files; check the free disk space".to_owned(),
        ))
    }

    fn files_named(&self, is_wanted: impl Fn(&str) -> bool) -> Result<BTreeSet<PathBuf>, EngineError> {
        let mut paths = BTreeSet::new();
        for entry in std::fs::read_dir(&self.db.dir).map_err(|e| io(&self.db.dir, &e))? {
            let entry = entry.map_err(|e| io(&self.db.dir, &e))?;
            if is_wanted(&entry.file_name().to_string_lossy()) {
                paths.insert(entry.path());
            }
        }
        Ok(paths)
    }
}

/// All cells of some rows.
fn whole(rows: &RowRange) -> Target {
    let mut target = Target::new(rows.clone());
    target.add(None, TimestampRange::ALL);
    target
}
