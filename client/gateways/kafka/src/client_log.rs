//! The log of librdkafka, for all of its clients.

use rdkafka::ClientContext;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::ConsumerContext;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};

/// Passes the messages of librdkafka to the log.
pub(crate) struct Log;

impl ConsumerContext for Log {}

impl ClientContext for Log {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, text: &str) {
        // The consumer and the producer share their properties, and a failed connection is also reported as an error.
        let is_foreign = facility == "CONFWARN" && text.contains("will be ignored by this");
        if !is_foreign && facility != "FAIL" {
            tracing::warn!("Kafka: {facility} {text}");
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        if !matches!(error, KafkaError::Global(RDKafkaErrorCode::PartitionEOF)) {
            tracing::warn!("Kafka: {reason} ({error})");
        }
    }

    fn stats_raw(&self, _: &[u8]) {}
}
