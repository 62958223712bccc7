//! The directory entry of a row family: which partitions hold its sealed blocks, and where each column was last seen.
//!
//! ```text
//! entry  := partition length varint | newest start i64 | n varint, n x run | n varint, n x count
//!           | n varint, n x late | (0x00 | 0x01 column*)
//! late   := newest partition index, less the last of the range, varint | extra indexes varint | greatest HLC u64
//! count  := newest partition index, less that of the count, varint | points varint
//! run    := first partition index, as a difference from the end of the previous run, varint | extra indexes varint
//! column := qualifier slice | newest start of the entry, less that of the column, varint
//!           | (0x00 if as in the previous column | 0x01 greatest commit timestamp)
//! ```
//! Entries merge by union. An entry may list data that has since been deleted, but never omits a stored block (INV-68).
//! Readers therefore use it only to skip work. `0x00` stands for more columns than an entry lists.
//!
//! The counts bound the versions of a column, which shows that a version limit is not reached. A point is counted at or
//! after its partition. Old counts are moved up and added, by at most half of their age, so an entry has about 15.
//!
//! The late ranges say which partitions have received late parts of this row family, and when (INV-108). One device's
//! backlog thus does not make an incremental backup read the other rows of those partitions.
//!
//! A column's greatest commit timestamp shows that a later tombstone deletes all of its sealed cells that it covers,
//! so that a read need not load them (INV-75).

use super::block::{for_each_segment, is_block};
use super::encoding::values::DecodeScratch;
use super::joined::for_each_value;
use super::limits::QUALIFIER_BYTES_MAX;
use super::point::Points;
use super::segment::Segment;
use std::ops::Range;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::{CommitTs, Hlc};

/// The most columns that an entry lists: as many as one row mutation can write. Reads of a wider row family find its
/// columns in the blocks.
const COLUMNS_MAX: usize = 100_000;
/// The most late ranges. Beyond that, those of the earliest commits are joined.
const LATE_RANGES_MAX: usize = 3;
/// The low bits of an HLC that make up 70 minutes.
const LONE_HLC_MASK: u64 = (1 << 38) - 1;

/// Partitions that have received late parts.
#[derive(Clone, Copy, Debug)]
struct Late {
    first: i64,
    last: i64,
    greatest_hlc: Hlc,
}

/// Upper bounds for the sealed cells of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ColumnBounds {
    /// The start of the newest block that may hold one.
    pub(crate) newest_start: i64,
    pub(crate) greatest_commit_ts: CommitTs,
}

impl ColumnBounds {
    fn include(&mut self, other: ColumnBounds) {
        self.newest_start = self.newest_start.max(other.newest_start);
        self.greatest_commit_ts = self.greatest_commit_ts.max(other.greatest_commit_ts);
    }
}

/// A decoded directory entry. Additions leave it unsorted until [`DirectoryEntry::normalize`].
#[derive(Clone, Debug, Default)]
pub(crate) struct DirectoryEntry {
    partition_micros: i64,
    newest_start: Option<i64>,
    /// The partition indexes, as inclusive ranges in ascending order.
    runs: Vec<(i64, i64)>,
    /// Partition indexes and numbers of points.
    counts: Vec<(i64, u64)>,
    late: Vec<Late>,
    names: Vec<u8>,
    /// Each qualifier is a range of `names`.
    columns: Vec<(Range<usize>, ColumnBounds)>,
    /// The index in `columns` that is tried first.
    next_column: usize,
    is_too_wide: bool,
}

impl DirectoryEntry {
    /// An entry that lists nothing.
    pub(crate) const fn new() -> DirectoryEntry {
        DirectoryEntry {
            partition_micros: 0,
            newest_start: None,
            runs: Vec::new(),
            counts: Vec::new(),
            late: Vec::new(),
            names: Vec::new(),
            columns: Vec::new(),
            next_column: 0,
            is_too_wide: false,
        }
    }

    pub(crate) fn clear(&mut self) {
        self.newest_start = None;
        self.runs.clear();
        self.counts.clear();
        self.late.clear();
        self.names.clear();
        self.columns.clear();
        self.next_column = 0;
        self.is_too_wide = false;
    }

