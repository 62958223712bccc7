//! The replicated state of the change log, and the records that apply appends to it.
//!
//! Replicas form different engine batches, so a record covers one Raft entry (INV-21). A trim only moves the `trimmed`
//! mark. Each replica frees the space later, because deletions would make RocksDB rewrite the records that remain.

use super::{Frontier, raise, raise_all, record};
use crate::apply::context::ApplyContext;
use crate::apply::state::fault;
use crate::peer::feed::encode_write;
use crate::peer::status::ReplicationState;
use crate::state_keys::KEY_CHANGES;
use std::sync::Arc;
use tidemark_base::codec::{Malformed, put_slice};
use tidemark_base::{
    ClusterVersion, CommitTs, Hlc, MutationRef, PackedBatch, RegionId, RowRange, RowRef, TableSchema, TimestampRange,
};
use tidemark_consensus::StateMachineFault;
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_records::change_gap::Cause;
use tidemark_records::{self as records, ChangeGap, ChangeMark};
use tidemark_runtime::mutant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The records within one such period share their frontier. An older frontier is still true, and saves the work.
const FRONTIER_PERIOD_MS: u64 = 100;
/// The approximate size of a record's mark, which [`ChangeMark::bytes`] does not count.
const MARK_BYTES: u64 = 80;

/// The bounds of a tablet's change log.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ChangeLog {
    /// The last record that is gone.
    pub(crate) trimmed: ChangeMark,
    /// Equal to `trimmed` while the log is empty.
    pub(crate) last: ChangeMark,
    /// When the first record was applied.
    pub(crate) oldest_hlc: Hlc,
}

// The marks have only integers.
impl Eq for ChangeLog {}

impl ChangeLog {
    pub(crate) fn is_empty(&self) -> bool {
        self.trimmed.seq == self.last.seq
    }

    /// The size of the records that have not been trimmed, before compression.
    pub(crate) fn kept_bytes(&self) -> u64 {
        bytes_through(&self.last) - bytes_through(&self.trimmed)
    }

    /// The size of all records since the log was turned on, before compression.
    pub(crate) fn appended_bytes(&self) -> u64 {
        bytes_through(&self.last)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        records::encode(&records::ChangeLog {
            trimmed: Some(self.trimmed.clone()),
            last: Some(self.last.clone()),
            oldest_hlc: self.oldest_hlc.0,
        })
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<ChangeLog, Malformed> {
        let record: records::ChangeLog = records::decode(bytes)?;
        let (trimmed, last) = record.trimmed.zip(record.last).ok_or(Malformed("a mark is missing"))?;
        Ok(ChangeLog {
            trimmed,
            last,
            oldest_hlc: Hlc(record.oldest_hlc),
        })
    }
}

fn bytes_through(mark: &ChangeMark) -> u64 {
    mark.bytes + mark.seq * MARK_BYTES
}

impl ReplicationState {
    /// For this region and each peer, the hlc through which the tablet has all its changes.
    pub(crate) fn frontier(&self, schema: &TableSchema, range: &RowRange) -> Frontier {
        debug_assert!(
            schema.revision >= self.schema_revision,
            "the schema is as recent as the state"
        );
        // A new link's watermark starts at the peer's freeze, while the copy of its earlier writes is still to come.
        let is_copying = self.sync.is_some() || schema.sync.is_some();
        let mut frontier = Frontier::from([(schema.region.0.into(), self.hlc_max.0)]);
        for peer in &schema.peers {
            let received = mutant!(FrontierIgnoresPeers => self.hlc_max, else self.received_hlc(*peer, range));
            frontier.insert(peer.0.into(), if is_copying { 0 } else { received.0 });
        }
        frontier
    }
}

/// What the current Raft entry adds to the log.
#[derive(Default)]
pub(crate) struct PendingChanges {
    parts: Vec<u8>,
    gap: Option<ChangeGap>,
    greatest: Frontier,
    deletes: Frontier,
}

impl PendingChanges {
    /// Records the deletes and the gap in the mark, which outlives the record and tells a heal what it must send.
    fn add_details(&self, mark: &mut ChangeMark) {
        if !mark.is_detailed {
            mark.is_detailed = true;
            mark.gaps = mark.greatest.clone();
        }
        raise_all(&mut mark.deletes, &self.deletes);
        if let Some(gap) = self.gap {
            raise(&mut mark.gaps, gap.origin, gap.hlc);
        }
    }
}

fn has_delete(batch: &PackedBatch) -> bool {
    let is_delete = |row: RowRef<'_>| match row {
        RowRef::Mutation { mut mutations, .. } => mutations.any(|it| matches!(it, MutationRef::Delete { .. })),
        RowRef::RangeDelete { .. } => true,
    };
    !batch.is_ascending_puts() && batch.rows().any(is_delete)
}

