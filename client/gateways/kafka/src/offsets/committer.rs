//! Waits for the peers, saves local positions while they are behind, and commits (INV-85, INV-123).

use super::Partition;
use super::ledger::{Ledger, Offsets};
use super::metadata::{LocalPosition, Metadata, Position};
use super::start::Start;
use super::trail::{Mark, Trail};
use crate::arguments::Commit;
use crate::failure::{Failure, panicked};
use crate::run::Run;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer, ConsumerContext};
use rdkafka::error::KafkaResult;
use rdkafka::{Offset, TopicPartitionList};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_client::{Reason, Replicated};
use tokio::task::JoinHandle;

/// The time between two commits, and between two waits for the peers.
pub(crate) const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// How long the peers may be behind before a local position is saved, and the time between two of them.
const SAVE_INTERVAL: Duration = Duration::from_secs(3);
/// The duration of one wait for the peers.
const PEER_WAIT: Duration = Duration::from_secs(20);
/// How long a rebalance or a shutdown waits for the peers.
const LAST_PEER_WAIT: Duration = Duration::from_secs(3);
/// The minimum time between two warnings of one kind.
pub(crate) const WARN_INTERVAL: Duration = Duration::from_secs(60);

type Task<T> = JoinHandle<tidemark_client::Result<T>>;

/// The progress of an assigned partition.
struct Progress {
    /// Every region has the messages before it.
    confirmed: Position,
    /// The run's region has the messages before it.
    written: Position,
    /// An earlier value of `written` with its proof, while that is beyond `confirmed`.
    saved: Option<LocalPosition>,
    trail: Trail,
}

impl Progress {
    fn is_saved(&self) -> bool {
        let saved = self.saved.as_ref().map_or(self.confirmed, |saved| saved.position);
        self.written.next <= saved.next
    }

    fn confirm(&mut self, position: Position) {
        if position.next < self.confirmed.next {
            self.trail.truncate(position.next);
        }
        if let Some(time_ms) = position.time_ms {
            self.trail.record_time(time_ms, jiff::Timestamp::now().as_millisecond());
        }
        self.confirmed.advance(position);
    }

    /// Forgets a local position that the peers have reached, or that a reset has put beyond the messages read.
    fn drop_outdated(&mut self) {
        let useful = self.confirmed.next + 1..=self.written.next;
        self.saved.take_if(|saved| !useful.contains(&saved.position.next));
    }
}

/// The offsets of one run.
pub(crate) struct Committer {
    run: Arc<Run>,
    ledger: Ledger,
    partitions: BTreeMap<Partition, Progress>,
    /// The partitions for the next commit.
    changed: BTreeSet<Partition>,
    wait: Option<Task<Replicated>>,
    /// The request for a bookmark, and the positions that were written before it.
    save: Option<(Task<String>, BTreeMap<Partition, Position>)>,
    wait_at: Instant,
    save_at: Instant,
    commit_at: Instant,
    warn_at: Instant,
}

impl Committer {
    pub(crate) fn new(run: Arc<Run>) -> Committer {
        let now = Instant::now();
        Committer {
            run,
            ledger: Ledger::default(),
            partitions: BTreeMap::new(),
            changed: BTreeSet::new(),
            wait: None,
            save: None,
            wait_at: now,
            save_at: now + SAVE_INTERVAL,
            commit_at: now,
            warn_at: now,
        }
    }

    pub(crate) fn assign(&mut self, partition: &Partition, start: &Start) {
        let progress = Progress {
            confirmed: start.confirmed,
            written: start.position(),
            saved: start.local.clone(),
            trail: start.trail.clone(),
        };
        if progress.saved.is_some() {
            let messages = progress.written.next.abs_diff(progress.confirmed.next);
            self.ledger
                .resume(&partition.0, partition.1, progress.written, messages);
        }
        if start.needs_commit {
            self.changed.insert(partition.clone());
        }
        self.partitions.insert(partition.clone(), progress);
    }

