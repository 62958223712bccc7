//! [`RowFamilyReader`]: reads the columns of one row and family, and loads their time blocks on demand.
//!
//! ```text
//! enter    buffers the row family's part of the head, and lists the columns of the head and the directory entry
//! open     finds a column's newest time block at or before a start, and decodes it
//! ```
//! A column is searched from the newest time block that may hold it, so the cost of its latest cell does not depend on
//! the length of the history (INV-75). Time blocks are decoded whole while memory allows, otherwise one column at a
//! time. Encoded parts are buffered up to a limit and read again beyond it, so a row with years of data costs time but
//! not memory. A read of latest cells first takes the newest raw point alone, which usually has them all.

use super::block::{fill_regular, unite};
use super::column_list::{ColumnList, ListedColumn};
use super::columns::{Column, ColumnSet, digest};
use super::cursor::{RowFamilyCursor, Tier};
use super::encoding::values::DecodeScratch;
use super::merge_operator::count_points;
use super::parts::{Parts, newest_points};
use super::record_key::family_of;
use super::summary;
use crate::api::error::EngineError;
use crate::range_entry::RangeEntries;
use crate::read::plan;
use crate::read::selection::Selection;
use crate::read::values::Comparison;
use std::cmp::Reverse;
use std::ops::{Range, RangeInclusive};
use tidemark_base::codec::Malformed;
use tidemark_base::{FamilyId, TimestampRange};

/// The most decoded sets whose allocations the next row family reuses.
const REUSED_SETS_MAX: usize = 16;
/// The index of the set that holds one column of a time block that is not decoded whole.
const SINGLE_COLUMN: usize = 0;
/// The index of the set that holds the newest point.
const NEWEST_POINT: usize = 1;

/// Limits on what the iterator buffers for one row family.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BufferLimits {
    /// Bytes of encoded parts.
    pub(super) bytes_max: usize,
    /// Decoded cells, at about 20 bytes each. May be exceeded by one time block.
    pub(super) cells_max: usize,
    /// Encoded bytes read from one row family. Reading more fails with [`EngineError::NotInMemory`].
    pub(super) read_bytes_max: usize,
}

impl BufferLimits {
    /// For ordinary reads.
    pub(crate) const DEFAULT: BufferLimits = BufferLimits {
        bytes_max: 8 << 20,
        cells_max: 128 << 10,
        read_bytes_max: usize::MAX,
    };
    /// For reads on a thread that must not block.
    pub(crate) const NON_BLOCKING: BufferLimits = BufferLimits {
        read_bytes_max: 256 << 10,
        ..BufferLimits::DEFAULT
    };
}

/// The timestamps of a family that a read needs. Time blocks outside them are not read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeWindow {
    pub(crate) family: FamilyId,
    pub(crate) timestamps: TimestampRange,
    /// Length of the family's time blocks.
    pub(crate) length: i64,
}

impl TimeWindow {
    /// The window for a read of `timestamps`. Under a version limit (R11), newer cells count too.
    pub(crate) fn new(family: FamilyId, length: i64, timestamps: TimestampRange, ranges: &RangeEntries) -> TimeWindow {
        let to = if ranges.is_limited(family) {
            i64::MAX
        } else {
            timestamps.to
        };
        TimeWindow {
            family,
            timestamps: TimestampRange { to, ..timestamps },
            length,
        }
    }

    /// Its timestamps in the time block at `start`.
    pub(crate) fn of_block(&self, start: i64) -> TimestampRange {
        let (from, to) = (start, start.saturating_add(self.length - 1));
        self.timestamps.intersect(TimestampRange { from, to })
    }
}

/// Why a row family could not be read.
pub(super) enum Failure {
    Engine(EngineError),
    Malformed(Malformed),
}

impl From<EngineError> for Failure {
    fn from(error: EngineError) -> Failure {
        Failure::Engine(error)
    }
}

