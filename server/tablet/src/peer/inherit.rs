//! Narrows the replication state that a child of a split has inherited to the child's rows (INV-59, ADR 36).
//!
//! The feed, the acknowledgements and the position of a copy hold for both children as they are. Whatever is listed or
//! summed over the tablets of a table must end up in only one of them.

use crate::apply::context::ApplyContext;
use crate::apply::state::{cursor_key, fault, for_each};
use crate::peer::cursor::StreamId;
use crate::peer::quarantine::{self, Entry, EntryContent};
use crate::peer::{late, lineage, reports};
use crate::state_keys::{PREFIX_QUARANTINE, PREFIX_SALVAGE};
use crate::sync::state::SALVAGE_HASHES_MAX;
use std::sync::Arc;
use tidemark_base::RowRange;
use tidemark_consensus::StateMachineFault;
use tidemark_engine::entry_batch::EntryBatch;
use xxhash_rust::xxh3::xxh3_64;

/// Records read at a time. Each may be as large as a feed record.
const PAGE: usize = 8;

/// Turns the parent's state, as loaded with the child's range, into the child's. It is deterministic (INV-21).
pub(crate) fn narrow(ctx: &mut ApplyContext<'_>, is_left: bool) -> Result<(), StateMachineFault> {
    narrow_quarantine(ctx, is_left)?;
    narrow_cursors(ctx, is_left);
    narrow_salvage(ctx)?;
    late::narrow(ctx, is_left)?;
    if let Some(mut round) = ctx.state.sync.round.clone() {
        for copy in Arc::make_mut(&mut round).copies.values_mut() {
            copy.bytes = if is_left { copy.bytes } else { 0 };
            // The next entry batch shows how much of the child lies before the cursor.
            copy.fraction_ppm = if copy.done { copy.fraction_ppm } else { 0 };
        }
        ctx.update_sync(|sync| sync.round = Some(round));
    }
    Ok(())
}

/// True if the left child has the totals of a stream that overlaps this child.
fn sibling_keeps(stream: &RowRange, child: &RowRange, is_left: bool) -> bool {
    !is_left && stream.start < child.start
}

fn narrow_cursors(ctx: &mut ApplyContext<'_>, is_left: bool) {
    for (stream, mut cursor) in std::mem::take(&mut ctx.state.cursors) {
        if !cursor.range.overlaps(&ctx.state.range) {
            ctx.batch().delete_state(&cursor_key(stream));
            Arc::make_mut(&mut ctx.state.reports).remove(stream);
            ctx.batch().delete_state(&reports::key(stream));
            continue;
        }
        if sibling_keeps(&cursor.range, &ctx.state.range, is_left) {
            cursor.rows_applied = 0;
            ctx.batch().put_state(&cursor_key(stream), &cursor.encode());
        }
        ctx.state.cursors.insert(stream, cursor);
    }
    lineage::drop_ancestor_cursors(ctx);
}

fn narrow_quarantine(ctx: &mut ApplyContext<'_>, is_left: bool) -> Result<(), StateMachineFault> {
    for_each(ctx.engine, PREFIX_QUARANTINE, PAGE, |key, value| {
        let (stream, seq) = quarantine::parse_key(key)?;
        match narrow_entry(ctx, stream, Entry::decode(value)?, is_left) {
            Some(entry) => {
                let value = entry.encode();
                ctx.state.pins.put(stream, seq, &entry, value.len());
                ctx.batch().put_state(key, &value);
            }
            None => {
                ctx.state.pins.remove(stream, seq);
                ctx.batch().delete_state(key);
            }
        }
        Ok(())
    })
}

fn narrow_entry(ctx: &ApplyContext<'_>, stream: StreamId, entry: Entry, is_left: bool) -> Option<Entry> {
    let child = &ctx.state.range;
    let EntryContent::Rows { first, offsets, batch } = &entry.content else {
        let rows = ctx.state.cursors.get(&stream).map_or(child, |cursor| &cursor.range);
        let content = if sibling_keeps(rows, child, is_left) {
            EntryContent::Elsewhere
        } else {
            entry.content
        };
        return rows.overlaps(child).then_some(Entry { content, ..entry });
    };
    // A range delete names no family, so it is never quarantined.
    let is_kept: Vec<bool> = batch.rows().map(|row| child.contains(row.key())).collect();
    let kept = offsets.iter().zip(&is_kept).filter(|(_, is_kept)| **is_kept);
    let offsets = kept.map(|(offset, _)| *offset).collect();
    Some(Entry::rows(
        *first,
        offsets,
        batch.subset(|row| is_kept[row])?,
        entry.cause,
    ))
}

fn narrow_salvage(ctx: &mut ApplyContext<'_>) -> Result<(), StateMachineFault> {
    if ctx.state.sync.salvage.cells == 0 {
        return Ok(());
    }
    let (mut cells, mut hashes) = (0, Vec::new());
    let narrowed = for_each(ctx.engine, PREFIX_SALVAGE, PAGE, |key, value| {
        let entry_batch = EntryBatch::decode(value.clone())?.clip(&ctx.state.range);
        if entry_batch.is_empty() {
            ctx.batch().delete_state(key);
            return Ok(());
        }
        ctx.batch().put_state(key, entry_batch.bytes());
        hashes.insert(0, xxh3_64(entry_batch.bytes()));
        hashes.truncate(SALVAGE_HASHES_MAX);
        entry_batch.visit_cells(|_| true, |_| cells += 1)
    });
    narrowed.map_err(|error| fault(format!("salvage list: {}", error.0)))?;
    ctx.update_sync(|sync| (sync.salvage.cells, sync.salvage.hashes) = (cells, hashes));
    Ok(())
}
