//! [`BlockFiles`]: series blocks in the engine's file format, which the replicas add without decoding them (ADR 90).

use bytes::Bytes;
use std::collections::BTreeMap;
use std::path::PathBuf;
use tidemark_base::{CommitTs, FamilyId, Hlc, RegionId};

/// Decides that a block must stay in the entry batch. It gets the row, with the least and the greatest commit timestamp
/// of each epoch and region in the block.
pub type InlineCheck<'a> = &'a dyn Fn(&[u8], CommitTs) -> bool;

/// What one call of [`crate::Engine::ingest`] adds.
#[derive(Debug, Default)]
pub struct BlockFiles {
    /// An index, and one file for each partition.
    pub files: Vec<BuiltFile>,
    /// The families of the blocks, ascending.
    pub families: Vec<FamilyId>,
    /// Bounds on their commit timestamps.
    pub origins: Origins,
}

/// The contents of a file.
#[derive(Debug)]
pub struct BuiltFile {
    /// All its bytes.
    pub bytes: Bytes,
    /// Where it is on disk, synced, until this is dropped.
    pub path: Option<PathBuf>,
}

impl Drop for BuiltFile {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            // The engine removes what is left when it opens.
            let _ = std::fs::remove_file(path);
        }
    }
}

/// The least and the greatest HLC of some commit timestamps, by epoch and region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origins(BTreeMap<(u32, RegionId), [Hlc; 2]>);

impl Origins {
    /// Includes a commit timestamp.
    pub fn add(&mut self, CommitTs { epoch, hlc, region }: CommitTs) {
        let [least, greatest] = self.0.entry((epoch, region)).or_insert([hlc, hlc]);
        *least = hlc.min(*least);
        *greatest = hlc.max(*greatest);
    }

    /// The least and the greatest commit timestamp of each epoch and region.
    pub fn bounds(&self) -> impl Iterator<Item = CommitTs> {
        let both = |(&(epoch, region), hlcs): (_, &[Hlc; 2])| hlcs.map(|hlc| CommitTs { epoch, hlc, region });
        self.0.iter().flat_map(both)
    }

    /// The greatest HLC of all; the minimum if there is none.
    pub fn greatest_hlc(&self) -> Hlc {
        self.bounds().map(|commit_ts| commit_ts.hlc).max().unwrap_or(Hlc::MIN)
    }
}
