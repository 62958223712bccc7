//! Record batches as the response stream of `DoGet`.
//!
//! The schema comes first. Every batch carries the position after it as JSON. A keepalive is a batch without records
//! that repeats the last position, because Flight clients reject a message that is not Arrow IPC.

use arrow_array::RecordBatch;
use arrow_flight::{FlightData, SchemaAsIpc};
use arrow_ipc::writer::{DictionaryTracker, IpcDataGenerator, IpcWriteContext, IpcWriteOptions};
use arrow_schema::{ArrowError, SchemaRef};
use bytes::Bytes;
use serde::Serialize;
use tidemark_base::{Error, Result};
use tidemark_services::Failure;
use tidemark_services::data::query::{Query, Responses, Sink};
use tokio::sync::watch;

/// The name of `DoGet` in logs.
pub(crate) const DO_GET: &str = "FlightService.DoGet";

/// Sends batches to the caller.
pub(crate) struct Batches {
    sink: Sink<FlightData>,
    position: watch::Sender<Bytes>,
}

impl Batches {
    /// Sends a batch. `position` resumes the stream after it.
    pub(crate) async fn send(&self, batch: &RecordBatch, position: &(impl Serialize + Sync)) -> Result<()> {
        self.send_encoded(encode(batch, position)?).await
    }

    /// Sends the result of [`encode`].
    pub(crate) async fn send_encoded(&self, data: FlightData) -> Result<()> {
        let position = data.app_metadata.clone();
        self.sink.send(data).await?;
        self.position.send_replace(position);
        Ok(())
    }

    /// See [`Sink::drain`].
    pub(crate) async fn drain(&self) -> Result<()> {
        self.sink.drain().await
    }
}

/// Encodes a batch without dictionaries, and the position after it.
pub(crate) fn encode(batch: &RecordBatch, position: &impl Serialize) -> Result<FlightData> {
    let (mut dictionaries, mut context) = (DictionaryTracker::new(false), IpcWriteContext::default());
    let (_, encoded) = IpcDataGenerator::default()
        .encode(batch, &mut dictionaries, &IpcWriteOptions::default(), &mut context)
        .map_err(arrow_error)?;
    let position =
        serde_json::to_vec(position).map_err(|e| Error::internal(format!("cannot encode a position: {e}")))?;
    Ok(FlightData::from(encoded).with_app_metadata(position))
}

/// Starts `work`, which continues from the position `after`, and returns the schema and its batches.
pub(crate) async fn respond<F>(
    query: Query,
    schema: SchemaRef,
    after: Option<serde_json::Value>,
    work: impl FnOnce(Query, Batches) -> F + Send + 'static,
) -> Responses<FlightData>
where
    F: Future<Output = std::result::Result<(), Failure>> + Send + 'static,
{
    let header = FlightData::from(SchemaAsIpc::new(&schema, &IpcWriteOptions::default()));
    let empty = encode(&RecordBatch::new_empty(schema), &after);
    let keepalive = empty.clone().unwrap_or_default();
    let (position, latest) = watch::channel(keepalive.app_metadata.clone());
    let keepalive = move || keepalive.clone().with_app_metadata(latest.borrow().clone());
    // The work is polled first and the buffer is empty, so no keepalive precedes the schema or a failure to encode.
    let run = move |query: Query, sink: Sink<FlightData>| async move {
        empty?;
        sink.send(header).await?;
        work(query, Batches { sink, position }).await
    };
    query.respond(DO_GET, keepalive, run).await
}

/// The error for a batch or schema of ours that Arrow rejects.
pub(crate) fn arrow_error(error: ArrowError) -> Error {
    Error::internal(format!("cannot encode Arrow data: {error}"))
}
