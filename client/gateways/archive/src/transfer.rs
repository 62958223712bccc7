//! Commits a change stream to the archive, for `run` and for each step of `backfill`.
//!
//! ```text
//! for each page:
//!     add it to the buffer, and write a full buffer to files
//!     at a checkpoint, if the interval has passed: write the buffer, and commit the files with the token
//! after a failure, or if another process has committed for the same job: forget what is not committed
//! ```
//!
//! A commit may have changes beyond its token. They come again, and a repeated record changes no reading.

use crate::arguments::Source;
use crate::buffer::Buffer;
use crate::deletes::Delete;
use crate::delta::{Archive, Outcome, PendingFile, PermanentGap, Progress, Version};
use crate::error::{ArchiveError, Result};
use crate::limits::{COMMIT_FILES, PAGE_TIMEOUT, PENDING_FILES_MAX};
use crate::metrics::Metrics;
use futures::StreamExt;
use std::collections::BTreeMap;
use std::time::Instant;
use tidemark_client::{ChangePage, ChangesRequest, Checkpoint, Client, Operation, Timestamp};
use tokio_util::sync::CancellationToken;

pub struct Transfer<'a> {
    pub source: &'a Source,
    pub client: &'a Client,
    pub archive: &'a Archive,
    pub metrics: &'a Metrics,
    pub stop: &'a CancellationToken,
    pub goal: Goal<'a>,
}

/// When a transfer is done.
#[derive(Clone, Copy)]
pub enum Goal<'a> {
    /// The transfer is never done, and keeps following the changes. A first start brings [`Progress::oldest_micros`].
    Follow(Option<&'a BTreeMap<String, i64>>),
    /// At the end of the stream's snapshot, which fills in the time before this archiver began.
    Backfill(&'a Progress),
}

/// What has been read since the last commit.
struct Pending {
    base: Version,
    since: Instant,
    buffer: Buffer,
    files: Vec<PendingFile>,
    checkpoint: Option<Checkpoint>,
    permanent_gap: Option<PermanentGap>,
}

impl Transfer<'_> {
    /// Continues at the token of `base`, or else begins with `first`. Succeeds if the goal is reached, the process is
    /// stopping, or another process has committed for the same job.
    pub async fn run(&self, base: Version, first: ChangesRequest) -> Result<()> {
        let request = match &base.progress {
            Some(progress) => ChangesRequest::resume(progress.token.clone()),
            None => first.rows(self.source.rows.range()),
        };
        let mut pages = self.client.table(&self.source.table).changes(request.heal_gaps(true));
        let mut pending = Pending::after(base);
        let ending = loop {
            let next = tokio::time::timeout(PAGE_TIMEOUT, pages.next());
            let page = match self.stop.run_until_cancelled(next).await {
                None => break Ok(()),
                Some(Ok(Some(Ok(page)))) => page,
                Some(Ok(Some(Err(error)))) => break Err(error.into()),
                Some(Ok(None) | Err(_)) => break Err(ArchiveError::Stalled),
            };
            let has_checkpoint = page.checkpoint.is_some();
            let is_done = match self.is_done(&page) {
                Ok(is_done) => is_done,
                Err(error) => break Err(error),
            };
            if let Err(error) = self.add(&mut pending, page).await {
                self.archive.discard(pending.files).await;
                return Err(error);
            }
            if is_done {
                break Ok(());
            }
            if has_checkpoint && self.is_due(&pending) {
                let Some(version) = self.commit(pending).await? else {
                    return Ok(());
                };
                pending = Pending::after(version);
            }
        };
        // What a lost region has delivered may exist nowhere else.
        self.commit(pending).await?;
        ending
    }

    /// A stream sends a checkpoint before the first cell from each region, so a region that is behind adds no cell.
    fn is_done(&self, page: &ChangePage) -> Result<bool> {
        let (Goal::Backfill(archiver), Some(checkpoint)) = (self.goal, &page.checkpoint) else {
            return Ok(false);
        };
        let is_behind = checkpoint.complete_through.as_micros() < archiver.started_micros;
        if is_behind && checkpoint.region != archiver.started_region {
            return Err(ArchiveError::RegionBehind(checkpoint.region.clone()));
        }
        Ok(checkpoint.snapshots_pending == 0)
    }

    async fn add(&self, pending: &mut Pending, page: ChangePage) -> Result<()> {
        for gap in page.gaps {
            if gap.permanent {
                pending.report_permanent_gap(&gap.rows, gap.cause);
            } else {
                tracing::warn!("healing a gap with a snapshot: {}", gap.cause);
                self.metrics.gaps.inc();
            }
        }
        self.metrics.received.inc_by(page.changes.len() as u64);
        let mut deletes = Vec::new();
        for change in page.changes {
            if let Operation::Put(cell) = &change.operation {
                pending.buffer.push_put(&change, cell);
            } else {
                deletes.push(change);
            }
        }
        if !deletes.is_empty() {
            // A cached description could lack a family that these deletes cover.
            let table = self.client.admin().get_table(&self.source.table).await?;
            // A backfill reads only cells that the table has, so its deletes need to reach no further.
            let is_following = matches!(self.goal, Goal::Follow(_));
            for delete in deletes {
                if is_following && let Some(family) = Delete::family_with_lower_ttl(&delete, &table) {
                    let cause = format!(
                        "the TTL of family {family} was lowered before a delete was archived, so the view keeps the \
                         deleted readings that are older than the new TTL"
                    );
                    pending.report_permanent_gap(&delete.row, cause);
                }
                for part in Delete::parts(delete, &table) {
                    pending.buffer.push_delete(part);
                }
            }
        }
        if pending.buffer.bytes() >= self.source.buffer {
            self.write_buffer(pending, self.source.buffer / 2).await?;
        }
        if page.checkpoint.is_some() {
            pending.checkpoint = page.checkpoint;
        } else if pending.files.len() > PENDING_FILES_MAX {
            return Err(ArchiveError::Stalled);
        }
        Ok(())
    }

    /// An archiver commits its first checkpoint at once, so that a store that refuses writes is noticed at the start.
    /// It does the same at the end of a snapshot, because the view is incomplete without that commit.
    fn is_due(&self, pending: &Pending) -> bool {
        let has_no_snapshot = pending.checkpoint.as_ref().is_some_and(|it| it.snapshots_pending == 0);
        let is_urgent = match &pending.base.progress {
            None => matches!(self.goal, Goal::Follow(_)),
            Some(progress) => progress.snapshots_pending > 0 && has_no_snapshot,
        };
        is_urgent || pending.since.elapsed() >= self.source.interval || pending.files.len() >= COMMIT_FILES
    }

    async fn write_buffer(&self, pending: &mut Pending, bytes_max: usize) -> Result<()> {
        let Pending {
            base, buffer, files, ..
        } = pending;
        self.archive.write_files(base, buffer, bytes_max, files).await
    }

    async fn watch_backfill(&self, version: &Version) -> Result<()> {
        let pending = &self.metrics.backfill_pending;
        if pending.get() > 0
            && let Some(backfill) = self.archive.backfill_of(version).await?
        {
            self.metrics.record_gap(&backfill);
            pending.set(0);
        }
        Ok(())
    }

    /// Commits also without changes, because the log keeps a token's position only for a while. Returns `None` if
    /// there is no checkpoint, or another process was first.
    async fn commit(&self, mut pending: Pending) -> Result<Option<Version>> {
        let Some(checkpoint) = pending.checkpoint.take() else {
            self.archive.discard(pending.files).await;
            return Ok(None);
        };
        let mut progress = progress_at(checkpoint, pending.permanent_gap.take(), pending.base.progress.as_ref());
        if let Goal::Follow(Some(oldest)) = self.goal {
            progress.oldest_micros = Some(oldest.clone());
        }
        // The commit checks this too, but only after the buffer has been encoded and uploaded.
        let outcome = if self.archive.is_overtaken(&pending.base)? {
            Outcome::Overtaken
        } else {
            self.write_buffer(&mut pending, 0).await?;
            self.archive
                .commit(&pending.base, &pending.files, progress.clone())
                .await?
        };
        match outcome {
            Outcome::Committed(version) => {
                let records = pending.files.iter().map(|file| file.records).sum();
                let bytes = pending.files.iter().map(|file| file.bytes).sum();
                self.metrics.records.inc_by(records);
                self.metrics.bytes.inc_by(bytes);
                self.metrics.commits.inc();
                self.metrics.record(&version);
                self.watch_backfill(&version).await?;
                tracing::info!(
                    records,
                    bytes,
                    region = progress.region,
                    "committed version {}",
                    version.number()
                );
                Ok(Some(*version))
            }
            Outcome::Overtaken => {
                tracing::info!("another archiver has committed first; continuing from its token");
                self.metrics.conflicts.inc();
                self.archive.discard(pending.files).await;
                Ok(None)
            }
        }
    }
}

