//! Turns changes into Kafka records, and waits for the brokers to acknowledge them.

use crate::client_log::Log;
use crate::failure::{Failure, panicked};
use crate::topics;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::producer::{DeliveryFuture, FutureProducer, FutureRecord, Producer};
use rdkafka::{ClientConfig, Message};
use std::time::{Duration, Instant};
use tidemark_client::{Change, Operation};

/// How long to wait for space in librdkafka's queue, and how often to try.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(60);
const QUEUE_INTERVAL: Duration = Duration::from_millis(5);
/// How much of a row key an error shows.
const KEY_BYTES_SHOWN: usize = 100;

/// The pending acknowledgements of a page's records. librdkafka fails each after `message.timeout.ms`.
pub(super) type Deliveries = Vec<DeliveryFuture>;

pub(super) struct TopicProducer {
    producer: FutureProducer<Log>,
    topic: String,
}

impl TopicProducer {
    /// Checks that the topic exists.
    pub(super) async fn connect(config: &ClientConfig, topic: &str) -> Result<TopicProducer, Failure> {
        let producer = config
            .create_with_context(Log)
            .map_err(|error| Failure::Setup(format!("cannot create the Kafka producer: {error}")))?;
        let topic = topic.to_owned();
        let connected = TopicProducer { producer, topic };
        connected.partitions().await?;
        Ok(connected)
    }

    /// Queues a record for each change, keyed by its row. A change of a range goes to every partition, because each may
    /// have some of its rows.
    pub(super) async fn send(&self, changes: &[Change]) -> Result<Deliveries, Failure> {
        let mut partitions = 0;
        if changes.iter().any(is_of_range) {
            partitions = self.partitions().await?;
        }
        let mut deliveries = Vec::with_capacity(changes.len());
        let mut json = Vec::new();
        for change in changes {
            json.clear();
            serde_json::to_writer(&mut json, change).expect("a record has only string keys");
            let record = || FutureRecord::to(&self.topic).key(&change.row[..]).payload(&json[..]);
            if is_of_range(change) {
                for partition in 0..partitions {
                    deliveries.push(self.queue(record().partition(partition)).await?);
                }
            } else {
                deliveries.push(self.queue(record()).await?);
            }
        }
        Ok(deliveries)
    }

    /// Returns once all in-sync replicas have the records.
    pub(super) async fn wait(&self, deliveries: Deliveries) -> Result<(), Failure> {
        for delivery in deliveries {
            let closed = |_| Failure::Transient("the Kafka producer has closed".to_owned());
            if let Err((error, record)) = delivery.await.map_err(closed)? {
                return Err(self.failure(&error, record.key(), record.payload()));
            }
        }
        Ok(())
    }

    async fn queue(&self, mut record: FutureRecord<'_, [u8], [u8]>) -> Result<DeliveryFuture, Failure> {
        let mut full_since = None;
        loop {
            let (error, returned) = match self.producer.send_result(record) {
                Ok(delivery) => return Ok(delivery),
                Err(rejected) => rejected,
            };
            let is_full = error.rdkafka_error_code() == Some(RDKafkaErrorCode::QueueFull);
            if !is_full || full_since.get_or_insert_with(Instant::now).elapsed() >= QUEUE_TIMEOUT {
                return Err(self.failure(&error, returned.key, returned.payload));
            }
            record = returned;
            tokio::time::sleep(QUEUE_INTERVAL).await;
        }
    }

    /// Asks each time, because partitions can be added.
    async fn partitions(&self) -> Result<i32, Failure> {
        let (producer, topic) = (self.producer.clone(), self.topic.clone());
        let count = tokio::task::spawn_blocking(move || topics::count_partitions(producer.client(), "--topic", &topic));
        match count.await.map_err(panicked)?? {
            0 => Err(Failure::Transient(format!("the topic {} is not ready", self.topic))),
            count => Ok(count as i32),
        }
    }

    fn failure(&self, error: &KafkaError, key: Option<&[u8]>, json: Option<&[u8]>) -> Failure {
        use RDKafkaErrorCode::{MessageBatchTooLarge, MessageSizeTooLarge};
        let topic = &self.topic;
        if !matches!(
            error.rdkafka_error_code(),
            Some(MessageSizeTooLarge | MessageBatchTooLarge)
        ) {
            return Failure::Transient(format!(
                "cannot write to the topic {topic}: {error}; check the brokers, and this client's permissions"
            ));
        }
        let key = key.unwrap_or_default();
        Failure::Fatal(format!(
            "a record of {} bytes for row \"{}\", or its batch, is too large for the topic {topic}; raise the topic's \
             max.message.bytes, give the same number in -X message.max.bytes, and start again",
            json.unwrap_or_default().len(),
            key[..key.len().min(KEY_BYTES_SHOWN)].escape_ascii(),
        ))
    }
}

fn is_of_range(change: &Change) -> bool {
    matches!(
        change.operation,
        Operation::DeleteRange { .. } | Operation::SnapshotEnd { .. }
    )
}
