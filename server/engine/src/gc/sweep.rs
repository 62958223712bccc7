//! The GC sweep: runs the policy over all entries of a tablet and emits edits in a crash-safe order.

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
    /// Replace the value at this key with a dead marker.
    Strip(Vec<u8>),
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
    /// Range tombstones must be kept, because they may cover retained cells of unknown families.
    pub(crate) ranges_needed: bool,
}

/// Runs the policy over every entry and passes the resulting edits to `apply`.
///
/// A tombstone's deletion is emitted after all other edits of its row. Whichever prefix of the edits becomes visible or
/// durable, no cell outlives the tombstone that covers it.
pub(crate) fn sweep<S: EntryIterator>(
    mut iter: S,
    policy: &mut GcPolicy,
    mut apply: impl FnMut(Edit, FamilyId, Placement) -> Result<(), EngineError>,
) -> Result<SweepTotals, EngineError> {
    let mut totals = SweepTotals::default();
    let mut tombstones: Vec<Vec<u8>> = Vec::new();
    let mut row = Vec::new();
    iter.seek(&[]);
    while let Some((key, value)) = iter.entry() {
        if row.is_empty() || !key.starts_with(&row) {
            end_row(policy, &mut tombstones, &mut totals, &mut apply)?;
            let length = key::escaped_len(key).map_err(|e| iter.corruption(e.to_string()))?;
            row.clear();
            row.extend_from_slice(&key[..length]);
        }
        let placement = iter.placement();
        let decision = policy.decide(key, value);
        let mut emit = |edit| apply(edit, policy.family(), placement);
        match decision {
            GcDecision::Keep if mutant!(CompactionRestamps) => mutants::bump_commit_ts(policy, key, value, emit)?,
            GcDecision::Keep if iter.misplaced(policy.family()) => {
                totals.edits += 1;
                emit(Edit::Move(key.to_vec(), value.to_vec()))?;
            }
            GcDecision::Keep => {}
            GcDecision::Strip => {
                totals.edits += 1;
                emit(Edit::Strip(key.to_vec()))?;
            }
            GcDecision::Drop if is_tombstone(value) => tombstones.push(key.to_vec()),
            GcDecision::Drop | GcDecision::Purge => {
                match is_tombstone(value) {
                    true => totals.tombstones_dropped += 1,
                    false => totals.cells_dropped += 1,
                }
                totals.edits += 1;
                emit(Edit::Delete(key.to_vec()))?;
            }
        }
        iter.next();
    }
    iter.status()?;
    end_row(policy, &mut tombstones, &mut totals, &mut apply)?;
    Ok(totals)
}

fn is_tombstone(value: &[u8]) -> bool {
    value.first() == Some(&key::VALUE_TOMBSTONE)
}

fn end_row(
    policy: &mut GcPolicy,
    tombstones: &mut Vec<Vec<u8>>,
    totals: &mut SweepTotals,
    apply: &mut impl FnMut(Edit, FamilyId, Placement) -> Result<(), EngineError>,
) -> Result<(), EngineError> {
    if policy.take_covers_unknown_family() {
        totals.ranges_needed = true;
        tombstones.clear();
    }
    for tombstone in tombstones.drain(..) {
        totals.tombstones_dropped += 1;
        totals.edits += 1;
        apply(Edit::Delete(tombstone), FamilyId(0), Placement::CELL)?;
    }
    Ok(())
}
