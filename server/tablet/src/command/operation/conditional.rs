//! The conditional command: the results of conditional writes that the leader has evaluated (ADR 65).
//!
//! ```text
//! conditional   := 0x02 | read_index u64 | closed commit_ts(14) | writes varint, n x write
//! write         := commit_ts(14) | request ID of kind 2 (peer/write_request_id.rs) | has_row u8 | [batch slice]
//! response body := applied u8
//! ```
//! INV-101: the writes are applied only if the command directly follows `read_index`, the last entry that the leader
//! had applied when it evaluated them. Otherwise nothing is written, and the leader evaluates them again. Apply reads
//! no cell and knows no filter. `closed` is the last commit timestamp that the leader assigned to any of the attempts.

use crate::apply::context::ApplyContext;
use crate::command::codec::{get_batch, get_commit_ts, put_commit_ts};
use crate::command::response;
use crate::peer::write_request_id::{self, ConditionalRequestId, WriteRequestId};
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::{CommitTs, PackedBatch, WriteKind};
use tidemark_consensus::StateMachineFault;

pub(crate) const KIND: u8 = 2;
/// The response body of a command that has taken effect.
pub(crate) const APPLIED: &[u8] = &[1];

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Conditional {
    pub(crate) read_index: u64,
    pub(crate) closed: CommitTs,
    /// The decided writes, in ascending order of their commit timestamps.
    pub(crate) writes: Vec<Decided>,
}

/// The result of one conditional write.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Decided {
    pub(crate) commit_ts: CommitTs,
    pub(crate) request_id: ConditionalRequestId,
    /// One row in normal form, with its final timestamps. `None` if the chosen branch is empty.
    pub(crate) row: Option<PackedBatch>,
}

impl Decided {
    /// The response to the request, and to its retries.
    pub(crate) fn response(&self) -> Bytes {
        match self.row.as_ref().and_then(|batch| batch.rows().next()) {
            Some(row) => self.request_id.response(&row),
            None => response::ok(&[u8::from(self.request_id.matched == Some(true))]),
        }
    }

    /// The encoded and the expanded size of its row.
    pub(crate) fn sizes(&self) -> (usize, usize) {
        let row = self.row.as_ref();
        row.map_or((0, 0), |row| (row.bytes().len(), row.expanded_bytes()))
    }
}

pub(crate) fn encode(command: &Conditional) -> Bytes {
    let mut out = vec![KIND];
    out.extend_from_slice(&command.read_index.to_le_bytes());
    put_commit_ts(&mut out, command.closed);
    put_varint(&mut out, command.writes.len() as u64);
    for write in &command.writes {
        put_commit_ts(&mut out, write.commit_ts);
        write_request_id::put(&mut out, Some(WriteRequestId::Conditional(write.request_id)));
        out.push(u8::from(write.row.is_some()));
        if let Some(row) = &write.row {
            put_slice(&mut out, row.bytes());
        }
    }
    out.into()
}

pub(crate) fn decode(whole: &Bytes, r: &mut Reader<'_>) -> Result<Conditional, Malformed> {
    let (read_index, closed, mut writes) = (r.u64()?, get_commit_ts(r)?, Vec::new());
    for _ in 0..r.length(whole.len(), "too many writes")? {
        let (commit_ts, request_id) = (get_commit_ts(r)?, ConditionalRequestId::get(r)?);
        let row = match r.u8()? {
            0 => None,
            1 => Some(get_batch(whole, r)?),
            _ => return Err(Malformed("the row flag must be 0 or 1")),
        };
        if row
            .as_ref()
            .is_some_and(|row| row.rows_len() != 1 || row.has_server_timestamps())
        {
            return Err(Malformed("not a single row with its timestamps"));
        }
        writes.push(Decided {
            commit_ts,
            request_id,
            row,
        });
    }
    Ok(Conditional {
        read_index,
        closed,
        writes,
    })
}

pub(crate) fn apply(command: Conditional, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    let Conditional { closed, writes, .. } = &command;
    let is_current = ctx.state.applied.position.map_or(0, |before| before.index) == command.read_index;
    let outcome = ctx.check_fence(WriteKind::Conditional, *closed).map(|()| is_current);
    let writes = if outcome == Ok(true) { &writes[..] } else { &[] };
    for write in writes {
        ctx.record_local_commit_ts(write.commit_ts, 1)?;
        if let Some(row) = &write.row {
            ctx.put_conditional_row(row, write.commit_ts, write.request_id)?;
        }
        let ConditionalRequestId { params, request, .. } = &write.request_id;
        ctx.store_response(params, *request, write.commit_ts.ms(), &write.response());
    }
    let last = writes.last().filter(|last| last.commit_ts == *closed);
    if last.is_none() {
        ctx.record_local_commit_ts(*closed, 1)?;
    }
    if last.is_none_or(|last| last.row.is_none()) {
        ctx.feed_closed_timestamp(*closed);
    }
    Ok(match outcome {
        Ok(applied) => response::ok(&[u8::from(applied)]),
        Err(error) => response::failed(&error),
    })
}
