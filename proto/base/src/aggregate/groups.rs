//! [`Aggregates`]: the groups of one pass, in bounded memory.
//!
//! Values are added to a hash table. When that exceeds the memory budget, and at the end, it is sorted and merged into
//! an ordered list. The list keeps the least groups that fit in the budget, and the window ends at the first that does
//! not. The window only shrinks, so a group that is still inside it has received every one of its cells.

use super::buckets::Buckets;
use super::extremes::Extremes;
use super::number::{Decoding, NumberForm};
use super::stats::{Stats, Summary};
use super::table::{ColumnId, GroupTable};
use super::{Accumulator, Values};
use crate::codec::{compare_names, same_name};
use crate::column_types::{ColumnType, ColumnTypes};
use crate::ids::FamilyId;
use crate::limits;
use crate::range::{RowRange, TimestampRange};
use crate::read::ReadFilter;
use crate::schema::TableSchema;
use crate::selector::Attribute;
use crate::value::Number;
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The memory of a group, excluding its byte strings. It also exceeds the group's size on the wire.
pub(super) const GROUP_BYTES: usize = 384;
const _: () = assert!(size_of::<(GroupKey, Stats)>() <= GROUP_BYTES);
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
    /// Groups the rows by this attribute instead. Its value takes the place of the row in each [`GroupKey`].
    pub by_attribute: Option<Attribute>,
}

impl AggregateSpec {
    /// True if the keys of the groups have a row, or the value of an attribute.
    fn tells_rows_apart(&self) -> bool {
        self.by_row || self.by_attribute.is_some()
    }
}

/// Identifies a group, or a position between groups. Results are in the order of this type.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupKey {
    /// The row, or the value of the attribute; empty if the aggregate groups by neither.
    pub row: Bytes,
    /// The start of the bucket.
    pub bucket: i64,
    /// The family's name.
    pub family: Arc<str>,
    /// The qualifier.
    pub qualifier: Bytes,
}

/// A borrowed [`GroupKey`], with the same order.
#[derive(Clone, Copy)]
struct Position<'a> {
    row: &'a [u8],
    bucket: i64,
    family: &'a str,
    qualifier: &'a [u8],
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

    fn position(&self) -> Position<'_> {
        Position {
            row: &self.row,
            bucket: self.bucket,
            family: &self.family,
            qualifier: &self.qualifier,
        }
    }

    fn follows(&self, other: Position<'_>) -> bool {
        compare_names(&self.row, other.row)
            .then(self.bucket.cmp(&other.bucket))
            .then_with(|| (&*self.family, &*self.qualifier).cmp(&(other.family, other.qualifier)))
            .is_gt()
    }

    /// An upper bound on the size of this group, in memory and on the wire.
    #[inline]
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
    /// Returns whether the window includes the group with this row, bucket, family and qualifier.
    pub fn contains(&self, row: &[u8], bucket: i64, family: &str, qualifier: &[u8]) -> bool {
        self.contains_position(Position {
            row,
            bucket,
            family,
            qualifier,
        })
    }

    fn contains_position(&self, key: Position<'_>) -> bool {
        !self.start.follows(key) && self.end.as_ref().is_none_or(|end| end.follows(key))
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
    /// The families, sorted by name.
    families: Vec<Family>,
    window: Window,
    table: GroupTable,
    /// Groups with their statistics, in sorted order. `table` may have more values for the same groups.
    sorted: Vec<(GroupKey, Stats)>,
    bytes_max: usize,
    /// The last timestamps of known buckets, by their start. Every row and column visits the same buckets.
    cached_buckets: BTreeMap<i64, i64>,
    open: OpenGroup,
}

#[derive(Debug)]
struct Family {
    id: FamilyId,
    name: Arc<str>,
    types: ColumnTypes,
}

/// The group that is receiving values.
#[derive(Debug)]
struct OpenGroup {
    row: Vec<u8>,
    family: Option<FamilyId>,
    /// The family's index, unless `decoding` is [`Decoding::Skip`].
    family_at: usize,
    qualifier: Vec<u8>,
    decoding: Decoding,
    column_type: ColumnType,
    /// Holds a converted value.
    buffer: Vec<u8>,
    /// Assigned with the column's first group in the table.
    column: Option<ColumnId>,
    bucket: TimestampRange,
    slot: Slot,
}

/// Where the open group is in the table.
#[derive(Clone, Copy, Debug)]
enum Slot {
    /// The group has not been looked up.
    Unknown,
    /// The group is outside the window, or its family is ignored.
    Excluded,
    At(usize),
}