    /// Call [`Committer::drain`] first.
    pub(crate) fn revoke(&mut self, partition: &Partition) {
        self.ledger.revoke(&partition.0, partition.1);
        self.partitions.remove(partition);
        self.changed.remove(partition);
    }

    /// Records a message that has been read, for the partition's trail.
    pub(crate) fn mark(&mut self, partition: &Partition, mark: Mark) {
        if let Some(progress) = self.partitions.get_mut(partition)
            && mark.0 >= progress.written.next
        {
            progress.trail.add(mark);
        }
    }

    /// Records a chunk whose writes have been started.
    pub(crate) fn begin_chunk(&mut self, offsets: Offsets) {
        self.ledger.begin(offsets);
    }

    /// Records that the oldest chunk is complete.
    pub(crate) fn end_chunk(&mut self) {
        for (topic, number, position) in self.ledger.end_oldest().iter() {
            let partition = (topic.to_owned(), number);
            if let Some(progress) = self.partitions.get_mut(&partition) {
                progress.written.advance(position);
                self.run.metrics.record_flow(&partition);
            }
        }
    }

    /// Each assigned partition, with the offset before which this region has every message.
    pub(crate) fn written(&self) -> impl Iterator<Item = (&Partition, i64)> {
        self.partitions
            .iter()
            .map(|(partition, progress)| (partition, progress.written.next))
    }

    /// Whether every message so far is committed.
    pub(crate) fn is_idle(&self) -> bool {
        self.ledger.uncommitted() == 0 && self.changed.is_empty()
    }

    /// Takes the steps that are due. Blocks only for a commit.
    pub(crate) fn advance<C: ConsumerContext>(&mut self, consumer: &BaseConsumer<C>) -> Result<(), Failure> {
        let now = Instant::now();
        if self.wait.as_ref().is_some_and(JoinHandle::is_finished) {
            self.end_wait()?;
        }
        if self.wait.is_none() && now >= self.wait_at {
            self.wait_at = now + COMMIT_INTERVAL;
            self.begin_wait(PEER_WAIT);
        }
        if self.save.as_ref().is_some_and(|(task, _)| task.is_finished()) {
            self.end_save()?;
        }
        if self.save.is_none() && now >= self.save_at {
            self.begin_save();
        }
        if now >= self.commit_at {
            self.commit(consumer);
        }
        self.run.metrics.uncommitted.set(self.ledger.uncommitted() as i64);
        Ok(())
    }

    /// Commits all complete chunks: as offsets if the peers have them, and otherwise as local positions.
    pub(crate) fn drain<C: ConsumerContext>(&mut self, consumer: &BaseConsumer<C>) -> Result<(), Failure> {
        self.abort();
        self.begin_wait(LAST_PEER_WAIT);
        self.end_wait()?;
        self.begin_save();
        self.end_save()?;
        if !consumer.assignment_lost() {
            self.commit(consumer);
        }
        Ok(())
    }

    /// Ends the requests in flight.
    pub(crate) fn abort(&mut self) {
        if let Some(task) = self.wait.take() {
            task.abort();
        }
        if let Some((task, _)) = self.save.take() {
            task.abort();
        }
    }

    fn begin_wait(&mut self, timeout: Duration) {
        if !self.ledger.begin_wait() || self.run.arguments.commit == Commit::Local {
            return self.confirm();
        }
        let tracker = self.run.tracker.clone();
        self.wait = Some(self.run.runtime.spawn(async move { tracker.confirm(timeout).await }));
    }

    fn end_wait(&mut self) -> Result<(), Failure> {
        let Some(task) = self.wait.take() else { return Ok(()) };
        match self.join(task)? {
            Some(Replicated::Confirmed) => self.confirm(),
            Some(Replicated::Pending(cause)) => {
                self.ledger.end_wait(false);
                self.warn(&format!(
                    "{cause}; see: tidemark replication status {}",
                    self.run.table.name()
                ));
            }
            None => self.ledger.end_wait(false),
        }
        Ok(())
    }

