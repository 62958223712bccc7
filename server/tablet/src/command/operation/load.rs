//! The load command: stores cells of a backup (ADR 68).
//!
//! ```text
//! load := 0x14 | commit_ts(14) | entry batch slice
//! ```
//! The purge horizon of a table that was created for a restore does not move until that ends. In any other table, the
//! cells are below the horizon. R12 still holds in effect while the tablet has never had a tombstone or a
//! peer: garbage collection has then dropped only overwritten and evicted cells, which no cell can make visible again.

use crate::apply::context::ApplyContext;
use crate::apply::state::TabletState;
use crate::command::codec::{get_commit_ts, get_entry_batch, put_commit_ts};
use crate::command::response;
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice};
use tidemark_base::{CommitTs, Error, ErrorKind, Reason};
use tidemark_consensus::StateMachineFault;
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_records::change_gap::Cause;

pub(crate) const KIND: u8 = 20;

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Load {
    pub(crate) commit_ts: CommitTs,
    pub(crate) cells: EntryBatch,
}

pub(crate) fn encode(command: &Load) -> Bytes {
    let mut out = Vec::with_capacity(command.cells.bytes().len() + 24);
    out.push(KIND);
    put_commit_ts(&mut out, command.commit_ts);
    put_slice(&mut out, command.cells.bytes());
    out.into()
}

pub(crate) fn decode(whole: &Bytes, r: &mut Reader<'_>) -> Result<Load, Malformed> {
    Ok(Load {
        commit_ts: get_commit_ts(r)?,
        cells: get_entry_batch(whole, r)?,
    })
}

/// Rejects cells that a purged tombstone could have covered, or that a peer would never get.
pub(crate) fn admit(state: &TabletState) -> Result<(), Error> {
    let was_linked = state.has_peers() || !state.sync.peers.is_empty() || state.epoch() > 0;
    let keeps_tombstones = state.schema.as_ref().is_some_and(|schema| schema.restore.is_some());
    if !was_linked && (keeps_tombstones || state.recent_deletes.has_only_first_limits()) {
        return Ok(());
    }
    let message = "a backup can only be loaded into a table that has had no peer, delete or change of retention";
    let error = Error::new(ErrorKind::FailedPrecondition, Reason::RequestInvalid, message);
    Err(error.action("restore into a new table"))
}

pub(crate) fn apply(command: Load, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    ctx.record_local_commit_ts(command.commit_ts, 1)?;
    if let Err(error) = admit(ctx.state) {
        ctx.feed_closed_timestamp(command.commit_ts);
        return Ok(response::failed(&error));
    }
    ctx.import(&command.cells)?;
    let CommitTs { region, hlc, .. } = command.commit_ts;
    ctx.log_entries(Cause::Restore, region, hlc, &command.cells)?;
    ctx.state.apply_state.forget_before(command.commit_ts.hlc);
    Ok(response::ok(&[]))
}