    /// The columns in order. `None` if the row family has too many.
    pub(crate) fn columns(&self) -> Option<impl Iterator<Item = (&[u8], ColumnBounds)>> {
        let columns = self.columns.iter();
        (!self.is_too_wide).then(|| columns.map(|(name, bounds)| (&self.names[name.clone()], *bounds)))
    }

    fn has_sorted_columns(&self) -> bool {
        self.columns
            .is_sorted_by(|a, b| self.names[a.0.clone()] < self.names[b.0.clone()])
    }

    fn bounds_of(&self, qualifier: &[u8]) -> Option<ColumnBounds> {
        let found = (self.columns).binary_search_by(|(name, _)| self.names[name.clone()].cmp(qualifier));
        found.ok().map(|at| self.columns[at].1)
    }

    /// The start of the newest sealed block.
    pub(crate) fn newest_start(&self) -> Option<i64> {
        self.newest_start
    }

    /// The start of the newest listed partition that begins at or before `timestamp`.
    pub(crate) fn partition_at_or_before(&self, timestamp: i64) -> Option<i64> {
        debug_assert!(self.runs.is_sorted(), "the entry is not normalised");
        self.newest_start?;
        let index = timestamp.div_euclid(self.partition_micros);
        let run = self.runs.partition_point(|run| run.0 <= index).checked_sub(1)?;
        Some(self.runs[run].1.min(index).saturating_mul(self.partition_micros))
    }

    /// The last timestamp of the partition at `start`.
    pub(crate) fn partition_end(&self, start: i64) -> i64 {
        start.saturating_add(self.partition_micros - 1)
    }

    /// An upper bound on the sealed points at or after `timestamp`.
    pub(crate) fn points_from(&self, timestamp: i64) -> u64 {
        let index = timestamp.div_euclid(self.partition_micros.max(1));
        let counts = self.counts.iter().filter(|(at, _)| *at >= index);
        counts.fold(0, |sum, (_, points)| sum.saturating_add(*points))
    }

    /// Lists a part of the time block at `start`.
    pub(crate) fn add_part(&mut self, start: i64, partition_micros: i64, part: &[u8]) -> Result<(), Malformed> {
        let index = start.div_euclid(partition_micros);
        self.partition_micros = partition_micros;
        self.newest_start = self.newest_start.max(Some(start));
        if self.runs.last() != Some(&(index, index)) {
            self.runs.push((index, index));
        }
        let mut points = 0;
        for_each_value(part, |value| {
            if !is_block(value) {
                let raw = Points::parse(value)?;
                points += raw.len();
                let bounds = bounds_of_part(start, raw.iter().map(|raw| raw.point().commit_ts));
                return (raw.columns()).try_for_each(|column| column.map(|(name, _)| self.add_column(name, bounds)));
            }
            for_each_segment(value, |segment| {
                points += segment.points_len();
                self.add_segment(start, &segment)
            })
        })?;
        self.counts.push((index, points as u64));
        Ok(())
    }

    fn add_segment(&mut self, start: i64, segment: &Segment<'_>) -> Result<(), Malformed> {
        let (mut points, mut positions, mut scratch) = (Vec::new(), Vec::new(), DecodeScratch::default());
        segment.points(&mut points, &mut scratch)?;
        let of_all_points = bounds_of_part(start, points.iter().map(|point| point.commit_ts));
        for column in segment.columns() {
            // The other columns of a deleted one usually go on, and must not raise its commit timestamp.
            let bounds = if column.is_full() {
                of_all_points
            } else {
                column.positions(&mut positions, &mut scratch)?;
                bounds_at(start, positions.iter().map(|at| points[*at as usize].commit_ts))
            };
            self.add_column(column.qualifier(), bounds);
        }
        Ok(())
    }

    /// The start of the newest block that may hold a column which `found` lacks; `None` if there is no such column.
    pub(crate) fn newest_missing_from(&self, found: &DirectoryEntry) -> Option<i64> {
        debug_assert!(found.has_sorted_columns(), "the entry is not normalised");
        if found.is_too_wide {
            return None;
        }
        let Some(columns) = self.columns() else {
            return self.newest_start;
        };
        let missing = columns.filter(|(name, _)| found.bounds_of(name).is_none());
        missing.map(|(_, bounds)| bounds.newest_start).max()
    }

