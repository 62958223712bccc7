//! [`NodeClients`]: gRPC clients for the other nodes of this region. Also the Raft transport and the catalog's
//! forwarder.
//!
//! Connections are opened lazily and cached per node. Small Raft messages, large Raft messages, bulk transfers and
//! forwarded public requests each use their own connection, so that a heartbeat never queues behind a snapshot or a
//! large batch. So do the node's coalesced heartbeats, whose connection runs on the thread that sends them (INV-195).

mod address;
mod erase;
mod scrub;

use crate::convert::{clock, quarantine};
use crate::internode::generation::Generations;
use crate::internode::raft_stream::{RaftStream, SendError, is_one_way, is_snapshot};
use crate::internode::round_trips::RoundTrips;
use crate::node_info::NodeIdentity;
use crate::rpc::channel::{CONNECT_TIMEOUT, MESSAGE_BYTES_MAX, channel, data_client};
use crate::rpc::errors::{deadline_exceeded, from_status, from_wire, is_ours, name_node, never_sent};
use address::AddressState;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, RegionId, Result, TableSchema, TabletId};
use tidemark_catalog::{Catalog, CatalogForward, NodeRecord, VersionGate};
use tidemark_consensus::{MessageKind, RaftMessage, Transport, TransportError};
use tidemark_control::Pong;
use tidemark_proto::Dialer;
use tidemark_proto::internal::{self as wire, internode_client::InternodeClient};
use tidemark_proto::v1::cluster_client::ClusterClient;
use tidemark_proto::v1::data_client::DataClient;
use tidemark_replication::call::known;
use tidemark_replication::{NodeReport, TabletCall, TabletReply};
use tidemark_runtime::SharedClock;
use tidemark_tablet::{Discarded, QuarantinePage, StreamId};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// Timeout of a ping, besides two of the node's recent round trips.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// Until then, a late response still tells the round trip, and so extends the timeout of the next pings.
const LATE_PING_TIMEOUT: Duration = Duration::from_secs(6);
/// Timeout of a status report, which is built from memory. This and the catalog's add the slack.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a proposal at a leader. Longer than the tablet's own timeout (10 s), so that the tablet's error arrives.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(12);
/// Timeout of a replication call, which may scan before it proposes. Shorter than the timeout of the peer that waits
/// for it.
const TABLET_CALL_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout of a forwarded catalog command. Short, because the catalog retries the command, at a new leader if
/// necessary.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for fetching the catalog's voters. A running node responds immediately. A starting node accepts the
/// connection before it serves requests, and is worth waiting for because it may hold the catalog. A powered-off host
/// costs only the connect timeout of one second.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(5);
/// Larger Raft messages, mainly those with entries, use a separate stream, so that a heartbeat never queues behind one.
const SMALL_BYTES_MAX: usize = 512;

/// Clients for the other nodes of this region.
pub struct NodeClients {
    identity: NodeIdentity,
    dialer: Dialer,
    version_gate: Arc<VersionGate>,
    generations: Generations,
    /// The addresses from the settings, which are needed to reach the catalog in the first place.
    seeds: BTreeMap<NodeId, String>,
    catalog: OnceLock<Catalog>,
    nodes: Mutex<BTreeMap<NodeId, Arc<NodeChannels>>>,
    heartbeat_streams: Mutex<BTreeMap<NodeId, HeartbeatStream>>,
    clock: SharedClock,
    round_trips: Arc<RoundTrips>,
    address_states: Mutex<BTreeMap<NodeId, AddressState>>,
    /// The addresses of nodes that the catalog does not list yet.
    unlisted: Mutex<BTreeMap<NodeId, String>>,
    fatal_rejection: watch::Sender<Option<Error>>,
}

/// Where a node's connections lead. They are replaced when it changes.
#[derive(PartialEq, Eq)]
struct Destination {
    address: String,
    /// See [`Dialer::revision`].
    dialer_revision: u64,
    /// See [`Dialer::address_revision`].
    address_revision: u64,
}

/// Kept apart from [`NodeChannels`], because a channel runs on the executor that creates it.
struct HeartbeatStream {
    destination: Destination,
    stream: RaftStream,
}

struct NodeChannels {
    destination: Destination,
    /// Shares its connection with `small`.
    ping: Channel,
    small: RaftStream,
    large: RaftStream,
    /// Shares its connection with `bulk`.
    snapshots: RaftStream,
    bulk: Channel,
    data: Channel,
}

