//! The running transfers of one replica. Each has a task of its own, so that it outlasts the leadership that began it.

use crate::adapter::network::Connection;
use crate::snapshot::SnapshotError;
use crate::snapshot::send::Transfer;
use crate::types::Vote;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tidemark_base::NodeId;
use tokio::task::{AbortHandle, JoinHandle};

/// The running snapshot transfers. Each target has at most one.
#[derive(Default)]
pub(crate) struct Outgoing(Mutex<BTreeMap<NodeId, Running>>);

/// Dropping it ends the transfer, and thereby removes its checkpoint.
struct Running {
    task: AbortHandle,
    is_interrupted: Arc<AtomicBool>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Outgoing {
    /// Starts a transfer that takes the connection's target to `index` or beyond. The transfer continues if the
    /// returned handle is dropped. Returns `None` if an earlier transfer to that target is still running.
    pub(crate) fn start(
        &self,
        connection: Connection,
        vote: Vote,
        index: u64,
    ) -> Option<JoinHandle<Result<(), SnapshotError>>> {
        let mut transfers = self.0.lock();
        let target = connection.target;
        if transfers
            .get(&target)
            .is_some_and(|running| !running.task.is_finished())
        {
            return None;
        }
        let transfer = Transfer::new(connection, vote);
        let is_interrupted = transfer.is_interrupted.clone();
        let handle = tokio::spawn(transfer.run(index));
        let task = handle.abort_handle();
        transfers.insert(target, Running { task, is_interrupted });
        Some(handle)
    }

    /// Ends the transfers whose target is no longer a member.
    pub(crate) fn retain_members(&self, is_member: impl Fn(NodeId) -> bool) {
        let mut transfers = self.0.lock();
        transfers.retain(|target, running| !running.task.is_finished() && is_member(*target));
    }

    /// Ends the transfers that are waiting for their target to return.
    pub(crate) fn end_interrupted(&self) {
        let mut transfers = self.0.lock();
        transfers.retain(|_, running| !running.is_interrupted.load(Ordering::Relaxed));
    }

    pub(crate) fn end_all(&self) {
        self.0.lock().clear();
    }
}