    /// Takes the columns of `found`, which has seen the newest block of each. Returns false if they are the same.
    pub(crate) fn replace_columns(&mut self, mut found: DirectoryEntry) -> bool {
        debug_assert!(self.has_sorted_columns(), "the entry is not normalised");
        // An older block may have a later commit. If this entry was too wide, `found` has seen all blocks.
        for (name, bounds) in &mut found.columns {
            if let Some(listed) = self.bounds_of(&found.names[name.clone()]) {
                bounds.greatest_commit_ts = listed.greatest_commit_ts;
            }
        }
        if self.columns().map(Vec::from_iter) == found.columns().map(Vec::from_iter) {
            return false;
        }
        self.names = found.names;
        self.columns = found.columns;
        self.is_too_wide = found.is_too_wide;
        true
    }

    /// Notes that the part last listed, of the time block at `start`, is late.
    pub(crate) fn add_late(&mut self, start: i64, greatest_hlc: Hlc) {
        let index = start.div_euclid(self.partition_micros);
        self.late.push(Late {
            first: index,
            last: index,
            greatest_hlc,
        });
    }

    /// True if the partition at `start` may have a late part with a commit at or after `hlc`.
    pub(crate) fn has_late(&self, start: i64, hlc: Hlc) -> bool {
        let index = start.div_euclid(self.partition_micros.max(1));
        (self.late.iter()).any(|late| late.greatest_hlc >= hlc && (late.first..=late.last).contains(&index))
    }

    fn add_column(&mut self, qualifier: &[u8], bounds: ColumnBounds) {
        // The blocks of a row tend to repeat their columns.
        if let Some((name, known)) = self.columns.get_mut(self.next_column)
            && self.names[name.clone()] == *qualifier
        {
            known.include(bounds);
            self.next_column = (self.next_column + 1) % self.columns.len();
            return;
        }
        if self.columns.len() >= 4 * COLUMNS_MAX {
            self.normalize_columns();
        }
        if !self.is_too_wide {
            let from = self.names.len();
            self.names.extend_from_slice(qualifier);
            self.columns.push((from..self.names.len(), bounds));
        }
    }

    /// Adds an encoded entry.
    pub(crate) fn add_encoded(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        let mut r = Reader::new(bytes);
        let length = r.varint()? as i64;
        if length <= 0 || self.newest_start.is_some() && length != self.partition_micros {
            return Err(Malformed("a directory entry has the wrong partition length"));
        }
        let newest = r.i64()?;
        self.partition_micros = length;
        self.newest_start = self.newest_start.max(Some(newest));
        let mut last = 0i64;
        for _ in 0..r.length(bytes.len(), "too many partition runs")? {
            let first = last.wrapping_add(r.varint()? as i64);
            last = first.wrapping_add(r.varint()? as i64);
            self.runs.push((first, last));
        }
        for _ in 0..r.length(bytes.len(), "too many counts")? {
            let index = newest.div_euclid(length).wrapping_sub(r.varint()? as i64);
            self.counts.push((index, r.varint()?));
        }
        for _ in 0..r.length(bytes.len(), "too many late ranges")? {
            let last = newest.div_euclid(length).wrapping_sub(r.varint()? as i64);
            self.late.push(Late {
                first: last.wrapping_sub(r.varint()? as i64),
                last,
                greatest_hlc: Hlc(r.u64()?),
            });
        }
        self.is_too_wide |= r.u8()? == 0;
        let mut greatest_commit_ts = CommitTs::MIN;
        while !r.is_empty() {
            let qualifier = r.slice(QUALIFIER_BYTES_MAX, "qualifier too long")?;
            let newest_start = newest.wrapping_sub(r.varint()? as i64);
            if r.u8()? != 0 {
                greatest_commit_ts = CommitTs::decode(&r.array()?);
            }
            let bounds = ColumnBounds {
                newest_start,
                greatest_commit_ts,
            };
            self.add_column(qualifier, bounds);
        }
        Ok(())
    }

