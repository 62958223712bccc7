//! The state shared by a tablet's handle, proposer and state machine: the current engine, and the schema and
//! replication state that apply has published.

use crate::apply::log_clock::log_micros;
use crate::apply::state::{ApplyState, TabletState};
use crate::descriptor::TabletDescriptor;
use crate::log_space::LogSpace;
use crate::peer::progress::Progress;
use crate::peer::reports::PeerReports;
use crate::peer::status::ReplicationState;
use crate::scrub::disputes::FeedDisputes;
use crate::scrub::open_slices::Slices;
use crate::settings::TabletSettings;
use crate::state_keys::KEY_APPLY_STATE;
use crate::storage::factory::EngineFactory;
use crate::sync::deletes::Deletes;
use crate::sync::state::SyncState;
use crate::write_sampler::WriteSampler;
use parking_lot::{Mutex, RwLock};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use tidemark_base::limits::MAX_SKEW_MS;
use tidemark_base::{CommitTs, TableSchema};
use tidemark_engine::{Engine, EngineError};
use tidemark_runtime::{ClockVerdict, HeldCounter, Metrics, SharedClock};
use tokio::sync::{Notify, watch};

/// Trimmed feed records that take less disk space than this are left to background compaction.
pub(crate) const TRIMMED_FEED_BYTES_MIN: u64 = 512 << 10;

/// The shared state of one tablet replica. None of its locks is held across an await.
pub(crate) struct Shared {
    pub(crate) descriptor: TabletDescriptor,
    pub(crate) settings: TabletSettings,
    pub(crate) clock: SharedClock,
    pub(crate) factory: Arc<dyn EngineFactory>,
    /// `None` once the tablet has stopped.
    engine: RwLock<Option<Arc<dyn Engine>>>,
    schema: RwLock<Option<Arc<TableSchema>>>,
    reports: RwLock<Arc<PeerReports>>,
    /// The sync state and the purged deletes.
    sync: RwLock<(Arc<SyncState>, Arc<Deletes>)>,
    replication: watch::Sender<Arc<ReplicationState>>,
    /// What this node's streams have reported about the peers.
    pub(crate) progress: watch::Sender<Progress>,
    retired: AtomicBool,
    /// Published last, so the other fields are at least as recent.
    pub(crate) applied_index: AtomicU64,
    pub(crate) sampler: Mutex<WriteSampler>,
    /// Wakes the flusher task.
    pub(crate) flush_requested: Notify,
    /// Wakes the sweeper task.
    pub(crate) sweep_requested: Notify,
    /// Whether this node's clock may be used to assign commit timestamps (R8).
    pub(crate) clock_verdict: Arc<ClockVerdict>,
    /// The fault that stopped apply, if any.
    pub(crate) fault: Mutex<Option<String>>,
    /// Why a checkpoint of this replica failed verification, until the registry takes it.
    pub(crate) corrupt_checkpoint: Mutex<Option<String>>,
    /// True while apply is blocked by a full disk.
    pub(crate) no_space: AtomicBool,
    /// Monotonic time of the last garbage collection, microseconds; `i64::MIN` = none yet.
    pub(crate) gc_at_micros: AtomicI64,
    /// The expiry time of the last partition for which a flush was requested.
    pub(crate) expiry_flush_micros: AtomicI64,
    /// Monotonic time at which unflushed data was first seen, in microseconds; `i64::MIN` if there is none.
    pub(crate) unflushed_at_micros: AtomicI64,
    /// Unflushed bytes in the previous maintenance round.
    pub(crate) unflushed_seen_bytes: AtomicU64,
    /// Monotonic time at which the feed was last compacted, in microseconds; `i64::MIN` = never.
    pub(crate) feed_compacted_at_micros: AtomicI64,
    /// The change log's space has been freed through this record.
    pub(crate) changes_dropped_seq: AtomicU64,
    /// The age in milliseconds beyond which the disks of the replicas cannot keep the change log.
    pub(crate) changes_age_ms_max: AtomicU64,
    /// The bytes appended to the feed since this replica started. They only measure a rate, and are not replicated.
    pub(crate) feed_appended_bytes: AtomicU64,
    /// How well the feed and the change log compress on this replica.
    pub(crate) log_space: Mutex<LogSpace>,
    /// The last local write of a large backlog, until garbage collection has followed it.
    pub(crate) backlog_end: Mutex<Option<CommitTs>>,
    /// The last commit timestamp that this replica assigned in its current leadership; 0 if none.
    pub(crate) assigned_hlc: AtomicU64,
    /// The last feed record for whose acknowledgement a caller has waited.
    pub(crate) expedited_seq: AtomicU64,
    /// The factor for the interval between the closed timestamps of an active tablet.
    pub(crate) close_stretch: AtomicU64,
    /// Counts maintenance rounds, to pace request ID expiry.
    pub(crate) rounds: AtomicU64,
    pub(crate) slices: Slices,
    pub(crate) feed_disputes: FeedDisputes,
    pub(crate) counters: Counters,
}