impl Aggregates {
    /// Creates an empty accumulator. It ignores families that `schema` does not list.
    pub fn new(spec: AggregateSpec, schema: &TableSchema, window: Window) -> Aggregates {
        let families = schema.families.iter().map(|family| Family {
            id: family.id,
            name: family.name.as_str().into(),
            types: family.types.clone(),
        });
        let mut families: Vec<Family> = families.collect();
        families.sort_by(|a, b| a.name.cmp(&b.name));
        let bucket = spec.buckets.as_ref().map(|buckets| buckets.containing(0));
        Aggregates {
            open: OpenGroup {
                row: Vec::new(),
                family: None,
                family_at: 0,
                qualifier: Vec::new(),
                decoding: Decoding::Skip,
                column_type: ColumnType::default(),
                buffer: Vec::new(),
                column: None,
                bucket: bucket.unwrap_or(TimestampRange::ALL),
                slot: Slot::Unknown,
            },
            spec,
            families,
            window,
            table: GroupTable::default(),
            sorted: Vec::new(),
            bytes_max: limits::AGGREGATE_PASS_BYTES_MAX,
            cached_buckets: BTreeMap::new(),
        }
    }

    /// Replaces the memory budget.
    pub fn with_budget(mut self, bytes: usize) -> Aggregates {
        self.bytes_max = bytes;
        self
    }

    /// How it groups and decodes.
    pub fn spec(&self) -> &AggregateSpec {
        &self.spec
    }

    /// Adds the statistics of some cells of a column, which all lie in the bucket of `timestamp`.
    pub fn add_stats(&mut self, row: &[u8], family: FamilyId, qualifier: &[u8], timestamp: i64, stats: &Stats) {
        self.select(row, family, qualifier);
        self.enter_bucket(timestamp);
        if let Some(slot) = self.slot() {
            self.table.merge(slot, stats);
        }
    }

    /// Adds floats of many rows to the selected column, whose decoding is [`Decoding::Float`]. Their timestamps lie in
    /// one bucket, in any order.
    pub fn add_unordered_floats(&mut self, timestamps: &[i64], floats: &[f64]) {
        assert!(!self.spec.by_row, "the floats of many rows cannot be grouped by row");
        let Some(&any) = timestamps.first() else { return };
        self.enter_bucket(any);
        if let Some(slot) = self.slot() {
            self.table.stats(slot).add_unordered_floats(timestamps, floats);
        }
    }

    /// The extremes of `stats` that are known to change nothing in the group that [`Aggregates::add_stats`] would
    /// choose, without a row.
    pub fn reaches(&mut self, family: FamilyId, qualifier: &[u8], timestamp: i64, stats: &Stats) -> Extremes {
        self.select(&[], family, qualifier);
        self.enter_bucket(timestamp);
        let Some(slot) = self.slot() else { return Extremes::ALL };
        let own = self.table.stats(slot);
        // A group that only `slot` has created would appear in the result without cells.
        debug_assert!(
            *own != Stats::default() || !self.sorted.is_empty(),
            "the group has cells"
        );
        own.reaches(stats)
    }

    /// The window, as far as it has shrunk.
    pub fn window(&self) -> &Window {
        &self.window
    }

    /// The rows that can contribute to the window.
    pub fn rows(&self) -> RowRange {
        let end = |end: &GroupKey| {
            if *end == GroupKey::before(end.row.clone(), i64::MIN) {
                Some(end.row.clone())
            } else {
                RowRange::row(&end.row).end
            }
        };
        if self.spec.by_row {
            RowRange {
                start: self.window.start.row.clone(),
                end: self.window.end.as_ref().and_then(end),
            }
        } else {
            RowRange::all()
        }
    }

    /// Restricts a filter to the timestamps that can contribute to the window, unless that would change which cells
    /// it selects.
    pub fn narrow(&self, filter: &mut ReadFilter) {
        let row = &self.window.start.row;
        let one_row = !self.spec.tells_rows_apart() || self.window.end.as_ref().is_some_and(|end| end.row == row);
        let counts_cells = filter.latest.is_some() || filter.cells_per_row.is_some();
        if let Some(needed) = self.needs(row).filter(|_| one_row && !counts_cells) {
            filter.timestamps = filter.timestamps.intersect(needed);
        }
    }

    /// Merges the result of another tablet, whose window had the same start and did not end earlier than this one.
    pub fn merge(&mut self, mut part: PassResult) {
        self.sort_table();
        if let Some(end) = part.end.filter(|end| self.window.contains_position(end.position())) {
            self.window.end = Some(end);
        }
        if let Some(end) = &self.window.end {
            for groups in [&mut self.sorted, &mut part.groups] {
                groups.truncate(groups.partition_point(|(key, _)| key < end));
            }
        }
        if self.sorted.is_empty() {
            self.sorted = part.groups;
        } else {
            self.merge_sorted(part.groups.into_iter())
        }
        self.trim();
    }

