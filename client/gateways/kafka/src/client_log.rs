//! The log of librdkafka, for all of its clients.

use crate::oauth;
use rdkafka::ClientContext;
use rdkafka::client::OAuthToken;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::ConsumerContext;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};

/// Passes the messages of librdkafka to the log, and gives it OAuth tokens.
pub(crate) struct Log;

impl ConsumerContext for Log {}

impl ClientContext for Log {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn generate_oauth_token(&self, config: Option<&str>) -> Result<OAuthToken, Box<dyn std::error::Error>> {
        oauth::token(config)
    }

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
