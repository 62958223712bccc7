//! The pin command: stops the purge horizon for a while, so that reads as of a later cut are exact (R25). It also
//! closes a timestamp.
//!
//! The pin ends by itself when the GC safe point passes `until_hlc`.

use crate::apply::context::ApplyContext;
use crate::command::{cold, response};
use bytes::Bytes;
use tidemark_base::codec::Malformed;
use tidemark_base::{CommitTs, Hlc};
use tidemark_consensus::StateMachineFault;
use tidemark_records::cold_command::{self, Operation};
use tidemark_records::field;

/// A caller with a wrong clock must not stop garbage collection for longer than a day.
const PIN_MS_MAX: u64 = 24 * 3_600 * 1_000;

/// The decoded command.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Pin {
    pub(crate) commit_ts: CommitTs,
    pub(crate) until_hlc: Hlc,
}

pub(crate) fn encode(command: Pin) -> Bytes {
    cold::encode(Operation::Pin(cold_command::Pin {
        commit_ts: Some(command.commit_ts.into()),
        until_hlc: command.until_hlc.0,
    }))
}

pub(crate) fn decode(record: cold_command::Pin) -> Result<Pin, Malformed> {
    Ok(Pin {
        commit_ts: field::commit_ts(record.commit_ts)?,
        until_hlc: Hlc(record.until_hlc),
    })
}

/// The response is the closed hlc.
pub(crate) fn apply(command: Pin, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    ctx.record_local_commit_ts(command.commit_ts, 1)?;
    ctx.feed_closed_timestamp(command.commit_ts);
    let until_hlc = command.until_hlc.min(command.commit_ts.hlc.after_ms(PIN_MS_MAX));
    ctx.update_sync(|sync| sync.pinned_until_hlc = sync.pinned_until_hlc.max(until_hlc));
    Ok(response::number(command.commit_ts.hlc.0))
}
