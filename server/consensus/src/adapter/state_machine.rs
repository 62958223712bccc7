//! Implements openraft's `RaftStateMachine` for a [`StateMachine`], and tracks its applied state, durable index and
//! fault.
//!
//! Snapshots that openraft builds are metadata only. The state machine has its own files, so the position up to which
//! the log *could* be replaced is the applied position. A checkpoint (the files) is created only when a follower
//! accepts one. Housekeeping decides what to purge, based on the durable index (INV-05).

use crate::adapter::log_storage::DurableFloor;
use crate::adapter::types::{self, LogId, OpaqueBytes, SnapshotMeta, StoredMembership, Types};
use crate::error::ConsensusError;
use crate::retention::members::MemberNeeds;
use crate::snapshot::{SnapshotDir, SnapshotFiles};
use crate::state_machine::{
    ApplyError, CheckpointError, CheckpointVerifier, StateMachine, StateMachineFault, VerifyError,
};
use crate::types::{AppliedState, Entry, LogPosition, Payload};
use bytes::Bytes;
use futures::stream::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{OptionalSend, Snapshot};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tidemark_base::GroupId;
use tidemark_runtime::{ByteBudget, CoverageMark, mark};

/// Maximum number of entries in one apply batch.
const APPLY_ENTRIES_MAX: usize = 512;
/// The expanded size at which an apply batch is closed, and beyond which it is not applied on an async thread.
const APPLY_BYTES_MAX: usize = 16 << 20;
/// A smaller batch does not wait for the node's budget, so that heartbeats and small writes never queue behind a burst.
const UNBUDGETED_BYTES_MAX: usize = 256 << 10;
/// Delay before retrying after a disk-full error. The state machine is unlocked meanwhile, so it can be read or closed.
const NO_SPACE_RETRY_DELAY: Duration = Duration::from_millis(200);

struct MachineSlot {
    /// `None` after the group has stopped, so that the state machine closes even while other handles exist.
    machine: Option<Box<dyn StateMachine>>,
}

/// The state machine of one group, shared by openraft's worker, housekeeping and status reporting.
pub(crate) struct MachineShared {
    group: GroupId,
    slot: Mutex<MachineSlot>,
    applied: Mutex<AppliedState>,
    fault: Mutex<Option<String>>,
    durable: DurableFloor,
    /// The last result of [`StateMachine::size_bytes`].
    size_bytes: AtomicU64,
    verifier: CheckpointVerifier,
    expanded_bytes: fn(&[u8]) -> usize,
    /// Held while a checkpoint is written, which keeps the state machine's files open. Taken before `slot`.
    checkpointing: Mutex<()>,
    /// The last of this replica's checkpoints to be verified was corrupt.
    sent_corrupt_files: AtomicBool,
    /// A batch is being applied, or waits for the node's budget. Not set during the pauses for a full disk.
    applying: AtomicBool,
    /// False while openraft reads the initial state and replays the log.
    running: AtomicBool,
    /// The start failed because the disk is full.
    start_lacked_space: AtomicBool,
    /// The group is stopping, so apply errors are expected and no caller needs a response.
    closing: AtomicBool,
}

impl MachineShared {
    pub(crate) fn open(
        group: GroupId,
        mut machine: Box<dyn StateMachine>,
    ) -> Result<Arc<MachineShared>, StateMachineFault> {
        let applied = machine.applied()?;
        // The state found at open was flushed, so it is durable even if `durable_index` does not report it yet.
        let durable = applied.position.map_or(0, |p| p.index).max(machine.durable_index());
        Ok(Arc::new(MachineShared {
            group,
            size_bytes: AtomicU64::new(machine.size_bytes()),
            verifier: machine.verifier(),
            expanded_bytes: machine.expanded_bytes(),
            slot: Mutex::new(MachineSlot { machine: Some(machine) }),
            applied: Mutex::new(applied),
            fault: Mutex::new(None),
            durable: Arc::new(AtomicU64::new(durable)),
            checkpointing: Mutex::default(),
            sent_corrupt_files: AtomicBool::new(false),
            applying: AtomicBool::new(false),
            running: AtomicBool::new(false),
            start_lacked_space: AtomicBool::new(false),
            closing: AtomicBool::new(false),
        }))
    }

