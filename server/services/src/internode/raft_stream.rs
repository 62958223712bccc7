//! Multiplexes Raft messages to one node over a long-lived bidirectional gRPC stream.
//!
//! ```text
//! send ─┐                    ┌─ RaftRequest 7, 8, 9 … ───►┐ handled concurrently
//! send ─┼─ bounded queue ──►─┤                            │
//! send ─┘                    └◄─ RaftResponse 8, 7, 9 … ──┘
//! ```
//! The stream avoids the per-RPC overhead, which is most of the cost of a heartbeat. Measured against unary RPCs, a
//! node with 100 idle tablets went from 26.8% to 22.9% of a core. The cost of point reads, whose read index also sends
//! heartbeats, did not change.
//!
//! Responses arrive in any order, so a follower that waits for its disk does not block other groups. If the stream
//! breaks, all pending messages fail and the next message opens a new stream.

use crate::internode::coalesce::coalesce;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_consensus::MessageKind;
use tidemark_proto::internal::{self as wire, internode_client::InternodeClient};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

/// Capacity of the send queue. When it is full, a sender waits within its own timeout.
const QUEUE_LEN: usize = 1_024;

/// True for the messages of a snapshot transfer, which use a stream of their own and may have long timeouts.
pub(crate) fn is_snapshot(kind: MessageKind) -> bool {
    matches!(
        kind,
        MessageKind::SnapshotOffer | MessageKind::SnapshotBegin | MessageKind::SnapshotChunk | MessageKind::SnapshotEnd
    )
}

/// True for a message whose success gets no response. Those would be a third of an idle node's messages.
pub(crate) fn is_one_way(kind: MessageKind) -> bool {
    kind == MessageKind::CoalescedHeartbeat
}

/// Why a message got no response.
#[derive(Clone, Debug)]
pub(crate) enum SendError {
    /// The timeout expired.
    Timeout,
    /// The stream broke or could not be opened.
    Broken(Status),
}

/// A lazily opened stream of Raft messages to one node. Cheap to clone; clones share the stream.
#[derive(Clone)]
pub(crate) struct RaftStream {
    client: Arc<InternodeClient<Channel>>,
    open: Arc<Mutex<Option<OpenStream>>>,
}

#[derive(Clone)]
struct OpenStream {
    sender: mpsc::Sender<wire::RaftRequest>,
    pending: Arc<Pending>,
}

/// The messages that await a response, by request ID.
#[derive(Default)]
struct Pending(Mutex<PendingState>);

#[derive(Default)]
struct PendingState {
    last_id: u64,
    senders: BTreeMap<u64, oneshot::Sender<Result<wire::RaftResponse, Status>>>,
    /// The status with which the stream has ended; `None` while the stream is open.
    closed: Option<Status>,
}

impl RaftStream {
    /// Creates a stream that is opened by its first message.
    pub(crate) fn new(client: InternodeClient<Channel>) -> RaftStream {
        RaftStream {
            client: Arc::new(client),
            open: Arc::default(),
        }
    }

    /// Sends one message and waits up to `timeout` for its response. Cancel-safe.
    pub(crate) async fn send(
        self,
        mut request: wire::RaftRequest,
        timeout: Duration,
    ) -> Result<wire::RaftResponse, SendError> {
        let open = self.get_or_open();
        let message = Pending::register(&open.pending);
        request.id = message.id;
        let exchange = async {
            let broken = || SendError::Broken(open.pending.close_status());
            open.sender.send(request).await.map_err(|_| broken())?;
            match message.response().await {
                Some(response) => response.map_err(SendError::Broken),
                None => Err(broken()),
            }
        };
        tokio::time::timeout(timeout, exchange)
            .await
            .unwrap_or(Err(SendError::Timeout))
    }

    /// Sends a message that gets no response. Drops it if the queue is full or the stream is broken.
    pub(crate) fn notify(&self, request: wire::RaftRequest) {
        let _ = self.get_or_open().sender.try_send(request);
    }