impl From<Malformed> for Failure {
    fn from(malformed: Malformed) -> Failure {
        Failure::Malformed(malformed)
    }
}

/// Reads the row family at which its cursor stands.
pub(super) struct RowFamilyReader<G> {
    pub(super) cursor: G,
    /// `None` selects everything.
    pub(super) selection: Option<Selection>,
    /// `esc(row) | family` of the row family that was entered last.
    pub(super) prefix: Vec<u8>,
    /// Families without a window are read in full.
    windows: Vec<TimeWindow>,
    limits: BufferLimits,
    family: FamilyId,
    /// Bounds for the starts of the time blocks that the read needs.
    oldest: i64,
    newest: i64,
    columns: ColumnList,
    /// The time blocks in the head, newest first, with their parts if they are buffered.
    head: Vec<(i64, Option<Range<usize>>)>,
    /// The time blocks found so far, newest first.
    blocks: Vec<TimeBlock>,
    /// No time block starts at or before this.
    empty_through: Option<i64>,
    parts: Parts,
    /// Bytes read from the cursor, buffered or not.
    read_bytes: usize,
    /// The timestamp of [`NEWEST_POINT`], if that has all cells of the row family from there on.
    newest_point: Option<i64>,
    /// [`SINGLE_COLUMN`], [`NEWEST_POINT`], then `whole_sets` decoded time blocks, then spare sets.
    sets: Vec<ColumnSet>,
    whole_sets: usize,
    decoded_cells: usize,
    open: OpenColumn,
    scratch: DecodeScratch,
}

struct TimeBlock {
    start: i64,
    /// No other time block starts between `start` and this.
    newest_through: i64,
    /// The sealed parts and those in the head, if all are buffered.
    parts: Option<[Range<usize>; 2]>,
    /// The index of its set, if it is decoded whole.
    set: Option<usize>,
}

/// One column of one time block, in entry key order.
#[derive(Default)]
struct OpenColumn {
    set: usize,
    column: usize,
    cells: usize,
    /// The column's indexes in key order. Empty if its timestamps are distinct: key order is then its reverse.
    order: Vec<u32>,
}

/// The start of a time block, and its parts if they fitted into the buffer.
type Fetched = Option<(i64, Option<Range<usize>>)>;

impl<G: RowFamilyCursor> RowFamilyReader<G> {
    pub(super) fn new(cursor: G, limits: BufferLimits, windows: Vec<TimeWindow>) -> RowFamilyReader<G> {
        RowFamilyReader {
            cursor,
            selection: None,
            prefix: Vec::new(),
            windows,
            limits,
            family: FamilyId(0),
            oldest: i64::MIN,
            newest: i64::MAX,
            columns: ColumnList::default(),
            head: Vec::new(),
            blocks: Vec::new(),
            empty_through: None,
            parts: Parts::default(),
            read_bytes: 0,
            newest_point: None,
            sets: vec![ColumnSet::new(), ColumnSet::new()],
            whole_sets: 0,
            decoded_cells: 0,
            open: OpenColumn::default(),
            scratch: DecodeScratch::default(),
        }
    }

    /// The selected columns of the row family, sorted. A column may turn out to have no cells.
    pub(super) fn columns(&self) -> &[ListedColumn] {
        self.columns.get()
    }

    /// Lists the columns of the cursor's row family, unless it is the one that was entered last.
    pub(super) fn enter(&mut self) -> Result<(), Failure> {
        let prefix = self.cursor.row_family().unwrap_or_default();
        if prefix == self.prefix {
            return Ok(());
        }
        self.prefix.clear();
        self.prefix.extend_from_slice(prefix);
        self.clear();
        self.family = family_of(&self.prefix);
        let Some(starts) = self.needed_starts().filter(|starts| !starts.is_empty()) else {
            return Ok(());
        };
        (self.oldest, self.newest) = starts.into_inner();
        self.list_sealed()?;
        self.list_head()?;
        let is_selected = column_filter(self.selection.as_ref(), self.family);
        let oldest = self.oldest;
        self.columns
            .finish(|column| column.newest >= oldest && is_selected(&column.qualifier));
        Ok(())
    }

