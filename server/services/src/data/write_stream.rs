//! `WriteStream`: executes a stream of write requests concurrently and responds in completion order.
//!
//! ```text
//! loop until the client has closed its side and every request has a response:
//!     a write completed          -> send its response
//!     the window has space       -> read the next request, partition it, take an order slot per tablet, start it
//!     the client disconnected    -> stop
//!     the client reads nothing for a minute, or sends a malformed message -> stop with an error as the last message
//! ```
//! While the window is full the stream is not read, so HTTP/2 flow control pushes back on the client. Requests for the
//! same tablet are submitted in stream order. A local tablet receives the next request as soon as the previous one is
//! enqueued; a remote tablet receives it after the previous one has completed. The order also holds across a split.

use crate::access::Authorization;
use crate::context::ServiceContext;
use crate::data::peer_wait::confirm;
use crate::data::write::{execute, plan};
use crate::data::write_order::StreamOrder;
use crate::rpc::call::{Call, DATA_TIMEOUT, FORWARDED, reported_time_ms, spawn_stream};
use crate::rpc::errors::{Failure, deadline_exceeded, from_write_status, to_wire};
use crate::rpc::forward::Outbox;
use crate::rpc::off_thread::OffThread;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, Stream, StreamExt};
use prost::Message;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason};
use tidemark_proto::v1::{self, write_stream_response};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::metadata::MetadataMap;

/// Maximum bytes of in-flight requests per stream. May be exceeded by one request.
const WINDOW_BYTES: usize = 16 << 20;
/// Maximum number of in-flight requests per stream.
const WINDOW_REQUESTS: usize = 1_024;
/// How long a request waits for the node's write budget.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of responses buffered for the client.
const RESPONSES_BUFFERED: usize = 64;

type StreamItem = Result<v1::WriteStreamResponse, Status>;

/// Spawns a task that serves one stream, and returns its responses. The stream fails if the client reads no response
/// for `stall_timeout`.
pub fn serve(
    context: ServiceContext,
    metadata: MetadataMap,
    authorization: Authorization,
    incoming: impl Stream<Item = Result<v1::WriteStreamRequest, Status>> + Send + Unpin + 'static,
    stall_timeout: Duration,
) -> ReceiverStream<StreamItem> {
    serve_on(
        context,
        metadata,
        authorization,
        incoming,
        OffThread::default(),
        stall_timeout,
    )
}

/// Serves a write stream like [`serve`]. The task leaves the request threads once a message is large.
pub(crate) fn serve_on(
    context: ServiceContext,
    metadata: MetadataMap,
    authorization: Authorization,
    incoming: impl Stream<Item = Result<v1::WriteStreamRequest, Status>> + Send + Unpin + 'static,
    off_thread: OffThread,
    stall_timeout: Duration,
) -> ReceiverStream<StreamItem> {
    // One extra slot is reserved for the final status.
    let (sender, receiver) = mpsc::channel(RESPONSES_BUFFERED + 1);
    spawn_stream("write stream", sender.clone(), async move {
        // Behind a load balancer, most of a client's writes are for other nodes.
        let outbox = Outbox::default();
        let mut stream = WriteStream {
            context: &context,
            outbox: &outbox,
            metadata,
            authorization,
            stall_timeout,
            order: StreamOrder::default(),
            bytes: 0,
        };
        off_thread.run(outbox.run(stream.run(incoming, &sender))).await
    });
    ReceiverStream::new(receiver)
}

struct WriteStream<'a> {
    context: &'a ServiceContext,
    outbox: &'a Outbox,
    metadata: MetadataMap,
    authorization: Authorization,
    /// How long the client may go without reading a response.
    stall_timeout: Duration,
    order: StreamOrder,
    /// Bytes of in-flight requests.
    bytes: usize,
}

/// A completed request.
struct Completed {
    id: u64,
    bytes: usize,
    started_at: Duration,
    outcome: Result<v1::WriteResponse, Failure>,
}

