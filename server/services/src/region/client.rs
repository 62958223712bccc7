//! [`RegionClients`]: gRPC clients for peer regions, with failover between a peer's addresses.
//!
//! Every cross-region request is idempotent, so after a broken connection it is retried at the next address.
//! Replication streams are spread over a few lanes. Each lane has its own connections and its own current address, so
//! that one slow node of the peer does not receive all traffic.
//!
//! ```text
//! unreachable, timed out or moved       retry immediately at the next address
//! an error that may be node-specific    return it; the next request starts at the next address
//! any other response                    the lane keeps its address
//! ```
//! The second case is not retried immediately, because an overloaded region would then receive each message once per
//! node.
//!
//! An address may be a load balancer, which picks a node for each connection. A connection that keeps failing is
//! therefore replaced, even if it is intact.

use crate::convert::region as convert;
use crate::node_info::NodeIdentity;
use crate::region::addresses::Advertised;
use crate::region::service::TARGET_REGION;
use crate::region::transport::Sender;
use crate::rpc::call::CLUSTER_ID;
use crate::rpc::call::OTHER_CLUSTER;
use crate::rpc::channel::{MESSAGE_BYTES_MAX, channel, request_with_timeout};
use crate::rpc::errors::{deadline_exceeded, from_status};
use async_trait::async_trait;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, RegionId, Result, TabletId};
use tidemark_catalog::PeerRecord;
use tidemark_proto::Dialer;
use tidemark_proto::region::region_client::RegionClient;
use tidemark_proto::region::{PullAccessRequest, PullAccessResponse, ShipRequest, ShipResponse};
use tidemark_replication::call::known;
use tidemark_replication::{
    FamilyQuery, PeerCall, PeerConnector, PeerIdentity, PeerLink, PeerReply, RegionIdentity, ReleaseTable, Ship,
    ShipCopy, Shipped,
};
use tidemark_runtime::{ClockAnchor, PeerClock, SharedClock};
use tidemark_tls::ExpectedServer;
use tonic::transport::Channel;
use tonic::{Response, Status};

/// Lanes (connections) per peer. Two, so that one connection's flow control cannot stall all streams. Not measured yet.
const LANES: usize = 2;
/// The lane of leases, which must not queue behind batches. Their short timeouts would also move the streams around.
const LEASE_LANE: usize = LANES;
/// A connection is replaced when it fails this long after its first failure.
const REDIAL_AFTER: Duration = Duration::from_secs(2);
/// How many addresses' errors an unreachable peer's error lists.
const FAILURES_SHOWN: usize = 3;
/// Timeout of `Identify`, allowing for a slow WAN.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of `ReleaseTable`, which waits for the table's tablets.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of `Call`, whose method may wait for tablet leaders.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates and caches one link per peer region.
pub struct RegionClients {
    identity: NodeIdentity,
    dialer: Dialer,
    clock: SharedClock,
    links: Mutex<BTreeMap<String, Arc<RegionLink>>>,
}

impl RegionClients {
    /// Creates the clients without connecting.
    pub fn new(identity: NodeIdentity, dialer: Dialer, clock: SharedClock) -> Arc<RegionClients> {
        Arc::new(RegionClients {
            identity,
            dialer,
            clock,
            links: Mutex::default(),
        })
    }
}

impl PeerConnector for RegionClients {
    fn link(&self, peer: &PeerRecord) -> Arc<dyn PeerLink> {
        self.region_link(peer)
    }
}

impl RegionClients {
    /// Reads the wall clock of one of the peer's nodes, and the addresses that it reports. `timeout` applies to each
    /// address.
    pub(crate) async fn read_clock(
        &self,
        peer: &PeerRecord,
        clock: &SharedClock,
        timeout: Duration,
    ) -> Result<(PeerClock, Advertised)> {
        let link = self.region_link(peer);
        let exchange = |mut client: RegionClient<Channel>| {
            let request = link.addressed(request_with_timeout(tidemark_proto::region::ClockRequest {}, timeout));
            async move {
                let sent = clock.monotonic();
                let (response, received) = (client.clock(request).await?, clock.monotonic());
                Ok(response.map(|response| {
                    (
                        PeerClock {
                            time: ClockAnchor::remote(response.now_ms, sent, received),
                            error_ms: (received.saturating_sub(sent) / 2).as_millis() as u64,
                            confirmed: response.confirmed,
                        },
                        Advertised {
                            responder: response.address,
                            nodes: response.nodes,
                        },
                    )
                }))
            }
        };
        link.unary(timeout, exchange, |(reading, _)| !reading.confirmed).await
    }

