//! Files of imported blocks: the leader builds them once, and every replica links them into its RocksDB (ADR 90).
//!
//! ```text
//! entry batch -> build: one SST file per partition, and an index -> the Raft log -> ingest: the index, then the files
//!
//! index      := its size u32 | LZ4 block of: cells varint | n varint | n x partition | row family*
//! partition  := family u32 | start i64 | partition record slice | first key slice | last key slice
//! row family := key slice | directory entry slice | n varint | n x start of a time block i64
//! ```
//! RocksDB thus parses only files that a replica of the tablet has written from validated blocks.
//!
//! In place of a cycle, the keys of a file have a hash of its blocks, with the top bit set. So a file never replaces
//! other blocks, whatever each replica has sealed, and ingesting it again changes nothing.

mod build;
mod ingest;
#[cfg(test)]
mod tests;

use super::blocks::PartitionRecord;
use crate::api::EngineError;
use crate::rocks::RocksEngine;
use crate::rocks::error::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use tidemark_base::FamilyId;
use tidemark_base::codec::{Malformed, Reader, put_slice};

/// The extension of a file that RocksDB does not know yet.
const INCOMING: &str = "incoming";

/// What the index says about one file.
struct PartitionFile {
    partition: (FamilyId, i64),
    record: PartitionRecord,
    /// The first and the last key.
    keys: [Vec<u8>; 2],
}

impl PartitionFile {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.partition.0.0.to_le_bytes());
        out.extend_from_slice(&self.partition.1.to_le_bytes());
        put_slice(out, &self.record.encode());
        put_slice(out, &self.keys[0]);
        put_slice(out, &self.keys[1]);
    }

    fn read(r: &mut Reader<'_>) -> Result<PartitionFile, Malformed> {
        let partition = (FamilyId(r.u32()?), r.i64()?);
        let mut slice = || r.slice(usize::MAX, "field too long");
        Ok(PartitionFile {
            partition,
            record: PartitionRecord::decode(slice()?)?,
            keys: [slice()?.to_vec(), slice()?.to_vec()],
        })
    }
}

impl RocksEngine {
    /// An unused path in the tablet's directory.
    fn incoming_path(&self) -> PathBuf {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        self.dir.join(format!("file-{number}.{INCOMING}"))
    }

    /// For an engine that opens.
    pub(super) fn remove_incoming_files(&self) -> Result<(), EngineError> {
        for entry in std::fs::read_dir(&self.dir).map_err(|e| io(&self.dir, &e))?.flatten() {
            let path = entry.path();
            if path.extension().is_some_and(|extension| extension == INCOMING)
                && let Err(error) = std::fs::remove_file(&path)
                // A proposal of the previous engine may just have ended.
                && error.kind() != std::io::ErrorKind::NotFound
            {
                return Err(io(&path, &error));
            }
        }
        Ok(())
    }
}
