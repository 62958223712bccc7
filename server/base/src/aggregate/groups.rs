//! [`Aggregates`]: the groups of one pass, in bounded memory.
//!
//! When the groups exceed the memory budget, the greatest is evicted and the window ends at its key. The window only
//! shrinks, so a group that is still inside it has received every one of its cells.

use super::buckets::Buckets;
use super::number::{Decoding, NumberForm};
use super::stats::Stats;
use super::{Accumulator, Values};
use crate::ids::FamilyId;
use crate::limits;
use crate::range::{RowRange, TimestampRange};
use crate::read::ReadFilter;
use crate::schema::TableSchema;
use crate::value::ColumnTypes;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

/// The memory of a group, excluding its byte strings. It also exceeds the group's size on the wire.
const GROUP_BYTES: usize = 512;
/// Capacity of the cache of bucket bounds, which is cleared when it is full.
const CACHED_BUCKETS_MAX: usize = 1 << 16;

/// The parameters of an aggregation, in addition to the read that selects its cells.
#[derive(Clone, Debug, Default)]
pub struct AggregateSpec {
    /// How untyped values are decoded.
    pub form: NumberForm,
    /// `None` puts all timestamps in one bucket, whose start is reported as 0.
    pub buckets: Option<Buckets>,
    /// Whether to group by row as well as by column.
    pub by_row: bool,
}

/// Identifies a group, or a position between groups. Results are in the order of this type.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupKey {
    /// The row; empty unless grouped by row.
    pub row: Bytes,
    /// The start of the bucket.
    pub bucket: i64,
    /// The family's name.
    pub family: Arc<str>,
    /// The qualifier.
    pub qualifier: Bytes,
}

impl GroupKey {
    /// The position before all groups of `row` whose bucket starts at or after `bucket`.
    pub fn before(row: Bytes, bucket: i64) -> GroupKey {
        GroupKey {
            row,
            bucket,
            family: Arc::default(),
            qualifier: Bytes::new(),
        }
    }

    /// An upper bound on the size of this group, in memory and on the wire.
    pub fn group_bytes(&self, stats: &Stats) -> usize {
        GROUP_BYTES + self.row.len() + self.family.len() + self.qualifier.len() + stats.string_bytes()
    }
}

/// A half-open range of groups. The default contains all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Window {
    /// The first position.
    pub start: GroupKey,
    /// The exclusive end; `None` = unbounded.
    pub end: Option<GroupKey>,
}

impl Default for Window {
    fn default() -> Window {
        Window {
            start: GroupKey::before(Bytes::new(), i64::MIN),
            end: None,
        }
    }
}

impl Window {
    fn contains(&self, key: &GroupKey) -> bool {
        self.start <= *key && self.end.as_ref().is_none_or(|end| key < end)
    }
}

/// The outcome of one pass.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PassResult {
    /// All groups from the start of the window up to `end`, in order.
    pub groups: Vec<(GroupKey, Stats)>,
    /// Where the next pass starts; `None` if no groups can follow.
    pub end: Option<GroupKey>,
}

/// Accumulates the least groups of a window that fit in the memory budget, and at least one.
#[derive(Debug)]
pub struct Aggregates {
    spec: AggregateSpec,
    families: BTreeMap<FamilyId, (Arc<str>, ColumnTypes)>,
    window: Window,
    groups: BTreeMap<GroupKey, Stats>,
    bytes: usize,
    bytes_max: usize,
    /// The last timestamps of known buckets, by their start. Every row and column visits the same buckets.
    cached_buckets: BTreeMap<i64, i64>,
    open: OpenGroup,
}

/// The group that is receiving values. It is merged into the others when the column or the bucket changes.
#[derive(Debug)]
struct OpenGroup {
    key: GroupKey,
    family: Option<FamilyId>,
    decoding: Decoding,
    timestamps: TimestampRange,
    stats: Stats,
}

