//! The remote command: applies rows from a peer region with their original commit timestamps (R3, R15, R16, R17).
//!
//! ```text
//! remote := 0x04 | quarantine_bytes_max u64 | remote batch (peer/batch.rs)
//! ```
//! The stream cursor advances atomically with the rows, so at-least-once delivery takes effect exactly once. A row that
//! refers to an unknown family is quarantined as a whole; the other rows are applied. Mutations of dropped families are
//! discarded, since a dropped ID never returns. A rejected batch changes nothing, and the shipper resends it.

use crate::apply::context::ApplyContext;
use crate::command::operation::resend;
use crate::command::response;
use crate::mutants;
use crate::peer::batch::{REMOTE_BYTES_MAX, RemoteBatch, RemoteOutcome, RemotePart, UnreadableRecord};
use crate::peer::cursor::{AHEAD_MAX, Cursor, ReceivedRange, StreamId};
use crate::peer::lineage;
use crate::peer::quarantine::{self, Entry, EntryContent, charge, unknown_family};
use crate::peer::write_request_id::WriteRequestId;
use bytes::Bytes;
use std::time::Duration;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{Error, Hlc, Reason, RegionId, TableSchema};
use tidemark_consensus::StateMachineFault;
use tidemark_records::change_gap::Cause;
use tidemark_runtime::{CoverageMark, mark, mutant};

pub(crate) const KIND: u8 = 4;

/// The decoded command.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Remote {
    pub(crate) quarantine_bytes_max: u64,
    pub(crate) batch: RemoteBatch,
}

pub(crate) fn encode(quarantine_bytes_max: u64, remote_batch: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(remote_batch.len() + 9);
    out.push(KIND);
    out.extend_from_slice(&quarantine_bytes_max.to_le_bytes());
    out.extend_from_slice(remote_batch);
    out.into()
}

pub(crate) fn decode(whole: &Bytes, r: &mut Reader<'_>) -> Result<Remote, Malformed> {
    let quarantine_bytes_max = r.u64()?;
    if r.remaining() > REMOTE_BYTES_MAX {
        return Err(Malformed("remote batch too long"));
    }
    let rest = r.take(r.remaining())?;
    Ok(Remote {
        quarantine_bytes_max,
        batch: RemoteBatch::decode(&whole.slice_ref(rest))?,
    })
}

