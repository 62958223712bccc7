//! [`ColumnSet`]: the decoded cells of one row and family, as columns over a shared table of points. Merges and
//! cell-level reads of series records work on this form.
//!
//! ```text
//! add         appends the points and columns of each input
//! normalize   sorts points by (timestamp, commit timestamp), columns by qualifier and cells by point;
//!             removes duplicates
//! ```
//! Two entries are duplicates if their coordinate, commit timestamp and value are equal. Two different values with the
//! same coordinate and commit timestamp (R5) are both kept: their point appears twice in the table, so every reader
//! detects it.
//!
//! A normalised set depends only on its entries, so merging in any order or grouping gives the same bytes.

use super::block::{self, BLOCK};
use super::encoding::values::DecodeScratch;
use super::inline_value::{Arena, InlineValue};
use super::joined::for_each_value;
use super::pieces::Unit;
use super::point::{Point, Points, RawPoint};
use super::regular::RegularPoints;
use super::segment::{ColumnRef, Segment};
use hashbrown::HashMap;
use std::cmp::Ordering;
use tidemark_base::TimestampRange;
use tidemark_base::codec::{Malformed, same_name};
use xxhash_rust::xxh3::xxh3_64;

/// The entries of one column.
#[derive(Clone, Debug, Default)]
pub struct Column {
    /// Qualifier.
    pub qualifier: Vec<u8>,
    /// The point index of each entry; ascending once normalised.
    pub points: Vec<u32>,
    /// The value of each entry.
    pub values: Vec<InlineValue>,
}

/// A set of cell entries in columnar form. Add entries, then call [`ColumnSet::normalize`] before reading.
#[derive(Debug, Default)]
pub struct ColumnSet {
    points: Vec<Point>,
    columns: Vec<Column>,
    index: HashMap<Vec<u8>, u32>,
    arena: Arena,
    /// Emptied columns, kept to reuse their allocations.
    spare: Vec<Column>,
    /// Cached result of [`ColumnSet::is_plain`].
    plain: bool,
    /// Entries were added or clipped since the set was last normalised.
    is_changed: bool,
}

/// Clearing a set with more entries or arena bytes than this frees its memory.
const REUSED_ENTRIES_MAX: usize = 32 << 10;
const REUSED_ARENA_BYTES_MAX: usize = 1 << 20;
/// The most column allocations to reuse.
const SPARE_MAX: usize = 64;

/// The digest of a value, as in a cell key.
pub fn digest(value: &[u8]) -> u16 {
    xxh3_64(value) as u16
}

impl ColumnSet {
    /// An empty set.
    pub fn new() -> ColumnSet {
        ColumnSet::default()
    }

    /// Empties the set, keeping its allocations unless they are unusually large. Regrowing every column for each merged
    /// block took a seventh of the flush time.
    pub(super) fn clear(&mut self) {
        if self.len() > REUSED_ENTRIES_MAX || self.arena.capacity() > REUSED_ARENA_BYTES_MAX {
            *self = ColumnSet::default();
            return;
        }
        self.points.clear();
        self.index.clear();
        self.arena.clear();
        self.plain = false;
        self.is_changed = false;
        let spare_count = SPARE_MAX.saturating_sub(self.spare.len());
        for mut column in self.columns.drain(..).take(spare_count) {
            column.qualifier.clear();
            column.points.clear();
            column.values.clear();
            self.spare.push(column);
        }
    }

    /// The point table; sorted once normalised.
    pub fn points(&self) -> &[Point] {
        &self.points
    }

    /// The columns.
    pub fn columns(&self) -> &[Column] {
        &self.columns
    }

    /// The arena that holds long values.
    pub fn arena(&self) -> &Arena {
        &self.arena
    }

    /// True if the set is known to be normalised, with one entry per coordinate.
    pub fn is_plain(&self) -> bool {
        self.plain
    }

    /// False from adding or clipping entries until the next [`ColumnSet::normalize`].
    pub(super) fn is_normalized(&self) -> bool {
        !self.is_changed
    }

    /// Number of entries.
    pub fn len(&self) -> usize {
        self.columns.iter().map(|c| c.points.len()).sum()
    }

