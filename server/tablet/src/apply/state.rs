//! The replicated tablet state other than row entries: schema, feed positions, stream cursors, quarantine and request
//! IDs.
//!
//! It is stored in the engine's state records, atomically with the row entries. [`TabletState`] is the in-memory copy,
//! owned by apply. `state_keys.rs` lists the records.

use crate::apply::arrivals::Arrivals;
use crate::apply::batch_request_ids::{BatchRequestIds, WrittenInterval};
use crate::apply::idempotency::{self, RequestIdIndex, StoredResponse};
use crate::apply::since_backup::SinceBackup;
use crate::apply::window::Window;
use crate::changes::log::ChangeLog;
use crate::peer::cursor::{Cursor, StreamId, StreamState};
use crate::peer::late_list::LateList;
use crate::peer::quarantine::{self, Pins};
use crate::peer::reports::{self, PeerReports};
use crate::peer::status::{PeerQuarantine, ReplicationState};
use crate::retirement::Retirement;
use crate::state_keys::{
    KEY_APPLIED, KEY_APPLY_STATE, KEY_ARRIVALS, KEY_CHANGES, KEY_LATE, KEY_PURGED, KEY_REPLAY, KEY_RETIREMENT,
    KEY_ROWS_ELSEWHERE, KEY_SCHEMA, KEY_SYNC, PREFIX_ACK, PREFIX_BATCH_REQUEST_ID, PREFIX_CURSOR, PREFIX_QUARANTINE,
    PREFIX_RECENT, PREFIX_REPORT, PREFIX_REQUEST_ID,
};
use crate::sync::deletes::Deletes;
use crate::sync::state::SyncState;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{CommitTs, Hlc, RegionId, RowRange, TableSchema};
use tidemark_consensus::{AppliedState, StateMachineFault};
use tidemark_engine::Engine;
use tidemark_records as records;
use tidemark_runtime::mutant;

/// Page size for loading small records.
const PAGE: usize = 1_024;
/// Page size for loading records that may contain rows.
const PAGE_OF_ROWS: usize = 8;

/// Wraps a storage error or a decoding error as a fault, which stops the replica.
pub(crate) fn fault(what: impl std::fmt::Display) -> StateMachineFault {
    StateMachineFault(what.to_string())
}

/// Bounds on the commit timestamps of the row entries that the tablet has ever applied or quarantined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct EntryBounds {
    /// The greatest epoch of the entries.
    pub(crate) epoch: u32,
    /// The greatest hlc of the entries.
    pub(crate) hlc: Hlc,
    /// No entry from before the schema's epoch has a greater hlc.
    pub(crate) older_hlc: Hlc,
}

/// The counters and commit timestamps that change with nearly every entry, stored as one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ApplyState {
    /// The greatest hlc of any applied commit timestamp, local or remote (R7).
    pub(crate) hlc_max: Hlc,
    /// The greatest commit timestamp of a local row.
    pub(crate) last_commit_ts: CommitTs,
    /// The closed timestamp: no further local write will commit at or below this hlc.
    pub(crate) closed_hlc: Hlc,
    /// Sequence number of the first retained feed record, if there is one.
    pub(crate) feed_first: u64,
    /// Sequence number of the next feed record.
    pub(crate) feed_next: u64,
    /// Sequence number of the last feed record with rows or a retention change; 0 if there has been none.
    pub(crate) last_rows_seq: u64,
    /// Rows ever applied, local and remote. An entry batch or a TTL's tombstone counts as one. This decides whether the
    /// tablet is empty, because stored data differs between replicas after garbage collection.
    pub(crate) rows_applied: u64,
    /// The greatest GC safe point since the last freeze (R12).
    pub(crate) purge_horizon: CommitTs,
    pub(crate) entries: EntryBounds,
    /// What has arrived since the last record of a backup.
    pub(crate) since_backup: SinceBackup,
    /// The history window, which is set while the table keeps history.
    pub(crate) window: Option<Window>,
    /// The latest half hour since the Unix epoch in which a conditional write's request ID was evicted (INV-121).
    pub(crate) evicted_period: Option<u64>,
}

