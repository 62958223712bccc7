//! The messages of one run, from the poll to the commit. All methods are called on the polling thread, and may block.

use crate::chunk::{Chunk, Outputs};
use crate::destination::Families;
use crate::failure::Failure;
use crate::ledger::{Ledger, Offsets};
use crate::reader::MessageReader;
use crate::topics::TopicIds;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer, ConsumerContext};
use rdkafka::error::KafkaResult;
use rdkafka::message::{BorrowedMessage, Headers};
use rdkafka::{Message, Offset, TopicPartitionList};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_client::{ErrorKind, Receipts, Table, Writer, WriterOptions};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};

/// The memory of incomplete chunks at which polling stops.
const WRITING_BYTES_MAX: usize = 128 << 20;
/// The memory that is counted for a header. Reading its size would panic on a name that is not UTF-8.
const HEADER_BYTES: usize = 256;
/// The time between two commits, and between two waits for the peers.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// The duration of one wait for the peers.
const PEER_WAIT: Duration = Duration::from_secs(20);
/// How long a rebalance or a shutdown waits for the peers. What they lack by then is read again.
const LAST_PEER_WAIT: Duration = Duration::from_secs(3);
/// The minimum time between two warnings of one kind.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// What a run waits for before it commits an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Confirmation {
    /// Nothing but the write.
    Local,
    /// The peers.
    Peer,
    /// It commits nothing, because the peers cannot confirm without a live link.
    Impossible,
}

/// The state of a run.
pub(crate) struct Pipeline {
    runtime: Handle,
    table: Table,
    writer: Writer,
    reader: MessageReader,
    /// The families with their current types.
    families: watch::Receiver<Families>,
    outputs: Arc<Outputs>,
    confirmation: Confirmation,
    topic_ids: Arc<TopicIds>,
    /// The consumer's positions when they were last recorded.
    positions: HashMap<(String, i32), Offset>,
    open: (Chunk, Offsets),
    /// The size and the task of each incomplete chunk, in the order of the ledger.
    writing: VecDeque<(usize, JoinHandle<Result<(), Failure>>)>,
    writing_bytes: usize,
    ledger: Ledger,
    /// Of all writes that the peers have not confirmed, apart from those that the table handle still holds.
    receipts: Receipts,
    wait: Option<JoinHandle<tidemark_client::Result<()>>>,
    wait_at: Instant,
    commit_at: Instant,
    warn_at: Instant,
    warn_columns_at: Instant,
}

impl Pipeline {
    pub(crate) fn new(
        runtime: Handle,
        table: &Table,
        (reader, families): (MessageReader, watch::Receiver<Families>),
        outputs: Outputs,
        confirmation: Confirmation,
        topic_ids: Arc<TopicIds>,
    ) -> Pipeline {
        let table = match confirmation {
            Confirmation::Peer => table.collecting_receipts(),
            Confirmation::Local | Confirmation::Impossible => table.clone(),
        };
        let now = Instant::now();
        Pipeline {
            writer: runtime.block_on(async { table.writer(WriterOptions::default()) }),
            runtime,
            table,
            reader,
            families,
            outputs: Arc::new(outputs),
            confirmation,
            topic_ids,
            positions: HashMap::new(),
            open: Default::default(),
            writing: VecDeque::new(),
            writing_bytes: 0,
            ledger: Ledger::default(),
            receipts: Receipts::default(),
            wait: None,
            wait_at: now,
            commit_at: now,
            warn_at: now,
            warn_columns_at: now,
        }
    }

    /// Takes the next message. Blocks while too many are incomplete, for as long as a write or a dead letter may take.
    pub(crate) fn push(&mut self, message: &BorrowedMessage<'_>) -> Result<(), Failure> {
        let (chunk, offsets) = &mut self.open;
        offsets.add(message.topic(), message.partition(), message.offset());
        let headers = message.headers().map_or(0, Headers::count);
        chunk.push(&mut self.reader, message.detach(), headers * HEADER_BYTES)?;
        if chunk.is_full() {
            self.write_open()?;
        }
        while self.writing_bytes > WRITING_BYTES_MAX {
            self.end_oldest()?;
        }
        Ok(())
    }

