//! The poll loop of a run, and the callbacks of librdkafka, which are called from within a poll.

use crate::client_log::Log;
use crate::failure::{Failure, Positions, is_corrupt};
use crate::metrics::Metrics;
use crate::pipeline::Pipeline;
use crate::topics::{self, REQUEST_TIMEOUT, TopicIds};
use parking_lot::Mutex;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext, Rebalance};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::{ClientConfig, ClientContext, Offset, Statistics, TopicPartitionList};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a message waits for its chunk to fill, and how often results are collected.
const TICK: Duration = Duration::from_millis(25);
/// The most connection errors that are logged before the subscription.
const EARLY_ERRORS_MAX: usize = 100;

/// Reads the topics until `outcome` returns something or the pipeline fails, and leaves the group. The partitions
/// that are at a `corrupt` batch are paused.
pub(crate) fn consume(
    config: &ClientConfig,
    (topics, corrupt): (&[String], Positions),
    pipeline: Pipeline,
    topic_ids: Arc<TopicIds>,
    metrics: Arc<Metrics>,
    outcome: impl FnMut() -> Option<Result<(), Failure>>,
) -> Result<(), Failure> {
    let debug = config.get("debug");
    let member = Member {
        state: Mutex::new(State::Running(Box::new(pipeline))),
        topic_ids,
        corrupt,
        starts: Mutex::default(),
        metrics,
        is_verbose: debug.is_some(),
    };
    // The topic IDs are in this log.
    let debug = debug.map_or("metadata".to_owned(), |debug| format!("{debug},metadata"));
    let consumer: BaseConsumer<Member> = config
        .clone()
        .set("debug", debug)
        .set_log_level(RDKafkaLogLevel::Debug)
        .create_with_context(member)
        .map_err(|error| Failure::Setup(format!("cannot create the Kafka consumer: {error}")))?;
    let member = consumer.context();
    let result = poll(&consumer, topics, outcome);
    member.end(result.err());
    let state = std::mem::replace(&mut *member.state.lock(), State::Ended(None));
    match state {
        State::Ended(Some(failure)) => Err(failure),
        _ => Ok(()),
    }
}

fn poll(
    consumer: &BaseConsumer<Member>,
    topics: &[String],
    mut outcome: impl FnMut() -> Option<Result<(), Failure>>,
) -> Result<(), Failure> {
    let member = consumer.context();
    let checked = topics
        .iter()
        .try_for_each(|topic| topics::check(consumer.client(), "--topic", topic));
    // Delivers the log, which has the topic IDs or the cause of the failure.
    std::iter::from_fn(|| consumer.poll(TICK))
        .take(EARLY_ERRORS_MAX)
        .for_each(drop);
    checked?;
    if member.has_ended() {
        return Ok(());
    }
    let topics: Vec<&str> = topics.iter().map(String::as_str).collect();
    let subscribed = consumer.subscribe(&topics);
    subscribed.map_err(|error| Failure::Setup(error.to_string()))?;
    let mut tick_at = Instant::now();
    loop {
        match consumer.poll(TICK) {
            Some(Ok(message)) => member.with_pipeline(|pipeline| pipeline.push(&message)),
            // librdkafka skips a batch that it cannot decode, so reading on would commit past it (INV-85).
            Some(Err(error)) if !is_about_connection(&error) => {
                // An operator who moves the offset past the batch must not lose the messages before it.
                member.with_pipeline(Pipeline::flush);
                return Err(read_failure(consumer, &error));
            }
            Some(Err(_)) | None => {}
        }
        if Instant::now() < tick_at {
            continue;
        }
        if let Some(outcome) = outcome() {
            outcome?;
            member.with_pipeline(|pipeline| pipeline.drain(consumer));
            return Ok(());
        }
        member.with_pipeline(|pipeline| pipeline.advance(consumer));
        if member.has_ended() {
            return Ok(());
        }
        tick_at = Instant::now() + TICK;
    }
}

fn read_failure(consumer: &BaseConsumer<Member>, error: &KafkaError) -> Failure {
    if !is_corrupt(error) {
        let cause = format!("cannot read from Kafka: {error}; check the topics and this client's permissions");
        return Failure::Transient(cause);
    }
    let (positions, starts) = (
        consumer.position().unwrap_or_default(),
        consumer.context().starts.lock(),
    );
    let positions = positions
        .to_topic_map()
        .into_iter()
        .filter_map(|(key, position)| match position {
            Offset::Offset(_) => Some((key, position)),
            _ => starts.get(&key).map(|start| (key, *start)),
        });
    Failure::Corrupt(positions.collect())
}

/// librdkafka reconnects after these errors by itself.
fn is_about_connection(error: &KafkaError) -> bool {
    use RDKafkaErrorCode::{AllBrokersDown, Authentication, BrokerTransportFailure, OperationTimedOut, Resolve, SSL};
    matches!(
        error,
        KafkaError::MessageConsumption(
            AllBrokersDown | Authentication | BrokerTransportFailure | OperationTimedOut | Resolve | SSL
        )
    )
}

enum State {
    Running(Box<Pipeline>),
    Ended(Option<Failure>),
}

/// A member of the consumer group.
struct Member {
    /// Only the polling thread takes the lock, and never holds it during a poll.
    state: Mutex<State>,
    topic_ids: Arc<TopicIds>,
    corrupt: Positions,
    /// Where each assigned partition has started.
    starts: Mutex<Positions>,
    metrics: Arc<Metrics>,
    /// Whether the user has asked for librdkafka's debug log.
    is_verbose: bool,
}

impl Member {
    fn has_ended(&self) -> bool {
        matches!(*self.state.lock(), State::Ended(_))
    }