    /// True if there are no entries.
    pub fn is_empty(&self) -> bool {
        self.columns.iter().all(|c| c.points.is_empty())
    }

    /// Adds one entry. Consecutive entries of the same point share a row of the point table.
    pub fn push(&mut self, qualifier: &[u8], point: Point, value: &[u8]) {
        let inline = self.arena.store(value);
        let at = self.point(point);
        let column = self.column(qualifier, 0);
        self.columns[column].points.push(at);
        self.columns[column].values.push(inline);
    }

    fn point(&mut self, point: Point) -> u32 {
        if self.points.last() != Some(&point) {
            self.points.push(point);
        }
        self.points.len() as u32 - 1
    }

    /// Finds or creates the column for `qualifier`, trying index `hint` first.
    fn column(&mut self, qualifier: &[u8], hint: usize) -> usize {
        self.is_changed = true;
        if self
            .columns
            .get(hint)
            .is_some_and(|c| same_name(&c.qualifier, qualifier))
        {
            return hint;
        }
        if let Some(at) = self.index.get(qualifier) {
            return *at as usize;
        }
        let at = self.columns.len();
        self.index.insert(qualifier.to_vec(), at as u32);
        let mut column = self.spare.pop().unwrap_or_default();
        column.qualifier.extend_from_slice(qualifier);
        self.columns.push(column);
        at
    }

    /// Adds the entries of a stored value. After an error the set's contents are unspecified.
    pub fn add(&mut self, value: &[u8], scratch: &mut DecodeScratch) -> Result<(), Malformed> {
        self.add_column(value, None, scratch)
    }

    /// Adds a value like [`ColumnSet::add`], but only the column with the qualifier `only` if that is given.
    pub fn add_column(
        &mut self,
        value: &[u8],
        only: Option<&[u8]>,
        scratch: &mut DecodeScratch,
    ) -> Result<(), Malformed> {
        self.add_selected(
            value,
            &|qualifier| only.is_none_or(|only| same_name(only, qualifier)),
            scratch,
        )
    }

    /// Adds a value like [`ColumnSet::add`], but only the columns whose qualifiers `only` accepts.
    pub(super) fn add_selected(
        &mut self,
        value: &[u8],
        only: &impl Fn(&[u8]) -> bool,
        scratch: &mut DecodeScratch,
    ) -> Result<(), Malformed> {
        for_each_value(value, |value| match value.first() {
            Some(&BLOCK) => block::for_each_segment(value, |segment| self.add_segment(&segment, only, scratch)),
            _ => self.add_points(Points::parse(value)?, only),
        })
    }

    /// Adds the selected entries of a unit. It may leave out those outside `times`, so that the units of a large time
    /// block do not add up. Call [`ColumnSet::clip`] after the last one to leave out all of them.
    pub(super) fn add_unit(
        &mut self,
        unit: Unit<'_>,
        times: TimestampRange,
        only: &impl Fn(&[u8]) -> bool,
        scratch: &mut DecodeScratch,
    ) -> Result<(), Malformed> {
        match unit {
            Unit::Segment(bytes) => {
                self.clip(times);
                self.add_segment(&Segment::parse(bytes)?, only, scratch)
            }
            Unit::Points(points) => self.add_points(points, only),
        }
    }

    /// Removes the entries outside `times`. The set is then no longer normalised.
    pub(super) fn clip(&mut self, times: TimestampRange) {
        if self.points.iter().all(|point| times.contains(point.timestamp)) {
            return;
        }
        self.is_changed = true;
        self.remove_entries(|_, point, _, _| times.contains(point.timestamp));
        self.remove_unused_points();
    }

    /// Fills the set with regular points. The result is normalised.
    pub(super) fn fill(&mut self, regular: &RegularPoints<'_, '_>) {
        debug_assert!(
            self.points.is_empty() && self.columns.is_empty(),
            "the set is not empty"
        );
        self.points.extend(regular.points.iter().map(|raw| raw.point()));
        for (qualifier, offsets) in &regular.columns {
            let mut column = self.spare.pop().unwrap_or_default();
            column.qualifier.extend_from_slice(qualifier);
            column.points.extend(0..self.points.len() as u32);
            let values = regular.values(offsets);
            column.values.extend(values.map(|value| self.arena.store(value)));
            self.columns.push(column);
        }
        self.plain = self.points.is_sorted_by(|a, b| a.timestamp < b.timestamp);
        debug_assert!(self.plain, "the timestamps do not strictly increase");
    }