impl NodeChannels {
    fn new(dialer: &Dialer, destination: Destination) -> Result<NodeChannels> {
        let channel = || channel(dialer, &destination.address);
        let (ping, bulk) = (channel()?, channel()?);
        Ok(NodeChannels {
            small: raft_stream(ping.clone()),
            large: raft_stream(channel()?),
            ping,
            snapshots: raft_stream(bulk.clone()),
            bulk,
            data: channel()?,
            destination,
        })
    }
}

fn raft_stream(channel: Channel) -> RaftStream {
    RaftStream::new(with_size_limits(InternodeClient::new(channel)))
}

impl NodeClients {
    /// Creates the clients without connecting. `seeds` are the configured addresses.
    pub fn new(
        identity: NodeIdentity,
        seeds: BTreeMap<NodeId, String>,
        dialer: Dialer,
        version_gate: Arc<VersionGate>,
        generations: Generations,
        clock: SharedClock,
    ) -> Arc<NodeClients> {
        Arc::new(NodeClients {
            identity,
            dialer,
            version_gate,
            generations,
            seeds,
            catalog: OnceLock::new(),
            nodes: Mutex::default(),
            heartbeat_streams: Mutex::default(),
            clock,
            round_trips: Arc::default(),
            address_states: Mutex::default(),
            unlisted: Mutex::default(),
            fatal_rejection: watch::Sender::new(None),
        })
    }

    /// The cluster version of this node's data, which every request names.
    pub fn version_gate(&self) -> &Arc<VersionGate> {
        &self.version_gate
    }

    /// The generations that requests name.
    pub fn generations(&self) -> &Generations {
        &self.generations
    }

    /// The dialer that opens the connections.
    pub fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Records an error that permanently excludes this node from the region: its ID belongs to another incarnation
    /// (`NODE_ID_IN_USE`), it was removed (`NODE_REMOVED`), its directory is an old copy (`NODE_ROLLED_BACK`), or it
    /// bootstrapped a second catalog (`CATALOG_MISMATCH`). Other errors are ignored.
    pub fn note_rejection(&self, error: &Error) {
        note_rejection(&self.fatal_rejection, error);
    }

    /// The error that [`Self::note_rejection`] has recorded.
    pub fn rejection(&self) -> Option<Error> {
        self.fatal_rejection.borrow().clone()
    }

