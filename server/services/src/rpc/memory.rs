//! The layer that accounts each request's memory to its connection, and rejects what exceeds the budget (INV-66).
//!
//! ```text
//! headers            reserved on arrival, with an estimate for the request's task
//! request messages   reserved when a length is declared, and as elements are counted
//! response frames    charged until they are written to the socket
//! response stream    charged an estimate of its queue while the client does not read
//! ```
//! Every request passes the `MessageMeter` before it is decoded. One from this region's nodes reserves only what an
//! unusual number of elements expands to: Raft must not wait for clients, and a forwarded request has been accounted
//! for by the node that received it.

use crate::context::ServiceContext;
use crate::node_info::NodeIdentity;
use crate::rpc::HttpService;
use crate::rpc::call::FORWARDED;
use crate::rpc::errors::to_status;
use crate::rpc::message_size::{MessageMeter, Method};
use crate::rpc::off_thread::OffThread;
use bytes::Bytes;
use futures::future::{Either, ready};
use http_body::{Body as HttpBody, Frame};
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason};
use tidemark_listener::{Charge, Connection, Rank, Request};
use tidemark_tls::{ConnectionInfo, Role};
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;

/// An estimate of a request's task, futures and codec buffers.
const REQUEST_BYTES: usize = 16 << 10;
/// The size of a header's entry in the map, without its name and value.
const HEADER_BYTES: usize = 128;
/// An estimate of what queues behind a response stream that is not being read: a few messages like the last one.
const BACKLOG_MESSAGES: usize = 8;
const BACKLOG_BYTES_MIN: usize = 2 << 20;
/// A stream of larger messages holds a slot for large cells, which accounts for its queue.
const BACKLOG_BYTES_MAX: usize = BACKLOG_MESSAGES << 20;
/// Retry delay for `NODE_BUSY`.
const RETRY: Duration = Duration::from_millis(100);
/// The one method whose large response can be discarded, because it has no effect and comes in one piece.
const READ_PATH: &str = "/tidemark.v1.Data/Read";
const JOIN_PATH: &str = "/tidemark.internal.v1.Internode/Join";

/// Wraps `inner`. A request without the [`Connection`] that the server adds passes unaccounted.
pub(crate) fn layer(context: &ServiceContext, inner: HttpService) -> HttpService {
    let (identity, turns) = (Arc::new(context.identity.clone()), context.admission.turns.clone());
    HttpService::new(tower::service_fn(move |request: http::Request<Body>| {
        let Some(connection) = request.extensions().get::<Arc<Connection>>() else {
            return Either::Left(Either::Left(inner.clone().oneshot(request)));
        };
        let rank = rank(&identity, connection, &request);
        connection.promote(rank);
        let open = connection.begin_request();
        if rank == Rank::Node {
            return Either::Left(Either::Right(serve_node(inner.clone(), request, open)));
        }
        Either::Right(if open.try_reserve(head_bytes(&request)) {
            Either::Left(serve(inner.clone(), request, open, OffThread::new(turns.clone())))
        } else {
            Either::Right(ready(Ok(to_status(&busy(), None).into_http())))
        })
    }))
}

/// Without TLS nothing can be verified, so a caller is what it behaves like.
fn rank(own: &NodeIdentity, connection: &Connection, request: &http::Request<Body>) -> Rank {
    // Access control lets health checks through even with a revoked certificate.
    if request.uri().path().starts_with("/grpc.health.") {
        return Rank::Client;
    }
    // The caller is not a node of the region yet, and can wait.
    if request.uri().path() == JOIN_PATH {
        return Rank::Client;
    }
    if !connection.is_secure() {
        return match request.uri().path() {
            path if path.starts_with("/tidemark.region.") => Rank::Peer,
            path if path.starts_with("/tidemark.internal.") || request.headers().contains_key(FORWARDED) => Rank::Node,
            _ => Rank::Client,
        };
    }
    let info = request.extensions().get::<ConnectionInfo>();
    let identity = info.and_then(|info| info.certificate.as_ref()?.identity.as_ref());
    match identity.filter(|identity| identity.role == Role::Node && identity.cluster == own.cluster) {
        Some(node) if node.name == own.region_name => Rank::Node,
        Some(_) => Rank::Peer,
        None => Rank::Client,
    }
}

fn head_bytes(request: &http::Request<Body>) -> usize {
    let headers = request.headers().iter();
    let headers = headers.map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len());
    let path = request.uri().path_and_query().map_or(0, |path| path.as_str().len());
    REQUEST_BYTES + path + headers.sum::<usize>()
}

/// Serves a request from a node of this region, always on the request threads.
async fn serve_node(
    inner: HttpService,
    request: http::Request<Body>,
    open: Arc<Request>,
) -> Result<http::Response<Body>, Infallible> {
    let (method, off_thread) = (Method::of(request.uri().path()), OffThread::default());
    let request =
        request.map(|body| RequestBody::wrap(body, method, open.clone(), MessageMeter::excess_bytes, off_thread));
    // `open` keeps the reservation while the handler has the decoded message.
    inner.oneshot(request).await
}