    /// Position of the last applied entry.
    pub(crate) fn applied_position(&self) -> Option<LogPosition> {
        self.applied.lock().position
    }

    pub(crate) fn durable_floor(&self) -> DurableFloor {
        self.durable.clone()
    }

    pub(crate) fn durable_index(&self) -> Option<u64> {
        Some(self.durable.load(Ordering::Acquire)).filter(|index| *index > 0)
    }

    pub(crate) fn fault(&self) -> Option<String> {
        self.fault.lock().clone()
    }

    /// Poisons the replica: the state machine is not called again. Only the first reason is kept.
    pub(crate) fn fail(&self, reason: String) {
        tracing::error!(group = %self.group, %reason, "replica poisoned: its group stops on this node");
        self.fault.lock().get_or_insert(reason);
    }

    /// Classifies a failure to start.
    pub(crate) fn start_error(&self, error: String) -> ConsensusError {
        match (self.fault(), self.start_lacked_space.load(Ordering::Acquire)) {
            (Some(fault), _) => ConsensusError::Stopped(fault),
            (None, true) => ConsensusError::NoSpace(error),
            (None, false) => ConsensusError::Stopped(error),
        }
    }

    pub(crate) fn is_applying(&self) -> bool {
        self.applying.load(Ordering::Relaxed)
    }

    pub(crate) fn set_running(&self) {
        self.running.store(true, Ordering::Release);
    }

    /// Closes the state machine. Blocks while its files close.
    pub(crate) fn close(&self) {
        self.closing.store(true, Ordering::Release);
        let _no_checkpoint = self.checkpointing.lock();
        let machine = self.slot.lock().machine.take();
        drop(machine);
    }

