//! Runs real gRPC clients and servers over a throttled in-process network, in simulated time.

use super::{Replies, respond};
use crate::convert::region as convert;
use crate::node_info::NodeIdentity;
use crate::region::client::RegionClients;
use crate::rpc::call::RpcResult;
use crate::rpc::errors::{from_status, to_status};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tidemark_base::{Error, NodeId, Reason, RegionId, Result};
use tidemark_catalog::PeerRecord;
use tidemark_proto::Accepted;
use tidemark_proto::Dialer;
use tidemark_proto::dial::{ByteStream, Dial, Dialing};
use tidemark_proto::region::region_server::{Region, RegionServer};
use tidemark_proto::region::{self as wire, ShipChunk, ShipResponse};
use tidemark_replication::{PeerConnector, PeerLink, RegionIdentity, Ship};
use tidemark_runtime::Clock;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

pub(in crate::region) const TIMEOUT: Duration = Duration::from_secs(15);
const MIB: usize = 1 << 20;
/// Bytes per second at 1 Mbit/s.
const MBIT: usize = 125_000;
/// [`Node`] never responds to a batch of this table.
const STUCK_TABLE: u64 = 99;

pub(in crate::region) fn identity(node: u64) -> NodeIdentity {
    NodeIdentity {
        cluster: "c".into(),
        region_name: "east".into(),
        region: RegionId(1),
        node: NodeId(node),
        address: "127.0.0.1:1".into(),
        version: "0".into(),
        incarnation: String::new(),
    }
}

pub(in crate::region) fn east() -> RegionIdentity {
    RegionIdentity {
        name: "east".into(),
        region: RegionId(1),
        cluster_id: "c1".into(),
    }
}

fn records(bytes: usize) -> Bytes {
    (0..bytes).map(|at| (at % 251) as u8).collect()
}

pub(in crate::region) fn batch(table: u64, tablet: u64, bytes: usize) -> Ship {
    let request = wire::ShipRequest {
        from: Some(convert::wire_region(&east())),
        from_table: table,
        tablet,
        records: records(bytes),
        records_bytes: bytes as u64,
        ..wire::ShipRequest::default()
    };
    convert::ship(request).unwrap()
}

/// A node that verifies each batch and returns a fixed response.
pub(in crate::region) struct Node(pub(in crate::region) Result<ShipResponse>);

#[tonic::async_trait]
impl Region for Node {
    type ShipStream = Replies;

    async fn identify(&self, _: Request<wire::IdentifyRequest>) -> RpcResult<wire::IdentifyResponse> {
        Err(Status::unimplemented(""))
    }

    async fn clock(&self, _: Request<wire::ClockRequest>) -> RpcResult<wire::ClockResponse> {
        Err(Status::unimplemented(""))
    }

    async fn release_table(&self, _: Request<wire::ReleaseTableRequest>) -> RpcResult<wire::ReleaseTableResponse> {
        Err(Status::unimplemented(""))
    }

    async fn call(&self, _: Request<wire::CallRequest>) -> RpcResult<wire::CallResponse> {
        Err(Status::unimplemented(""))
    }

    async fn pull_access(&self, _: Request<wire::PullAccessRequest>) -> RpcResult<wire::PullAccessResponse> {
        Err(Status::unimplemented(""))
    }

    async fn ship(&self, request: Request<Streaming<ShipChunk>>) -> RpcResult<Replies> {
        Ok(Response::new(receive(request.into_inner(), self.0.clone())))
    }
}

fn receive(
    chunks: impl futures::Stream<Item = std::result::Result<ShipChunk, Status>> + Send + 'static,
    response: Result<ShipResponse>,
) -> Replies {
    respond(chunks, |mut incoming| async move {
        let status = |error: Error| to_status(&error, None);
        let header = incoming.header().await.map_err(status)?;
        let response = response.map_err(status)?;
        let received = incoming.records().await.map_err(status)?;
        assert!(received == records(header.records_bytes as usize));
        if header.from_table == STUCK_TABLE {
            std::future::pending::<()>().await;
        }
        Ok(Response::new(response))
    })
}

struct TokioClock(Instant);

impl Clock for TokioClock {
    fn now_micros(&self) -> i64 {
        0
    }

    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }
}

/// One direction of a link: a single queue for all connections, with a buffer that never drops data.
struct Wire {
    bytes_per_second: usize,
    latency: Duration,
    free_at: Mutex<Instant>,
    carried: AtomicUsize,
}