    fn confirm(&mut self) {
        self.ledger.end_wait(true);
        self.save_at = Instant::now() + SAVE_INTERVAL;
        for (topic, number, position) in self.ledger.confirmed().iter() {
            let partition = (topic.to_owned(), number);
            if let Some(progress) = self.partitions.get_mut(&partition) {
                progress.confirm(position);
                self.changed.insert(partition);
            }
        }
    }

    fn begin_save(&mut self) {
        self.save_at = Instant::now() + SAVE_INTERVAL;
        if self.partitions.values().all(Progress::is_saved) {
            return;
        }
        // All partitions get the new bookmark, so that the next run has only one to check.
        let positions = self
            .partitions
            .iter()
            .map(|(partition, progress)| (partition.clone(), progress.written));
        let tracker = self.run.tracker.clone();
        let task = self.run.runtime.spawn(async move { tracker.bookmark().await });
        self.save = Some((task, positions.collect()));
    }

    fn end_save(&mut self) -> Result<(), Failure> {
        let Some((task, positions)) = self.save.take() else {
            return Ok(());
        };
        let Some(bookmark) = self.join(task)? else {
            return Ok(());
        };
        for (partition, position) in positions {
            if let Some(progress) = self.partitions.get_mut(&partition) {
                progress.saved = Some(LocalPosition {
                    position,
                    region: self.run.destination.region.clone(),
                    bookmark: bookmark.clone(),
                });
                self.changed.insert(partition);
            }
        }
        Ok(())
    }

    /// The result of a request, or `None` if a later one may succeed.
    fn join<T>(&mut self, task: Task<T>) -> Result<Option<T>, Failure> {
        match self.run.runtime.block_on(task).map_err(panicked)? {
            Ok(value) => Ok(Some(value)),
            Err(error) if error.reason() == Reason::OriginRolledBack => {
                Err(Failure::Changed(error.message().to_owned()))
            }
            Err(error) => {
                self.warn(error.message());
                Ok(None)
            }
        }
    }

    /// A commit that fails, as it may during a rebalance, is repeated by the next one.
    fn commit<C: ConsumerContext>(&mut self, consumer: &BaseConsumer<C>) {
        if self.changed.is_empty() {
            return;
        }
        self.partitions.values_mut().for_each(Progress::drop_outdated);
        match self.changes().and_then(|list| consumer.commit(&list, CommitMode::Sync)) {
            Ok(()) => {
                if !self.ledger.confirmed().is_empty() {
                    self.run.metrics.record_progress();
                }
                self.ledger.committed();
                self.changed.clear();
            }
            Err(error) => self.warn(&error.to_string()),
        }
        self.commit_at = Instant::now() + COMMIT_INTERVAL;
    }

    fn changes(&self) -> KafkaResult<TopicPartitionList> {
        let mut list = TopicPartitionList::new();
        for partition in &self.changed {
            let progress = &self.partitions[partition];
            let metadata = Metadata {
                // A new ID ends the run, so this is the topic that was read.
                topic: self.run.topic_ids.identity(&partition.0),
                table: self.run.destination.history.clone(),
                committed: progress.confirmed,
                local: progress.saved.clone(),
                trail: progress.trail.before(progress.confirmed.next),
            };
            let mut element = list.add_partition(&partition.0, partition.1);
            element.set_offset(Offset::Offset(progress.confirmed.next))?;
            element.set_metadata(metadata.encode());
        }
        Ok(list)
    }

    fn warn(&mut self, cause: &str) {
        if Instant::now() >= self.warn_at {
            self.warn_at = Instant::now() + WARN_INTERVAL;
            let messages = self.ledger.uncommitted();
            tracing::warn!("the offsets of {messages} messages are not committed yet: {cause}");
        }
    }
}
