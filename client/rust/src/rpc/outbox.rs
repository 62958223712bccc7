//! [`Outbox`]: sends the small batches that are ready at the same time with one RPC per node (ADR 47).
//!
//! ```text
//! attempt for tablet 7 ─┐                                        ┌─▶ response for tablet 9
//! attempt for tablet 8 ─┼─▶ one WriteStream to their leader ─────┼─▶ response for tablet 7
//! attempt for tablet 9 ─┘                                        └─▶ ...
//! ```
//! Only the transport is shared. Each batch keeps its own request ID, commit deadline, timeout and retries, and its
//! response arrives as soon as its tablet has committed it.

use crate::error::{ClientError, Delivery, Failure};
use crate::rpc::target::Target;
use futures::StreamExt;
use futures::channel::oneshot;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1::{self, write_stream_response};

/// A larger batch gets its own RPC, whose cost is small beside that of its rows.
const SHARED_BYTES_MAX: usize = 64 << 10;
/// How long the end of a stream may follow its last response.
const END_TIMEOUT: Duration = Duration::from_secs(2);

type Outcome = Result<v1::WriteResponse, Failure>;

/// A write that waits to be sent.
struct Queued {
    request: v1::WriteRequest,
    caller: Caller,
}

/// The attempt that waits for a write's outcome.
struct Caller {
    target: Target,
    done: oneshot::Sender<Outcome>,
}

/// The writes of one task that wait to be sent, by region and node.
#[derive(Default)]
pub(crate) struct Outbox(Mutex<BTreeMap<Destination, Vec<Queued>>>);

type Destination = (usize, Arc<str>);

impl Outbox {
    /// Sends a write. It must be awaited by the future that is passed to [`Outbox::run`].
    pub(crate) async fn write(&self, target: &Target, request: v1::WriteRequest) -> Outcome {
        if request.packed.len() > SHARED_BYTES_MAX {
            return write_alone(target, request).await;
        }
        let (done, outcome) = oneshot::channel();
        let destination = (target.region, target.address.clone());
        let caller = Caller {
            target: target.clone(),
            done,
        };
        self.0
            .lock()
            .entry(destination)
            .or_default()
            .push(Queued { request, caller });
        outcome.await.unwrap_or_else(|_| Err(no_response()))
    }

    /// Runs `work`. Whenever it can make no more progress, sends the writes that it has started.
    pub(crate) async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let mut rpcs = FuturesUnordered::new();
        poll_fn(|cx| {
            let output = work.as_mut().poll(cx);
            if output.is_pending() {
                let queued = std::mem::take(&mut *self.0.lock());
                rpcs.extend(queued.into_values().map(send));
                while let Poll::Ready(Some(())) = rpcs.poll_next_unpin(cx) {}
            }
            output
        })
        .await
    }
}

/// Sends a write in an RPC of its own.
pub(crate) async fn write_alone(target: &Target, request: v1::WriteRequest) -> Outcome {
    let response = target.data().write(target.request(request)).await;
    target.commit_deadline.receive(response)
}

/// Sends writes to one node. The RPC is cancelled once all their attempts have been abandoned.
async fn send(writes: Vec<Queued>) {
    let writes = match <[Queued; 1]>::try_from(writes) {
        Ok([Queued { request, mut caller }]) => {
            let outcome = tokio::select! {
                biased;
                () = caller.done.cancellation() => return,
                outcome = write_alone(&caller.target, request) => outcome,
            };
            let _ = caller.done.send(outcome);
            return;
        }
        Err(writes) => writes,
    };
    let mut requests = Vec::with_capacity(writes.len());
    let mut callers = BTreeMap::new();
    for (id, Queued { request, caller }) in (0..).zip(writes) {
        requests.push(v1::WriteStreamRequest {
            id,
            write: Some(request),
            timeout_ms: caller.target.timeout.as_millis().clamp(1, u32::MAX.into()) as u32,
        });
        callers.insert(id, caller);
    }
    if let Err(failure) = stream(requests, &mut callers).await {
        for caller in callers.into_values() {
            let _ = caller.done.send(Err(failure.clone()));
        }
    }
}

/// Sends the requests in one stream, and passes each response to its caller. An error is for the remaining callers.
async fn stream(requests: Vec<v1::WriteStreamRequest>, callers: &mut BTreeMap<u64, Caller>) -> Result<(), Failure> {
    let Some(mut data) = callers.values().next().map(|caller| caller.target.data()) else {
        return Ok(());
    };
    let mut responses = tokio::select! {
        biased;
        () = abandoned(callers) => return Ok(()),
        opened = data.write_stream(futures::stream::iter(requests)) => opened?.into_inner(),
    };
    while !callers.is_empty() {
        let response = tokio::select! {
            biased;
            response = responses.message() => response.map_err(broken)?.ok_or_else(no_response)?,
            () = abandoned(callers) => return Ok(()),
        };
        if let Some(Caller { target, done }) = callers.remove(&response.id) {
            let _ = done.send(outcome(&target, response));
        }
    }
    // Dropping the stream before its end would reset it, and the server would count the call as cancelled.
    tokio::spawn(async move { drop(tokio::time::timeout(END_TIMEOUT, responses.message()).await) });
    Ok(())
}

async fn abandoned(callers: &mut BTreeMap<u64, Caller>) {
    for caller in callers.values_mut() {
        caller.done.cancellation().await;
    }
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
fn broken(status: tonic::Status) -> Failure {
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
