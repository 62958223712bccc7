//! Keeps the checkpoint of an interrupted transfer for a while, so that the transfer can be resumed.

use crate::snapshot::{KEEP_ROUNDS, SnapshotFiles};
use parking_lot::Mutex;

/// At most one checkpoint, with its age in housekeeping rounds. Its hard links keep deleted files on the disk.
#[derive(Default)]
pub(crate) struct Interrupted(Mutex<Option<(SnapshotFiles, u32)>>);

impl Interrupted {
    pub(crate) fn keep(&self, files: SnapshotFiles) {
        *self.0.lock() = Some((files, 0));
    }

    /// The checkpoint, if a log that is purged up to `purged` still continues from it.
    pub(crate) fn get(&self, purged: u64) -> Option<SnapshotFiles> {
        let kept = self.0.lock().as_ref().map(|(files, _)| files.clone());
        kept.filter(|files| files.index() >= purged)
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }

    pub(crate) fn count_round(&self) {
        self.0.lock().take_if(|(_, age)| {
            *age += 1;
            *age > KEEP_ROUNDS
        });
    }
}
