//! The poll loop of a run, and the callbacks of librdkafka, which are called from within a poll.

use crate::client_log::Log;
use crate::failure::{Failure, Positions, is_about_connection, is_corrupt};
use crate::oauth;
use crate::offsets::start;
use crate::pipeline::{Pipeline, Watermarks};
use crate::run::Run;
use crate::topics;
use parking_lot::Mutex;
use rdkafka::client::OAuthToken;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext, Rebalance};
use rdkafka::error::KafkaError;
use rdkafka::{ClientContext, Offset, Statistics, TopicPartitionList};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a message waits for its chunk to fill, and how often results are collected.
const TICK: Duration = Duration::from_millis(25);
/// The most connection errors that are logged before the subscription.
const EARLY_ERRORS_MAX: usize = 100;

/// Reads the topics until `outcome` returns something or the pipeline ends, and leaves the group. The partitions
/// that are at a `corrupt` batch are paused.
pub(crate) fn consume(
    run: &Arc<Run>,
    corrupt: Positions,
    pipeline: Pipeline,
    outcome: impl FnMut() -> Option<Result<(), Failure>>,
) -> Result<(), Failure> {
    let debug = run.config.get("debug");
    let member = Member {
        state: Mutex::new(State::Running(Box::new(pipeline))),
        run: run.clone(),
        corrupt,
        starts: Mutex::default(),
        is_verbose: debug.is_some(),
    };
    // The topic IDs are in this log.
    let debug = debug.map_or("metadata".to_owned(), |debug| format!("{debug},metadata"));
    let consumer: BaseConsumer<Member> = run
        .config
        .clone()
        .set("debug", debug)
        .set_log_level(RDKafkaLogLevel::Debug)
        .create_with_context(member)
        .map_err(|error| Failure::Setup(format!("cannot create the Kafka consumer: {error}")))?;
    oauth::start(&run.config, &consumer);
    let member = consumer.context();
    let result = poll(&consumer, &run.arguments.topics, outcome);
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
    member.run.topic_ids.observe_cluster(consumer.client());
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
            if matches!(outcome, Ok(()) | Err(Failure::FamiliesChanged)) {
                member.with_pipeline(|pipeline| pipeline.drain(consumer));
            }
            return outcome;
        }
        member.with_pipeline(|pipeline| pipeline.advance(consumer));
        if member.has_ended() {
            return Ok(());
        }
        if matches!(&*member.state.lock(), State::Running(pipeline) if pipeline.is_finished()) {
            tracing::info!("the partitions of this process have reached --until");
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

enum State {
    Running(Box<Pipeline>),
    Ended(Option<Failure>),
}

/// A member of the consumer group.
struct Member {
    /// Only the polling thread takes the lock, and never holds it during a poll.
    state: Mutex<State>,
    run: Arc<Run>,
    corrupt: Positions,
    /// Where each assigned partition has started.
    starts: Mutex<Positions>,
    /// Whether the user has asked for librdkafka's debug log.
    is_verbose: bool,
}

impl Member {
    fn has_ended(&self) -> bool {
        matches!(*self.state.lock(), State::Ended(_))
    }

    /// Sets the offsets of an assignment that is about to take effect. librdkafka would accept those of another topic.
    fn set_starts(
        &self,
        consumer: &BaseConsumer<Member>,
        partitions: &TopicPartitionList,
        pipeline: &mut Pipeline,
    ) -> Result<(), Failure> {
        for (partition, start) in start::find(&self.run, consumer, partitions)? {
            if let Some(mut assigned) = partitions.find_partition(&partition.0, partition.1) {
                assigned.set_offset(start.offset()).map_err(start::unreadable)?;
            }
            pipeline.assign(&partition, &start);
            self.starts.lock().insert(partition, start.offset());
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
                self.with_pipeline(|pipeline| self.set_starts(consumer, partitions, pipeline));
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
        // `--until` may have paused one of them in an earlier assignment.
        if self.run.arguments.until.is_some()
            && let Err(error) = consumer.resume(assigned)
        {
            self.end(Some(Failure::Transient(error.to_string())));
        }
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
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn generate_oauth_token(&self, config: Option<&str>) -> Result<OAuthToken, Box<dyn std::error::Error>> {
        oauth::token(config)
    }

    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        // librdkafka has no event for an offset that is out of range.
        if matches!(level, RDKafkaLogLevel::Warning) && facility == "OFFSET" && text.contains("offset reset") {
            // After a corrupt batch, librdkafka requests an arbitrary offset. The next run reports a real reset.
            if self.has_ended() {
                return;
            }
            self.run.metrics.offset_resets.inc();
            tracing::error!(
                "Kafka no longer has the next message of a partition, so readings may be lost; continuing with its \
                 oldest message. Check the topic's retention: {text}"
            );
        } else if let Some(topic) = self.run.topic_ids.observe(text) {
            self.run.metrics.offset_resets.inc();
            tracing::error!(
                "the topic {topic} has been deleted and created again, or replaced by a mirror. Unread readings that \
                 only the old topic had are lost"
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
        let mut watermarks = Watermarks::new();
        let mut assigned = 0;
        let mut lag = 0;
        for (name, topic) in &statistics.topics {
            let partitions = topic.partitions.values();
            for partition in partitions.filter(|it| !matches!(it.fetch_state.as_str(), "none" | "stopping" | "stopped"))
            {
                assigned += 1;
                let position = match partition.app_offset {
                    ..0 => partition.next_offset,
                    read => read,
                };
                // Not the last stable offset, which hides the messages that wait behind an open transaction.
                let end = partition.hi_offset;
                if position < 0 || end < 0 {
                    continue;
                }
                lag += (end - position).max(0);
                // The end of a partition is only as current as the last response of its leader.
                let mut brokers = statistics.brokers.values();
                if brokers.any(|broker| broker.nodeid == partition.broker && broker.state == "UP") {
                    watermarks.insert((name.clone(), partition.partition), partition.lo_offset..end);
                }
            }
        }
        let metrics = &self.run.metrics;
        metrics.partitions.set(assigned as i64);
        metrics.lag.set(lag);
        if !statistics
            .cgrp
            .is_some_and(|group| group.state == "up" && group.join_state == "steady")
        {
            return;
        }
        if watermarks.len() == assigned && lag == 0 && metrics.uncommitted.get() == 0 {
            metrics.record_progress();
        }
        if let State::Running(pipeline) = &mut *self.state.lock() {
            pipeline.observe(&watermarks);
        }
    }
}
