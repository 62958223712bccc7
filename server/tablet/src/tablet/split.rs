//! The tablet's API for splits: finding a key, retiring the tablet, and cloning its children (ADR 35).

use super::Tablet;
use crate::command::operation::retire;
use crate::error;
use crate::propose::proposal::Proposal;
use crate::read::spawn_scan;
use crate::retirement::{Retirement, Split};
use crate::state_keys::KEY_RETIREMENT;
use bytes::Bytes;
use futures::future::BoxFuture;
use tidemark_base::{Reason, Result, RowRange, TabletId};
use tidemark_engine::{Engine, EngineError};
use tidemark_runtime::mutant;

/// A split by size leaves at least one part in this many on each side. One huge row cannot be divided.
const SMALLER_SIDE_DIVISOR: u64 = 8;

impl Tablet {
    /// Commits the retirement, unless the tablet is retired already. Leader only. From then on writes, remote batches
    /// and read barriers fail with `TABLET_SPLIT`.
    ///
    /// INV-58: the children may serve once this has succeeded, and no earlier. It proves that the leader has applied
    /// the retirement. A follower may apply it first, while the leader still serves reads.
    pub async fn retire(&self, split: &Split) -> Result<()> {
        let command = retire::encode(split);
        // Writes pause until a quorum has applied the retirement.
        self.group().announce_commits();
        let proposal = |responder| Proposal::Encoded(command.clone(), responder);
        match self.propose_and_wait(command.len(), proposal).await {
            Err(error) if error.reason() == Reason::TabletSplit => {
                mutant!(FollowerFinishesSplit => return Ok(()));
                let barrier = self.group().read_index().await;
                barrier.map_err(|e| error::read(self.descriptor(), e))
            }
            outcome => outcome.map(drop),
        }
    }

    /// The split that this replica has retired the tablet for, if any.
    pub fn retired_split(&self) -> Option<Split> {
        let engine = self.engine().ok().filter(|_| self.is_retired())?;
        Some(Retirement::decode(&engine.state(KEY_RETIREMENT).ok()??).ok()?.split)
    }

    /// True if this replica has applied the retirement. [`Tablet::watch_replication`] reports the change.
    pub fn is_retired(&self) -> bool {
        self.shared().is_retired()
    }

    /// Returns once [`Tablet::is_retired`].
    pub async fn wait_retired(&self) {
        let _ = self.watch_replication().wait_for(|_| self.is_retired()).await;
    }

    /// Creates the engine of a child of this retired tablet, atomically and without copying data. It never replaces
    /// an engine that the child has already. [`Tablet::start`] makes the new engine the child.
    pub fn clone_child(&self, child: TabletId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let shared = self.shared().clone();
            spawn_scan((), move |_| {
                let clone = || {
                    if shared.engine()?.durable_state(KEY_RETIREMENT).is_none() {
                        shared.flush()?;
                    }
                    match shared.engine()?.durable_state(KEY_RETIREMENT) {
                        Some(_) => shared.factory.clone_engine(shared.descriptor.tablet, child),
                        None => Err(EngineError::Invalid("the tablet is not retired".to_owned())),
                    }
                };
                clone().map_err(|e| error::engine(&shared.descriptor, e))
            })
            .await
        })
    }

    /// A row that divides the tablet into parts of similar size, if its rows take at least `bytes_min` on disk.
    pub fn split_key(&self, bytes_min: u64) -> BoxFuture<'_, Result<Option<Bytes>>> {
        Box::pin(async move {
            let shared = self.shared().clone();
            spawn_scan((), move |_| {
                let found = shared.engine().and_then(|engine| split_key(&*engine, bytes_min));
                found.map_err(|e| error::engine(&shared.descriptor, e))
            })
            .await
        })
    }

    /// Returns the row keys that were sampled since the last call, and samples one in `every` rows from now on; none if
    /// that is 0. Only the leader sees writes, from clients and from peers.
    pub fn sample_writes(&self, every: u64) -> Vec<Bytes> {
        self.shared().sampler.lock().take(every)
    }
}

fn split_key(engine: &dyn Engine, bytes_min: u64) -> std::result::Result<Option<Bytes>, EngineError> {
    let bytes = engine.row_bytes(&RowRange::all());
    if bytes < bytes_min {
        return Ok(None);
    }
    let is_balanced = |row: &Bytes| {
        let after = engine.row_bytes(&RowRange {
            start: row.clone(),
            end: None,
        });
        after.min(bytes.saturating_sub(after)) >= bytes / SMALLER_SIDE_DIVISOR
    };
    Ok(engine.middle_row()?.filter(is_balanced))
}
