//! One rollup's loop. Each round takes one step of every kind that is due, so a long refresh delays no new bucket.

use crate::compute::{Lowering, compute, follow_arrivals};
use crate::job::{Job, WRITES_ENDED_AFTER};
use crate::metadata::{Digest, Metadata};
use crate::progress::{Progress, REPEATED_MICROS_MAX};
use crate::survey::{Survey, compare};
use crate::takeover::wait_for_buckets;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use tidemark_base::rollup::{OPEN_BUCKETS_MAX, Refresh, Status};
use tidemark_base::{Backoff, Error, ErrorKind, FamilyId, Reason, Result};
use tokio::sync::Semaphore;

/// How soon a new bucket or a refresh is noticed.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// The least time between comparisons of the open buckets, between passes over the final ones, and between questions
/// about the links.
const COMPARE_INTERVAL: Duration = Duration::from_secs(5);
const AUDIT_INTERVAL: Duration = Duration::from_secs(5);
const WATERMARK_INTERVAL: Duration = Duration::from_secs(2);
/// A shorter pause after a step of the audit is not worth a round's sleep.
const REPAIR_PAUSE_IGNORED: Duration = Duration::from_millis(10);
/// The delay after a failure doubles within these bounds.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));
/// Looking for changes, and taking them in, reads this many cells a second on average: a seventh of one core.
const CELLS_PER_SECOND: u64 = 1_000_000;
/// A cell counts this much less if summaries answer for it, and a row of metadata counts as this many cells.
const SUMMARY_DISCOUNT: u64 = 200;
const METADATA_ROW_CELLS: u64 = 100;
/// A step ends with the bucket in which it reaches this many cells, so that little is lost if it fails.
const STEP_CELLS: u64 = 50_000_000;

/// The work that goes through a range of buckets in steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Add,
    Finalize,
    Refresh,
}

/// The sizes of the buckets that a task has before it.
struct Plan {
    times: Range<i64>,
    sizes: BTreeMap<i64, u64>,
}

pub(crate) struct Worker<'a> {
    job: &'a Job,
    progress: Progress,
    /// What the table has.
    saved: Status,
    plans: BTreeMap<Task, Plan>,
    /// The buckets whose groups probably fit into one pass.
    step_buckets: usize,
    /// The end of the buckets whose window is over.
    final_until: i64,
    /// When the watermark is next read, on the monotonic clock.
    next_watermark: Duration,
    next_comparison: Duration,
    next_audit: Duration,
}

impl<'a> Worker<'a> {
    /// Does the job's work in a loop, and never returns.
    pub(crate) async fn run(job: &'a Job, turns: &Semaphore) {
        let mut worker: Option<Worker> = None;
        let mut backoff = BACKOFF;
        loop {
            let outcome = match &mut worker {
                None => Worker::start(job)
                    .await
                    .map(|started| worker.replace(started).is_none()),
                Some(worker) => {
                    let _turn = turns.acquire().await;
                    worker.round().await
                }
            };
            match outcome {
                Ok(has_more) => {
                    backoff.reset();
                    if !has_more {
                        tokio::time::sleep(IDLE_INTERVAL).await;
                    }
                }
                Err(error) => {
                    tracing::warn!(table = job.assignment.table, %error, "cannot update the rollup");
                    let text = match error.next_action() {
                        "" => error.message().to_owned(),
                        action => format!("{}; next: {action}", error.message()),
                    };
                    let _ = job.write_status([("error".to_owned(), Some(text.clone()))]).await;
                    if let Some(worker) = &mut worker {
                        worker.saved.error.clone_from(&text);
                        worker.progress.set_error(text);
                    }
                    tokio::time::sleep(backoff.next_delay(job.context.rng_source.fraction())).await;
                }
            }
        }
    }