    /// Sorts the partitions and columns, and removes duplicates.
    pub(crate) fn normalize(&mut self) {
        self.runs.sort_unstable();
        self.runs.dedup_by(|next, kept| {
            let touches = next.0 <= kept.1.saturating_add(1);
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });
        self.normalize_counts();
        self.normalize_late();
        self.normalize_columns();
    }

    fn normalize_late(&mut self) {
        self.late.sort_by_key(|late| std::cmp::Reverse(late.greatest_hlc));
        while self.late.len() > LATE_RANGES_MAX
            && let Some(earliest) = self.late.pop()
        {
            let joined = &mut self.late[LATE_RANGES_MAX - 1];
            joined.first = joined.first.min(earliest.first);
            joined.last = joined.last.max(earliest.last);
        }
    }

    fn newest_index(&self) -> i64 {
        self.newest_start.unwrap_or(0).div_euclid(self.partition_micros.max(1))
    }

    fn normalize_counts(&mut self) {
        let newest = self.newest_index();
        for (index, _) in &mut self.counts {
            *index |= (1 << (newest.abs_diff(*index) / 2).checked_ilog2().unwrap_or(0)) - 1;
        }
        self.counts.sort_unstable();
        self.counts.dedup_by(|next, kept| {
            kept.1 = kept.1.saturating_add(if next.0 == kept.0 { next.1 } else { 0 });
            next.0 == kept.0
        });
    }

    fn normalize_columns(&mut self) {
        let name = |column: &(Range<usize>, ColumnBounds)| &self.names[column.0.clone()];
        self.columns.sort_by(|a, b| name(a).cmp(name(b)));
        self.columns.dedup_by(|next, kept| {
            let is_same = name(next) == name(kept);
            if is_same {
                kept.1.include(next.1);
            }
            is_same
        });
        self.is_too_wide |= self.columns.len() > COLUMNS_MAX;
        if self.is_too_wide {
            self.columns.clear();
        }
    }

    /// Normalizes and appends the entry. Appends nothing if it lists nothing.
    pub(crate) fn encode(&mut self, out: &mut Vec<u8>) {
        let Some(newest) = self.newest_start else { return };
        self.normalize();
        put_varint(out, self.partition_micros as u64);
        out.extend_from_slice(&newest.to_le_bytes());
        put_varint(out, self.runs.len() as u64);
        let mut previous = 0;
        for (first, last) in &self.runs {
            put_varint(out, first.wrapping_sub(previous) as u64);
            put_varint(out, last.wrapping_sub(*first) as u64);
            previous = *last;
        }
        put_varint(out, self.counts.len() as u64);
        for (index, points) in &self.counts {
            put_varint(out, self.newest_index().wrapping_sub(*index) as u64);
            put_varint(out, *points);
        }
        put_varint(out, self.late.len() as u64);
        for late in &self.late {
            put_varint(out, self.newest_index().wrapping_sub(late.last) as u64);
            put_varint(out, late.last.wrapping_sub(late.first) as u64);
            out.extend_from_slice(&late.greatest_hlc.0.to_le_bytes());
        }
        out.push(u8::from(!self.is_too_wide));
        let mut previous = CommitTs::MIN;
        for (qualifier, bounds) in self.columns().into_iter().flatten() {
            put_slice(out, qualifier);
            put_varint(out, newest.wrapping_sub(bounds.newest_start) as u64);
            out.push(u8::from(bounds.greatest_commit_ts != previous));
            if bounds.greatest_commit_ts != previous {
                out.extend_from_slice(&bounds.greatest_commit_ts.encode());
            }
            previous = bounds.greatest_commit_ts;
        }
    }
}

/// Returns the bounds like [`bounds_at`], for all points of a part. The commit of a lone point is rounded up, so that
/// the entries of a table with a row per reading repeat each other. That halves their size.
fn bounds_of_part(start: i64, commits: impl ExactSizeIterator<Item = CommitTs>) -> ColumnBounds {
    let is_lone = commits.len() == 1;
    let mut bounds = bounds_at(start, commits);
    if is_lone {
        bounds.greatest_commit_ts.hlc.0 |= LONE_HLC_MASK;
    }
    bounds
}