/// The tablet's metrics, labelled by table. A series ends with the table's last replica on this node.
pub(crate) struct Counters {
    pub(crate) rows_written: HeldCounter,
    pub(crate) entries_proposed: HeldCounter,
    pub(crate) remote_rows: HeldCounter,
    pub(crate) remote_duplicates: HeldCounter,
    pub(crate) garbage_collections: HeldCounter,
    pub(crate) head_seals: HeldCounter,
    pub(crate) rpo_rejections: HeldCounter,
    pub(crate) future_rejections: HeldCounter,
}

impl Counters {
    fn new(metrics: &Metrics, table: &str) -> Counters {
        let counter = |name, help| metrics.counter(name, help, &["table"]).hold(&[table]);
        Counters {
            rows_written: counter("tidemark_tablet_rows_written", "Rows written by clients, by table."),
            entries_proposed: counter("tidemark_tablet_entries_proposed", "Log entries proposed, by table."),
            remote_rows: counter(
                "tidemark_tablet_remote_rows",
                "Rows applied from peer regions, by table.",
            ),
            remote_duplicates: counter(
                "tidemark_tablet_remote_duplicates",
                "Duplicate messages received from peer regions, by table.",
            ),
            rpo_rejections: counter(
                "tidemark_tablet_rpo_rejections",
                "Write requests rejected by a throttling max-rpo, by table.",
            ),
            future_rejections: counter(
                "tidemark_tablet_future_rejections",
                "Rows rejected because a timestamp was further ahead than max-future, by table.",
            ),
            head_seals: counter(
                "tidemark_series_seals",
                "Times that recent series writes were encoded into blocks, by table.",
            ),
            garbage_collections: counter("tidemark_tablet_garbage_collections", "Garbage collections, by table."),
        }
    }
}

impl Shared {
    /// Why this node must not assign commit timestamps now (R8), if it must not.
    ///
    /// Nodes compare clocks twice a second. A jump between comparisons is detected against the monotonic clock before
    /// it affects any commit timestamp: a single one that is an hour ahead would stall the stream to every peer for an
    /// hour.
    pub(crate) fn clock_distrust(&self) -> Option<String> {
        self.clock_verdict.distrust_reason(MAX_SKEW_MS)
    }

    /// Fails while the clock is untrusted (R8).
    pub(crate) fn check_clock(&self) -> tidemark_base::Result<()> {
        self.clock_distrust()
            .map_or(Ok(()), |reason| Err(crate::error::clock_skew(&reason)))
    }

    pub(crate) fn new(
        descriptor: TabletDescriptor,
        settings: TabletSettings,
        clock: SharedClock,
        clock_verdict: Arc<ClockVerdict>,
        factory: Arc<dyn EngineFactory>,
        engine: Arc<dyn Engine>,
        metrics: &Metrics,
    ) -> Shared {
        Shared {
            counters: Counters::new(metrics, &descriptor.table_name),
            descriptor,
            settings,
            clock,
            factory,
            engine: RwLock::new(Some(engine)),
            schema: RwLock::new(None),
            reports: RwLock::default(),
            replication: watch::Sender::new(Arc::default()),
            progress: watch::Sender::new(Progress::default()),
            retired: AtomicBool::new(false),
            applied_index: AtomicU64::new(0),
            sampler: Mutex::default(),
            flush_requested: Notify::new(),
            sweep_requested: Notify::new(),
            sync: RwLock::default(),
            clock_verdict,
            fault: Mutex::new(None),
            corrupt_checkpoint: Mutex::new(None),
            no_space: AtomicBool::new(false),
            gc_at_micros: AtomicI64::new(i64::MIN),
            expiry_flush_micros: AtomicI64::new(i64::MIN),
            unflushed_at_micros: AtomicI64::new(i64::MIN),
            unflushed_seen_bytes: AtomicU64::new(0),
            feed_compacted_at_micros: AtomicI64::new(i64::MIN),
            changes_dropped_seq: AtomicU64::new(0),
            changes_age_ms_max: AtomicU64::new(u64::MAX),
            feed_appended_bytes: AtomicU64::new(0),
            log_space: Mutex::default(),
            backlog_end: Mutex::default(),
            assigned_hlc: AtomicU64::new(0),
            expedited_seq: AtomicU64::new(0),
            close_stretch: AtomicU64::new(1),
            rounds: AtomicU64::new(0),
            slices: Default::default(),
            feed_disputes: Default::default(),
        }
    }

    /// The current engine. Fails once the tablet has stopped.
    pub(crate) fn engine(&self) -> Result<Arc<dyn Engine>, EngineError> {
        let engine = self.engine.read().clone();
        engine.ok_or_else(|| EngineError::Poisoned("the tablet was stopped on this node".to_owned()))
    }

