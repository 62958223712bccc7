//! [`LateRecords`]: finds what a record of the head changes in a time block that has a summary.

use super::cursor::RunCursor;
use super::run::{KIND_GAPS, Run, block_times};
use crate::api::EngineError;
use crate::rocks::keys::Keys;
use crate::rocks::series::blocks::Place;
use crate::series::additions::{Additions, Change};
use crate::series::gaps::{self, Gaps};
use crate::series::limits::CELLS_MAX;
use crate::series::parts::Parts;
use crate::series::pieces::cells_bound;
use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::FamilyId;
use tidemark_base::codec::Malformed;

/// Late records of further time blocks are compared with their blocks. They are then too scattered to share a list.
const GAP_LISTS_MAX: usize = 64;

/// One row's time block, and the run whose summary covers it.
pub(super) struct SummarizedBlock<'a> {
    pub(super) run: &'a Run,
    pub(super) row: &'a [u8],
    pub(super) place: &'a Place<'a>,
    pub(super) block_micros: i64,
}

/// Compares records in row order, within one snapshot.
#[derive(Default)]
pub(super) struct LateRecords {
    /// The gaps of the last run of each time block, with its first row.
    gaps: BTreeMap<(FamilyId, i64), (Bytes, Gaps)>,
    additions: Additions,
    sealed: Parts,
    /// The timestamps of the last record in ascending order, unless the record was too large.
    pub(super) timestamps: Vec<i64>,
    scratch: Vec<i64>,
}

impl LateRecords {
    /// Reduces `late` to the cells that it adds to the sealed parts of `target`.
    pub(super) fn reduce(
        &mut self,
        target: &SummarizedBlock<'_>,
        late: &mut Parts,
        runs: &mut RunCursor<'_>,
        blocks: &mut Keys<'_>,
    ) -> Result<Change, EngineError> {
        let run = target.run;
        let db = &runs.store.db;
        let malformed =
            |e: Malformed| db.corruption(format!("{e}: series records at {:02x?}", target.place.row_family));
        if late.iter().map(cells_bound).sum::<usize>() > CELLS_MAX {
            return Ok(Change::Overwrites);
        }
        gaps::timestamps(late, &mut self.timestamps, &mut self.scratch).map_err(malformed)?;
        let block = (run.family, run.start);
        let needs_list = match self.gaps.get(&block) {
            Some((first_row, _)) => *first_row != run.rows.start,
            None => self.gaps.len() < GAP_LISTS_MAX,
        };
        if needs_list {
            let gaps = Gaps::decode(runs.get(run, KIND_GAPS)?.unwrap_or_default()).map_err(malformed)?;
            self.gaps.insert(block, (run.rows.start.clone(), gaps));
        }
        let times = block_times(run.start, target.block_micros);
        if (self.gaps.get(&block)).is_some_and(|(_, gaps)| gaps.are_free(target.row, &self.timestamps, times)) {
            return Ok(Change::Adds);
        }
        target.place.read_sealed(blocks, &mut self.sealed)?;
        self.additions
            .reduce(&self.sealed, late, &self.timestamps)
            .map_err(malformed)
    }
}