    /// Resolves with the error once [`Self::note_rejection`] has recorded one. The node can never join and should exit.
    pub async fn fatal_rejection(&self) -> Error {
        let mut fatal_rejection = self.fatal_rejection.subscribe();
        let noted = fatal_rejection
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|noted| noted.clone());
        match noted {
            Some(error) => error,
            None => std::future::pending().await,
        }
    }

    /// Makes the catalog the primary source of node addresses, ahead of the seeds. Only the first call has an effect.
    pub fn follow(&self, catalog: Catalog) {
        let _ = self.catalog.set(catalog);
    }

    /// Closes the connections to removed nodes, and drops what is known of their addresses.
    pub fn forget(&self, removed: &BTreeSet<NodeId>) {
        self.nodes.lock().retain(|node, _| !removed.contains(node));
        self.heartbeat_streams.lock().retain(|node, _| !removed.contains(node));
        for node in removed {
            self.round_trips.forget(*node);
        }
        self.generations.forget(removed);
        self.address_states.lock().retain(|node, _| !removed.contains(node));
    }

    /// A client for a node's public `Data` service, used to forward requests.
    pub fn data(&self, node: NodeId) -> Result<DataClient<Channel>> {
        self.data_channel(node).map(data_client)
    }

    /// The channel on which requests for data are forwarded to a node.
    pub(crate) fn data_channel(&self, node: NodeId) -> Result<Channel> {
        Ok(self.channels(node)?.data.clone())
    }

    /// A client for a node's public `Cluster` service, used to forward requests.
    pub fn cluster(&self, node: NodeId) -> Result<ClusterClient<Channel>> {
        Ok(ClusterClient::new(self.channels(node)?.data.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// See [`Transport::slack`].
    pub fn slack(&self) -> Duration {
        self.round_trips.slack()
    }

    /// The fastest of the recent pings to each node that responds.
    pub fn round_trips(&self) -> BTreeMap<NodeId, Duration> {
        self.round_trips.fastest()
    }

    /// Pings a node. The timeout is a second, and longer if the node's recent pings were slow.
    ///
    /// If the catalog and the settings have different addresses for the node, a ping goes to the alternative address
    /// after several failures. If that succeeds, all traffic switches to it. This is needed when a majority of nodes
    /// has moved, because the catalog then has no quorum to record the new addresses.
    pub async fn ping(&self, node: NodeId) -> Result<Pong> {
        let alternative = self.alternative(node);
        let channel = match &alternative {
            Some(address) => channel(&self.dialer, address)?,
            None => self.channels(node)?.ping.clone(),
        };
        let timeout = PING_TIMEOUT + 2 * self.round_trips.slowest(node);
        let response = match tokio::time::timeout(timeout, self.spawn_ping(node, channel)).await {
            Ok(Ok(response)) => response,
            _ => Err(deadline_exceeded(timeout)),
        };
        self.record_ping(node, alternative, response.as_ref().map(|pong| &pong.address[..]));
        let pong = response.inspect_err(|error| self.note_rejection(error))?;
        let leading = pong.leading.into_iter().map(crate::convert::pong::leading);
        Ok(Pong {
            version: pong.version,
            now_ms: pong.now_ms,
            clock_state: clock::state(pong.clock_state),
            tablets: pong.tablets,
            disk_used_bytes: pong.disk_used_bytes,
            disk_free_bytes: pong.disk_free_bytes,
            error: pong.error,
            leading: leading.collect(),
            disk_low: pong.disk_low,
            health: crate::convert::pong::health(pong.health.unwrap_or_default()),
            damaged: pong.damaged.into_iter().map(TabletId).collect(),
            catching_up: pong.catching_up.into_iter().map(TabletId).collect(),
        })
    }

    /// Sends a ping, and records its round trip even if the caller has stopped waiting.
    fn spawn_ping(&self, node: NodeId, channel: Channel) -> JoinHandle<Result<wire::PingResponse>> {
        let request = wire::PingRequest {
            header: self.header(node),
        };
        let mut client = with_size_limits(InternodeClient::new(channel));
        let clock = self.clock.clone();
        let round_trips = self.round_trips.clone();
        tokio::spawn(async move {
            let sent_at = clock.monotonic();
            let response = call_with_timeout(node, LATE_PING_TIMEOUT, client.ping(request)).await;
            match &response {
                Ok(_) => round_trips.record(node, clock.monotonic().saturating_sub(sent_at)),
                Err(_) => round_trips.forget(node),
            }
            response
        })
    }

    /// Fetches what each table has received on a node lately.
    pub async fn activity(&self, node: NodeId) -> Result<wire::ActivityResponse> {
        let header = self.header(node);
        let mut client = self.bulk_client(node)?;
        call_with_timeout(
            node,
            REPORT_TIMEOUT + self.slack(),
            client.activity(wire::ActivityRequest { header }),
        )
        .await
    }

    /// Fetches a node's replication report.
    pub async fn replication_report(&self, node: NodeId) -> Result<NodeReport> {
        let request = wire::ReplicationReportRequest {
            header: self.header(node),
        };
        let mut client = self.bulk_client(node)?;
        call_with_timeout(node, REPORT_TIMEOUT + self.slack(), client.replication_report(request)).await
    }

    /// Runs a replication call at the presumed leader of a tablet.
    pub async fn call_tablet(&self, node: NodeId, tablet: TabletId, call: TabletCall) -> Result<TabletReply> {
        let request = wire::CallTabletRequest {
            header: self.header(node),
            tablet: tablet.0,
            tablet_call: Some(call),
        };
        let mut client = self.bulk_client(node)?;
        let response = call_with_timeout(node, TABLET_CALL_TIMEOUT, client.call_tablet(request)).await?;
        known(response.tablet_reply)
    }

    /// Sends row entries from a peer region to the presumed leader of a tablet.
    pub async fn apply_remote(&self, node: NodeId, tablet: TabletId, command: Bytes) -> Result<Bytes> {
        let request = wire::ApplyRemoteRequest {
            header: self.header(node),
            tablet: tablet.0,
            command,
        };
        let mut client = self.bulk_client(node)?;
        Ok(call_with_timeout(node, PROPOSE_TIMEOUT, client.apply_remote(request))
            .await?
            .response)
    }

    /// Sets a tablet's schema at its presumed leader.
    pub async fn set_schema(&self, node: NodeId, tablet: TabletId, schema: Arc<TableSchema>) -> Result<()> {
        let request = wire::SetSchemaRequest {
            header: self.header(node),
            tablet: tablet.0,
            schema: tidemark_records::schema::encode(&schema).into(),
        };
        let mut client = self.bulk_client(node)?;
        call_with_timeout(node, PROPOSE_TIMEOUT, client.set_schema(request))
            .await
            .map(|_| ())
    }

    /// Lists the quarantine of a node's replica, for one origin region or for all.
    pub async fn quarantine(
        &self,
        node: NodeId,
        tablet: TabletId,
        region: Option<RegionId>,
        limit: usize,
    ) -> Result<QuarantinePage> {
        let request = wire::QuarantineRequest {
            header: self.header(node),
            tablet: tablet.0,
            region: region.map_or(0, |region| u32::from(region.0)),
            limit: u32::try_from(limit).unwrap_or(u32::MAX),
        };
        let mut client = self.bulk_client(node)?;
        quarantine::page_from(call_with_timeout(node, REPORT_TIMEOUT + self.slack(), client.quarantine(request)).await?)
    }

    /// Discards quarantined records at a tablet's presumed leader. An empty `record_ids` discards all records from
    /// `region`.
    pub async fn discard_quarantine(
        &self,
        node: NodeId,
        tablet: TabletId,
        region: RegionId,
        record_ids: &[(StreamId, u64)],
    ) -> Result<Discarded> {
        let record_ids = record_ids
            .iter()
            .map(|(stream, seq)| quarantine::wire_record_id(*stream, *seq));
        let request = wire::DiscardQuarantineRequest {
            header: self.header(node),
            tablet: tablet.0,
            region: u32::from(region.0),
            record_ids: record_ids.collect(),
        };
        let mut client = self.bulk_client(node)?;
        let done = call_with_timeout(node, PROPOSE_TIMEOUT, client.discard_quarantine(request)).await?;
        Ok(Discarded {
            entries: done.entries,
            rows: done.rows,
            bytes: done.bytes,
        })
    }

    pub(super) fn header(&self, to: NodeId) -> Option<wire::RequestHeader> {
        Some(wire::RequestHeader {
            cluster: self.identity.cluster.clone(),
            from: self.identity.node.0,
            to: to.0,
            from_incarnation: self.identity.incarnation.clone(),
            to_incarnation: self.record(to, |record| record.incarnation.clone()).unwrap_or_default(),
            region: self.identity.region.0.into(),
            from_address: self.identity.address.clone(),
            cluster_version: self.version_gate.version().0,
            catalog_id: self.catalog.get().and_then(Catalog::id).unwrap_or_default(),
            ..self.generations.header(to)
        })
    }

    pub(super) fn bulk_client(&self, node: NodeId) -> Result<InternodeClient<Channel>> {
        self.client(node, |channels| channels.bulk.clone())
    }

    fn client(&self, node: NodeId, pick: impl Fn(&NodeChannels) -> Channel) -> Result<InternodeClient<Channel>> {
        Ok(with_size_limits(InternodeClient::new(pick(&*self.channels(node)?))))
    }

    fn destination(&self, node: NodeId) -> Result<Destination> {
        let address = self.address(node).ok_or_else(|| {
            let delay = Duration::from_millis(500);
            Error::unavailable(
                Reason::ObjectNotFound,
                format!("the address of {node} is unknown"),
                delay,
            )
        })?;
        Ok(Destination {
            dialer_revision: self.dialer.revision(),
            address_revision: self.dialer.address_revision(&address),
            address,
        })
    }

    fn heartbeat_stream(&self, node: NodeId) -> Result<RaftStream> {
        let destination = self.destination(node)?;
        let mut streams = self.heartbeat_streams.lock();
        match streams.get(&node) {
            Some(open) if open.destination == destination => Ok(open.stream.clone()),
            _ => {
                let stream = raft_stream(channel(&self.dialer, &destination.address)?);
                let open = HeartbeatStream {
                    destination,
                    stream: stream.clone(),
                };
                streams.insert(node, open);
                Ok(stream)
            }
        }
    }

    fn stream_for(&self, node: NodeId, message: &RaftMessage) -> Result<RaftStream> {
        if message.kind == MessageKind::CoalescedHeartbeat {
            return self.heartbeat_stream(node);
        }
        let channels = self.channels(node)?;
        Ok(match message.kind {
            kind if is_snapshot(kind) => channels.snapshots.clone(),
            kind if is_priority(kind, message.body.len()) => channels.small.clone(),
            _ => channels.large.clone(),
        })
    }

    fn channels(&self, node: NodeId) -> Result<Arc<NodeChannels>> {
        let destination = self.destination(node)?;
        let mut nodes = self.nodes.lock();
        match nodes.get(&node) {
            Some(channels) if channels.destination == destination => Ok(channels.clone()),
            _ => {
                let channels = Arc::new(NodeChannels::new(&self.dialer, destination)?);
                nodes.insert(node, channels.clone());
                Ok(channels)
            }
        }
    }

    /// Reads from a node's catalog record.
    fn record<T>(&self, node: NodeId, pick: impl Fn(&NodeRecord) -> T) -> Option<T> {
        let view = self.catalog.get()?.view();
        view.nodes.get(&node).map(pick)
    }
}

impl Transport for NodeClients {
    fn send(
        &self,
        target: NodeId,
        message: RaftMessage,
        timeout: Duration,
    ) -> BoxFuture<'static, std::result::Result<Bytes, TransportError>> {
        let (group, kind) = (message.group.0, message.kind);
        let stream = self.stream_for(target, &message);
        let request = wire::RaftRequest {
            header: self.header(target),
            group,
            kind: u32::from(message.kind.code()),
            body: message.body,
            // A message on a stream cannot be cancelled like a unary RPC, so the receiver needs the timeout.
            timeout_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX),
            ..wire::RaftRequest::default()
        };
        let fatal_rejection = self.fatal_rejection.clone();
        Box::pin(async move {
            let stream = stream.map_err(|error| TransportError::Unreachable(error.to_string()))?;
            if is_one_way(kind) {
                stream.notify(request);
                return Ok(Bytes::new());
            }
            match stream.send(request, timeout).await {
                Ok(response) if response.error.is_empty() => Ok(response.body),
                Ok(response) => Err(rejection_error(&fatal_rejection, &response.error)),
                Err(SendError::Broken(status)) => Err(stream_error(&fatal_rejection, &status)),
                Err(SendError::Timeout) => Err(TransportError::Timeout),
            }
        })
    }

    fn slack(&self) -> Duration {
        self.round_trips.slack()
    }
}