    /// Replaces the engine after a snapshot install, or releases it (`None`) when the tablet stops. Open cursors keep
    /// the old engine alive until they finish.
    pub(crate) fn replace_engine(&self, engine: Option<Arc<dyn Engine>>) {
        let old = std::mem::replace(&mut *self.engine.write(), engine);
        self.slices.clear();
        self.changes_dropped_seq.store(0, Ordering::Relaxed);
        if let Some(old) = old {
            old.cancel_background_work();
        }
    }

    /// Number of row-range tombstones in the engine; 0 once the tablet has stopped.
    pub(crate) fn range_tombstones(&self) -> usize {
        self.engine().map_or(0, |engine| engine.range_tombstones())
    }

    pub(crate) fn schema(&self) -> Option<Arc<TableSchema>> {
        self.schema.read().clone()
    }

    pub(crate) fn reports(&self) -> Arc<PeerReports> {
        self.reports.read().clone()
    }

    pub(crate) fn sync(&self) -> (Arc<SyncState>, Arc<Deletes>) {
        self.sync.read().clone()
    }

    /// Fails while an entry as old as `least` would make apply wait for a sweep, and local writes with it.
    pub(crate) fn check_settled(&self, least: tidemark_base::CommitTs) -> tidemark_base::Result<()> {
        let owed = self.sync().0.owed_sweep(self.replication().purge_horizon);
        let engine = self.engine().map_err(crate::error::engine_error)?;
        if owed.is_some_and(|sweep| least <= sweep.horizon && !engine.is_settled(sweep.id)) {
            Err(crate::error::sync_pending(
                "the tablet is purging deleted cells before the copy",
            ))
        } else {
            Ok(())
        }
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::SeqCst)
    }

    /// Fails with `TABLET_SPLIT` once this replica has applied the retirement.
    pub(crate) fn check_not_retired(&self) -> tidemark_base::Result<()> {
        if self.is_retired() {
            Err(crate::error::retired().object(self.descriptor.to_string()))
        } else {
            Ok(())
        }
    }

    pub(crate) fn replication(&self) -> Arc<ReplicationState> {
        self.replication.borrow().clone()
    }

    pub(crate) fn watch_replication(&self) -> watch::Receiver<Arc<ReplicationState>> {
        self.replication.subscribe()
    }

    /// Wakes the subscribers of the replication state without changing it.
    pub(crate) fn wake_replication(&self) {
        self.replication.send_modify(|_| {});
    }

    /// Publishes the schema and replication state. The state machine calls it after each apply.
    pub(crate) fn publish(&self, state: &TabletState, engine: &dyn Engine) {
        self.retired.store(state.retirement.is_some(), Ordering::SeqCst);
        self.reports.write().clone_from(&state.reports);
        self.schema.write().clone_from(&state.schema);
        *self.sync.write() = (state.sync.clone(), state.purged_deletes.clone());
        if state.owes_sweep(engine) {
            self.sweep_requested.notify_one();
        }
        let feed_bytes = if state.has_peers() { engine.feed_bytes() } else { 0 };
        let before = self.replication.send_replace(Arc::new(state.publish(feed_bytes)));
        // A backlog can build up and be trimmed between two rounds of maintenance.
        if is_large_backlog(before.feed_bytes.saturating_sub(feed_bytes), engine) {
            *self.backlog_end.lock() = Some(before.last_commit_ts);
        }
        let applied = state.applied.position.map_or(0, |position| position.index);
        self.applied_index.store(applied, Ordering::SeqCst);
    }

    /// Flushes the engine and advances the log clock. Blocks.
    pub(crate) fn flush(&self) -> Result<(), EngineError> {
        let engine = self.engine()?;
        engine.flush()?;
        self.advance_log_clock(&*engine);
        Ok(())
    }

    /// Advances compaction's log clock to the engine's last flush (`apply/log_clock.rs`).
    pub(crate) fn advance_log_clock(&self, engine: &dyn Engine) {
        if let Some(durable) = durable_apply_state(engine) {
            self.factory
                .advance_log_clock(self.descriptor.tablet, log_micros(durable.hlc_max));
        }
    }
}

/// The apply state as of the engine's last flush.
pub(crate) fn durable_apply_state(engine: &dyn Engine) -> Option<ApplyState> {
    ApplyState::decode(&engine.durable_state(KEY_APPLY_STATE)?).ok()
}

/// True if `bytes` of feed records take a quarter of the tablet's disk space.
pub(crate) fn is_large_backlog(bytes: u64, engine: &dyn Engine) -> bool {
    bytes >= TRIMMED_FEED_BYTES_MIN && bytes.min(engine.feed_disk_bytes()) > engine.disk_bytes() / 4
}
