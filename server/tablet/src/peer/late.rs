//! The list of late writes: what an old primary wrote and had not shipped when this region took over (R21, ADR 52).
//!
//! INV-81: every late mutation that the feed delivers is listed or counted exactly once, in the batch that applies it.

use crate::apply::context::ApplyContext;
use crate::apply::state::{TabletState, fault, for_each};
use crate::peer::late_list::{HASHES_MAX, LateList, LateTotals};
use crate::state_keys::{KEY_LATE, PREFIX_LATE};
use crate::sync::state::{Received, SyncState};
use bytes::Bytes;
use tidemark_base::codec::Malformed;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{CellRef, CommitTs, Scope, TableSchema, TombstoneRef};
use tidemark_consensus::StateMachineFault;
use tidemark_engine::entry_batch::EntryBatch;
use xxhash_rust::xxh3::xxh3_64;

/// The limit of a tablet's list: about 500,000 numeric cells. It is not a setting, because apply reads none (INV-21).
pub(crate) const LIST_BYTES_MAX: u64 = 32 << 20;
/// An entry batch ends with the entry that reaches this size.
pub(crate) const ENTRY_BATCH_BYTES: u64 = 128 << 10;
/// The charge of an entry beyond its row key, qualifier and value.
const ENTRY_BYTES: usize = 32;
/// The charge of an entry batch beyond its entries. It limits the number of records that clearing deletes at once.
const RECORD_BYTES: u64 = 512;

/// The late entries of the command being applied. [`store`] empties it before the command ends.
#[derive(Default)]
pub(crate) struct Arrivals {
    entry_batches: Vec<EntryBatch>,
    entries: Vec<RowEntry>,
    /// The charge of `entries`.
    bytes: u64,
    is_changed: bool,
}

impl Arrivals {
    pub(crate) fn add_cell(&mut self, list: &mut LateList, cell: CellRef<'_>) {
        let bytes = cell_charge(&cell);
        self.add(list, bytes, cell.commit_ts, || RowEntry::Cell {
            row: Bytes::copy_from_slice(cell.row),
            family: cell.family,
            qualifier: Bytes::copy_from_slice(cell.qualifier),
            timestamp: cell.timestamp,
            commit_ts: cell.commit_ts,
            value: Bytes::copy_from_slice(cell.value),
        });
    }

    pub(crate) fn add_tombstone(&mut self, list: &mut LateList, tombstone: TombstoneRef<'_>) {
        let bytes = tombstone_charge(&tombstone);
        self.add(list, bytes, tombstone.commit_ts, || RowEntry::Tombstone {
            row: Bytes::copy_from_slice(tombstone.row),
            scope: tombstone.scope.to_owned(),
            timestamps: tombstone.timestamps,
            commit_ts: tombstone.commit_ts,
        });
    }

    /// An entry that does not fit is never copied, so a long backlog is applied at full speed.
    fn add(&mut self, list: &mut LateList, bytes: u64, commit_ts: CommitTs, entry: impl FnOnce() -> RowEntry) {
        self.is_changed = true;
        let charge = bytes + if self.entries.is_empty() { RECORD_BYTES } else { 0 };
        if list.charged.saturating_add(charge) > LIST_BYTES_MAX {
            list.totals.merge(LateTotals {
                listed: 0,
                omitted: 1,
                omitted_from_ms: commit_ts.ms(),
                omitted_through_ms: commit_ts.ms(),
            });
            return;
        }
        list.charged += charge;
        list.totals.listed += 1;
        self.entries.push(entry());
        self.bytes += bytes;
        if self.bytes >= ENTRY_BATCH_BYTES {
            self.close();
        }
    }

    fn close(&mut self) {
        if std::mem::take(&mut self.bytes) > 0 {
            self.entry_batches
                .push(EntryBatch::from_entries(&std::mem::take(&mut self.entries)));
        }
    }
}

fn cell_charge(cell: &CellRef<'_>) -> u64 {
    (cell.row.len() + cell.qualifier.len() + cell.value.len() + ENTRY_BYTES) as u64
}

fn tombstone_charge(tombstone: &TombstoneRef<'_>) -> u64 {
    let scope = match tombstone.scope {
        Scope::Column { qualifier, .. } => qualifier.len(),
        Scope::RowRange { end, .. } => end.map_or(0, <[u8]>::len),
        Scope::Family { .. } | Scope::Row => 0,
    };
    (tombstone.row.len() + scope + ENTRY_BYTES) as u64
}

/// The number of entries in a stored entry batch, and its charge.
pub(crate) fn measure(entry_batch: &EntryBatch) -> Result<(u64, u64), Malformed> {
    let (mut entries, mut bytes) = (0, RECORD_BYTES);
    let mut add = |charge: u64| (entries, bytes) = (entries + 1, bytes + charge);
    entry_batch.visit_tombstones(|tombstone| add(tombstone_charge(&tombstone)));
    entry_batch.visit_cells(|_| true, |cell| add(cell_charge(&cell)))?;
    Ok((entries, bytes))
}

