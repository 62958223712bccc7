//! [`RowFamilyReader`]: reads the columns of one row and family, and loads their time blocks on demand.
//!
//! ```text
//! enter    buffers the row family's part of the head, and lists the columns of the head and the directory entry
//! open     finds a column's newest time block at or before a start, and decodes it
//! ```
//! A column is searched from the newest time block that may hold it, so the cost of its latest cell does not depend on
//! the length of the history (INV-75). A read of latest cells first takes the newest raw point alone, which usually has
//! them all. The sealed blocks under a tombstone are passed over once the scanner has met it.
//!
//! Memory is bounded whatever the row holds (INV-126):
//!
//! ```text
//! a long history   encoded parts are buffered up to a limit, and read again beyond it
//! a wide row       time blocks are decoded for a batch of columns, which shrinks until its cells fit
//! a fast row       each piece of a large time block counts as a time block of its own
//! ```

use super::block::{count_points, fill_regular, unite};
use super::column_list::{ColumnList, ListedColumn};
use super::columns::ColumnSet;
use super::cursor::{RowFamilyCursor, Tier};
use super::encoding::values::DecodeScratch;
use super::open_column::OpenColumn;
use super::parts::{Parts, newest_points};
use super::pieces::{Cutter, Pieces, cells_bound, for_each_unit};
use super::record_key::family_of;
use super::summary;
use crate::api::error::EngineError;
use crate::range_entry::RangeEntries;
use crate::read::plan;
use crate::read::selection::Selection;
use crate::read::values::Comparison;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use tidemark_base::codec::Malformed;
use tidemark_base::{CommitTs, FamilyId, FamilySettings, TimestampRange};

/// The most decoded sets whose allocations the next row family reuses.
const REUSED_SETS_MAX: usize = 16;
/// The index of the set that holds the newest point.
const NEWEST_POINT: usize = 0;
/// An empty set takes as much memory as this many cells.
const SET_CELLS_MIN: usize = 16;
/// A batch of columns whose cells do not fit shrinks to this fraction.
const BATCH_DIVISOR: usize = 4;

/// Limits on what the iterator buffers for one row family.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BufferLimits {
    /// Bytes of encoded parts.
    pub(super) bytes_max: usize,
    /// Decoded cells, at about 20 bytes each. May be exceeded by one time block, which is cut into pieces if it has
    /// twice as many.
    pub(super) cells_max: usize,
    /// Encoded bytes read from one row family. Reading more fails with [`EngineError::NotInMemory`].
    pub(super) read_bytes_max: usize,
}

impl BufferLimits {
    /// The limits for ordinary reads.
    pub(crate) const DEFAULT: BufferLimits = BufferLimits {
        bytes_max: 8 << 20,
        cells_max: 128 << 10,
        read_bytes_max: usize::MAX,
    };
    /// The limits for reads on a thread that must not block.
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

    /// The window of those `timestamps` that have not expired.
    pub(crate) fn live(
        family: &FamilySettings,
        length: i64,
        timestamps: TimestampRange,
        now_micros: i64,
    ) -> TimeWindow {
        let live_from = |ttl: i64| now_micros.saturating_sub(ttl).saturating_add(1);
        let from = timestamps.from.max(family.ttl_micros.map_or(i64::MIN, live_from));
        TimeWindow {
            family: family.id,
            timestamps: TimestampRange { from, ..timestamps },
            length,
        }
    }

    /// Returns the window's timestamps that lie in the time block at `start`.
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
    /// The time blocks in the head, newest first.
    head: Vec<Fetched>,
    /// The time blocks found so far, newest first.
    blocks: Vec<TimeBlock>,
    /// No time block starts at or before this.
    empty_through: Option<i64>,
    parts: Parts,
    /// Bytes read from the cursor, buffered or not.
    read_bytes: usize,
    /// The timestamp of [`NEWEST_POINT`], if that has all cells of the row family from there on.
    newest_point: Option<i64>,
    /// [`NEWEST_POINT`], then `decoded_sets` time blocks, then spare sets.
    sets: Vec<ColumnSet>,
    /// The indexes of the columns that the time blocks are decoded for; `None` for all.
    batch: Option<Range<usize>>,
    decoded_sets: usize,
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
    /// The index of its set, if it is decoded.
    set: Option<usize>,
    piece: Option<Piece>,
}

