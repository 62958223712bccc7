//! Arrow Flight's `DoGet` with the client's routing, retries and failover, for callers with any version of Arrow.

use crate::error::{ClientError, Result};
use crate::rpc::connections::MESSAGE_BYTES_MAX;
use crate::rpc::target::Target;
use crate::table::Table;
use crate::table::query::{Query, QueryRequest};
use crate::table::scan::ScanRequest;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use serde_json::{Map, Value};
use tidemark_base::RowRange;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Response, Status, Streaming};

const DO_GET: &str = "/arrow.flight.protocol.FlightService/DoGet";

/// A record batch in Arrow's IPC format: Flight's message `FlightData`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FlightBatch {
    /// The IPC message.
    #[prost(bytes = "bytes", tag = "2")]
    pub header: Bytes,
    /// The position after the batch, as JSON.
    #[prost(bytes = "bytes", tag = "3")]
    position: Bytes,
    /// The buffers.
    #[prost(bytes = "bytes", tag = "1000")]
    pub body: Bytes,
}

/// A command, whose key `after` is the position so far.
struct Ticket(Map<String, Value>);

impl Table {
    /// Streams the batches of a Flight command on this table. The schema is not returned, so a command for the wide
    /// form must have `columns` and `types`. The leader of `first_row` is asked first.
    ///
    /// An interrupted stream resumes in its region, and is complete if it ends without an error. Dropping it stops the
    /// servers' work.
    pub fn flight(&self, mut command: Map<String, Value>, first_row: Bytes) -> BoxStream<'static, Result<FlightBatch>> {
        command.insert("table".to_owned(), self.name().into());
        let (start, end) = (first_row, None);
        let query = Query::new(self, &ScanRequest::range(RowRange { start, end }), Ticket(command));
        Box::pin(stream::try_unfold(query, |mut query| async move {
            let batch = query.next().await?.filter(|batch| !batch.header.is_empty());
            Ok::<_, ClientError>(batch.map(|batch| (batch, query)))
        }))
    }
}

impl FlightBatch {
    /// Null for the schema, and for a keepalive before the first batch.
    fn position(&self) -> Value {
        serde_json::from_slice(&self.position).unwrap_or_default()
    }
}

impl QueryRequest for Ticket {
    type Message = FlightBatch;

    async fn send(&self, target: &Target) -> std::result::Result<Response<Streaming<FlightBatch>>, Status> {
        let mut grpc = tonic::client::Grpc::new(target.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        grpc.ready()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        // Flight's message `Ticket` is one field of bytes, which is how prost encodes a string.
        let ticket = tonic::Request::new(Value::from(self.0.clone()).to_string());
        let (path, codec) = (PathAndQuery::from_static(DO_GET), tonic_prost::ProstCodec::default());
        grpc.server_streaming(ticket, path, codec).await
    }

    fn advance(&mut self, batch: &FlightBatch) -> bool {
        self.0.insert("after".to_owned(), batch.position());
        batch.header.is_empty()
    }

    fn is_keepalive(&self, batch: &FlightBatch) -> bool {
        let position = batch.position();
        position.is_null() || self.0.get("after") == Some(&position)
    }

    fn at_success() -> Option<FlightBatch> {
        Some(FlightBatch::default())
    }
}
