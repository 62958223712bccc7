//! The way to other regions: tries a peer's addresses in turn and stays with the one that works.
//!
//! Every request between regions may be repeated without harm, so a connection that breaks under way is a reason to ask
//! the next address, not to give up. Streams are spread over a few lanes, each with its own connection and its own choice
//! of address, so that one slow node of the peer does not carry everything.
//!
//! ```text
//! no answer, or not in time                    the next address, at once
//! an answer that may be that node's trouble    goes to the caller; the next try begins at the next address
//! any other answer                             the lane stays
//! ```
//! Not at once in the second case too: a region that is busy as a whole would get each message as often as it has nodes.

use crate::context::NodeIdentity;
use crate::convert::region as convert;
use crate::internode::client::timed;
use crate::region::service::MEANT_FOR;
use crate::rpc::channel::{MESSAGE_BYTES_MAX, channel};
use crate::rpc::errors::from_status;
use async_trait::async_trait;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, RegionId, Result};
use tidemark_catalog::PeerRecord;
use tidemark_proto::Dialer;
use tidemark_proto::region::ShipResponse;
use tidemark_proto::region::region_client::RegionClient;
use tidemark_replication::{
    PeerConnector, PeerIdentity, PeerLink, PrepareTable, Prepared, RegionIdentity, ReleaseTable, Ship, Shipped,
};
use tonic::transport::Channel;
use tonic::{Response, Status};

/// Lanes (connections) per peer. Two, so that one connection's flow control does not stall all streams; not measured yet.
const LANES: usize = 2;
/// A question to another region, a slow WAN included.
const ASK_LIMIT: Duration = Duration::from_secs(5);
/// Preparing a table creates it there and waits for its tablets.
const PREPARE_LIMIT: Duration = Duration::from_secs(30);
/// A run may take long over a slow link, and is committed by a quorum there before it is answered. The longest that a stream may be
/// set to wait; it knows better and usually gives up sooner.
const SHIP_LIMIT: Duration = Duration::from_secs(120);

/// Links to peer regions, kept per peer.
pub struct RegionClients {
    identity: NodeIdentity,
    dialer: Dialer,
    links: Mutex<BTreeMap<String, Arc<RegionLink>>>,
}

impl RegionClients {
    /// No link yet.
    pub fn new(identity: NodeIdentity, dialer: Dialer) -> Arc<RegionClients> {
        Arc::new(RegionClients {
            identity,
            dialer,
            links: Mutex::default(),
        })
    }
}

impl PeerConnector for RegionClients {
    fn link(&self, peer: &PeerRecord) -> Arc<dyn PeerLink> {
        let mut links = self.links.lock();
        match links.get(&peer.name) {
            Some(link) if link.addresses == peer.addresses && link.region == peer.region => link.clone(),
            _ => {
                let link = Arc::new(RegionLink::new(
                    peer,
                    self.identity.node.0 as usize,
                    self.dialer.clone(),
                ));
                links.insert(peer.name.clone(), link.clone());
                link
            }
        }
    }
}

struct RegionLink {
    dialer: Dialer,
    peer: String,
    region: RegionId,
    addresses: Vec<String>,
    lanes: Vec<Lane>,
}

/// Makes a lane leave an address, unless it answered in time and well.
struct LeaveAddress<'a> {
    lane: &'a Lane,
    index: usize,
    armed: bool,
}

impl LeaveAddress<'_> {
    fn stay(mut self) {
        self.armed = false;
    }
}

impl Drop for LeaveAddress<'_> {
    fn drop(&mut self) {
        if self.armed {
            self.lane.leave(self.index);
        }
    }
}

/// A connection for each address, and the one to begin with.
struct Lane {
    channels: Mutex<Vec<Option<Channel>>>,
    current: AtomicUsize,
}

impl Lane {
    /// Goes on to the next address, unless another request has left this one already: several may be under way together, and
    /// together they must not skip the node that works.
    fn leave(&self, index: usize) {
        let next = (index + 1) % self.channels.lock().len();
        let _left_before = self
            .current
            .compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}

impl RegionLink {
    fn new(peer: &PeerRecord, node: usize, dialer: Dialer) -> RegionLink {
        let count = peer.addresses.len().max(1);
        let lane = |lane: usize| Lane {
            channels: Mutex::new(vec![None; peer.addresses.len()]),
            // Nodes of this region start at different nodes of the other one.
            current: AtomicUsize::new((node + lane) % count),
        };
        RegionLink {
            dialer,
            peer: peer.name.clone(),
            region: peer.region,
            addresses: peer.addresses.clone(),
            lanes: (0..LANES).map(lane).collect(),
        }
    }