fn entry_batch_key(number: u64) -> Vec<u8> {
    [PREFIX_LATE, &number.to_be_bytes()].concat()
}

/// A peer's write with a lower epoch than this is late.
pub(crate) fn late_below(state: &TabletState) -> u32 {
    let writer = state.schema.as_ref().and_then(|schema| schema.writer.as_ref());
    writer.map_or(0, |writer| writer.late_below)
}

/// Writes what the current command has added to the list.
pub(crate) fn store(ctx: &mut ApplyContext<'_>) {
    if !ctx.late.is_changed {
        return;
    }
    let mut arrivals = std::mem::take(&mut ctx.late);
    arrivals.close();
    for entry_batch in arrivals.entry_batches {
        let key = entry_batch_key(ctx.state.late.next);
        ctx.batch().put_state(&key, entry_batch.bytes());
        ctx.state.late.next += 1;
    }
    store_list(ctx);
}

fn store_list(ctx: &mut ApplyContext<'_>) {
    let value = ctx.state.late.encode();
    ctx.batch().put_state(KEY_LATE, &value);
}

/// True for a copied entry of an earlier epoch that is newer than anything received from its writer before. A region
/// that has never been a peer was not the primary, so its entries are not late.
pub(crate) fn is_copied_late(schema: &TableSchema, sync: &SyncState, commit_ts: CommitTs) -> bool {
    let below = schema.writer.as_ref().map_or(0, |writer| writer.late_below);
    if !sync.relinked || commit_ts.epoch >= below {
        return false;
    }
    let received = sync.peer(commit_ts.region).received;
    received != Received::NoLink && !received.may_include(commit_ts.hlc)
}

/// Lists the late entries of a copied entry batch.
pub(crate) fn add_copied(ctx: &mut ApplyContext<'_>, entry_batch: &EntryBatch) -> Result<(), StateMachineFault> {
    let Some(schema) = ctx.state.schema.clone() else {
        return Ok(());
    };
    if late_below(ctx.state) == 0 || !ctx.state.sync.relinked {
        return Ok(());
    }
    let hash = xxh3_64(entry_batch.bytes());
    if ctx.state.late.hashes.contains(&hash) {
        return Ok(());
    }
    let sync = ctx.state.sync.clone();
    let is_late = |commit_ts| is_copied_late(&schema, &sync, commit_ts);
    let (arrivals, list) = (&mut ctx.late, &mut ctx.state.late);
    entry_batch.visit_tombstones(|tombstone| {
        let is_expiry = matches!(tombstone.scope, Scope::RowRange { family: Some(_), .. });
        if !is_expiry && is_late(tombstone.commit_ts) {
            arrivals.add_tombstone(list, tombstone);
        }
    });
    let add = |cell: CellRef<'_>| {
        if is_late(cell.commit_ts) {
            arrivals.add_cell(list, cell);
        }
    };
    entry_batch.visit_cells(|_| true, add).map_err(fault)?;
    if arrivals.is_changed {
        list.hashes.insert(0, hash);
        list.hashes.truncate(HASHES_MAX);
    }
    Ok(())
}

/// Deletes the list. Numbers are not reused, so a reader's position stays valid.
pub(crate) fn clear(ctx: &mut ApplyContext<'_>) {
    let LateList { first, next, .. } = ctx.state.late;
    for number in first..next {
        ctx.batch().delete_state(&entry_batch_key(number));
    }
    let list = &mut ctx.state.late;
    (list.first, list.charged, list.totals) = (next, 0, LateTotals::default());
    store_list(ctx);
}

/// Keeps the entries of a child of a split. The rows of omitted ones are unknown, so the left child counts them.
pub(crate) fn narrow(ctx: &mut ApplyContext<'_>, is_left: bool) -> Result<(), StateMachineFault> {
    if ctx.state.late.totals.count() == 0 {
        return Ok(());
    }
    let (mut listed, mut charged) = (0, 0);
    let narrowed = for_each(ctx.engine, PREFIX_LATE, 8, |key, value| {
        let entry_batch = EntryBatch::decode(value.clone())?.clip(&ctx.state.range);
        if entry_batch.is_empty() {
            ctx.batch().delete_state(key);
            return Ok(());
        }
        ctx.batch().put_state(key, entry_batch.bytes());
        let (entries, bytes) = measure(&entry_batch)?;
        (listed, charged) = (listed + entries, charged + bytes);
        Ok(())
    });
    narrowed.map_err(|error| fault(format!("list of late writes: {}", error.0)))?;
    let list = &mut ctx.state.late;
    let kept = if is_left { list.totals } else { LateTotals::default() };
    (list.charged, list.totals) = (charged, LateTotals { listed, ..kept });
    store_list(ctx);
    Ok(())
}
