//! The catalog's Raft state machine: applies commands, publishes views, flushes, and creates and installs snapshots.
//!
//! **INV-94** Every change is written to the state file before its view is published. A restart replays the last
//! entries of the log only once a quorum confirms them, and until then the node would act on a view that it had left.
//! The exception is a disk that rejects the file: the view is published anyway, so that a table can be dropped.

use crate::VersionGate;
use crate::codec;
use crate::command::Response;
use crate::operation::bootstrap;
use crate::record::Identity;
use crate::state::CatalogState;
use crate::store;
use crate::view::CatalogView;
use arc_swap::ArcSwap;
use bytes::Bytes;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tidemark_base::version::newer_data;
use tidemark_base::{ErrorKind, Result};
use tidemark_consensus::{
    AppliedState, ApplyError, CheckpointError, CheckpointVerifier, CheckpointWriter, Entry, Payload, StateMachine,
    StateMachineFault, VerifyError,
};
use tidemark_runtime::fs::ReplaceError;
use tokio::sync::watch;

/// The latest view, shared with readers.
pub(crate) struct Published {
    view: ArcSwap<CatalogView>,
    revision: watch::Sender<u64>,
}

impl Published {
    fn new(view: CatalogView) -> Published {
        let revision = watch::Sender::new(view.revision);
        Published {
            view: ArcSwap::from_pointee(view),
            revision,
        }
    }

    pub(crate) fn view(&self) -> Arc<CatalogView> {
        self.view.load_full()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }

    /// Stores the view before the revision, so a woken watcher sees at least that view.
    fn publish(&self, view: CatalogView) {
        let revision = view.revision;
        self.view.store(Arc::new(view));
        self.revision.send_replace(revision);
    }
}

/// This node's replica of the catalog.
pub(crate) struct Machine {
    dir: PathBuf,
    /// The identity in this node's settings; a state with another identity is rejected.
    identity: Identity,
    applied: AppliedState,
    state: CatalogState,
    published: Arc<Published>,
    durable_index: u64,
    /// The revision of the view in the state file.
    durable_revision: u64,
    /// The error of a write with an unknown outcome. The next apply reports it, which stops this replica.
    poison: Option<String>,
    gate: Arc<VersionGate>,
}

impl Machine {
    /// Loads the last flushed state. Fails if the file is corrupt or belongs to another cluster.
    pub(crate) fn open(dir: &Path, identity: &Identity, gate: Arc<VersionGate>) -> Result<Machine> {
        store::prepare(dir)?;
        let (applied, state) = match store::load(dir)? {
            Some(stored) => (stored.applied, stored.state),
            None => (AppliedState::default(), CatalogState::new(identity)),
        };
        if !state.identity().admits(identity) {
            let error = bootstrap::identity_mismatch(&state.identity(), identity);
            return Err(error.object(store::path(dir).display().to_string()));
        }
        Ok(Machine {
            dir: dir.to_owned(),
            identity: identity.clone(),
            durable_index: applied.position.map_or(0, |position| position.index),
            applied,
            published: Arc::new(Published::new(state.view.clone())),
            durable_revision: state.view.revision,
            state,
            poison: None,
            gate,
        })
    }

    pub(crate) fn published(&self) -> Arc<Published> {
        self.published.clone()
    }

    fn apply_command(&mut self, bytes: &[u8]) -> std::result::Result<Response, StateMachineFault> {
        // Skipping an undecodable command would make this replica diverge permanently.
        let envelope = codec::decode_envelope(bytes).map_err(|malformed| {
            let message = format!("cannot decode a catalog command in the log: {malformed}");
            StateMachineFault(if malformed.is_newer() {
                newer_data(message).to_string()
            } else {
                message
            })
        })?;
        let response = self.state.execute(&envelope);
        self.check_identity()?;
        if let Err(error) = self.gate.admit(self.state.view.version) {
            self.poison = Some(error.to_string());
            self.check_poison()?;
        }
        tracing::debug!(
            name = envelope.command.name(),
            revision = response.revision,
            "catalog command applied"
        );
        Ok(response)
    }

    fn check_identity(&self) -> std::result::Result<(), StateMachineFault> {
        let stored = self.state.identity();
        if stored.admits(&self.identity) {
            return Ok(());
        }
        Err(StateMachineFault(
            bootstrap::identity_mismatch(&stored, &self.identity).to_string(),
        ))
    }

