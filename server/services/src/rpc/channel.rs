//! Creates gRPC channels to other servers. All share these settings, so they detect a dead node equally fast.

use std::time::Duration;
use tidemark_base::{Error, Reason, Result};
use tidemark_proto::Dialer;
use tidemark_proto::v1::data_client::DataClient;
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

/// Timeout for establishing a connection, which takes milliseconds within a region and a few hundred over a WAN.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval of HTTP/2 keepalive pings on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// The connection is closed if a keepalive ping is not acknowledged within this time.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// HTTP/2 receive window per stream. It limits the memory of forwarded scans whose clients do not read: 256 MiB for a
/// node's 256 concurrent scans. It still allows 1.6 Gbit/s per scan at a 5 ms round trip, and no other response stream
/// is large.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// HTTP/2 receive window per connection, set to the protocol's maximum. The window reopens only as streams are read, so
/// with a smaller one a few stalled scans would block the responses to all other forwarded requests.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// Maximum size of the headers, which carry the error details.
pub const HEADER_BYTES_MAX: u32 = 64 << 10;
/// Maximum message size in either direction: the largest packed batch (just over 16 MiB) plus headroom for its
/// envelope.
pub const MESSAGE_BYTES_MAX: usize = 24 << 20;

/// A client of the `Data` service with these limits.
pub(crate) fn data_client(channel: Channel) -> DataClient<Channel> {
    DataClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// Creates a channel that connects on first use and reconnects after a failure.
pub fn channel(dialer: &Dialer, address: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| {
        Error::invalid(
            Reason::RequestInvalid,
            format!("{address:?} is not a valid address: {error}"),
        )
        .action("use HOST:PORT")
    })?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_max_header_list_size(HEADER_BYTES_MAX);
    Ok(dialer.channel(&endpoint))
}

/// Wraps a message in a request with a `grpc-timeout` header.
pub(crate) fn request_with_timeout<T>(message: T, limit: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limit);
    request
}

#[cfg(test)]
mod tests {
    use super::{CONNECT_TIMEOUT, STREAM_WINDOW_BYTES, channel};
    use futures::stream::{self, BoxStream, StreamExt};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;
    use tidemark_proto::Dialer;
    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::transport::Server;
    use tonic::{Request, Response, Status, Streaming};
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_server::{ServerReflection, ServerReflectionServer};
    use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};

    const CHUNK_BYTES: usize = 16 << 10;
    const ENDLESS: &str = "endless";

    /// Streams large responses. Any streaming service would do; reflection has only one method to implement.
    struct Producer {
        sent_bytes: Arc<AtomicUsize>,
    }

    #[async_trait::async_trait]
    impl ServerReflection for Producer {
        type ServerReflectionInfoStream = BoxStream<'static, Result<ServerReflectionResponse, Status>>;

        async fn server_reflection_info(
            &self,
            request: Request<Streaming<ServerReflectionRequest>>,
        ) -> Result<Response<Self::ServerReflectionInfoStream>, Status> {
            let mut requests = request.into_inner();
            let first = requests.message().await?.unwrap_or_default();
            let sent_bytes = self.sent_bytes.clone();
            let responses = stream::repeat_with(move || {
                sent_bytes.fetch_add(CHUNK_BYTES, Ordering::SeqCst);
                Ok(ServerReflectionResponse {
                    valid_host: "x".repeat(CHUNK_BYTES),
                    ..ServerReflectionResponse::default()
                })
            });
            let responses: Self::ServerReflectionInfoStream = if first.host == ENDLESS {
                responses.boxed()
            } else {
                responses.take(1).boxed()
            };
            Ok(Response::new(responses))
        }
    }

    fn reflection_request(host: &str) -> ServerReflectionRequest {
        ServerReflectionRequest {
            host: host.to_owned(),
            message_request: None,
        }
    }

    #[tokio::test]
    async fn unread_streams_do_not_block_other_responses() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let sent_bytes = Arc::new(AtomicUsize::new(0));
        let producer = ServerReflectionServer::new(Producer {
            sent_bytes: sent_bytes.clone(),
        });
        let server = Server::builder().add_service(producer);
        let serving = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

        let mut client = ServerReflectionClient::new(channel(&Dialer::system(), &address).unwrap());
        let mut unread = Vec::new();
        for _ in 0..12 {
            let call = client.server_reflection_info(tokio_stream::once(reflection_request(ENDLESS)));
            unread.push(call.await.unwrap().into_inner());
        }
        let exchange = async {
            // Wait until every stream has filled its own window, which shows that none is blocked by the others.
            while sent_bytes.load(Ordering::SeqCst) < unread.len() * STREAM_WINDOW_BYTES as usize {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let call = client.server_reflection_info(tokio_stream::once(reflection_request("")));
            call.await.unwrap().into_inner().message().await.unwrap()
        };
        let response = tokio::time::timeout(10 * CONNECT_TIMEOUT, exchange).await;
        assert_eq!(response.unwrap().unwrap().valid_host.len(), CHUNK_BYTES);
        serving.abort();
    }
}
