//! The replay command: applies a bounded number of quarantined rows whose families are now known (live or dropped). It
//! also evicts expired request IDs, which a tablet without conditional writes would otherwise keep.
//!
//! A schema change runs the first replay step itself. The leader proposes further steps while the state has a resume
//! key. Request IDs expire by the minimum of `now_ms` and the log time (the greatest applied hlc), so a leader whose
//! clock runs ahead cannot evict a request ID that a retry still needs (O11).

use crate::apply::context::ApplyContext;
use crate::apply::state::{cursor_key, fault};
use crate::command::{cold, response};
use crate::peer::cursor::StreamId;
use crate::peer::feed::at_offset;
use crate::peer::lineage;
use crate::peer::quarantine::{self, Entry, EntryContent, unknown_family};
use crate::state_keys::{KEY_REPLAY, PREFIX_QUARANTINE};
use bytes::Bytes;
use tidemark_base::{CommitTs, PackedBatch, TableSchema};
use tidemark_consensus::StateMachineFault;
use tidemark_records::cold_command::{Operation, Replay};

/// The bytes of quarantine after which a step ends. Rows that are applied count with a quarter of their expanded size.
const STEP_BYTES_MAX: usize = 4 << 20;
/// Maximum number of quarantine entries that one step examines.
const STEP_ENTRIES_MAX: usize = 1_024;
/// Entries read at a time. Each may be as large as a feed record.
const PAGE: usize = 8;

pub(crate) fn encode(now_ms: u64) -> Bytes {
    cold::encode(Operation::Replay(Replay { now_ms }))
}

pub(crate) fn apply(command: Replay, ctx: &mut ApplyContext<'_>) -> Result<Bytes, StateMachineFault> {
    ctx.commit()?;
    // The leader's clock may be wrong, and request ID expiry was computed from log time.
    let log_ms = ctx.state.apply_state.hlc_max.ms();
    ctx.evict_request_ids(command.now_ms.min(log_ms), usize::MAX);
    if let Some(from) = ctx.state.replay_from.clone() {
        replay_from(ctx, &from)?;
    }
    Ok(response::ok(&[]))
}

/// Starts replaying after a schema change. The replay reads the quarantine from the engine.
pub(crate) fn begin(ctx: &mut ApplyContext<'_>) -> Result<(), StateMachineFault> {
    debug_assert!(ctx.is_committed(), "the engine lacks the effects of earlier entries");
    if ctx.state.pins.is_empty() {
        return Ok(());
    }
    replay_from(ctx, &[])
}

fn replay_from(ctx: &mut ApplyContext<'_>, from: &[u8]) -> Result<(), StateMachineFault> {
    let Some(schema) = ctx.state.schema.clone() else {
        return Ok(());
    };
    let mut from = from.to_vec();
    let (mut bytes, mut entries) = (0, 0);
    'step: loop {
        let page = ctx.engine.state_scan(PREFIX_QUARANTINE, &from, PAGE).map_err(fault)?;
        for (key, value) in &page {
            if bytes >= STEP_BYTES_MAX || entries >= STEP_ENTRIES_MAX {
                break 'step;
            }
            let (stream, seq) = quarantine::parse_key(key).map_err(fault)?;
            // If this schema change also removed the peer, its entries are deleted in the batch but still in the
            // engine.
            if ctx.state.pins.has(stream, seq) {
                let entry = Entry::decode(value).map_err(fault)?;
                bytes += replay_entry(ctx, &schema, stream, seq, entry) / 4;
            }
            bytes += value.len();
            entries += 1;
            from = [&key[..], &[0]].concat();
        }
        if page.len() < PAGE {
            ctx.state.replay_from = None;
            ctx.batch().delete_state(KEY_REPLAY);
            lineage::drop_ancestor_cursors(ctx);
            return Ok(());
        }
    }
    ctx.batch().put_state(KEY_REPLAY, &from);
    ctx.state.replay_from = Some(from.into());
    Ok(())
}

/// Applies the rows of an entry whose families are all known now. The other rows stay in quarantine. Returns an
/// upper bound on the expanded size of the applied rows.
fn replay_entry(ctx: &mut ApplyContext<'_>, schema: &TableSchema, stream: StreamId, seq: u64, entry: Entry) -> usize {
    let EntryContent::Rows { first, offsets, batch } = entry.content else {
        return 0;
    };
    let known: Vec<bool> = batch.rows().map(|row| unknown_family(schema, &row).is_none()).collect();
    if !known.contains(&true) {
        return 0;
    }
    let rows = apply_known(ctx, first, &offsets, &batch, &known);
    ctx.log_remote_rows(first, &offsets, &batch, |row| unknown_family(schema, row).is_none());
    if let Some(cursor) = ctx.state.cursors.get_mut(&stream) {
        cursor.rows_applied += rows;
        let value = cursor.encode();
        ctx.batch().put_state(&cursor_key(stream), &value);
    }
    let key = quarantine::key(stream, seq);
    match batch.subset(|index| !known[index]) {
        None => {
            ctx.state.pins.remove(stream, seq);
            ctx.batch().delete_state(&key);
        }
        Some(rest) => {
            let left = offsets.iter().zip(&known).filter(|(_, known)| !**known);
            let offsets = left.map(|(offset, _)| *offset).collect();
            let entry = Entry::rows(first, offsets, rest, entry.cause);
            let value = entry.encode();
            ctx.state.pins.put(stream, seq, &entry, value.len());
            ctx.batch().put_state(&key, &value);
        }
    }
    batch.expanded_bytes()
}

fn apply_known(
    ctx: &mut ApplyContext<'_>,
    first: CommitTs,
    offsets: &[u32],
    batch: &PackedBatch,
    known: &[bool],
) -> u64 {
    let mut rows = 0;
    for (index, row) in batch.rows().enumerate() {
        if known[index] {
            let offset = offsets.get(index).copied().unwrap_or(index as u32);
            rows += u64::from(ctx.put_remote_row(&row, at_offset(first, u64::from(offset))));
        }
    }
    rows
}
