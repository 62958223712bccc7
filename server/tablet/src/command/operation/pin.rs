//! The pin command: stops the purge horizon for a while, so that reads as of a later cut are exact (R25). It also
//! closes a timestamp.
//!
//! ```text
//! pin := 0x0d | commit_ts(14) | until_hlc u64
//! ```
//! The pin ends by itself when the GC safe point passes `until_hlc`.

use crate::apply::context::ApplyContext;
use crate::command::codec::{get_commit_ts, put_commit_ts};
use crate::command::response;
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{CommitTs, Hlc};
use tidemark_consensus::StateMachineFault;

pub(crate) const KIND: u8 = 13;
/// A caller with a wrong clock must not stop garbage collection for longer than a day.
const PIN_MS_MAX: u64 = 24 * 3_600 * 1_000;

/// The decoded command.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Pin {
    pub(crate) commit_ts: CommitTs,
    pub(crate) until_hlc: Hlc,
}

pub(crate) fn encode(command: Pin) -> Bytes {
    let mut out = vec![KIND];
    put_commit_ts(&mut out, command.commit_ts);
    out.extend_from_slice(&command.until_hlc.0.to_le_bytes());
    out.into()
}

pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Pin, Malformed> {
    Ok(Pin {
        commit_ts: get_commit_ts(r)?,
        until_hlc: Hlc(r.u64()?),
    })
}

/// The response is the closed hlc.
pub(crate) fn apply(command: Pin, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    ctx.record_local_commit_ts(command.commit_ts, 1)?;
    ctx.feed_closed_timestamp(command.commit_ts);
    let until_hlc = command.until_hlc.min(command.commit_ts.hlc.after_ms(PIN_MS_MAX));
    ctx.update_sync(|sync| sync.pinned_until_hlc = sync.pinned_until_hlc.max(until_hlc));
    Ok(response::ok(&command.commit_ts.hlc.0.to_le_bytes()))
}
