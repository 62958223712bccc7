//! Adds the files to a replica.
//!
//! What describes the blocks is written first, so a reader never meets a block that the directory omits (INV-68) or a
//! summary that lacks it (INV-125).

use super::index::PartitionFile;
use crate::api::{BuiltFile, EngineError};
use crate::key;
use crate::rocks::error::io;
use crate::rocks::series::blocks::{BlockWriter, Place};
use crate::rocks::series::runs::writer::RunWriter;
use crate::rocks::series::store::{SeriesEditor, SeriesStore};
use crate::rocks::shared::SERIES_CF_INDEX;
use crate::rocks::view::ReadMode;
use crate::row_cache::{RowCache, RowCacheBatch};
use crate::series::record_key::{BLOCK_SUFFIX_BYTES, family_of};
use bytes::Bytes;
use rocksdb::IngestExternalFileOptions;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use tidemark_base::codec::{Malformed, Reader};

/// A decoded index.
struct Index<'a> {
    cells: u64,
    files: Vec<PartitionFile>,
    row_families: Vec<RowFamily<'a>>,
}

struct RowFamily<'a> {
    key: &'a [u8],
    entry: &'a [u8],
    starts: &'a [[u8; 8]],
}

impl Index<'_> {
    fn decode(bytes: &[u8]) -> Result<Index<'_>, Malformed> {
        let mut r = Reader::new(bytes);
        let cells = r.varint()?;
        let files = (0..r.length(bytes.len(), "too many files")?).map(|_| PartitionFile::read(&mut r));
        let files = files.collect::<Result<_, _>>()?;
        let mut row_families = Vec::new();
        while !r.is_empty() {
            let key = r.slice(bytes.len(), "key too long")?;
            let entry = r.slice(bytes.len(), "directory entry too long")?;
            let count = r.length(bytes.len(), "too many time blocks")?;
            let (starts, _) = r.take(count * size_of::<i64>())?.as_chunks();
            row_families.push(RowFamily { key, entry, starts });
        }
        Ok(Index {
            cells,
            files,
            row_families,
        })
    }
}

impl SeriesStore {
    /// Implements [`crate::Engine::ingest`]. Returns the number of cells in the files.
    pub(in crate::rocks) fn ingest_block_files(
        &self,
        files: &[(Bytes, Option<PathBuf>)],
        row_cache: &RowCache,
    ) -> Result<u64, EngineError> {
        self.db.check()?;
        let invalid = |why: &str| EngineError::Invalid(format!("invalid index of block files: {why}"));
        let ((index, _), files) = files.split_first().ok_or_else(|| invalid("it is missing"))?;
        let index = lz4_flex::block::decompress_size_prepended(index).map_err(|e| invalid(&e.to_string()))?;
        let index = Index::decode(&index).map_err(|e| invalid(e.0))?;
        let staged = files.iter().map(|(bytes, source)| self.stage(bytes, source.as_deref()));
        let staged: Vec<BuiltFile> = staged.collect::<Result<_, _>>()?;

        let mut editor = self.edit();
        let mut row_cache = RowCacheBatch::begin(row_cache);
        for RowFamily { key, .. } in &index.row_families {
            let row = &key[..key::escaped_len(key).map_err(|e| invalid(e.0))?];
            row_cache.delete(&key::unescaped(row), Some(family_of(key)));
        }
        editor.discard_head_summary();
        let has_new_partition = editor.write_index(&index)?;
        self.db.begin_step()?;
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        let paths = Vec::from_iter(staged.iter().filter_map(|file| file.path.as_ref()));
        let ingested = self
            .db
            .ingest_external_file_cf_opts(editor.blocks_cf(), &options, paths);
        ingested.map_err(|e| self.db.on_write_error(&e))?;
        row_cache.finish();
        if has_new_partition {
            editor.refresh_partitions()?;
        }
        Ok(index.cells)
    }

    /// Gives the file a path in the tablet's directory. It is written only if `source` cannot be linked, or differs.
    fn stage(&self, bytes: &Bytes, source: Option<&Path>) -> Result<BuiltFile, EngineError> {
        let path = self.incoming_path();
        let staged = BuiltFile {
            bytes: bytes.clone(),
            path: Some(path.clone()),
        };
        if source.is_some_and(|source| fs::hard_link(source, &path).is_ok()) {
            if fs::read(&path).is_ok_and(|linked| linked == *bytes) {
                return Ok(staged);
            }
            fs::remove_file(&path).map_err(|e| io(&path, &e))?;
        }
        // RocksDB syncs the file when it ingests it.
        fs::write(&path, bytes).map_err(|e| io(&path, &e))?;
        Ok(staged)
    }
}

impl SeriesEditor<'_> {
    /// Returns true if the files start a partition.
    fn write_index(&self, index: &Index<'_>) -> Result<bool, EngineError> {
        self.store.imports.fetch_add(1, Ordering::Relaxed);
        let mut batch = rocksdb::WriteBatch::default();
        let (mut writer, mut runs) = (BlockWriter::new(self), RunWriter::new(self));
        let mut blocks = self.reader().block_keys(ReadMode::Normal);
        for file in &index.files {
            // This replica may have sealed parts that were still in the leader's head.
            let [first, last] = &file.keys;
            let last = &last[..last.len().saturating_sub(BLOCK_SUFFIX_BYTES)];
            blocks.seek(first)?;
            let mut record = file.record;
            record.may_repeat |= blocks.key().is_some_and(|key| key < last || key.starts_with(last));
            writer.add_record(file.partition, record);
        }
        for RowFamily { key, entry, starts } in &index.row_families {
            batch.merge_cf(self.db.directory_cf(), key, entry);
            for start in *starts {
                runs.discard(&Place::of_sealed(key, i64::from_le_bytes(*start), 1))?;
            }
        }
        runs.finish(&mut batch)?;
        let has_new_partition = writer.finish(&mut batch)?;
        let bytes = batch.size_in_bytes() as u64;
        self.db.wait_for_write_stall()?;
        let _snapshot_guard = self.db.ranges.write();
        self.db.cf_mask.fetch_or(1 << SERIES_CF_INDEX, Ordering::Release);
        self.db.write_raw(batch)?;
        self.db.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(has_new_partition)
    }
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn an_index_of_arbitrary_bytes_does_not_panic(files in 0..2u8, rest: Vec<u8>) {
        let _ = Index::decode(&[&[1, files], &rest[..]].concat());
    }
}
