//! Computes some buckets from the source, and writes the cells that differ.
//!
//! ```text
//! source rows -> their groups -> the least groups that fit into memory -> compare with the rollup -> puts and deletes
//! ```
//! Further passes take the remaining groups, as in any aggregation (ADR 26).

use crate::job::{Job, delete, put};
use crate::metadata::Metadata;
use crate::progress::Progress;
use crate::survey::{Statistics, has_only_gained, purged, split_suffix, statistics};
use bytes::Bytes;
use futures::TryStreamExt;
use std::collections::BTreeSet;
use std::ops::Range;
use tidemark_base::aggregate::{AggregateSpec, Aggregates, GroupKey, PassResult, Window};
use tidemark_base::cells::{PackedCell, for_each_cell};
use tidemark_base::rollup::{FLEET_ROW, Grouping, SUFFIXES, prefix};
use tidemark_base::{ClusterVersion, Error, Result, RowRange};
use tidemark_proto::v1;
use tidemark_runtime::Permit;

/// The groups of one pass: about 170,000 columns of buckets. Twice this is reserved.
const PASS_BYTES_MAX: usize = 64 << 20;
const PASS_BYTES_MIN: usize = 4 << 20;
/// The size of one write, with each cell's row key.
const WRITE_BYTES: usize = 1 << 20;
const CELL_BYTES: usize = 64;

/// Which buckets a computation may lower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lowering {
    /// A bucket before this time keeps its cells if the source has lost readings of that bucket (INV-138).
    From(i64),
    /// A bucket keeps its cells if one of its groups would do anything but gain readings (INV-166).
    Never,
}

/// The result of [`compute`].
#[derive(Default)]
pub(crate) struct Computed {
    /// How many times the groups would have filled a pass.
    pub(crate) filled: f64,
    /// The starts of the buckets that [`Lowering`] has left as they were.
    pub(crate) kept: BTreeSet<i64>,
}

/// The statistics of one group, bucket and column.
struct Group {
    key: GroupKey,
    statistics: Statistics,
}

/// The groups of one pass in ascending order, and the cells of the rollup that they replace.
struct Part<'a> {
    job: &'a Job,
    times: Range<i64>,
    window: Window,
    groups: Vec<Group>,
}

