//! Serves one gRPC connection, with explicit HTTP/2 limits.
//!
//! The h2 library adds its own, against floods of CONTINUATION, PING, SETTINGS and tiny DATA frames.

use crate::rpc::HttpService;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use std::time::Duration;
use tidemark_listener::{Accepted, Protocol};
use tidemark_tls::Role;
use tonic::body::Body;
use tower::ServiceExt;

/// Maximum number of concurrent requests on a node's connection; the rest queue in the caller's library. Another node
/// forwards all its requests over one connection. A tablet that cannot commit holds up to 8,192 of them (its queue
/// capacity) until they time out, and requests for other tablets must not queue behind those.
const NODE_STREAMS_MAX: u32 = 1 << 16;
/// The maximum number of concurrent requests on a connection that is known not to be a node's.
const CLIENT_STREAMS_MAX: u32 = 1 << 12;
/// HTTP/2 receive windows, per stream and per connection.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// The largest frame that clients may send. A 330 KB batch takes 3 frames instead of 21 at HTTP/2's default size, and
/// each frame costs a write and a read. A small request waits a fraction of a millisecond behind one frame.
const FRAME_BYTES_MAX: u32 = 128 << 10;
/// Maximum size of a request's headers, which leaves room for a large JWT.
const HEADER_BYTES_MAX: u32 = 32 << 10;
/// Maximum number of streams per connection that were reset before being accepted. Guards against reset floods.
const RESETS_MAX: usize = 256;
/// Interval and timeout of HTTP/2 keepalive pings on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long in-flight requests may take to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(4);

/// HTTP/2, with the service that handles the requests.
pub(crate) struct Http2(pub(crate) HttpService);

impl Protocol for Http2 {
    fn serve(&self, accepted: Accepted) -> BoxFuture<'static, ()> {
        let Accepted {
            socket,
            info,
            connection,
        } = accepted;
        let identity = info
            .certificate
            .as_ref()
            .and_then(|certificate| certificate.identity.as_ref());
        let may_be_node = !connection.is_secure() || identity.is_some_and(|identity| identity.role == Role::Node);
        let (service, shared) = (self.0.clone(), connection.clone());
        let service = hyper::service::service_fn(move |mut request: http::Request<Incoming>| {
            request.extensions_mut().insert(info.clone());
            request.extensions_mut().insert(shared.clone());
            service.clone().oneshot(request.map(Body::new))
        });
        let serving = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .auto_date_header(false)
            .max_concurrent_streams(if may_be_node {
                NODE_STREAMS_MAX
            } else {
                CLIENT_STREAMS_MAX
            })
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .max_pending_accept_reset_streams(RESETS_MAX)
            .max_local_error_reset_streams(RESETS_MAX)
            .max_header_list_size(HEADER_BYTES_MAX)
            .serve_connection(TokioIo::new(socket), service);
        connection.drive("gRPC", serving, |serving| serving.graceful_shutdown())
    }

    fn drain_timeout(&self) -> Duration {
        DRAIN_TIMEOUT
    }
}
