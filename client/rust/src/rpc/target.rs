//! [`Target`]: the node and tablet that one attempt is sent to, with the gRPC stubs for it.

use crate::error::{ClientError, Failure};
use crate::model::row::{Row, unpack};
use crate::rpc::commit_deadline::CommitDeadline;
use crate::rpc::connections::{MESSAGE_BYTES_MAX, NodeChannel, NodeChannels};
use crate::rpc::expectation::Headers;
use crate::rpc::routing::RoutingView;
use bytes::Bytes;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1;
use tidemark_proto::v1::tables_client::TablesClient;

/// The destination of one attempt.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) region: usize,
    pub(crate) address: Arc<str>,
    pub(crate) node: Arc<NodeChannels>,
    pub(crate) headers: Headers,
    pub(crate) view: Option<Arc<RoutingView>>,
    /// The tablet's index in the view.
    pub(crate) tablet: Option<usize>,
    /// Whether the node was chosen because it leads the tablet.
    pub(crate) is_leader: bool,
    pub(crate) timeout: Duration,
    /// The ownership epoch to send with a write.
    pub(crate) epoch: u32,
    pub(crate) commit_deadline: CommitDeadline,
}

impl Target {
    /// Wraps a message in a request that propagates the attempt's timeout to the server.
    pub(crate) fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.set_timeout(self.timeout);
        request
    }

    pub(crate) fn channel(&self) -> NodeChannel {
        self.node.channel(self.headers.clone())
    }

    pub(crate) fn data(&self) -> v1::data_client::DataClient<NodeChannel> {
        v1::data_client::DataClient::new(self.channel())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn tables(&self) -> TablesClient<NodeChannel> {
        TablesClient::new(self.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn replication(&self) -> v1::replication_client::ReplicationClient<NodeChannel> {
        v1::replication_client::ReplicationClient::new(self.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    #[cfg(feature = "admin")]
    pub(crate) fn dr(&self) -> v1::disaster_recovery_client::DisasterRecoveryClient<NodeChannel> {
        v1::disaster_recovery_client::DisasterRecoveryClient::new(self.channel())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    #[cfg(feature = "admin")]
    pub(crate) fn review(&self) -> v1::review_client::ReviewClient<NodeChannel> {
        v1::review_client::ReviewClient::new(self.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn cluster(&self) -> v1::cluster_client::ClusterClient<NodeChannel> {
        v1::cluster_client::ClusterClient::new(self.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    #[cfg(feature = "admin")]
    pub(crate) fn access(&self) -> v1::access_client::AccessClient<NodeChannel> {
        v1::access_client::AccessClient::new(self.channel()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Runs an RPC with the attempt's timeout.
    pub(crate) async fn with_timeout<T>(
        &self,
        rpc: impl Future<Output = std::result::Result<T, Failure>>,
    ) -> std::result::Result<T, Failure> {
        let outcome = tokio::time::timeout(self.timeout, rpc).await;
        outcome.unwrap_or_else(|_| Err(Failure::timed_out(self.timeout)))
    }

    /// Decodes packed cells, resolving family IDs through the routing view.
    pub(crate) fn unpack(&self, packed: &Bytes) -> std::result::Result<Vec<Row>, Failure> {
        let view = self.view.as_ref().ok_or_else(|| {
            let text = "the response contains packed cells, which were not requested";
            Failure::local(ClientError::new(ErrorKind::Corruption, Reason::MessageMalformed, text))
        })?;
        unpack(packed, &view.families).map_err(Failure::local)
    }

    /// The tablet ID, or 0 if unknown.
    pub(crate) fn tablet_id(&self) -> u64 {
        match (&self.view, self.tablet) {
            (Some(view), Some(at)) => view.tablets[at].id,
            _ => 0,
        }
    }

    /// Caches the leader that the response to a forwarded request names.
    pub(crate) fn apply_redirect(&self, redirect: Option<v1::Redirect>) {
        if let (Some(view), Some(redirect)) = (&self.view, redirect) {
            view.set_leader(redirect.tablet, &redirect.address);
        }
    }
}