/// True if a message uses the heartbeat stream, bypassing messages with entries.
fn is_priority(kind: MessageKind, bytes: usize) -> bool {
    // Reads block on a vote check, so it has priority however many groups it covers.
    kind == MessageKind::VoteCheck || bytes <= SMALL_BYTES_MAX
}

/// Decodes the error that the other node returned for a Raft message.
fn rejection_error(fatal_rejection: &watch::Sender<Option<Error>>, encoded: &[u8]) -> TransportError {
    let error = match tidemark_proto::v1::Error::decode(encoded) {
        Ok(error) => from_wire(&error),
        Err(malformed) => return TransportError::Rejected(format!("cannot decode the node's error: {malformed}")),
    };
    note_rejection(fatal_rejection, &error);
    TransportError::Rejected(error.message().to_owned())
}

fn stream_error(fatal_rejection: &watch::Sender<Option<Error>>, status: &Status) -> TransportError {
    note_rejection(fatal_rejection, &from_status(status).error);
    transport_error(status)
}

pub(super) fn with_size_limits(client: InternodeClient<Channel>) -> InternodeClient<Channel> {
    client
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

impl CatalogForward for NodeClients {
    fn propose_at(&self, leader: NodeId, command: Bytes) -> BoxFuture<'static, Result<Bytes>> {
        let client = self.client(leader, |channels| channels.bulk.clone());
        let request = wire::ProposeCatalogRequest {
            header: self.header(leader),
            command,
        };
        let timeout = CATALOG_TIMEOUT + self.slack();
        let fatal_rejection = self.fatal_rejection.clone();
        Box::pin(async move {
            let mut client = client?;
            let response = call_with_timeout(leader, timeout, client.propose_catalog(request)).await;
            let _ = response
                .as_ref()
                .inspect_err(|error| note_rejection(&fatal_rejection, error));
            response
                .map(|response| response.response)
                .map_err(|error| match error.kind() {
                    ErrorKind::DeadlineExceeded => Error::new(
                        ErrorKind::UnknownOutcome,
                        Reason::Interrupted,
                        format!("the request to {leader} timed out"),
                    ),
                    // Another node now has the leader's address. A retry may succeed once the catalog or a ping
                    // corrects it. If this node was removed, its client must retry at another one.
                    _ if [Reason::WrongNode, Reason::NodeRemoved, Reason::NodeRolledBack].contains(&error.reason()) => {
                        Error::unavailable(Reason::WrongNode, error.message(), Duration::from_millis(500))
                    }
                    _ => error,
                })
        })
    }

    fn voters_at(&self, node: NodeId) -> BoxFuture<'static, Result<BTreeSet<NodeId>>> {
        let client = self.client(node, |channels| channels.ping.clone());
        let request = wire::PingRequest {
            header: self.header(node),
        };
        let fatal_rejection = self.fatal_rejection.clone();
        Box::pin(async move {
            let mut client = client?;
            let pong = call_with_timeout(node, VOTERS_TIMEOUT, client.ping(request))
                .await
                .inspect_err(|error| note_rejection(&fatal_rejection, error))?;
            // An empty list from a node that has the catalog would count towards bootstrapping a second one.
            if pong.catalog_loading {
                let message = format!("{node} has a catalog but has not loaded its voters yet");
                return Err(Error::new(ErrorKind::Unavailable, Reason::CatalogLoading, message));
            }
            Ok(pong.catalog_voters.into_iter().map(NodeId).collect())
        })
    }

    fn is_rejected(&self) -> bool {
        self.fatal_rejection.borrow().is_some()
    }
}

