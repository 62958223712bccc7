//! The resend command: stores a peer's rows that a client has brought, because that peer may never ship them (ADR 82).
//!
//! ```text
//! resend := 0x15 | link u64 | feed record of kind 1, with offsets (peer/feed.rs)
//! ```
//! INV-124: the entries are exactly those that the peer's feed has. So they lose to whatever followed them, and the
//! feed's own copy adds nothing (R3). East commits these, and is lost before it has shipped any:
//!
//! ```text
//! commit   where   entry                     west shows
//! 10       east    put a=1, b=1, c=1         nothing
//! 20       east    put b=2, by another       nothing
//! 30       west    delete c                  nothing
//! 10       west    the resent put            a=1, b=1
//!          west    east's feed, days later   a=1, b=2
//! ```
//! No cursor moves, so the rows stay above the GC safe point until the feed has brought them too (R12). They are
//! counted, and listed as late writes, only then.

use crate::apply::context::ApplyContext;
use crate::command::operation::remote::linked;
use crate::command::response;
use crate::error::family_not_found;
use crate::peer::feed::{FeedEntry, at_offset, encode_write};
use crate::peer::quarantine::unknown_family;
use bytes::Bytes;
use std::sync::Arc;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{CommitTs, Error, PackedBatch, RowRange, RowRef, TableSchema};
use tidemark_consensus::StateMachineFault;
use tidemark_runtime::mutant;

pub(crate) const KIND: u8 = 21;

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Resend {
    link: u64,
    first: CommitTs,
    /// Of each row's hlc from `first`.
    offsets: Vec<u32>,
    pub(crate) batch: PackedBatch,
}

impl Resend {
    /// The command for the rows in `range`, if there are any. A batch with a range delete is never signed.
    pub(crate) fn part(link: u64, first: CommitTs, batch: &PackedBatch, range: &RowRange) -> Option<Resend> {
        let is_inside = |row: &RowRef<'_>| matches!(row, RowRef::Mutation { row, .. } if range.contains(row));
        let inside = (0..).zip(batch.rows()).filter(|(_, row)| is_inside(row));
        let offsets: Vec<u32> = inside.map(|(offset, _)| offset).collect();
        let batch = batch.subset(|index| offsets.binary_search(&(index as u32)).is_ok())?;
        Some(Resend {
            link,
            first,
            offsets,
            batch,
        })
    }
}

pub(crate) fn encode(command: &Resend) -> Bytes {
    let record = encode_write(command.first, Some(&command.offsets), None, &command.batch);
    [&[KIND][..], &command.link.to_le_bytes(), &record].concat().into()
}

pub(crate) fn decode(whole: &Bytes, r: &mut Reader<'_>) -> Result<Resend, Malformed> {
    let link = r.u64()?;
    match FeedEntry::decode(&whole.slice_ref(r.take(r.remaining())?))? {
        FeedEntry::Write {
            first,
            offsets: Some(offsets),
            request_id: None,
            batch,
        } if !batch.has_server_timestamps() => Ok(Resend {
            link,
            first,
            offsets,
            batch,
        }),
        _ => Err(Malformed("not rows with their offsets and timestamps")),
    }
}

pub(crate) fn apply(command: Resend, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    let schema = match admit(&command, ctx) {
        Ok(schema) => schema,
        Err(error) => return Ok(response::failed(&error)),
    };
    ctx.settle_before(command.first)?;
    let origin = command.first.region;
    let received_hlc = ctx.state.publish(0).received_hlc(origin, &ctx.state.range);
    let mut newest = None;
    for (row, offset) in command.batch.rows().zip(&command.offsets) {
        let commit_ts = at_offset(command.first, u64::from(*offset));
        // The feed has brought this row, and a delete of it may have been purged since.
        if commit_ts.hlc <= received_hlc || commit_ts <= ctx.state.apply_state.purge_horizon {
            continue;
        }
        let commit_ts = mutant!(ResentRowRestamped => crate::mutants::restamp(ctx, commit_ts), else commit_ts);
        ctx.put_row(&row, commit_ts, &schema.dropped, false);
        newest = newest.max(Some(commit_ts));
    }
    if let Some(newest) = newest {
        ctx.state.record_entry(newest);
        let state = &mut ctx.state.apply_state;
        state.hlc_max = state.hlc_max.max(newest.hlc);
        // The tablet is no longer empty.
        state.rows_applied = state.rows_applied.max(1);
        // INV-51: if these rows are deleted here, a later copy must not take them for ones that never arrived.
        ctx.update_sync(|sync| sync.record_copied([(origin, newest.hlc)].into_iter()));
    }
    Ok(response::ok(&[]))
}

fn admit(command: &Resend, ctx: &ApplyContext<'_>) -> Result<Arc<TableSchema>, Error> {
    let schema = ctx.schema()?;
    linked(&schema, command.first.region, command.link)?;
    match command.batch.rows().find_map(|row| unknown_family(&schema, &row)) {
        Some(family) => Err(family_not_found(family)),
        None => Ok(schema),
    }
}
