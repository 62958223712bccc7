//! The messages of one run, from the poll to the commit. All methods are called on the polling thread, and may block.

use crate::chunk::Chunk;
use crate::destination::Families;
use crate::failure::{Failure, panicked};
use crate::offsets::Partition;
use crate::offsets::committer::{COMMIT_INTERVAL, Committer, WARN_INTERVAL};
use crate::offsets::ledger::Offsets;
use crate::offsets::metadata::Position;
use crate::offsets::start::Start;
use crate::offsets::trail::MARK_STRIDE;
use crate::offsets::until::Until;
use crate::reader::MessageReader;
use crate::run::Run;
use jiff::Timestamp;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::message::{BorrowedMessage, Headers, OwnedMessage};
use rdkafka::{Message, Offset, TopicPartitionList};
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;
use tidemark_client::{Writer, WriterOptions};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// The memory of incomplete chunks at which polling stops.
const WRITING_BYTES_MAX: usize = 128 << 20;
/// The memory that is counted for a header. Reading its size would panic on a name that is not UTF-8.
const HEADER_BYTES: usize = 256;

/// The offsets from the oldest message to the high watermark, of the partitions whose leaders respond.
pub(crate) type Watermarks = HashMap<Partition, Range<i64>>;

/// The state of a run.
pub(crate) struct Pipeline {
    run: Arc<Run>,
    writer: Writer,
    reader: MessageReader,
    /// The families with their current types.
    families: watch::Receiver<Families>,
    until: Option<Until>,
    /// Every assigned partition has been searched for messages before `--until`.
    has_read_all: bool,
    /// The consumer's positions when they were last recorded.
    positions: HashMap<Partition, Offset>,
    open: (Chunk, Offsets),
    /// The size and the task of each incomplete chunk, oldest first.
    writing: VecDeque<(usize, JoinHandle<Result<(), Failure>>)>,
    writing_bytes: usize,
    committer: Committer,
    positions_at: Instant,
    warn_columns_at: Instant,
}

impl Pipeline {
    pub(crate) fn new(run: Arc<Run>, reader: MessageReader, families: watch::Receiver<Families>) -> Pipeline {
        let now = Instant::now();
        let since_ms = run.arguments.since.map_or(0, Timestamp::as_millisecond);
        Pipeline {
            writer: run
                .runtime
                // After the loss of a region, Kafka has the rows.
                .block_on(async { run.table.writer(WriterOptions::default().retained_bytes_max(0)) }),
            reader,
            families,
            until: run
                .arguments
                .until
                .map(|until| Until::new(since_ms, until.as_millisecond())),
            has_read_all: false,
            positions: HashMap::new(),
            open: Default::default(),
            writing: VecDeque::new(),
            writing_bytes: 0,
            committer: Committer::new(run.clone()),
            positions_at: now,
            warn_columns_at: now,
            run,
        }
    }

    /// Takes the next message. Blocks while too many are incomplete, for as long as a write or a dead letter may take.
    pub(crate) fn push(&mut self, message: &BorrowedMessage<'_>) -> Result<(), Failure> {
        let Some(until) = &mut self.until else {
            return self.add(message.detach(), Position::after(message));
        };
        let passed = until.pass(message.detach(), Timestamp::now().as_millisecond());
        passed.into_iter().try_for_each(|(message, end)| self.add(message, end))
    }

    fn add(&mut self, message: OwnedMessage, end: Position) -> Result<(), Failure> {
        if let Some(mark) = end.last.filter(|mark| mark.0 % MARK_STRIDE == 0) {
            let partition = (message.topic().to_owned(), message.partition());
            self.committer.mark(&partition, mark);
        }
        let (chunk, offsets) = &mut self.open;
        offsets.add(message.topic(), message.partition(), end);
        let headers = message.headers().map_or(0, Headers::count);
        let withheld_before = self.reader.mapper.withheld();
        let skipped = chunk.push(&mut self.reader, message, headers * HEADER_BYTES)?;
        self.run.metrics.skipped.inc_by(skipped);
        let withheld = self.reader.mapper.withheld() - withheld_before;
        if withheld > 0 {
            self.run.metrics.withheld.inc_by(withheld);
        }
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
        if Instant::now() >= self.positions_at {
            self.positions_at = Instant::now() + COMMIT_INTERVAL;
            self.record_positions(consumer);
            self.pause_ended(consumer);
        }
        self.write_open()?;
        while self.writing.front().is_some_and(|(_, task)| task.is_finished()) {
            self.end_oldest()?;
        }
        self.committer.advance(consumer)
    }

