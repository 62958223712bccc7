//! The GC sweep: runs the policy over the entries of an iterator and emits edits in a crash-safe order.

use crate::api::EngineError;
use crate::gc::policy::{GcDecision, GcPolicy};
use crate::key;
use crate::mutants;
use crate::read::iterator::{EntryIterator, Placement};
use tidemark_base::FamilyId;
use tidemark_runtime::mutant;

/// One change made by a sweep.
#[derive(Debug)]
pub(crate) enum Edit {
    /// Delete the entry with this key.
    Delete(Vec<u8>),
    /// Rewrite the entry with this key and value in the column family where it now belongs.
    Move(Vec<u8>, Vec<u8>),
}

/// The totals of a sweep.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SweepTotals {
    pub(crate) cells_dropped: u64,
    pub(crate) tombstones_dropped: u64,
    /// Edits of any kind.
    pub(crate) edits: u64,
    /// The uncompressed size of the cell records that were deleted or moved.
    pub(crate) cell_bytes: u64,
    /// The uncompressed size of the values that were deleted from series records.
    pub(crate) series_bytes: u64,
}

impl SweepTotals {
    pub(crate) fn add(&mut self, other: SweepTotals) {
        self.cells_dropped += other.cells_dropped;
        self.tombstones_dropped += other.tombstones_dropped;
        self.edits += other.edits;
        self.cell_bytes += other.cell_bytes;
        self.series_bytes += other.series_bytes;
    }

    fn count_edit(&mut self, key: &[u8], value: &[u8], placement: Placement) {
        self.edits += 1;
        self.cell_bytes += u64::from(placement.cell) * (key.len() + value.len()) as u64;
        self.series_bytes += u64::from(placement.series) * value.len() as u64;
    }
}

/// Runs the policy over every entry from `start` on and passes the resulting edits to `apply`.
///
/// Whichever prefix of the edits becomes visible or durable, reads are unchanged (INV-14). A cell that may have evicted
/// others is deleted after them, and a tombstone after the cells of its row. Range entries go last, and are left to the
/// caller: see [`GcPolicy::obsolete_ranges`].
pub(crate) fn sweep<S: EntryIterator>(
    mut iter: S,
    start: &[u8],
    policy: &mut GcPolicy,
    mut apply: impl FnMut(Edit, FamilyId, Placement) -> Result<(), EngineError>,
) -> Result<SweepTotals, EngineError> {
    let mut totals = SweepTotals::default();
    // The deferred deletions of the current row form a stack, because they must run against key order.
    let mut deferred: Vec<Deferred> = Vec::new();
    iter.seek(start);
    while let Some((key, value)) = iter.entry() {
        while let Some(due) = deferred.pop_if(|last| !key.starts_with(&last.key[..last.scope_len])) {
            apply(Edit::Delete(due.key), due.family, due.placement)?;
        }
        let decision = policy.decide(key);
        let (family, placement) = (policy.family(), iter.placement());
        let mut emit = |edit| apply(edit, family, placement);
        let mut defer = |scope_len| {
            deferred.push(Deferred {
                key: key.to_vec(),
                scope_len,
                family,
                placement,
            })
        };
        match decision {
            GcDecision::Keep if mutant!(CompactionRestamps) => mutants::bump_commit_ts(policy, key, value, emit)?,
            GcDecision::Keep if iter.misplaced(family) => {
                totals.count_edit(key, value, placement);
                emit(Edit::Move(key.to_vec(), value.to_vec()))?;
            }
            GcDecision::Keep => {}
            GcDecision::Drop => emit(Edit::Delete(key.to_vec()))?,
            GcDecision::DropAfterColumn => defer(key::column_of(key).len()),
            GcDecision::DropAfterRow => defer(key::escaped_len(key).map_err(|e| iter.corruption(e.to_string()))?),
        }
        if decision != GcDecision::Keep {
            totals.count_edit(key, value, placement);
            match value.first() {
                Some(&key::VALUE_TOMBSTONE) => totals.tombstones_dropped += 1,
                _ => totals.cells_dropped += 1,
            }
        }
        iter.next();
    }
    iter.status()?;
    while let Some(due) = deferred.pop() {
        apply(Edit::Delete(due.key), due.family, due.placement)?;
    }
    Ok(totals)
}

/// A deletion that waits until the sweep has left a row or column.
struct Deferred {
    key: Vec<u8>,
    /// The length of the key prefix of that row or column.
    scope_len: usize,
    family: FamilyId,
    placement: Placement,
}
