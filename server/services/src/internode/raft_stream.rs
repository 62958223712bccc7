//! Raft messages to one node, and their answers: a stream in either direction that stays open.
//!
//! ```text
//! send ─┐                    ┌─ RaftRequest 7, 8, 9 … ──►┐ each handled by itself,
//! send ─┼─ bounded queue ──►─┤                           │ however long another takes
//! send ─┘                    └◄─ RaftAnswer 8, 7, 9 … ───┘
//! ```
//! It spares a request of its own for each message, which is most of what a heartbeat sends. Measured: a node with a hundred
//! idle tablets went from 26.8 to 22.9 % of a core; unary reads, whose barriers send heartbeats too, cost the same as before.
//!
//! Answers come in any order, so that a follower that waits for its disk holds up nobody else. A line that breaks fails
//! what waits on it, as lost connections always do, and is opened anew by the next message. To a node of the release before
//! this one, which has no such stream, messages go one by one.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidemark_proto::internal::{self as wire, internode_client::InternodeClient};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Messages that wait for the connection; a sender waits for room, within its own time limit.
const QUEUE_LEN: usize = 1_024;

/// Why a message has no answer.
#[derive(Clone, Debug)]
pub(crate) enum Lost {
    /// No answer in time.
    Timeout,
    /// The line broke, or could not be opened.
    Broken(Status),
}

/// See the module. Cheap to clone; clones are the same line.
#[derive(Clone)]
pub(crate) struct RaftStream {
    client: InternodeClient<Channel>,
    open: Arc<Mutex<Option<Open>>>,
    /// The other node knows no lines.
    singly: Arc<AtomicBool>,
}

#[derive(Clone)]
struct Open {
    sender: mpsc::Sender<wire::RaftRequest>,
    waiting: Arc<Waiting>,
}

/// Who waits for an answer, by the number of the message.
#[derive(Default)]
struct Waiting(Mutex<Book>);

#[derive(Default)]
struct Book {
    last: u64,
    senders: BTreeMap<u64, oneshot::Sender<Result<wire::RaftAnswer, Status>>>,
    /// Nothing comes any more.
    closed: Option<Status>,
}

impl RaftStream {
    /// A line that is opened by its first message.
    pub(crate) fn new(client: InternodeClient<Channel>) -> RaftStream {
        RaftStream {
            client,
            open: Arc::default(),
            singly: Arc::default(),
        }
    }

    /// Sends one message and waits for its answer, at most so long. May be dropped at any time.
    pub(crate) async fn send(
        self,
        mut request: wire::RaftRequest,
        timeout: Duration,
    ) -> Result<wire::RaftAnswer, Lost> {
        if self.singly.load(Ordering::Relaxed) {
            return self.send_singly(request, timeout).await;
        }
        let open = self.opened();
        let place = Waiting::enter(&open.waiting);
        request.id = place.id;
        // A request that is given up is cancelled at the other end; a message of a line must be told how long it is wanted.
        request.timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        let exchange = async {
            let broken = || Lost::Broken(open.waiting.why_closed());
            open.sender.send(request).await.map_err(|_| broken())?;
            match place.answer().await {
                Some(answer) => answer.map_err(Lost::Broken),
                None => Err(broken()),
            }
        };
        match tokio::time::timeout(timeout, exchange).await {
            Ok(Err(Lost::Broken(status))) => {
                if status.code() == Code::Unimplemented {
                    self.singly.store(true, Ordering::Relaxed);
                }
                Err(Lost::Broken(status))
            }
            Ok(answered) => answered,
            Err(_) => Err(Lost::Timeout),
        }
    }

    async fn send_singly(&self, request: wire::RaftRequest, timeout: Duration) -> Result<wire::RaftAnswer, Lost> {
        let mut client = self.client.clone();
        match tokio::time::timeout(timeout, client.raft(request)).await {
            Ok(Ok(response)) => Ok(wire::RaftAnswer {
                body: response.into_inner().body,
                ..wire::RaftAnswer::default()
            }),
            Ok(Err(status)) => {
                // The connection went, and a newer node may come back. A rejection says nothing of that.
                if status.code() == Code::Unavailable {
                    self.singly.store(false, Ordering::Relaxed);
                }
                Err(Lost::Broken(status))
            }
            Err(_) => Err(Lost::Timeout),
        }
    }

    fn opened(&self) -> Open {
        let mut slot = self.open.lock();
        if let Some(open) = slot.as_ref().filter(|open| !open.waiting.is_closed()) {
            return open.clone();
        }
        let (sender, requests) = mpsc::channel(QUEUE_LEN);
        let open = Open {
            sender,
            waiting: Arc::default(),
        };
        // It ends with the connection, or when the last sender is gone.
        tokio::spawn(run(self.client.clone(), requests, open.waiting.clone()));
        *slot = Some(open.clone());
        open
    }
}

/// Carries one line to its end.
async fn run(mut client: InternodeClient<Channel>, requests: mpsc::Receiver<wire::RaftRequest>, waiting: Arc<Waiting>) {
    let end = match client.raft_stream(ReceiverStream::new(requests)).await {
        Err(status) => status,
        Ok(response) => {
            let mut answers = response.into_inner();
            loop {
                match answers.message().await {
                    Ok(Some(answer)) => waiting.resolve(answer),
                    Ok(None) => break Status::unavailable("the other node has closed the line"),
                    Err(status) => break status,
                }
            }
        }
    };
    waiting.close(end);
}