pub(crate) fn apply(command: Remote, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    let Remote {
        quarantine_bytes_max,
        batch,
    } = command;
    let schema = match ctx
        .schema()
        .and_then(|s| linked(&s, batch.stream.region, batch.link).map(|()| s))
    {
        Ok(schema) => schema,
        Err(error) => {
            mutant!(CursorBeforeApply => mutants::advance_cursor(ctx, &batch));
            return Ok(response::failed(&error));
        }
    };
    let stream = batch.stream;
    let before = match ctx.state.cursor_for(stream, &batch.range) {
        Ok(cursor) => cursor,
        Err(error) => return Ok(response::failed(&error)),
    };
    // INV-46: before the test for a duplicate, because an origin that was rolled back reuses sequence numbers.
    let checked = batch.history.check(batch.first_seq, batch.last_seq, &before);
    if let Err(error) = mutant!(OriginShippedBack => checked.or(Ok(())), else checked) {
        return Ok(response::failed(&error));
    }
    if before.has_all(batch.first_seq, batch.last_seq) {
        // A child's first message may repeat only what its parent has shipped.
        lineage::store_cursor(ctx, stream, before);
        return Ok(outcome(ctx, stream, 0, true));
    }
    let quarantined = to_quarantine(&schema, &batch, &before);
    let mut cursor = before.clone();
    let unreadable_seq = batch.unreadable.last().map_or(0, |record| record.seq);
    cursor.unreadable_seq = cursor.unreadable_seq.max(unreadable_seq);
    cursor.record(ReceivedRange {
        first: batch.first_seq,
        last: batch.last_seq,
        closed_hlc: batch.closed_hlc,
        closed_epoch: batch.closed_epoch,
    });
    let checked = resend::check_shipped(&mut cursor, &batch, &ctx.state.range);
    if let Err(error) = checked.and_then(|()| check_bounds(ctx, &cursor, &quarantined, quarantine_bytes_max)) {
        mutant!(CursorBeforeApply => mutants::advance_cursor(ctx, &batch));
        return Ok(response::failed(&error));
    }
    ctx.settle_before(batch.least_commit_ts())?;
    // INV-59: a record that the origin has inherited may have rows of its sibling too.
    let shared_rows = batch.range.intersect(&ctx.state.range);
    for (_, entry_batch) in batch.entries.iter().filter(|(seq, _)| !before.has(*seq)) {
        let entries = entry_batch.clip(&shared_rows);
        ctx.import(&entries)?;
        let arrivals = ctx.arrivals_of(&entries)?;
        ctx.note_repaired_cells(&arrivals);
        ctx.log_entries(
            Cause::Repair,
            stream.region,
            batch.greatest_hlc().max(batch.closed_hlc),
            &entries,
        )?;
        ctx.state.apply_state.forget_before(entry_batch.greatest_hlc());
    }
    let mut rows = 0;
    for part in batch.parts.iter().filter(|part| !before.has(part.seq)) {
        rows += apply_part(ctx, &schema, part);
        mutant!(OriginShippedBack => mutants::feed_remote_part(ctx, stream, part));
        mutant!(DeleteShippedBack => mutants::feed_remote_deletes(ctx, stream, part));
    }
    for (seq, change) in batch.retention.iter().filter(|(seq, _)| !before.has(*seq)) {
        ctx.put_remote_retention(stream, &shared_rows, change, &schema);
        // INV-116: a stream begins with the report of the peer's freeze.
        if before.applied_hlc == Hlc::MIN {
            let (frozen_hlc, length_ms) = (change.report.commit_ts.hlc, schema.history_ms.map_or(0, Into::into));
            ctx.state.apply_state.forget_purged_by_peer(frozen_hlc, length_ms);
            // The tablet of a rebuilt region has had no feed before.
            if *seq > 1 {
                ctx.log_relink(stream.region, frozen_hlc);
            }
        }
    }
    // Quarantined rows advance the clock too: a later local write must get a greater commit timestamp (R7).
    let apply_state = &mut ctx.state.apply_state;
    let greatest_hlc = mutant!(HlcNotMerged => Hlc::MIN, else batch.greatest_hlc());
    apply_state.hlc_max = apply_state.hlc_max.max(greatest_hlc);
    for (seq, entry, value) in quarantined {
        ctx.state.pins.put(stream, seq, &entry, value.len());
        ctx.batch().put_state(&quarantine::key(stream, seq), &value);
    }
    ctx.evict_batch_request_ids();
    cursor.rows_applied += rows;
    lineage::store_cursor(ctx, stream, cursor);
    Ok(outcome(ctx, stream, rows, false))
}

/// Accepts rows only from a current peer, because the GC safe point depends on knowing every source of writes (R12).
/// INV-42: the link must be the current one too. A batch accepted under an earlier link may belong to a dropped table.
pub(super) fn linked(schema: &TableSchema, peer: RegionId, link: u64) -> Result<(), Error> {
    if schema.link(peer) == Some(link) {
        return Ok(());
    }
    Err(Error::unavailable(
        Reason::TabletBehind,
        format!("the table is not replicated with {peer} over this link, or this tablet has not applied the link yet"),
        Duration::from_millis(100),
    ))
}

fn check_bounds(
    ctx: &ApplyContext<'_>,
    cursor: &Cursor,
    quarantined: &[(u64, Entry, Vec<u8>)],
    quarantine_bytes_max: u64,
) -> Result<(), Error> {
    if cursor.ahead_len() > AHEAD_MAX {
        return Err(Error::unavailable(
            Reason::TabletBehind,
            format!("more than {AHEAD_MAX} out-of-order ranges of the stream are waiting for earlier records"),
            Duration::from_millis(100),
        ));
    }
    let added: u64 = quarantined.iter().map(|(_, _, value)| charge(value.len())).sum();
    if added > 0 && ctx.state.pins.charged().saturating_add(added) > quarantine_bytes_max {
        let error = Error::unavailable(
            Reason::QuarantineFull,
            format!(
                "the quarantine holds {} of {quarantine_bytes_max} bytes",
                ctx.state.pins.charged()
            ),
            Duration::from_secs(5),
        );
        return Err(error.action("add the missing families, or inspect the quarantine: tidemark replication status"));
    }
    Ok(())
}