impl ApplyState {
    pub(super) fn new() -> ApplyState {
        ApplyState {
            hlc_max: Hlc::MIN,
            last_commit_ts: CommitTs::MIN,
            closed_hlc: Hlc::MIN,
            feed_first: 1,
            feed_next: 1,
            last_rows_seq: 0,
            rows_applied: 0,
            purge_horizon: CommitTs::MIN,
            entries: EntryBounds::default(),
            since_backup: SinceBackup::NONE,
            window: None,
            evicted_period: None,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        records::encode(&records::ApplyState {
            hlc_max: self.hlc_max.0,
            last_commit_ts: self.last_commit_ts.into(),
            closed_hlc: self.closed_hlc.0,
            feed_first: self.feed_first,
            feed_next: self.feed_next,
            last_rows_seq: self.last_rows_seq,
            rows_applied: self.rows_applied,
            purge_horizon: self.purge_horizon.into(),
            entries_epoch: self.entries.epoch,
            entries_hlc: self.entries.hlc.0,
            older_epochs_hlc: self.entries.older_hlc.0,
            since_backup: self.since_backup.into(),
            window: self.window.map(Into::into),
            evicted_period: self.evicted_period,
        })
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<ApplyState, Malformed> {
        let record: records::ApplyState = records::decode(bytes)?;
        Ok(ApplyState {
            hlc_max: Hlc(record.hlc_max),
            last_commit_ts: record.last_commit_ts.try_into()?,
            closed_hlc: Hlc(record.closed_hlc),
            feed_first: record.feed_first,
            feed_next: record.feed_next,
            last_rows_seq: record.last_rows_seq,
            rows_applied: record.rows_applied,
            purge_horizon: record.purge_horizon.try_into()?,
            entries: EntryBounds {
                epoch: record.entries_epoch,
                hlc: Hlc(record.entries_hlc),
                older_hlc: Hlc(record.older_epochs_hlc),
            },
            since_backup: record.since_backup.into(),
            window: record.window.map(Window::try_from).transpose()?,
            evicted_period: record.evicted_period,
        })
    }
}

/// A peer's acknowledged position in this tablet's feed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ack {
    /// The peer has every record up to this sequence number.
    pub(crate) seq: u64,
    /// The peer therefore has every local write up to this hlc.
    pub(crate) hlc: Hlc,
    /// The peer also has every local write from before this epoch.
    pub(crate) epoch: u32,
    /// How much of the acknowledged data is in the peer's quarantine.
    pub(crate) quarantine: PeerQuarantine,
}

impl Ack {
    pub(crate) fn encode(&self) -> Vec<u8> {
        records::encode(&records::Ack {
            seq: self.seq,
            hlc: self.hlc.0,
            epoch: self.epoch,
            quarantined_rows: self.quarantine.rows,
            complete_hlc: self.quarantine.complete_hlc.0,
        })
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Ack, Malformed> {
        let record: records::Ack = records::decode(bytes)?;
        Ok(Ack {
            seq: record.seq,
            hlc: Hlc(record.hlc),
            epoch: record.epoch,
            quarantine: PeerQuarantine {
                rows: record.quarantined_rows,
                complete_hlc: Hlc(record.complete_hlc),
            },
        })
    }
}

pub(crate) fn ack_key(region: RegionId) -> Vec<u8> {
    [PREFIX_ACK, &region.0.to_be_bytes()].concat()
}

pub(crate) fn cursor_key(stream: StreamId) -> Vec<u8> {
    [PREFIX_CURSOR, &stream.encode()].concat()
}

/// The in-memory copy of the tablet's state records.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct TabletState {
    pub(crate) range: RowRange,
    pub(crate) applied: AppliedState,
    pub(crate) schema: Option<Arc<TableSchema>>,
    pub(crate) apply_state: ApplyState,
    pub(crate) acks: BTreeMap<RegionId, Ack>,
    pub(crate) cursors: BTreeMap<StreamId, Cursor>,
    pub(crate) pins: Pins,
    pub(crate) reports: Arc<PeerReports>,
    pub(crate) request_ids: RequestIdIndex,
    pub(crate) batch_request_ids: BatchRequestIds,
    pub(crate) replay_from: Option<Bytes>,
    pub(crate) sync: Arc<SyncState>,
    /// The deletes that were at or below the purge horizon at a freeze.
    pub(crate) purged_deletes: Arc<Deletes>,
    /// All other deletes.
    pub(crate) recent_deletes: Deletes,
    pub(crate) late: LateList,
    pub(crate) arrivals: Arrivals,
    pub(crate) changes: Option<Arc<ChangeLog>>,
    pub(crate) retirement: Option<Retirement>,
    /// The inherited part of `rows_applied` that other tablets report.
    pub(crate) rows_elsewhere: u64,
}

impl TabletState {
    /// Loads the state from a new or existing engine, and installs the stored schema and purge horizon in it.
    pub(crate) fn load(engine: &dyn Engine, range: RowRange) -> Result<TabletState, StateMachineFault> {
        let mut state = TabletState {
            range,
            applied: AppliedState::default(),
            schema: None,
            apply_state: ApplyState::new(),
            acks: BTreeMap::new(),
            cursors: BTreeMap::new(),
            pins: Pins::default(),
            reports: Arc::default(),
            request_ids: RequestIdIndex::default(),
            batch_request_ids: BatchRequestIds::default(),
            replay_from: engine.state(KEY_REPLAY).map_err(fault)?,
            sync: Arc::default(),
            purged_deletes: Arc::default(),
            recent_deletes: Deletes::default(),
            late: LateList::default(),
            arrivals: Arrivals::default(),
            changes: None,
            retirement: None,
            rows_elsewhere: 0,
        };
        if let Some(bytes) = engine.state(KEY_APPLIED).map_err(fault)? {
            state.applied = AppliedState::decode(&bytes).map_err(corrupt)?;
        }
        if let Some(bytes) = engine.state(KEY_APPLY_STATE).map_err(fault)? {
            state.apply_state = ApplyState::decode(&bytes).map_err(corrupt)?;
        }
        if let Some(bytes) = engine.state(KEY_SCHEMA).map_err(fault)? {
            let schema = Arc::new(tidemark_records::schema::decode(&bytes).map_err(corrupt)?);
            engine.set_schema(schema.clone());
            state.schema = Some(schema);
        }
        if let Some(bytes) = engine.state(KEY_LATE).map_err(fault)? {
            state.late = LateList::decode(&bytes).map_err(corrupt)?;
        }
        if let Some(bytes) = engine.state(KEY_ARRIVALS).map_err(fault)? {
            state.arrivals = Arrivals::decode(&bytes).map_err(corrupt)?;
        }
        if let Some(bytes) = engine.state(KEY_CHANGES).map_err(fault)? {
            state.changes = Some(Arc::new(ChangeLog::decode(&bytes).map_err(corrupt)?));
        }
        if let Some(bytes) = engine.state(KEY_RETIREMENT).map_err(fault)? {
            state.retirement = Some(Retirement::decode(&bytes).map_err(corrupt)?);
        }
        if let Some(bytes) = engine.state(KEY_ROWS_ELSEWHERE).map_err(fault)? {
            let record: records::RowsElsewhere = records::decode(&bytes).map_err(|error| corrupt(error.into()))?;
            state.rows_elsewhere = record.rows;
        }
        engine.set_purge_horizon(state.apply_state.gc_horizon());
        state.load_lists(engine)?;
        state.load_sync(engine)?;
        Ok(state)
    }