impl Aggregates {
    /// Creates an empty accumulator. It ignores families that `schema` does not list.
    pub fn new(spec: AggregateSpec, schema: &TableSchema, window: Window) -> Aggregates {
        let families = schema.families.iter();
        let families = families.map(|family| (family.id, (family.name.as_str().into(), family.types.clone())));
        let timestamps = spec.buckets.as_ref().map(|buckets| buckets.containing(0));
        Aggregates {
            open: OpenGroup {
                key: GroupKey::before(Bytes::new(), timestamps.map_or(0, |bucket| bucket.from)),
                family: None,
                decoding: Decoding::Skip,
                timestamps: timestamps.unwrap_or(TimestampRange::ALL),
                stats: Stats::default(),
            },
            spec,
            families: families.collect(),
            window,
            groups: BTreeMap::new(),
            bytes: 0,
            bytes_max: limits::AGGREGATE_PASS_BYTES_MAX,
            cached_buckets: BTreeMap::new(),
        }
    }

    /// Replaces the memory budget.
    pub fn with_budget(mut self, bytes: usize) -> Aggregates {
        self.bytes_max = bytes;
        self
    }

    /// The window, as far as it has shrunk.
    pub fn window(&self) -> &Window {
        &self.window
    }

    /// The rows that can contribute to the window.
    pub fn rows(&self) -> RowRange {
        let end = |end: &GroupKey| match *end == GroupKey::before(end.row.clone(), i64::MIN) {
            true => Some(end.row.clone()),
            false => RowRange::row(&end.row).end,
        };
        match self.spec.by_row {
            true => RowRange {
                start: self.window.start.row.clone(),
                end: self.window.end.as_ref().and_then(end),
            },
            false => RowRange::all(),
        }
    }

    /// Restricts a filter to the timestamps that can contribute to the window, unless that would change which cells
    /// it selects.
    pub fn narrow(&self, filter: &mut ReadFilter) {
        let row = &self.window.start.row;
        let one_row = !self.spec.by_row || self.window.end.as_ref().is_some_and(|end| end.row == row);
        let counts_cells = filter.latest.is_some() || filter.cells_per_row.is_some();
        if let Some(needed) = self.needs(row).filter(|_| one_row && !counts_cells) {
            filter.timestamps = filter.timestamps.intersect(needed);
        }
    }

    /// Merges the result of another tablet, whose window had the same start and did not end earlier than this one.
    pub fn merge(&mut self, part: PassResult) {
        if let Some(end) = part.end.filter(|end| self.window.contains(end)) {
            let beyond = self.groups.split_off(&end);
            self.bytes -= beyond.iter().map(|(key, stats)| key.group_bytes(stats)).sum::<usize>();
            self.window.end = Some(end);
        }
        for (key, stats) in part.groups {
            self.insert(key, stats);
        }
    }

    /// Ends the pass.
    pub fn finish(mut self) -> PassResult {
        self.close();
        PassResult {
            groups: self.groups.into_iter().collect(),
            end: self.window.end,
        }
    }

    fn insert(&mut self, key: GroupKey, stats: Stats) {
        if !self.window.contains(&key) {
            return;
        }
        match self.groups.entry(key) {
            Entry::Vacant(entry) => {
                self.bytes += entry.key().group_bytes(&stats);
                entry.insert(stats);
            }
            Entry::Occupied(mut entry) => {
                self.bytes -= entry.get().string_bytes();
                entry.get_mut().merge(&stats);
                self.bytes += entry.get().string_bytes();
            }
        }
        while self.bytes > self.bytes_max
            && self.groups.len() > 1
            && let Some((key, stats)) = self.groups.pop_last()
        {
            self.bytes -= key.group_bytes(&stats);
            self.window.end = Some(key);
        }
    }

    fn close(&mut self) {
        let stats = std::mem::take(&mut self.open.stats);
        if stats.count + stats.nan + stats.non_numeric > 0 {
            self.insert(self.open.key.clone(), stats);
        }
    }

