//! The request ID that travels with a write, so that a retry in another region takes effect once (O11).
//!
//! ```text
//! request ID  := id(16)                                                                  kind 1: a batch
//!              | id(16) | expiry_ms u64 | request_ids_max u32 | request u64 | outcome u8  kind 2: a conditional write
//! outcome     := 0 not matched | 1 matched | 2 the cells of the row
//! ```
//! The enclosing format carries the kind, 0 without a request ID. The response of a read-modify-write consists of the
//! cells that it wrote, so the peer rebuilds it from the row. Shipping it would double the largest record.

use crate::apply::idempotency::{RequestId, RequestIdParams};
use crate::command::response::{self, OwnedCell};
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{MutationRef, RowRef};

/// The request ID of a write in the feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteRequestId {
    /// The request ID of a client's batch. The record has all rows of the batch between its smallest and greatest key.
    Batch(RequestId),
    /// The request ID of a conditional write. The record has its one row.
    Conditional(ConditionalRequestId),
}

/// What a peer needs to respond to the retry of a conditional write (INV-78).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConditionalRequestId {
    pub(crate) params: RequestIdParams,
    /// The hash of the request.
    pub(crate) request: u64,
    /// The result of a check-and-mutate; `None` if the response consists of the cells that were written.
    pub(crate) matched: Option<bool>,
}

impl ConditionalRequestId {
    pub(crate) fn get(r: &mut Reader<'_>) -> Result<ConditionalRequestId, Malformed> {
        Ok(ConditionalRequestId {
            params: RequestIdParams::get(r)?,
            request: r.u64()?,
            matched: match r.u8()? {
                0 => Some(false),
                1 => Some(true),
                2 => None,
                _ => return Err(Malformed("unknown outcome of a conditional write")),
            },
        })
    }

    /// The response of the operation that wrote `row`.
    pub(crate) fn response(&self, row: &RowRef<'_>) -> Bytes {
        if let Some(matched) = self.matched {
            return response::ok(&[u8::from(matched)]);
        }
        let cells: Vec<OwnedCell> = match row {
            RowRef::Mutation { mutations, .. } => mutations.clone().filter_map(written_cell).collect(),
            RowRef::RangeDelete { .. } => Vec::new(),
        };
        response::ok(&response::encode_cells(&cells))
    }
}

fn written_cell(mutation: MutationRef<'_>) -> Option<OwnedCell> {
    match mutation {
        MutationRef::Put {
            family,
            qualifier,
            timestamp,
            value,
        } => Some(OwnedCell {
            family,
            qualifier: Bytes::copy_from_slice(qualifier),
            timestamp,
            value: Bytes::copy_from_slice(value),
        }),
        MutationRef::Delete { .. } => None,
    }
}

pub(crate) fn kind(request_id: Option<WriteRequestId>) -> u8 {
    match request_id {
        None => 0,
        Some(WriteRequestId::Batch(_)) => 1,
        Some(WriteRequestId::Conditional(_)) => 2,
    }
}

pub(crate) fn put(out: &mut Vec<u8>, request_id: Option<WriteRequestId>) {
    match request_id {
        None => {}
        Some(WriteRequestId::Batch(request_id)) => out.extend_from_slice(&request_id),
        Some(WriteRequestId::Conditional(request_id)) => {
            request_id.params.put(out);
            out.extend_from_slice(&request_id.request.to_le_bytes());
            out.push(request_id.matched.map_or(2, u8::from));
        }
    }
}

pub(crate) fn get(kind: u8, r: &mut Reader<'_>) -> Result<Option<WriteRequestId>, Malformed> {
    let request_id = match kind {
        0 => return Ok(None),
        1 => WriteRequestId::Batch(r.array()?),
        2 => WriteRequestId::Conditional(ConditionalRequestId::get(r)?),
        _ => return Err(Malformed::NEWER),
    };
    Ok(Some(request_id))
}
