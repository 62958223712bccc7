//! Ends a call from outside, with bodies that another task can end whether or not they are being polled.

use crate::rpc::HttpService;
use crate::rpc::errors::to_status;
use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use tidemark_base::Error;
use tokio::task::AbortHandle;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;

type Item = Result<Frame<Bytes>, Status>;

/// Serves a call, and fails it as soon as `ended` returns. `ended` is dropped with the response, or with its headers if
/// `is_unary`.
pub(crate) async fn serve_until(
    ended: impl Future<Output = Error> + Send + 'static,
    is_unary: bool,
    inner: HttpService,
    request: Request<Body>,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let (incoming, mut ended) = (Revocable::new(body), Box::pin(ended));
    let end_incoming = incoming.ender();
    let Ok(response) = tokio::select! {
        biased;
        response = inner.oneshot(Request::from_parts(head, Body::new(incoming))) => response,
        error = &mut ended => return to_status(&error, None).into_http(),
    };
    if is_unary || response.headers().contains_key(Status::GRPC_STATUS) {
        return response;
    }
    response.map(|body| {
        let outgoing = Revocable::new(body);
        let end_outgoing = outgoing.ender();
        // A task, because nothing polls the response of a client that has stopped reading.
        Body::new(outgoing.watched_by(async move {
            let status = to_status(&ended.await, None);
            end_outgoing.end(trailers(&status));
            end_incoming.end(Err(status));
        }))
    })
}

struct Revocable {
    state: Arc<Mutex<State>>,
    watcher: Option<AbortHandle>,
}

enum State {
    Open(Body, Option<Waker>),
    /// Holds the last item until it is taken.
    Ended(Option<Item>),
}

/// Ends a [`Revocable`], without keeping it alive.
struct Ender(Weak<Mutex<State>>);

impl Revocable {
    fn new(body: Body) -> Revocable {
        Revocable {
            state: Arc::new(Mutex::new(State::Open(body, None))),
            watcher: None,
        }
    }

    fn ender(&self) -> Ender {
        Ender(Arc::downgrade(&self.state))
    }

    /// Runs `watcher` for as long as the body exists.
    fn watched_by(mut self, watcher: impl Future<Output = ()> + Send + 'static) -> Revocable {
        self.watcher = Some(tokio::spawn(watcher).abort_handle());
        self
    }
}

impl Ender {
    /// Drops the inner body, which stops whatever produces it, and makes `last` the final item. tonic puts only whole
    /// messages into a frame, so no message of a response is cut.
    fn end(self, last: Item) {
        let Some(state) = self.0.upgrade() else { return };
        let old = std::mem::replace(&mut *state.lock(), State::Ended(Some(last)));
        if let State::Open(_, Some(waker)) = old {
            waker.wake();
        }
    }
}

/// The frame that ends a response with `status`.
fn trailers(status: &Status) -> Item {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

impl http_body::Body for Revocable {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Item>> {
        match &mut *self.state.lock() {
            State::Ended(last) => Poll::Ready(last.take()),
            State::Open(body, waker) => {
                let polled = Pin::new(body).poll_frame(context);
                if polled.is_pending() {
                    *waker = Some(context.waker().clone());
                }
                polled
            }
        }
    }
}

impl Drop for Revocable {
    fn drop(&mut self) {
        if let Some(watcher) = &self.watcher {
            watcher.abort();
        }
    }
}
