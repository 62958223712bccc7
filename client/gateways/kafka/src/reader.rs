//! From a Kafka record to its cells, for both a run and `--dry-run`.

use crate::arguments::Arguments;
use crate::decoder::Decoder;
use crate::failure::Failure;
use rdkafka::Message;
use rdkafka::message::Headers;
use std::panic::{AssertUnwindSafe, catch_unwind};
use tidemark_client::ColumnTypes;
use tidemark_mapping::{Envelope, Mapper, Point, Rejected};
use tokio::runtime::Handle;

/// A record's timestamp below this, the end of 1970, is from a clock that was not set.
pub(crate) const TIMESTAMP_MS_MIN: i64 = 365 * 86_400_000;

/// Decodes and maps records.
pub(crate) struct MessageReader {
    decoder: Decoder,
    pub(crate) mapper: Mapper,
    uses_headers: bool,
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
            uses_headers: arguments.mapping.uses_headers(),
            has_warned_of_zone: false,
        })
    }

    /// Calls `each` as [`Mapper::map`] does. A tombstone, which has no value, gives nothing.
    pub(crate) fn read(
        &mut self,
        message: &impl Message,
        mut each: impl FnMut(Result<Point<'_>, Rejected>),
    ) -> Result<(), Failure> {
        let Some(payload) = message.payload() else {
            return Ok(());
        };
        let headers = message
            .headers()
            .filter(|_| self.uses_headers)
            .map(readable)
            .unwrap_or_default();
        let time_ms = message.timestamp().to_millis().filter(|ms| *ms >= TIMESTAMP_MS_MIN);
        let envelope = Envelope {
            time_micros: time_ms.map(|ms| ms.saturating_mul(1_000)),
            key: message.key(),
            headers: &headers,
        };
        match self.decoder.text_of(payload)? {
            Ok(text) => self.mapper.map(&text, envelope, each),
            Err(cause) => each(Err(Rejected { line: 1, cause })),
        }
        if self.mapper.assumed_utc() && !std::mem::replace(&mut self.has_warned_of_zone, true) {
            tracing::warn!("times without a zone are read as UTC; state their zone with --timezone");
        }
        Ok(())
    }
}

/// The headers that have a value. `rdkafka` panics on a name that is not UTF-8, which no mapping can name.
fn readable(headers: &impl Headers) -> Vec<(&str, &[u8])> {
    let read = |at| catch_unwind(AssertUnwindSafe(|| headers.get(at))).ok();
    let headers = (0..headers.count()).filter_map(read);
    headers.filter_map(|header| Some((header.key, header.value?))).collect()
}