    fn client(&self, lane: &Lane, index: usize) -> Result<RegionClient<Channel>> {
        let mut channels = lane.channels.lock();
        let connected = match &channels[index] {
            Some(channel) => channel.clone(),
            None => channels[index]
                .insert(channel(&self.dialer, &self.addresses[index])?)
                .clone(),
        };
        let client = RegionClient::new(connected);
        Ok(client
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Asks the peer's addresses in turn, beginning with the lane's present one, until one answers. `doubted` is true of an answer that
    /// another node may give otherwise.
    async fn ask<T, F>(
        &self,
        lane: usize,
        limit: Duration,
        exchange: impl Fn(RegionClient<Channel>) -> F,
        doubted: fn(&T) -> bool,
    ) -> Result<T>
    where
        F: Future<Output = std::result::Result<Response<T>, Status>>,
    {
        let lane = &self.lanes[lane % LANES];
        let first = lane.current.load(Ordering::Relaxed);
        let mut last = None;
        for step in 0..self.addresses.len() {
            let index = (first + step) % self.addresses.len();
            let client = self.client(lane, index)?;
            // Who gives up waiting for this address drops the future here; the next attempt begins at the next one.
            let leave = LeaveAddress {
                lane,
                index,
                armed: true,
            };
            let error = match tokio::time::timeout(limit, exchange(client)).await {
                Ok(Ok(response)) => {
                    let answer = response.into_inner();
                    if !doubted(&answer) {
                        leave.stay();
                    }
                    return Ok(answer);
                }
                Ok(Err(status)) => from_status(&status).error,
                Err(_) => crate::rpc::call::overdue(limit),
            };
            if !matches!(
                error.reason(),
                Reason::PeerUnreachable | Reason::ConnectionLost | Reason::DeadlineExceeded
            ) {
                if same_everywhere(&error) {
                    leave.stay();
                }
                return Err(error);
            }
            last = Some(format!("{}: {}", self.addresses[index], error.message()));
        }
        Err(self.unreachable(last))
    }

    /// A request that no other region takes for its own.
    fn addressed<T>(&self, message: T, limit: Duration) -> tonic::Request<T> {
        let mut request = timed(message, limit);
        request.metadata_mut().insert(MEANT_FOR, self.region.0.into());
        request
    }

    fn unreachable(&self, last: Option<String>) -> Error {
        let why = last.unwrap_or_else(|| "no address is registered".to_owned());
        let message = format!("no node of region {} answers; {why}", self.peer);
        Error::new(ErrorKind::Unavailable, Reason::PeerUnreachable, message)
            .object(format!("peer {}", self.peer))
            .action("check the region and the network between; addresses are changed with: tidemark peer add")
            .retry_after(Duration::from_millis(500))
    }
}

/// True for a rejection that any node of the peer would give, because it is about the request or comes from the tablet behind the node.
/// Any other may be the node's own error: a full disk, no memory, no way to its neighbours.
fn same_everywhere(error: &Error) -> bool {
    let of_request = matches!(
        error.kind(),
        ErrorKind::InvalidArgument | ErrorKind::NotFound | ErrorKind::AlreadyExists | ErrorKind::FailedPrecondition
    );
    of_request
        || matches!(
            error.reason(),
            Reason::QuarantineFull | Reason::StreamWindow | Reason::PeerNotLinked
        )
}

#[async_trait]
impl PeerLink for RegionLink {
    async fn identify(&self, asker: RegionIdentity) -> Result<PeerIdentity> {
        let request = tidemark_proto::region::IdentifyRequest {
            from: Some(convert::wire_region(&asker)),
        };
        let exchange = |mut client: RegionClient<Channel>| {
            let request = timed(request.clone(), ASK_LIMIT);
            async move { client.identify(request).await }
        };
        convert::identity(self.ask(0, ASK_LIMIT, exchange, |_| false).await?)
    }

    async fn prepare_table(&self, request: PrepareTable) -> Result<Prepared> {
        let request = convert::wire_prepare(&request);
        let exchange = |mut client: RegionClient<Channel>| {
            let request = self.addressed(request.clone(), PREPARE_LIMIT);
            async move { client.prepare_table(request).await }
        };
        convert::prepared(self.ask(0, PREPARE_LIMIT, exchange, |_| false).await?)
    }

    async fn release_table(&self, request: ReleaseTable) -> Result<()> {
        let request = convert::wire_release(&request);
        let exchange = |mut client: RegionClient<Channel>| {
            let request = self.addressed(request.clone(), PREPARE_LIMIT);
            async move { client.release_table(request).await }
        };
        self.ask(0, PREPARE_LIMIT, exchange, |_| false).await.map(|_| ())
    }

    async fn ship(&self, ship: Ship) -> Result<Shipped> {
        let lane = ship.tablet.0 as usize;
        let request = convert::wire_ship(ship);
        let exchange = |mut client: RegionClient<Channel>| {
            let request = self.addressed(request.clone(), SHIP_LIMIT);
            async move { client.ship(request).await }
        };
        // R8: the node that was asked goes by its own clock, which may be the one that is wrong.
        let doubted = |answer: &ShipResponse| answer.clock_quarantine;
        let answer = self.ask(lane, SHIP_LIMIT, exchange, doubted).await;
        answer.map(convert::shipped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::errors::to_status;
    use tidemark_base::NodeId;
    use tidemark_proto::region::{
        self as wire,
        region_server::{Region, RegionServer},
    };
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::Request;

    fn identity() -> NodeIdentity {
        NodeIdentity {
            cluster: "c".into(),
            region_name: "east".into(),
            region: RegionId(1),
            node: NodeId(1),
            address: "127.0.0.1:1".into(),
            version: "0".into(),
            incarnation: String::new(),
        }
    }

    #[tokio::test]
    async fn a_region_that_is_away_is_unavailable_and_named() {
        // A listener that is dropped again: nobody listens on its port.
        let gone = || {
            std::net::TcpListener::bind("127.0.0.1:0")
                .unwrap()
                .local_addr()
                .unwrap()
                .to_string()
        };
        let peer = PeerRecord {
            name: "west".into(),
            region: RegionId(2),
            addresses: vec![gone(), gone()],
        };
        let clients = RegionClients::new(identity(), Dialer::system());
        let error = clients
            .link(&peer)
            .identify(identity().region_identity())
            .await
            .unwrap_err();
        assert_eq!(
            (error.kind(), error.reason()),
            (ErrorKind::Unavailable, Reason::PeerUnreachable)
        );
        assert!(error.message().contains("west"), "{error}");
    }

    /// A node that gives every message the same answer.
    struct Node(Result<ShipResponse>);

    #[tonic::async_trait]
    impl Region for Node {
        async fn identify(
            &self,
            _: Request<wire::IdentifyRequest>,
        ) -> std::result::Result<Response<wire::IdentifyResponse>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn prepare_table(
            &self,
            _: Request<wire::PrepareTableRequest>,
        ) -> std::result::Result<Response<wire::PrepareTableResponse>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn release_table(
            &self,
            _: Request<wire::ReleaseTableRequest>,
        ) -> std::result::Result<Response<wire::ReleaseTableResponse>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn ship(&self, _: Request<wire::ShipRequest>) -> std::result::Result<Response<ShipResponse>, Status> {
            self.0
                .clone()
                .map(Response::new)
                .map_err(|error| to_status(&error, None))
        }
    }

    fn message() -> Ship {
        let request = wire::ShipRequest {
            from: Some(convert::wire_region(&identity().region_identity())),
            tablet: 2,
            ..wire::ShipRequest::default()
        };
        convert::ship(request).unwrap()
    }

    /// One node with a full disk or a wrong clock must not hold up what its neighbours would take; and what they would reject too
    /// sends nobody round.
    #[tokio::test]
    async fn a_node_that_answers_but_cannot_serve_is_left() {
        let wrong_clock = ShipResponse {
            clock_quarantine: true,
            ..ShipResponse::default()
        };
        let error = |kind, reason: Reason| Err(Error::new(kind, reason, "m"));
        let answers = [
            (Ok(wrong_clock), 1),
            (error(ErrorKind::StorageFull, Reason::DiskFull), 1),
            (error(ErrorKind::Busy, Reason::ReceiverBusy), 1),
            (error(ErrorKind::UnknownOutcome, Reason::UnknownOutcome), 1),
            (error(ErrorKind::Unavailable, Reason::QuarantineFull), 0),
            (error(ErrorKind::FailedPrecondition, Reason::LinkMissing), 0),
            (Ok(ShipResponse::default()), 0),
        ];
        for (answer, then_at) in answers {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let peer = PeerRecord {
                name: "west".into(),
                region: RegionId(2),
                // Nobody is asked at the second one.
                addresses: vec![listener.local_addr().unwrap().to_string(), "127.0.0.1:1".into()],
            };
            let server = tonic::transport::Server::builder().add_service(RegionServer::new(Node(answer.clone())));
            let serving = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
            let link = RegionLink::new(&peer, 0, Dialer::system());
            // Several under way at a time leave it once.
            let shipped = futures::future::join_all((0..3).map(|_| link.ship(message()))).await;
            for shipped in shipped {
                assert_eq!(
                    shipped.map_err(|error| error.reason()),
                    answer.clone().map(convert::shipped).map_err(|error| error.reason())
                );
            }
            assert_eq!(link.lanes[0].current.load(Ordering::Relaxed), then_at, "{answer:?}");
            serving.abort();
        }
    }

    /// A stream gives up before the limit of one address: without leaving it, the next attempt would hang at the same one.
    #[tokio::test]
    async fn an_address_that_was_given_up_on_is_left() {
        // They take the connection and never answer.
        let silent: Vec<_> = (0..2)
            .map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap())
            .collect();
        let peer = PeerRecord {
            name: "west".into(),
            region: RegionId(2),
            addresses: silent.iter().map(|l| l.local_addr().unwrap().to_string()).collect(),
        };
        let link = RegionLink::new(&peer, 0, tidemark_proto::Dialer::system());
        let current = || link.lanes[0].current.load(Ordering::Relaxed);
        for next in [1, 0] {
            let asked = link.identify(identity().region_identity());
            assert!(tokio::time::timeout(Duration::from_millis(200), asked).await.is_err());
            assert_eq!(current(), next);
        }
    }
}