    /// Moves everything on that is ready, and commits if that is due.
    pub(crate) fn advance<C: ConsumerContext>(&mut self, consumer: &BaseConsumer<C>) -> Result<(), Failure> {
        if self.families.has_changed().unwrap_or(false) {
            self.reader
                .mapper
                .set_families(self.families.borrow_and_update().clone());
        }
        let now = Instant::now();
        let is_wait_due = self.wait.is_none() && now >= self.wait_at;
        if is_wait_due {
            self.record_positions(consumer);
        }
        self.write_open()?;
        while self.writing.front().is_some_and(|(_, task)| task.is_finished()) {
            self.end_oldest()?;
        }
        if self.wait.as_ref().is_some_and(JoinHandle::is_finished) {
            self.end_wait()?;
        }
        if is_wait_due {
            self.wait_at = now + COMMIT_INTERVAL;
            self.begin_wait(PEER_WAIT);
        }
        if now >= self.commit_at {
            self.commit(consumer);
        }
        self.outputs.metrics.uncommitted.set(self.ledger.uncommitted() as i64);
        Ok(())
    }

    /// Completes the writes of all messages that have been read.
    pub(crate) fn flush(&mut self) -> Result<(), Failure> {
        self.write_open()?;
        while !self.writing.is_empty() {
            self.end_oldest()?;
        }
        Ok(())
    }

    /// Completes all writes and commits what it can. The next owner of a partition then neither repeats the writes nor
    /// has its own overwritten by them.
    pub(crate) fn drain<C: ConsumerContext>(&mut self, consumer: &BaseConsumer<C>) -> Result<(), Failure> {
        self.record_positions(consumer);
        self.flush()?;
        if let Some(wait) = self.wait.take() {
            wait.abort();
        }
        self.begin_wait(LAST_PEER_WAIT);
        self.end_wait()?;
        if !consumer.assignment_lost() {
            self.commit(consumer);
        }
        Ok(())
    }

    pub(crate) fn revoke(&mut self, partitions: &TopicPartitionList) {
        for partition in partitions.elements() {
            self.ledger.revoke(partition.topic(), partition.partition());
            self.positions
                .remove(&(partition.topic().to_owned(), partition.partition()));
        }
    }

    /// Ends the tasks, and waits until no write is in flight that could overwrite a later one of the next run.
    pub(crate) fn close(self) {
        self.writing.iter().for_each(|(_, task)| task.abort());
        self.wait.iter().for_each(JoinHandle::abort);
        // The offsets of failed writes have not been committed.
        let _ = self.runtime.block_on(self.writer.close());
    }

    /// Transaction markers and aborted messages are never delivered, but the position passes them. It only moves within
    /// a poll, so every message before it is in this chunk or an earlier one (INV-85).
    fn record_positions<C: ConsumerContext>(&mut self, consumer: &BaseConsumer<C>) {
        let Ok(positions) = consumer.position() else { return };
        let positions = positions.to_topic_map();
        for (key, position) in &positions {
            if let Offset::Offset(next) = *position
                && self.positions.get(key) != Some(position)
            {
                self.open.1.skip_to(&key.0, key.1, next);
            }
        }
        self.positions = positions;
    }

    fn write_open(&mut self) -> Result<(), Failure> {
        if !self.open.1.is_empty() {
            let (chunk, offsets) = std::mem::take(&mut self.open);
            let bytes = chunk.bytes();
            self.outputs.metrics.messages.inc_by(offsets.messages());
            if offsets.messages() > 0 {
                self.report_unmatched_columns();
            }
            let queued = self.runtime.block_on(chunk.write(&self.writer))?;
            self.ledger.begin(offsets);
            let task = self.runtime.spawn(queued.complete(self.outputs.clone()));
            self.writing.push_back((bytes, task));
            self.writing_bytes += bytes;
        }
        Ok(())
    }