    fn clear(&mut self) {
        self.columns.clear();
        self.head.clear();
        self.blocks.clear();
        self.empty_through = None;
        self.parts.clear();
        (self.read_bytes, self.newest_point) = (0, None);
        // Spare sets keep their memory, so only those that the last row family needed are kept.
        self.sets
            .truncate(NEWEST_POINT + 1 + self.whole_sets.min(REUSED_SETS_MAX));
        (self.whole_sets, self.decoded_cells) = (0, 0);
    }

    /// The starts of the family's time blocks that the read needs; `None` if the family is not selected.
    fn needed_starts(&self) -> Option<RangeInclusive<i64>> {
        let live_from = match &self.selection {
            Some(selection) => selection.live_from(self.family)?,
            None => i64::MIN,
        };
        let window = self.windows.iter().find(|window| window.family == self.family);
        Some(window.map_or(i64::MIN..=i64::MAX, |window| {
            let from = window.timestamps.from.max(live_from);
            from.saturating_sub(window.length - 1)..=window.timestamps.to
        }))
    }

    /// Lists the columns of the sealed blocks.
    fn list_sealed(&mut self) -> Result<(), Failure> {
        let directory = self.cursor.directory()?;
        let Some(newest) = directory.newest_start() else {
            return Ok(());
        };
        if let Some(columns) = directory.columns() {
            columns.for_each(|(qualifier, newest)| self.columns.add(qualifier, i64::MIN, newest));
            return Ok(());
        }
        // The row family has too many columns for the directory. Unless the read names some, only the blocks can list
        // them.
        if let Some(named) = self.selection.as_ref().and_then(|s| s.qualifiers.named(self.family)) {
            named.iter().for_each(|name| self.columns.add(name, i64::MIN, newest));
            return Ok(());
        }
        let mut through = Some(self.newest);
        while let Some(newest) = through.filter(|newest| *newest >= self.oldest) {
            let Some((start, parts)) = self.fetch(self.oldest..=newest, Tier::Sealed)? else {
                break;
            };
            self.list_parts(start, parts.clone(), Tier::Sealed)?;
            self.parts.discard(parts);
            through = start.checked_sub(1);
        }
        Ok(())
    }

    /// Buffers the head and lists its columns.
    fn list_head(&mut self) -> Result<(), Failure> {
        let mut through = Some(self.newest);
        while let Some(newest) = through.filter(|newest| *newest >= self.oldest) {
            let Some((start, parts)) = self.fetch(self.oldest..=newest, Tier::Head)? else {
                break;
            };
            self.head.push((start, parts.clone()));
            through = start.checked_sub(1);
            // Nearly every read decodes the newest time block. Doing so now saves a pass over its raw points.
            let is_newest = self.head.len() == 1 && self.cursor.directory()?.newest_start() <= Some(start);
            if is_newest
                && let Some(block) = self.find_block(start)?
                && !self.take_newest_point(block)?
                && let Some(set) = self.decode_whole(block)?
            {
                for column in self.sets[set].columns() {
                    self.columns.add(&column.qualifier, start, start);
                }
            } else {
                self.list_parts(start, parts, Tier::Head)?;
            }
        }
        Ok(())
    }

    /// Sets [`NEWEST_POINT`] from the newest time block and returns true, if that is likely to save decoding the rest.
    fn take_newest_point(&mut self, block: usize) -> Result<bool, Failure> {
        let is_latest = self.selection.as_ref().is_some_and(|selection| selection.is_latest);
        let Some([sealed, head]) = self.blocks[block].parts.clone().filter(|_| is_latest) else {
            return Ok(false);
        };
        let mut points = newest_points(self.parts.get(sealed).chain(self.parts.get(head)))?;
        self.sets[NEWEST_POINT].clear();
        if fill_regular(&mut self.sets[NEWEST_POINT], &mut points)? {
            self.newest_point = points.first().map(|raw| raw.timestamp());
        }
        Ok(self.newest_point.is_some())
    }

