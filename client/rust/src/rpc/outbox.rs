//! Sends the small batches that are ready at the same time with one RPC per node (ADR 47).

use crate::error::{ClientError, Delivery, Failure};
use crate::rpc::target::Target;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::outbox::{Reply, Route};
use tidemark_proto::v1::{self, write_stream_response};
use tonic::{Response, Status, Streaming};

/// A larger batch gets its own RPC, whose cost is small beside that of its rows.
const SHARED_BYTES_MAX: usize = 64 << 10;

type Outcome = Result<v1::WriteResponse, Failure>;

/// The writes of one task that wait to be sent.
pub(crate) type Outbox = tidemark_proto::outbox::Outbox<Target>;

impl Route for Target {
    /// The region and the node.
    type Key = (usize, Arc<str>);

    fn key(&self) -> Self::Key {
        (self.region, self.address.clone())
    }

    fn timeout(&self) -> Duration {
        self.timeout
    }

    async fn write(&self, request: v1::WriteRequest) -> Result<Response<v1::WriteResponse>, Status> {
        self.data().write(self.request(request)).await
    }

    async fn write_stream(
        &self,
        requests: Vec<v1::WriteStreamRequest>,
    ) -> Result<Response<Streaming<v1::WriteStreamResponse>>, Status> {
        self.data().write_stream(futures::stream::iter(requests)).await
    }
}

/// Sends a write, perhaps in one RPC with others.
pub(crate) async fn write_shared(outbox: &Outbox, target: &Target, request: v1::WriteRequest) -> Outcome {
    if request.packed.len() > SHARED_BYTES_MAX {
        return write_alone(target, request).await;
    }
    match outbox.write(target.clone(), request).await {
        Reply::Call(result) => target.commit_deadline.receive(result),
        Reply::Shared(response) => outcome(target, response),
        Reply::Lost(status) => Err(status.map_or_else(no_response, broken)),
    }
}

/// Sends a write in an RPC of its own.
pub(crate) async fn write_alone(target: &Target, request: v1::WriteRequest) -> Outcome {
    target.commit_deadline.receive(target.write(request).await)
}

fn outcome(target: &Target, response: v1::WriteStreamResponse) -> Outcome {
    if response.time_ms > 0 {
        target.commit_deadline.record_time(response.time_ms);
    }
    match response.result.ok_or_else(no_response)? {
        write_stream_response::Result::Response(response) => Ok(response),
        write_stream_response::Result::Error(error) => Err(Failure {
            error: ClientError::from_wire(error),
            delivery: Delivery::Responded,
            leader: response.leader.map(|leader| leader.address),
        }),
    }
}

/// Whatever ended the stream, the writes without a response may have been applied.
fn broken(status: Status) -> Failure {
    let failure = Failure::from(status);
    if failure.may_have_effect() {
        return failure;
    }
    let message = format!("the write stream was ended: {}", failure.error);
    unknown(message)
}

fn no_response() -> Failure {
    unknown("the write stream ended without a response to this write".to_owned())
}

fn unknown(message: String) -> Failure {
    Failure {
        error: ClientError::new(ErrorKind::UnknownOutcome, Reason::Interrupted, message),
        delivery: Delivery::Responded,
        leader: None,
    }
}