impl Pending {
    fn report_permanent_gap(&mut self, rows: &dyn std::fmt::Debug, cause: String) {
        tracing::error!(?rows, "no snapshot replaces a gap: {cause}");
        self.permanent_gap = Some(PermanentGap::now(cause));
    }

    fn after(base: Version) -> Pending {
        Pending {
            buffer: Buffer::new(base.format),
            base,
            since: Instant::now(),
            files: Vec::new(),
            checkpoint: None,
            permanent_gap: None,
        }
    }
}

/// A stream that has just been opened does not know its times yet, and what the archive had stays true.
fn progress_at(checkpoint: Checkpoint, permanent_gap: Option<PermanentGap>, previous: Option<&Progress>) -> Progress {
    let known = |time: Timestamp, previous: Option<i64>| match time.as_micros() {
        0 => previous.unwrap_or(0),
        micros => micros,
    };
    let now = Timestamp::now().as_micros();
    Progress {
        token: checkpoint.token.to_vec(),
        started_micros: previous.map_or(known(checkpoint.read_through, Some(now)), |it| it.started_micros),
        started_region: previous.map_or(&checkpoint.region, |it| &it.started_region).clone(),
        conversion: None,
        oldest_micros: previous.and_then(|it| it.oldest_micros.clone()),
        committed_micros: now,
        read_through_micros: known(checkpoint.read_through, previous.map(|it| it.read_through_micros)),
        complete_through_micros: known(
            checkpoint.complete_through,
            previous.map(|it| it.complete_through_micros),
        ),
        snapshots_pending: checkpoint.snapshots_pending,
        region: checkpoint.region,
        permanent_gap: permanent_gap.or_else(|| previous?.permanent_gap.clone()),
    }
}