    /// Runs one call on the state machine. A fault or a panic poisons the replica.
    fn call<T>(
        &self,
        f: impl FnOnce(&mut dyn StateMachine) -> Result<T, StateMachineFault>,
    ) -> Result<T, StateMachineFault> {
        if let Some(fault) = self.fault() {
            return Err(StateMachineFault(fault));
        }
        let mut slot = self.slot.lock();
        let Some(machine) = slot.machine.as_deref_mut() else {
            return Err(StateMachineFault("stopped".to_string()));
        };
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| f(machine)))
            .unwrap_or_else(|_| Err(StateMachineFault("panicked".to_string())));
        match &result {
            Ok(_) => self.raise_durable(machine.durable_index()),
            // Its storage may already have been closed, which is not a fault.
            Err(_) if self.closing.load(Ordering::Acquire) => {}
            Err(fault) => self.fail(fault.0.clone()),
        }
        result
    }

    /// Runs a checkpoint or install call. The inner error means that nothing changed, and does not poison the replica.
    fn call_checkpoint<T>(
        &self,
        f: impl FnOnce(&mut dyn StateMachine) -> Result<T, CheckpointError>,
    ) -> Result<Result<T, String>, StateMachineFault> {
        self.call(|machine| match f(machine) {
            Ok(done) => Ok(Ok(done)),
            Err(CheckpointError::Retryable(reason)) => Ok(Err(reason)),
            Err(CheckpointError::Fault(fault)) => Err(fault),
        })
    }

    fn raise_durable(&self, index: u64) {
        // The durable index never exceeds the applied index.
        let applied = self.applied.lock().position.map_or(0, |p| p.index);
        self.durable.fetch_max(index.min(applied), Ordering::AcqRel);
    }

    /// Refreshes the durable index, unless the state machine is busy; a later round retries.
    pub(crate) fn refresh_durable(&self) {
        let index = match self.slot.try_lock() {
            Some(slot) => slot.machine.as_ref().map(|machine| machine.durable_index()),
            None => None,
        };
        if let Some(index) = index {
            self.raise_durable(index);
        }
    }

    /// Requests a flush. Blocks while the state machine is busy.
    pub(crate) fn request_flush(&self) {
        let _ = self.call(|machine| {
            machine.request_flush();
            Ok(())
        });
    }

    /// The approximate size of a checkpoint; an earlier value if the state machine is busy.
    pub(crate) fn size_bytes(&self) -> u64 {
        if let Some(slot) = self.slot.try_lock()
            && let Some(machine) = &slot.machine
        {
            self.size_bytes.store(machine.size_bytes(), Ordering::Relaxed);
        }
        self.size_bytes.load(Ordering::Relaxed)
    }

    /// Applies all entries, or a prefix if the disk is full. Returns one response per applied entry, and the disk-full
    /// message if entries remain.
    fn apply(&self, entries: &[Entry]) -> Result<(Vec<Bytes>, Option<String>), StateMachineFault> {
        if entries.is_empty() {
            return Ok((Vec::new(), None));
        }
        self.call(|machine| {
            let (responses, full) = match machine.apply(entries.to_vec()) {
                Ok(responses) if responses.len() == entries.len() => (responses, None),
                Err(ApplyError::NoSpace { responses, reason }) if responses.len() < entries.len() => {
                    (responses, Some(reason))
                }
                Ok(responses) | Err(ApplyError::NoSpace { responses, .. }) => {
                    return Err(StateMachineFault(format!(
                        "{} responses for {} entries",
                        responses.len(),
                        entries.len()
                    )));
                }
                Err(ApplyError::Fault(fault)) => return Err(fault),
            };
            let done = &entries[..responses.len()];
            let membership = done.iter().rev().find_map(|entry| match &entry.payload {
                Payload::Membership(bytes) => Some((entry.position, bytes.clone())),
                _ => None,
            });
            let mut applied = self.applied.lock();
            if let Some(last) = done.last() {
                applied.position = Some(last.position);
            }
            if membership.is_some() {
                applied.membership = membership;
            }
            Ok((responses, full))
        })
    }

    fn expanded_bytes(&self, entry: &Entry) -> usize {
        match &entry.payload {
            Payload::Command(command) => (self.expanded_bytes)(command),
            other => other.len(),
        }
    }

    /// True if [`MachineShared::apply`] may block, on its storage or on the state machine's lock.
    fn may_block(&self, entries: &[Entry]) -> bool {
        match self.slot.try_lock() {
            Some(slot) => slot.machine.as_ref().is_some_and(|machine| machine.may_wait(entries)),
            None => true,
        }
    }

    /// Writes a checkpoint into `dir`. Blocks the caller, but not apply.
    pub(crate) fn checkpoint(&self, dir: SnapshotDir) -> Result<SnapshotFiles, String> {
        let _one = self.checkpointing.lock();
        let write = self.call(|machine| Ok(machine.checkpoint())).map_err(|fault| fault.0)?;
        let written = write(dir.path());
        let state = self.call_checkpoint(|_| written).map_err(|fault| fault.0)??;
        let dir = Some(Arc::new(dir));
        Ok(SnapshotFiles { dir, state })
    }

    /// Verifies a checkpoint's files and that they hold the declared state. Blocks the caller, but not apply.
    pub(crate) fn verify(&self, files: &SnapshotFiles) -> Result<(), VerifyError> {
        let Some(dir) = &files.dir else {
            return Err(VerifyError::Failed("a snapshot without files".to_owned()));
        };
        let found = (self.verifier)(dir.path(), &|| !self.closing.load(Ordering::Acquire))?;
        if found == files.state {
            Ok(())
        } else {
            Err(VerifyError::Corrupt(format!(
                "the files are at {:?}, but their sender declared {:?}",
                found.position, files.state.position
            )))
        }
    }

    /// Verifies a checkpoint of this replica, and reports any damage to the state machine.
    pub(crate) fn verify_own(&self, files: &SnapshotFiles) -> Result<(), VerifyError> {
        let verified = self.verify(files);
        self.sent_corrupt_files.store(verified.is_err(), Ordering::Relaxed);
        if let Err(VerifyError::Corrupt(why)) = &verified {
            let _ = self.call(|machine| {
                machine.report_damage(why);
                Ok(())
            });
        }
        verified
    }

    pub(crate) fn sent_corrupt_files(&self) -> bool {
        self.sent_corrupt_files.load(Ordering::Relaxed)
    }

    /// Installs a received snapshot. The inner error means that the old state and the snapshot are both intact.
    fn install(&self, files: &SnapshotFiles) -> Result<Result<(), String>, StateMachineFault> {
        let dir = files
            .dir
            .clone()
            .ok_or_else(|| StateMachineFault("a snapshot without files".to_string()))?;
        self.call_checkpoint(|machine| {
            let installed = machine.install(dir.path())?;
            if installed != files.state {
                let fault = StateMachineFault(format!(
                    "the installed snapshot is at {:?}, but its sender declared {:?}",
                    installed.position, files.state.position
                ));
                return Err(fault.into());
            }
            *self.applied.lock() = installed.clone();
            // `install` guarantees that the new state is durable.
            self.durable
                .fetch_max(installed.position.map_or(0, |p| p.index), Ordering::AcqRel);
            Ok(())
        })
    }

    fn meta(&self, state: &AppliedState) -> io::Result<SnapshotMeta> {
        let membership = types::stored_membership(&state.membership).map_err(io::Error::other)?;
        Ok(SnapshotMeta {
            last_log_id: state.position.as_ref().map(types::log_id),
            last_membership: membership,
        })
    }

    fn metadata_snapshot(&self) -> io::Result<Snapshot<types::LeaderId, types::Membership, SnapshotFiles>> {
        let state = self.applied.lock().clone();
        Ok(Snapshot {
            meta: self.meta(&state)?,
            snapshot: SnapshotFiles { dir: None, state },
        })
    }
}

