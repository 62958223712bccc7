//! The scan behind [`crate::RowReader::read_entries`], shared by both engines.
//!
//! ```text
//! range entries, then for each row:   row tombstones
//!                                     for each family:   tombstones and cell records, in key order
//!                                                        time blocks, newest first
//! ```
//! This is the key order of cell records and series records together, so a tombstone precedes the cells that it covers.
//! A time block is sent whole if it fits into an entry batch, and otherwise in slices that end at a cell.

use super::EntryBatch;
use super::builder::EntryBatchBuilder;
use super::cursor::Cursor;
use super::pass::Pass;
use crate::api::cursor::CancelCheck;
use crate::api::error::EngineError;
use crate::key::{self, EntryKind, Level, QUALIFIER_AT};
use crate::range_entry::{RangeEntries, limit_key};
use crate::read::iterator::EntryIterator;
use crate::series::cursor::{RowFamilyCursor, Tier};
use crate::series::record_key::{RecordKey, family_of, push_start, row_family_len};
use crate::series::transfer::{BlockCutter, Position, Selection, Slice, Summary};
use bytes::Bytes;
use tidemark_base::codec::Malformed;
use tidemark_base::{CellRef, FamilyId, Hlc, RowRange, Scope, TableSchema, TimestampRange, TombstoneRef};

/// Which entries to read. Tombstones are selected by `rows` and `through_hlc`, and limit entries by `rows` alone.
#[derive(Clone)]
pub struct EntrySpec<'a> {
    /// The rows. Range tombstones and limit entries are intersected with them.
    pub rows: RowRange,
    /// The timestamps of the cells.
    pub times: TimestampRange,
    /// Cells whose commit timestamp has at most this HLC may be omitted.
    pub after_hlc: Hlc,
    /// Selects the rows that `after_hlc` does not apply to.
    pub whole_row: &'a (dyn Fn(&[u8]) -> bool + Sync),
    /// Cells and tombstones whose commit timestamp has a greater HLC are omitted.
    pub through_hlc: Hlc,
    /// An entry batch of this size ends before the next row, so that it holds whole row mutations.
    pub bytes_target: usize,
    /// The approximate size at which an entry batch ends inside a row. A single larger entry is sent alone.
    pub bytes_max: usize,
    /// The size of an entry batch of whole time blocks, which the receiver can store as files. The read then goes by
    /// partition, newest first. With 0 it goes by row, and blocks count like other entries.
    pub blocks_bytes: usize,
}

/// The result of one step of a read of entries.
#[derive(Clone, Debug, PartialEq)]
pub struct EntryPage {
    /// The next entries. It may be empty before the end.
    pub entry_batch: EntryBatch,
    /// The cursor for the next step; `None` at the end.
    pub next: Option<Bytes>,
    /// The approximate share of the stored bytes that the scan has passed, from 0 to 1.
    pub fraction: f32,
}

/// One step reads at most this many times its size limit, even if it selects nothing.
const VISITED_FACTOR: usize = 32;

/// The cost of importing a cell, in the unit of `bytes_max`. Encoded cells can be arbitrarily small, but a receiver
/// with the cell layout writes a whole key for each, all in one batch.
pub(super) fn cell_load(key_bytes: usize) -> usize {
    2 + key_bytes / 64
}

/// One snapshot of a tablet.
pub(crate) struct Snapshot<'a, C, R> {
    /// The cell records and tombstones.
    pub(crate) cells: C,
    /// The series data.
    pub(crate) row_families: R,
    pub(crate) ranges: &'a RangeEntries,
    pub(crate) schema: Option<&'a TableSchema>,
    /// The part that is read.
    pub(crate) pass: Pass,
}

/// Runs one step of a read of entries. `stored_bytes` estimates the size of a key range.
pub(crate) fn read_entries<C: EntryIterator, R: RowFamilyCursor>(
    mut snapshot: Snapshot<'_, C, R>,
    spec: &EntrySpec<'_>,
    cursor: &[u8],
    should_continue: CancelCheck<'_>,
    stored_bytes: impl Fn(&[u8], &[u8]) -> u64,
) -> Result<EntryPage, EngineError> {
    let cursor = Cursor::decode(cursor).map_err(|e| EngineError::Invalid(format!("invalid entry cursor: {e}")))?;
    let mut step = Step::new(spec, snapshot.schema, snapshot.pass, should_continue);
    let next = match cursor {
        Cursor::Ranges(_) if !step.pass.is_first() => {
            step.rows(&mut snapshot.cells, &mut snapshot.row_families, &[], None)?
        }
        Cursor::Ranges(from) => match step.range_entries(snapshot.ranges, &from) {
            Some(next) => Some(next),
            None => step.rows(&mut snapshot.cells, &mut snapshot.row_families, &[], None)?,
        },
        Cursor::Rows(from, inside) => step.rows(&mut snapshot.cells, &mut snapshot.row_families, &from, inside)?,
    };
    let fraction = match &next {
        None => 1.0,
        Some(Cursor::Ranges(_)) => 0.0,
        Some(Cursor::Rows(key, _)) => {
            let (passed, left) = (stored_bytes(&step.start, key), stored_bytes(key, &step.end));
            passed as f32 / passed.saturating_add(left).max(1) as f32
        }
    };
    Ok(EntryPage {
        entry_batch: step.builder.finish(),
        next: next.map(|next| next.encode()),
        fraction,
    })
}

