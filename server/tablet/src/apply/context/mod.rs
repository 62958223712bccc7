//! The apply context: collects the effects of consecutive Raft entries in one atomic engine write batch.
//!
//! ```text
//! entries of one call:   write  write  remote  write  set schema        write …
//!                        |-------- one batch ------|         |---- the next ----|
//!                        row entries, feed, cursors, request IDs, apply state, applied position: one atomic write
//! ```
//! A batch is committed at the end of the call, before an entry that reads (it must see earlier writes), or once it is
//! large. Each commit includes the position of its last complete entry, so replay after a crash resumes at exactly the
//! right place. Only [`ApplyContext::commit_retention`] and [`ApplyContext::ingest`] commit a part of an entry.

mod arrivals;
mod request_ids;

use crate::apply::machine::durable_index;
use crate::apply::state::{TabletState, fault};
use crate::changes::log::PendingChanges;
use crate::peer::cursor::StreamId;
use crate::peer::feed::{at_offset, encode_closed_timestamp, encode_retention, encode_write};
use crate::peer::late::{Arrivals, late_below};
use crate::peer::quarantine::{family_not_live, family_of};
use crate::peer::reports;
use crate::peer::retention::{RetentionChange, RetentionReport};
use crate::peer::write_request_id::{ConditionalRequestId, WriteRequestId};
use crate::state_keys::{KEY_APPLIED, KEY_APPLY_STATE, KEY_ARRIVALS, KEY_PURGED, KEY_SCHEMA, KEY_SYNC};
use crate::sync::deletes::Part;
use crate::sync::state::SyncState;
use crate::{clock_lead, error, mutants};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidemark_base::{CellRef, GroupId, Hlc, TombstoneRef, VersionLimit};
use tidemark_base::{CommitTs, Error, FamilyId, MutationRef, PackedBatch, RowRange, RowRef, Scope, TableSchema};
use tidemark_consensus::attachments::Attachment;
use tidemark_consensus::{LogPosition, LogStore, StateMachineFault};
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_engine::{Engine, EngineError, WriteBatch, WriteSize};
use tidemark_runtime::mutant;

/// Batch size at which the batch is committed between two entries.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// What a replica knows beyond its entries. It changes how much an ingest writes, but not the result.
#[derive(Clone, Copy, Default)]
pub(crate) struct Replica<'a> {
    /// Its log, which has the attached files.
    pub(crate) log: Option<(&'a dyn LogStore, GroupId)>,
    /// The index of the last compare command that it has applied.
    pub(crate) compared_index: u64,
    /// Its count of the bytes that it has appended to the feed.
    pub(crate) feed_appended_bytes: Option<&'a AtomicU64>,
}

/// Changes whenever an entry writes to the batch or records a commit timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Effects {
    batch: WriteSize,
    hlc_max: Hlc,
}

impl Effects {
    fn of(state: &TabletState, batch: &dyn WriteBatch) -> Effects {
        Effects {
            batch: batch.size(),
            hlc_max: state.apply_state.hlc_max,
        }
    }
}

/// The tablet state, the engine and the pending write batch during one apply call.
pub(crate) struct ApplyContext<'a> {
    pub(crate) state: &'a mut TabletState,
    pub(crate) engine: &'a dyn Engine,
    /// The clock lead of the command being applied.
    pub(crate) lead_ms: u64,
    /// The position of the entry being applied.
    pub(crate) position: Option<LogPosition>,
    /// The late writes of the command being applied.
    pub(crate) late: Arrivals,
    /// What that command adds to the change log.
    pub(crate) changes: PendingChanges,
    pub(crate) replica: Replica<'a>,
    batch: Box<dyn WriteBatch + 'a>,
    /// These effects belong to complete entries, or have been committed. The current entry has made any others.
    before_entry: Effects,
    /// True if the state in memory is ahead of what was committed.
    dirty: bool,
    /// True if the next commit must also store the record of arrivals.
    arrivals_changed: bool,
    /// A commit failed because the disk is full. None of its batch was written.
    no_space: bool,
}

