//! `DoPut`: writes a stream of record batches to one table.
//!
//! Records are written in stream order, one packed batch at a time, so a later record overwrites an earlier one. The
//! stream is not read during a write, so HTTP/2 flow control pushes back on the client.

pub(crate) mod incoming;
mod rejected;

use arrow_flight::flight_descriptor::DescriptorType;
use arrow_flight::{FlightData, FlightDescriptor, PutResult};
use arrow_schema::Schema;
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt};
use incoming::{Incoming, Payload, receive_error};
use rejected::Rejected;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tidemark_arrow::decode::{Decoder, Records};
use tidemark_arrow::layout::{Families, WRONG_UNIT_MICROS};
use tidemark_base::{Error, Reason, Result, TableSchema, limits};
use tidemark_services::access::{Authorization, authorize_later};
use tidemark_services::data::ingest::{Batcher, Ingest, NumberedBatch};
use tidemark_services::rpc::call::{DATA_TIMEOUT, QUERY_TIMEOUT, RpcResult, STALL_TIMEOUT, handle};
use tidemark_services::rpc::errors::deadline_exceeded;
use tidemark_services::rpc::memory::StreamMemory;
use tidemark_services::{Failure, ServiceContext};
use tonic::{Request, Status, Streaming};

/// Asks to skip invalid records, and to list them in the result. It is no key of [`Target`], because a node of release
/// 0.3.0 refuses unknown keys.
const SKIP_INVALID_HEADER: &str = "tidemark-skip-invalid";
/// Other tasks get the thread after this many records and fields.
const YIELD_INTERVAL: usize = 16_384;
/// The texts of a record exist as cells, in the open row and in its batch.
const RECORD_COPIES: usize = 3;
/// Every stream has reserved the memory for a record up to this size.
const SMALL_RECORD_BYTES: usize = 256 << 10;

/// Where and how the records are written.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Target {
    table: String,
    /// The family of the fields that do not name one.
    family: Option<String>,
    /// Accepts timestamps in [`WRONG_UNIT_MICROS`].
    #[serde(default)]
    allow_1970: bool,
    wait_for_peer_ms: Option<u32>,
    /// The latest ownership epoch that the client has seen.
    epoch: Option<u32>,
}

impl Target {
    fn of(descriptor: Option<&FlightDescriptor>) -> Result<Target> {
        let invalid = |message: String| {
            Error::invalid(Reason::RequestInvalid, message)
                .action(r#"use the path [TABLE], or a command such as {"table": "sensors", "family": "m"}"#)
        };
        match descriptor.map(|descriptor| (descriptor.r#type(), &descriptor.path[..], &descriptor.cmd)) {
            Some((DescriptorType::Path, [table], _)) => Ok(Target {
                table: table.clone(),
                ..Target::default()
            }),
            Some((DescriptorType::Cmd, _, command)) => serde_json::from_slice(command)
                .map_err(|error| invalid(format!("the command is invalid: {:.200}", error.to_string()))),
            _ => Err(invalid("the first message does not name one table".to_owned())),
        }
    }
}

/// The result of a stream.
#[derive(Serialize)]
struct Outcome {
    records: u64,
    cells: u64,
    #[serde(skip_serializing_if = "Rejected::is_empty")]
    rejected: Rejected,
}

/// Handles `DoPut`. The only result is sent when every record is written or skipped.
pub(crate) async fn do_put(
    context: &ServiceContext,
    request: Request<Streaming<FlightData>>,
) -> RpcResult<BoxStream<'static, std::result::Result<PutResult, Status>>> {
    let memory = request.extensions().get().cloned().unwrap_or_default();
    let (metadata, authorization, messages) = authorize_later(request);
    let skips_invalid = metadata.get(SKIP_INVALID_HEADER).is_some_and(|value| value == "true");
    let work = |call| async move {
        put(context, call, &authorization, memory, skips_invalid, messages)
            .await
            .map_err(Failure::from)
    };
    let response = handle(context, "FlightService.DoPut", &metadata, QUERY_TIMEOUT, work).await?;
    Ok(response.map(|result| futures::stream::iter([Ok(result)]).boxed()))
}

async fn put(
    context: &ServiceContext,
    call: tidemark_services::rpc::call::Call,
    authorization: &Authorization,
    memory: StreamMemory,
    skips_invalid: bool,
    mut messages: Streaming<FlightData>,
) -> Result<PutResult> {
    let first = tokio::time::timeout(STALL_TIMEOUT, messages.message()).await;
    let first = first.map_err(|_| deadline_exceeded(STALL_TIMEOUT))?;
    let first = first.map_err(|status| receive_error(&status))?.unwrap_or_default();
    let target = Target::of(first.flight_descriptor.as_ref())?;
    authorization.check_table(&target.table).await?;
    // The families decide what the fields mean, for the whole stream. Writes continue without the catalog, though.
    let _ = context.refresh_catalog(0).await;
    let schema = context
        .with_table(&target.table, |table| Ok(table.schema.clone()))
        .await;
    let mut put = Put {
        schema: schema.map_err(|failure| failure.error)?,
        ingest: Ingest::new(context.clone(), call.principal, target.table, target.epoch.unwrap_or(0)),
        family: target.family,
        allow_1970: target.allow_1970,
        skips_invalid,
        rejected: Rejected::default(),
        batcher: Batcher::default(),
        incoming: Incoming::default(),
        memory,
        received: 0,
        written: 0,
        cells: 0,
    };
    if target.wait_for_peer_ms.is_some() {
        put.ingest.keep_receipts();
    }
    let outcome = put.run(futures::stream::iter([Ok(first)]).chain(messages)).await;
    outcome.map_err(|error| with_progress(&error, put.written))?;
    if let Some(timeout_ms) = target.wait_for_peer_ms {
        put.ingest
            .wait_for_peers(Duration::from_millis(timeout_ms.into()))
            .await?;
    }
    let result = Outcome {
        records: put.written - put.rejected.count(),
        cells: put.cells,
        rejected: put.rejected,
    };
    let json = serde_json::to_vec(&result).expect("numbers and strings are valid JSON");
    Ok(PutResult {
        app_metadata: json.into(),
    })
}

/// The state of one stream. Records are numbered from 0.
struct Put {
    schema: Arc<TableSchema>,
    ingest: Ingest,
    family: Option<String>,
    allow_1970: bool,
    skips_invalid: bool,
    rejected: Rejected,
    batcher: Batcher,
    incoming: Incoming,
    memory: StreamMemory,
    /// The number of the next record.
    received: u64,
    /// Every record before this one is written or skipped.
    written: u64,
    cells: u64,
}

impl Put {
    async fn run(
        &mut self,
        mut incoming: impl Stream<Item = std::result::Result<FlightData, Status>> + Unpin,
    ) -> Result<()> {
        let mut decoder = None;
        loop {
            // Small batches share a write, but none waits for the client to send more.
            let ready = incoming.next().now_or_never();
            let next = match ready {
                Some(next) => next,
                None => {
                    self.flush().await?;
                    incoming.next().await
                }
            };
            let Some(message) = next.transpose().map_err(|status| receive_error(&status))? else {
                return self.flush().await;
            };
            match (self.incoming.decode(&message)?, &decoder) {
                (Payload::Schema(schema), _) => decoder = Some(self.decoder(&schema)?),
                (Payload::Batch(batch), Some(decoder)) => self.add(&decoder.records(&batch)?).await?,
                (Payload::Batch(_), None) => return Err(Error::internal("a batch has no schema")),
                // A delta copies its dictionary.
                (Payload::Other, _) => self.memory.reserve(2 * self.incoming.held_bytes())?,
            }
            if !message.data_header.is_empty() {
                tokio::task::yield_now().await;
            }
        }
    }

