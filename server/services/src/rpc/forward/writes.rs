//! Forwards the writes of a request, or of a stream, with one RPC per node instead of one per tablet (ADR 89).

use super::{Hop, forwarded_request};
use crate::context::ServiceContext;
use crate::rpc::call::record_leader_time;
use crate::rpc::errors::{LeaderHint, from_status, from_wire, to_status};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, TabletId};
use tidemark_proto::TIME_HEADER;
use tidemark_proto::outbox::{Reply, Route};
use tidemark_proto::v1::{self, data_client::DataClient, write_stream_response};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Extensions, Request, Response, Status, Streaming};

/// The writes of one task that wait to be forwarded.
pub type Outbox = tidemark_proto::outbox::Outbox<WriteRoute>;

/// How a write reaches another node.
pub struct WriteRoute {
    client: DataClient<Channel>,
    hop: Hop,
    headers: MetadataMap,
}

impl Route for WriteRoute {
    /// The node, and whether it may pass the writes on.
    type Key = (Option<NodeId>, bool);

    fn key(&self) -> Self::Key {
        (self.hop.node, self.hop.may_relay)
    }

    fn timeout(&self) -> Duration {
        self.hop.timeout
    }

    async fn write(&self, request: v1::WriteRequest) -> Result<Response<v1::WriteResponse>, Status> {
        let request = Request::from_parts(self.headers.clone(), Extensions::default(), request);
        self.client.clone().write(request).await
    }

    async fn write_stream(
        &self,
        requests: Vec<v1::WriteStreamRequest>,
    ) -> Result<Response<Streaming<v1::WriteStreamResponse>>, Status> {
        let mut headers = self.headers.clone();
        headers.remove("grpc-timeout");
        let request = Request::from_parts(headers, Extensions::default(), futures::stream::iter(requests));
        self.client.clone().write_stream(request).await
    }
}

/// Forwards a write, and returns what a call of `Data.Write` would.
pub async fn forward_write(
    context: &ServiceContext,
    outbox: &Outbox,
    client: DataClient<Channel>,
    hop: Hop,
    request: v1::WriteRequest,
) -> Result<v1::WriteResponse, Status> {
    let (headers, ..) = forwarded_request(context, (), hop.clone()).into_parts();
    let result = match outbox.write(WriteRoute { client, hop, headers }, request).await {
        Reply::Call(result) => result.map(Response::into_inner),
        Reply::Shared(response) => shared_result(response),
        Reply::Lost(status) => Err(lost(status)),
    };
    result.inspect_err(|status| record_leader_time(context, status))
}

fn shared_result(response: v1::WriteStreamResponse) -> Result<v1::WriteResponse, Status> {
    let error = match response.result.ok_or_else(|| lost(None))? {
        write_stream_response::Result::Response(written) => return Ok(written),
        write_stream_response::Result::Error(error) => from_wire(&error),
    };
    let hint = response.leader.map(|leader| LeaderHint {
        tablet: TabletId(leader.tablet),
        node: NodeId(leader.node),
        address: leader.address,
    });
    let mut status = to_status(&error, hint.as_ref());
    if response.time_ms > 0 {
        status.metadata_mut().insert(TIME_HEADER, response.time_ms.into());
    }
    Err(status)
}

/// The error of a write whose stream has ended before its response.
fn lost(status: Option<Status>) -> Status {
    let cause = status.map_or("it ended early".to_owned(), |status| {
        from_status(&status).error.message().to_owned()
    });
    let message = format!("the call that forwarded the write has no response to it: {cause}");
    to_status(
        &Error::new(ErrorKind::UnknownOutcome, Reason::ConnectionLost, message),
        None,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::errors::{from_write_status, to_wire};

    #[test]
    fn a_write_without_a_response_may_have_been_applied_whatever_ended_its_stream() {
        let refusal = Error::unavailable(Reason::NodeBusy, "busy", Duration::ZERO);
        for status in [None, Some(to_status(&refusal, None))] {
            assert_eq!(from_write_status(&lost(status)).error.kind(), ErrorKind::UnknownOutcome);
        }
    }

    #[test]
    fn a_rejection_keeps_its_leader_and_the_time_of_its_node() {
        let error = Error::new(ErrorKind::NotLeader, Reason::NotLeader, "no");
        let hint = LeaderHint {
            tablet: TabletId(7),
            node: NodeId(2),
            address: "b:1".to_owned(),
        };
        let response = v1::WriteStreamResponse {
            id: 0,
            result: Some(write_stream_response::Result::Error(to_wire(&error))),
            time_ms: 5,
            leader: Some(hint.redirect()),
        };
        let status = shared_result(response).unwrap_err();
        assert_eq!(status.metadata().get(TIME_HEADER).unwrap(), "5");
        let failure = from_write_status(&status);
        assert_eq!((failure.error, failure.hint), (error, Some(hint)));
    }
}