    fn get_or_open(&self) -> OpenStream {
        let mut slot = self.open.lock();
        if let Some(open) = slot.as_ref().filter(|open| !open.pending.is_closed()) {
            return open.clone();
        }
        let (sender, requests) = mpsc::channel(QUEUE_LEN);
        let open = OpenStream {
            sender,
            pending: Arc::default(),
        };
        // The task ends when the connection breaks or the last sender is dropped.
        tokio::spawn(run((*self.client).clone(), requests, open.pending.clone()));
        *slot = Some(open.clone());
        open
    }
}

/// Drives one stream until it ends, dispatching responses to their senders.
async fn run(mut client: InternodeClient<Channel>, requests: mpsc::Receiver<wire::RaftRequest>, pending: Arc<Pending>) {
    let end = match client.raft_stream(coalesce(ReceiverStream::new(requests))).await {
        Err(status) => status,
        Ok(response) => {
            let mut responses = response.into_inner();
            loop {
                match responses.message().await {
                    Ok(Some(response)) => pending.resolve(response),
                    Ok(None) => break Status::unavailable("the other node closed the Raft stream"),
                    Err(status) => break status,
                }
            }
        }
    };
    pending.close(end);
}

impl Pending {
    fn register(pending: &Arc<Pending>) -> PendingMessage {
        let (sender, receiver) = oneshot::channel();
        let mut state = pending.0.lock();
        state.last_id += 1;
        let id = state.last_id;
        match &state.closed {
            Some(status) => drop(sender.send(Err(status.clone()))),
            None => drop(state.senders.insert(id, sender)),
        }
        PendingMessage {
            id,
            pending: pending.clone(),
            receiver,
        }
    }

    fn resolve(&self, response: wire::RaftResponse) {
        // A sender that stopped waiting has already removed its entry.
        if let Some(sender) = self.0.lock().senders.remove(&response.id) {
            let _ = sender.send(Ok(response));
        }
    }

    fn close(&self, status: Status) {
        let mut state = self.0.lock();
        state.closed = Some(status.clone());
        for (_, sender) in std::mem::take(&mut state.senders) {
            let _ = sender.send(Err(status.clone()));
        }
    }

    fn is_closed(&self) -> bool {
        self.0.lock().closed.is_some()
    }

    fn close_status(&self) -> Status {
        let closed = self.0.lock().closed.clone();
        closed.unwrap_or_else(|| Status::unavailable("the Raft stream broke"))
    }
}

/// A message that awaits its response. Dropping it removes its entry from [`Pending`].
struct PendingMessage {
    id: u64,
    pending: Arc<Pending>,
    receiver: oneshot::Receiver<Result<wire::RaftResponse, Status>>,
}

impl PendingMessage {
    async fn response(mut self) -> Option<Result<wire::RaftResponse, Status>> {
        (&mut self.receiver).await.ok()
    }
}

impl Drop for PendingMessage {
    fn drop(&mut self) {
        self.pending.0.lock().senders.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(id: u64) -> wire::RaftResponse {
        wire::RaftResponse {
            id,
            ..wire::RaftResponse::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn responses_are_matched_by_id_and_closing_fails_the_rest() {
        let pending = Arc::new(Pending::default());
        let messages: Vec<PendingMessage> = (0..4).map(|_| Pending::register(&pending)).collect();
        let ids: Vec<u64> = messages.iter().map(|message| message.id).collect();
        let [first, second, third, fourth] = messages.try_into().ok().unwrap();
        drop(third);
        for id in [ids[2], ids[1], 99] {
            pending.resolve(response(id));
        }
        assert_eq!(second.response().await.unwrap().unwrap().id, ids[1]);
        pending.resolve(response(ids[0]));
        assert_eq!(first.response().await.unwrap().unwrap().id, ids[0]);
        pending.close(Status::unavailable("cut"));
        assert_eq!(fourth.response().await.unwrap().unwrap_err().message(), "cut");
        assert!(pending.is_closed() && pending.0.lock().senders.is_empty());
        let late = Pending::register(&pending);
        assert_eq!(late.response().await.unwrap().unwrap_err().message(), "cut");
    }
}