async fn serve(
    inner: HttpService,
    mut request: http::Request<Body>,
    open: Arc<Request>,
    off_thread: OffThread,
) -> Result<http::Response<Body>, Infallible> {
    let method = Method::of(request.uri().path());
    let can_discard = request.uri().path() == READ_PATH;
    if method.streams_requests {
        request.extensions_mut().insert(off_thread.clone());
        request.extensions_mut().insert(StreamMemory(Some(open.clone()), 0));
    }
    let request =
        request.map(|body| RequestBody::wrap(body, method, open.clone(), MessageMeter::peak_bytes, off_thread.clone()));
    let response = off_thread.run(inner.oneshot(request)).await?;
    open.set_responding();
    Ok(response.map(|body| {
        Body::new(ResponseBody {
            body,
            open,
            can_discard,
            is_stream: method.streams_responses,
            backlog: None,
        })
    }))
}

/// The memory of a stream beyond that of its messages. The layer adds it to the extensions of a client's request.
#[derive(Clone, Default)]
pub struct StreamMemory(Option<Arc<Request>>, usize);

impl StreamMemory {
    /// Raises the reservation to `bytes`, until the stream ends. Fails with `NODE_BUSY`.
    pub fn reserve(&mut self, bytes: usize) -> Result<(), Error> {
        let more = bytes.saturating_sub(self.1);
        if more > 0 && self.0.as_ref().is_some_and(|open| !open.try_reserve(more)) {
            return Err(busy());
        }
        self.1 += more;
        Ok(())
    }
}

fn busy() -> Error {
    let message = "the requests and responses in flight have used up this node's memory budget for connections";
    Error::new(ErrorKind::Busy, Reason::NodeBusy, message)
        .action("retry after the delay, with fewer or smaller concurrent requests")
        .retry_after(RETRY)
}

type Polled = Poll<Option<Result<Frame<Bytes>, Status>>>;

struct RequestBody {
    body: Body,
    open: Arc<Request>,
    meter: MessageMeter,
    /// The memory that the request must have reserved.
    cost: fn(&MessageMeter) -> usize,
    reserved: usize,
    off_thread: OffThread,
    /// The frame with which the request turned large. It is decoded in the next poll, which is off the thread.
    held: Option<Polled>,
}

impl RequestBody {
    fn wrap(
        body: Body,
        method: Method,
        open: Arc<Request>,
        cost: fn(&MessageMeter) -> usize,
        off_thread: OffThread,
    ) -> Body {
        Body::new(RequestBody {
            body,
            open,
            meter: MessageMeter::new(method),
            cost,
            reserved: 0,
            off_thread,
            held: None,
        })
    }

    fn admit(&mut self, data: &[u8]) -> Result<(), Error> {
        self.meter.measure(data)?;
        let more = (self.cost)(&self.meter).saturating_sub(self.reserved);
        if more > 0 && !self.open.try_reserve(more) {
            return Err(busy());
        }
        self.reserved += more;
        Ok(())
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        if let Some(held) = self.held.take() {
            return held;
        }
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        let has_delivered = self.meter.has_message();
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
            && let Err(mut error) = self.admit(data)
        {
            self.body = Body::empty();
            // The other kinds would promise that the stream's earlier messages had no effect.
            if has_delivered {
                error =
                    Error::new(ErrorKind::UnknownOutcome, error.reason(), error.message()).action(error.next_action());
            }
            return Poll::Ready(Some(Err(to_status(&error, None))));
        }
        if polled.is_ready() && self.meter.is_large() && self.off_thread.set_large() {
            self.held = Some(polled);
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.held.is_none() && self.body.is_end_stream()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        self.open.set_received();
    }
}

struct ResponseBody {
    body: Body,
    open: Arc<Request>,
    can_discard: bool,
    is_stream: bool,
    /// Held from one poll to the next, which follows at once unless flow control has stopped the stream.
    backlog: Option<Charge>,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        self.backlog = None;
        let data = match std::task::ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            },
            end => return Poll::Ready(end),
        };
        if std::mem::take(&mut self.can_discard) && !self.open.connection().has_room(data.len()) {
            self.body = Body::empty();
            let mut trailers = http::HeaderMap::new();
            let written = to_status(&busy(), None).add_header(&mut trailers);
            return Poll::Ready(Some(written.map(|()| Frame::trailers(trailers))));
        }
        if self.is_stream {
            let bytes = (BACKLOG_MESSAGES * data.len()).clamp(BACKLOG_BYTES_MIN, BACKLOG_BYTES_MAX);
            self.backlog = Some(self.open.connection().charge(bytes));
        }
        Poll::Ready(Some(Ok(Frame::data(self.open.track(data)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