    fn load_sync(&mut self, engine: &dyn Engine) -> Result<(), StateMachineFault> {
        if let Some(bytes) = engine.state(KEY_SYNC).map_err(fault)? {
            self.sync = Arc::new(SyncState::decode(&bytes).map_err(corrupt)?);
        }
        if let Some(bytes) = engine.state(KEY_PURGED).map_err(fault)? {
            self.purged_deletes = Arc::new(Deletes::decode(&bytes).map_err(corrupt)?);
        }
        for_each(engine, PREFIX_RECENT, PAGE, |key, value| {
            self.recent_deletes.load_part(key, value)
        })
    }

    /// True if this replica has yet to run the sweep that the last freeze requires.
    pub(crate) fn owes_sweep(&self, engine: &dyn Engine) -> bool {
        let owed = self.sync.owed_sweep(self.apply_state.purge_horizon);
        owed.is_some_and(|sweep| !engine.is_settled(sweep.id))
    }

    fn load_lists(&mut self, engine: &dyn Engine) -> Result<(), StateMachineFault> {
        for_each(engine, PREFIX_ACK, PAGE, |key, value| {
            let region = Reader::new(&key[PREFIX_ACK.len()..]).array().map(u16::from_be_bytes)?;
            self.acks.insert(RegionId(region), Ack::decode(value)?);
            Ok(())
        })?;
        for_each(engine, PREFIX_CURSOR, PAGE, |key, value| {
            let stream = StreamId::read(&mut Reader::new(&key[PREFIX_CURSOR.len()..]))?;
            self.cursors.insert(stream, Cursor::decode(value)?);
            Ok(())
        })?;
        for_each(engine, PREFIX_REPORT, PAGE, |key, value| {
            let stream = StreamId::read(&mut Reader::new(&key[PREFIX_REPORT.len()..]))?;
            Arc::make_mut(&mut self.reports).insert(stream, reports::decode(value)?);
            Ok(())
        })?;
        for_each(engine, PREFIX_QUARANTINE, PAGE_OF_ROWS, |key, value| {
            let (stream, seq) = quarantine::parse_key(key)?;
            self.pins
                .put(stream, seq, &quarantine::Entry::decode(value)?, value.len());
            Ok(())
        })?;
        for_each(engine, PREFIX_BATCH_REQUEST_ID, PAGE, |key, value| {
            let order = Reader::new(&key[PREFIX_BATCH_REQUEST_ID.len()..]).array()?;
            self.batch_request_ids
                .insert(u64::from_be_bytes(order), WrittenInterval::decode(value)?);
            Ok(())
        })?;
        for_each(engine, PREFIX_REQUEST_ID, PAGE_OF_ROWS, |key, value| {
            let stored_response = StoredResponse::decode(value)?;
            self.request_ids.insert(
                idempotency::parse_key(key)?,
                stored_response.order,
                stored_response.expiry_ms,
            );
            Ok(())
        })
    }

