//! The closed-timestamp command: promises that no further local write will commit at or below a commit timestamp (ADR
//! 3).
//!
//! If the table has peers, it also becomes a feed record, so that their watermarks advance while the tablet is idle.
//! Without peers it only advances the log clock, which garbage collection uses for expiry (`apply/log_clock.rs`).

use crate::apply::context::ApplyContext;
use crate::command::{cold, response};
use bytes::Bytes;
use tidemark_base::CommitTs;
use tidemark_consensus::StateMachineFault;
use tidemark_records::cold_command::Operation;

pub(crate) fn encode(commit_ts: CommitTs) -> Bytes {
    cold::encode(Operation::ClosedTimestamp(commit_ts.into()))
}

pub(crate) fn apply(commit_ts: CommitTs, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    ctx.record_local_commit_ts(commit_ts, 1)?;
    ctx.feed_closed_timestamp(commit_ts);
    ctx.evict_batch_request_ids();
    Ok(response::ok(&[]))
}
