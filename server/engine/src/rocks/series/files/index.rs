//! What the builder and the replicas share: the index entry of a file, and the paths of incoming files.

use crate::api::EngineError;
use crate::rocks::error::io;
use crate::rocks::series::partitions::PartitionRecord;
use crate::rocks::series::store::SeriesStore;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use tidemark_base::FamilyId;
use tidemark_base::codec::{Malformed, Reader, put_slice};

/// The extension of a file that RocksDB does not know yet.
const INCOMING: &str = "incoming";

/// What the index says about one file.
pub(super) struct PartitionFile {
    pub(super) partition: (FamilyId, i64),
    pub(super) record: PartitionRecord,
    /// The first and the last key.
    pub(super) keys: [Vec<u8>; 2],
}

impl PartitionFile {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.partition.0.0.to_le_bytes());
        out.extend_from_slice(&self.partition.1.to_le_bytes());
        put_slice(out, &self.record.encode());
        put_slice(out, &self.keys[0]);
        put_slice(out, &self.keys[1]);
    }

    pub(super) fn read(r: &mut Reader<'_>) -> Result<PartitionFile, Malformed> {
        let partition = (FamilyId(r.u32()?), r.i64()?);
        let mut slice = || r.slice(usize::MAX, "field too long");
        Ok(PartitionFile {
            partition,
            record: PartitionRecord::decode(slice()?)?,
            keys: [slice()?.to_vec(), slice()?.to_vec()],
        })
    }
}

impl SeriesStore {
    /// An unused path in the tablet's directory.
    pub(super) fn incoming_path(&self) -> PathBuf {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        self.db.dir.join(format!("file-{number}.{INCOMING}"))
    }

    /// Removes the incoming files that are left in the directory. The engine calls this when it opens.
    pub(in crate::rocks::series) fn remove_incoming_files(&self) -> Result<(), EngineError> {
        for entry in std::fs::read_dir(&self.db.dir)
            .map_err(|e| io(&self.db.dir, &e))?
            .flatten()
        {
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