    /// A name may be misspelled, or its column may only be rare, so the ingest continues.
    fn report_unmatched_columns(&mut self) {
        let names: Vec<&str> = self.reader.mapper.unmatched_columns().collect();
        if !names.is_empty() && Instant::now() >= self.warn_columns_at {
            self.warn_columns_at = Instant::now() + WARN_INTERVAL;
            tracing::warn!(
                "no message so far has a reading of {}; if --columns is wrong, correct it and read the topic again \
                 with a new --group",
                names.join(", ")
            );
        }
        self.outputs.metrics.unmatched_columns.set(names.len() as i64);
    }

    /// Waits for the oldest chunk. After an error, only `close` may be called (INV-85).
    fn end_oldest(&mut self) -> Result<(), Failure> {
        if let Some((bytes, task)) = self.writing.pop_front() {
            self.writing_bytes -= bytes;
            self.runtime.block_on(task).map_err(panicked)??;
            self.ledger.end_oldest();
        }
        Ok(())
    }

    fn begin_wait(&mut self, timeout: Duration) {
        if !self.ledger.begin_wait() {
            return;
        }
        match self.confirmation {
            Confirmation::Local => self.ledger.end_wait(true),
            Confirmation::Peer => {
                // INV-85: the handle has a write's receipt before the write completes, so these cover the ledger's.
                self.receipts.merge(self.table.take_receipts());
                let (table, receipts) = (self.table.clone(), self.receipts.clone());
                let wait = async move { table.confirm(receipts, timeout).await };
                self.wait = Some(self.runtime.spawn(wait));
            }
            Confirmation::Impossible => {
                self.ledger.end_wait(false);
                self.warn(&format!(
                    "the table has no live link; see `tidemark replication status {}`, or use --commit local",
                    self.table.name()
                ));
            }
        }
    }

    fn end_wait(&mut self) -> Result<(), Failure> {
        if let Some(wait) = self.wait.take() {
            let result = self.runtime.block_on(wait).map_err(panicked)?;
            self.ledger.end_wait(result.is_ok());
            match result {
                Ok(()) => self.receipts = Receipts::default(),
                Err(error) if error.kind() == ErrorKind::UnknownOutcome => {
                    return Err(Failure::Changed(error.message().to_owned()));
                }
                Err(error) => self.warn(&format!(
                    "{}; see: tidemark replication status {}",
                    error.message(),
                    self.table.name()
                )),
            }
        }
        Ok(())
    }

    /// A commit that fails, as it may during a rebalance, is repeated by the next one.
    fn commit<C: ConsumerContext>(&mut self, consumer: &BaseConsumer<C>) {
        if self.ledger.confirmed().is_empty() {
            return;
        }
        let list = self.confirmed_offsets();
        match list.and_then(|list| consumer.commit(&list, CommitMode::Sync)) {
            Ok(()) => {
                self.ledger.committed();
                self.outputs.metrics.record_progress();
            }
            Err(error) => self.warn(&error.to_string()),
        }
        self.commit_at = Instant::now() + COMMIT_INTERVAL;
    }

    /// A new ID ends the run, so these are the IDs of the topics that were read.
    fn confirmed_offsets(&self) -> KafkaResult<TopicPartitionList> {
        let mut list = TopicPartitionList::new();
        for (topic, partition, next) in self.ledger.confirmed().iter() {
            let mut element = list.add_partition(topic, partition);
            element.set_offset(Offset::Offset(next))?;
            if let Some(label) = self.topic_ids.label(topic) {
                element.set_metadata(label);
            }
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

pub(crate) fn panicked(error: JoinError) -> Failure {
    Failure::Fatal(format!("{error}; this is a bug, please report it"))
}
