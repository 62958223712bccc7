//! Finds what late parts add to a sealed time block, so that its summary can be extended instead of rebuilt.
//!
//! ```text
//! sealed   t=1 20.5   t=2 20.6
//! late     t=3 20.4     a new cell: it is added
//!          t=2 20.6     a replay: nothing is added
//!          t=2 99.0     an overwrite, if it was committed later: no minimum or maximum can be taken back
//! ```

use super::limits::CELLS_MAX;
use super::parts::Parts;
use super::pieces::{cells_bound, for_each_unit};
use super::{Arena, ColumnSet, InlineValue, Merger, Point};
use bytes::Bytes;
use tidemark_base::codec::Malformed;

/// How late parts change the visible cells of a time block.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// The late parts add cells, and now hold exactly the added cells. There may be none.
    Adds,
    /// The late parts may replace a value.
    Overwrites,
}

/// Compares time blocks. Reuse it to avoid reallocating its buffers.
#[derive(Default)]
pub(crate) struct Additions {
    timestamps: Vec<i64>,
    merger: Merger,
}

impl Additions {
    /// Removes from `late` the cells that change nothing. `times` are the sorted timestamps of `late`.
    pub(crate) fn reduce(&mut self, sealed: &Parts, late: &mut Parts, times: &[i64]) -> Result<Change, Malformed> {
        debug_assert!(times.is_sorted(), "the timestamps are not sorted");
        if !self.has_any(sealed, times)? {
            return Ok(Change::Adds);
        }
        if sealed.iter().map(cells_bound).sum::<usize>() > CELLS_MAX {
            return Ok(Change::Overwrites);
        }
        let mut old = self.merger.union(sealed.iter())?;
        let mut new = self.merger.union(late.iter())?;
        // The read that takes the blocks instead reports a conflict.
        if old.retain_winners().is_err() || new.retain_winners().is_err() {
            return Ok(Change::Overwrites);
        }
        let mut overwrites = false;
        new.retain(|qualifier, point, value, arena| {
            let Some((old_point, old_value)) = cell_at(&old, qualifier, point.timestamp) else {
                return true;
            };
            overwrites |= point.commit_ts >= old_point.commit_ts && !are_equal(value, arena, old_value, old.arena());
            false
        });
        if overwrites {
            return Ok(Change::Overwrites);
        }
        late.clear();
        if !new.is_empty() {
            late.push(&self.merger.encode(&new));
        }
        Ok(Change::Adds)
    }

    fn has_any(&mut self, sealed: &Parts, times: &[i64]) -> Result<bool, Malformed> {
        let mut is_shared = false;
        for part in sealed.iter() {
            for_each_unit(part, |unit| {
                unit.timestamps(&mut self.timestamps)?;
                is_shared |= self.timestamps.iter().any(|at| times.binary_search(at).is_ok());
                Ok(())
            })?;
        }
        Ok(is_shared)
    }
}

/// `block` without the entries that `stored` has; `None` if nothing is left. A large time block is compared only as
/// bytes, so the result may still repeat entries.
pub(crate) fn subtract(merger: &mut Merger, block: &Bytes, stored: &Parts) -> Result<Option<Bytes>, Malformed> {
    if stored.iter().any(|part| part == block) {
        return Ok(None);
    }
    if stored.iter().chain([&block[..]]).map(cells_bound).sum::<usize>() > 2 * CELLS_MAX {
        return Ok(Some(block.clone()));
    }
    let old = merger.union(stored.iter())?;
    let mut new = merger.union([&block[..]])?;
    new.retain(|qualifier, point, value, arena| {
        let Some(column) = old.find(qualifier).map(|at| &old.columns()[at]) else {
            return true;
        };
        let found = column
            .points
            .binary_search_by_key(&point, |at| old.points()[*at as usize]);
        !found.is_ok_and(|at| are_equal(value, arena, column.values[at], old.arena()))
    });
    Ok((!new.is_empty()).then(|| merger.encode(&new).into()))
}

/// The cell at a coordinate, in a set without overwritten ones.
fn cell_at(set: &ColumnSet, qualifier: &[u8], timestamp: i64) -> Option<(Point, InlineValue)> {
    let column = &set.columns()[set.find(qualifier)?];
    let point = |at: &u32| set.points()[*at as usize];
    let at = column.points.binary_search_by_key(&timestamp, |at| point(at).timestamp);
    at.ok().map(|at| (point(&column.points[at]), column.values[at]))
}

fn are_equal(a: InlineValue, arena_of_a: &Arena, b: InlineValue, arena_of_b: &Arena) -> bool {
    a.with_bytes(arena_of_a, |a| b.with_bytes(arena_of_b, |b| a == b))
}