impl ApplyContext<'_> {
    fn logs_changes(&self) -> bool {
        let schema = self.state.schema.as_ref();
        schema.is_some_and(|schema| schema.changes_ms.is_some())
    }

    /// Logs rows that have been written. Without `offsets`, row `i` has the hlc of `first` plus `i`.
    pub(crate) fn log_rows(&mut self, first: CommitTs, offsets: Option<&[u32]>, batch: &PackedBatch) {
        if !self.logs_changes() {
            return;
        }
        let last = offsets.and_then(|offsets| offsets.iter().max().copied());
        let last = last.unwrap_or(batch.rows_len() as u32 - 1);
        let greatest_hlc = first.hlc + u64::from(last);
        raise(&mut self.changes.greatest, first.region.0.into(), greatest_hlc.0);
        if has_delete(batch) {
            raise(&mut self.changes.deletes, first.region.0.into(), greatest_hlc.0);
        }
        put_slice(&mut self.changes.parts, &encode_write(first, offsets, None, batch));
    }

    /// Logs the rows of a peer that `is_written` selects, like [`Self::log_rows`]. Empty `offsets` stand for 0, 1, 2,
    /// ….
    pub(crate) fn log_remote_rows(
        &mut self,
        first: CommitTs,
        offsets: &[u32],
        batch: &PackedBatch,
        is_written: impl Fn(&RowRef<'_>) -> bool,
    ) {
        if !self.logs_changes() {
            return;
        }
        let is_written = Vec::from_iter(batch.rows().map(|row| is_written(&row)));
        let written = (0..batch.rows_len()).filter(|row| is_written[*row]);
        let offsets = Vec::from_iter(written.map(|row| offsets.get(row).copied().unwrap_or(row as u32)));
        if offsets.len() == batch.rows_len() {
            self.log_rows(first, Some(&offsets), batch);
        } else if let Some(subset) = batch.subset(|row| is_written[row]) {
            self.log_rows(first, Some(&offsets), &subset);
        }
    }

    /// Logs a gap for imported entries. Decoding them into rows would make the log as large as the table.
    pub(crate) fn log_entries(
        &mut self,
        cause: Cause,
        origin: RegionId,
        hlc: Hlc,
        entry_batch: &EntryBatch,
    ) -> Result<(), StateMachineFault> {
        if self.logs_changes()
            && let Some(timestamps) = entry_batch.timestamps().map_err(fault)?
        {
            self.log_gap(cause, origin, hlc, timestamps);
        }
        Ok(())
    }

    /// Logs a gap, which counts as a change of `origin` at `hlc`. That must be above the tablet's frontier.
    pub(crate) fn log_gap(&mut self, cause: Cause, origin: RegionId, hlc: Hlc, timestamps: TimestampRange) {
        if !self.logs_changes() {
            return;
        }
        let earlier = self
            .changes
            .gap
            .map(|ChangeGap { from, to, .. }| TimestampRange { from, to });
        let TimestampRange { from, to } = earlier.map_or(timestamps, |earlier| earlier.hull(timestamps));
        raise(&mut self.changes.greatest, origin.0.into(), hlc.0);
        self.changes.gap = Some(ChangeGap {
            origin: origin.0.into(),
            hlc: hlc.0,
            from,
            to,
            cause: cause.into(),
            beyond_hlc: None,
        });
    }

    /// Logs that a peer's new stream starts at `frozen_hlc`, and leaves out what it has changed since the old link.
    ///
    /// The copy brings the result of those changes. That is enough, unless a reader has been in the peer meanwhile: it
    /// may have a put that was deleted and purged there, and of which this region will never hear.
    pub(crate) fn log_relink(&mut self, peer: RegionId, frozen_hlc: Hlc) {
        let Some(log) = &self.state.changes else { return };
        let received = log.last.frontier.get(&peer.0.into()).copied().unwrap_or(0);
        let earlier = self.changes.gap;
        let hlc = frozen_hlc.max(Hlc(earlier.map_or(0, |gap| gap.hlc)));
        self.log_gap(Cause::Relink, peer, hlc, TimestampRange::ALL);
        if let (Some(gap), None) = (&mut self.changes.gap, earlier) {
            gap.beyond_hlc = Some(received);
        }
    }

    /// Appends the record of the current Raft entry, if it has changed any row.
    pub(crate) fn append_changes(&mut self) {
        if self.changes.parts.is_empty() && self.changes.gap.is_none() {
            return;
        }
        let pending = std::mem::take(&mut self.changes);
        let (Some(log), Some(schema)) = (&self.state.changes, &self.state.schema) else {
            return;
        };
        let mut log = ChangeLog::clone(log);
        let hlc = self.state.apply_state.hlc_max;
        if log.is_empty() {
            log.oldest_hlc = hlc;
        }
        let mark = &mut log.last;
        if hlc.ms() / FRONTIER_PERIOD_MS != Hlc(mark.hlc).ms() / FRONTIER_PERIOD_MS {
            let frontier = self.state.publish(0).frontier(schema, &self.state.range);
            raise_all(&mut mark.frontier, &frontier);
        }
        raise(&mut mark.frontier, schema.region.0.into(), hlc.0);
        if schema.versions.local >= ClusterVersion::BOUNDED_HEALS {
            pending.add_details(mark);
        }
        raise_all(&mut mark.greatest, &pending.greatest);
        mark.seq += 1;
        mark.checksum = xxh3_64_with_seed(&pending.parts, mark.checksum ^ hlc.0);
        mark.hlc = hlc.0;
        mark.bytes += pending.parts.len() as u64;
        self.batch()
            .put_change(mark.seq, &record::encode(mark, pending.gap, &pending.parts));
        self.store_change_log(log);
    }

    /// Starts or ends the log if a schema change asks for that.
    pub(crate) fn switch_change_log(&mut self, old: &TableSchema, new: &TableSchema) {
        self.assert_schema_is(old);
        match (old.changes_ms, new.changes_ms) {
            (None, None) => return,
            (Some(_), Some(_)) => return self.store_frontier(old),
            _ => {}
        }
        let state = &self.state.apply_state;
        // The numbers continue, because the engine may still have the records of an earlier log.
        let mut mark = ChangeMark {
            seq: self.state.changes.as_ref().map_or(0, |log| log.last.seq + 1),
            hlc: state.hlc_max.0,
            ..ChangeMark::default()
        };
        if state.rows_applied > 0 {
            for region in new.peers.iter().chain([&new.region]) {
                raise(&mut mark.greatest, region.0.into(), state.hlc_max.0);
            }
        }
        mark.checksum = xxh3_64(&records::encode(&mark)) ^ u64::from(new.region.0);
        self.store_change_log(ChangeLog {
            trimmed: mark.clone(),
            last: mark,
            oldest_hlc: Hlc::MIN,
        });
    }

    /// Keeps the watermarks of the links that a schema change may remove, for [`Self::log_relink`].
    fn store_frontier(&mut self, schema: &TableSchema) {
        if let Some(mut log) = self.state.changes.as_deref().cloned() {
            let frontier = self.state.publish(0).frontier(schema, &self.state.range);
            raise_all(&mut log.last.frontier, &frontier);
            self.store_change_log(log);
        }
    }

    /// Forgets the records up to `through`. The next one was applied at `next_hlc`.
    pub(crate) fn trim_change_log(&mut self, through: ChangeMark, next_hlc: Hlc) {
        let Some(log) = &self.state.changes else { return };
        if log.trimmed.seq < through.seq && through.seq <= log.last.seq {
            self.store_change_log(ChangeLog {
                trimmed: through,
                last: log.last.clone(),
                oldest_hlc: next_hlc,
            });
        }
    }

    fn store_change_log(&mut self, log: ChangeLog) {
        self.batch().put_state(KEY_CHANGES, &log.encode());
        self.state.changes = Some(Arc::new(log));
    }
}
