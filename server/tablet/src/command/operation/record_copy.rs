//! The record-copy command: stores how far this tablet has been copied to a peer, so that any leader can resume.

use crate::apply::context::ApplyContext;
use crate::command::{cold, response};
use crate::sync::state::CURSOR_BYTES_MAX;
use bytes::Bytes;
use std::sync::Arc;
use tidemark_base::RegionId;
use tidemark_base::codec::Malformed;
use tidemark_records::cold_command::{self, Operation};
use tidemark_records::{CopyProgress, field};

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RecordCopy {
    /// The sync round that the copy belongs to. The command fails if the tablet is not in this round.
    pub(crate) round: u64,
    pub(crate) peer: RegionId,
    pub(crate) progress: CopyProgress,
}

pub(crate) fn encode(command: &RecordCopy) -> Bytes {
    cold::encode(Operation::RecordCopy(cold_command::RecordCopy {
        round: command.round,
        peer: command.peer.0.into(),
        progress: Some(command.progress.clone()),
    }))
}

pub(crate) fn decode(record: cold_command::RecordCopy) -> Result<RecordCopy, Malformed> {
    let progress = record.progress.ok_or(Malformed("the progress is missing"))?;
    field::ensure(progress.cursor.len() <= CURSOR_BYTES_MAX, "copy cursor too long")?;
    Ok(RecordCopy {
        round: record.round,
        peer: field::region(record.peer)?,
        progress,
    })
}

pub(crate) fn apply(command: RecordCopy, ctx: &mut ApplyContext<'_>) -> Bytes {
    let mut status = match ctx.state.sync.in_round(command.round) {
        Ok(status) => status.clone(),
        Err(error) => return response::failed(&error),
    };
    let known = Arc::make_mut(&mut status).copies.entry(command.peer).or_default();
    // A finished copy must stay finished, because this region may already have reported to the sync round that its
    // copies are done. An unfinished copy may move back, because every recorded position is safe to resume from.
    if !known.done {
        *known = command.progress;
        ctx.update_sync(|sync| sync.round = Some(status));
    }
    response::ok(&[])
}
