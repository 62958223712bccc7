//! Implements openraft's `RaftLogStorage` for one group on top of the node's shared log store.

use crate::adapter::elections::VotePause;
use crate::adapter::types::{self, LogId, RaftEntry, RaftVote, Types};
use crate::log::{ADMISSION_KIB_MAX, Completion, LogError, LogStore};
use crate::types::{Entry, Payload};
use futures::stream::{self, Stream, StreamExt};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{Instant as _, OptionalSend, RaftLogReader, TokioInstant};
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidemark_base::GroupId;
use tokio::sync::oneshot;

/// Maximum number of entries in one read for apply.
const STREAM_ENTRIES_MAX: u64 = 1024;

/// The state machine's last reported durable index; `0` means none. Purges are checked against it (INV-05).
pub(crate) type DurableFloor = Arc<AtomicU64>;

/// Index of the last membership entry appended since this replica started; `0` means none. Unlike openraft's metrics,
/// it is updated before another node can act on the entry.
pub(crate) type MembersChanged = Arc<AtomicU64>;

/// The log of one group. Clones read the same log.
#[derive(Clone)]
pub(crate) struct RaftLog {
    pub(crate) store: Arc<dyn LogStore>,
    pub(crate) group: GroupId,
    /// Byte limit of one read for replication or apply.
    pub(crate) read_bytes_max: usize,
    /// `None` only in openraft's storage suite, which purges without a state machine.
    pub(crate) durable: Option<DurableFloor>,
    pub(crate) members_changed: MembersChanged,
    pub(crate) vote_pause: Arc<VotePause>,
}

fn io_error(error: LogError) -> io::Error {
    io::Error::other(error)
}

impl RaftLog {
    /// Reads the entries of `from..to` that are present. Cache misses are read on a blocking thread.
    async fn read(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        if self.store.is_cached(self.group, from, to) {
            return self.store.read(self.group, from, to, bytes_max).map_err(io_error);
        }
        let (store, group) = (self.store.clone(), self.group);
        tidemark_runtime::spawn_blocking(move || store.read(group, from, to, bytes_max))
            .await
            .map_err(io::Error::other)?
            .map_err(io_error)
    }

    async fn read_raft(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<RaftEntry>> {
        let entries = self.read(from, to, bytes_max).await?;
        entries
            .into_iter()
            .map(|entry| types::raft_entry(entry).map_err(io::Error::other))
            .collect()
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(from) => from.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(to) => to.saturating_add(1),
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

fn waiter() -> (Completion, oneshot::Receiver<Result<(), LogError>>) {
    let (sender, receiver) = oneshot::channel();
    let done: Completion = Box::new(move |result| {
        let _ = sender.send(result);
    });
    (done, receiver)
}

impl RaftLogReader<Types> for RaftLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<RaftEntry>, io::Error> {
        let (from, to) = bounds(&range);
        self.read_raft(from, to, usize::MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<RaftVote>, io::Error> {
        Ok(self.store.state(self.group).vote.as_ref().map(types::raft_vote))
    }

    /// Limits an append message by bytes as well as by entries.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<RaftEntry>, io::Error> {
        let mut entries = self.read_raft(start, end, self.read_bytes_max).await?;
        // A purge can overtake a replication stream, which would send the remaining entries as if they began at
        // `start`. openraft turns an empty result into a heartbeat.
        if entries.first().is_some_and(|first| first.log_id.index != start) {
            entries.clear();
        }
        Ok(entries)
    }

    /// Reads in batches, so that replaying a long log does not load all of it into memory.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = Result<RaftEntry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = bounds(&range);
        let state = (self.clone(), from, to, VecDeque::new());
        stream::unfold(state, |(log, from, to, mut ready)| async move {
            if ready.is_empty() && from < to {
                let chunk = to.min(from.saturating_add(STREAM_ENTRIES_MAX));
                match log.read_raft(from, chunk, log.read_bytes_max).await {
                    Ok(entries) => ready.extend(entries),
                    Err(error) => return Some((Err(error), (log, to, to, VecDeque::new()))),
                }
            }
            let entry: RaftEntry = ready.pop_front()?;
            let next = entry.log_id.index + 1;
            Some((Ok(entry), (log, next, to, ready)))
        })
        .boxed()
    }
}

impl RaftLogStorage<Types> for RaftLog {
    type LogReader = RaftLog;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let state = self.store.state(self.group);
        // INV-04: openraft calls this once, when the group starts. See `Host::start`.
        if let Some(reason) = self.store.poisoned() {
            return Err(io_error(LogError::Poisoned(reason)));
        }
        Ok(LogState {
            last_purged_log_id: state.purged.as_ref().map(types::log_id),
            last_log_id: state.last.as_ref().map(types::log_id),
        })
    }

    async fn get_log_reader(&mut self) -> RaftLog {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> Result<(), io::Error> {
        let ((done, durable), began) = (waiter(), TokioInstant::now());
        self.store
            .save_vote(self.group, types::vote(vote), done)
            .map_err(io_error)?;
        // INV-01: a replica that lost its vote in a crash could vote twice.
        let stored = durable.await.map_err(|_| io_error(LogError::Closed))?;
        self.vote_pause.stored(began);
        stored.map_err(io_error)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        match committed {
            Some(id) => self
                .store
                .save_committed(self.group, types::position(&id))
                .map_err(io_error),
            None => Ok(()),
        }
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.store.state(self.group).committed.as_ref().map(types::log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().map(types::entry).collect();
        let changes = entries
            .iter()
            .filter(|entry| matches!(entry.payload, Payload::Membership(_)));
        if let Some(change) = changes.last() {
            self.members_changed.store(change.position.index, Ordering::SeqCst);
        }
        let bytes: usize = entries.iter().map(|entry| entry.payload.len() + 64).sum();
        let admission = self.store.admission().clone();
        // An append larger than the whole queue takes all permits instead of waiting forever.
        let permits = u32::try_from(bytes.div_ceil(1024))
            .unwrap_or(u32::MAX)
            .min(ADMISSION_KIB_MAX);
        let permit = admission
            .acquire_many_owned(permits)
            .await
            .map_err(|_| io_error(LogError::Closed))?;
        let done: Completion = Box::new(move |result| {
            drop(permit);
            callback.io_completed(result.map_err(io_error));
        });
        self.store.append(self.group, entries, done).map_err(io_error)
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        // Only a follower truncates, and its metrics reflect the truncation before they can report it as leader.
        if self.members_changed.load(Ordering::SeqCst) >= from {
            self.members_changed.store(0, Ordering::SeqCst);
        }
        self.store.truncate_from(self.group, from).map_err(io_error)
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        // INV-05: never purge entries that the state machine has not made durable.
        if let Some(durable) = &self.durable {
            let durable = durable.load(Ordering::Acquire);
            if log_id.index > durable {
                let group = self.group;
                let text = format!(
                    "INV-05: {group}: purge to {} above the durable index {durable}",
                    log_id.index
                );
                return Err(io::Error::other(text));
            }
        }
        // A purged entry was applied, so the metrics already reflect that membership change.
        if self.members_changed.load(Ordering::SeqCst) <= log_id.index {
            self.members_changed.store(0, Ordering::SeqCst);
        }
        self.store.purge(self.group, types::position(&log_id)).map_err(io_error)
    }
}