/// openraft's handle to the state machine.
pub(crate) struct Machine {
    pub(crate) shared: Arc<MachineShared>,
    pub(crate) log: crate::adapter::log_storage::RaftLog,
    /// Knows the snapshots that other members are receiving.
    pub(crate) needs: Arc<Mutex<MemberNeeds>>,
    /// The expanded size of what all groups of the node are applying.
    pub(crate) budget: ByteBudget,
}

/// Runs a state machine call on a blocking thread. A failure of that thread counts as a fault.
async fn blocking<T: Send + 'static>(
    f: impl FnOnce() -> Result<T, StateMachineFault> + Send + 'static,
) -> io::Result<T> {
    tidemark_runtime::spawn_blocking(f)
        .await
        .map_err(io::Error::other)?
        .map_err(io::Error::other)
}

impl Machine {
    /// The position of the earliest snapshot that a member is receiving, and from which this log still continues.
    fn earliest_transfer(&self) -> Option<LogPosition> {
        let index = self.needs.lock().earliest_snapshot()?;
        let purged = self.log.store.state(self.log.group).purged;
        let in_log = self.log.store.position(self.log.group, index);
        in_log.or(purged.filter(|purged| purged.index == index))
    }

    async fn apply_batch(
        &self,
        entries: &mut Vec<Entry>,
        responders: &mut Vec<Option<ApplyResponder<Types>>>,
    ) -> io::Result<()> {
        let mut paused = false;
        loop {
            self.shared.applying.store(true, Ordering::Relaxed);
            let applied = self.apply_inline_or_blocking(entries).await;
            self.shared.applying.store(false, Ordering::Relaxed);
            // Otherwise openraft would log an apply failure at ERROR level whenever a group stops on a full disk.
            if applied.is_err() && self.shared.closing.load(Ordering::Acquire) {
                entries.clear();
                responders.clear();
                return Ok(());
            }
            let (responses, full) = applied?;
            entries.drain(..responses.len());
            for (responder, response) in responders.drain(..responses.len()).zip(responses) {
                if let Some(responder) = responder {
                    responder.send(OpaqueBytes(response));
                }
            }
            let Some(reason) = full else {
                if paused {
                    tracing::info!(group = %self.shared.group, "disk space is available; apply resumed");
                }
                return Ok(());
            };
            // Waiting during a start would keep the node from managing its other groups, one of which may free the
            // space. The caller retries the start.
            if !self.shared.running.load(Ordering::Acquire) {
                self.shared.start_lacked_space.store(true, Ordering::Release);
                return Err(io::Error::new(io::ErrorKind::StorageFull, reason));
            }
            if !std::mem::replace(&mut paused, true) {
                tracing::warn!(
                    group = %self.shared.group, %reason,
                    "disk full; apply of committed entries is paused"
                );
            }
            tokio::time::sleep(NO_SPACE_RETRY_DELAY).await;
        }
    }