/// Makes the buckets in `times` equal to the source, apart from those that have lost readings to expiry.
pub(crate) async fn compute(
    job: &Job,
    progress: &mut Progress,
    times: Range<i64>,
    lowering: Lowering,
) -> Result<Computed> {
    let mut next = Some(Window::default().start);
    let mut computed = Computed::default();
    while let Some(start) = next {
        let reserved = job.context.admission.working_memory(2 * PASS_BYTES_MAX);
        let bytes_max = (reserved.as_ref().map_or(0, Permit::bytes) / 2).max(PASS_BYTES_MIN);
        let PassResult { groups, end } = pass(job, &times, start.clone(), bytes_max).await?;
        let bytes: usize = groups.iter().map(|(key, it)| key.group_bytes(it)).sum();
        computed.filled += bytes as f64 / bytes_max as f64;
        // INV-135: what the time and the TTL allow after the read was whole during it.
        job.context.refresh_catalog(0).await?;
        progress.expire(job.retention()?);
        let whole = times.start.max(progress.status().readable_from)..times.end;
        if whole.is_empty() {
            break;
        }
        // INV-118: a node of 0.2.0 would update a bucket without updating its first and last value.
        let view = job.context.catalog.view();
        let with_first_and_last = job.tables(&view)?.0.versions.shared >= ClusterVersion::FIRST_AND_LAST;
        let mut part = Part {
            job,
            times: whole.clone(),
            window: Window { start, end },
            groups: Vec::with_capacity(groups.len()),
        };
        for (key, stats) in groups.into_iter().filter(|(key, _)| whole.contains(&key.bucket)) {
            let statistics = statistics(&key.qualifier, &stats, with_first_and_last);
            part.groups.push(Group { key, statistics });
        }
        match lowering {
            Lowering::Never => part.find_lowered(&mut computed.kept).await?,
            // After the first pass, the totals are a mix of old and new groups.
            Lowering::From(time) if part.window.start == Window::default().start => {
                computed.kept = purged(job, whole.start..whole.end.min(time)).await?;
            }
            Lowering::From(_) => {}
        }
        next = part.window.end.clone();
        part.store(&computed.kept).await?;
    }
    Ok(computed)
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

impl Part<'_> {
    /// Adds the buckets in which the new statistics of a stored group are not those of more readings.
    async fn find_lowered(&self, lowered: &mut BTreeSet<i64>) -> Result<()> {
        let mut stored = vec![Statistics::default(); self.groups.len()];
        let mut messages = self.job.scan(self.request()).await?;
        while let Some(message) = messages.try_next().await? {
            visit_cells(&message, |cell| match self.locate(&cell) {
                Place::Outside => {}
                Place::Absent => drop(lowered.insert(cell.timestamp)),
                Place::At { group, statistic } => {
                    stored[group][statistic] = cell.value.try_into().ok().map(f64::from_be_bytes);
                }
            })?;
        }
        for (group, stored) in self.groups.iter().zip(&stored) {
            if !has_only_gained(stored, &group.statistics) {
                lowered.insert(group.key.bucket);
            }
        }
        Ok(())
    }

    /// Makes the rollup's cells those of the groups, except in the `kept` buckets.
    async fn store(mut self, kept: &BTreeSet<i64>) -> Result<()> {
        let job = self.job;
        let family = job.rollup().family.as_str();
        let mut writes = Writes::default();
        let mut messages = job.scan(self.request()).await?;
        while let Some(message) = messages.try_next().await? {
            visit_cells(&message, |cell| {
                let place = self.locate(&cell);
                if place == Place::Outside || kept.contains(&cell.timestamp) {
                    return;
                }
                if let Place::At { group, statistic } = place
                    && let wanted @ Some(_) = &mut self.groups[group].statistics[statistic]
                {
                    // What is stored already is not written again.
                    wanted.take_if(|value| value.to_be_bytes() == cell.value);
                    return;
                }
                let mutation = delete(family, Bytes::copy_from_slice(cell.qualifier), Some(cell.timestamp));
                writes.push(cell.row, cell.timestamp, cell.qualifier.len(), [mutation]);
            })?;
            writes.send(job, WRITE_BYTES).await?;
        }
        for Group { key, statistics } in self.groups {
            if kept.contains(&key.bucket) {
                continue;
            }
            // A column's statistics change together.
            let mut cells = Vec::new();
            for (suffix, value) in SUFFIXES.into_iter().zip(statistics) {
                let Some(value) = value else { continue };
                let qualifier = [&key.qualifier, suffix.as_bytes()].concat();
                let value = v1::put::Data::Float64Value(value);
                cells.push(put(family, qualifier.into(), Some(key.bucket), value));
            }
            writes.push(&key.row, key.bucket, key.qualifier.len(), cells);
            writes.send(job, WRITE_BYTES).await?;
        }
        writes.send(job, 1).await
    }

    /// A scan of the stored cells.
    fn request(&self) -> v1::ScanRequest {
        v1::ScanRequest {
            table: self.job.assignment.table.clone(),
            ranges: vec![v1::RowRange {
                start: self.window.start.row.clone(),
                end: self.window.end.as_ref().and_then(|end| RowRange::row(&end.row).end),
            }],
            filter: self.job.rollup_request(&self.times).filter,
            packed: true,
            ..Default::default()
        }
    }

    fn locate(&self, cell: &PackedCell<'_>) -> Place {
        let Some((column, statistic)) = split_suffix(cell.qualifier) else {
            return Place::Outside;
        };
        let family = self.job.rollup().family.as_str();
        if !self.window.contains((cell.row, cell.timestamp, family, column)) {
            return Place::Outside;
        }
        let wanted = (cell.row, cell.timestamp, column);
        let order = |Group { key, .. }: &Group| (&key.row[..], key.bucket, &key.qualifier[..]).cmp(&wanted);
        match self.groups.binary_search_by(order) {
            Ok(group) => Place::At { group, statistic },
            Err(_) => Place::Absent,
        }
    }
}

/// Where a stored cell belongs among the groups of a [`Part`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// The cell is of another pass, or is no statistic.
    Outside,
    /// The source has no such group.
    Absent,
    At {
        group: usize,
        statistic: usize,
    },
}

fn visit_cells(message: &v1::ScanResponse, each: impl FnMut(PackedCell<'_>)) -> Result<()> {
    if message.packed.is_empty() {
        return Ok(());
    }
    let visited = for_each_cell(&message.packed, each);
    visited.map_err(|error| Error::internal(format!("a scan returned {error}")))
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
