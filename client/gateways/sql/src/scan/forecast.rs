//! Ends a read that cannot finish within the statement's time, seconds after it has begun.
//!
//! A read that is still running after a second counts its rows from a sample of the keys, and tries a few of them on
//! their own. With 2 million rows and a limit of 5 minutes, 3,333 rows may take 2 s: four times their share.

use super::exec::{Batches, Read};
use super::{Groups, Selection};
use crate::error::{Error, code};
use crate::watchdog::WATCHDOG;
use futures::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::limits::AGGREGATE_TABLETS_PER_NODE;
use tidemark_client::{Layout, RowRange, ScanRequest, TableInfo};
use tokio::task::JoinSet;

/// A read that ends sooner pays nothing. Both times shrink with a limit below [`SHORT_LIMIT`].
const DELAY: Duration = Duration::from_secs(1);
const TRIAL_TIME: Duration = Duration::from_secs(2);
const SHORT_LIMIT: Duration = Duration::from_secs(20);
/// How many times its share of the limit a trial may take. It competes with the read itself.
const EXCESS: f64 = 4.0;
/// The sizes of the samples, in rows per million. The first that has [`ROWS_MIN`] rows decides.
const SAMPLES: [u32; 3] = [1_000, 30_000, 1_000_000];
/// Fewer rows say little, because some devices are much faster than others.
const ROWS_MIN: u64 = 30;
/// The tablets that three nodes aggregate at a time.
const TABLETS_MAX: u32 = 3 * AGGREGATE_TABLETS_PER_NODE as u32;

const HINT: &str = "select fewer rows or a shorter time; for a chart of a fleet, query a rollup (tidemark rollup create \
                    --help); or raise statement_timeout and --query-timeout";

/// The batches, or an error once they are unlikely to end in time. They must be needed to their end.
pub(super) fn guard(read: Arc<Read>, batches: Batches) -> Batches {
    // A task of its own, so that a slow consumer does not slow the trial. It ends with the stream.
    let mut task = JoinSet::new();
    task.spawn(forecast(read));
    let next = |(mut batches, mut task): (Batches, JoinSet<Option<Error>>)| async move {
        tokio::select! {
            biased;
            Some(Ok(Some(error))) = task.join_next() => Err(error.into()),
            batch = batches.try_next() => Ok(batch?.map(|batch| (batch, (batches, task)))),
        }
    };
    stream::try_unfold((batches, task), next).boxed()
}

/// `None` if there is no reason to refuse, or no way to tell.
async fn forecast(read: Arc<Read>) -> Option<Error> {
    let (source, limit) = (&read.relation.source, WATCHDOG.limit()?);
    let scale = limit.div_duration_f64(SHORT_LIMIT).min(1.0);
    tokio::time::sleep(DELAY.mul_f64(scale)).await;
    let table = source.client.admin().get_table(source.table.name()).await.ok()?;
    let parallelism = match &read.relation.groups {
        Some(groups) if has_summaries(&read, groups, &table) => return None,
        Some(_) => table.tablets.clamp(1, TABLETS_MAX),
        None => 1,
    };
    let parts = read.selection.parts();
    let rows = count_rows(&read, parts.first()?).await?;
    let row_time = limit.mul_f64(EXCESS * f64::from(parallelism) / rows as f64);
    let count = ((TRIAL_TIME.div_duration_f64(row_time) * scale) as u64).max(ROWS_MIN);
    // At both ends of the keys, because the first devices may be unusual.
    for (part, is_last) in [(parts.first()?, false), (parts.last()?, true)] {
        let trial = read.clone().batches(&some_rows(&read, part, count, is_last).await?);
        let trial = trial.try_for_each(async |_| Ok(()));
        if tokio::time::timeout(row_time.mul_f64(count as f64), trial)
            .await
            .is_ok()
        {
            return None;
        }
    }
    let message = format!("the statement cannot read its {rows} or so rows within the time limit of {limit:?}");
    Some(Error::new(code::PROGRAM_LIMIT_EXCEEDED, message).hint(HINT))
}

/// True if the nodes answer from the summaries of thousands of rows, so that a trial of fewer would mislead.
fn has_summaries(read: &Read, groups: &Groups, table: &TableInfo) -> bool {
    let mut families = table.families.iter();
    let family = families.find(|it| it.name == read.relation.source.family && it.max_versions.is_none());
    let Some(Layout::Series { block: Some(block) }) = family.and_then(|family| family.layout) else {
        return false;
    };
    let selects_all = read.selection.rows.is_none() && read.selection.row_regex().is_none();
    let is_aligned = |bucket: i64| u128::from(bucket.unsigned_abs()) % (block.as_micros() / 12) == 0;
    let reads_rows = groups.by_row || groups.counts_records || !groups.values.conditions.is_empty();
    selects_all && !reads_rows && groups.bucket_micros.is_none_or(is_aligned)
}

/// One cell of each row in a sample.
fn keys(read: &Read, part: &Selection, per_million: u32) -> ScanRequest {
    let filter = part.filter().families([&read.relation.source.family]).latest(1);
    let filter = filter.cells_per_row(1).strip_values();
    part.scan().filter(filter.row_sample_per_million(per_million))
}

async fn count_rows(read: &Read, part: &Selection) -> Option<u64> {
    if let Some(rows) = &read.selection.rows {
        return Some(rows.len() as u64);
    }
    for per_million in SAMPLES {
        let sample = read.relation.source.table.count(keys(read, part, per_million));
        let rows = sample.await.ok()?.rows;
        if rows >= ROWS_MIN {
            return Some(rows * 1_000_000 / u64::from(per_million));
        }
    }
    None
}

/// The first or last `count` rows of a part, if it has more.
async fn some_rows(read: &Read, part: &Selection, count: u64, is_last: bool) -> Option<Selection> {
    let request = keys(read, part, 1_000_000).reverse(is_last).limit(count + 1);
    let rows = read.relation.source.table.scan(request).skip(count as usize);
    let key = Box::pin(rows).try_next().await.ok()??.key;
    let range = if is_last {
        RowRange { start: key, end: None }
    } else {
        RowRange {
            end: Some(key),
            ..RowRange::all()
        }
    };
    let mut part = part.clone();
    part.range = part.range.intersect(&range);
    Some(part)
}