impl Wire {
    /// Queues `bytes` and returns their arrival time.
    fn enqueue(&self, bytes: usize) -> Instant {
        self.carried.fetch_add(bytes, Ordering::Relaxed);
        let mut free_at = self.free_at.lock();
        *free_at = Instant::now().max(*free_at) + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        *free_at + self.latency
    }

    async fn carry(self: Arc<Self>, mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
        let (queue, mut queued) = mpsc::channel(1 << 20);
        let read = async move {
            let mut buffer = vec![0; 8 << 10];
            while let Ok(bytes @ 1..) = from.read(&mut buffer).await {
                drop(queue.send((self.enqueue(bytes), buffer[..bytes].to_vec())).await);
            }
        };
        let write = async move {
            while let Some((arrival, data)) = queued.recv().await {
                sleep_until(arrival).await;
                drop(to.write_all(&data).await);
            }
            drop(to.shutdown().await);
        };
        tokio::join!(read, write);
    }
}

/// Connects to a [`Node`], except that the host `frozen` never reads and the host `gone` never accepts.
#[derive(Clone)]
struct Network {
    out: Arc<Wire>,
    back: Arc<Wire>,
    accept: mpsc::Sender<std::io::Result<Accepted>>,
}

impl Network {
    fn start(bytes_per_second: usize, rtt_ms: u64) -> Network {
        let wire = || Wire {
            bytes_per_second,
            latency: Duration::from_millis(rtt_ms / 2),
            free_at: Mutex::new(Instant::now()),
            carried: AtomicUsize::new(0),
        };
        let (accept, accepted) = mpsc::channel(16);
        let server = tonic::transport::Server::builder()
            .initial_stream_window_size(4 << 20)
            .initial_connection_window_size(16 << 20)
            .max_concurrent_streams(1 << 16)
            .add_service(RegionServer::new(Node(Ok(ShipResponse::default()))));
        tokio::spawn(server.serve_with_incoming(ReceiverStream::new(accepted)));
        let (out, back) = (Arc::new(wire()), Arc::new(wire()));
        Network { out, back, accept }
    }

    fn link(&self, node: u64, hosts: &[&str]) -> Arc<dyn PeerLink> {
        let clock = Arc::new(TokioClock(Instant::now()));
        let clients = RegionClients::new(identity(node), Dialer::through(Arc::new(self.clone())), clock);
        clients.link(&PeerRecord {
            name: "west".into(),
            region: RegionId(2),
            cluster_id: None,
            addresses: hosts.iter().map(|host| format!("{host}:1")).collect(),
        })
    }
}

impl Dial for Network {
    fn dial(&self, address: String) -> Dialing {
        let network = self.clone();
        Box::pin(async move {
            if address == "gone:1" {
                std::future::pending::<()>().await;
            }
            // The handshake waits behind queued data.
            sleep_until(network.out.enqueue(0) + network.back.latency).await;
            let (client, near) = tokio::io::duplex(MIB);
            if address == "frozen:1" {
                tokio::spawn(async move {
                    let _open = near;
                    std::future::pending::<()>().await;
                });
            } else {
                let (server, far) = tokio::io::duplex(MIB);
                let (near, far) = (tokio::io::split(near), tokio::io::split(far));
                tokio::spawn(network.out.carry(near.0, far.1));
                tokio::spawn(network.back.carry(far.0, near.1));
                drop(network.accept.send(Ok(Accepted(Box::new(server)))).await);
            }
            Ok(Box::new(client) as Box<dyn ByteStream>)
        })
    }
}

/// Ships all batches concurrently and returns the simulated time that they took.
async fn ship_all(link: &Arc<dyn PeerLink>, batches: impl IntoIterator<Item = Ship>) -> Duration {
    let started = Instant::now();
    for shipped in join_all(batches.into_iter().map(|batch| link.ship(batch, TIMEOUT))).await {
        shipped.unwrap();
    }
    started.elapsed()
}