/// The state of one step.
struct Step<'a> {
    spec: &'a EntrySpec<'a>,
    schema: Option<&'a TableSchema>,
    pass: Pass,
    should_continue: CancelCheck<'a>,
    /// The keys of `spec.rows`.
    start: Vec<u8>,
    end: Vec<u8>,
    builder: EntryBatchBuilder,
    /// The total [`cell_load`] of the entry batch.
    load: usize,
    /// The bytes of whole time blocks that do not count towards the size.
    uncounted: usize,
    visited: usize,
    row_prefix: Vec<u8>,
    row: Vec<u8>,
    /// The cells to send of the current row.
    selection: Selection,
    qualifier: Vec<u8>,
    cutter: BlockCutter,
}

impl<'a> Step<'a> {
    fn new(
        spec: &'a EntrySpec<'a>,
        schema: Option<&'a TableSchema>,
        pass: Pass,
        should_continue: CancelCheck<'a>,
    ) -> Step<'a> {
        let (start, end) = key::bounds(&spec.rows);
        Step {
            spec,
            schema,
            pass,
            should_continue,
            start,
            end,
            builder: EntryBatchBuilder::default(),
            load: 0,
            uncounted: 0,
            visited: 0,
            row_prefix: Vec::new(),
            row: Vec::new(),
            selection: Selection {
                times: spec.times,
                least_hlc: Hlc::MIN,
                greatest_hlc: spec.through_hlc,
            },
            qualifier: Vec::new(),
            cutter: BlockCutter::default(),
        }
    }

    fn size(&self) -> usize {
        self.builder.len().saturating_sub(self.uncounted)
    }

    fn fits(&self, bytes: usize, load: usize) -> bool {
        (self.size() + bytes).max(self.load + load) <= self.spec.bytes_max
    }

    /// True if the step must end before `key`, whatever its entry holds.
    fn ends_before(&self, key: &[u8]) -> bool {
        let is_new_row = !self.row_prefix.is_empty() && !key.starts_with(&self.row_prefix);
        let has_read = |bytes: usize| self.visited > bytes.saturating_mul(VISITED_FACTOR);
        let target = self.spec.bytes_target;
        has_read(self.spec.bytes_max) || is_new_row && (has_read(target) || self.size().max(self.load) > target)
    }

    fn is_dropped(&self, family: FamilyId) -> bool {
        self.schema.is_some_and(|schema| schema.is_dropped(family))
    }

    /// Adds the range entries from the key `from` on. Returns a cursor if the entry batch is full before the last.
    fn range_entries(&mut self, ranges: &RangeEntries, from: &[u8]) -> Option<Cursor> {
        let tombstones = ranges.tombstones.iter().map(|t| (0, t.key(), Some(t), None));
        let limits = ranges.limits().iter().map(|l| (1, limit_key(l), None, Some(l)));
        let mut entries: Vec<_> = tombstones.chain(limits).collect();
        entries.sort_unstable();
        for (kind, key, tombstone, limit) in entries {
            let key = [&[kind], &key[..]].concat();
            if key[..] < *from {
                continue;
            }
            if !self.builder.is_empty() && !self.fits(key.len(), 0) {
                return Some(Cursor::Ranges(key));
            }
            let tombstone = tombstone.filter(|t| t.commit_ts.hlc <= self.spec.through_hlc);
            if let Some(tombstone) = tombstone.filter(|t| !t.family.is_some_and(|family| self.is_dropped(family))) {
                self.builder.push_range_within(tombstone, &self.spec.rows);
            }
            if let Some(limit) = limit.filter(|limit| !self.is_dropped(limit.family)) {
                self.builder.push_limit_within(limit, &self.spec.rows);
            }
        }
        None
    }

    /// Adds the entries of rows from the key `from` on. Returns a cursor unless it reaches the end.
    fn rows(
        &mut self,
        cells: &mut impl EntryIterator,
        row_families: &mut impl RowFamilyCursor,
        from: &[u8],
        mut inside: Option<Position>,
    ) -> Result<Option<Cursor>, EngineError> {
        let start = from.max(&self.start);
        let first_row_family = row_family_len(start).map_or(start, |length| &start[..length]).to_vec();
        // Within its row family, a cell key precedes all time blocks.
        let resumed = RecordKey::parse(start).ok().map(|record| record.start);
        cells.seek(if self.pass.is_first() { start } else { &self.end });
        check(cells)?;
        row_families.seek(&first_row_family)?;
        loop {
            if !(self.should_continue)() {
                return Err(EngineError::Cancelled);
            }
            let cell = cells.entry().filter(|(key, _)| **key < self.end[..]);
            let row_family = row_families
                .row_family()
                .filter(|row_family| **row_family < self.end[..]);
            let is_first =
                |key: &[u8]| row_family.is_none_or(|row_family| key < row_family || key.starts_with(row_family));
            if let Some((key, value)) = cell.filter(|(key, _)| is_first(key)) {
                let corrupt = |e| cells.corruption(format!("{e}: {key:02x?}"));
                if self.ends_before(key) || !self.entry(key, value).map_err(corrupt)? {
                    return Ok(Some(Cursor::Rows(key.to_vec(), None)));
                }
                cells.next();
                check(cells)?;
                continue;
            }
            let Some(row_family) = row_family.map(<[u8]>::to_vec) else {
                return Ok(None);
            };
            let resumed = resumed.filter(|_| row_family == first_row_family);
            let inside = inside.take().filter(|_| resumed.is_some());
            if let Some(next) = self.row_family(row_families, &row_family, resumed.unwrap_or(i64::MAX), inside)? {
                return Ok(Some(next));
            }
            row_families.next_row_family()?;
        }
    }

    /// Adds the time blocks of the current row family from the one at `last` on. Returns a cursor if any remain.
    fn row_family(
        &mut self,
        row_families: &mut impl RowFamilyCursor,
        row_family: &[u8],
        mut last: i64,
        mut inside: Option<Position>,
    ) -> Result<Option<Cursor>, EngineError> {
        let key_of = |start: i64| {
            let mut key = row_family.to_vec();
            push_start(&mut key, start);
            key
        };
        let family = family_of(row_family);
        let layout = self.schema.and_then(|schema| schema.family(family)).map(|f| f.layout);
        let length = layout.and_then(|layout| layout.block_micros());
        let times = length.map_or(TimestampRange::ALL, |length| self.pass.times(length));
        let first = length.map_or(i64::MIN, |length| self.spec.times.from.saturating_sub(length - 1));
        let first = first.max(times.from);
        last = last.min(times.to);
        // A step that selects nothing must still end.
        if inside.is_none() && self.ends_before(row_family) {
            return Ok(Some(Cursor::Rows(key_of(last), None)));
        }
        self.enter_row(row_family)
            .map_err(|e| row_families.corruption(format!("{e}: {row_family:02x?}")))?;
        self.visited += row_family.len();
        row_families.skip_below(self.selection.least_hlc)?;
        while !self.is_dropped(family) {
            if !(self.should_continue)() {
                return Err(EngineError::Cancelled);
            }
            let (starts, mut parts) = (first..=last.min(self.spec.times.to), Vec::new());
            let Some(start) = row_families.time_block(starts, Tier::All, &mut |part| parts.push(part.to_vec()))? else {
                break;
            };
            let key = key_of(start);
            let next = match inside.take().filter(|_| start == last) {
                Some(inside) => self.slice(&parts, &key, family, Some(inside)),
                None => self.time_block(&parts, &key, family),
            };
            let next = next.map_err(|e| row_families.corruption(format!("{e}: series records at {key:02x?}")))?;
            let (None, Some(before)) = (&next, start.checked_sub(1)) else {
                return Ok(next);
            };
            last = before;
            if self.ends_before(row_family) {
                return Ok(Some(Cursor::Rows(key_of(last), None)));
            }
        }
        Ok(None)
    }

    fn enter_row(&mut self, key: &[u8]) -> Result<(), Malformed> {
        if self.row_prefix.is_empty() || !key.starts_with(&self.row_prefix) {
            self.row_prefix.clear();
            self.row_prefix.extend_from_slice(&key[..key::escaped_len(key)?]);
            key::unescape(&self.row_prefix, &mut self.row);
            let is_whole = self.spec.after_hlc == Hlc::MIN || (self.spec.whole_row)(&self.row);
            self.selection.least_hlc = if is_whole { Hlc::MIN } else { self.spec.after_hlc.next() };
        }
        Ok(())
    }

    /// Adds a tombstone or a cell record if it is selected. Returns false if the entry batch has no space for it.
    fn entry(&mut self, key: &[u8], value: &[u8]) -> Result<bool, Malformed> {
        self.enter_row(key)?;
        self.visited += key.len() + value.len();
        let rest = &key[self.row_prefix.len()..];
        let tail = key::parse_tail(rest)?;
        let family = tail.family;
        let is_omitted = match tail.kind {
            EntryKind::Cell { timestamp, commit_ts } => !self.selection.contains(timestamp, commit_ts),
            EntryKind::Tombstone { commit_ts, .. } => commit_ts.hlc > self.spec.through_hlc,
        };
        if is_omitted || self.is_dropped(family) {
            return Ok(true);
        }
        if !self.builder.is_empty() && !self.fits(key.len() + value.len(), cell_load(key.len())) {
            return Ok(false);
        }
        self.load += cell_load(key.len());
        if tail.level == Level::Column {
            key::unescape(&rest[QUALIFIER_AT..tail.qualifier_end], &mut self.qualifier);
        }
        let (row, qualifier) = (&self.row[..], &self.qualifier[..]);
        match tail.kind {
            EntryKind::Cell { timestamp, commit_ts } => self.builder.push_cell(CellRef {
                row,
                family,
                qualifier,
                timestamp,
                commit_ts,
                value: value.get(1..).ok_or(Malformed("a cell has no stored value"))?,
            }),
            EntryKind::Tombstone { timestamps, commit_ts } => self.builder.push_tombstone(TombstoneRef {
                row,
                scope: match tail.level {
                    Level::Row => Scope::Row,
                    Level::Family => Scope::Family { family },
                    Level::Column => Scope::Column { family, qualifier },
                },
                timestamps,
                commit_ts,
            }),
        }
        Ok(true)
    }

    /// Adds the time block with `key`. Returns a cursor if some of it remains.
    fn time_block(&mut self, parts: &[Vec<u8>], key: &[u8], family: FamilyId) -> Result<Option<Cursor>, Malformed> {
        let mut blocks: Vec<(Vec<u8>, Summary)> = Vec::new();
        let (mut bytes, mut load) = (0, 0);
        // A file costs its bytes, but little for each cell.
        let scale = (self.spec.blocks_bytes / self.spec.bytes_target.max(1)).max(1);
        for value in parts {
            self.visited += key.len() + value.len();
            if let Some((block, summary)) = self.cutter.select(value, self.selection)? {
                bytes += key.len() + block.len();
                load += summary.cells * cell_load(key.len());
                blocks.push((block, summary));
                let is_too_large = bytes.max(load) > self.spec.bytes_max;
                if is_too_large || !self.fits(bytes / scale, load / scale / scale) {
                    return if self.builder.is_empty() {
                        self.slice(parts, key, family, None)
                    } else {
                        Ok(Some(Cursor::Rows(key.to_vec(), None)))
                    };
                }
            }
        }
        self.load += load / scale / scale;
        let before = self.builder.len();
        for (block, summary) in blocks {
            self.builder.push_block(&self.row, family, &block, summary.greatest_hlc);
        }
        let added = self.builder.len() - before;
        self.uncounted += added - added / scale;
        Ok(None)
    }

    /// Fills the empty entry batch with the cells of an oversized time block from `from` on.
    fn slice(
        &mut self,
        parts: &[Vec<u8>],
        key: &[u8],
        family: FamilyId,
        from: Option<Position>,
    ) -> Result<Option<Cursor>, Malformed> {
        let mut slice = Slice::new(self.selection, from, self.spec.bytes_max, cell_load(key.len()));
        for value in parts {
            self.visited += key.len() + value.len();
            self.cutter.add_to_slice(&mut slice, value)?;
        }
        if let Some(block) = &slice.block {
            let summary = self.cutter.summarize(block)?;
            self.load += summary.cells * cell_load(key.len());
            self.builder.push_block(&self.row, family, block, summary.greatest_hlc);
        }
        Ok(slice.until.map(|until| Cursor::Rows(key.to_vec(), Some(until))))
    }
}

/// Fails if the iterator has ended with an error, which must not pass for the end of its entries.
fn check(iter: &impl EntryIterator) -> Result<(), EngineError> {
    iter.entry().map_or_else(|| iter.status(), |_| Ok(()))
}