    fn decoder(&self, schema: &Schema) -> Result<Decoder> {
        Decoder::new(schema, &Families::of(&self.schema), self.family.as_deref())
    }

    fn check_unit(&self, timestamp: i64) -> Result<()> {
        if self.allow_1970 || !WRONG_UNIT_MICROS.contains(&timestamp) {
            return Ok(());
        }
        let message = format!("the timestamp {timestamp} us is in 1970, so its unit is probably wrong");
        Err(Error::invalid(Reason::TimestampInvalid, message)
            .action("state the unit when you convert numbers to timestamps, or set allow_1970"))
    }

    async fn add(&mut self, records: &Records<'_>) -> Result<()> {
        let (mut cells, mut work) = (Vec::new(), 0);
        for index in 0..records.len() {
            let bytes = records.text_bytes(index);
            if (SMALL_RECORD_BYTES..=limits::ROW_MUTATION_BYTES_MAX).contains(&bytes) {
                self.memory
                    .reserve(self.incoming.held_bytes() + RECORD_COPIES * bytes)?;
            }
            let pushed = records.get(index, &mut cells).and_then(|record| {
                self.check_unit(record.timestamp)?;
                let schema = &self.schema;
                let cells = cells.iter().map(|cell| {
                    let family = schema
                        .family_named(cell.family)
                        .expect("the decoder was made of this schema");
                    (family, &cell.qualifier[..], &cell.value)
                });
                self.batcher.push(self.received, record.row, record.timestamp, cells)
            });
            match pushed {
                Ok(None) => {}
                Ok(Some(full)) => self.write(full).await?,
                Err(error) => {
                    if !self.skip(self.received, &error) {
                        self.flush().await?;
                        return Err(at_record(&error, self.received));
                    }
                }
            }
            self.received += 1;
            work += records.fields_len();
            if work >= YIELD_INTERVAL {
                work = 0;
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<()> {
        if let Some(batch) = self.batcher.finish() {
            self.write(batch).await?;
        }
        self.written = self.received;
        Ok(())
    }

    /// Writes the batch that ends before the next record.
    async fn write(&mut self, batch: NumberedBatch) -> Result<()> {
        let written = self.ingest.write(batch, DATA_TIMEOUT).await?;
        for (number, error) in &written.rejected {
            if !self.skip(*number, error) {
                self.written = *number;
                return Err(at_record(error, *number));
            }
        }
        self.written = self.received;
        self.cells += written.cells;
        Ok(())
    }

    /// Returns whether the stream continues after a record with this error.
    fn skip(&mut self, number: u64, error: &Error) -> bool {
        self.skips_invalid && self.rejected.add(number, error)
    }
}

fn at_record(error: &Error, number: u64) -> Error {
    with_message(error, format!("record {number}: {}", error.message()))
}

fn with_progress(error: &Error, written: u64) -> Error {
    let progress = format!("the first {written} records are written, and later ones may be");
    with_message(error, format!("{} ({progress})", error.message()))
}

fn with_message(error: &Error, message: String) -> Error {
    let changed = Error::new(error.kind(), error.reason(), message)
        .object(error.object_name())
        .action(error.next_action());
    match error.delay() {
        Some(delay) => changed.retry_after(delay),
        None => changed,
    }
}
