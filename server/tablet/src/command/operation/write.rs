//! The write command: one or more client batches in a single Raft entry (group commit).
//!
//! ```text
//! write := 0x01 | batches varint (1..), n x (first commit_ts(14) | batch slice)
//! ```
//! Each batch is the client's encoding, unchanged. Row `i` has the batch's first commit timestamp with `hlc + i`. A row
//! that is invalid under the schema at apply time fails individually; the rest of its batch is written.

use crate::apply::context::ApplyContext;
use crate::command::codec::{get_batch, get_commit_ts, put_commit_ts};
use crate::command::response::{self, Failures};
use crate::error::{epoch_fenced, family_not_found};
use crate::peer::feed::at_offset;
use crate::peer::quarantine::family_not_live;
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::{CommitTs, Error, PackedBatch, TableSchema};
use tidemark_consensus::StateMachineFault;
use tidemark_runtime::mutant;

pub(crate) const KIND: u8 = 1;

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Write {
    pub(crate) batches: Vec<(CommitTs, PackedBatch)>,
}

pub(crate) fn encode(batches: &[(CommitTs, PackedBatch)]) -> Bytes {
    let payload: usize = batches.iter().map(|(_, b)| b.bytes().len() + 20).sum();
    let mut out = Vec::with_capacity(payload + 8);
    out.push(KIND);
    put_varint(&mut out, batches.len() as u64);
    for (first, batch) in batches {
        put_commit_ts(&mut out, *first);
        put_slice(&mut out, batch.bytes());
    }
    out.into()
}

pub(crate) fn decode(whole: &Bytes, r: &mut Reader<'_>) -> Result<Write, Malformed> {
    let mut batches = Vec::new();
    for _ in 0..r.length(whole.len(), "too many batches")? {
        let first = get_commit_ts(r)?;
        let batch = get_batch(whole, r)?;
        if batch.has_server_timestamps() {
            return Err(Malformed("a row has an unassigned timestamp"));
        }
        batches.push((first, batch));
    }
    Ok(Write { batches })
}

pub(crate) fn apply(command: Write, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    let mut results = Vec::with_capacity(command.batches.len());
    for (first, batch) in &command.batches {
        ctx.record_local_commit_ts(*first, batch.rows_len())?;
        results.push(write_batch(ctx, *first, batch));
    }
    Ok(response::ok(&response::encode_write(&results)))
}

fn write_batch(ctx: &mut ApplyContext<'_>, first: CommitTs, batch: &PackedBatch) -> Failures {
    let all = |error: Error| (0..batch.rows_len() as u32).map(|row| (row, error.clone())).collect();
    let schema = match ctx.schema() {
        Ok(schema) => schema,
        Err(error) => return all(error),
    };
    let epoch = mutant!(FencedWriterAccepted => schema.epoch, else first.epoch);
    if epoch != schema.epoch {
        return all(epoch_fenced(first.epoch, schema.epoch));
    }
    let failures = rejected_rows(&schema, batch);
    let mut next_failure = failures.iter().map(|(row, _)| *row).peekable();
    for (index, row) in batch.rows().enumerate() {
        if next_failure.next_if_eq(&(index as u32)).is_none() {
            ctx.put_local_row(&row, at_offset(first, index as u64));
        }
    }
    feed(ctx, first, batch, &failures);
    failures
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

/// Appends one feed record for the written rows. It holds the client's bytes unless a row was rejected.
fn feed(ctx: &mut ApplyContext<'_>, first: CommitTs, batch: &PackedBatch, failures: &Failures) {
    if failures.is_empty() {
        return ctx.feed_rows(first, None, batch);
    }
    let written = |index: usize| failures.binary_search_by_key(&(index as u32), |(row, _)| *row).is_err();
    let offsets: Vec<u32> = (0..batch.rows_len())
        .filter(|i| written(*i))
        .map(|i| i as u32)
        .collect();
    match batch.subset(written) {
        Some(rest) => ctx.feed_rows(first, Some(&offsets), &rest),
        // The commit timestamps are consumed even though no row was written; a closed timestamp reports that to peers.
        None => ctx.feed_closed_timestamp(at_offset(first, batch.rows_len() as u64 - 1)),
    }
}