    /// The rows applied, such that the tablets of a table count each row once.
    pub(crate) fn rows_reported(&self) -> u64 {
        self.apply_state.rows_applied.saturating_sub(self.rows_elsewhere)
    }

    /// True if apply writes the feed.
    pub(crate) fn has_peers(&self) -> bool {
        self.schema.as_ref().is_some_and(|s| !s.peers.is_empty())
    }

    /// The origin hlc through which every row of the stream has been applied here.
    pub(crate) fn complete_hlc(&self, stream: StreamId) -> Hlc {
        let applied = self.cursors.get(&stream).map_or(Hlc::MIN, |c| c.applied_hlc);
        mutant!(QuarantineNotCounted => return applied);
        let below = self.quarantines_of(stream).filter_map(|id| self.pins.oldest_hlc(id));
        let below = below.min().map(|hlc| hlc.previous());
        below.map_or(applied, |below| applied.min(below))
    }

    /// Raises the purge horizon to the GC safe point, unless a sync round, a restore or a pin may still bring older
    /// entries.
    pub(crate) fn advance_purge_horizon(&mut self) {
        let Some(schema) = &self.schema else { return };
        if schema.sync.is_some() || schema.restore.is_some() {
            return;
        }
        let safe_point = self.publish(0).gc_safe_point(schema, &self.range);
        if safe_point.hlc >= self.sync.pinned_until_hlc {
            self.apply_state.purge_horizon = self.apply_state.purge_horizon.max(safe_point);
        }
        if let Some(length_ms) = schema.history_ms {
            self.apply_state.advance_window(length_ms.get(), &schema.history_holds);
        }
    }

