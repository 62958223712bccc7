//! Computes some buckets from the source, and writes the cells of the rollup that differ.
//!
//! A *group* holds the statistics of one rollup row, bucket and column. The groups may not all fit into memory, so the
//! work is done in passes, as in any aggregation (ADR 26). Each pass covers a *window* of consecutive group keys:
//!
//! ```text
//! 1. read_groups       aggregate the source, and keep the lowest groups that fit into memory
//! 2. unexpired_times   leave out the buckets that may have lost readings to the TTL during the read
//! 3. Lowering          find the buckets that must keep their stored cells
//! 4. Pass::store       delete the stored cells that have no group, and put those that are new or differ
//! ```

use crate::job::{Job, delete, put};
use crate::metadata::Metadata;
use crate::progress::Progress;
use crate::survey::{Statistics, has_only_gained, purged, split_suffix, statistics};
use bytes::Bytes;
use futures::TryStreamExt;
use rangemap::RangeSet;
use std::ops::Range;
use tidemark_base::aggregate::{AggregateSpec, Aggregates, GroupKey, PassResult, Window};
use tidemark_base::cells::{PackedCell, for_each_cell};
use tidemark_base::rollup::{FLEET_ROW, Grouping, SUFFIXES, prefix};
use tidemark_base::{ClusterVersion, Error, Result, RowRange};
use tidemark_proto::v1;
use tidemark_runtime::Permit;

/// The groups of one pass take at most this much memory, which holds about 170,000 groups. A pass reserves twice this.
const PASS_BYTES_MAX: usize = 64 << 20;
const PASS_BYTES_MIN: usize = 4 << 20;
/// The size of one write, with each cell's row key.
const WRITE_BYTES: usize = 1 << 20;
/// A cell adds about this much to a write, besides its row key and its qualifier.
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
    /// The buckets that [`Lowering`] has left as they were.
    pub(crate) kept: RangeSet<i64>,
}

/// The statistics of one group, bucket and column.
struct Group {
    key: GroupKey,
    statistics: Statistics,
}

/// The groups of one pass in ascending order, and the cells of the rollup that they replace.
struct Pass<'a> {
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
    // The source is read after this question, so the computation includes every write that the answer lists.
    follow_arrivals(job, progress).await?;
    let mut next_start = Some(Window::default().start);
    let mut computed = Computed::default();
    while let Some(start) = next_start {
        let is_first_pass = start == Window::default().start;
        let reserved = job.context.admission.working_memory(2 * PASS_BYTES_MAX);
        let bytes_max = (reserved.as_ref().map_or(0, Permit::bytes) / 2).max(PASS_BYTES_MIN);
        let read = read_groups(job, progress, &times, start.clone(), bytes_max).await?;
        let bytes: usize = read.groups.iter().map(|(key, stats)| key.group_bytes(stats)).sum();
        computed.filled += bytes as f64 / bytes_max as f64;

        let unexpired = unexpired_times(job, progress, &times).await?;
        if unexpired.is_empty() {
            break;
        }
        let pass = Pass::new(job, unexpired, start, read)?;
        match lowering {
            Lowering::Never => pass.find_lowered(&mut computed.kept).await?,
            Lowering::From(time) if is_first_pass => {
                computed.kept = purged(job, pass.times.start..pass.times.end.min(time)).await?;
            }
            // After the first pass, the rollup's totals are a mix of old and new groups, and prove nothing.
            Lowering::From(_) => {}
        }
        next_start = pass.window.end.clone();
        pass.store(&computed.kept).await?;
    }
    progress.stored(&times, &computed.kept);
    Ok(computed)
}

/// Tells `progress` which buckets have received writes (INV-172). Returns the time that the status may claim for a
/// comparison that begins now.
pub(crate) async fn follow_arrivals(job: &Job, progress: &mut Progress) -> Result<i64> {
    let mut claimed_at = job.now();
    let received = job.received_since(progress.to_account_from()).await?;
    progress.expire(job.retention()?);
    if let Some(received) = &received {
        claimed_at = progress.claimable_time(received);
    }
    progress.account_for(received);
    Ok(claimed_at)
}

