//! Deliberately faulty logic for this crate's mutants; see [`tidemark_runtime::mutants`].

use crate::api::EngineError;
use crate::gc::policy::{GcPolicy, Pass};
use crate::gc::sweep::Edit;
use crate::key::{self, DIGEST_BYTES, EntryKind, VALUE_LIVE};
use tidemark_base::CommitTs;
use tidemark_base::commit_ts::COMMIT_TS_BYTES;

/// `TieByArrival`: deletes the key ranges `[from, to)` of cells that differ from this one only in the region of their
/// commit timestamp, so that the last arrival wins.
pub(crate) fn ties(key: &[u8], value: &[u8], mut delete: impl FnMut(Vec<u8>, Vec<u8>)) {
    const REGION_BYTES: usize = 2;
    if value.first() != Some(&VALUE_LIVE) {
        return;
    }
    let at = key.len() - DIGEST_BYTES - REGION_BYTES;
    let (hlc, own) = (&key[..at], &key[..at + REGION_BYTES]);
    let after_own = [own, &[0xff; DIGEST_BYTES + 1]].concat();
    let after_all = [hlc, &[0xff; REGION_BYTES + DIGEST_BYTES + 1]].concat();
    delete(hlc.to_vec(), own.to_vec());
    delete(after_own, after_all);
}

/// `CompactionRestamps`: rewrites a cell that survives GC with a commit timestamp one second after the purge horizon.
pub(crate) fn bump_commit_ts(
    policy: &GcPolicy,
    key: &[u8],
    value: &[u8],
    mut emit: impl FnMut(Edit) -> Result<(), EngineError>,
) -> Result<(), EngineError> {
    let tail = key::escaped_len(key).and_then(|row| key::parse_tail(&key[row..]));
    let (Ok(EntryKind::Cell { commit_ts, .. }), Pass::Sweep) = (tail.map(|t| t.kind), policy.context.pass) else {
        return Ok(());
    };
    let safe = policy.context.purge_horizon;
    if commit_ts > safe {
        return Ok(());
    }
    let bumped = CommitTs {
        hlc: safe.hlc.after_ms(1_000),
        ..commit_ts
    };
    let (head, digest) = key.split_at(key.len() - DIGEST_BYTES);
    let new_key = [
        &head[..head.len() - COMMIT_TS_BYTES],
        &bumped.encode().map(|byte| !byte),
        digest,
    ]
    .concat();
    emit(Edit::Move(new_key, value.to_vec()))?;
    emit(Edit::Delete(key.to_vec()))
}
