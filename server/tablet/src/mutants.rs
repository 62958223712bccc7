//! The faulty logic of mutants that does not fit on the line of their `mutant!` site (see `tidemark_runtime::mutants`).
//! It never runs without the `mutants` feature.

use crate::apply::context::ApplyContext;
use crate::apply::state::cursor_key;
use crate::command::operation::write;
use crate::command::response::{self, BatchOutcome};
use crate::peer::batch::{RemoteBatch, RemotePart};
use crate::peer::cursor::{AHEAD_MAX, Cursor, ReceivedRange, StreamId};
use crate::peer::feed::{encode_retention, encode_write};
use crate::peer::retention::RetentionChange;
use bytes::Bytes;
use std::time::Duration;
use tidemark_base::codec::Reader;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{BatchBuilder, CommitTs, MutationRef, PackedBatch, ReadSpec, Result, RowRef};

/// `LimitNotShipped`: the feed record of a retention change, without its limit entries.
pub(crate) fn without_limits(change: &RetentionChange) -> Vec<u8> {
    encode_retention(&RetentionChange {
        limits: Vec::new(),
        ..change.clone()
    })
}

/// How long `AckBeforeQuorum` waits for a quorum.
const EARLY_ACK_DELAY: Duration = Duration::from_millis(50);

/// `AckBeforeQuorum`: a successful response for a write command. `None` for other commands, whose responses depend on
/// apply.
pub(crate) fn early_write_response(command: &Bytes) -> Option<Bytes> {
    let mut reader = Reader::new(command);
    if reader.u8().ok()? != write::KIND {
        return None;
    }
    let written = write::decode(command, &mut reader).ok()?;
    let none_failed = vec![BatchOutcome::default(); written.batches.len()];
    Some(response::encode_write(&none_failed).into())
}

/// `ResentRowRestamped`: a commit timestamp above all that the tablet has.
pub(crate) fn restamp(ctx: &ApplyContext<'_>, original: CommitTs) -> CommitTs {
    let hlc = original.hlc.max(ctx.state.apply_state.hlc_max.next());
    ctx.in_current_epoch(CommitTs { hlc, ..original })
}

/// `AckBeforeQuorum`: returns the `early` response if the real outcome is slow.
pub(crate) async fn ack_early(outcome: impl Future<Output = Result<Bytes>>, early: Option<Bytes>) -> Result<Bytes> {
    match early {
        Some(early) => tokio::time::timeout(EARLY_ACK_DELAY, outcome)
            .await
            .unwrap_or(Ok(early)),
        None => outcome.await,
    }
}

/// `CursorBeforeApply`: advances the stream cursor over a rejected batch.
pub(crate) fn advance_cursor(ctx: &mut ApplyContext<'_>, batch: &RemoteBatch) {
    let known = ctx.state.cursors.get(&batch.stream).cloned();
    let mut cursor = known.unwrap_or_else(|| Cursor::new(batch.range.clone()));
    cursor.record(ReceivedRange {
        first: batch.first_seq,
        last: batch.last_seq,
        closed_hlc: batch.closed_hlc,
        closed_epoch: batch.closed_epoch,
    });
    if cursor.ahead_len() <= AHEAD_MAX {
        ctx.batch().put_state(&cursor_key(batch.stream), &cursor.encode());
        ctx.state.cursors.insert(batch.stream, cursor);
    }
}

/// `DeleteOvertakesPut`: true if the mutation only deletes, and its row has no visible cell.
pub(crate) fn deletes_empty_row(ctx: &mut ApplyContext<'_>, row: &RowRef<'_>) -> bool {
    let RowRef::Mutation { row: key, .. } = row else {
        return false;
    };
    // Another tablet's row is skipped anyway. Counting it as applied would be a different bug.
    if !ctx.state.range.contains(key) {
        return false;
    }
    let engine = ctx.engine;
    let finds_a_cell = || engine.read(&ReadSpec::row(key), 0)?.advance();
    ctx.batch().size().entries == 0 && only_deletes(row) && finds_a_cell().is_ok_and(|found| !found)
}

/// `LaterDeleteForgotten`: like [`deletes_empty_row`], but only if the row already has a tombstone.
pub(crate) fn deletes_deleted_row(ctx: &mut ApplyContext<'_>, row: &RowRef<'_>) -> bool {
    let key = row.key();
    let is_tombstone = |entry: &RowEntry| matches!(entry, RowEntry::Tombstone { row, .. } if row == key);
    deletes_empty_row(ctx, row)
        && ctx
            .engine
            .entries()
            .is_ok_and(|entries| entries.iter().any(is_tombstone))
}

/// `OriginShippedBack`: appends a peer's own rows to the local feed.
pub(crate) fn feed_remote_part(ctx: &mut ApplyContext<'_>, stream: StreamId, part: &RemotePart) {
    if part.first.region == stream.region {
        let offsets = (!part.offsets.is_empty()).then_some(&part.offsets[..]);
        ctx.feed_rows(part.first, offsets, None, &part.batch);
    }
}

/// `DeleteShippedBack`: like [`feed_remote_part`], but only for a part that consists of deletes.
pub(crate) fn feed_remote_deletes(ctx: &mut ApplyContext<'_>, stream: StreamId, part: &RemotePart) {
    if part.batch.rows().all(|row| only_deletes(&row)) {
        feed_remote_part(ctx, stream, part);
    }
}

fn only_deletes(row: &RowRef<'_>) -> bool {
    match row {
        RowRef::Mutation { mutations, .. } => mutations.clone().all(|m| matches!(m, MutationRef::Delete { .. })),
        RowRef::RangeDelete { .. } => true,
    }
}

/// `RowCutInTheMiddle`: appends a batch as two feed records, split inside its last row mutation. Returns false, and
/// appends nothing, if that row cannot be split.
pub(crate) fn feed_split_row(
    ctx: &mut ApplyContext<'_>,
    first: CommitTs,
    offsets: Option<&[u32]>,
    batch: &PackedBatch,
) -> bool {
    let Some([head, tail]) = split_last_row(first, offsets, batch) else {
        return false;
    };
    ctx.append_feed(&head);
    ctx.state.apply_state.last_rows_seq = ctx.append_feed(&tail);
    true
}

fn split_last_row(first: CommitTs, offsets: Option<&[u32]>, batch: &PackedBatch) -> Option<[Vec<u8>; 2]> {
    let last = batch.rows_len().checked_sub(1)?;
    let (mut head, mut tail) = (BatchBuilder::new(), BatchBuilder::new());
    for (index, row) in batch.rows().enumerate() {
        let RowRef::Mutation { row, mutations } = row else {
            return None;
        };
        let count = mutations.clone().count();
        let kept = if index == last { count / 2 } else { count };
        if kept == 0 {
            return None;
        }
        head.begin_row(row).ok()?;
        mutations.clone().take(kept).try_for_each(|m| head.push(m)).ok()?;
        head.end_row().ok()?;
        if kept < count {
            tail.begin_row(row).ok()?;
            mutations.skip(kept).try_for_each(|m| tail.push(m)).ok()?;
            tail.end_row().ok()?;
        }
    }
    let offset = offsets.map_or(last as u32, |offsets| offsets[last]);
    Some([
        encode_write(first, offsets, None, &head.finish()?),
        encode_write(first, Some(&[offset]), None, &tail.finish()?),
    ])
}