    /// Calls `PullAccess`. `timeout` applies to each address.
    pub(crate) async fn pull_access(
        &self,
        peer: &PeerRecord,
        message: PullAccessRequest,
        timeout: Duration,
    ) -> Result<PullAccessResponse> {
        let link = self.region_link(peer);
        let exchange = |mut client: RegionClient<Channel>| {
            let request = link.addressed(request_with_timeout(message.clone(), timeout));
            async move { client.pull_access(request).await }
        };
        link.unary(timeout, exchange, |_| false).await
    }

    fn region_link(&self, peer: &PeerRecord) -> Arc<RegionLink> {
        let mut links = self.links.lock();
        match links.get(&peer.name) {
            Some(link)
                if link.addresses == peer.addresses
                    && link.region == peer.region
                    && link.cluster_id == peer.cluster_id =>
            {
                link.clone()
            }
            _ => {
                let link = Arc::new(RegionLink::new(
                    peer,
                    self.identity.node.0 as usize,
                    self.dialer.clone(),
                    self.clock.clone(),
                ));
                links.insert(peer.name.clone(), link.clone());
                link
            }
        }
    }
}

struct RegionLink {
    dialer: Dialer,
    clock: SharedClock,
    peer: String,
    region: RegionId,
    cluster_id: Option<String>,
    addresses: Vec<String>,
    lanes: Vec<Lane>,
}

/// A guard that moves a lane to its next address on drop, unless it is disarmed.
struct FailoverGuard<'a> {
    lane: &'a Lane,
    index: usize,
    connection: Arc<Connection>,
    clock: &'a SharedClock,
    armed: bool,
}

impl FailoverGuard<'_> {
    fn disarm(mut self) {
        self.armed = false;
    }
}

impl Drop for FailoverGuard<'_> {
    fn drop(&mut self) {
        if self.armed {
            self.lane.advance_from(self.index);
            self.connection.record_failure(self.clock.monotonic());
        }
    }
}

struct Connection {
    client: RegionClient<Channel>,
    /// Passes to the next connection to this address, which crosses the same link and shares its congestion window.
    sender: Arc<Sender>,
    first_failure: OnceLock<Duration>,
    is_retired: AtomicBool,
    /// See [`Dialer::revision`].
    revision: u64,
}

impl Connection {
    fn record_failure(&self, now: Duration) {
        if now >= *self.first_failure.get_or_init(|| now) + REDIAL_AFTER {
            self.is_retired.store(true, Ordering::Relaxed);
        }
    }
}

/// One lazily created connection per address, and the index of the address to try first.
struct Lane {
    connections: Mutex<Vec<Option<Arc<Connection>>>>,
    current: AtomicUsize,
}

impl Lane {
    /// Moves to the address after `index`, unless another request already did. Concurrent failures at one address must
    /// not skip the next, healthy one.
    fn advance_from(&self, index: usize) {
        let next = (index + 1) % self.connections.lock().len();
        let _already_advanced = self
            .current
            .compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}

impl RegionLink {
    fn new(peer: &PeerRecord, node: usize, dialer: Dialer, clock: SharedClock) -> RegionLink {
        let count = peer.addresses.len().max(1);
        let lane = |lane: usize| Lane {
            connections: Mutex::new(vec![None; peer.addresses.len()]),
            // Spread this region's nodes over the peer's nodes.
            current: AtomicUsize::new((node + lane) % count),
        };
        RegionLink {
            dialer: dialer.expecting(ExpectedServer::region(&peer.name)),
            clock,
            peer: peer.name.clone(),
            region: peer.region,
            cluster_id: peer.cluster_id.clone(),
            addresses: peer.addresses.clone(),
            lanes: (0..=LEASE_LANE).map(lane).collect(),
        }
    }