    /// Ends the pass.
    pub fn finish(mut self) -> PassResult {
        self.sort_table();
        PassResult {
            groups: self.sorted,
            end: self.window.end,
        }
    }

    /// Moves the table's groups to the ordered list.
    fn sort_table(&mut self) {
        if self.table.bytes() > 0 {
            let families = self.families.iter().map(|family| family.name.clone()).collect();
            let groups = std::mem::take(&mut self.table).into_sorted(families);
            self.merge_sorted(groups);
            self.trim();
            (self.open.column, self.open.slot) = (None, Slot::Unknown);
        }
    }

    fn merge_sorted(&mut self, new: impl ExactSizeIterator<Item = (GroupKey, Stats)>) {
        let mut new = new.peekable();
        let mut added = Vec::new();
        // Tablets and rows mostly have the same groups, which are updated in place.
        let mut at = 0;
        while let (Some(old), Some((key, stats))) = (self.sorted.get_mut(at), new.peek()) {
            match old.0.cmp(key) {
                Ordering::Less => at += 1,
                Ordering::Equal => {
                    old.1.merge(stats);
                    at += 1;
                    new.next();
                }
                Ordering::Greater => added.extend(new.next()),
            }
        }
        self.sorted.reserve_exact(new.len() + added.len());
        self.sorted.extend(new);
        if !added.is_empty() {
            self.sorted.append(&mut added);
            // The stable sort merges the two runs in linear time.
            self.sorted.sort_by(|a, b| a.0.cmp(&b.0));
        }
    }

    /// Ends the window at the first group that exceeds the budget.
    fn trim(&mut self) {
        let mut bytes = 0;
        let excess = self.sorted.iter().enumerate().position(|(at, (key, stats))| {
            bytes += key.group_bytes(stats);
            bytes > self.bytes_max && at > 0
        });
        if let Some(at) = excess {
            self.window.end = Some(self.sorted[at].0.clone());
            self.sorted.truncate(at);
        }
    }

    /// Opens the selected column's group for the bucket of `timestamp`.
    #[inline]
    fn enter_bucket(&mut self, timestamp: i64) {
        if !self.open.bucket.contains(timestamp) {
            self.open.bucket = self.bucket_of(timestamp);
            self.open.slot = Slot::Unknown;
        }
    }

    pub(super) fn bucket_of(&mut self, timestamp: i64) -> TimestampRange {
        let Some(buckets) = &self.spec.buckets else {
            return TimestampRange::ALL;
        };
        if let Some(length) = buckets.uniform_micros() {
            // It is usually the next one, which needs no division.
            let last = self.open.bucket.to;
            return match last.checked_add(length) {
                Some(to) if last < timestamp && timestamp <= to => TimestampRange { from: last + 1, to },
                _ => buckets.containing(timestamp),
            };
        }
        match self.cached_buckets.range(..=timestamp).next_back() {
            Some((&from, &to)) if timestamp <= to => TimestampRange { from, to },
            _ => {
                if self.cached_buckets.len() == CACHED_BUCKETS_MAX {
                    self.cached_buckets.clear();
                }
                let bucket = buckets.containing(timestamp);
                self.cached_buckets.insert(bucket.from, bucket.to);
                bucket
            }
        }
    }

    fn enter_column(&mut self, row: &[u8], family: FamilyId, qualifier: &[u8]) {
        let open = &mut self.open;
        if self.spec.tells_rows_apart() {
            row.clone_into(&mut open.row);
        }
        qualifier.clone_into(&mut open.qualifier);
        (open.family, open.column, open.slot) = (Some(family), None, Slot::Unknown);
        (open.decoding, open.column_type) = (Decoding::Skip, ColumnType::default());
        if let Some(at) = self.families.iter().position(|known| known.id == family) {
            open.family_at = at;
            open.column_type = self.families[at].types.column(qualifier);
            open.decoding = Decoding::of(open.column_type.current, self.spec.form);
        }
    }

    /// The open group's place in the table, unless it is excluded. The caller must add a value to it.
    #[inline]
    fn slot(&mut self) -> Option<usize> {
        if matches!(self.open.slot, Slot::Unknown) {
            self.open.slot = self.find_slot();
        }
        match self.open.slot {
            Slot::At(slot) => Some(slot),
            Slot::Unknown | Slot::Excluded => None,
        }
    }