    /// Sets the offsets of an assignment that is about to take effect. librdkafka would accept those of another topic.
    fn set_starts(&self, consumer: &BaseConsumer<Member>, partitions: &TopicPartitionList) -> KafkaResult<()> {
        let committed = consumer.committed_offsets(partitions.clone(), REQUEST_TIMEOUT)?;
        for mut partition in partitions.elements() {
            let found = committed.find_partition(partition.topic(), partition.partition());
            let found = found.ok_or(KafkaError::OffsetFetch(RDKafkaErrorCode::UnknownPartition))?;
            found.error()?;
            let start = self.topic_ids.start(found.topic(), found.offset(), found.metadata());
            self.starts
                .lock()
                .insert((found.topic().to_owned(), found.partition()), start);
            partition.set_offset(start)?;
        }
        Ok(())
    }

    /// The first failure closes the pipeline, so that nothing is committed after it (INV-85).
    fn with_pipeline(&self, work: impl FnOnce(&mut Pipeline) -> Result<(), Failure>) {
        let failure = match &mut *self.state.lock() {
            State::Running(pipeline) => work(pipeline).err(),
            State::Ended(_) => None,
        };
        if failure.is_some() {
            self.end(failure);
        }
    }

    /// Does nothing if the run has ended already.
    fn end(&self, failure: Option<Failure>) {
        let mut state = self.state.lock();
        match std::mem::replace(&mut *state, State::Ended(failure)) {
            State::Running(pipeline) => pipeline.close(),
            earlier => *state = earlier,
        }
    }
}

impl ConsumerContext for Member {
    fn pre_rebalance(&self, consumer: &BaseConsumer<Member>, rebalance: &Rebalance<'_>) {
        match rebalance {
            Rebalance::Assign(partitions) if partitions.count() > 0 => {
                tracing::info!("assigned: {}", names(partitions));
                if let Err(error) = self.set_starts(consumer, partitions) {
                    let cause = format!("cannot read the group's offsets: {error}; check this client's permissions");
                    self.end(Some(Failure::Transient(cause)));
                }
            }
            Rebalance::Revoke(partitions) if partitions.count() > 0 => self.with_pipeline(|pipeline| {
                tracing::info!("revoked: {}", names(partitions));
                pipeline.drain(consumer)?;
                pipeline.revoke(partitions);
                Ok(())
            }),
            Rebalance::Error(error) => self.end(Some(Failure::Transient(error.to_string()))),
            _ => {}
        }
    }

    fn post_rebalance(&self, consumer: &BaseConsumer<Member>, rebalance: &Rebalance<'_>) {
        let (Rebalance::Assign(assigned), mut paused) = (rebalance, TopicPartitionList::new()) else {
            return;
        };
        for ((topic, partition), start) in assigned.to_topic_map() {
            // An operator may have moved the offset past the batch.
            let corrupt = self.corrupt.get(&(topic.clone(), partition));
            if corrupt.is_some_and(|corrupt| start.to_raw() <= corrupt.to_raw()) {
                paused.add_partition(&topic, partition);
            }
        }
        // Without the pause, the batch only ends this run too.
        if paused.count() > 0
            && let Err(error) = consumer.pause(&paused)
        {
            tracing::warn!("cannot pause {}: {error}", names(&paused));
        }
    }
}

fn names(partitions: &TopicPartitionList) -> String {
    let elements = partitions.elements();
    let names = elements.iter().map(|it| format!("{}/{}", it.topic(), it.partition()));
    names.collect::<Vec<_>>().join(", ")
}

impl ClientContext for Member {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        // librdkafka has no event for an offset that is out of range.
        if matches!(level, RDKafkaLogLevel::Warning) && facility == "OFFSET" && text.contains("offset reset") {
            // After a corrupt batch, librdkafka requests an arbitrary offset. The next run reports a real reset.
            if self.has_ended() {
                return;
            }
            self.metrics.offset_resets.inc();
            tracing::error!(
                "Kafka no longer has the next message of a partition, so readings may be lost; continuing with its \
                 oldest message. Check the topic's retention: {text}"
            );
        } else if let Some(topic) = self.topic_ids.observe(text) {
            self.metrics.offset_resets.inc();
            tracing::error!(
                "the topic {topic} has been deleted and created again; continuing with its oldest message. Readings \
                 that were still unread in the deleted topic are lost"
            );
            self.end(Some(Failure::Changed(format!("the topic {topic} has been replaced"))));
        } else if self.is_verbose || level as i32 <= RDKafkaLogLevel::Warning as i32 {
            Log.log(level, facility, text);
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        Log.error(error, reason);
    }

    fn stats(&self, statistics: Statistics) {
        let partitions = statistics.topics.values().flat_map(|topic| topic.partitions.values());
        let (mut assigned, mut lag, mut is_known) = (0, 0, true);
        for partition in partitions.filter(|it| !matches!(it.fetch_state.as_str(), "none" | "stopping" | "stopped")) {
            let position = match partition.app_offset {
                ..0 => partition.next_offset,
                read => read,
            };
            let end = match partition.ls_offset {
                ..0 => partition.hi_offset,
                stable => stable,
            };
            assigned += 1;
            match position.min(end) {
                ..0 => is_known = false,
                position => lag += end - position,
            }
            // The end of a partition is only as current as the last response of its leader.
            let mut brokers = statistics.brokers.values();
            is_known &= brokers.any(|broker| broker.nodeid == partition.broker && broker.state == "UP");
        }
        self.metrics.partitions.set(assigned);
        self.metrics.lag.set(lag);
        let group = statistics.cgrp.as_ref();
        let is_member = group.is_some_and(|group| group.state == "up" && group.join_state == "steady");
        if is_member && is_known && lag == 0 && self.metrics.uncommitted.get() == 0 {
            self.metrics.record_progress();
        }
    }
}