#[tokio::test(start_paused = true)]
async fn the_largest_row_crosses_a_shared_slow_link_once_and_starves_no_other_table() {
    let network = Network::start(MBIT, 80);
    let links = [0, 1, 2].map(|node| network.link(node, &["west"]));
    // Both lanes of all three nodes have a backlog.
    let backlog = |link| ship_all(link, (0..4).map(|tablet| batch(1, tablet, MIB / 2)));
    let large = ship_all(&links[0], [batch(1, 0, 16 * MIB)]);
    let other_table = async {
        for _ in 0..8 {
            sleep(Duration::from_secs(10)).await;
            let took = ship_all(&links[0], (0..40).map(|tablet| batch(2, tablet, 200))).await;
            assert!(took < Duration::from_secs(5), "{took:?}");
            let took = ship_all(&links[0], [batch(2, 0, 20_000)]).await;
            assert!(took < Duration::from_secs(10), "{took:?}");
        }
    };
    let (took, ..) = tokio::join!(large, join_all(links.iter().map(backlog)), other_table);
    let carried = network.out.carried.load(Ordering::Relaxed);
    assert!(carried < 23 * MIB, "{carried} bytes for 22 MiB of batches");
    assert!(took < Duration::from_secs(220), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn the_window_fills_a_fast_link_with_a_long_round_trip() {
    let network = Network::start(400 * MBIT, 200);
    let link = network.link(0, &["west"]);
    // The link needs 1.3 s for this. The initial window alone would need 400 s.
    let took = ship_all(&link, (0..64).map(|_| batch(1, 0, MIB))).await;
    assert!(took < Duration::from_secs(6), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_frozen_address_does_not_delay_the_other_lane() {
    let network = Network::start(100 * MBIT, 20);
    let link = network.link(0, &["frozen", "west"]);
    let frozen = join_all((0..4).map(|_| link.ship(batch(1, 0, MIB), TIMEOUT)));
    let (_, took) = tokio::join!(frozen, ship_all(&link, [batch(1, 1, MIB)]));
    assert!(took < Duration::from_secs(1), "{took:?}");
    ship_all(&link, [batch(1, 0, MIB)]).await;
}

#[tokio::test(start_paused = true)]
async fn hundreds_of_queued_batches_fail_together_if_the_peer_is_unreachable() {
    for host in ["gone", "frozen"] {
        let link = Network::start(MBIT, 20).link(0, &[host, host]);
        let started = Instant::now();
        let batches = (0..600).map(|tablet| batch(tablet % 5, tablet, [100, 100, 20_000][tablet as usize % 3]));
        for shipped in join_all(batches.map(|batch| link.ship(batch, TIMEOUT))).await {
            let reason = shipped.unwrap_err().reason();
            assert!(matches!(reason, Reason::PeerUnreachable | Reason::Interrupted));
        }
        assert!(started.elapsed() < 2 * TIMEOUT, "{host}: {:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_without_a_response_times_out_alone() {
    let link = Network::start(MBIT, 20).link(0, &["west"]);
    let stuck = link.ship(batch(STUCK_TABLE, 0, 100), TIMEOUT);
    let (stuck, took) = tokio::join!(stuck, ship_all(&link, [batch(1, 0, 3 * MIB), batch(1, 0, MIB)]));
    assert_eq!(stuck.unwrap_err().reason(), Reason::Interrupted);
    assert!(took > TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn malformed_truncated_and_stalled_batches_are_rejected() {
    let data = |bytes| ShipChunk {
        data: records(bytes),
        ..ShipChunk::default()
    };
    let first = |records_bytes, total_bytes, bytes| ShipChunk {
        header: Some(wire::ShipRequest {
            records_bytes,
            ..wire::ShipRequest::default()
        }),
        total_bytes,
        data: records(bytes),
    };
    for (chunks, stalls, reason) in [
        (vec![], false, Reason::MessageMalformed),
        (vec![data(5)], false, Reason::MessageMalformed),
        (vec![first(u64::MAX, u64::MAX, 5)], false, Reason::RequestTooLarge),
        (vec![first(9, u64::MAX, 5)], false, Reason::MessageMalformed),
        (vec![first(9, 9, 10)], false, Reason::MessageMalformed),
        (vec![first(9, 9, 9), data(1)], false, Reason::MessageMalformed),
        (vec![first(9, 9, 5), data(5)], false, Reason::MessageMalformed),
        (vec![first(9, 9, 5), data(0)], false, Reason::MessageMalformed),
        (vec![first(9, 9, 5), data(3)], false, Reason::ConnectionLost),
        (vec![first(9, 9, 5)], true, Reason::Interrupted),
    ] {
        let end = futures::stream::pending().take(usize::from(stalls));
        let chunks = futures::stream::iter(chunks).map(Ok).chain(end);
        let mut replies: Vec<_> = receive(chunks, Ok(ShipResponse::default())).collect().await;
        let status = replies.pop().unwrap().unwrap_err();
        assert_eq!(from_status(&status).error.reason(), reason, "{status}");
    }
}