    fn find_slot(&mut self) -> Slot {
        if self.open.decoding == Decoding::Skip {
            return Slot::Excluded;
        }
        if self.table.bytes() > self.bytes_max {
            self.sort_table();
        }
        let open = &mut self.open;
        let family = &*self.families[open.family_at].name;
        let bucket = self.spec.buckets.as_ref().map_or(0, |_| open.bucket.from);
        if !self.window.contains(&open.row, bucket, family, &open.qualifier) {
            return Slot::Excluded;
        }
        let intern = || self.table.column(&open.row, open.family_at, &open.qualifier);
        let column = *open.column.get_or_insert_with(intern);
        let name_bytes = open.row.len() + family.len() + open.qualifier.len();
        Slot::At(self.table.slot(column, bucket, name_bytes))
    }
}

/// How many of the sorted timestamps are at most `last`. A binary search is slow for the few that a short bucket has.
fn count_through(timestamps: &[i64], last: i64) -> usize {
    let near = timestamps.iter().take(8).position(|timestamp| *timestamp > last);
    near.unwrap_or_else(|| timestamps.partition_point(|timestamp| *timestamp <= last))
}

impl Accumulator for Aggregates {
    fn needs(&self, row: &[u8]) -> Option<TimestampRange> {
        let row = if self.spec.tells_rows_apart() { row } else { &[] };
        let Window { start, end } = &self.window;
        if end.as_ref().is_some_and(|end| compare_names(&end.row, row).is_lt()) {
            return None;
        }
        if self.spec.by_attribute.is_some() && compare_names(row, &start.row).is_lt() {
            return Some(TimestampRange::NONE);
        }
        let mut needed = TimestampRange::ALL;
        if let Some(buckets) = &self.spec.buckets {
            if same_name(&start.row, row) {
                needed.from = start.bucket;
            }
            if let Some(end) = end.as_ref().filter(|end| same_name(&end.row, row)) {
                // An end without a family lies before its bucket.
                let last = end.bucket.saturating_sub(end.family.is_empty().into());
                needed.to = buckets.containing(last).to;
            }
        }
        Some(needed)
    }

    #[inline]
    fn select(&mut self, row: &[u8], family: FamilyId, qualifier: &[u8]) -> Decoding {
        let row = if self.spec.tells_rows_apart() { row } else { &[] };
        let open = &self.open;
        if open.family != Some(family) || !same_name(&open.qualifier, qualifier) || !same_name(&open.row, row) {
            self.enter_column(row, family, qualifier);
        }
        // The engine hands strings over one by one, as they are stored.
        if self.open.column_type.is_plain() {
            self.open.decoding
        } else {
            Decoding::String
        }
    }

    #[inline]
    fn add_stored(&mut self, timestamp: i64, value: &[u8]) {
        self.enter_bucket(timestamp);
        let Some(slot) = self.slot() else { return };
        let (value_type, value) = self.open.column_type.read(value, &mut self.open.buffer);
        match self.open.decoding {
            // A float in a column of integers still counts, and the reverse. Any other odd value changes no statistic.
            _ if value_type != self.open.column_type.current => {
                let counts = value_type.is_numeric() && self.open.column_type.current.is_numeric();
                let number = if counts { Number::read(value_type, value) } else { None };
                self.table.stats(slot).add_number(timestamp, number);
            }
            Decoding::String => self.table.add_string(slot, timestamp, value),
            decoding => self.table.stats(slot).add_number(timestamp, decoding.number(value)),
        }
    }

    fn add_decoded(&mut self, timestamps: &[i64], values: Values<'_>) {
        let mut to = 0;
        while let Some(&first) = timestamps.get(to) {
            self.enter_bucket(first);
            let (from, last) = (to, self.open.bucket.to);
            to += 1 + count_through(&timestamps[from + 1..], last);
            let Some(slot) = self.slot() else { continue };
            let (stats, run) = (self.table.stats(slot), &timestamps[from..to]);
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
        }
    }

    fn add_summary(&mut self, summary: &Summary) -> bool {
        self.enter_bucket(summary.first.0);
        if !self.open.bucket.contains(summary.last.0) {
            return false;
        }
        if let Some(slot) = self.slot() {
            self.table.stats(slot).add_summary(summary);
        }
        true
    }

    fn across_rows(&mut self) -> Option<&mut Aggregates> {
        if self.spec.tells_rows_apart() { None } else { Some(self) }
    }

    fn by_attribute(&self) -> Option<&Attribute> {
        self.spec.by_attribute.as_ref()
    }
}