    async fn start(job: &'a Job) -> Result<Worker<'a>> {
        let (retention, shape) = (job.retention()?, job.rollup().shape());
        let (region, found) = (&job.context.identity.region_name, job.status().await?);
        if found.shape.is_empty() {
            // No bucket is written before the first status, so a new rollup has no former leader to wait for. After
            // this pause, the tablets no longer report the source's existing readings as new arrivals.
            tokio::time::sleep(Duration::from_micros(REPEATED_MICROS_MAX.unsigned_abs())).await;
        } else {
            tokio::time::sleep(WRITES_ENDED_AFTER).await;
        }
        if found.region != *region {
            wait_for_buckets(job).await?;
        }
        let saved = job.status().await?;
        let status = match saved.shape.as_str() {
            "" => Progress::begin(shape, digest_of_groups(job).await?.hash, retention),
            stored if stored == shape => saved.clone(),
            stored => {
                let message = format!("the table has buckets of another rollup: {stored}");
                let action = "define it that way again, or create a rollup with another name";
                return Err(Error::new(ErrorKind::FailedPrecondition, Reason::TableMismatch, message).action(action));
            }
        };
        let run = job.assignment.run.as_deref().unwrap_or_default();
        let received = job.watermarks(&job.rollup().source).await?.into_values();
        let window_start = received.fold(job.now(), i64::min) - job.rollup().window_micros;
        let mut progress = Progress::resume(status, region, run, job.buckets.containing(window_start).from);
        let (history, family) = job.rollup().source_id.clone().unwrap_or((String::new(), FamilyId(0)));
        // Readers of the rollup see this, so it names only a part of the history.
        let source_id = format!("{history:.8}/{family}");
        if saved.source_id != source_id {
            progress.replace_source(source_id, suspect_until(job, saved.complete_until).await?);
        }
        Ok(Worker {
            job,
            progress,
            saved,
            plans: BTreeMap::new(),
            step_buckets: 1,
            final_until: 0,
            next_watermark: Duration::ZERO,
            next_comparison: Duration::ZERO,
            next_audit: Duration::ZERO,
        })
    }

    fn monotonic(&self) -> Duration {
        self.job.context.clock.monotonic()
    }

    /// Returns true if more is due at once.
    async fn round(&mut self) -> Result<bool> {
        let (job, rollup) = (self.job, self.job.rollup());
        self.progress.expire(job.retention()?);
        self.save().await?;
        let start_of = |micros: i64| job.buckets.containing(micros).from;
        if self.monotonic() >= self.next_watermark {
            // A lost region would otherwise keep ever more buckets open.
            let oldest_open = job.now() - OPEN_BUCKETS_MAX.saturating_mul(rollup.bucket_micros());
            self.final_until = start_of(oldest_open.max(job.received_until().await? - rollup.window_micros));
            self.next_watermark = self.monotonic() + WATERMARK_INTERVAL;
        }
        let closed_until = start_of(job.now() - rollup.delay_micros());
        let new = self.progress.to_add(closed_until, self.final_until);
        let mut has_more = self.step(Task::Add, new).await?.is_some();
        let ending = self.progress.to_finalize(self.final_until);
        has_more |= self.step(Task::Finalize, ending).await?.is_some();
        if let Some(refresh) = job.status().await?.refreshes.into_iter().next() {
            self.refresh(refresh).await?;
            has_more = true;
        }
        let compares = self.monotonic() >= self.next_comparison;
        if compares {
            self.follow_source().await?;
        }
        if !has_more && self.monotonic() >= self.next_audit {
            self.audit().await?;
            if self.next_audit < self.monotonic() + REPAIR_PAUSE_IGNORED {
                self.next_audit = self.monotonic();
                has_more = true;
            }
        }
        if (has_more || compares) && self.progress.needs_confirmation() && job.is_replicated().await? {
            self.progress.confirmed();
        }
        self.progress.set_error(String::new());
        self.save().await?;
        Ok(has_more)
    }

    async fn save(&mut self) -> Result<()> {
        self.save_with(None).await
    }

    /// Writes the status if it has changed, together with the cell of a refresh.
    async fn save_with(&mut self, refresh: Option<(String, Option<String>)>) -> Result<()> {
        // INV-172: a status must not claim a later comparison until it lists the readings that expired unseen.
        let status = self.progress.status();
        if status.audited_at != self.saved.audited_at || status.updated_at != self.saved.updated_at {
            follow_arrivals(self.job, &mut self.progress).await?;
        }
        let status = self.progress.status();
        if *status != self.saved || refresh.is_some() {
            // All cells each time, so that the statuses of two regions never mix.
            let cells = status.cells().map(|(name, value)| (name.to_owned(), Some(value)));
            self.job.write_status(cells.into_iter().chain(refresh)).await?;
            self.saved = status.clone();
        }
        Ok(())
    }

    /// Computes the first buckets of `times`, and returns them.
    async fn step(&mut self, task: Task, times: Range<i64>) -> Result<Option<Range<i64>>> {
        if times.is_empty() {
            self.plans.remove(&task);
            return Ok(None);
        }
        let step = times.start..self.step_end(task, &times).await?.min(times.end);
        let lowering = match task {
            Task::Refresh => Lowering::From(0),
            Task::Add | Task::Finalize => Lowering::From(self.progress.status().protected_until),
        };
        let computed = compute(self.job, &mut self.progress, step.clone(), lowering).await?;
        self.size_steps(computed.filled);
        self.progress.computed(&step, self.final_until);
        Ok(Some(step))
    }

    /// Adapts the number of buckets in a step to how far the last step has filled its pass.
    fn size_steps(&mut self, filled: f64) {
        self.step_buckets = match filled {
            0.9.. => self.step_buckets.div_ceil(2),
            ..0.4 => (self.step_buckets * 2).min(OPEN_BUCKETS_MAX as usize),
            _ => self.step_buckets,
        };
    }

    /// A step passes over empty buckets for free, such as those between 1970 and the first real reading.
    async fn step_end(&mut self, task: Task, times: &Range<i64>) -> Result<i64> {
        if self.job.bucket_end(times.start) >= times.end {
            return Ok(times.end);
        }
        let mut plan = match self.plans.remove(&task) {
            Some(plan) if plan.times.contains(&times.start) => plan,
            _ => {
                let survey = Survey::of_source(self.job, times).await?;
                Plan {
                    times: times.start..survey.until,
                    sizes: survey.sizes(),
                }
            }
        };
        let (mut cells, mut count) = (0, 0);
        let next = plan.sizes.range(times.start..).find(|(_, size)| {
            let is_full = cells >= STEP_CELLS || count == self.step_buckets;
            cells += **size;
            count += 1;
            is_full
        });
        let end = next.map_or(plan.times.end, |(start, _)| *start);
        // Small steps say nothing about the memory of larger ones.
        self.step_buckets = self.step_buckets.min(count.max(1));
        plan.times.start = times.start;
        self.plans.insert(task, plan);
        Ok(end)
    }

    async fn refresh(&mut self, mut refresh: Refresh) -> Result<()> {
        let status = self.progress.status();
        let start = self.job.buckets.containing(refresh.times.start).from;
        let end = self.job.bucket_end(refresh.times.end - 1);
        // Later buckets have yet to be computed anyway.
        let times = start.max(status.readable_from)..end.min(status.complete_until);
        let step = self.step(Task::Refresh, times.clone()).await?;
        if let Some(step) = &step {
            self.progress.refreshed(step);
            refresh.times.start = step.end;
        }
        let (name, rest) = refresh.cell();
        let continues = step.is_some_and(|step| step.end < times.end);
        if !continues {
            self.plans.remove(&Task::Refresh);
        }
        self.save_with(Some((name, continues.then_some(rest)))).await
    }

    /// Takes in late writes, deletes and changes of the metadata.
    async fn follow_source(&mut self) -> Result<()> {
        let at = follow_arrivals(self.job, &mut self.progress).await?;
        let mut rest = self.progress.open();
        let groups = digest_of_groups(self.job).await?;
        let mut buckets = Vec::new();
        while !rest.is_empty() {
            let (compared, until) = compare(self.job, &rest).await?;
            buckets.extend(compared);
            rest.start = until;
        }
        let (ranges, cells) = self.progress.compared(at, groups.hash, &buckets);
        let lowering = Lowering::From(self.progress.status().protected_until);
        for times in ranges {
            compute(self.job, &mut self.progress, times.clone(), lowering).await?;
            self.progress.computed(&times, self.final_until);
        }
        let compared = self.survey_cost(buckets.iter().map(|bucket| bucket.cells).sum())?;
        let least = if self.progress.has_stale() {
            IDLE_INTERVAL
        } else {
            COMPARE_INTERVAL
        };
        self.next_comparison = self.monotonic() + pause(cells + compared + groups.rows * METADATA_ROW_CELLS).max(least);
        Ok(())
    }

    /// Computes some final buckets that may have gained readings, or else looks for further ones.
    async fn audit(&mut self) -> Result<()> {
        if let Some(repair) = self.progress.to_raise(self.step_buckets, STEP_CELLS) {
            let computed = compute(self.job, &mut self.progress, repair.times.clone(), Lowering::Never).await?;
            self.size_steps(computed.filled);
            self.progress.raised(&repair.times, &computed.kept);
            self.next_audit = self.monotonic() + pause(repair.cells);
            return Ok(());
        }
        let at = follow_arrivals(self.job, &mut self.progress).await?;
        let times = self.progress.to_audit();
        let (buckets, until) = if times.is_empty() {
            (Vec::new(), times.end)
        } else {
            compare(self.job, &times).await?
        };
        self.progress.expire(self.job.retention()?);
        let is_done = self.progress.audited(at, &buckets, until);
        let cost = self.survey_cost(buckets.iter().map(|bucket| bucket.cells).sum())?;
        let least = if is_done { AUDIT_INTERVAL } else { Duration::ZERO };
        self.next_audit = self.monotonic() + pause(cost).max(least);
        Ok(())
    }

    /// Summaries answer for buckets that begin at twelfths of the source's time blocks.
    fn survey_cost(&self, cells: u64) -> Result<u64> {
        let view = self.job.context.catalog.view();
        let block = self.job.tables(&view)?.1.source_family.settings.layout.block_micros();
        let is_summarized = block.is_some_and(|block| self.job.rollup().bucket_micros() % (block / 12).max(1) == 0);
        Ok(if is_summarized { cells / SUMMARY_DISCOUNT } else { cells })
    }
}

/// The end of the stored buckets in which a source with an unknown past may have lost readings. Expiry takes the
/// oldest, so it has touched no bucket after the first that has any (INV-135).
async fn suspect_until(job: &Job, stored_until: i64) -> Result<i64> {
    if stored_until == 0 {
        return Ok(0);
    }
    let survey = Survey::of_source(job, &(0..stored_until)).await?;
    let first = survey.sizes().into_keys().next();
    Ok(first.map_or(stored_until, |start| job.bucket_end(start)))
}

fn pause(cells: u64) -> Duration {
    Duration::from_secs_f64(cells as f64 / CELLS_PER_SECOND as f64)
}

async fn digest_of_groups(job: &Job) -> Result<Digest> {
    match Metadata::of(job) {
        Some(metadata) => metadata.digest().await,
        None => Ok(Digest::default()),
    }
}
