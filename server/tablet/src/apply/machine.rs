//! The tablet's Raft state machine: applies committed entries to the engine and returns their responses.
//!
//! It is synchronous and has a single owner. A fault (failed commit, corrupt log, violated invariant) stops the
//! replica, because its contents are unknown after an indeterminate write. Reopening the engine restores the last
//! flushed state.

use crate::apply::check::{self, Positions};
use crate::apply::context::{ApplyContext, Replica};
use crate::apply::disk_full::DiskFullWait;
use crate::apply::state::{TabletState, fault};
use crate::command::operation::compare;
use crate::command::{self, Command};
use crate::shared::Shared;
use crate::state_keys::KEY_APPLIED;
use crate::storage::checkpoint;
use bytes::Bytes;
use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_consensus::{
    AppliedState, ApplyError, CheckpointError, CheckpointVerifier, CheckpointWriter, Entry, LogPosition, LogStore,
    Payload, StateMachine, StateMachineFault,
};
use tidemark_engine::{Engine, EngineError};

/// A flush of less frees too little to be worth its file.
const FORCED_FLUSH_BYTES_MIN: u64 = 4 << 20;

/// Implements [`StateMachine`] for one tablet replica.
pub(crate) struct TabletStateMachine {
    shared: Arc<Shared>,
    engine: Arc<dyn Engine>,
    log: Arc<dyn LogStore>,
    state: TabletState,
    /// See [`Replica::compared_index`].
    compared_index: u64,
    /// The state of the wait for disk space; `None` unless the disk is full.
    disk_full_wait: Option<DiskFullWait>,
    /// The node's memtables were over their limit before the current apply, which therefore runs on a blocking thread.
    is_memory_short: Cell<bool>,
}

impl TabletStateMachine {
    /// Loads the state from the engine as of its last flush. Blocks.
    pub(crate) fn open(shared: Arc<Shared>, log: Arc<dyn LogStore>) -> Result<TabletStateMachine, StateMachineFault> {
        let engine = shared.engine().map_err(fault)?;
        let state = TabletState::load(&*engine, shared.descriptor.range.clone())?;
        shared.advance_log_clock(&*engine);
        shared.measure_logs(&*engine);
        shared.publish(&state, &*engine);
        Ok(TabletStateMachine {
            shared,
            engine,
            log,
            state,
            compared_index: 0,
            disk_full_wait: None,
            is_memory_short: Cell::new(false),
        })
    }

    fn record_fault(&self, fault: &StateMachineFault) {
        self.shared.fault.lock().get_or_insert_with(|| fault.0.clone());
    }

    /// Applies `entries`, and takes a snapshot right after each compare command.
    fn apply_and_compare(&mut self, mut entries: Vec<Entry>) -> Result<Vec<Bytes>, ApplyError> {
        let mut applied = Vec::new();
        loop {
            let compare_at = |(at, entry): (usize, &Entry)| Some((at, entry.position.index, compare::in_entry(entry)?));
            let found = entries.iter().enumerate().find_map(compare_at);
            let rest = found
                .as_ref()
                .map_or_else(Vec::new, |(at, ..)| entries.split_off(at + 1));
            let replica = Replica {
                log: Some((&*self.log, self.shared.descriptor.tablet.group())),
                compared_index: self.compared_index,
                feed_appended_bytes: Some(&self.shared.feed_appended_bytes),
            };
            match apply_entries(&mut self.state, &*self.engine, replica, entries) {
                Ok(responses) if applied.is_empty() => applied = responses,
                Ok(responses) => applied.extend(responses),
                Err(ApplyError::NoSpace { mut responses, reason }) => {
                    responses.splice(..0, applied);
                    return Err(ApplyError::NoSpace { responses, reason });
                }
                Err(fault) => return Err(fault),
            }
            if let Some((_, index, command)) = found {
                self.compared_index = index;
                let now = self.shared.clock.monotonic();
                self.shared
                    .slices
                    .open(index, command, self.engine.clone(), &self.state, now);
            }
            if rest.is_empty() {
                return Ok(applied);
            }
            entries = rest;
        }
    }

    /// INV-05: the log is purged only up to what the engine has flushed, so a gap means that files were lost.
    pub(crate) fn check_covers(&self, purged: Option<LogPosition>) -> Result<(), EngineError> {
        let applied = self.state.applied.position.map_or(0, |position| position.index);
        match purged.filter(|purged| purged.index > applied) {
            Some(purged) => Err(EngineError::Corruption(format!(
                "files were deleted or replaced: they hold the log up to index {applied}, and held it up to {}",
                purged.index
            ))),
            None => Ok(()),
        }
    }

    /// Requests a retry of the unapplied entries, or fails if [`DiskFullWait`] has timed out.
    fn wait_for_free_space(&mut self, responses: Vec<Bytes>, why: String) -> Result<Vec<Bytes>, ApplyError> {
        let now = self.shared.clock.monotonic();
        let wait = self.disk_full_wait.get_or_insert_with(|| DiskFullWait::new(now));
        let (factory, tablet) = (&self.shared.factory, self.shared.descriptor.tablet);
        if wait.has_timed_out(now, || factory.has_free_space(tablet)) {
            return Err(fault(format!(
                "the disk has free space, but the engine still rejects writes: {why}"
            ))
            .into());
        }
        Err(ApplyError::NoSpace { responses, reason: why })
    }

    fn install_checkpoint(&mut self, dir: &Path) -> Result<(), CheckpointError> {
        let installed = self.shared.factory.install(self.shared.descriptor.tablet, dir);
        let engine = installed.map_err(|error| match error {
            EngineError::NoSpace(why) => CheckpointError::Retryable(why),
            other => CheckpointError::Fault(fault(other)),
        })?;
        self.state = TabletState::load(&*engine, self.shared.descriptor.range.clone())?;
        self.engine = engine;
        Ok(())
    }
}

