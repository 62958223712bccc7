//! Connections to other servers: one place for their settings, so that a dead node is noticed in the same time by all.

use std::time::Duration;
use tidemark_base::{Error, Reason, Result};
use tidemark_proto::Dialer;
use tonic::transport::{Channel, Endpoint};

/// How long a connection may take to be made. Inside a region it takes milliseconds; over a WAN some hundred.
pub const CONNECT_LIMIT: Duration = Duration::from_secs(1);
/// A connection that carries nothing is probed that often …
const KEEPALIVE_EVERY: Duration = Duration::from_secs(2);
/// … and is given up when the answer to a probe takes longer than that.
const KEEPALIVE_LIMIT: Duration = Duration::from_secs(3);
/// HTTP/2 flow control: what may have come on one stream before it is read. It bounds the memory of scans that are passed on to
/// clients that do not read: 256 MiB for the 256 that a node runs at one time. Still 1.6 Gbit/s for each over 5 ms, and no
/// other stream of answers is large.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// The same for all streams of a connection, as large as HTTP/2 allows: this window opens again only where somebody reads, so with
/// any smaller one a few scans that nobody reads would hold up the answers to everything else that is passed on.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// Error details travel in headers.
pub const HEADER_BYTES_MAX: u32 = 64 << 10;
/// A message, in either direction: a packed batch of the greatest size (16 MiB and a little) with room for its message.
pub const MESSAGE_BYTES_MAX: usize = 24 << 20;

/// A connection that is made when it is first used, and made again after it broke.
pub fn channel(dialer: &Dialer, address: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| {
        Error::invalid(
            Reason::AddressInvalid,
            format!("{address:?} is not an address: {error}"),
        )
        .action("use HOST:PORT")
    })?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_LIMIT)
        .tcp_nodelay(true)
        .tcp_keepalive(Some(Duration::from_secs(30)))
        .http2_keep_alive_interval(KEEPALIVE_EVERY)
        .keep_alive_timeout(KEEPALIVE_LIMIT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_max_header_list_size(HEADER_BYTES_MAX);
    Ok(dialer.channel(&endpoint))
}

#[cfg(test)]
mod tests {
    use super::{CONNECT_LIMIT, STREAM_WINDOW_BYTES, channel};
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

    const PIECE_BYTES: usize = 16 << 10;
    const ENDLESS: &str = "endless";

    /// Any service with a stream of answers would do; this one has a single method.
    struct Fountain {
        poured_bytes: Arc<AtomicUsize>,
    }

    #[async_trait::async_trait]
    impl ServerReflection for Fountain {
        type ServerReflectionInfoStream = BoxStream<'static, Result<ServerReflectionResponse, Status>>;

        async fn server_reflection_info(
            &self,
            request: Request<Streaming<ServerReflectionRequest>>,
        ) -> Result<Response<Self::ServerReflectionInfoStream>, Status> {
            let mut questions = request.into_inner();
            let question = questions.message().await?.unwrap_or_default();
            let poured_bytes = self.poured_bytes.clone();
            let answers = stream::repeat_with(move || {
                poured_bytes.fetch_add(PIECE_BYTES, Ordering::SeqCst);
                Ok(ServerReflectionResponse {
                    valid_host: "x".repeat(PIECE_BYTES),
                    ..ServerReflectionResponse::default()
                })
            });
            let answers: Self::ServerReflectionInfoStream = match question.host == ENDLESS {
                true => answers.boxed(),
                false => answers.take(1).boxed(),
            };
            Ok(Response::new(answers))
        }
    }

    fn question(host: &str) -> ServerReflectionRequest {
        ServerReflectionRequest {
            host: host.to_owned(),
            message_request: None,
        }
    }

    #[tokio::test]
    async fn streams_that_nobody_reads_hold_up_no_other_answer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let poured_bytes = Arc::new(AtomicUsize::new(0));
        let fountain = ServerReflectionServer::new(Fountain {
            poured_bytes: poured_bytes.clone(),
        });
        let server = Server::builder().add_service(fountain);
        let serving = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

        let mut client = ServerReflectionClient::new(channel(&Dialer::system(), &address).unwrap());
        let mut unread = Vec::new();
        for _ in 0..12 {
            let asked = client.server_reflection_info(tokio_stream::once(question(ENDLESS)));
            unread.push(asked.await.unwrap().into_inner());
        }
        let answered = async {
            // Each has filled its own window: none waits for what the others hold.
            while poured_bytes.load(Ordering::SeqCst) < unread.len() * STREAM_WINDOW_BYTES as usize {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let asked = client.server_reflection_info(tokio_stream::once(question("")));
            asked.await.unwrap().into_inner().message().await.unwrap()
        };
        let answer = tokio::time::timeout(10 * CONNECT_LIMIT, answered).await;
        assert_eq!(answer.unwrap().unwrap().valid_host.len(), PIECE_BYTES);
        serving.abort();
    }
}