    fn connection(&self, lane: &Lane, index: usize) -> Result<Arc<Connection>> {
        let mut connections = lane.connections.lock();
        let revision = self.dialer.revision();
        let sender = match &connections[index] {
            Some(old) if old.is_retired.load(Ordering::Relaxed) || old.revision != revision => old.sender.clone(),
            Some(connection) => return Ok(connection.clone()),
            None => Arc::new(Sender::new(self.clock.clone())),
        };
        let client = RegionClient::new(channel(&self.dialer, &self.addresses[index])?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let connection = Connection {
            client,
            sender,
            first_failure: OnceLock::new(),
            is_retired: AtomicBool::new(false),
            revision,
        };
        Ok(connections[index].insert(Arc::new(connection)).clone())
    }

    /// Makes a unary call, with a timeout of `limit` at each address.
    async fn unary<T, F>(
        &self,
        limit: Duration,
        exchange: impl Fn(RegionClient<Channel>) -> F,
        node_specific: fn(&T) -> bool,
    ) -> Result<T>
    where
        F: Future<Output = std::result::Result<Response<T>, Status>>,
    {
        self.unary_on(0, limit, exchange, node_specific).await
    }

    async fn unary_on<T, F>(
        &self,
        lane: usize,
        limit: Duration,
        exchange: impl Fn(RegionClient<Channel>) -> F,
        node_specific: fn(&T) -> bool,
    ) -> Result<T>
    where
        F: Future<Output = std::result::Result<Response<T>, Status>>,
    {
        let attempt = |connection: Arc<Connection>| {
            let response = tokio::time::timeout(limit, exchange(connection.client.clone()));
            async move {
                let response = response.await.map_err(|_| deadline_exceeded(limit))?;
                response
                    .map(Response::into_inner)
                    .map_err(|status| from_status(&status).error)
            }
        };
        self.try_addresses(lane, attempt, node_specific).await
    }

    /// Tries the peer's addresses in turn, starting at the lane's current one, until a node responds. `node_specific`
    /// returns true for a successful response that might differ at another node.
    async fn try_addresses<T, F>(
        &self,
        lane: usize,
        attempt: impl Fn(Arc<Connection>) -> F,
        node_specific: fn(&T) -> bool,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let lane = &self.lanes[lane];
        let first = lane.current.load(Ordering::Relaxed);
        let (mut failures, mut is_replaced) = (Vec::new(), !self.addresses.is_empty());
        let mut tls_action = None;
        for step in 0..self.addresses.len() {
            let index = (first + step) % self.addresses.len();
            let connection = self.connection(lane, index)?;
            // If the caller times out, this future is dropped, and the guard makes the next attempt use the next
            // address.
            let guard = FailoverGuard {
                lane,
                index,
                connection: connection.clone(),
                clock: &self.clock,
                armed: true,
            };
            let error = match attempt(connection).await {
                Ok(response) => {
                    if !node_specific(&response) {
                        guard.disarm();
                    }
                    return Ok(response);
                }
                Err(error) => error,
            };
            if error.reason() == Reason::TlsFailed {
                tls_action = Some(error.next_action().to_owned());
            } else if !matches!(
                error.reason(),
                Reason::PeerUnreachable | Reason::ConnectionLost | Reason::DeadlineExceeded | Reason::MoveUnconfirmed
            ) {
                if is_region_wide(&error) {
                    guard.disarm();
                }
                return Err(error);
            }
            is_replaced &= error.object_name() == OTHER_CLUSTER;
            failures.push(format!("{}: {}", self.addresses[index], error.message()));
        }
        // Waiting does not help if the peer was rebuilt.
        if is_replaced {
            let message = format!("another cluster runs at every address of region {}", self.peer);
            let error = Error::new(ErrorKind::FailedPrecondition, Reason::PeerNotFound, message);
            return Err(error.object(format!("peer {}", self.peer)));
        }
        Err(self.unreachable(failures, tls_action))
    }

    /// Makes a `Ship` call on the lane of the request's tablet.
    async fn send(&self, request: ShipRequest, timeout: Duration) -> Result<ShipResponse> {
        let attempt = |connection: Arc<Connection>| {
            let request = self.addressed(tonic::Request::new(request.clone()));
            async move {
                connection
                    .sender
                    .send(connection.client.clone(), request, timeout)
                    .await
            }
        };
        // R8: the receiving node compares against its own clock, which may be the incorrect one.
        let node_specific = |response: &ShipResponse| response.clock_ahead;
        self.try_addresses(self.lane(TabletId(request.tablet)), attempt, node_specific)
            .await
    }

    /// Names the target region and cluster in a request, so that any other rejects it (INV-45).
    fn addressed<T>(&self, mut request: tonic::Request<T>) -> tonic::Request<T> {
        request.metadata_mut().insert(TARGET_REGION, self.region.0.into());
        if let Some(Ok(id)) = self.cluster_id.as_deref().map(str::parse) {
            request.metadata_mut().insert(CLUSTER_ID, id);
        }
        request
    }

    /// Lists the failures of several addresses, because one may be down while another leads to the wrong cluster.
    /// `tls_action` is the next step if a handshake failed, which unlike an outage does not pass by itself.
    fn unreachable(&self, mut failures: Vec<String>, tls_action: Option<String>) -> Error {
        // Sorted, so that the message does not depend on which address was tried first.
        failures.sort();
        failures.truncate(FAILURES_SHOWN);
        let cause = if failures.is_empty() {
            "no address is registered".to_owned()
        } else {
            failures.join("; ")
        };
        let message = format!("no node of region {} is reachable; {cause}", self.peer);
        let (reason, action) = match &tls_action {
            Some(action) => (Reason::TlsFailed, &action[..]),
            None => (
                Reason::PeerUnreachable,
                "check the region and the network; to change its addresses, run: tidemark peer add",
            ),
        };
        Error::new(ErrorKind::Unavailable, reason, message)
            .object(format!("peer {}", self.peer))
            .action(action)
            .retry_after(Duration::from_millis(500))
    }
}

/// True if every node of the peer would return this error, because it concerns the request or comes from the tablet.
/// Any other error may be node-specific: a full disk, a memory limit or a network partition.
fn is_region_wide(error: &Error) -> bool {
    let of_request = matches!(
        error.kind(),
        ErrorKind::InvalidArgument | ErrorKind::NotFound | ErrorKind::AlreadyExists | ErrorKind::FailedPrecondition
    );
    of_request
        || matches!(
            error.reason(),
            Reason::QuarantineFull | Reason::TabletBehind | Reason::SyncPending
        )
}

#[async_trait]
impl PeerLink for RegionLink {
    async fn identify(&self, caller: RegionIdentity, query: FamilyQuery) -> Result<PeerIdentity> {
        let request = tidemark_proto::region::IdentifyRequest {
            from: Some(convert::wire_region(&caller)),
            fingerprints: query.fingerprints,
            linearizable: query.linearizable,
        };
        let exchange = |mut client: RegionClient<Channel>| {
            let request = request_with_timeout(request.clone(), IDENTIFY_TIMEOUT);
            async move { client.identify(request).await }
        };
        convert::identity(self.unary(IDENTIFY_TIMEOUT, exchange, |_| false).await?)
    }