/// Returns the part of `times` whose readings the source still has in full.
///
/// INV-135: a pass asks after its read. A bucket that is within the TTL now was also complete during the read.
async fn unexpired_times(job: &Job, progress: &mut Progress, times: &Range<i64>) -> Result<Range<i64>> {
    job.context.refresh_catalog(0).await?;
    progress.expire(job.retention()?);
    Ok(times.start.max(progress.status().readable_from)..times.end)
}

/// Aggregates the source, and returns the lowest groups from `start` on that fit into `bytes_max`.
async fn read_groups(
    job: &Job,
    progress: &mut Progress,
    times: &Range<i64>,
    start: GroupKey,
    bytes_max: usize,
) -> Result<PassResult> {
    let view = job.context.catalog.view();
    let grouping = &job.rollup().grouping;
    let (_, tables) = job.tables(&view)?;
    let schema = tables.source.schema(view.region);
    let family = tables.source_family.settings.id;
    // The rows of a prefix are adjacent in the source, so the read can skip the rows outside the window.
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
    let mut groups = Aggregates::new(spec, &schema, Window { start, end: None }).with_budget(bytes_max);
    let mut stream = job.aggregate(request).await?;
    let mut received = Vec::new();
    let mut metadata = Metadata::of(job);
    while stream.next(&mut received).await? {
        for of_row in received.chunk_by(|(left, _), (right, _)| left.row == right.row) {
            let (first_key, _) = &of_row[0];
            let row = &first_key.row;
            let rollup_row = match (grouping, &mut metadata) {
                (_, Some(metadata)) => metadata.group_of(row).await?,
                (Grouping::Prefix { length, separator }, _) => row.slice_ref(prefix(row, *length, *separator)),
                _ => Bytes::from_static(FLEET_ROW),
            };
            if is_ordered && groups.window().end.as_ref().is_some_and(|end| end.row < rollup_row) {
                return Ok(groups.finish());
            }
            for (key, stats) in of_row {
                groups.add_stats(&rollup_row, family, &key.qualifier, key.bucket, stats);
            }
        }
    }
    if let Some(metadata) = metadata {
        progress.grouped_by(metadata.digest().await?.hash);
    }
    Ok(groups.finish())
}

