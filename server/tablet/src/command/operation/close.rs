//! Close: no local stamp at or below this one will be committed any more (ADR 3).
//!
//! ```text
//! close := 0x06 | stamp(14)
//! ```
//! With peers it is also a feed record, so that watermarks move while nothing is written. Without peers it moves the time of
//! the log, by which garbage collection knows what has expired (`time.rs`).

use crate::apply::context::Step;
use crate::command::codec::{get_commit_ts, put_commit_ts};
use crate::command::response;
use bytes::Bytes;
use tidemark_base::CommitTs;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_consensus::StateMachineFault;

pub(crate) const KIND: u8 = 6;

/// The decoded command.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Close {
    pub(crate) commit_ts: CommitTs,
}

pub(crate) fn encode(commit_ts: CommitTs) -> Bytes {
    let mut out = vec![KIND];
    put_commit_ts(&mut out, commit_ts);
    out.into()
}

pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Close, Malformed> {
    Ok(Close {
        commit_ts: get_commit_ts(r)?,
    })
}

pub(crate) fn apply(command: Close, step: &mut Step<'_>) -> Result<Bytes, StateMachineFault> {
    step.take_local_commit_timestamps(command.commit_ts, 1)?;
    step.feed_close(command.commit_ts);
    Ok(response::ok(&[]))
}
