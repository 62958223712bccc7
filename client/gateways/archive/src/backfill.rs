//! `backfill`: archives the cells that a table had when its archive began.
//!
//! The past is divided into *steps* by the cells' timestamps, usually one for each day. The oldest step comes first,
//! because its readings are the first to expire. Each step is a job with its own token, so any process in any region
//! can continue the step. The archiver has its own stream, which a backfill therefore cannot delay (INV-164).
//!
//! If a RESTORE has removed readings for good, the command then archives their days again, in steps of their own.

use crate::arguments::Backfill;
use crate::buffer::DAY_MAX;
use crate::delta::{Archive, Job, Loss, PermanentGap, Progress};
use crate::error::{ArchiveError, Result};
use crate::expiry::{expired_before_archived, hull};
use crate::limits::{BACKFILL_FAILURES_MAX, BACKFILL_STEPS_MAX, BACKFILL_STEPS_MIN, BACKOFF, PROGRESS_INTERVAL};
use crate::metrics::Metrics;
use crate::record::DAY_MICROS;
use crate::threads::in_threads;
use crate::transfer::{Goal, Transfer};
use std::collections::BTreeMap;
use std::io::Write;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;
use tidemark_client::{ChangesRequest, Client, ClientOptions, TableInfo, TimestampRange};
use tokio_util::sync::CancellationToken;

const SECOND_MICROS: i64 = 1_000_000;

/// What the threads of a backfill share.
struct Work<'a> {
    arguments: &'a Backfill,
    options: ClientOptions,
    archive: Archive,
    /// The progress of the archiver that follows these rows.
    archiver: Progress,
    table: TableInfo,
    /// The parent of the steps' jobs.
    job: Job,
    steps: Vec<Range<i64>>,
    next_step: AtomicUsize,
    steps_done: Arc<AtomicUsize>,
    metrics: Arc<Metrics>,
    stop: CancellationToken,
}

/// Succeeds once every step is complete.
pub async fn backfill(arguments: &Backfill, options: ClientOptions) -> Result<()> {
    let source = &arguments.source;
    let archive = Archive::open(&source.to)?;
    let table = Client::connect(options.clone())
        .await?
        .admin()
        .get_table(&source.table)
        .await?;
    let job = Job::following(&source.rows);
    let version = archive.latest(&job).await?;
    version.ensure_table(&table)?;
    // A backfill before the archiver's start would leave out the writes between the two.
    let Some(archiver) = version.progress.clone() else {
        let message = "no archiver has begun to follow these rows; use the --prefix, --start and --end of an \
                       archiver, or first run: tidemark archive run --create";
        return Err(ArchiveError::Refused(message.to_owned()));
    };
    let mut work = Work {
        steps: plan(arguments, &table, archiver.started_micros),
        arguments,
        options,
        archive,
        archiver,
        table,
        job,
        next_step: AtomicUsize::new(0),
        steps_done: Arc::default(),
        metrics: Arc::default(),
        stop: tidemark_serving::stop_on_signal().map_err(anyhow::Error::from)?,
    };
    let backfill = match work.archive.backfill_of(&version).await? {
        Some(backfill) => backfill,
        None => work.run().await?,
    };
    if let Some(loss) = work.archive.loss(&version).await? {
        work.repair(&loss).await?;
    }
    report_success(work.metrics.records.get(), &backfill)
}

fn report_success(records: u64, backfill: &Progress) -> Result<()> {
    let mut message = format!("The backfill is complete. This run has added {records} records.");
    if let Some(gap) = &backfill.permanent_gap {
        message += &format!(" The archive has a permanent gap: {}.", gap.cause);
    }
    writeln!(std::io::stdout(), "{message}").map_err(ArchiveError::Output)
}

fn describe_expiry(span: &Range<i64>) -> String {
    let from = time(span.start);
    let until = time(span.end);
    format!("readings from between {from:.0} and {until:.0} expired before the backfill reached them")
}

fn time(micros: i64) -> jiff::Timestamp {
    jiff::Timestamp::from_microsecond(micros).unwrap_or(jiff::Timestamp::MAX)
}

/// The timestamps of each step. They do not depend on the present time, so that a later run finds their jobs.
fn plan(arguments: &Backfill, table: &TableInfo, started_micros: i64) -> Vec<Range<i64>> {
    let micros = |duration: std::time::Duration| i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
    // A drill adds such a family, which must not change the steps of a backfill that has begun.
    let families = table.families.iter().filter(|family| !family.name.starts_with('_'));
    let longest_ttl = families.filter_map(|family| family.ttl).max();
    let ttl_micros = longest_ttl.map_or(30 * DAY_MICROS, micros);
    let oldest = match arguments.daily_from {
        Some(time) => time.as_micros().min(started_micros),
        None => started_micros - ttl_micros,
    };
    let span = started_micros - oldest.max(0);
    let seconds = (span.max(ttl_micros) / BACKFILL_STEPS_MIN / SECOND_MICROS).max(1);
    let length = if seconds * SECOND_MICROS < DAY_MICROS {
        seconds * SECOND_MICROS
    } else {
        (span / BACKFILL_STEPS_MAX / DAY_MICROS + 1) * DAY_MICROS
    };
    let first = oldest.max(0) / length * length;
    // Devices with a wrong clock have written into the future. This step comes first, because it would later also read
    // everything that the fleet has written meanwhile.
    let future = started_micros..i64::MAX;
    let mut steps = vec![future];
    let mut start = first;
    while start < started_micros {
        steps.push(start..started_micros.min(start + length));
        start += length;
    }
    // No TTL is about to remove these cells, so they come last.
    if first > 0 {
        steps.push(0..first);
    }
    steps
}

