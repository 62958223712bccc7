//! Commit deadlines (ADR 20). INV-22: no write gets a commit timestamp after its deadline.
//!
//! A request can be delayed without bound in a socket, a queue or a frozen process, long after its client has given up.
//! Conflicts are decided by commit timestamps, so the deadline is compared with the timestamp rather than a clock.

use crate::propose::timestamps::TimestampAllocator;
use crate::shared::Shared;
use tidemark_base::{CommitTs, Error, ErrorKind, Reason, Result};
use tidemark_runtime::mutant;

/// Reserves `count` consecutive commit timestamps and returns the first, unless the last would be after `deadline_ms`.
pub(crate) fn commit_ts_by(
    deadline_ms: Option<u64>,
    count: usize,
    timestamps: &mut TimestampAllocator,
    shared: &Shared,
) -> Result<CommitTs> {
    let Some(deadline_ms) = mutant!(ExpiredWriteCommitted => None, else deadline_ms) else {
        return timestamps.commit_ts(count);
    };
    let check = |commit_ms: u64| {
        if commit_ms <= deadline_ms {
            return Ok(());
        }
        // The response then reports a time from which the client can compute a deadline that this tablet accepts.
        shared.clock_verdict.record_commit_ms(commit_ms);
        Err(expired(commit_ms - deadline_ms))
    };
    // Reserving postpones the next closed timestamp, so a series of expired writes must not reserve anything. An
    // untrusted clock proves no expiry, and is reported by the allocator.
    if shared.clock_distrust().is_none() {
        check(timestamps.last_hlc().ms().max(shared.clock_verdict.commit_ms()))?;
    }
    let first = timestamps.commit_ts(count)?;
    // The process may have been paused since the first check.
    check(timestamps.last_hlc().ms())?;
    Ok(first)
}

fn expired(late_ms: u64) -> Error {
    let text =
        format!("the write reached the tablet's leader {late_ms} ms after its commit deadline and has no effect");
    Error::new(ErrorKind::Busy, Reason::WriteExpired, text).action("retry with a new commit deadline")
}