impl<'a> WriteStream<'a> {
    /// Runs the stream. Returns `Ok` once every request has a response, or if the client has disconnected.
    async fn run(
        &mut self,
        mut incoming: impl Stream<Item = Result<v1::WriteStreamRequest, Status>> + Unpin,
        responses: &mpsc::Sender<StreamItem>,
    ) -> Result<(), Failure> {
        let mut running: FuturesUnordered<BoxFuture<'a, Completed>> = FuturesUnordered::new();
        let (mut open, mut end) = (true, Ok(()));
        let caller = Call::new(&self.context.clock, &self.metadata, DATA_TIMEOUT);
        while open || !running.is_empty() {
            // Many streams that each filled their window would hold far more than the node's write budget.
            let has_room = running.is_empty() || self.context.admission.has_write_room(&caller);
            let window_open = has_room && self.bytes < WINDOW_BYTES && running.len() < WINDOW_REQUESTS;
            tokio::select! {
                Some(completed) = running.next() => {
                    // While this send waits, the other writes are not polled and keep holding the node's write budget.
                    if responses.send_timeout(Ok(self.complete(completed)), self.stall_timeout).await.is_err() {
                        return Err(stalled().into());
                    }
                }
                request = incoming.next(), if open && window_open => match request {
                    Some(Ok(request)) => {
                        let allowed = self.authorization.check(&request).await;
                        if allowed.is_err() {
                            // After a revocation the client must open a new stream, perhaps with a new token.
                            self.authorization.recheck()?;
                        }
                        let started = self.start(request, allowed).await;
                        running.push(started);
                    }
                    None => open = false,
                    // The client reset the stream or sent a malformed message. In-flight writes are still answered.
                    Some(Err(status)) => (open, end) = (false, Err(from_write_status(&status))),
                },
                () = responses.closed() => return Ok(()),
            }
        }
        end
    }

    /// Partitions a request and takes its order slots. This completes before the next request is read, which preserves
    /// the stream's order.
    async fn start(&mut self, request: v1::WriteStreamRequest, allowed: Result<(), Error>) -> BoxFuture<'a, Completed> {
        let id = request.id;
        let bytes = request.encoded_len();
        let started_at = self.context.clock.monotonic();
        self.bytes += bytes;
        // The stream's deadline does not apply to individual requests.
        let requested = (request.timeout_ms > 0).then(|| Duration::from_millis(request.timeout_ms.into()));
        let call = Call::with_timeout(&self.context.clock, &self.metadata, requested, DATA_TIMEOUT);
        let plan = match allowed.and_then(|()| self.context.admission.check_load(&call, bytes)) {
            Ok(()) => plan(self.context, &request.write.unwrap_or_default()).await,
            Err(denial) => Err(denial.into()),
        };
        let planned = plan.map(|plan| (plan.append_to(&mut self.order), plan));
        let (context, outbox) = (self.context, self.outbox);
        Box::pin(async move {
            let timeout = call.remaining();
            let work = async {
                let ((turn, slots), mut plan) = planned?;
                let wait = plan.peer_wait.take();
                turn.wait_for_fence().await;
                let budget = plan.cost(bytes);
                // The forwarding node holds its own budget meanwhile, so two full nodes would wait for each other.
                let permit = if call.forwarded {
                    context.admission.write(&call, budget)?
                } else {
                    context
                        .admission
                        .write_with_timeout(&call, budget, ADMISSION_TIMEOUT)
                        .await?
                };
                let mut response = execute(context, &call, outbox, plan, Some((&turn, slots))).await?;
                // Later requests do not wait for the peers of this one.
                drop((turn, permit));
                response.peer = confirm(context, &call, wait).await;
                Ok::<_, Failure>(response)
            };
            let outcome = tokio::time::timeout(timeout, work).await;
            Completed {
                id,
                bytes,
                started_at,
                outcome: outcome.unwrap_or_else(|_| Err(deadline_exceeded(timeout).into())),
            }
        })
    }

    fn complete(&mut self, completed: Completed) -> v1::WriteStreamResponse {
        self.bytes -= completed.bytes;
        let elapsed = self.context.clock.monotonic().saturating_sub(completed.started_at);
        let kind = completed.outcome.as_ref().err().map(|failure| failure.error.kind());
        // A forwarded write is a part of one that its first node counts.
        if !self.metadata.contains_key(FORWARDED) {
            self.context.calls.count_streamed_write(kind, elapsed);
            let timer = self.context.calls.time_write(&self.context.clock, completed.started_at);
            timer.end(&completed.outcome);
        }
        let hint = completed
            .outcome
            .as_ref()
            .err()
            .and_then(|failure| failure.hint.as_ref());
        let leader = hint.map(|hint| hint.redirect());
        let result = match completed.outcome {
            Ok(response) => write_stream_response::Result::Response(response),
            Err(failure) => write_stream_response::Result::Error(to_wire(&self.authorization.redact(failure.error))),
        };
        v1::WriteStreamResponse {
            id: completed.id,
            result: Some(result),
            time_ms: reported_time_ms(self.context).unwrap_or(0),
            leader,
        }
    }
}

fn stalled() -> Error {
    let message = "the client disconnected or did not read responses for too long; requests without a response may \
        have been written";
    Error::new(ErrorKind::UnknownOutcome, Reason::ClientStalled, message)
        .action("read responses while sending requests")
}