    /// An upper bound on the versions of any column within the read's window and above it.
    pub(super) fn versions_max(&mut self) -> Result<u64, Failure> {
        let mut points = self.cursor.directory()?.points_from(self.oldest);
        for (_, parts) in &self.head {
            let Some(parts) = parts else { return Ok(u64::MAX) };
            for part in self.parts.get(parts.clone()) {
                points = points.saturating_add(count_points(part)?);
            }
        }
        Ok(points)
    }

    fn list_parts(&mut self, start: i64, parts: Option<Range<usize>>, tier: Tier) -> Result<(), Failure> {
        match parts {
            Some(parts) => Ok(self.columns.add_parts(self.parts.get(parts), start)?),
            None => read_again(&mut self.cursor, start, tier, |part| {
                self.columns.add_parts([part].into_iter(), start)
            }),
        }
    }

    /// Reads the newest time block in `starts` from one tier.
    fn fetch(&mut self, starts: RangeInclusive<i64>, tier: Tier) -> Result<Fetched, Failure> {
        let (parts, bytes_max) = (&mut self.parts, self.limits.bytes_max);
        let (first, mut fits) = (parts.len(), true);
        let start = self.cursor.time_block(starts, tier, &mut |part| {
            self.read_bytes = self.read_bytes.saturating_add(part.len());
            fits &= parts.bytes() + part.len() <= bytes_max;
            if fits {
                parts.push(part);
            }
        })?;
        if self.read_bytes > self.limits.read_bytes_max {
            let why = "the row is too large for an in-memory read".to_owned();
            return Err(EngineError::NotInMemory(why).into());
        }
        let added = first..parts.len();
        if !fits {
            parts.discard(Some(added.clone()));
        }
        Ok(start.map(|start| (start, fits.then_some(added))))
    }

    /// Returns the index of the newest time block that starts at or before `through`.
    fn find_block(&mut self, through: i64) -> Result<Option<usize>, Failure> {
        if through < self.oldest || Some(through) <= self.empty_through {
            return Ok(None);
        }
        let at = self.blocks.partition_point(|block| block.start > through);
        let oldest = match self.blocks.get(at) {
            Some(known) if known.newest_through >= through => return Ok(Some(at)),
            Some(known) => known.newest_through + 1,
            None => self.oldest,
        };
        let head = self.head.get(self.head.partition_point(|(start, _)| *start > through));
        let head = head.filter(|(start, _)| *start >= oldest).cloned();
        let oldest = head.as_ref().map_or(oldest, |(start, _)| *start);
        let sealed = self.fetch(oldest..=through, Tier::Sealed)?;
        let Some(start) = sealed.as_ref().or(head.as_ref()).map(|(start, _)| *start) else {
            match self.blocks.get_mut(at) {
                Some(known) => known.newest_through = through,
                None => self.empty_through = Some(through),
            }
            return Ok((at < self.blocks.len()).then_some(at));
        };
        let parts_of = |tier: Fetched| {
            tier.filter(|(of, _)| *of == start)
                .map_or(Some(0..0), |(_, parts)| parts)
        };
        let block = TimeBlock {
            start,
            newest_through: through,
            parts: parts_of(sealed)
                .zip(parts_of(head))
                .map(|(sealed, head)| [sealed, head]),
            set: None,
        };
        self.blocks.insert(at, block);
        Ok(Some(at))
    }

