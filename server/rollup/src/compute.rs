//! Computes some buckets from the source, and writes the cells that differ.
//!
//! ```text
//! source rows -> their groups -> the least groups that fit into memory -> compare with the rollup -> puts and deletes
//! ```
//! Further passes take the remaining groups, as in any aggregation (ADR 26).

use crate::job::{Job, delete, put};
use crate::metadata::Metadata;
use crate::progress::Progress;
use crate::survey::{Totals, purged, split_suffix, totals};
use bytes::Bytes;
use futures::TryStreamExt;
use std::collections::BTreeSet;
use std::ops::Range;
use tidemark_base::aggregate::{AggregateSpec, Aggregates, GroupKey, PassResult, Window};
use tidemark_base::cells::for_each_cell;
use tidemark_base::rollup::{FLEET_ROW, Grouping, SUFFIXES, prefix};
use tidemark_base::{Error, Result, RowRange};
use tidemark_proto::v1;
use tidemark_runtime::Permit;

/// The groups of one pass: about 170,000 columns of buckets. Twice this is reserved.
const PASS_BYTES_MAX: usize = 64 << 20;
const PASS_BYTES_MIN: usize = 4 << 20;
/// The size of one write, with each cell's row key.
const WRITE_BYTES: usize = 1 << 20;
const CELL_BYTES: usize = 64;

/// Makes the buckets in `times` equal to the source, apart from those that have lost readings to expiry, or to a
/// delete if they are before `protected_until`. Returns how many times the groups would have filled a pass.
pub(crate) async fn compute(
    job: &Job,
    progress: &mut Progress,
    times: Range<i64>,
    protected_until: i64,
) -> Result<f64> {
    let (mut next, mut filled) = (Some(Window::default().start), 0.0);
    let mut kept = BTreeSet::new();
    while let Some(start) = next {
        let reserved = job.context.admission.working_memory(2 * PASS_BYTES_MAX);
        let bytes_max = (reserved.as_ref().map_or(0, Permit::bytes) / 2).max(PASS_BYTES_MIN);
        let PassResult { groups, end } = pass(job, &times, start.clone(), bytes_max).await?;
        filled += groups.iter().map(|(key, it)| key.group_bytes(it)).sum::<usize>() as f64 / bytes_max as f64;
        // INV-135: what the time and the TTL allow after the read was whole during it.
        job.context.refresh_catalog(0).await?;
        progress.expire(job.retention()?);
        let whole = times.start.max(progress.status().readable_from)..times.end;
        if whole.is_empty() {
            break;
        }
        // INV-138. After the first pass, the totals are a mix of old and new groups.
        if start == Window::default().start {
            kept = purged(job, whole.start..whole.end.min(protected_until)).await?;
        }
        let is_changed = |bucket: &i64| whole.contains(bucket) && !kept.contains(bucket);
        let groups = groups.into_iter().filter(|(key, _)| is_changed(&key.bucket));
        let with_totals = |(key, stats): (GroupKey, _)| {
            let totals = totals(&key.qualifier, &stats);
            (key, totals)
        };
        next = end.clone();
        store(
            job,
            &whole,
            &kept,
            Window { start, end },
            groups.map(with_totals).collect(),
        )
        .await?;
    }
    Ok(filled)
}

/// The least groups from `start` on.
async fn pass(job: &Job, times: &Range<i64>, start: GroupKey, bytes_max: usize) -> Result<PassResult> {
    let (view, grouping) = (job.context.catalog.view(), &job.rollup().grouping);
    let (_, tables) = job.tables(&view)?;
    let (schema, family) = (tables.source.schema(view.region), tables.source_family.settings.id);
    let is_ordered = matches!(grouping, Grouping::Prefix { .. });
    let mut request = job.source_request(times);
    request.by_row = *grouping != Grouping::Fleet;
    if is_ordered {
        let start = start.row.clone();
        request.ranges.push(v1::RowRange { start, end: None });
    }
    let spec = AggregateSpec {
        buckets: Some(job.buckets.clone()),
        by_row: true,
        ..AggregateSpec::default()
    };
    let mut all = Aggregates::new(spec, &schema, Window { start, end: None }).with_budget(bytes_max);
    let (mut stream, mut received) = (job.aggregate(request).await?, Vec::new());
    let mut metadata = Metadata::of(job);
    while stream.next(&mut received).await? {
        for of_row in received.chunk_by(|a, b| a.0.row == b.0.row) {
            let row = &of_row[0].0.row;
            let group = match (grouping, &mut metadata) {
                (_, Some(metadata)) => metadata.group_of(row).await?,
                (Grouping::Prefix { length, separator }, _) => row.slice_ref(prefix(row, *length, *separator)),
                _ => Bytes::from_static(FLEET_ROW),
            };
            if is_ordered && all.window().end.as_ref().is_some_and(|end| end.row < group) {
                return Ok(all.finish());
            }
            for (key, stats) in of_row {
                all.add_stats(&group, family, &key.qualifier, key.bucket, stats);
            }
        }
    }
    Ok(all.finish())
}

