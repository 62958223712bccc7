//! The sending side of `Region.Ship`: splits a batch into chunks, paces them, and times out if they make no progress.

use super::congestion::CHUNK_BYTES_MIN;
use super::scheduler::{Flow, Scheduler, Slot};
use crate::rpc::errors::{from_status, is_ours};
use futures::{Stream, StreamExt, TryFutureExt, stream};
use parking_lot::Mutex;
use prost::Message;
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_proto::region::region_client::RegionClient;
use tidemark_proto::region::{ShipChunk, ShipRequest, ShipResponse};
use tidemark_runtime::SharedClock;
use tokio::sync::{OwnedMutexGuard, mpsc, watch};
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// Approximate framing cost of a chunk. It matters for batches that hold only a closed timestamp.
const CHUNK_OVERHEAD_BYTES: usize = 64;

/// Sends batches over one connection. Each connection has its own window, so an unresponsive address delays no other.
pub(in crate::region) struct Sender {
    scheduler: Scheduler,
    /// A flow sends one large batch at a time. Interleaved batches would all finish late, and would hold the
    /// receiver's memory until then.
    turns: Mutex<BTreeMap<Flow, Arc<tokio::sync::Mutex<()>>>>,
    /// The connection's latest failure. It also fails every batch that has no acknowledgement yet; otherwise hundreds
    /// of queued batches would each wait for a timeout of their own, one after another.
    failure: watch::Sender<Option<Error>>,
}

impl Sender {
    pub(in crate::region) fn new(clock: SharedClock) -> Sender {
        Sender {
            scheduler: Scheduler::new(clock),
            turns: Mutex::default(),
            failure: watch::Sender::new(None),
        }
    }

    /// Sends a batch and returns the peer's response. Fails if the peer owes an acknowledgement or the response and is
    /// silent for `timeout`. Time spent waiting for the window does not count.
    pub(in crate::region) async fn send(
        &self,
        mut client: RegionClient<Channel>,
        request: Request<ShipRequest>,
        timeout: Duration,
    ) -> Result<ShipResponse> {
        let (metadata, extensions, batch) = request.into_parts();
        // Has room for every chunk; the window limits how many it holds.
        let (body, queued) = mpsc::channel(batch.records.len() / CHUNK_BYTES_MIN + 1);
        let request = Request::from_parts(metadata, extensions, ReceiverStream::new(queued));
        // The call starts when this is first polled, which is after the first chunk has its slot.
        let mut replies = pin!(client.ship(request).map_ok(Response::into_inner).try_flatten_stream());
        let mut chunks = pin!(self.chunks(batch));
        let mut failure = self.failure.subscribe();
        let mut silence = pin!(sleep(timeout));
        let mut outstanding: VecDeque<Slot> = VecDeque::new();
        let (mut body, mut acknowledged, mut response) = (Some(body), false, None);
        loop {
            tokio::select! {
                            biased;
                            reply = replies.next(), if acknowledged || !outstanding.is_empty() => {
                                // Read to the end, because dropping an open stream resets it.
                                let Some(reply) = reply else {
                                    return response.ok_or_else(|| protocol_error("ended the stream without a response"));
                                };
                                match (reply.map_err(|status| self.on_status(&status))?.response, outstanding.pop_front()) {
                                    (None, Some(slot)) => slot.acknowledge(),
                                    (Some(last), None) if body.is_none() && response.is_none() => response = Some(last),
                                    _ => return Err(protocol_error("sent an unexpected reply")),
                                }
                                acknowledged = true;
                                silence.set(sleep(timeout));
                            }
                            _ = failure.changed(), if !acknowledged => {
                                if let Some(error) = failure.borrow().clone() {
                                    return Err(error);
                                }
                            }
                            chunk = chunks.next(), if body.is_some() => match (chunk, &body) {
                                (Some((chunk, slot)), Some(body)) => {
                                    if outstanding.is_empty() {
                                        silence.set(sleep(timeout));
                                    }
                                    outstanding.push_back(slot);
                                    // If the call has ended, `replies` yields the reason.
                                    drop(body.try_send(chunk));
                                }
                                _ => body = None,
                            },
                            () = &mut silence, if !outstanding.is_empty() || body.is_none() => {
                                return Err(if outstanding.is_empty() {
            // One slow tablet at the peer says nothing about the connection.
            timed_out("the peer received the batch but did not respond", timeout)
            } else {
            self.fail_connection(timed_out("the peer acknowledged no data", timeout))
            });
                            }
                        }
        }
    }

    /// Yields each chunk of a batch when it may be sent.
    fn chunks(&self, mut header: ShipRequest) -> impl Stream<Item = (ShipChunk, Slot)> {
        let records = std::mem::take(&mut header.records);
        let flow = Flow {
            table: header.from_table,
            large: records.len() > CHUNK_BYTES_MIN,
            copy: header.copy_scope.is_some(),
        };
        let start = (Some(header), records, None);
        stream::unfold(start, move |(header, mut rest, mut turn)| async move {
            if header.is_none() && rest.is_empty() {
                return None;
            }
            if flow.large && turn.is_none() {
                turn = Some(self.turn(flow).await);
            }
            let chunk = ShipChunk {
                total_bytes: if header.is_some() { rest.len() as u64 } else { 0 },
                header,
                data: rest.split_to(rest.len().min(self.scheduler.chunk_bytes())),
            };
            let bytes = chunk.encoded_len() + CHUNK_OVERHEAD_BYTES;
            let slot = self.scheduler.acquire(flow, bytes).await;
            Some(((chunk, slot), (None, rest, turn)))
        })
    }

    async fn turn(&self, flow: Flow) -> OwnedMutexGuard<()> {
        let queue = {
            let mut turns = self.turns.lock();
            turns.retain(|_, queue| Arc::strong_count(queue) > 1);
            turns.entry(flow).or_default().clone()
        };
        queue.lock_owned().await
    }

    fn on_status(&self, status: &Status) -> Error {
        let error = from_status(status).error;
        if is_ours(status) {
            error
        } else {
            self.fail_connection(error)
        }
    }

    fn fail_connection(&self, error: Error) -> Error {
        self.scheduler.on_failure();
        self.failure.send_replace(Some(error.clone()));
        error
    }
}

fn timed_out(what: &str, timeout: Duration) -> Error {
    let message = format!("{what} within {} ms", timeout.as_millis());
    Error::new(ErrorKind::DeadlineExceeded, Reason::Interrupted, message)
}

fn protocol_error(what: &str) -> Error {
    let message = format!("the peer {what}");
    Error::new(ErrorKind::UnknownOutcome, Reason::ConnectionLost, message)
}
