//! The record-copy command: stores how far this tablet has been copied to a peer, so that any leader can resume.
//!
//! ```text
//! record copy := 0x0c | round u64 | peer u16 | progress (sync/state.rs)
//! ```

use crate::apply::context::ApplyContext;
use crate::command::response;
use crate::sync::state::CopyProgress;
use bytes::Bytes;
use std::sync::Arc;
use tidemark_base::RegionId;
use tidemark_base::codec::{Malformed, Reader};

pub(crate) const KIND: u8 = 12;

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RecordCopy {
    pub(crate) round: u64,
    pub(crate) peer: RegionId,
    pub(crate) progress: CopyProgress,
}

pub(crate) fn encode(command: &RecordCopy) -> Bytes {
    let mut out = vec![KIND];
    out.extend_from_slice(&command.round.to_le_bytes());
    out.extend_from_slice(&command.peer.0.to_le_bytes());
    command.progress.put(&mut out);
    out.into()
}

pub(crate) fn decode(r: &mut Reader<'_>) -> Result<RecordCopy, Malformed> {
    Ok(RecordCopy {
        round: r.u64()?,
        peer: RegionId(r.u16()?),
        progress: CopyProgress::read(r)?,
    })
}

pub(crate) fn apply(command: RecordCopy, ctx: &mut ApplyContext<'_>) -> Bytes {
    let mut status = match ctx.state.sync.in_round(command.round) {
        Ok(status) => status.clone(),
        Err(error) => return response::failed(&error),
    };
    let known = Arc::make_mut(&mut status).copies.entry(command.peer).or_default();
    // The region may already have reported that it is done. Any other position is safe to resume from.
    if !known.done {
        *known = command.progress;
        ctx.update_sync(|sync| sync.round = Some(status));
    }
    response::ok(&[])
}