impl Waiting {
    fn enter(waiting: &Arc<Waiting>) -> Place {
        let (sender, receiver) = oneshot::channel();
        let mut book = waiting.0.lock();
        book.last += 1;
        let id = book.last;
        match &book.closed {
            Some(status) => drop(sender.send(Err(status.clone()))),
            None => drop(book.senders.insert(id, sender)),
        }
        Place {
            id,
            waiting: waiting.clone(),
            receiver,
        }
    }

    fn resolve(&self, answer: wire::RaftAnswer) {
        // Who no longer waits has left the book.
        if let Some(sender) = self.0.lock().senders.remove(&answer.id) {
            let _ = sender.send(Ok(answer));
        }
    }

    fn close(&self, status: Status) {
        let mut book = self.0.lock();
        book.closed = Some(status.clone());
        for (_, sender) in std::mem::take(&mut book.senders) {
            let _ = sender.send(Err(status.clone()));
        }
    }

    fn is_closed(&self) -> bool {
        self.0.lock().closed.is_some()
    }

    fn why_closed(&self) -> Status {
        let closed = self.0.lock().closed.clone();
        closed.unwrap_or_else(|| Status::unavailable("the line broke"))
    }
}

/// A message that waits for its answer. It leaves the book when it is dropped.
struct Place {
    id: u64,
    waiting: Arc<Waiting>,
    receiver: oneshot::Receiver<Result<wire::RaftAnswer, Status>>,
}

impl Place {
    async fn answer(mut self) -> Option<Result<wire::RaftAnswer, Status>> {
        (&mut self.receiver).await.ok()
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.waiting.0.lock().senders.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream::BoxStream;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::{Request, Response, Streaming};

    fn answer(id: u64) -> wire::RaftAnswer {
        wire::RaftAnswer {
            id,
            ..wire::RaftAnswer::default()
        }
    }

    #[tokio::test]
    async fn answers_find_who_waits_in_any_order_and_the_rest_learns_of_the_end() {
        let waiting = Arc::new(Waiting::default());
        let places: Vec<Place> = (0..4).map(|_| Waiting::enter(&waiting)).collect();
        let ids: Vec<u64> = places.iter().map(|place| place.id).collect();
        let [first, second, third, fourth] = places.try_into().ok().unwrap();
        drop(third);
        for id in [ids[2], ids[1], 99] {
            waiting.resolve(answer(id));
        }
        assert_eq!(second.answer().await.unwrap().unwrap().id, ids[1]);
        waiting.resolve(answer(ids[0]));
        assert_eq!(first.answer().await.unwrap().unwrap().id, ids[0]);
        waiting.close(Status::unavailable("cut"));
        assert_eq!(fourth.answer().await.unwrap().unwrap_err().message(), "cut");
        assert!(waiting.is_closed() && waiting.0.lock().senders.is_empty());
        let late = Waiting::enter(&waiting);
        assert_eq!(late.answer().await.unwrap().unwrap_err().message(), "cut");
    }

    /// A node of the release before lines.
    struct Older;

    #[tonic::async_trait]
    impl wire::internode_server::Internode for Older {
        async fn raft(&self, request: Request<wire::RaftRequest>) -> Result<Response<wire::RaftResponse>, Status> {
            let body = request.into_inner().body;
            Ok(Response::new(wire::RaftResponse { body }))
        }

        type RaftStreamStream = BoxStream<'static, Result<wire::RaftAnswer, Status>>;

        async fn raft_stream(
            &self,
            _: Request<Streaming<wire::RaftRequest>>,
        ) -> Result<Response<Self::RaftStreamStream>, Status> {
            Err(Status::unimplemented("what is a line?"))
        }

        async fn ping(&self, _: Request<wire::PingRequest>) -> Result<Response<wire::PingResponse>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn streams(&self, _: Request<wire::StreamsRequest>) -> Result<Response<wire::StreamsResponse>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn propose_catalog(
            &self,
            _: Request<wire::ProposeCatalogRequest>,
        ) -> Result<Response<wire::ProposeCatalogResponse>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn apply_remote(
            &self,
            _: Request<wire::ApplyRemoteRequest>,
        ) -> Result<Response<wire::ApplyRemoteResponse>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn set_schema(
            &self,
            _: Request<wire::SetSchemaRequest>,
        ) -> Result<Response<wire::SetSchemaResponse>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn quarantine(
            &self,
            _: Request<wire::QuarantineRequest>,
        ) -> Result<Response<wire::QuarantineResponse>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn discard_quarantine(
            &self,
            _: Request<wire::DiscardQuarantineRequest>,
        ) -> Result<Response<wire::DiscardQuarantineResponse>, Status> {
            Err(Status::unimplemented(""))
        }
    }

    #[tokio::test]
    async fn an_older_node_gets_its_messages_one_by_one() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server =
            tonic::transport::Server::builder().add_service(wire::internode_server::InternodeServer::new(Older));
        let serving = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        let channel = Channel::from_shared(format!("http://{address}"))
            .unwrap()
            .connect_lazy();
        let line = RaftStream::new(InternodeClient::new(channel));
        let message = || wire::RaftRequest {
            body: "hello".into(),
            ..wire::RaftRequest::default()
        };
        let patience = Duration::from_secs(10);
        // The first finds out; Raft repeats what is lost.
        let first = line.clone().send(message(), patience).await;
        assert!(matches!(first, Err(Lost::Broken(status)) if status.code() == Code::Unimplemented));
        for _ in 0..2 {
            assert_eq!(line.clone().send(message(), patience).await.unwrap().body, "hello");
        }
        serving.abort();
    }
}