    /// Builds the snapshot of this state that is published to readers.
    pub(crate) fn publish(&self, feed_bytes: u64) -> ReplicationState {
        let streams = self.cursors.iter().map(|(id, cursor)| {
            let stream = StreamState {
                range: cursor.range.clone(),
                contiguous_seq: cursor.contiguous_seq,
                applied_hlc: cursor.applied_hlc,
                complete_hlc: self.complete_hlc(*id),
                ahead: cursor.ahead(),
                quarantined_rows: self.pins.rows(*id),
                rows_applied: cursor.rows_applied,
            };
            (*id, stream)
        });
        ReplicationState {
            schema_revision: self.schema.as_ref().map_or(0, |schema| schema.revision),
            greatest_epoch: self.greatest_epoch(),
            peer_epochs: self.peer_epochs(),
            older_epochs_hlc: self.apply_state.entries.older_hlc,
            feed_first_seq: self.apply_state.feed_first,
            feed_last_seq: self.apply_state.feed_next - 1,
            feed_bytes,
            last_rows_seq: self.apply_state.last_rows_seq,
            last_commit_ts: self.apply_state.last_commit_ts,
            closed_hlc: self.apply_state.closed_hlc,
            acked: self.acks.iter().map(|(region, ack)| (*region, ack.seq)).collect(),
            acked_hlc: self.acks.iter().map(|(region, ack)| (*region, ack.hlc)).collect(),
            acked_quarantine: self
                .acks
                .iter()
                .map(|(region, ack)| (*region, ack.quarantine))
                .collect(),
            streams: streams.collect(),
            hlc_max: self.apply_state.hlc_max,
            quarantine_bytes: self.pins.charged(),
            rows_applied: self.rows_reported(),
            request_ids: self.request_ids.len() as u64,
            replay_pending: self.replay_from.is_some(),
            feed_start: self
                .sync
                .peers
                .iter()
                .map(|(peer, history)| (*peer, history.feed_start))
                .collect(),
            purge_horizon: self.apply_state.purge_horizon,
            gc_horizon: self.apply_state.gc_horizon(),
            ttl_raised_hlc: self.recent_deletes.last_expiry_hlc(),
            late: self.late.totals,
            salvaged_cells: self.sync.salvage.cells,
            sync: self.sync.round.clone(),
            changes: self.changes.clone(),
        }
    }
}

fn corrupt(error: Malformed) -> StateMachineFault {
    match error {
        Malformed::NEWER => newer("a state record"),
        Malformed(why) => fault(format!("corrupt state record: {why}")),
    }
}

/// INV-119: stops the replica without marking it as damaged.
pub(crate) fn newer(what: &str) -> StateMachineFault {
    let message = format!("{what} has a format that this release does not know");
    fault(tidemark_base::version::newer_data(message))
}

/// Calls `each` for every state record with that prefix, a page at a time.
pub(crate) fn for_each(
    engine: &dyn Engine,
    prefix: &[u8],
    page_len: usize,
    mut each: impl FnMut(&Bytes, &Bytes) -> Result<(), Malformed>,
) -> Result<(), StateMachineFault> {
    let mut from = Vec::new();
    loop {
        let page = engine.state_scan(prefix, &from, page_len).map_err(fault)?;
        for (key, value) in &page {
            each(key, value).map_err(corrupt)?;
        }
        match page.last() {
            Some((key, _)) if page.len() == page_len => from = [&key[..], &[0]].concat(),
            _ => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_apply_state_round_trips() {
        let apply_state = ApplyState {
            hlc_max: Hlc(1),
            last_commit_ts: CommitTs {
                epoch: 0,
                hlc: Hlc(2),
                region: RegionId(3),
            },
            closed_hlc: Hlc(4),
            feed_first: 5,
            feed_next: 6,
            last_rows_seq: 7,
            rows_applied: 8,
            purge_horizon: CommitTs {
                hlc: Hlc(9),
                ..CommitTs::MIN
            },
            entries: EntryBounds {
                epoch: 10,
                hlc: Hlc(11),
                older_hlc: Hlc(12),
            },
            since_backup: SinceBackup {
                row_hlc: Hlc(13),
                delete_hlc: Hlc(14),
                is_late: true,
                changes_limit: false,
            },
            window: None,
            evicted_period: None,
        };
        let bytes = apply_state.encode();
        assert_eq!(ApplyState::decode(&bytes).unwrap(), apply_state);
        // A record that is cut between two fields is valid protobuf, but must not read as zeros.
        assert!((0..bytes.len()).all(|len| ApplyState::decode(&bytes[..len]).is_err()));
    }

    #[test]
    fn an_acknowledgement_round_trips() {
        let ack = Ack {
            seq: 1,
            hlc: Hlc(2),
            epoch: 5,
            quarantine: PeerQuarantine {
                rows: 3,
                complete_hlc: Hlc(4),
            },
        };
        assert_eq!(Ack::decode(&ack.encode()).unwrap(), ack);
    }

    #[test]
    fn keys_do_not_collide() {
        assert_eq!(ack_key(RegionId(258)), [b'k', 1, 2]);
        let stream = StreamId {
            region: RegionId(1),
            tablet: 2,
        };
        assert_eq!(cursor_key(stream), [b'c', 0, 1, 0, 0, 0, 0, 0, 0, 0, 2]);
    }
}