    /// Decodes all selected columns of a time block, if the limit allows. Returns the index of its set.
    fn decode_whole(&mut self, block: usize) -> Result<Option<usize>, Failure> {
        if self.blocks[block].set.is_none() && self.decoded_cells < self.limits.cells_max {
            self.whole_sets += 1;
            let set = NEWEST_POINT + self.whole_sets;
            if set == self.sets.len() {
                self.sets.push(ColumnSet::new());
            }
            self.decode(block, None, set)?;
            // Count an empty set too, to bound the number of sets.
            self.decoded_cells += self.sets[set].len().max(1);
            self.blocks[block].set = Some(set);
        }
        Ok(self.blocks[block].set)
    }

    /// Decodes one column of a time block, or all selected ones, into a set.
    fn decode(&mut self, block: usize, column: Option<usize>, set: usize) -> Result<(), Failure> {
        let only = column.map(|column| &self.columns.get()[column].qualifier[..]);
        let is_selected = column_filter(self.selection.as_ref(), self.family);
        let is_wanted = |qualifier: &[u8]| only.map_or_else(|| is_selected(qualifier), |only| only == qualifier);
        let (block, set) = (&self.blocks[block], &mut self.sets[set]);
        set.clear();
        let parts = block.parts.clone();
        let parts = parts.map(|[sealed, head]| self.parts.get(sealed).chain(self.parts.get(head)));
        let is_whole = only.is_none() && restriction(self.selection.as_ref()).is_none();
        let mut add = |part: &[u8]| set.add_selected(part, &is_wanted, &mut self.scratch);
        match parts {
            // This reads regular raw points by column.
            Some(parts) if is_whole => return Ok(unite(set, parts, &mut self.scratch)?),
            Some(mut parts) => parts.try_for_each(&mut add)?,
            None => read_again(&mut self.cursor, block.start, Tier::All, &mut add)?,
        }
        set.normalize();
        Ok(())
    }

    /// Opens the newest time block that has cells of `column` and starts at or before `through`. Returns its start.
    /// The newest point counts as a time block of its own.
    pub(super) fn open(&mut self, column: usize, through: i64) -> Result<Option<i64>, Failure> {
        if self.newest_point.is_some_and(|timestamp| timestamp <= through)
            && let Some(found) = self.sets[NEWEST_POINT].find(&self.columns()[column].qualifier)
        {
            self.open.reset(&self.sets[NEWEST_POINT], NEWEST_POINT, found);
            return Ok(self.newest_point);
        }
        let ListedColumn { oldest, newest, .. } = self.columns()[column];
        let mut through = Some(through.min(newest).min(self.newest));
        while let Some(newest) = through.filter(|newest| *newest >= oldest) {
            let Some(block) = self.find_block(newest)? else { break };
            let set = match self.decode_whole(block)? {
                Some(set) => set,
                None => self
                    .decode(block, Some(column), SINGLE_COLUMN)
                    .map(|()| SINGLE_COLUMN)?,
            };
            let start = self.blocks[block].start;
            if let Some(found) = self.sets[set].find(&self.columns()[column].qualifier) {
                self.open.reset(&self.sets[set], set, found);
                if self.open.leave_out(&self.sets[set], self.newest_point) {
                    return Ok(Some(start));
                }
            }
            through = start.checked_sub(1);
        }
        Ok(None)
    }

    /// Passes over the time blocks before `start` in which no cell of `column` passes the comparison. Returns the bound
    /// with which to [open](Self::open) the next; `None` if there is none.
    pub(super) fn skip_unmatched(
        &mut self,
        column: usize,
        mut start: i64,
        comparison: Comparison,
    ) -> Result<Option<i64>, Failure> {
        while let Some(through) = start.checked_sub(1).filter(|at| *at >= self.columns()[column].oldest) {
            let Some(block) = self.find_block(through)? else { break };
            let Some([sealed, head]) = self.blocks[block].parts.clone() else {
                return Ok(Some(through));
            };
            for part in self.parts.get(head).chain(self.parts.get(sealed)) {
                if !summary::rules_out(part, &self.columns()[column].qualifier, comparison)? {
                    return Ok(Some(through));
                }
            }
            start = self.blocks[block].start;
        }
        Ok(None)
    }