/// Awaits an RPC with a timeout and converts its error.
pub(super) async fn call_with_timeout<T>(
    node: NodeId,
    limit: Duration,
    rpc: impl Future<Output = std::result::Result<Response<T>, Status>>,
) -> Result<T> {
    // Allow at least the connect timeout, so that a failure to connect is reported as such.
    match tokio::time::timeout(limit.max(CONNECT_TIMEOUT), rpc).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(name_node(from_status(&status).error, node)),
        Err(_) => Err(deadline_exceeded(limit)),
    }
}

fn note_rejection(fatal_rejection: &watch::Sender<Option<Error>>, error: &Error) {
    if matches!(
        error.reason(),
        Reason::NodeIdInUse | Reason::NodeRemoved | Reason::NodeRolledBack | Reason::CatalogMismatch
    ) {
        // INV-95: no other rejection hides a removal, which the node must record.
        fatal_rejection.send_modify(|noted| {
            if noted.as_ref().is_none_or(|noted| noted.reason() != Reason::NodeRemoved) {
                *noted = Some(error.clone());
            }
        });
    }
}

fn transport_error(status: &Status) -> TransportError {
    if never_sent(status) {
        return TransportError::Unreachable(status.message().to_owned());
    }
    match status.code() {
        _ if is_ours(status) => TransportError::Rejected(status.message().to_owned()),
        Code::DeadlineExceeded | Code::Cancelled => TransportError::Timeout,
        Code::Unimplemented | Code::ResourceExhausted | Code::OutOfRange => {
            TransportError::Rejected(status.to_string())
        }
        _ => TransportError::Unreachable(status.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::errors::to_status;

    #[test]
    fn a_large_vote_check_uses_the_priority_stream() {
        let large = 100 * SMALL_BYTES_MAX;
        assert!(is_priority(MessageKind::VoteCheck, large));
        assert!(is_priority(MessageKind::Append, SMALL_BYTES_MAX) && !is_priority(MessageKind::Append, large));
    }

    #[test]
    fn transport_errors_distinguish_rejection_from_unreachability() {
        let rejected = to_status(&Error::internal("no such group"), None);
        assert!(matches!(transport_error(&rejected), TransportError::Rejected(_)));
        let lost = Status::unavailable("connection reset");
        assert!(matches!(transport_error(&lost), TransportError::Unreachable(_)));
        assert_eq!(
            transport_error(&Status::cancelled("Timeout expired")),
            TransportError::Timeout
        );
        assert!(matches!(
            transport_error(&Status::unimplemented("")),
            TransportError::Rejected(_)
        ));
    }
}
