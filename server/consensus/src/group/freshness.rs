//! Reads with bounded staleness: any replica serves them while it has recently proved that it is up to date (ADR 86).
//!
//! ```text
//! refresh   note the time -> get a read index from the leader -> apply up to it -> record the noted time
//! read      recorded time within half the bound -> serve
//!           within the bound                    -> serve, and refresh in the background
//!           otherwise                           -> refresh first, or fail
//! ```
//!
//! **INV-130** A replica serves such a read only if it has applied every write that was acknowledged more than the
//! bound before the read arrived. The time is noted before the request is sent and compared on the same node, so a
//! delayed response or a paused process only makes the proof older, and clocks need not agree.
//!
//! Only reads cause refreshes, and a refresh wakes no quiescent group.

use crate::codec;
use crate::error::{HandleError, ReadError};
use crate::group::Group;
use crate::read::read_index::{ReadIndexQueue, Round};
use crate::transport::{MessageKind, RaftMessage};
use crate::types::GroupStatus;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_base::codec::Reader;
use tidemark_base::limits::READ_STALENESS_MAX;
use tidemark_runtime::{SharedClock, mutant};

/// When a replica was last known to be up to date. A restarted or reseeded replica begins without a proof.
pub(crate) struct Freshness {
    clock: SharedClock,
    /// When the last successful refresh began.
    proved_at: Mutex<Option<Moment>>,
    refreshes: ReadIndexQueue,
}

/// A reading of both clocks. The monotonic one may stand still while the machine is suspended.
#[derive(Clone, Copy)]
struct Moment {
    monotonic: Duration,
    wall_micros: i64,
}

impl Freshness {
    pub(crate) fn new(clock: SharedClock, readers_max: usize) -> Freshness {
        Freshness {
            clock,
            proved_at: Mutex::default(),
            refreshes: ReadIndexQueue::new(readers_max),
        }
    }

    fn now(&self) -> Moment {
        Moment {
            monotonic: self.clock.monotonic(),
            wall_micros: self.clock.now_micros(),
        }
    }

    /// The age of the proof, by the clock that has moved further. A jump of the wall clock thus costs one refresh.
    fn age(&self) -> Duration {
        let Some(then) = *self.proved_at.lock() else {
            return Duration::MAX;
        };
        mutant!(FreshnessNeverExpires => return Duration::ZERO);
        let now = self.now();
        let by_wall_clock = Duration::from_micros(now.wall_micros.abs_diff(then.wall_micros));
        now.monotonic.saturating_sub(then.monotonic).max(by_wall_clock)
    }
}

impl Group {
    /// Waits until this replica has applied every write that was acknowledged more than [`READ_STALENESS_MAX`] before
    /// the call (INV-130). It waits for no other node if the replica has proved that recently. Concurrent callers share
    /// one refresh.
    pub fn confirm_fresh(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(async move {
            if let Some(reason) = self.stop_reason() {
                return Err(ReadError::Stopped(reason));
            }
            let freshness = &self.inner.freshness;
            let age = freshness.age();
            if age > READ_STALENESS_MAX {
                return freshness.refreshes.wait(self.refresh_round()).await;
            }
            if age > READ_STALENESS_MAX / 2 {
                freshness.refreshes.start_if_idle(self.refresh_round());
            }
            Ok(())
        })
    }

    /// Waits until this replica has applied every write that was acknowledged before the call.
    pub fn catch_up(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(async move {
            match self.leader() {
                Some(leader) if leader == self.inner.node => self.confirm_quietly().await,
                Some(leader) => self.catch_up_with(leader).await,
                None => Err(ReadError::NotLeader { leader: None }),
            }
        })
    }

    /// Responds to a follower's refresh with the commit index.
    pub(super) async fn handle_read_index(&self) -> Result<Bytes, HandleError> {
        let confirmed = self.confirm_quietly().await;
        confirmed.map_err(|error| HandleError::Failed(error.to_string()))?;
        // Not the applied index, which is recorded only after an entry has taken effect, as a retirement does (INV-58).
        let raft = &self.inner.raft;
        let committed = raft.with_raft_state(|state| state.local_committed().map_or(0, |id| id.index));
        let committed = tokio::time::timeout(self.refresh_timeout(), committed).await;
        let Ok(Ok(index)) = committed else {
            return Err(HandleError::Failed("the Raft task does not respond".to_owned()));
        };
        let mut out = Vec::with_capacity(8);
        codec::put_u64(&mut out, index);
        Ok(out.into())
    }

    fn refresh_round(&self) -> Round {
        let group = Arc::downgrade(&self.inner);
        Arc::new(move || {
            let group = group.upgrade();
            Box::pin(async move {
                match group {
                    Some(inner) => Group { inner }.refresh().await,
                    None => Err(ReadError::Stopped("stopped".to_string())),
                }
            })
        })
    }

    async fn refresh(&self) -> Result<(), ReadError> {
        let freshness = &self.inner.freshness;
        // The previous round also serves those who arrived while it ran.
        if freshness.age() <= READ_STALENESS_MAX / 2 {
            return Ok(());
        }
        let began = freshness.now();
        self.catch_up().await?;
        *freshness.proved_at.lock() = Some(began);
        Ok(())
    }

    /// Confirms the leadership like [`Group::read_index`], but normally without counting as activity, so that the group
    /// can quiesce.
    async fn confirm_quietly(&self) -> Result<(), ReadError> {
        if self.confirm_without_waking(self.leadership().term).await {
            return Ok(());
        }
        self.read_index().await
    }

    /// Asks the leader for a read index, and waits until it is applied here.
    async fn catch_up_with(&self, leader: NodeId) -> Result<(), ReadError> {
        let message = RaftMessage {
            group: self.inner.id,
            kind: MessageKind::ReadIndex,
            body: Bytes::new(),
        };
        let timeout = self.refresh_timeout();
        let response = self.inner.transport.send(leader, message, timeout).await;
        let response = response.map_err(|error| ReadError::Unavailable(format!("leader {leader}: {error}")))?;
        let index = Reader::new(&response).u64();
        let index = index.map_err(|error| ReadError::Unavailable(format!("leader {leader} sent {error}")))?;
        let is_applied = |status: &GroupStatus| status.applied_index >= Some(index);
        let applied = self.wait(timeout, "to apply", is_applied).await;
        applied
            .map(drop)
            .map_err(|error| ReadError::Unavailable(error.to_string()))
    }

    /// The limit of each step of a follower's refresh. It is short because another replica can serve the read.
    fn refresh_timeout(&self) -> Duration {
        Duration::from_millis(self.inner.settings.read_timeout_ms / 4) + self.slack()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_runtime::TokioClock;

    /// INV-130
    #[tokio::test(start_paused = true)]
    async fn a_proof_ages_while_the_monotonic_clock_stands_still() {
        let freshness = Freshness::new(TokioClock::shared(), 1);
        assert_eq!(freshness.age(), Duration::MAX);
        let mut before_suspend = freshness.now();
        before_suspend.wall_micros -= 60_000_000;
        *freshness.proved_at.lock() = Some(before_suspend);
        assert_eq!(freshness.age(), Duration::from_secs(60));
    }
}