/// What a [`TimeBlock`] is of a large one.
struct Piece {
    /// The start of the whole.
    time_block: i64,
    times: TimestampRange,
    of: Arc<Pieces>,
}

/// A time block of one tier.
#[derive(Clone)]
struct Fetched {
    start: i64,
    /// `None` if they did not fit into the buffer.
    parts: Option<Range<usize>>,
    cells_bound: usize,
}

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
            sets: vec![ColumnSet::new()],
            batch: None,
            decoded_sets: 0,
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
        self.read_bytes = 0;
        self.newest_point = None;
        self.start_batch(None);
    }

    /// Forgets the decoded time blocks.
    fn start_batch(&mut self, batch: Option<Range<usize>>) {
        // Spare sets keep their memory, so only those that the last batch needed are kept.
        self.sets.truncate(1 + self.decoded_sets.min(REUSED_SETS_MAX));
        self.sets[NEWEST_POINT + 1..].iter_mut().for_each(ColumnSet::clear);
        self.blocks.iter_mut().for_each(|block| block.set = None);
        self.batch = batch;
        self.decoded_sets = 0;
        self.decoded_cells = 0;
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
            let is_selected = column_filter(self.selection.as_ref(), self.family);
            for (qualifier, bounds) in columns.filter(|(qualifier, _)| is_selected(qualifier)) {
                self.columns.add_sealed(qualifier, bounds);
            }
            return Ok(());
        }
        // The row family has too many columns for the directory. Unless the read names some, only the blocks can list
        // them.
        if let Some(named) = self.selection.as_ref().and_then(|s| s.qualifiers.named(self.family)) {
            for name in named {
                self.columns.add(name, i64::MIN, newest);
            }
            return Ok(());
        }
        let mut through = Some(self.newest);
        while let Some(newest) = through.filter(|newest| *newest >= self.oldest) {
            let Some(Fetched { start, parts, .. }) = self.fetch(self.oldest..=newest, Tier::Sealed)? else {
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
            let Some(fetched) = self.fetch(self.oldest..=newest, Tier::Head)? else {
                break;
            };
            self.head.push(fetched.clone());
            let Fetched { start, parts, .. } = fetched;
            through = start.checked_sub(1);
            // Nearly every read decodes the newest time block. Doing so now saves a pass over its raw points.
            let is_newest = self.head.len() == 1 && self.cursor.directory()?.newest_start() <= Some(start);
            if is_newest
                && let Some(block) = self.find_block(start)?
                && !self.take_newest_point(block)?
                && self.blocks[block].piece.is_none()
            {
                let set = self.decoded(block)?;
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
        for Fetched { parts, .. } in &self.head {
            let Some(parts) = parts else { return Ok(u64::MAX) };
            for part in self.parts.get(parts.clone()) {
                points = points.saturating_add(count_points(part)?);
            }
        }
        Ok(points)
    }

    fn list_parts(&mut self, start: i64, parts: Option<Range<usize>>, tier: Tier) -> Result<(), Failure> {
        let is_selected = column_filter(self.selection.as_ref(), self.family);
        match parts {
            Some(parts) => Ok(self.columns.add_parts(self.parts.get(parts), start, is_selected)?),
            None => read_again(&mut self.cursor, start, tier, |part| {
                self.columns.add_parts([part].into_iter(), start, &is_selected)
            }),
        }
    }

    /// Reads the newest time block in `starts` from one tier.
    fn fetch(&mut self, starts: RangeInclusive<i64>, tier: Tier) -> Result<Option<Fetched>, Failure> {
        let (parts, bytes_max) = (&mut self.parts, self.limits.bytes_max);
        let first = parts.len();
        let mut fits = true;
        let mut cells = 0;
        let start = self.cursor.time_block(starts, tier, &mut |part| {
            self.read_bytes = self.read_bytes.saturating_add(part.len());
            cells += cells_bound(part);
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
        Ok(start.map(|start| Fetched {
            start,
            parts: fits.then_some(added),
            cells_bound: cells,
        }))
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
        let head = self.head.get(self.head.partition_point(|head| head.start > through));
        let head = head.filter(|head| head.start >= oldest).cloned();
        let oldest = head.as_ref().map_or(oldest, |head| head.start);
        let sealed = self.fetch(oldest..=through, Tier::Sealed)?;
        let Some(start) = sealed.as_ref().or(head.as_ref()).map(|tier| tier.start) else {
            match self.blocks.get_mut(at) {
                Some(known) => known.newest_through = through,
                None => self.empty_through = Some(through),
            }
            return Ok((at < self.blocks.len()).then_some(at));
        };
        let tiers = [sealed, head].map(|tier| tier.filter(|tier| tier.start == start));
        let cells: usize = tiers.iter().flatten().map(|tier| tier.cells_bound).sum();
        let [sealed, head] = tiers.map(|tier| tier.map_or(Some(0..0), |tier| tier.parts));
        let block = TimeBlock {
            start,
            newest_through: through,
            parts: sealed.zip(head).map(|(sealed, head)| [sealed, head]),
            set: None,
            piece: None,
        };
        if cells <= 2 * self.limits.cells_max {
            self.blocks.insert(at, block);
            return Ok(Some(at));
        }
        let pieces = self.cut(&block)?;
        let newer = pieces.partition_point(|piece| piece.start > through);
        self.blocks.splice(at..at, pieces);
        Ok(Some(at + newer))
    }

    /// Divides a large time block into its pieces, newest first.
    fn cut(&mut self, block: &TimeBlock) -> Result<Vec<TimeBlock>, Failure> {
        let mut cutter = Cutter::default();
        for_each_part(&self.parts, &mut self.cursor, block, |part| {
            for_each_unit(part, |unit| cutter.add(unit))
        })?;
        let pieces = Arc::new(cutter.finish(self.limits.cells_max));
        let as_block = |times: TimestampRange| {
            let start = times.from.max(block.start);
            TimeBlock {
                start,
                newest_through: match times.to {
                    i64::MAX => block.newest_through.max(start),
                    last => last,
                },
                parts: block.parts.clone(),
                set: None,
                piece: Some(Piece {
                    time_block: block.start,
                    times,
                    of: pieces.clone(),
                }),
            }
        };
        Ok(pieces.iter().rev().map(as_block).collect())
    }

    /// Searches like [`Self::find_block`], but ignores the time blocks that start after `newest`, unless they are
    /// pieces of the block that it finds.
    fn find_piece(&mut self, through: i64, newest: i64) -> Result<Option<usize>, Failure> {
        let Some(mut at) = self.find_block(through.min(newest))? else {
            return Ok(None);
        };
        let whole = self.blocks[at].whole_start();
        while at > 0 && self.blocks[at - 1].whole_start() == whole && self.blocks[at - 1].start <= through {
            at -= 1;
        }
        Ok(Some(at))
    }

    /// Makes the batch contain `column`, and leave room for decoding a time block.
    fn prepare_batch(&mut self, column: usize, block: usize) {
        let columns = self.columns().len();
        let batch = self.batch.clone().unwrap_or(0..columns);
        let length = if !batch.contains(&column) {
            batch.len()
        } else if self.blocks[block].set.is_none() && self.decoded_cells > self.limits.cells_max {
            batch.len().div_ceil(BATCH_DIVISOR)
        } else {
            return;
        };
        self.start_batch(Some(column..columns.min(column + length)));
    }

    /// The index of the set with the batch's columns of a time block.
    fn decoded(&mut self, block: usize) -> Result<usize, Failure> {
        if let Some(set) = self.blocks[block].set {
            return Ok(set);
        }
        self.decoded_sets += 1;
        let set = NEWEST_POINT + self.decoded_sets;
        if set == self.sets.len() {
            self.sets.push(ColumnSet::new());
        }
        self.decode(block, set)?;
        self.decoded_cells += self.sets[set].len().max(SET_CELLS_MIN);
        self.blocks[block].set = Some(set);
        Ok(set)
    }

    fn decode(&mut self, block: usize, set: usize) -> Result<(), Failure> {
        let columns = self.columns.get();
        let batch =
            (self.batch.as_ref()).map(|at| &columns[at.start].qualifier[..]..=&columns[at.end - 1].qualifier[..]);
        let is_selected = column_filter(self.selection.as_ref(), self.family);
        let is_wanted = |name: &[u8]| batch.as_ref().is_none_or(|batch| batch.contains(&name)) && is_selected(name);
        let block = &self.blocks[block];
        let set = &mut self.sets[set];
        let scratch = &mut self.scratch;
        let is_whole = batch.is_none() && restriction(self.selection.as_ref()).is_none();
        match (&block.piece, block.parts.clone()) {
            // This reads regular raw points by column.
            (None, Some([sealed, head])) if is_whole => {
                return Ok(unite(set, self.parts.get(sealed).chain(self.parts.get(head)), scratch)?);
            }
            (None, _) => for_each_part(&self.parts, &mut self.cursor, block, |part| {
                set.add_selected(part, &is_wanted, scratch)
            })?,
            (Some(Piece { times, of, .. }), _) => {
                let mut next = 0;
                for_each_part(&self.parts, &mut self.cursor, block, |part| {
                    of.for_each_unit(part, &mut next, *times, |unit| {
                        set.add_unit(unit, *times, &is_wanted, scratch)
                    })
                })?;
                set.clip(*times);
            }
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
        let mut through = Some(through.min(self.newest));
        while let Some(bound) = through
            && let Some(newest) = self.newest_needed(column, bound)?
        {
            let Some(block) = self.find_piece(bound, newest)? else {
                break;
            };
            self.prepare_batch(column, block);
            let set = self.decoded(block)?;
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

    /// A bound for the start of the next time block that [`Self::open`] must look into; `None` if there is none.
    fn newest_needed(&mut self, column: usize, through: i64) -> Result<Option<i64>, Failure> {
        let column = &self.columns.get()[column];
        let mut newest = Some(column.newest.min(through));
        let (deleted, deleted_at) = &column.deleted;
        if let Some(last) = newest
            && deleted.contains(&through)
        {
            // The tombstone spares what was committed later, in the head or sealed.
            let in_head = self.head.get(self.head.partition_point(|head| head.start > last));
            let sealed = if column.sealed_commit_ts < *deleted_at {
                None
            } else {
                self.cursor.sealed_since(*deleted_at, last)?
            };
            let below = deleted.start.checked_sub(1);
            newest = newest.min(below.max(sealed).max(in_head.map(|head| head.start)));
        }
        Ok(newest.filter(|newest| *newest >= column.oldest))
    }

    /// Lets [`Self::open`] pass over the cells of `column` that were committed before `commit_ts`, in the time blocks
    /// with these starts.
    pub(super) fn skip_deleted(&mut self, column: usize, starts: Range<i64>, commit_ts: CommitTs) {
        self.columns.set_deleted(column, starts, commit_ts);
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
            let (Some([sealed, head]), None) = (self.blocks[block].parts.clone(), &self.blocks[block].piece) else {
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

impl TimeBlock {
    /// The start of the stored time block.
    fn whole_start(&self) -> i64 {
        self.piece.as_ref().map_or(self.start, |piece| piece.time_block)
    }
}

/// Calls `each` with the parts of a time block, always in the same order.
fn for_each_part(
    buffer: &Parts,
    cursor: &mut impl RowFamilyCursor,
    block: &TimeBlock,
    each: impl FnMut(&[u8]) -> Result<(), Malformed>,
) -> Result<(), Failure> {
    match block.parts.clone() {
        Some([sealed, head]) => Ok(buffer.get(sealed).chain(buffer.get(head)).try_for_each(each)?),
        None => read_again(cursor, block.whole_start(), Tier::All, each),
    }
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

#[cfg(test)]
#[path = "row_family_tests.rs"]
mod tests;