    /// Finds a column in a normalised set.
    pub fn find(&self, qualifier: &[u8]) -> Option<usize> {
        debug_assert!(self.is_normalized(), "the set is not normalised");
        self.columns
            .binary_search_by(|column| column.qualifier[..].cmp(qualifier))
            .ok()
    }

    fn add_points(&mut self, points: Points<'_>, only: &impl Fn(&[u8]) -> bool) -> Result<(), Malformed> {
        // Never share the row of an equal previous point: it may come from another input with the same entries.
        let base = self.points.len() as u32;
        self.points.extend(points.iter().map(RawPoint::point));
        let mut next = 0;
        for column in points.columns() {
            let (qualifier, offsets) = column?;
            if only(qualifier) {
                let at = self.column(qualifier, next);
                next = at + 1;
                let column = &mut self.columns[at];
                column.points.extend(base..self.points.len() as u32);
                let values = points.iter().map(|raw| self.arena.store(&raw.bytes[offsets.clone()]));
                column.values.extend(values);
            }
        }
        Ok(())
    }

    fn add_segment(
        &mut self,
        segment: &Segment<'_>,
        only: &impl Fn(&[u8]) -> bool,
        scratch: &mut DecodeScratch,
    ) -> Result<(), Malformed> {
        let selected = |column: &&ColumnRef<'_>| only(column.qualifier());
        if !segment.columns().iter().any(|column| selected(&column)) {
            return Ok(());
        }
        let base = self.points.len() as u32;
        segment.points(&mut self.points, scratch)?;
        let mut next = 0;
        for column in segment.columns().iter().filter(selected) {
            let at = self.column(column.qualifier(), next);
            next = at + 1;
            let Column { points, values, .. } = &mut self.columns[at];
            column.decode(base, points, values, &mut self.arena, scratch)?;
        }
        Ok(())
    }

    /// Sorts and deduplicates points, columns and entries into the canonical form.
    pub fn normalize(&mut self) {
        self.is_changed = false;
        let map = self.normalize_points();
        let arena = &self.arena;
        let mut has_conflicts = false;
        for column in &mut self.columns {
            if let Some(map) = &map {
                column.points.iter_mut().for_each(|point| *point = map[*point as usize]);
            }
            if !column.points.is_sorted_by(|a, b| a < b) {
                has_conflicts |= normalize_column(column, arena);
            }
        }
        self.columns.retain(|column| !column.points.is_empty());
        if !self.columns.is_sorted_by(|a, b| a.qualifier < b.qualifier) {
            self.columns.sort_by(|a, b| a.qualifier.cmp(&b.qualifier));
            self.index.clear();
        }
        if has_conflicts {
            self.expand_conflicts();
        }
        // A timestamp with conflicting values appears twice in the table, so this check covers it.
        self.plain = self.points.is_sorted_by(|a, b| a.timestamp < b.timestamp);
    }

    /// Sorts and deduplicates the points. Returns the mapping from old to new indexes if any changed.
    fn normalize_points(&mut self) -> Option<Vec<u32>> {
        if self.points.is_sorted_by(|a, b| a < b) {
            return None;
        }
        let mut order: Vec<u32> = (0..self.points.len() as u32).collect();
        order.sort_by_key(|at| self.points[*at as usize]);
        let mut map = vec![0; order.len()];
        let mut normalized: Vec<Point> = Vec::with_capacity(order.len());
        for at in order {
            let point = self.points[at as usize];
            if normalized.last() != Some(&point) {
                normalized.push(point);
            }
            map[at as usize] = normalized.len() as u32 - 1;
        }
        self.points = normalized;
        Some(map)
    }

