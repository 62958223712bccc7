//! [`Covered`]: reads the cells that the summary of the head covers, one row at a time.

use super::state::{HeadSummary, Position};
use crate::api::EngineError;
use crate::rocks::db::Database;
use crate::rocks::series::head::{Head, push_values};
use crate::rocks::series::row_families::RocksRowFamilies;
use crate::rocks::series::store::SeriesReader;
use crate::rocks::view::ReadView;
use crate::series::additions::{Additions, Change};
use crate::series::cursor::{RowFamilyCursor, Tier};
use crate::series::gaps;
use crate::series::limits::CELLS_MAX;
use crate::series::parts::Parts;
use crate::series::pieces::cells_bound;
use crate::series::record_key::push_start;
use tidemark_base::TimestampRange;
use tidemark_base::codec::Malformed;

/// One time block of one row family.
#[derive(Clone, Copy)]
pub(in crate::rocks::series) struct RowBlock<'a> {
    pub(in crate::rocks::series) row_family: &'a [u8],
    pub(in crate::rocks::series) start: i64,
}

/// The covered cells of one snapshot. Reading the rows in ascending order needs the fewest seeks.
pub(in crate::rocks::series) struct Covered<'a> {
    db: &'a Database,
    /// The head of the newest points. It lists every row family that has covered cells in a complete time block.
    pub(in crate::rocks::series) newest: Head<'a>,
    heads: Vec<Head<'a>>,
    sealed: RocksRowFamilies<'a>,
    additions: Additions,
    stored: Parts,
    timestamps: Vec<i64>,
    scratch: Vec<i64>,
    key: Vec<u8>,
}

impl<'a> SeriesReader<'a, '_> {
    pub(in crate::rocks::series) fn covered(&self, summary: &HeadSummary, view: &ReadView<'_>) -> Covered<'a> {
        let mut heads = self.slice_cursors(view, TimestampRange::ALL);
        heads.extend(self.memory_cursors(view, Position::default()..summary.position));
        // One iterator over the blocks is enough, because the complete time blocks nearly always share a partition.
        let sealed = self.row_families_over(view, TimestampRange::NONE, Vec::new());
        Covered {
            db: self.db,
            newest: self.memory_cursor(&summary.newest, view),
            heads,
            sealed,
            additions: Additions::default(),
            stored: Parts::default(),
            timestamps: Vec::new(),
            scratch: Vec::new(),
            key: Vec::new(),
        }
    }
}

impl Covered<'_> {
    /// Replaces `parts` with covered parts of a time block. They include all of its cells within `times`.
    pub(in crate::rocks::series) fn read(
        &mut self,
        block: RowBlock<'_>,
        times: TimestampRange,
        parts: &mut Parts,
    ) -> Result<(), EngineError> {
        parts.clear();
        block.row_family.clone_into(&mut self.key);
        push_start(&mut self.key, block.start);
        for head in self.heads.iter_mut().filter(|head| head.may_hold(times)) {
            head.seek(&self.key)?;
            if head.key() == Some(&self.key) {
                head.for_each_part(&mut |part| push_values(parts, part));
            }
        }
        self.sealed.seek(block.row_family)?;
        if self.sealed.row_family() == Some(block.row_family) {
            let starts = block.start..=block.start;
            self.sealed
                .time_block(starts, Tier::Sealed, &mut |part| parts.push(part))?;
        }
        Ok(())
    }

    /// Reduces the recent parts of a complete time block to the cells that they add. Only late points and replays need
    /// the stored cells for that.
    pub(in crate::rocks::series) fn reduce(
        &mut self,
        block: RowBlock<'_>,
        recent: &mut Parts,
    ) -> Result<Change, EngineError> {
        let db = self.db;
        let malformed = |e: Malformed| db.corruption(format!("{e}: series records at {:02x?}", block.row_family));
        gaps::timestamps(recent, &mut self.timestamps, &mut self.scratch).map_err(malformed)?;
        let Some(span) = self.newest.span_of(block.row_family, db)? else {
            return Ok(Change::Adds);
        };
        let late = &self.timestamps[..self.timestamps.partition_point(|timestamp| *timestamp <= span.to)];
        let (Some(&from), Some(&to)) = (late.first(), late.last()) else {
            return Ok(Change::Adds);
        };
        if recent.iter().map(cells_bound).sum::<usize>() > CELLS_MAX {
            return Ok(Change::Overwrites);
        }
        let mut stored = std::mem::take(&mut self.stored);
        self.read(block, TimestampRange { from, to }, &mut stored)?;
        let change = self.additions.reduce(&stored, recent, &self.timestamps);
        self.stored = stored;
        change.map_err(malformed)
    }
}