/// The bounds of cells with these commit timestamps in the time block at `start`.
fn bounds_at(start: i64, commits: impl Iterator<Item = CommitTs>) -> ColumnBounds {
    ColumnBounds {
        newest_start: start,
        greatest_commit_ts: commits.max().unwrap_or(CommitTs::MIN),
    }
}

/// The union of encoded entries.
pub(crate) fn merge_entries<'a>(entries: impl Iterator<Item = &'a [u8]>) -> Result<Vec<u8>, Malformed> {
    let (mut union, mut bytes) = (DirectoryEntry::new(), 0);
    for entry in entries {
        union.add_encoded(entry)?;
        bytes = bytes.max(entry.len());
    }
    let mut out = Vec::with_capacity(bytes + 16);
    union.encode(&mut out);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::series::PointBuilder;

    /// Older time blocks are committed later.
    fn commit_of(start: i64) -> CommitTs {
        CommitTs {
            hlc: Hlc((1_000 - start as u64) << 40),
            ..CommitTs::MIN
        }
    }

    fn encoded(start: i64, qualifiers: impl IntoIterator<Item = String>) -> Vec<u8> {
        let mut point = PointBuilder::new(start, commit_of(start));
        qualifiers
            .into_iter()
            .for_each(|name| point.push(name.as_bytes(), b"v"));
        let (mut entry, mut out) = (DirectoryEntry::new(), Vec::new());
        entry.add_part(start, 100, &point.finish()).unwrap();
        entry.encode(&mut out);
        out
    }

    fn union(entries: &[Vec<u8>]) -> DirectoryEntry {
        let mut entry = DirectoryEntry::new();
        let merged = merge_entries(entries.iter().map(Vec::as_slice)).unwrap();
        entry.add_encoded(&merged).unwrap();
        entry
    }

    #[test]
    fn golden() {
        let before_commit = [100, 250, 0, 0, 0, 0, 0, 0, 0, 1, 2, 0, 1, 0, 1, 0, 1, 1, b't', 0, 1];
        let rounded_commit = [0, 0, 0, 0, 0, 2, 238, 63, 255, 255, 255, 255, 0, 0];
        let expected = [&before_commit[..], &rounded_commit].concat();
        assert_eq!(encoded(250, ["t".to_owned()]), expected);
        for length in 0..17 {
            assert!(DirectoryEntry::new().add_encoded(&expected[..length]).is_err());
        }
    }

    #[test]
    fn a_union_lists_every_partition_and_the_newest_block_of_every_column() {
        let parts = [(750, "b"), (110, "a"), (290, "b"), (120, "a")];
        let entry = union(&parts.map(|(start, name)| encoded(start, [name.to_owned()])));
        assert_eq!(entry.newest_start(), Some(750));
        let columns: Vec<_> = entry.columns().unwrap().collect();
        let bounds = |newest, oldest| bounds_of_part(newest, [commit_of(oldest)].into_iter());
        assert_eq!(columns, [(&b"a"[..], bounds(120, 110)), (b"b", bounds(750, 290))]);
        let found = [i64::MAX, 700, 699, 199, 99].map(|timestamp| entry.partition_at_or_before(timestamp));
        assert_eq!(found, [Some(700), Some(700), Some(200), Some(100), None]);
    }

    #[test]
    fn pruning_keeps_the_commit_timestamp_of_a_block_that_it_has_not_seen() {
        let [late, newest, gone] = [(110, "a"), (750, "a"), (120, "b")].map(|(at, name)| encoded(at, [name.into()]));
        let mut entry = union(&[late, newest.clone(), gone]);
        assert!(entry.replace_columns(union(&[newest])));
        let kept = bounds_of_part(750, [commit_of(110)].into_iter());
        assert_eq!(Vec::from_iter(entry.columns().unwrap()), [(&b"a"[..], kept)]);
    }

    #[test]
    fn a_wide_row_family_lists_no_columns() {
        let full = encoded(0, (0..COLUMNS_MAX).map(|n| n.to_string()));
        assert!(union(&[full.clone(), full.clone()]).columns().is_some());
        let other = encoded(0, ["x".to_owned()]);
        let wide = merge_entries([&full[..], &other].into_iter()).unwrap();
        assert!(union(&[other, wide]).columns().is_none());
    }
}
