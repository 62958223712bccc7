//! From a Kafka record to its cells, for both a run and `--dry-run`.

use crate::arguments::Arguments;
use crate::decoder::Decoder;
use crate::failure::Failure;
use rdkafka::Message;
use rdkafka::message::Headers;
use std::panic::{AssertUnwindSafe, catch_unwind};
use tidemark_client::ColumnTypes;
use tidemark_mapping::{Envelope, Mapper, Point, Rejected, gzip};
use tokio::runtime::Handle;

/// A record's timestamp below this, the end of 1970, is from a clock that was not set.
pub(crate) const TIMESTAMP_MS_MIN: i64 = 365 * 86_400_000;
/// The header in which a dead letter has the timestamp of its original: milliseconds since 1970, or -1 for none.
pub(crate) const TIMESTAMP_HEADER: &str = "tidemark.timestamp";

/// Decodes and maps records.
pub(crate) struct MessageReader {
    decoder: Decoder,
    pub(crate) mapper: Mapper,
    has_amqp_headers: bool,
    has_warned_of_zone: bool,
}

impl MessageReader {
    pub(crate) fn new(
        arguments: &Arguments,
        families: Vec<(String, ColumnTypes)>,
        runtime: &Handle,
    ) -> Result<MessageReader, Failure> {
        Ok(MessageReader {
            decoder: Decoder::new(&arguments.schema, runtime).map_err(|error| Failure::Setup(format!("{error:#}")))?,
            mapper: Mapper::new(&arguments.mapping, families).map_err(|error| Failure::Setup(error.to_string()))?,
            has_amqp_headers: arguments.amqp_headers,
            has_warned_of_zone: false,
        })
    }

    /// Calls `each` as [`Mapper::map`] does. Returns how many messages were skipped: a tombstone, which has no value,
    /// or those that the mapping takes for routine.
    pub(crate) fn read(
        &mut self,
        message: &impl Message,
        mut each: impl FnMut(Result<Point<'_>, Rejected>),
    ) -> Result<u64, Failure> {
        let Some(payload) = message.payload() else {
            return Ok(1);
        };
        let (headers, skipped) = (headers_of(message), self.mapper.skipped());
        let time_ms = sent_at_ms(message, &headers).filter(|ms| *ms >= TIMESTAMP_MS_MIN);
        let envelope = Envelope {
            time_micros: time_ms.map(|ms| ms.saturating_mul(1_000)),
            key: message.key(),
            headers: &headers,
            has_amqp_headers: self.has_amqp_headers,
        };
        let mut bytes_left = gzip::EXPANDED_BYTES_MAX;
        let body = gzip::expand(payload, &mut bytes_left);
        let text = match &body {
            Ok(body) => self.decoder.text_of(body)?,
            // Only Avro can start like gzip by chance.
            Err(_) if matches!(self.decoder, Decoder::Avro(..)) => self.decoder.text_of(payload)?,
            Err(error) => Err(error.to_string()),
        };
        match text {
            Ok(text) => self.mapper.map(&text, envelope, each),
            Err(_) if self.mapper.skip_by_envelope(envelope) => {}
            Err(cause) => each(Err(Rejected { line: 1, cause })),
        }
        if self.mapper.assumed_utc() && !std::mem::replace(&mut self.has_warned_of_zone, true) {
            tracing::warn!("times without a zone are read as UTC; state their zone with --timezone");
        }
        Ok(self.mapper.skipped() - skipped)
    }
}

/// The headers that have a value. `rdkafka` panics on a name that is not UTF-8, which no mapping can name.
pub(crate) fn headers_of(message: &impl Message) -> Vec<(&str, &[u8])> {
    let Some(headers) = message.headers() else {
        return Vec::new();
    };
    let read = |at| catch_unwind(AssertUnwindSafe(|| headers.get(at))).ok();
    let headers = (0..headers.count()).filter_map(read);
    headers.filter_map(|header| Some((header.key, header.value?))).collect()
}

/// The message's timestamp. For a dead letter it is that of the original, so that a replay writes the same cells.
pub(crate) fn sent_at_ms(message: &impl Message, headers: &[(&str, &[u8])]) -> Option<i64> {
    match headers.iter().rfind(|(name, _)| *name == TIMESTAMP_HEADER) {
        Some((_, text)) => std::str::from_utf8(text).ok()?.parse().ok(),
        None => message.timestamp().to_millis(),
    }
}