    async fn release_table(&self, request: ReleaseTable) -> Result<()> {
        let request = convert::wire_release(&request);
        let exchange = |mut client: RegionClient<Channel>| {
            let request = self.addressed(request_with_timeout(request.clone(), RELEASE_TIMEOUT));
            async move { client.release_table(request).await }
        };
        self.unary(RELEASE_TIMEOUT, exchange, |_| false).await.map(|_| ())
    }

    async fn call(&self, from: RegionIdentity, call: PeerCall) -> Result<PeerReply> {
        self.call_on_lane(0, from, call).await
    }

    fn lane(&self, tablet: TabletId) -> usize {
        tablet.0 as usize % LANES
    }

    async fn call_on_lane(&self, lane: usize, from: RegionIdentity, call: PeerCall) -> Result<PeerReply> {
        let lane = if matches!(call, PeerCall::PollLeases(())) {
            LEASE_LANE
        } else {
            lane % LANES
        };
        let request = tidemark_proto::region::CallRequest {
            from: Some(convert::wire_region(&from)),
            peer_call: Some(call),
        };
        let exchange = |mut client: RegionClient<Channel>| {
            let request = self.addressed(request_with_timeout(request.clone(), CALL_TIMEOUT));
            async move { client.call(request).await }
        };
        known(self.unary_on(lane, CALL_TIMEOUT, exchange, |_| false).await?.peer_reply)
    }