    fn flush(&mut self) {
        match store::save(&self.dir, &self.applied, &self.state) {
            Ok(()) => {
                self.durable_index = self.applied.position.map_or(0, |position| position.index);
                self.durable_revision = self.state.view.revision;
            }
            // The log retains the unflushed commands. The flush is retried on request and with the next entry.
            Err(error @ ReplaceError::NotReplaced(_)) => {
                tracing::warn!(path = %store::path(&self.dir).display(), %error, "catalog not flushed");
            }
            Err(error @ ReplaceError::Uncertain(_)) => {
                self.poison = Some(format!("{}: {error}", store::path(&self.dir).display()))
            }
        }
    }

    fn check_poison(&self) -> std::result::Result<(), StateMachineFault> {
        self.poison
            .clone()
            .map_or(Ok(()), |error| Err(StateMachineFault(error)))
    }
}

impl StateMachine for Machine {
    fn applied(&mut self) -> std::result::Result<AppliedState, StateMachineFault> {
        Ok(self.applied.clone())
    }

    fn apply(&mut self, entries: Vec<Entry>) -> std::result::Result<Vec<Bytes>, ApplyError> {
        self.check_poison()?;
        let before = self.state.view.revision;
        let mut responses = Vec::with_capacity(entries.len());
        for entry in entries {
            let response = match entry.payload {
                Payload::Blank => Bytes::new(),
                Payload::Membership(bytes) => {
                    self.applied.membership = Some((entry.position, bytes));
                    Bytes::new()
                }
                Payload::Command(bytes) => codec::encode_response(&self.apply_command(&bytes)?),
            };
            self.applied.position = Some(entry.position);
            responses.push(response);
        }
        if self.state.view.revision != before
            && let Some(what) = crate::check::violation(&self.state)
        {
            self.poison = Some(format!("INV-86: {what}"));
            self.check_poison()?;
        }
        // Only changes are flushed: every request for a dropped table can add a barrier command.
        if self.state.view.revision != self.durable_revision {
            self.flush();
            self.check_poison()?;
        }
        if self.state.view.revision != before {
            self.published.publish(self.state.view.clone());
        }
        Ok(responses)
    }

    fn durable_index(&self) -> u64 {
        self.durable_index
    }

    fn request_flush(&mut self) {
        if self.poison.is_none() {
            self.flush();
        }
    }

    fn checkpoint(&mut self) -> CheckpointWriter {
        let (usable, applied, state) = (self.check_poison(), self.applied.clone(), self.state.clone());
        Box::new(move |dir| {
            usable?;
            store::save_copy(dir, &applied, &state)
                .map_err(|error| CheckpointError::Retryable(format!("checkpoint into {}: {error}", dir.display())))?;
            Ok(applied)
        })
    }

    fn verifier(&self) -> CheckpointVerifier {
        Arc::new(|dir, _| match store::load(dir) {
            Ok(Some(stored)) => Ok(stored.applied),
            Ok(None) => Err(VerifyError::Corrupt("the snapshot has no state file".to_owned())),
            Err(error) if error.kind() == ErrorKind::Corruption => Err(VerifyError::Corrupt(error.to_string())),
            Err(error) => Err(VerifyError::Failed(error.to_string())),
        })
    }

    fn install(&mut self, dir: &Path) -> std::result::Result<AppliedState, CheckpointError> {
        self.check_poison()?;
        let with_context = |what: String| format!("install from {}: {what}", dir.display());
        let fault = |what: String| CheckpointError::Fault(StateMachineFault(with_context(what)));
        let stored = store::load(dir).map_err(|error| match error.kind() {
            ErrorKind::Corruption => fault(error.to_string()),
            _ => CheckpointError::Retryable(with_context(error.to_string())),
        })?;
        let stored = stored.ok_or_else(|| fault("the snapshot has no state file".to_owned()))?;
        // Check before replacing anything: another cluster's snapshot must not overwrite this state.
        if !stored.state.identity().admits(&self.identity) {
            return Err(fault(
                bootstrap::identity_mismatch(&stored.state.identity(), &self.identity).to_string(),
            ));
        }
        store::save(&self.dir, &stored.applied, &stored.state).map_err(|error| match error {
            ReplaceError::NotReplaced(_) => CheckpointError::Retryable(with_context(error.to_string())),
            ReplaceError::Uncertain(_) => fault(error.to_string()),
        })?;
        self.applied = stored.applied;
        self.state = stored.state;
        self.durable_index = self.applied.position.map_or(0, |position| position.index);
        self.durable_revision = self.state.view.revision;
        self.published.publish(self.state.view.clone());
        Ok(self.applied.clone())
    }
}

#[cfg(test)]
#[path = "machine_tests.rs"]
mod tests;