/// Makes the rollup's cells within `times` and `window` those of the sorted `groups`, except in the `kept` buckets.
async fn store(
    job: &Job,
    times: &Range<i64>,
    kept: &BTreeSet<i64>,
    window: Window,
    mut groups: Vec<(GroupKey, Totals)>,
) -> Result<()> {
    let family = job.rollup().family.as_str();
    let request = v1::ScanRequest {
        table: job.assignment.table.clone(),
        ranges: vec![v1::RowRange {
            start: window.start.row.clone(),
            end: window.end.as_ref().and_then(|end| RowRange::row(&end.row).end),
        }],
        filter: job.rollup_request(times).filter,
        packed: true,
        ..Default::default()
    };
    let (mut messages, mut writes) = (job.scan(request).await?, Writes::default());
    while let Some(message) = messages.try_next().await? {
        if message.packed.is_empty() {
            continue;
        }
        let read = for_each_cell(&message.packed, |cell| {
            let Some((column, statistic)) = split_suffix(cell.qualifier) else {
                return;
            };
            if kept.contains(&cell.timestamp) || !window.contains((cell.row, cell.timestamp, family, column)) {
                return;
            }
            let wanted = (cell.row, cell.timestamp, column);
            let found = groups.binary_search_by(|(key, _)| (&key.row[..], key.bucket, &key.qualifier[..]).cmp(&wanted));
            match found.map(|at| &mut groups[at].1[statistic]) {
                // What is stored already is not written again.
                Ok(total @ Some(_)) => drop(total.take_if(|total| total.to_be_bytes() == cell.value)),
                _ => {
                    let mutation = delete(family, Bytes::copy_from_slice(cell.qualifier), Some(cell.timestamp));
                    writes.push(cell.row, cell.timestamp, cell.qualifier.len(), [mutation]);
                }
            }
        });
        read.map_err(|error| Error::internal(format!("a scan returned {error}")))?;
        writes.send(job, WRITE_BYTES).await?;
    }
    for (key, totals) in groups {
        let cell = |(suffix, total): (&str, Option<f64>)| {
            let (qualifier, value) = ([&key.qualifier, suffix.as_bytes()].concat(), total?);
            let value = v1::put::Data::Float64Value(value);
            Some(put(family, qualifier.into(), Some(key.bucket), value))
        };
        // A column's statistics change together.
        let cells = SUFFIXES.into_iter().zip(totals).filter_map(cell);
        writes.push(&key.row, key.bucket, key.qualifier.len(), cells);
        writes.send(job, WRITE_BYTES).await?;
    }
    writes.send(job, 1).await
}

/// Row mutations that wait to be written. Each has one bucket, because an expired cell fails all of it.
#[derive(Default)]
struct Writes {
    /// With the bucket and the size of each.
    rows: Vec<(v1::RowMutation, i64, usize)>,
    bytes: usize,
}

impl Writes {
    fn push(&mut self, row: &[u8], bucket: i64, name_bytes: usize, mutations: impl IntoIterator<Item = v1::Mutation>) {
        let mutations = Vec::from_iter(mutations);
        let bytes = mutations.len() * (row.len() + name_bytes + CELL_BYTES);
        self.bytes += bytes;
        match self.rows.last_mut() {
            _ if mutations.is_empty() => {}
            Some((last, at, size)) if last.row == row && *at == bucket && *size < WRITE_BYTES => {
                last.mutations.extend(mutations);
                *size += bytes;
            }
            _ => {
                let row = v1::RowMutation {
                    row: Bytes::copy_from_slice(row),
                    mutations,
                    delete_range: None,
                };
                self.rows.push((row, bucket, bytes));
            }
        }
    }

    /// Writes until less than `bytes_min` wait.
    async fn send(&mut self, job: &Job, bytes_min: usize) -> Result<()> {
        while self.bytes >= bytes_min {
            let (mut rows, before) = (Vec::new(), self.bytes);
            while before - self.bytes < WRITE_BYTES
                && let Some((row, _, bytes)) = self.rows.pop()
            {
                rows.push(row);
                self.bytes -= bytes;
            }
            rows.reverse();
            job.write(rows).await?;
        }
        Ok(())
    }
}
