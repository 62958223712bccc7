//! Ends a read that cannot finish within the statement's time, seconds after it has begun.
//!
//! A read that is still running after a second counts its rows from a sample of the keys, and tries a few of them on
//! their own. With 2 million rows and a limit of 5 minutes, 3,333 rows may take 2 s: four times their share.

use super::exec::{Batches, Read};
use super::{Groups, Selection};
use crate::error::{Error, code};
use crate::watchdog::WATCHDOG;
use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::limits::{AGGREGATE_TABLETS_MAX, AGGREGATE_TABLETS_PER_NODE};
use tidemark_client::{Filter, Layout, RowRange, ScanRequest, TableInfo};
use tokio::task::JoinSet;

/// A read that ends sooner pays nothing. Both times shrink with a limit below [`SHORT_LIMIT`].
const DELAY: Duration = Duration::from_secs(1);
const TRIAL_TIME: Duration = Duration::from_secs(2);
const SHORT_LIMIT: Duration = Duration::from_secs(20);
/// How many times its share of the limit a trial may take. It competes with the read itself.
const EXCESS: f64 = 4.0;
/// The first sample of the rows, per million. It reads that share of the cells.
const SAMPLE: u64 = 1_000;
/// If it has fewer rows than this, all rows are counted.
const SAMPLED_MIN: u64 = 3;
/// Fewer rows say little, because some devices are much faster than others.
const ROWS_MIN: u64 = 30;
/// Skipping a row takes about 0.1 ms, so counting all of a large fleet would take minutes.
const TABLETS_COUNTED: usize = 3;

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
    let part = read.selection.parts().into_iter().next()?;
    let tablets = by_tablet(&part, &table);
    let parallelism = match &read.relation.groups {
        Some(groups) if has_summaries(&read, groups, &table) => return None,
        Some(_) => source.table.node_count().await.ok()? * AGGREGATE_TABLETS_PER_NODE,
        None => 1,
    };
    let parallelism = parallelism.min(tablets.len()).clamp(1, AGGREGATE_TABLETS_MAX);
    let rows = match &read.selection.rows {
        Some(rows) => rows.len() as u64,
        None => estimate_rows(&read, &tablets).await?.max(1),
    };
    let row_time = limit.mul_f64(EXCESS * parallelism as f64 / rows as f64);
    let count = ((TRIAL_TIME.div_duration_f64(row_time) * scale) as u64).max(ROWS_MIN);
    // Twice, because the first devices may be unusual.
    let mut start = Bytes::new();
    for _ in 0..2 {
        let trial = first_rows(&read, &part, start, count).await?;
        let is_later = |key: &&Vec<u8>| part.rows.is_none() && part.range.contains(key) && !trial.range.contains(key);
        let splits = Vec::from_iter(table.split_at.iter().filter(is_later));
        let middle = splits.get(splits.len() / 2).map(|key| Bytes::copy_from_slice(key));
        start = middle.or(trial.range.end.clone())?;
        let trial = read.clone().batches(&trial).try_for_each(async |_| Ok(()));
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

fn cells(read: &Read, part: &Selection) -> Filter {
    part.filter(&read.relation.source)
}

/// One cell of each row.
fn keys(read: &Read, part: &Selection) -> ScanRequest {
    let filter = cells(read, part).latest(1).cells_per_row(1).strip_values();
    part.scan().filter(filter)
}

/// The part within each of its tablets.
fn by_tablet(part: &Selection, table: &TableInfo) -> Vec<Selection> {
    let mut rest = part.clone();
    let mut tablets = Vec::new();
    for key in table.split_at.iter().map(|key| Bytes::copy_from_slice(key)) {
        if key > rest.range.start && rest.range.contains(&key) {
            let mut tablet = rest.clone();
            tablet.range.end = Some(key.clone());
            tablets.push(tablet);
            rest.range.start = key;
        }
    }
    tablets.push(rest);
    tablets
}

/// The rows of a few tablets, or else the median of three times the number of those that are read whole.
async fn estimate_rows(read: &Read, tablets: &[Selection]) -> Option<u64> {
    if tablets.len() < 2 * TABLETS_COUNTED {
        let counts = join_all(tablets.iter().map(|tablet| count_rows(read, tablet))).await;
        return counts.into_iter().sum();
    }
    let whole = &tablets[1..tablets.len() - 1];
    let spread = (0..TABLETS_COUNTED).map(|at| &whole[(2 * at + 1) * whole.len() / (2 * TABLETS_COUNTED)]);
    let mut counts = join_all(spread.map(|tablet| count_rows(read, tablet))).await;
    counts.sort_unstable();
    Some(counts[TABLETS_COUNTED / 2]? * whole.len() as u64)
}

/// An estimate that errs on the low side.
async fn count_rows(read: &Read, part: &Selection) -> Option<u64> {
    let table = &read.relation.source.table;
    let sample = async |per_million: u64| {
        // With `latest`, the nodes would read the rows that are not in the sample too.
        let filter = cells(read, part).row_sample_per_million(per_million as u32);
        Some((table.count(part.scan().filter(filter)).await.ok()?.rows, per_million))
    };
    let (rows, per_million) = match sample(SAMPLE).await? {
        (..SAMPLED_MIN, _) => return Some(table.count(keys(read, part)).await.ok()?.rows),
        (rows @ ..ROWS_MIN, _) => sample(SAMPLE * ROWS_MIN / rows).await?,
        enough => enough,
    };
    Some((rows - rows.isqrt()) * 1_000_000 / per_million)
}

/// The first `count` rows of a part from `start` on, if it has more.
async fn first_rows(read: &Read, part: &Selection, start: Bytes, count: u64) -> Option<Selection> {
    let mut part = part.clone();
    part.range = part.range.intersect(&RowRange { start, end: None });
    let mut part = part.parts().into_iter().next()?;
    let rows = read.relation.source.table.scan(keys(read, &part).limit(count + 1));
    part.range.end = Some(Box::pin(rows.skip(count as usize)).try_next().await.ok()??.key);
    Some(part)
}
