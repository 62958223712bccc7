//! The closed-timestamp command: promises that no further local write will commit at or below a commit timestamp (ADR
//! 3).
//!
//! ```text
//! closed timestamp := 0x06 | commit_ts(14)
//! ```
//! If the table has peers, it also becomes a feed record, so that their watermarks advance while the tablet is idle.
//! Without peers it only advances the log clock, which garbage collection uses for expiry (`apply/log_clock.rs`).

use crate::apply::context::ApplyContext;
use crate::command::codec::{get_commit_ts, put_commit_ts};
use crate::command::response;
use bytes::Bytes;
use tidemark_base::CommitTs;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_consensus::StateMachineFault;

pub(crate) const KIND: u8 = 6;

/// The decoded command.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ClosedTimestamp {
    pub(crate) commit_ts: CommitTs,
}

pub(crate) fn encode(commit_ts: CommitTs) -> Bytes {
    let mut out = vec![KIND];
    put_commit_ts(&mut out, commit_ts);
    out.into()
}

pub(crate) fn decode(r: &mut Reader<'_>) -> Result<ClosedTimestamp, Malformed> {
    Ok(ClosedTimestamp {
        commit_ts: get_commit_ts(r)?,
    })
}

pub(crate) fn apply(command: ClosedTimestamp, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    ctx.record_local_commit_ts(command.commit_ts, 1)?;
    ctx.feed_closed_timestamp(command.commit_ts);
    ctx.evict_batch_request_ids();
    Ok(response::ok(&[]))
}
