//! The write command: one or more client batches in a single Raft entry (group commit).
//!
//! ```text
//! write      := 0x01 | batches varint (1..), n x (first commit_ts(14) | request ID | batch slice)
//! request ID := 0x00 | flags u8 | id(16)  flags = 1, plus 1 if the leader assigned timestamps, plus 2 if partial
//! ```
//! Each batch is the client's encoding, unchanged. Row `i` has the batch's first commit timestamp with `hlc + i`. A row
//! that is invalid under the schema at apply time fails individually; the rest of its batch is written. A row that
//! the tablet already holds under the batch's request ID succeeds without being written (`apply/batch_request_ids.rs`).
//! If the tablet holds different rows under the request ID, the whole batch fails. If the tablet is fenced, the whole
//! command fails (`fence.rs`).

use crate::apply::batch_request_ids::{KeyInterval, Origin};
use crate::apply::context::ApplyContext;
use crate::apply::fingerprint::Fingerprint;
use crate::apply::idempotency::RequestId;
use crate::command::codec::{get_batch, get_commit_ts, put_commit_ts};
use crate::command::response::{self, BatchOutcome, Failures};
use crate::error::{family_not_found, request_id_reused};
use crate::peer::feed::at_offset;
use crate::peer::quarantine::family_not_live;
use crate::peer::write_request_id::WriteRequestId;
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::{CommitTs, Error, PackedBatch, TableSchema, WriteKind};
use tidemark_consensus::StateMachineFault;
use tidemark_runtime::mutant;

pub(crate) const KIND: u8 = 1;

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Write {
    pub(crate) batches: Vec<ClientBatch>,
}

/// One client's batch in the command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ClientBatch {
    /// The commit timestamp of the first row.
    pub(crate) first: CommitTs,
    pub(crate) request_id: Option<RequestId>,
    /// The batch has a request ID, and the leader assigned some of its timestamps, so a retry has other ones.
    pub(crate) server_timestamps: bool,
    /// The batch has a request ID, and may omit mutations of an earlier attempt.
    pub(crate) partial: bool,
    pub(crate) batch: PackedBatch,
}

/// Encodes batches that have no request IDs.
#[cfg(test)]
pub(crate) fn encode(batches: &[(CommitTs, PackedBatch)]) -> Bytes {
    let plain = |(first, batch)| ClientBatch {
        first,
        request_id: None,
        server_timestamps: false,
        partial: false,
        batch,
    };
    encode_batches(&batches.iter().cloned().map(plain).collect::<Vec<_>>())
}

pub(crate) fn encode_batches(batches: &[ClientBatch]) -> Bytes {
    let payload: usize = batches.iter().map(|b| b.batch.bytes().len() + 36).sum();
    let mut out = Vec::with_capacity(payload + 8);
    out.push(KIND);
    put_varint(&mut out, batches.len() as u64);
    for ClientBatch {
        first,
        request_id,
        server_timestamps,
        partial,
        batch,
    } in batches
    {
        put_commit_ts(&mut out, *first);
        out.push(request_id.map_or(0, |_| 1 + u8::from(*server_timestamps) + 2 * u8::from(*partial)));
        out.extend(request_id.iter().flatten());
        put_slice(&mut out, batch.bytes());
    }
    out.into()
}

pub(crate) fn decode(whole: &Bytes, r: &mut Reader<'_>) -> Result<Write, Malformed> {
    let mut batches = Vec::new();
    for _ in 0..r.length(whole.len(), "too many batches")? {
        let first = get_commit_ts(r)?;
        let (request_id, flags) = match r.u8()? {
            0 => (None, 0),
            flags @ 1..=4 => (Some(r.array()?), flags - 1),
            _ => return Err(Malformed("the request ID flags must be at most 4")),
        };
        let batch = get_batch(whole, r)?;
        if batch.has_server_timestamps() {
            return Err(Malformed("a row has an unassigned timestamp"));
        }
        batches.push(ClientBatch {
            first,
            request_id,
            server_timestamps: flags & 1 != 0,
            partial: flags & 2 != 0,
            batch,
        });
    }
    Ok(Write { batches })
}

pub(crate) fn apply(command: Write, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    tidemark_runtime::yielding::note_write();
    let check = |client: &ClientBatch| ctx.check_fence(WriteKind::Plain, client.first);
    if ctx.state.schema.is_some()
        && let Err(error) = command.batches.iter().try_for_each(check)
    {
        return reject(&command, &error, ctx);
    }
    let mut results = Vec::with_capacity(command.batches.len());
    for client in &command.batches {
        ctx.record_local_commit_ts(client.first, client.batch.rows_len())?;
        results.push(write_batch(ctx, client)?);
    }
    ctx.evict_batch_request_ids();
    Ok(response::ok(&response::encode_write(&results)))
}

/// Fails all batches. Their commit timestamps are consumed, which a closed timestamp reports to the peers.
fn reject(command: &Write, error: &Error, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    for client in &command.batches {
        ctx.record_local_commit_ts(client.first, client.batch.rows_len())?;
    }
    if let Some(last) = command.batches.last() {
        ctx.feed_closed_timestamp(at_offset(last.first, last.batch.rows_len() as u64 - 1));
    }
    Ok(response::failed(error))
}