impl<'a> Pass<'a> {
    /// Keeps the groups of `read` whose buckets are in `times`. The read began at `start`.
    fn new(job: &'a Job, times: Range<i64>, start: GroupKey, read: PassResult) -> Result<Pass<'a>> {
        let view = job.context.catalog.view();
        let (table, _) = job.tables(&view)?;
        // INV-118: a node of 0.2.0 would update a bucket without updating its first and last value.
        let with_first_and_last = table.versions.shared >= ClusterVersion::FIRST_AND_LAST;
        let mut groups = Vec::with_capacity(read.groups.len());
        for (key, stats) in read.groups {
            if times.contains(&key.bucket) {
                let statistics = statistics(&key.qualifier, &stats, with_first_and_last);
                groups.push(Group { key, statistics });
            }
        }
        let window = Window { start, end: read.end };
        Ok(Pass {
            job,
            times,
            window,
            groups,
        })
    }

    /// Adds to `lowered` each bucket in which a stored group would vanish, or would change in a way that additional
    /// readings cannot explain.
    async fn find_lowered(&self, lowered: &mut RangeSet<i64>) -> Result<()> {
        let mut stored = vec![Statistics::default(); self.groups.len()];
        let mut messages = self.job.scan(self.request()).await?;
        while let Some(message) = messages.try_next().await? {
            visit_cells(&message, |cell| match self.locate(&cell) {
                Place::Outside => {}
                Place::Absent => {
                    lowered.insert(self.job.bucket(cell.timestamp));
                }
                Place::At { group, statistic } => {
                    stored[group][statistic] = cell.value.try_into().ok().map(f64::from_be_bytes);
                }
            })?;
        }
        for (group, stored) in self.groups.iter().zip(&stored) {
            if !has_only_gained(stored, &group.statistics) {
                lowered.insert(self.job.bucket(group.key.bucket));
            }
        }
        Ok(())
    }

    /// Makes the rollup's cells equal to the groups, except in the `kept` buckets.
    async fn store(mut self, kept: &RangeSet<i64>) -> Result<()> {
        let mut writes = Writes::default();
        self.compare_with_stored(kept, &mut writes).await?;
        let job = self.job;
        let family = job.rollup().family.as_str();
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

    /// Deletes the stored cells for which the groups have no value. Removes from the groups each value that is stored
    /// already, so that only the values to be written remain.
    async fn compare_with_stored(&mut self, kept: &RangeSet<i64>, writes: &mut Writes) -> Result<()> {
        let job = self.job;
        let family = job.rollup().family.as_str();
        let mut messages = job.scan(self.request()).await?;
        while let Some(message) = messages.try_next().await? {
            visit_cells(&message, |cell| {
                let place = self.locate(&cell);
                if place == Place::Outside || kept.contains(&cell.timestamp) {
                    return;
                }
                if let Place::At { group, statistic } = place
                    && let Some(value) = self.groups[group].statistics[statistic]
                {
                    if value.to_be_bytes() == cell.value {
                        self.groups[group].statistics[statistic] = None;
                    }
                    return;
                }
                let mutation = delete(family, Bytes::copy_from_slice(cell.qualifier), Some(cell.timestamp));
                writes.push(cell.row, cell.timestamp, cell.qualifier.len(), vec![mutation]);
            })?;
            writes.send(job, WRITE_BYTES).await?;
        }
        Ok(())
    }

    /// Returns the request that scans the stored cells of this pass.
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

    /// Finds the group and the statistic that a stored cell holds.
    fn locate(&self, cell: &PackedCell<'_>) -> Place {
        let Some((column, statistic)) = split_suffix(cell.qualifier) else {
            return Place::Outside;
        };
        let family = self.job.rollup().family.as_str();
        if !self.window.contains(cell.row, cell.timestamp, family, column) {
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

/// Where a stored cell belongs among the groups of a [`Pass`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// The cell belongs to another pass, or is not a statistic.
    Outside,
    /// The source has no such group.
    Absent,
    /// The cell holds `groups[group].statistics[statistic]`.
    At { group: usize, statistic: usize },
}

fn visit_cells(message: &v1::ScanResponse, each: impl FnMut(PackedCell<'_>)) -> Result<()> {
    if message.packed.is_empty() {
        return Ok(());
    }
    let visited = for_each_cell(&message.packed, each);
    visited.map_err(|error| Error::internal(format!("a scan returned {error}")))
}

/// Row mutations that wait to be written.
#[derive(Default)]
struct Writes {
    rows: Vec<PendingRow>,
    /// The sum of the sizes of `rows`.
    bytes: usize,
}

/// A row mutation that changes only one bucket, because one expired cell would make the whole mutation fail.
struct PendingRow {
    mutation: v1::RowMutation,
    bucket: i64,
    bytes: usize,
}

impl Writes {
    /// Adds mutations that are written atomically. Each has a qualifier of about `name_bytes`.
    fn push(&mut self, row: &[u8], bucket: i64, name_bytes: usize, mutations: Vec<v1::Mutation>) {
        if mutations.is_empty() {
            return;
        }
        let bytes = mutations.len() * (row.len() + name_bytes + CELL_BYTES);
        self.bytes += bytes;
        if let Some(last) = self.rows.last_mut()
            && last.mutation.row == row
            && last.bucket == bucket
            && last.bytes < WRITE_BYTES
        {
            last.mutation.mutations.extend(mutations);
            last.bytes += bytes;
            return;
        }
        let mutation = v1::RowMutation {
            row: Bytes::copy_from_slice(row),
            mutations,
            delete_range: None,
        };
        self.rows.push(PendingRow {
            mutation,
            bucket,
            bytes,
        });
    }

    /// Sends batches of the newest rows until less than `bytes_min` is waiting.
    async fn send(&mut self, job: &Job, bytes_min: usize) -> Result<()> {
        while self.bytes >= bytes_min {
            let mut batch = Vec::new();
            let mut batch_bytes = 0;
            while batch_bytes < WRITE_BYTES
                && let Some(row) = self.rows.pop()
            {
                batch.push(row.mutation);
                batch_bytes += row.bytes;
            }
            self.bytes -= batch_bytes;
            batch.reverse();
            job.write(batch).await?;
        }
        Ok(())
    }
}