/// The entries that the batch adds to the quarantine, with their encoded state records.
fn to_quarantine(schema: &TableSchema, batch: &RemoteBatch, before: &Cursor) -> Vec<(u64, Entry, Vec<u8>)> {
    let mut out = Vec::new();
    for part in batch.parts.iter().filter(|part| !before.has(part.seq)) {
        if let Some(entry) = unknown_rows(schema, part) {
            mark(CoverageMark::QuarantineUsed);
            let value = entry.encode();
            out.push((part.seq, entry, value));
        }
    }
    for record in batch.unreadable.iter().filter(|record| !before.has(record.seq)) {
        let UnreadableRecord { seq, cause, bytes } = record.clone();
        let entry = Entry {
            pin_hlc: before.applied_hlc.next(),
            cause,
            content: bytes.map_or(EntryContent::Elsewhere, |bytes| EntryContent::Unreadable { bytes }),
        };
        let value = entry.encode();
        out.push((seq, entry, value));
    }
    out
}

/// A quarantine entry for the rows of `part` that refer to an unknown family, if there are any.
fn unknown_rows(schema: &TableSchema, part: &RemotePart) -> Option<Entry> {
    if !part.batch.families().iter().any(|f| schema.is_unknown(*f)) {
        return None;
    }
    let unknown: Vec<Option<_>> = part.batch.rows().map(|row| unknown_family(schema, &row)).collect();
    let family = unknown.iter().flatten().next()?;
    let cause = format!("FAMILY_NOT_FOUND: family {family} does not belong to the table here");
    let rows = part.batch.subset(|index| unknown[index].is_some())?;
    let offsets = (0..unknown.len()).filter(|i| unknown[*i].is_some());
    let offsets = offsets
        .map(|i| part.offsets.get(i).copied().unwrap_or(i as u32))
        .collect();
    Some(Entry::rows(part.first, offsets, rows, cause))
}

fn apply_part(ctx: &mut ApplyContext<'_>, schema: &TableSchema, part: &RemotePart) -> u64 {
    let all_known = !part.batch.families().iter().any(|f| schema.is_unknown(*f));
    let mut rows = 0;
    for (index, row) in part.batch.rows().enumerate() {
        if all_known || unknown_family(schema, &row).is_none() {
            rows += u64::from(ctx.put_remote_row(&row, part.commit_ts(index)));
        }
    }
    ctx.log_remote_rows(part.first, &part.offsets, &part.batch, |row| {
        all_known || unknown_family(schema, row).is_none()
    });
    ctx.state.record_entry(part.last_commit_ts());
    match part.request_id {
        // INV-23: a quarantined row is not visible, so a retry must write it.
        Some(WriteRequestId::Batch(request_id)) if rows == part.batch.rows_len() as u64 => {
            ctx.store_batch_request_id(request_id, part.first, &part.batch, None);
        }
        // INV-78: also for a quarantined row. Writing a put twice is harmless, but an increment would count twice.
        Some(WriteRequestId::Conditional(request_id)) => {
            if let Some(row) = part.batch.rows().find(|row| row.overlaps(&ctx.state.range)) {
                ctx.store_remote_response(&request_id, &row);
            }
        }
        Some(WriteRequestId::Batch(_)) | None => {}
    }
    rows
}

/// The response, once the stream's cursor is stored.
fn outcome(ctx: &ApplyContext<'_>, stream: StreamId, rows: u64, duplicate: bool) -> Bytes {
    let state = &*ctx.state;
    let writer = state.schema.as_ref().and_then(|schema| schema.writer.as_ref());
    let outcome = RemoteOutcome {
        contiguous_seq: state.cursors.get(&stream).map_or(0, |cursor| cursor.contiguous_seq),
        complete_hlc: state.complete_hlc(stream),
        rows_applied: rows,
        rows_quarantined_now: state.quarantines_of(stream).map(|id| state.pins.rows(id)).sum(),
        duplicate,
        late_below: writer.map_or(0, |writer| writer.late_below),
        promoted: writer.map_or(0, |writer| writer.promoted),
        discarded_ms: state.sync.peer(stream.region).discarded_ms,
    };
    response::ok(&outcome.encode())
}