    /// Applies inline, which is cheapest, unless the call may block. A few groups blocked on storage would otherwise
    /// stall the heartbeats of all others. INV-100: a large batch first waits for its share of the node's budget.
    async fn apply_inline_or_blocking(&self, entries: &[Entry]) -> io::Result<(Vec<Bytes>, Option<String>)> {
        let bytes: usize = entries.iter().map(|entry| self.shared.expanded_bytes(entry)).sum();
        let _reserved = if bytes > UNBUDGETED_BYTES_MAX {
            self.budget.acquire(bytes.min(self.budget.capacity())).await.ok()
        } else {
            None
        };
        if entries.is_empty() || (!self.shared.may_block(entries) && bytes <= APPLY_BYTES_MAX) {
            return self.shared.apply(entries).map_err(io::Error::other);
        }
        let (shared, entries) = (self.shared.clone(), entries.to_vec());
        blocking(move || shared.apply(&entries)).await
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = SnapshotFiles;
    type SnapshotBuilder = MetadataSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let state = self.shared.applied.lock().clone();
        let membership = types::stored_membership(&state.membership).map_err(io::Error::other)?;
        Ok((state.position.as_ref().map(types::log_id), membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut batch = Vec::new();
        let mut responders = Vec::new();
        let mut bytes = 0;
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let entry = types::entry(entry);
            let expanded = self.shared.expanded_bytes(&entry);
            if batch.len() >= APPLY_ENTRIES_MAX || bytes + expanded > APPLY_BYTES_MAX {
                self.apply_batch(&mut batch, &mut responders).await?;
                bytes = 0;
                // A long replay would otherwise keep this thread.
                tokio::task::yield_now().await;
            }
            bytes += expanded;
            batch.push(entry);
            responders.push(responder);
        }
        self.apply_batch(&mut batch, &mut responders).await
    }

    async fn get_snapshot_builder(&mut self) -> MetadataSnapshotBuilder {
        MetadataSnapshotBuilder {
            shared: self.shared.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFiles) -> Result<(), io::Error> {
        debug_assert_eq!(meta.last_log_id, snapshot.state.position.as_ref().map(types::log_id));
        // openraft has committed to this snapshot and nothing can be applied before it, so retry until it is installed.
        loop {
            let (shared, files) = (self.shared.clone(), snapshot.clone());
            match blocking(move || shared.install(&files)).await? {
                Ok(()) => {
                    mark(CoverageMark::SnapshotInstalled);
                    return Ok(());
                }
                Err(reason) => {
                    tracing::warn!(group = %self.shared.group, %reason, "failed to install a snapshot; will retry");
                    tokio::time::sleep(NO_SPACE_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<Snapshot<types::LeaderId, types::Membership, SnapshotFiles>>, io::Error> {
        if self.shared.applied.lock().position.is_none() {
            return Ok(None);
        }
        // The files are created later, if the follower accepts the transfer; see `snapshot::send`.
        let mut snapshot = self.shared.metadata_snapshot()?;
        // openraft continues with the log after the position given here, which the follower must therefore have
        // reached. So it must not be later than a snapshot that is already under way.
        if let Some(position) = self.earliest_transfer()
            && position.index < snapshot.snapshot.index()
        {
            snapshot.meta.last_log_id = Some(types::log_id(&position));
        }
        Ok(Some(snapshot))
    }
}

/// Builds metadata-only snapshots from the applied state.
pub(crate) struct MetadataSnapshotBuilder {
    shared: Arc<MachineShared>,
}

impl RaftSnapshotBuilder<Types> for MetadataSnapshotBuilder {
    type SnapshotData = SnapshotFiles;

    async fn build_snapshot(
        &mut self,
    ) -> Result<Snapshot<types::LeaderId, types::Membership, SnapshotFiles>, io::Error> {
        self.shared.metadata_snapshot()
    }
}
