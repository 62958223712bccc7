//! [`Outbox`]: sends the writes that are ready at the same time with one RPC per node (ADR 47).
//!
//! ```text
//! write for tablet 7 ─┐                                        ┌─▶ response for tablet 9
//! write for tablet 8 ─┼─▶ one WriteStream to their leader ─────┼─▶ response for tablet 7
//! write for tablet 9 ─┘                                        └─▶ ...
//! ```
//! Only the transport is shared. Each write keeps its own request ID, commit deadline, timeout and retries, and its
//! response arrives as soon as its tablet has committed it. Clients use it, and so do nodes that forward writes.

use crate::v1::{WriteRequest, WriteResponse, WriteStreamRequest, WriteStreamResponse};
use futures::StreamExt;
use futures::channel::oneshot;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;
use tonic::{Response, Status, Streaming};

/// How long the end of a stream may follow its last response.
const END_TIMEOUT: Duration = Duration::from_secs(2);

/// How one write reaches its node.
pub trait Route {
    /// Writes with equal keys can share a call.
    type Key: Ord;

    fn key(&self) -> Self::Key;

    /// The time that the node may take for the write.
    fn timeout(&self) -> Duration;

    /// Calls `Data.Write`.
    fn write(&self, request: WriteRequest) -> impl Future<Output = Result<Response<WriteResponse>, Status>> + Send;

    /// Calls `Data.WriteStream`, without a timeout.
    fn write_stream(
        &self,
        requests: Vec<WriteStreamRequest>,
    ) -> impl Future<Output = Result<Response<Streaming<WriteStreamResponse>>, Status>> + Send;
}

/// What became of a write.
pub enum Reply {
    /// The result of a call of its own, or the refusal of the shared one.
    Call(Result<Response<WriteResponse>, Status>),
    /// The write's response in the shared call.
    Shared(WriteStreamResponse),
    /// The shared call has ended without its response, perhaps with an error. The write may have been applied, whatever
    /// that error says.
    Lost(Option<Status>),
}

/// A write that waits to be sent.
struct Queued<R> {
    route: R,
    request: WriteRequest,
    caller: Caller,
}

type Caller = oneshot::Sender<Reply>;
type Queues<R> = BTreeMap<<R as Route>::Key, Vec<Queued<R>>>;

/// The writes of one task that wait to be sent.
pub struct Outbox<R: Route> {
    queues: Mutex<Queues<R>>,
    /// True while [`Outbox::run`] polls its work. A write that is queued at another time may never be sent.
    is_polling: AtomicBool,
}

impl<R: Route> Default for Outbox<R> {
    fn default() -> Outbox<R> {
        Outbox {
            queues: Mutex::default(),
            is_polling: AtomicBool::new(false),
        }
    }
}

impl<R: Route> Outbox<R> {
    /// Sends a write for the work of [`Outbox::run`].
    pub async fn write(&self, route: R, request: WriteRequest) -> Reply {
        debug_assert!(self.is_polling.load(Ordering::Relaxed), "the outbox runs the writer");
        let (caller, reply) = oneshot::channel();
        let key = route.key();
        let write = Queued { route, request, caller };
        self.queues().entry(key).or_default().push(write);
        reply.await.unwrap_or(Reply::Lost(None))
    }

    /// Runs `work`. Whenever it can make no more progress, sends the writes that it has started.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let mut rpcs = FuturesUnordered::new();
        poll_fn(|cx| {
            self.is_polling.store(true, Ordering::Relaxed);
            let output = work.as_mut().poll(cx);
            self.is_polling.store(false, Ordering::Relaxed);
            if output.is_pending() {
                let queues = std::mem::take(&mut *self.queues());
                rpcs.extend(queues.into_values().map(send));
                while let Poll::Ready(Some(())) = rpcs.poll_next_unpin(cx) {}
            }
            output
        })
        .await
    }

    fn queues(&self) -> MutexGuard<'_, Queues<R>> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Sends writes to one node. The RPC is cancelled once all their callers have left.
async fn send<R: Route>(writes: Vec<Queued<R>>) {
    let writes = match <[Queued<R>; 1]>::try_from(writes) {
        Ok([mut only]) => {
            let result = tokio::select! {
                biased;
                () = only.caller.cancellation() => return,
                result = only.route.write(only.request) => result,
            };
            let _ = only.caller.send(Reply::Call(result));
            return;
        }
        Err(writes) => writes,
    };
    let mut requests = Vec::with_capacity(writes.len());
    let mut callers = BTreeMap::new();
    let mut shared_route = None;
    for (id, Queued { route, request, caller }) in (0..).zip(writes) {
        requests.push(WriteStreamRequest {
            id,
            write: Some(request),
            timeout_ms: route.timeout().as_millis().clamp(1, u32::MAX.into()) as u32,
        });
        callers.insert(id, caller);
        shared_route.get_or_insert(route);
    }
    let Some(route) = shared_route else { return };
    let opened = tokio::select! {
        biased;
        () = abandoned(&mut callers) => return,
        opened = route.write_stream(requests) => opened,
    };
    match opened {
        Ok(responses) => deliver(responses.into_inner(), callers).await,
        Err(refusal) => reply_to_all(callers, || Reply::Call(Err(refusal.clone()))),
    }
}

/// Passes each response to its caller.
async fn deliver(mut responses: Streaming<WriteStreamResponse>, mut callers: BTreeMap<u64, Caller>) {
    while !callers.is_empty() {
        let next = tokio::select! {
            biased;
            next = responses.message() => next,
            () = abandoned(&mut callers) => return,
        };
        let Ok(Some(response)) = next else {
            let error = next.err();
            return reply_to_all(callers, || Reply::Lost(error.clone()));
        };
        if let Some(caller) = callers.remove(&response.id) {
            let _ = caller.send(Reply::Shared(response));
        }
    }
    // Dropping the stream before its end would reset it, and the server would count the call as cancelled.
    tokio::spawn(async move { drop(tokio::time::timeout(END_TIMEOUT, responses.message()).await) });
}

fn reply_to_all(callers: BTreeMap<u64, Caller>, reply: impl Fn() -> Reply) {
    for caller in callers.into_values() {
        let _ = caller.send(reply());
    }
}

async fn abandoned(callers: &mut BTreeMap<u64, Caller>) {
    for caller in callers.values_mut() {
        caller.cancellation().await;
    }
}