impl<'a> ApplyContext<'a> {
    pub(crate) fn new(state: &'a mut TabletState, engine: &'a dyn Engine) -> ApplyContext<'a> {
        let batch = engine.write_batch();
        let before_entry = Effects::of(state, &*batch);
        ApplyContext {
            state,
            engine,
            lead_ms: 0,
            position: None,
            late: Arrivals::default(),
            changes: PendingChanges::default(),
            replica: Replica::default(),
            batch,
            before_entry,
            dirty: false,
            arrivals_changed: false,
            no_space: false,
        }
    }

    /// True if apply failed because the disk is full. The engine then holds exactly the earlier commits.
    pub(crate) fn no_space(&self) -> bool {
        self.no_space
    }

    /// The batch under construction.
    pub(crate) fn batch(&mut self) -> &mut dyn WriteBatch {
        &mut *self.batch
    }

    /// Records that an entry has been applied, and commits the batch if it is large.
    pub(crate) fn entry_done(&mut self) -> Result<(), StateMachineFault> {
        self.append_changes();
        self.before_entry = Effects::of(self.state, &*self.batch);
        self.dirty = true;
        if self.batch.size().bytes >= BATCH_BYTES_MAX {
            self.commit()?;
        }
        Ok(())
    }

    /// Returns true if the engine has the effects of all earlier entries.
    pub(crate) fn is_committed(&self) -> bool {
        !self.dirty
    }

    /// Checks that a change of the schema from `old` has not taken effect yet.
    #[track_caller]
    pub(crate) fn assert_schema_is(&self, old: &TableSchema) {
        let revision = self
            .state
            .schema
            .as_ref()
            .map_or(old.revision, |schema| schema.revision);
        debug_assert_eq!(revision, old.revision, "the schema change has already taken effect");
    }

    /// Guards the methods that commit. A change of the current entry would be committed without the entry's position,
    /// and a replay after a crash would then make the change twice.
    #[track_caller]
    fn assert_entry_has_no_effects(&self) {
        debug_assert_eq!(
            Effects::of(self.state, &*self.batch),
            self.before_entry,
            "an entry may only commit before its first change"
        );
    }

    /// Commits the effects of earlier entries so that a read sees them.
    pub(crate) fn commit(&mut self) -> Result<(), StateMachineFault> {
        self.assert_entry_has_no_effects();
        self.commit_batch()
    }

    /// Commits the batch, including what the current entry has written to it.
    fn commit_batch(&mut self) -> Result<(), StateMachineFault> {
        if !self.dirty {
            return Ok(());
        }
        self.batch.put_state(KEY_APPLY_STATE, &self.state.apply_state.encode());
        self.batch.put_state(KEY_APPLIED, &self.state.applied.encode());
        if std::mem::take(&mut self.arrivals_changed) {
            self.batch.put_state(KEY_ARRIVALS, &self.state.arrivals.encode());
        }
        let full = std::mem::replace(&mut self.batch, self.engine.write_batch());
        self.before_entry = Effects::of(self.state, &*self.batch);
        full.commit().map_err(|error| {
            self.no_space = matches!(error, EngineError::NoSpace(_));
            fault(error)
        })?;
        self.engine.set_purge_horizon(self.state.apply_state.gc_horizon());
        self.dirty = false;
        Ok(())
    }

    /// Commits the row entries of a local retention change ahead of its schema, so that no read sees the longer TTL
    /// without its tombstone. The entries are idempotent, so it is harmless if replay writes them again.
    pub(crate) fn commit_retention(&mut self, change: &RetentionChange) -> Result<(), StateMachineFault> {
        self.assert_entry_has_no_effects();
        self.put_retention(change);
        self.dirty |= !change.limits.is_empty() || !change.expired.is_empty();
        self.commit_batch()?;
        self.summarize_retention(change);
        Ok(())
    }

    /// Applies the part of a peer's retention change that concerns `rows`. Entries of unknown families are stored
    /// too: they hide nothing until the family's rows leave the quarantine.
    pub(crate) fn put_remote_retention(
        &mut self,
        stream: StreamId,
        rows: &RowRange,
        change: &RetentionChange,
        schema: &TableSchema,
    ) {
        if let Some(part) = change.clip(rows, |family| !schema.is_dropped(family)) {
            self.put_retention(&part);
            self.summarize_retention(&part);
            self.store_report(stream, part.report);
        }
    }

    fn put_retention(&mut self, change: &RetentionChange) {
        change.limits.iter().for_each(|limit| self.batch.put_limit(limit));
        change
            .tombstones()
            .for_each(|tombstone| self.batch.put_tombstone(tombstone));
    }

    fn summarize_retention(&mut self, change: &RetentionChange) {
        change.limits.iter().for_each(|limit| self.summarize_limit(limit));
        change
            .tombstones()
            .for_each(|tombstone| self.summarize_tombstone(&tombstone));
        self.state.apply_state.rows_applied += change.expired.len() as u64;
        if !change.limits.is_empty() || !change.expired.is_empty() {
            self.state.record_entry(change.report.commit_ts);
        }
    }

    fn summarize_limit(&mut self, limit: &VersionLimit) {
        self.state.note_limit(limit);
        let part = self.state.recent_deletes.add_limit(limit);
        self.state.recent_deletes.store_part(&mut *self.batch, part);
    }

    fn summarize_tombstone(&mut self, tombstone: &TombstoneRef<'_>) {
        self.state.note_delete(tombstone.commit_ts);
        let part = self.state.recent_deletes.add_tombstone(tombstone);
        self.state.recent_deletes.store_part(&mut *self.batch, part);
    }

    /// Moves the deletes at or below `hlc` to the summary of purged ones.
    pub(crate) fn mark_purged(&mut self, hlc: Hlc) {
        let (purged, recent) = self.state.recent_deletes.split(hlc);
        if purged.is_empty() {
            return;
        }
        let changed = purged.buckets.keys().map(|bucket| Part::Bucket(*bucket));
        for part in changed.chain([Part::Ranges]) {
            recent.store_part(&mut *self.batch, part);
        }
        self.state.recent_deletes = recent;
        Arc::make_mut(&mut self.state.purged_deletes).add_all(purged);
        self.batch.put_state(KEY_PURGED, &self.state.purged_deletes.encode());
    }

    /// Changes and stores the sync state.
    pub(crate) fn update_sync(&mut self, change: impl FnOnce(&mut SyncState)) {
        change(Arc::make_mut(&mut self.state.sync));
        self.batch.put_state(KEY_SYNC, &self.state.sync.encode());
    }

    /// INV-48: runs the owed sweep if an entry as old as `least` could meet what it removes. Otherwise a tombstone that
    /// only some replicas have purged would hide the entry on the others.
    pub(crate) fn settle_before(&mut self, least: CommitTs) -> Result<(), StateMachineFault> {
        self.assert_entry_has_no_effects();
        mutant!(OwedSweepSkipped => return Ok(()));
        let owed = self.state.sync.owed_sweep(self.state.apply_state.purge_horizon);
        let Some(sweep) = owed.filter(|sweep| least <= sweep.horizon) else {
            return Ok(());
        };
        self.commit()?;
        self.engine.settle(sweep.id, sweep.horizon).map_err(|error| {
            self.no_space = matches!(error, EngineError::NoSpace(_));
            fault(error)
        })?;
        // A later sweep would also remove the entries that arrive now.
        self.update_sync(|sync| sync.sweep = None);
        Ok(())
    }

    /// Writes entries that keep their commit timestamps.
    pub(crate) fn import(&mut self, entry_batch: &EntryBatch) -> Result<(), StateMachineFault> {
        if entry_batch.is_empty() {
            return Ok(());
        }
        debug_assert!(
            self.state
                .sync
                .owed_sweep(self.state.apply_state.purge_horizon)
                .is_none()
                || mutant!(OwedSweepSkipped),
            "INV-48: `settle_before` must run the owed sweep before an import"
        );
        self.state.note_entry_batch(entry_batch).map_err(fault)?;
        self.batch.import(entry_batch);
        // Any of the entries may be of an earlier epoch.
        self.state.record_entry(CommitTs {
            hlc: entry_batch.greatest_hlc(),
            ..CommitTs::MIN
        });
        let recent = &mut self.state.recent_deletes;
        let mut changed: BTreeSet<Part> = entry_batch
            .limits()
            .iter()
            .map(|limit| recent.add_limit(limit))
            .collect();
        entry_batch.visit_tombstones(|tombstone| _ = changed.insert(recent.add_tombstone(&tombstone)));
        for part in changed {
            recent.store_part(&mut *self.batch, part);
        }
        self.state.apply_state.rows_applied += 1;
        Ok(())
    }

    /// Adds files of blocks that keep their commit timestamps.
    ///
    /// INV-133: the files survive a crash at once, and the entries since the last flush are then applied again with the
    /// blocks present. That must not include one that looks at the blocks: a freeze, its sweep or a comparison.
    pub(crate) fn ingest(&mut self, files: &[Attachment]) -> Result<(), StateMachineFault> {
        self.settle_before(CommitTs::MIN)?;
        // Commits the end of the sweep ahead of this entry, which is harmless if it is applied again.
        self.dirty = true;
        self.commit_batch()?;
        let engine = self.engine;
        let durable_sync = engine.durable_state(KEY_SYNC).map(|bytes| SyncState::decode(&bytes));
        let durable_sweep = durable_sync.transpose().map_err(fault)?.and_then(|sync| sync.sweep);
        let needs_flush = durable_sweep != self.state.sync.sweep
            || engine.durable_state(KEY_SCHEMA) != engine.state(KEY_SCHEMA).map_err(fault)?
            || durable_index(engine) < self.replica.compared_index;
        let paths = match (self.replica.log, self.position) {
            (Some((log, group)), Some(position)) => log.attached_paths(group, position.index),
            _ => Vec::new(),
        };
        let with_path = |(at, file): (usize, &Attachment)| (file.bytes.clone(), paths.get(at).cloned());
        let files = Vec::from_iter(files.iter().enumerate().map(with_path));
        let flushed = if needs_flush { engine.flush() } else { Ok(()) };
        flushed.and_then(|()| engine.ingest(&files)).map_err(|error| {
            self.no_space = matches!(error, EngineError::NoSpace(_));
            fault(error)
        })
    }

    /// Stores a stream's report, unless a later one has arrived.
    pub(crate) fn store_report(&mut self, stream: StreamId, report: RetentionReport) {
        if !self.state.reports.supersedes(stream, &report) {
            self.batch.put_state(&reports::key(stream), &reports::encode(&report));
            Arc::make_mut(&mut self.state.reports).insert(stream, report);
        }
    }

    /// Appends a retention change to the feed, if the table has peers. It counts towards the lag like a write.
    pub(crate) fn feed_retention(&mut self, change: &RetentionChange) {
        if self.state.has_peers() {
            let record = mutant!(LimitNotShipped => mutants::without_limits(change), else encode_retention(change));
            self.state.apply_state.last_rows_seq = self.append_feed(&record);
        }
    }

    /// Checks and records `count` consecutive commit timestamps assigned by this tablet's leader, starting at `first`.
    /// INV-20: they exceed every commit timestamp, local or remote, earlier in the log.
    pub(crate) fn record_local_commit_ts(&mut self, first: CommitTs, count: usize) -> Result<(), StateMachineFault> {
        let apply_state = &mut self.state.apply_state;
        if first.hlc <= apply_state.hlc_max {
            return Err(fault(format!(
                "INV-20: local commit timestamp {first:?} is not above the applied hlc {:?}",
                apply_state.hlc_max
            )));
        }
        let last = at_offset(first, (count as u64).saturating_sub(1));
        apply_state.hlc_max = last.hlc;
        apply_state.closed_hlc = last.hlc;
        Ok(())
    }

    /// Appends locally written rows to the change log, and to the feed if the table has peers (R13, R14). INV-41:
    /// remote rows never enter the feed.
    pub(crate) fn feed_rows(
        &mut self,
        first: CommitTs,
        offsets: Option<&[u32]>,
        request_id: Option<WriteRequestId>,
        batch: &PackedBatch,
    ) {
        self.log_rows(first, offsets, batch);
        if !self.state.has_peers() {
            return;
        }
        mutant!(RowCutInTheMiddle => if mutants::feed_split_row(self, first, offsets, batch) { return; });
        let seq = self.append_feed(&encode_write(first, offsets, request_id, batch));
        self.state.apply_state.last_rows_seq = seq;
    }

    /// Writes the row of a conditional write, and appends it to the feed with its request ID (INV-78).
    pub(crate) fn put_conditional_row(
        &mut self,
        batch: &PackedBatch,
        commit_ts: CommitTs,
        request_id: ConditionalRequestId,
    ) -> Result<(), StateMachineFault> {
        for row in batch.rows() {
            self.put_local_row(&row, commit_ts)?;
        }
        let request_id = mutant!(RequestIdNotShipped => None, else Some(WriteRequestId::Conditional(request_id)));
        self.feed_rows(commit_ts, None, request_id, batch);
        Ok(())
    }

    /// Appends a closed timestamp to the feed, if the table has peers.
    pub(crate) fn feed_closed_timestamp(&mut self, commit_ts: CommitTs) {
        if self.state.has_peers() {
            self.append_feed(&encode_closed_timestamp(self.in_current_epoch(commit_ts)));
        }
    }

    /// Appends a record to the feed and returns its sequence number.
    pub(crate) fn append_feed(&mut self, bytes: &[u8]) -> u64 {
        let seq = self.state.apply_state.feed_next;
        let versions = self
            .state
            .schema
            .as_ref()
            .map(|schema| schema.versions)
            .unwrap_or_default();
        let version = tidemark_runtime::mutant!(FeedNotGated => versions.local, else versions.shared);
        let prefixed = clock_lead::prefixed(version, self.lead_ms, bytes);
        if let Some(appended) = self.replica.feed_appended_bytes {
            appended.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        }
        self.batch.put_feed(seq, prefixed.as_deref().unwrap_or(bytes));
        self.state.apply_state.feed_next = seq + 1;
        seq
    }

    /// Writes the entries of a local row.
    pub(crate) fn put_local_row(&mut self, row: &RowRef<'_>, commit_ts: CommitTs) -> Result<(), StateMachineFault> {
        if !self.state.range.contains(row.key()) {
            return Err(fault("INV-86: a local row is outside the tablet's range"));
        }
        debug_assert!(
            self.state
                .schema
                .as_ref()
                .is_none_or(|schema| family_not_live(schema, row).is_none()),
            "all families of a local row are live"
        );
        self.put_row(row, commit_ts, &[], false);
        self.state.record_entry(commit_ts);
        let apply_state = &mut self.state.apply_state;
        apply_state.rows_applied += 1;
        apply_state.last_commit_ts = apply_state.last_commit_ts.max(commit_ts);
        Ok(())
    }

    /// Writes the entries of a peer's row, clipped to this tablet's range. Returns false if the row is outside the
    /// range. Mutations of dropped families are skipped; the row counts as applied even if no mutation remains.
    pub(crate) fn put_remote_row(&mut self, row: &RowRef<'_>, commit_ts: CommitTs) -> bool {
        mutant!(DeleteOvertakesPut => if mutants::deletes_empty_row(self, row) { return true; });
        mutant!(LaterDeleteForgotten => if mutants::deletes_deleted_row(self, row) { return true; });
        let schema = self.state.schema.clone();
        let dropped = schema.as_ref().map_or(&[][..], |schema| &schema.dropped[..]);
        let is_late = commit_ts.epoch < late_below(self.state);
        match row {
            RowRef::Mutation { row: key, .. } if !self.state.range.contains(key) => return false,
            RowRef::Mutation { .. } => self.put_row(row, commit_ts, dropped, is_late),
            RowRef::RangeDelete { start, end, timestamps } => {
                let range = RowRange {
                    start: Bytes::copy_from_slice(start),
                    end: end.map(Bytes::copy_from_slice),
                };
                let clipped_range = range.intersect(&self.state.range);
                if clipped_range.is_empty() {
                    return false;
                }
                let clipped = RowRef::RangeDelete {
                    start: &clipped_range.start,
                    end: clipped_range.end.as_deref(),
                    timestamps: *timestamps,
                };
                self.put_row(&clipped, commit_ts, dropped, is_late);
            }
        }
        let apply_state = &mut self.state.apply_state;
        apply_state.rows_applied += 1;
        mutant!(HlcNotMerged => return true);
        apply_state.hlc_max = apply_state.hlc_max.max(commit_ts.hlc);
        true
    }

    /// The schema, or `TABLET_BEHIND` if the tablet has none yet.
    pub(crate) fn schema(&self) -> Result<Arc<TableSchema>, Error> {
        self.state.schema.clone().ok_or_else(error::schema_pending)
    }

    /// Writes the entries of one normalised row (R5) with a single commit timestamp, skipping the families in
    /// `dropped` (sorted). The entries of a late row are also listed.
    pub(crate) fn put_row(&mut self, row: &RowRef<'_>, commit_ts: CommitTs, dropped: &[FamilyId], is_late: bool) {
        match row {
            RowRef::Mutation { row, mutations } => {
                self.state.note_cells(commit_ts);
                let is_dropped = |(family, _): (FamilyId, _)| dropped.binary_search(&family).is_ok();
                if let Some(point) = mutations.as_point().filter(|_| !is_late)
                    && (dropped.is_empty() || !point.columns().any(is_dropped))
                {
                    let mut previous_family = None;
                    for (family, _) in point.columns() {
                        if previous_family.replace(family) != Some(family) {
                            self.note_timestamp(family, commit_ts.ms(), point.timestamp);
                        }
                    }
                    return self.batch.put_point(row, commit_ts, point);
                }
                for mutation in mutations.clone() {
                    if !dropped.is_empty() && family_of(mutation).is_some_and(|f| dropped.binary_search(&f).is_ok()) {
                        continue;
                    }
                    match mutation {
                        MutationRef::Put {
                            family,
                            qualifier,
                            timestamp,
                            value,
                        } => self.put_cell(
                            is_late,
                            CellRef {
                                row,
                                family,
                                qualifier,
                                timestamp,
                                commit_ts,
                                value,
                            },
                        ),
                        MutationRef::Delete { scope, timestamps } => self.put_tombstone(
                            is_late,
                            TombstoneRef {
                                row,
                                scope,
                                timestamps,
                                commit_ts,
                            },
                        ),
                    }
                }
            }
            RowRef::RangeDelete { start, end, timestamps } => self.put_tombstone(
                is_late,
                TombstoneRef {
                    row: start,
                    scope: Scope::RowRange {
                        end: *end,
                        family: None,
                    },
                    timestamps: *timestamps,
                    commit_ts,
                },
            ),
        }
    }

    fn put_cell(&mut self, is_late: bool, cell: CellRef<'_>) {
        self.note_timestamp(cell.family, cell.commit_ts.ms(), cell.timestamp);
        if is_late {
            self.late.add_cell(&mut self.state.late, cell);
        }
        self.batch.put_cell(cell);
    }

    fn put_tombstone(&mut self, is_late: bool, tombstone: TombstoneRef<'_>) {
        if is_late {
            self.late.add_tombstone(&mut self.state.late, tombstone);
        }
        self.summarize_tombstone(&tombstone);
        self.batch.put_tombstone(tombstone);
    }
}
