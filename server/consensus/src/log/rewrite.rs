//! Removes every record that no log needs from the disk, for an erasure (INV-151).
//!
//! The writer starts a new segment, and moves the live entries out of all earlier ones as it does to reclaim space.

use super::attached::file_number;
use super::file::Shared;
use super::segment::segment_number;
use super::{LogError, LogStore};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::GroupId;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The files that existed when a rewrite began.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rewrite {
    segments_below: u64,
    files_below: u64,
}

/// Returns once no file has a record that was dead at the call.
pub(crate) async fn run(log: Arc<dyn LogStore>) -> Result<(), LogError> {
    // An entry that has been purged may still be on its way to the disk.
    write_frame(&*log).await?;
    let rewrite = blocking(&log, |log| log.begin_rewrite()).await?;
    loop {
        write_frame(&*log).await?;
        if blocking(&log, move |log| log.left_by(rewrite)).await?.is_none() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The writer reclaims segments only after a frame. An empty append changes no log.
async fn write_frame(log: &dyn LogStore) -> Result<(), LogError> {
    let (sender, written) = tokio::sync::oneshot::channel();
    log.append(
        GroupId::CATALOG,
        Vec::new(),
        Box::new(move |result| drop(sender.send(result))),
    )?;
    written.await.map_err(|_| LogError::Closed)?
}

async fn blocking<T: Send + 'static>(
    log: &Arc<dyn LogStore>,
    work: impl FnOnce(&dyn LogStore) -> Result<T, LogError> + Send + 'static,
) -> Result<T, LogError> {
    let log = log.clone();
    let done = tidemark_runtime::spawn_blocking(move || work(&*log)).await;
    done.map_err(|error| LogError::Io(error.to_string()))?
}

impl Shared {
    pub(super) fn begin_rewrite(&self) -> Result<Rewrite, LogError> {
        let last = self.list()?.iter().filter_map(|path| segment_number(path)).max();
        let rewrite = Rewrite {
            segments_below: last.map_or(0, |last| last + 1),
            files_below: self.next_files.load(Ordering::Relaxed),
        };
        self.rewrite_below.fetch_max(rewrite.segments_below, Ordering::Relaxed);
        Ok(rewrite)
    }

    /// Judges by the directory, because the writer only logs a removal that fails.
    pub(super) fn left_by(&self, rewrite: Rewrite) -> Result<Option<PathBuf>, LogError> {
        self.check()?;
        let mut live = BTreeSet::new();
        for group in self.groups.read().values() {
            live.extend(group.index.lock().files.values().flat_map(|set| set.paths(&self.dir)));
        }
        let left = self.list()?.into_iter().find(|path| {
            segment_number(path).is_some_and(|number| number < rewrite.segments_below)
                || file_number(path).is_some_and(|number| number < rewrite.files_below && !live.contains(path))
        });
        let synced = self.options.disk.sync_dir(&self.dir);
        synced.map_err(|error| LogError::Io(format!("{}: {error}", self.dir.display())))?;
        Ok(left)
    }

    fn list(&self) -> Result<Vec<PathBuf>, LogError> {
        let listed = self.options.disk.list(&self.dir);
        listed.map_err(|error| LogError::Io(format!("{}: {error}", self.dir.display())))
    }
}