/// Applies entries to `state` and `engine`. This is the deterministic core of [`TabletStateMachine`].
///
/// If the disk is full, `state` is reloaded from the engine. Entries committed so far stay applied; the rest can be
/// retried and are then applied as if for the first time.
pub(crate) fn apply_entries(
    state: &mut TabletState,
    engine: &dyn Engine,
    replica: Replica<'_>,
    entries: Vec<Entry>,
) -> Result<Vec<Bytes>, ApplyError> {
    let first = entries.first().map_or(0, |entry| entry.position.index);
    let mut responses = Vec::with_capacity(entries.len());
    let mut ctx = ApplyContext::new(state, engine);
    ctx.replica = replica;
    let Err(fault) = run_entries(&mut ctx, entries, &mut responses) else {
        return Ok(responses);
    };
    if !ctx.no_space() {
        return Err(fault.into());
    }
    drop(ctx);
    *state = TabletState::load(engine, state.range.clone())?;
    let applied = state.applied.position.map_or(0, |p| p.index);
    responses.truncate((applied + 1).saturating_sub(first) as usize);
    Err(ApplyError::NoSpace {
        responses,
        reason: fault.0,
    })
}

fn run_entries(
    ctx: &mut ApplyContext<'_>,
    entries: Vec<Entry>,
    responses: &mut Vec<Bytes>,
) -> Result<(), StateMachineFault> {
    for entry in entries {
        let before = Positions::of(ctx.state);
        ctx.position = Some(entry.position);
        let response = match &entry.payload {
            Payload::Blank => Bytes::new(),
            Payload::Membership(bytes) => {
                ctx.state.applied.membership = Some((entry.position, bytes.clone()));
                Bytes::new()
            }
            Payload::Command(bytes) => Command::run(bytes, ctx)?,
        };
        ctx.state.applied.position = Some(entry.position);
        Positions::of(ctx.state).check_follows(&before)?;
        responses.push(response);
        ctx.entry_done()?;
    }
    ctx.commit()?;
    check::check_stored(ctx.state, ctx.engine)
}

/// The index of the last flushed entry, or 0 if there is none.
pub(crate) fn durable_index(engine: &dyn Engine) -> u64 {
    let applied = engine.durable_state(KEY_APPLIED);
    let applied = applied.and_then(|bytes| AppliedState::decode(&bytes).ok());
    applied.and_then(|a| a.position).map_or(0, |p| p.index)
}

impl StateMachine for TabletStateMachine {
    fn applied(&mut self) -> Result<AppliedState, StateMachineFault> {
        Ok(self.state.applied.clone())
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<Vec<Bytes>, ApplyError> {
        let result = match self.apply_and_compare(entries) {
            Err(ApplyError::NoSpace { responses, reason: why }) => self.wait_for_free_space(responses, why),
            other => {
                self.disk_full_wait = None;
                other
            }
        };
        if let Err(ApplyError::Fault(fault)) = &result {
            self.record_fault(fault);
            return result;
        }
        self.shared
            .no_space
            .store(self.disk_full_wait.is_some(), Ordering::Relaxed);
        self.shared.publish(&self.state, &*self.engine);
        // INV-100: a follower or a replay cannot be throttled, so it frees what it has taken before it continues.
        if self.is_memory_short.take()
            && self.engine.unflushed_bytes() >= FORCED_FLUSH_BYTES_MIN
            && let Err(error) = self.shared.flush()
        {
            tracing::debug!(tablet = %self.shared.descriptor, %error, "memory is short, and a flush failed");
        }
        result
    }

    fn may_wait(&self, entries: &[Entry]) -> bool {
        let reads = |entry: &Entry| matches!(&entry.payload, Payload::Command(bytes) if command::reads(bytes));
        self.is_memory_short.set(self.engine.is_memory_short());
        self.is_memory_short.get()
            || entries.iter().any(reads)
            || self.state.owes_sweep(&*self.engine)
            || self.engine.commit_may_wait()
    }

    fn expanded_bytes(&self) -> fn(&[u8]) -> usize {
        command::expansion::expanded_bytes
    }

    fn durable_index(&self) -> u64 {
        durable_index(&*self.engine)
    }

    fn request_flush(&mut self) {
        self.shared.flush_requested.notify_one();
    }

    fn size_bytes(&self) -> u64 {
        self.engine.disk_bytes() + self.engine.unflushed_bytes()
    }

    fn checkpoint(&mut self) -> CheckpointWriter {
        checkpoint::writer(self.engine.clone(), self.shared.factory.clone())
    }

    fn verifier(&self) -> CheckpointVerifier {
        checkpoint::verifier(self.shared.factory.clone())
    }

    fn report_damage(&self, why: &str) {
        *self.shared.corrupt_checkpoint.lock() = Some(why.to_owned());
    }

    fn install(&mut self, dir: &Path) -> Result<AppliedState, CheckpointError> {
        let installed = self.install_checkpoint(dir);
        if let Err(CheckpointError::Fault(fault)) = &installed {
            self.record_fault(fault);
        }
        installed?;
        self.disk_full_wait = None;
        self.shared.no_space.store(false, Ordering::Relaxed);
        self.shared.replace_engine(Some(self.engine.clone()));
        self.shared.advance_log_clock(&*self.engine);
        self.shared.measure_logs(&*self.engine);
        self.shared.publish(&self.state, &*self.engine);
        Ok(self.state.applied.clone())
    }
}
