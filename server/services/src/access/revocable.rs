//! [`Revocable`]: an HTTP body that another task can end, whether or not it is being polled.

use bytes::Bytes;
use http::HeaderMap;
use http_body::Frame;
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use tokio::task::AbortHandle;
use tonic::Status;
use tonic::body::Body;

type Item = Result<Frame<Bytes>, Status>;

pub(super) struct Revocable {
    state: Arc<Mutex<State>>,
    watcher: Option<AbortHandle>,
}

enum State {
    Open(Body, Option<Waker>),
    /// Holds the last item until it is taken.
    Ended(Option<Item>),
}

/// Ends a [`Revocable`], without keeping it alive.
pub(super) struct Ender(Weak<Mutex<State>>);

impl Revocable {
    pub(super) fn new(body: Body) -> Revocable {
        Revocable {
            state: Arc::new(Mutex::new(State::Open(body, None))),
            watcher: None,
        }
    }

    pub(super) fn ender(&self) -> Ender {
        Ender(Arc::downgrade(&self.state))
    }

    /// Runs `watcher` for as long as the body exists.
    pub(super) fn watched_by(mut self, watcher: impl Future<Output = ()> + Send + 'static) -> Revocable {
        self.watcher = Some(tokio::spawn(watcher).abort_handle());
        self
    }
}

impl Ender {
    /// Drops the inner body, which stops whatever produces it, and makes `last` the final item. tonic puts only whole
    /// messages into a frame, so no message of a response is cut.
    pub(super) fn end(self, last: Item) {
        let Some(state) = self.0.upgrade() else { return };
        let old = std::mem::replace(&mut *state.lock(), State::Ended(Some(last)));
        if let State::Open(_, Some(waker)) = old {
            waker.wake();
        }
    }
}

/// The frame that ends a response with `status`.
pub(super) fn trailers(status: &Status) -> Item {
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