    /// Duplicates each point at which a column has conflicting values, so that each value has its own row.
    fn expand_conflicts(&mut self) {
        let mut rows = vec![1u32; self.points.len()];
        for column in &self.columns {
            for run in column.points.chunk_by(|a, b| a == b) {
                let rows = &mut rows[run[0] as usize];
                *rows = (*rows).max(run.len() as u32);
            }
        }
        let mut starts = Vec::with_capacity(rows.len());
        let mut points = Vec::with_capacity(rows.len());
        for (point, rows) in self.points.iter().zip(&rows) {
            starts.push(points.len() as u32);
            points.extend(std::iter::repeat_n(*point, *rows as usize));
        }
        self.points = points;
        for column in &mut self.columns {
            let (mut last, mut run) = (None, 0);
            for point in &mut column.points {
                run = if last == Some(*point) { run + 1 } else { 0 };
                last = Some(*point);
                *point = starts[*point as usize] + run;
            }
        }
    }

    /// Removes the entries of a normalised set for which `keep` returns false. Returns true if there were any.
    pub fn retain(&mut self, keep: impl FnMut(&[u8], Point, InlineValue, &Arena) -> bool) -> bool {
        let changed = self.remove_entries(keep);
        if changed {
            self.remove_unused_points();
            self.normalize();
        }
        changed
    }

    fn remove_entries(&mut self, mut keep: impl FnMut(&[u8], Point, InlineValue, &Arena) -> bool) -> bool {
        let mut changed = false;
        for column in &mut self.columns {
            let mut kept = 0;
            for at in 0..column.points.len() {
                let (point, inline) = (column.points[at], column.values[at]);
                if keep(&column.qualifier, self.points[point as usize], inline, &self.arena) {
                    (column.points[kept], column.values[kept]) = (point, inline);
                    kept += 1;
                }
            }
            changed |= kept < column.points.len();
            column.points.truncate(kept);
            column.values.truncate(kept);
        }
        changed
    }

    /// Removes the overwritten entries of a normalised set. Fails with the qualifier and point of a conflict (R5).
    pub(crate) fn retain_winners(&mut self) -> Result<(), (Vec<u8>, Point)> {
        debug_assert!(self.is_normalized(), "the set is not normalised");
        let mut is_winner = Vec::new();
        for column in self.columns.iter().filter(|_| !self.plain) {
            let point = |at: usize| column.points.get(at).map(|point| self.points[*point as usize]);
            for (current, next) in (0..).map_while(|at| Some((point(at)?, point(at + 1)))) {
                if next == Some(current) {
                    return Err((column.qualifier.clone(), current));
                }
                is_winner.push(next.is_none_or(|next| next.timestamp != current.timestamp));
            }
        }
        let mut is_winner = is_winner.into_iter();
        self.retain(|_, _, _, _| is_winner.next().unwrap_or(true));
        Ok(())
    }

    fn remove_unused_points(&mut self) {
        let mut used = vec![false; self.points.len()];
        for column in &self.columns {
            column.points.iter().for_each(|point| used[*point as usize] = true);
        }
        if used.iter().all(|used| *used) {
            return;
        }
        let mut map = vec![0; used.len()];
        let mut left = Vec::new();
        for (at, point) in self.points.iter().enumerate() {
            map[at] = left.len() as u32;
            if used[at] {
                left.push(*point);
            }
        }
        self.points = left;
        for column in &mut self.columns {
            column.points.iter_mut().for_each(|point| *point = map[*point as usize]);
        }
    }
}

/// Sorts and deduplicates a column. Returns true if it has conflicting values at one point.
fn normalize_column(column: &mut Column, arena: &Arena) -> bool {
    let mut entries: Vec<(u32, InlineValue)> = column.points.drain(..).zip(column.values.drain(..)).collect();
    entries.sort_by(|a, b| a.0.cmp(&b.0).then_with(|| a.1.compare(b.1, arena)));
    entries.dedup_by(|b, a| a.0 == b.0 && a.1.compare(b.1, arena) == Ordering::Equal);
    for (point, inline) in entries {
        column.points.push(point);
        column.values.push(inline);
    }
    !column.points.is_sorted_by(|a, b| a < b)
}