    /// Opens the selected column's group for another bucket.
    fn enter_bucket(&mut self, timestamp: i64) {
        self.close();
        let Some(buckets) = &self.spec.buckets else { return };
        let bucket = match self.cached_buckets.range(..=timestamp).next_back() {
            Some((&from, &to)) if timestamp <= to => TimestampRange { from, to },
            _ if buckets.is_uniform() => buckets.containing(timestamp),
            _ => {
                if self.cached_buckets.len() == CACHED_BUCKETS_MAX {
                    self.cached_buckets.clear();
                }
                let bucket = buckets.containing(timestamp);
                self.cached_buckets.insert(bucket.from, bucket.to);
                bucket
            }
        };
        self.open.key.bucket = bucket.from;
        self.open.timestamps = bucket;
    }

    fn enter_column(&mut self, row: &[u8], family: FamilyId, qualifier: &[u8]) {
        self.close();
        let open = &mut self.open;
        if open.key.row != row {
            open.key.row = Bytes::copy_from_slice(row);
        }
        open.key.qualifier = Bytes::copy_from_slice(qualifier);
        open.family = Some(family);
        open.decoding = Decoding::Skip;
        if let Some((name, types)) = self.families.get(&family) {
            open.key.family = name.clone();
            open.decoding = Decoding::of(types.of(qualifier), self.spec.form);
        }
    }
}

impl Accumulator for Aggregates {
    fn needs(&self, row: &[u8]) -> Option<TimestampRange> {
        let row = if self.spec.by_row { row } else { &[] };
        let Window { start, end } = &self.window;
        if end.as_ref().is_some_and(|end| end.row[..] < *row) {
            return None;
        }
        let mut needed = TimestampRange::ALL;
        if let Some(buckets) = &self.spec.buckets {
            if start.row == row {
                needed.from = start.bucket;
            }
            if let Some(end) = end.as_ref().filter(|end| end.row == row) {
                // An end without a family lies before its bucket.
                let last = end.bucket.saturating_sub(end.family.is_empty().into());
                needed.to = buckets.containing(last).to;
            }
        }
        Some(needed)
    }

    #[inline]
    fn select(&mut self, row: &[u8], family: FamilyId, qualifier: &[u8]) -> Decoding {
        let row = if self.spec.by_row { row } else { &[] };
        if self.open.family != Some(family) || self.open.key.qualifier != qualifier || self.open.key.row != row {
            self.enter_column(row, family, qualifier);
        }
        self.open.decoding
    }

    #[inline]
    fn add_stored(&mut self, timestamp: i64, value: &[u8]) {
        if !self.open.timestamps.contains(timestamp) {
            self.enter_bucket(timestamp);
        }
        match self.open.decoding {
            Decoding::Skip => {}
            Decoding::String => self.open.stats.add_string(timestamp, value),
            decoding => self.open.stats.add_number(timestamp, decoding.number(value)),
        }
    }

    fn add_decoded(&mut self, timestamps: &[i64], values: Values<'_>) {
        let mut from = 0;
        while let Some(&first) = timestamps.get(from) {
            if !self.open.timestamps.contains(first) {
                self.enter_bucket(first);
            }
            let last = self.open.timestamps.to;
            let to = from + 1 + timestamps[from + 1..].partition_point(|timestamp| *timestamp <= last);
            let (stats, run) = (&mut self.open.stats, &timestamps[from..to]);
            match values {
                Values::Floats(floats) => stats.add_floats(run, &floats[from..to]),
                Values::Integers(integers) => stats.add_integers(run, &integers[from..to]),
                Values::Decimals(numbers) => {
                    for (timestamp, number) in run.iter().zip(&numbers[from..to]) {
                        stats.add_number(*timestamp, *number);
                    }
                }
                Values::Skipped => {}
            }
            from = to;
        }
    }
}
