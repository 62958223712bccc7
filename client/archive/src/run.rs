//! `run`: follows the change stream, and commits it to the archive.
//!
//! ```text
//! until SIGTERM:
//!     read the archive's token, and open the stream there, or with a snapshot
//!     for each page:
//!         add it to the buffer, and write a full buffer to files
//!         at a checkpoint, if the interval has passed: write the buffer, and commit the files with the token
//!     after a failure, or if another archiver has committed: forget what is not committed
//! ```
//!
//! A commit may have changes beyond its token. They come again, and a repeated record changes no reading.

use crate::arguments::Run;
use crate::buffer::Buffer;
use crate::delta::{Archive, Outcome, PendingFile, PermanentGap, Progress, Version};
use crate::error::{ArchiveError, Result};
use crate::limits::{BACKOFF, BACKOFF_MAX, COMMIT_FILES, PAGE_TIMEOUT, PENDING_FILES_MAX, STABLE_AFTER};
use crate::metrics::Metrics;
use futures::StreamExt;
use std::sync::Arc;
use std::time::Instant;
use tidemark_client::{ChangePage, Changes, ChangesRequest, Checkpoint, Client, ClientOptions, TableInfo, Timestamp};
use tokio_util::sync::CancellationToken;

/// Archives until SIGTERM or SIGINT. Fails only for a wrong setup; after the start, everything else is retried.
pub async fn run(arguments: &Run, options: ClientOptions) -> Result<()> {
    let stop = tidemark_serving::stop_on_signal().map_err(anyhow::Error::from)?;
    let mut archiver = Archiver {
        arguments,
        options,
        archive: Archive::open(&arguments.to)?,
        metrics: Arc::default(),
        stop: stop.clone(),
        client: None,
        has_archive: false,
        has_started: false,
    };
    if let Some(address) = arguments.metrics_listen {
        archiver
            .metrics
            .clone()
            .serve(address, arguments.table.clone(), stop.clone())?;
    }
    let mut backoff = BACKOFF;
    while !stop.is_cancelled() {
        let started = Instant::now();
        let result = archiver.attempt().await;
        if result.is_ok() || started.elapsed() >= STABLE_AFTER {
            backoff = BACKOFF;
        }
        let Err(error) = result else { continue };
        archiver.metrics.failures.inc();
        if error.is_transient() {
            tracing::warn!("starting again from the last commit in {backoff:?}: {error}");
        } else if archiver.has_started && !matches!(error, ArchiveError::Refused(_)) {
            tracing::error!("starting again from the last commit in {backoff:?}: {error}");
        } else {
            return Err(error);
        }
        stop.run_until_cancelled(tokio::time::sleep(backoff)).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
    Ok(())
}

struct Archiver<'a> {
    arguments: &'a Run,
    options: ClientOptions,
    archive: Archive,
    metrics: Arc<Metrics>,
    stop: CancellationToken,
    /// It outlives the attempts, because it knows which region is serving.
    client: Option<Client>,
    /// Whether this process has ever opened the archive.
    has_archive: bool,
    /// Whether the stream has ever delivered a page after a commit.
    has_started: bool,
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

impl Archiver<'_> {
    /// Succeeds if the process is stopping, or another archiver has committed.
    async fn attempt(&mut self) -> Result<()> {
        let stop = self.stop.clone();
        let Some((base, mut pages)) = stop.run_until_cancelled(self.open()).await.transpose()? else {
            return Ok(());
        };
        let mut pending = Pending::after(base);
        let ending = loop {
            let page = match stop
                .run_until_cancelled(tokio::time::timeout(PAGE_TIMEOUT, pages.next()))
                .await
            {
                None => break Ok(()),
                Some(Ok(Some(Ok(page)))) => page,
                Some(Ok(Some(Err(error)))) => break Err(error.into()),
                Some(Ok(None) | Err(_)) => break Err(ArchiveError::Stalled),
            };
            self.has_started |= pending.base.progress.is_some();
            let has_checkpoint = page.checkpoint.is_some();
            if let Err(error) = self.add(&mut pending, page).await {
                self.archive.discard(pending.files).await;
                return Err(error);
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

    async fn open(&mut self) -> Result<(Version, Changes)> {
        let client = match &self.client {
            Some(client) => client.clone(),
            None => self.client.insert(Client::connect(self.options.clone()).await?).clone(),
        };
        let table = client.admin().get_table(&self.arguments.table).await?;
        if table.changes_window.is_none() && !self.has_started {
            let name = &table.name;
            let message =
                format!("table {name} keeps no change log; turn it on: tidemark table alter {name} --changes 6h");
            return Err(ArchiveError::Refused(format!("CHANGES_OFF: {message}")));
        }
        if !self.has_archive {
            self.archive.create_if_absent(&table).await?;
            self.has_archive = true;
            let (interval, metrics) = (self.arguments.interval, self.metrics.clone());
            tokio::spawn(crate::links::watch(client.clone(), table.clone(), interval, metrics));
        } else if !self.archive.exists().await? {
            return Err(ArchiveError::Vanished);
        }
        let base = self.archive.latest().await?;
        base.ensure_table(&table)?;
        let request = match &base.progress {
            Some(progress) => {
                tracing::info!("archiving table {} after version {}", table.name, base.number());
                self.record_inherited(progress, &client.active_region(), &table);
                ChangesRequest::resume(progress.token.clone())
            }
            None => {
                tracing::info!("archiving table {}, starting with a snapshot", table.name);
                ChangesRequest::snapshot()
            }
        };
        Ok((base, client.table(&table.name).changes(request.heal_gaps(true))))
    }

    /// Another region's commit says nothing of this one's writes unless they are linked. The lag must then grow, or an
    /// archiver that loses every commit to that region would look healthy.
    fn record_inherited(&self, progress: &Progress, region: &str, table: &TableInfo) {
        if progress.region == region || table.peers.contains(&progress.region) {
            self.metrics.record(progress);
        } else {
            tracing::warn!(
                "the last commit is from region {}, which has no link with {region}; if an archiver still runs there, \
                 stop one of the two",
                progress.region
            );
        }
    }

    async fn add(&self, pending: &mut Pending, page: ChangePage) -> Result<()> {
        for gap in page.gaps {
            if gap.permanent {
                tracing::error!(rows = ?gap.rows, "no snapshot replaces a gap: {}", gap.cause);
                pending.permanent_gap = Some(PermanentGap {
                    found_micros: Timestamp::now().as_micros(),
                    cause: gap.cause,
                });
            } else {
                tracing::warn!("healing a gap with a snapshot: {}", gap.cause);
                self.metrics.gaps.inc();
            }
        }
        for change in &page.changes {
            pending.buffer.push(change);
            if pending.buffer.bytes() >= self.arguments.buffer {
                self.write_buffer(pending).await?;
            }
        }
        if page.checkpoint.is_some() {
            pending.checkpoint = page.checkpoint;
        } else if pending.files.len() > PENDING_FILES_MAX {
            return Err(ArchiveError::Stalled);
        }
        Ok(())
    }

    /// The first checkpoint is committed at once, so that a store that refuses writes is noticed at the start. So is
    /// the end of a snapshot, because the view is incomplete without it.
    fn is_due(&self, pending: &Pending) -> bool {
        let Some(progress) = &pending.base.progress else {
            return true;
        };
        let has_no_snapshot = pending.checkpoint.as_ref().is_some_and(|it| it.snapshots_pending == 0);
        (progress.snapshots_pending > 0 && has_no_snapshot)
            || pending.since.elapsed() >= self.arguments.interval
            || pending.files.len() >= COMMIT_FILES
    }

    async fn write_buffer(&self, pending: &mut Pending) -> Result<()> {
        for (key, contents) in pending.buffer.take() {
            pending
                .files
                .push(self.archive.write_file(&pending.base, key, contents).await?);
        }
        Ok(())
    }

    /// Commits also without changes, because the log keeps a token's position only for a while. Returns `None` if
    /// there is no checkpoint, or another archiver was first.
    async fn commit(&self, mut pending: Pending) -> Result<Option<Version>> {
        let Some(checkpoint) = pending.checkpoint.take() else {
            self.archive.discard(pending.files).await;
            return Ok(None);
        };
        let progress = progress_at(checkpoint, pending.permanent_gap.take(), pending.base.progress.as_ref());
        // The commit checks this too, but only after the buffer has been encoded and uploaded.
        let outcome = if self.archive.is_overtaken(&pending.base)? {
            Outcome::Overtaken
        } else {
            self.write_buffer(&mut pending).await?;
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
                self.metrics.record(&progress);
                tracing::info!(
                    records,
                    bytes,
                    region = progress.region,
                    "committed version {}",
                    version.number()
                );
                Ok(Some(version))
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
    fn after(base: Version) -> Pending {
        Pending {
            base,
            since: Instant::now(),
            buffer: Buffer::default(),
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
    Progress {
        token: checkpoint.token.to_vec(),
        started_micros: previous.map_or(Timestamp::now().as_micros(), |it| it.started_micros),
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