    /// The number of cells in the open column.
    pub(super) fn cells(&self) -> usize {
        self.open.cells
    }

    /// True if no two cells of the open column have the same timestamp.
    pub(super) fn is_run(&self) -> bool {
        self.open.order.is_empty()
    }

    /// Returns the point of the open column's `n`th cell in key order, and appends its value to `value`.
    #[inline]
    pub(super) fn cell(&self, n: usize, value: &mut Vec<u8>) -> super::Point {
        let set = &self.sets[self.open.set];
        let column = &set.columns()[self.open.column];
        let at = self
            .open
            .order
            .get(n)
            .map_or_else(|| self.open.cells - 1 - n, |at| *at as usize);
        match column.values[at].as_word() {
            // A copy of constant length needs no call.
            Some(word) => value.extend_from_slice(&word.to_be_bytes()),
            None => column.values[at].with_bytes(set.arena(), |bytes| value.extend_from_slice(bytes)),
        }
        set.points()[column.points[at] as usize]
    }
}

/// The qualifier filter, unless it selects every column.
fn restriction(selection: Option<&Selection>) -> Option<&plan::Qualifiers> {
    let qualifiers = selection.map(|selection| &selection.qualifiers);
    qualifiers.filter(|qualifiers| !matches!(qualifiers, plan::Qualifiers::Any))
}

/// Returns a test for the selected qualifiers of a family.
fn column_filter(selection: Option<&Selection>, family: FamilyId) -> impl Fn(&[u8]) -> bool {
    let qualifiers = restriction(selection);
    move |qualifier| qualifiers.is_none_or(|q| q.may_select(family, qualifier))
}

/// Calls `each` with the parts of a time block that did not fit into the buffer.
fn read_again(
    cursor: &mut impl RowFamilyCursor,
    start: i64,
    tier: Tier,
    mut each: impl FnMut(&[u8]) -> Result<(), Malformed>,
) -> Result<(), Failure> {
    let mut result = Ok(());
    cursor.time_block(start..=start, tier, &mut |part| {
        if result.is_ok() {
            result = each(part);
        }
    })?;
    Ok(result?)
}

impl OpenColumn {
    /// Leaves out the cell at the timestamp of the newest point. Returns false if no other remains.
    fn leave_out(&mut self, column_set: &ColumnSet, newest_point: Option<i64>) -> bool {
        let last = column_set.columns()[self.column].points.last();
        if last.is_some_and(|at| Some(column_set.points()[*at as usize].timestamp) == newest_point) {
            self.cells -= 1;
            self.order.drain(..self.order.len().min(1));
        }
        self.cells > 0
    }

    /// Orders a column's cells like their keys: by descending timestamp, descending commit timestamp, then digest.
    fn reset(&mut self, column_set: &ColumnSet, set: usize, column: usize) {
        let Column { points, values, .. } = &column_set.columns()[column];
        (self.set, self.column, self.cells) = (set, column, points.len());
        self.order.clear();
        let table = column_set.points();
        if column_set.is_plain()
            || points.is_sorted_by(|a, b| table[*a as usize].timestamp < table[*b as usize].timestamp)
        {
            return;
        }
        self.order.extend((0..points.len() as u32).rev());
        let point = |at: &u32| table[points[*at as usize] as usize];
        // Digests only order conflicting values with one commit timestamp (R5).
        if !self.order.is_sorted_by(|a, b| point(a) > point(b)) {
            let digest = |at: &u32| values[*at as usize].with_bytes(column_set.arena(), digest);
            self.order.sort_by_key(|at| (Reverse(point(at)), digest(at)));
        }
    }
}

#[cfg(test)]
#[path = "row_family_tests.rs"]
mod tests;