    async fn ship(&self, ship: Ship, timeout: Duration) -> Result<Shipped> {
        self.send(convert::wire_ship(ship), timeout).await.map(convert::shipped)
    }

    async fn ship_copy(&self, entry_batch: ShipCopy, timeout: Duration) -> Result<()> {
        self.send(convert::wire_ship_copy(entry_batch), timeout)
            .await
            .map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::transport::tests::{Node, TIMEOUT, batch, east, identity};
    use tidemark_proto::region::region_server::RegionServer;
    use tidemark_runtime::SystemClock;
    use tokio_stream::wrappers::TcpListenerStream;

    #[tokio::test]
    async fn an_unreachable_region_is_unavailable_and_named_in_the_error() {
        let peer = PeerRecord {
            name: "west".into(),
            region: RegionId(2),
            addresses: vec!["127.0.0.1:1".into(), "127.0.0.1:2".into()],
            cluster_id: None,
        };
        let clients = RegionClients::new(identity(1), Dialer::system(), SystemClock::shared());
        let error = clients
            .link(&peer)
            .identify(east(), FamilyQuery::default())
            .await
            .unwrap_err();
        assert_eq!(
            (error.kind(), error.reason()),
            (ErrorKind::Unavailable, Reason::PeerUnreachable)
        );
        assert!(error.message().contains("west"), "{error}");
    }

    /// One node with a full disk or a wrong clock must not block batches that the other nodes would accept. An error
    /// that every node would return must not rotate the address.
    #[tokio::test]
    async fn a_node_specific_failure_advances_the_address() {
        let wrong_clock = ShipResponse {
            clock_ahead: true,
            ..ShipResponse::default()
        };
        let error = |kind, reason: Reason| Err(Error::new(kind, reason, "m"));
        let responses = [
            (Ok(wrong_clock), 1),
            (error(ErrorKind::StorageFull, Reason::DiskFull), 1),
            (error(ErrorKind::Busy, Reason::NodeBusy), 1),
            (error(ErrorKind::UnknownOutcome, Reason::UnknownOutcome), 1),
            (error(ErrorKind::Unavailable, Reason::QuarantineFull), 0),
            (error(ErrorKind::FailedPrecondition, Reason::LinkMissing), 0),
            (Ok(ShipResponse::default()), 0),
        ];
        for (response, expected_index) in responses {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let peer = PeerRecord {
                name: "west".into(),
                region: RegionId(2),
                // The second address is never contacted.
                addresses: vec![listener.local_addr().unwrap().to_string(), "127.0.0.1:1".into()],
                cluster_id: None,
            };
            let server = tonic::transport::Server::builder().add_service(RegionServer::new(Node(response.clone())));
            let serving = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
            let link = RegionLink::new(&peer, 0, Dialer::system(), SystemClock::shared());
            // Concurrent failures advance the lane only once.
            let shipped = futures::future::join_all((0..3).map(|_| link.ship(batch(1, 2, 0), TIMEOUT))).await;
            for shipped in shipped {
                assert_eq!(
                    shipped.map_err(|error| error.reason()),
                    response.clone().map(convert::shipped).map_err(|error| error.reason())
                );
            }
            assert_eq!(
                link.lanes[0].current.load(Ordering::Relaxed),
                expected_index,
                "{response:?}"
            );
            serving.abort();
        }
    }

    /// A caller may give up before the per-address timeout. Without the guard, its next attempt would hang at the same
    /// address.
    #[tokio::test]
    async fn a_cancelled_request_advances_the_address() {
        // These listeners accept connections but never respond.
        let unresponsive: Vec<_> = (0..2)
            .map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap())
            .collect();
        let peer = PeerRecord {
            name: "west".into(),
            region: RegionId(2),
            addresses: unresponsive
                .iter()
                .map(|l| l.local_addr().unwrap().to_string())
                .collect(),
            cluster_id: None,
        };
        let link = RegionLink::new(&peer, 0, tidemark_proto::Dialer::system(), SystemClock::shared());
        let current = || link.lanes[0].current.load(Ordering::Relaxed);
        for next in [1, 0] {
            let request = link.identify(east(), FamilyQuery::default());
            assert!(tokio::time::timeout(Duration::from_millis(200), request).await.is_err());
            assert_eq!(current(), next);
        }
    }
}