    /// Notes which partitions have nothing left to write. Call it only while the assignment is stable.
    pub(crate) fn observe(&mut self, watermarks: &Watermarks) {
        let metrics = &self.run.metrics;
        metrics.record_assignment(self.committer.written().map(|(partition, _)| partition));
        self.has_read_all = self.committer.written().next().is_some();
        for (partition, written) in self.committer.written() {
            let all = watermarks.get(partition);
            if let (Some(until), Some(all)) = (&mut self.until, all) {
                let read = self.positions.get(partition).and_then(|read| read.to_raw());
                until.observe(partition, read.unwrap_or(0).max(written), all);
            }
            let is_read = self.until.as_ref().is_some_and(|until| until.has_ended(partition));
            if is_read || all.is_some_and(|all| written.max(all.start) >= all.end) {
                metrics.record_flow(partition);
            }
            self.has_read_all &= is_read;
        }
    }

    /// Whether all messages before `--until` have been written and committed.
    pub(crate) fn is_finished(&self) -> bool {
        self.has_read_all && self.open.1.is_empty() && self.committer.is_idle()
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
        self.committer.drain(consumer)
    }

    pub(crate) fn assign(&mut self, partition: &Partition, start: &Start) {
        self.has_read_all = false;
        self.committer.assign(partition, start);
    }

    pub(crate) fn revoke(&mut self, partitions: &TopicPartitionList) {
        self.has_read_all = false;
        for partition in partitions.to_topic_map().keys() {
            self.committer.revoke(partition);
            self.positions.remove(partition);
            if let Some(until) = &mut self.until {
                until.revoke(partition);
            }
        }
    }

    /// Ends the tasks, and waits until no write is in flight that could overwrite a later one of the next run.
    pub(crate) fn close(mut self) {
        self.writing.iter().for_each(|(_, task)| task.abort());
        self.committer.abort();
        // The offsets of failed writes have not been committed.
        let _ = self.run.runtime.block_on(self.writer.close());
    }

    /// Transaction markers and aborted messages are never delivered, but the position passes them. It only moves within
    /// a poll, so every message before it is in this chunk or an earlier one, or is held back (INV-85).
    fn record_positions<C: ConsumerContext>(&mut self, consumer: &BaseConsumer<C>) {
        let Ok(positions) = consumer.position() else { return };
        let positions = positions.to_topic_map();
        for (key, position) in &positions {
            if let Offset::Offset(next) = *position
                && self.positions.get(key) != Some(position)
            {
                if self.until.as_ref().is_some_and(|until| until.holds_back(key)) {
                    self.run.metrics.record_flow(key);
                } else {
                    self.open.1.skip_to(&key.0, key.1, next);
                }
            }
        }
        self.positions = positions;
    }

    fn pause_ended<C: ConsumerContext>(&self, consumer: &BaseConsumer<C>) {
        let Some(until) = &self.until else { return };
        let mut ended = TopicPartitionList::new();
        for (topic, number) in self.positions.keys().filter(|partition| until.has_ended(partition)) {
            ended.add_partition(topic, *number);
        }
        // Without the pause, their messages are only fetched in vain.
        let _ = consumer.pause(&ended);
    }

    fn write_open(&mut self) -> Result<(), Failure> {
        if !self.open.1.is_empty() {
            let (chunk, offsets) = std::mem::take(&mut self.open);
            let bytes = chunk.bytes();
            self.run.metrics.messages.inc_by(offsets.messages());
            if offsets.messages() > 0 {
                self.report_unmatched_columns();
            }
            let queued = self.run.runtime.block_on(chunk.write(&self.writer))?;
            self.committer.begin_chunk(offsets);
            let task = self.run.runtime.spawn(queued.complete(self.run.clone()));
            self.writing.push_back((bytes, task));
            self.writing_bytes += bytes;
        }
        Ok(())
    }

    /// A name may be misspelled, or its column may only be rare, so the ingest continues.
    fn report_unmatched_columns(&mut self) {
        let names: Vec<&str> = self.reader.mapper.unmatched_names().collect();
        if !names.is_empty() && Instant::now() >= self.warn_columns_at {
            self.warn_columns_at = Instant::now() + WARN_INTERVAL;
            tracing::warn!(
                "no message so far matches {}; if a name is wrong, correct it and read the topic again with a new \
                 --group",
                names.join(", ")
            );
        }
        self.run.metrics.unmatched_columns.set(names.len() as i64);
    }

    /// Waits for the oldest chunk. After an error, only `close` may be called (INV-85).
    fn end_oldest(&mut self) -> Result<(), Failure> {
        if let Some((bytes, task)) = self.writing.pop_front() {
            self.writing_bytes -= bytes;
            self.run.runtime.block_on(task).map_err(panicked)??;
            self.committer.end_chunk();
        }
        Ok(())
    }
}