fn write_batch(ctx: &mut ApplyContext<'_>, client: &ClientBatch) -> Result<BatchOutcome, StateMachineFault> {
    let (first, request_id, batch) = (client.first, client.request_id, &client.batch);
    let all = |error: Error| BatchOutcome {
        failures: (0..batch.rows_len() as u32).map(|row| (row, error.clone())).collect(),
        stored_at: None,
    };
    let schema = match ctx.schema() {
        Ok(schema) => schema,
        Err(error) => return Ok(all(error)),
    };
    if is_request_id_reused(ctx, client) {
        ctx.feed_closed_timestamp(at_offset(first, batch.rows_len() as u64 - 1));
        return Ok(all(request_id_reused()));
    }
    let failures = rejected_rows(&schema, batch);
    let mut omitted = request_id.map_or(Vec::new(), |request_id| repeated_rows(ctx, request_id, batch));
    omitted.extend(failures.iter().map(|(row, _)| *row));
    omitted.sort_unstable();
    omitted.dedup();
    let mut next_omitted = omitted.iter().copied().peekable();
    for (index, row) in batch.rows().enumerate() {
        if next_omitted.next_if_eq(&(index as u32)).is_none() {
            ctx.put_local_row(&row, at_offset(first, index as u64))?;
        }
    }
    // INV-23: the interval would cover the rejected rows, and their retry would be acknowledged without effect.
    let request_id = request_id.filter(|_| failures.is_empty());
    let mut stored_at = omitted.is_empty().then_some(first);
    if let Some(request_id) = request_id {
        let origin = stored_at.map(|first| Origin::of(first, batch));
        stored_at = stored_at.or_else(|| ctx.state.batch_request_ids.stored_at(request_id, batch));
        ctx.store_batch_request_id(request_id, first, batch, origin);
    }
    feed(ctx, first, request_id, batch, &omitted);
    Ok(BatchOutcome { failures, stored_at })
}

/// True if the batch has rows in an interval of its request ID that differ from those that the tablet holds there.
fn is_request_id_reused(ctx: &ApplyContext<'_>, client: &ClientBatch) -> bool {
    let mut known = client
        .request_id
        .into_iter()
        .flat_map(|request_id| ctx.state.batch_request_ids.intervals(request_id));
    known.any(|(keys, written, _)| {
        let sent = Fingerprint::of(client.batch.rows().filter(|row| keys.contains(row)));
        // An interval that was inherited in a split also counts the sibling's rows.
        let partial = client.partial || !keys.lies_in(&ctx.state.range);
        !sent.may_repeat(written, client.server_timestamps, partial)
    })
}

/// The rows that the tablet already holds from an earlier attempt, here or in a peer region.
fn repeated_rows(ctx: &ApplyContext<'_>, request_id: RequestId, batch: &PackedBatch) -> Vec<u32> {
    mutant!(RetriedBatchRewritten => return Vec::new());
    let written: Vec<&KeyInterval> = ctx
        .state
        .batch_request_ids
        .intervals(request_id)
        .map(|(keys, ..)| keys)
        .collect();
    if written.is_empty() {
        return Vec::new();
    }
    let rows = (0..).zip(batch.rows());
    let repeated = rows.filter(|(_, row)| written.iter().any(|keys| keys.contains(row)));
    repeated.map(|(index, _)| index).collect()
}

/// The rows that refer to a family that is not live. Usually the batch's dictionary shows that there are none.
fn rejected_rows(schema: &TableSchema, batch: &PackedBatch) -> Failures {
    if batch.families().iter().all(|f| schema.family(*f).is_some()) {
        return Vec::new();
    }
    let rows = batch.rows().enumerate();
    let unknown = rows.filter_map(|(index, row)| Some((index as u32, family_not_live(schema, &row)?)));
    unknown
        .map(|(index, family)| (index, family_not_found(family)))
        .collect()
}

/// Appends one feed record for the written rows. It holds the client's bytes unless rows were `omitted`.
fn feed(
    ctx: &mut ApplyContext<'_>,
    first: CommitTs,
    request_id: Option<RequestId>,
    batch: &PackedBatch,
    omitted: &[u32],
) {
    debug_assert!(omitted.is_sorted(), "the omitted rows are sorted for binary search");
    let request_id = request_id.map(WriteRequestId::Batch);
    if omitted.is_empty() {
        return ctx.feed_rows(first, None, request_id, batch);
    }
    let written = |index: usize| omitted.binary_search(&(index as u32)).is_err();
    let Some(rest) = batch.subset(written) else {
        // The commit timestamps are consumed even though no row was written; a closed timestamp reports that to peers.
        return ctx.feed_closed_timestamp(at_offset(first, batch.rows_len() as u64 - 1));
    };
    let offsets: Vec<u32> = (0..batch.rows_len())
        .filter(|i| written(*i))
        .map(|i| i as u32)
        .collect();
    // INV-23: a peer derives the interval from the record, and may not have an omitted row that lies within it.
    let is_contiguous = |keys: KeyInterval| batch.rows().filter(|row| keys.contains(row)).count() == rest.rows_len();
    let request_id = request_id.filter(|_| KeyInterval::of(rest.rows()).is_some_and(is_contiguous));
    ctx.feed_rows(first, Some(&offsets), request_id, &rest);
}