impl Work<'_> {
    /// Completes all steps, and commits that they are complete.
    async fn run(&self) -> Result<Progress> {
        let reporter = tokio::spawn(report(self.metrics.clone(), self.steps_done.clone(), self.steps.len()));
        let results = in_threads(self.arguments.parallel, || self.take_steps());
        reporter.abort();
        let mut expired = Vec::new();
        for result in results {
            expired.extend(result?);
        }
        let done = self.steps_done.load(Ordering::Relaxed);
        if done < self.steps.len() {
            let message = format!(
                "stopped after {done} of {} steps; run the same command to continue",
                self.steps.len()
            );
            return Err(ArchiveError::Refused(message));
        }
        let base = self.archive.latest(&self.job.backfilled()).await?;
        let mut progress = self.archiver.clone();
        progress.permanent_gap = None;
        if let Some(span) = expired.into_iter().reduce(hull) {
            progress.permanent_gap = Some(PermanentGap::now(describe_expiry(&span)));
        }
        self.archive.commit(&base, &[], progress.clone()).await?;
        Ok(progress)
    }

    /// Archives the days of `loss` again, unless an earlier run has done so.
    async fn repair(&mut self, loss: &Loss) -> Result<()> {
        self.job = self.job.child(format!("repair-{}", loss.found_micros));
        if self.archive.latest(&self.job.backfilled()).await?.progress.is_some() {
            return Ok(());
        }
        tracing::info!("archiving again what a RESTORE has removed, as far as the table still has it");
        self.steps.clear();
        if loss.may_be_any_day {
            self.steps = plan(self.arguments, &self.table, loss.found_micros);
        } else {
            for &day in &loss.days {
                let start = i64::from(day) * DAY_MICROS;
                let end = if day == DAY_MAX { i64::MAX } else { start + DAY_MICROS };
                self.steps.push(start..end);
            }
        }
        self.next_step = AtomicUsize::new(0);
        self.steps_done = Arc::default();
        // The region must have the writes from before the loss. What has expired is part of the loss's own gap.
        self.archiver.started_micros = loss.found_micros;
        self.archiver.oldest_micros = Some(BTreeMap::new());
        self.run().await.map(drop)
    }

    /// Returns the spans of timestamps in which these steps came too late.
    async fn take_steps(&self) -> Result<Vec<Range<i64>>> {
        let mut expired = Vec::new();
        while let Some(step) = self.steps.get(self.next_step.fetch_add(1, Ordering::Relaxed)) {
            // The other threads stop too, and commit what they have read.
            let progress = self.complete(step).await.inspect_err(|_| self.stop.cancel())?;
            if let Some(progress) = progress
                && let Some(span) = expired_before_archived(step, &self.table, &self.archiver, &progress)
            {
                tracing::warn!("{}; to keep the later days, raise the TTL", describe_expiry(&span));
                expired.push(span);
            }
        }
        Ok(expired)
    }

    /// Repeats a step until it is complete, the process is stopping, or too many attempts in a row have failed.
    /// Returns the progress of the complete step.
    async fn complete(&self, step: &Range<i64>) -> Result<Option<Progress>> {
        let name = format!("backfill-{}-{}", step.start / SECOND_MICROS, step.end / SECOND_MICROS);
        let job = self.job.child(name);
        let mut failures = 0;
        let mut backoff = BACKOFF;
        while !self.stop.is_cancelled() {
            let received = self.metrics.received.get();
            let error = match self.attempt(&job, step).await {
                Ok(Some(progress)) => {
                    self.steps_done.fetch_add(1, Ordering::Relaxed);
                    return Ok(Some(progress));
                }
                Ok(None) => continue,
                Err(error) => error,
            };
            if self.metrics.received.get() > received {
                failures = 0;
                backoff.reset();
            }
            failures += 1;
            if !error.is_transient() || failures == BACKFILL_FAILURES_MAX {
                tracing::warn!("the backfill is incomplete; run the same command to continue");
                return Err(error);
            }
            let delay = backoff.next_delay(rand::random());
            tracing::warn!("starting again from the last commit in {delay:?}: {error}");
            self.stop.run_until_cancelled(tokio::time::sleep(delay)).await;
        }
        Ok(None)
    }

    /// Returns the progress if the archive has the whole step. Otherwise it reads on, and the caller asks again.
    async fn attempt(&self, job: &Job, step: &Range<i64>) -> Result<Option<Progress>> {
        let base = self.archive.latest(job).await?;
        if base.progress.as_ref().is_some_and(|it| it.snapshots_pending == 0) {
            return Ok(base.progress);
        }
        tracing::info!("archiving the step that begins at {:.0}", time(step.start));
        let client = Client::connect(self.options.clone()).await?;
        base.ensure_table(&client.admin().get_table(&self.arguments.source.table).await?)?;
        let transfer = Transfer {
            source: &self.arguments.source,
            client: &client,
            archive: &self.archive,
            metrics: &self.metrics,
            stop: &self.stop,
            goal: Goal::Backfill(&self.archiver),
        };
        let request = ChangesRequest::backfill(TimestampRange::from_micros(step.clone()));
        transfer.run(base, request).await.map(|()| None)
    }
}

async fn report(metrics: Arc<Metrics>, steps_done: Arc<AtomicUsize>, steps: usize) {
    let started = Instant::now();
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let done = steps_done.load(Ordering::Relaxed);
        let records = metrics.received.get();
        let rate = records / started.elapsed().as_secs().max(1);
        tracing::info!("{done} of {steps} steps are complete; this run has read {records} records, {rate} a second");
    }
}
