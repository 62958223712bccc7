//! The way to the other nodes of this region: Raft messages, pings, reports, and what must be done at a leader.
//!
//! Connections are made when they are first used and kept per node. Raft messages, bulk transfers and forwarded public
//! requests have connections of their own, so that a heartbeat never waits behind a snapshot or a large batch.

use crate::admin::quarantine;
use crate::context::{LeadingGroup, NodeIdentity, Pong};
use crate::internode::raft_stream::{Lost, RaftStream};
use crate::rpc::channel::{CONNECT_LIMIT, MESSAGE_BYTES_MAX, channel};
use crate::rpc::errors::{DOMAIN, from_status, from_wire, never_sent};
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, GroupId, NodeId, Reason, RegionId, Result, TableSchema, TabletId};
use tidemark_catalog::{Catalog, CatalogForward, NodeRecord};
use tidemark_consensus::{MessageKind, RaftMessage, Transport, TransportError};
use tidemark_proto::Dialer;
use tidemark_proto::internal::{self as wire, internode_client::InternodeClient};
use tidemark_proto::v1::data_client::DataClient;
use tidemark_replication::NodeReport;
use tidemark_tablet::{Discarded, QuarantinePage, StreamId};
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use tonic_types::StatusExt;

/// A ping is for liveness: later than that is as good as not.
const PING_LIMIT: Duration = Duration::from_secs(1);
/// A report is gathered from memory.
const REPORT_LIMIT: Duration = Duration::from_secs(2);
/// A proposal at a leader: above the time-outs of the tablet (10 s), so that its own answer arrives.
const PROPOSE_LIMIT: Duration = Duration::from_secs(12);
/// A catalog command at its leader. Short, because the catalog sends the same command again, to another leader if need be.
const CATALOG_LIMIT: Duration = Duration::from_secs(3);
/// Who votes on the catalog is answered at once by a node that serves. One that is starting takes the connection before it does, and is
/// the one to wait for: it may have the catalog. A host that is off costs a second, the limit of a connection.
const VOTERS_LIMIT: Duration = Duration::from_secs(5);
/// Pings in a row without an answer after which a node is looked for elsewhere. One alone is a busy machine's; and two ways to spell one
/// address look like two places, between which all connections would be made anew each time.
const MISSED_PINGS: u32 = 3;
/// Larger Raft messages, those with entries above all, have a line of their own: a heartbeat never waits behind one.
const SMALL_BYTES_MAX: usize = 512;

/// Connections to the nodes of this region.
pub struct NodeClients {
    identity: NodeIdentity,
    dialer: Dialer,
    /// Addresses from the settings: the catalog itself must be reached before it can be asked.
    seeds: BTreeMap<NodeId, String>,
    catalog: OnceLock<Catalog>,
    nodes: Mutex<BTreeMap<NodeId, NodeChannels>>,
    places: Mutex<BTreeMap<NodeId, Place>>,
    disowned: watch::Sender<Option<Error>>,
}

/// What pings have shown about where a node is.
#[derive(Default)]
struct Place {
    /// So many in a row had no answer, where the node is believed to be.
    missed: u32,
    /// The node answered at its address in the settings and not at this one, which the catalog has. A newer one is right again.
    left: Option<String>,
}

#[derive(Clone)]
struct NodeChannels {
    address: String,
    /// Of the first connection, for what is small.
    ping: Channel,
    small: RaftStream,
    large: RaftStream,
    bulk: Channel,
    data: Channel,
}

impl NodeChannels {
    fn new(dialer: &Dialer, address: String) -> Result<NodeChannels> {
        let channel = || channel(dialer, &address);
        let line = |channel: Channel| RaftStream::new(sized(InternodeClient::new(channel)));
        let ping = channel()?;
        Ok(NodeChannels {
            small: line(ping.clone()),
            large: line(channel()?),
            ping,
            bulk: channel()?,
            data: channel()?,
            address,
        })
    }
}

impl NodeClients {
    /// No connection yet. `seeds` are the configured addresses.
    pub fn new(identity: NodeIdentity, seeds: BTreeMap<NodeId, String>, dialer: Dialer) -> Arc<NodeClients> {
        Arc::new(NodeClients {
            identity,
            dialer,
            seeds,
            catalog: OnceLock::new(),
            nodes: Mutex::default(),
            places: Mutex::default(),
            disowned: watch::Sender::new(None),
        })
    }

    /// The way that connections are made.
    pub fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Notes an error that says that this node's number belongs to another incarnation (`NODE_ID_IN_USE`), or that it has founded a
    /// catalog where there was one (`CATALOG_MISMATCH`); others are ignored.
    pub fn note_rejection(&self, error: &Error) {
        note_rejection(&self.disowned, error);
    }

    /// Returns when a neighbour or the catalog has said such a thing: this node can never take part and should end.
    pub async fn disowned(&self) -> Error {
        let mut disowned = self.disowned.subscribe();
        let noted = disowned
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|noted| noted.clone());
        match noted {
            Some(error) => error,
            None => std::future::pending().await,
        }
    }

    /// From now on addresses come from the catalog, where it knows better than the settings. Only the first call counts.
    pub fn follow(&self, catalog: Catalog) {
        let _ = self.catalog.set(catalog);
    }

    /// A client of a node's public data service, for requests that are passed on.
    pub fn data(&self, node: NodeId) -> Result<DataClient<Channel>> {
        let client = DataClient::new(self.channels(node)?.data);
        Ok(client
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Asks a node how it is. At most one second.
    ///
    /// After some pings without an answer the next one goes to the node's other address, if the catalog and the settings differ. Where
    /// it answers, everything else is sent from then on: if most nodes have moved, no catalog can say where to.
    pub async fn ping(&self, node: NodeId) -> Result<Pong> {
        let elsewhere = self.elsewhere(node);
        let channel = match &elsewhere {
            Some(address) => channel(&self.dialer, address)?,
            None => self.channels(node)?.ping,
        };
        let request = wire::PingRequest {
            hello: self.hello(node),
        };
        let mut client = sized(InternodeClient::new(channel));
        let answer = within(PING_LIMIT, client.ping(request)).await;
        self.note_place(node, elsewhere, answer.is_ok());
        let pong = answer?;
        let leading = pong.leading.into_iter().map(|leading| LeadingGroup {
            group: GroupId(leading.group),
            term: leading.term,
            disk_bytes: leading.disk_bytes,
            error: leading.error,
        });
        Ok(Pong {
            version: pong.version,
            now_ms: pong.now_ms,
            tablets: pong.tablets,
            disk_used_bytes: pong.disk_used_bytes,
            disk_free_bytes: pong.disk_free_bytes,
            error: pong.error,
            leading: leading.collect(),
        })
    }

    /// A node's replication report.
    pub async fn streams(&self, node: NodeId) -> Result<NodeReport> {
        let request = wire::StreamsRequest {
            hello: self.hello(node),
        };
        let mut client = self.client(node, |channels| channels.bulk.clone())?;
        let response = within(REPORT_LIMIT, client.streams(request)).await?;
        NodeReport::decode(&response.report)
    }

    /// Hands remote facts to a node that should lead the tablet.
    pub async fn apply_remote(&self, node: NodeId, tablet: TabletId, command: Bytes) -> Result<Bytes> {
        let request = wire::ApplyRemoteRequest {
            hello: self.hello(node),
            tablet: tablet.0,
            command,
        };
        let mut client = self.client(node, |channels| channels.bulk.clone())?;
        Ok(within(PROPOSE_LIMIT, client.apply_remote(request)).await?.response)
    }

    /// Sets a tablet's schema at a node that should lead it.
    pub async fn set_schema(
        &self,
        node: NodeId,
        tablet: TabletId,
        schema: Arc<TableSchema>,
        require_empty: bool,
    ) -> Result<()> {
        let request = wire::SetSchemaRequest {
            hello: self.hello(node),
            tablet: tablet.0,
            schema: schema.encode().into(),
            require_empty,
        };
        let mut client = self.client(node, |channels| channels.bulk.clone())?;
        within(PROPOSE_LIMIT, client.set_schema(request)).await.map(|_| ())
    }

    /// What waits in the quarantine of a node's replica: of one region's streams, or of all.
    pub async fn quarantine(
        &self,
        node: NodeId,
        tablet: TabletId,
        region: Option<RegionId>,
        limit: usize,
    ) -> Result<QuarantinePage> {
        let request = wire::QuarantineRequest {
            hello: self.hello(node),
            tablet: tablet.0,
            region: region.map_or(0, |region| u32::from(region.0)),
            limit: u32::try_from(limit).unwrap_or(u32::MAX),
        };
        let mut client = self.client(node, |channels| channels.bulk.clone())?;
        quarantine::page_from(within(REPORT_LIMIT, client.quarantine(request)).await?)
    }

    /// Gives up what waits in the quarantine of a tablet, at a node that should lead it. No place = all of that region.
    pub async fn discard_quarantine(
        &self,
        node: NodeId,
        tablet: TabletId,
        region: RegionId,
        places: &[(StreamId, u64)],
    ) -> Result<Discarded> {
        let places = places.iter().map(|(stream, seq)| quarantine::wire_place(*stream, *seq));
        let request = wire::DiscardQuarantineRequest {
            hello: self.hello(node),
            tablet: tablet.0,
            region: u32::from(region.0),
            places: places.collect(),
        };
        let mut client = self.client(node, |channels| channels.bulk.clone())?;
        let done = within(PROPOSE_LIMIT, client.discard_quarantine(request)).await?;
        Ok(Discarded {
            entries: done.entries,
            rows: done.rows,
            bytes: done.bytes,
        })
    }

    fn hello(&self, to: NodeId) -> Option<wire::Hello> {
        Some(wire::Hello {
            cluster: self.identity.cluster.clone(),
            from: self.identity.node.0,
            to: to.0,
            from_incarnation: self.identity.incarnation.clone(),
            to_incarnation: self.record(to, |record| record.incarnation.clone()).unwrap_or_default(),
            region: self.identity.region.0.into(),
        })
    }

    fn client(&self, node: NodeId, pick: impl Fn(&NodeChannels) -> Channel) -> Result<InternodeClient<Channel>> {
        Ok(sized(InternodeClient::new(pick(&self.channels(node)?))))
    }

    fn channels(&self, node: NodeId) -> Result<NodeChannels> {
        let address = self.address(node).ok_or_else(|| {
            let delay = Duration::from_millis(500);
            Error::unavailable(
                Reason::NodeNotFound,
                format!("the address of {node} is not known here"),
                delay,
            )
        })?;
        let mut nodes = self.nodes.lock();
        match nodes.get(&node) {
            Some(channels) if channels.address == address => Ok(channels.clone()),
            _ => {
                let channels = NodeChannels::new(&self.dialer, address)?;
                nodes.insert(node, channels.clone());
                Ok(channels)
            }
        }
    }

    /// Where a node is believed to be.
    fn address(&self, node: NodeId) -> Option<String> {
        let registered = self.record(node, |record| record.address.clone());
        match registered {
            Some(address) if !self.has_left(node, &address) => Some(address),
            _ => self.seeds.get(&node).cloned(),
        }
    }

    fn has_left(&self, node: NodeId, address: &str) -> bool {
        let places = self.places.lock();
        places
            .get(&node)
            .is_some_and(|place| place.left.as_deref() == Some(address))
    }

    /// Where else it may be, if that is to be tried now.
    fn elsewhere(&self, node: NodeId) -> Option<String> {
        let missed = self.places.lock().get(&node).map_or(0, |place| place.missed);
        if missed < MISSED_PINGS {
            return None;
        }
        let believed = self.address(node);
        let registered = self.record(node, |record| record.address.clone());
        let known = [registered, self.seeds.get(&node).cloned()];
        known
            .into_iter()
            .flatten()
            .find(|address| Some(address) != believed.as_ref())
    }

    /// Notes whether a ping was answered, where the node is believed to be or `elsewhere`.
    fn note_place(&self, node: NodeId, elsewhere: Option<String>, answered: bool) {
        let registered = self.record(node, |record| record.address.clone());
        let mut places = self.places.lock();
        let place = places.entry(node).or_default();
        place.missed = match answered || elsewhere.is_some() {
            true => 0,
            false => place.missed + 1,
        };
        if let Some(address) = elsewhere.filter(|_| answered) {
            tracing::info!(%node, %address, "a neighbour has moved");
            place.left = registered.filter(|registered| *registered != address);
        }
    }

    /// Something of what the catalog knows of a node.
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
        let group = message.group.0;
        let bulk = matches!(
            message.kind,
            MessageKind::SnapshotBegin | MessageKind::SnapshotChunk | MessageKind::SnapshotEnd
        );
        let light = is_light(message.kind, message.body.len());
        let channels = self.channels(target);
        let request = wire::RaftRequest {
            hello: self.hello(target),
            group,
            kind: u32::from(message.kind.code()),
            body: message.body,
            ..wire::RaftRequest::default()
        };
        let disowned = self.disowned.clone();
        Box::pin(async move {
            let channels = channels.map_err(|error| TransportError::Unreachable(error.to_string()))?;
            if bulk {
                let mut client = sized(InternodeClient::new(channels.bulk));
                return match tokio::time::timeout(timeout, client.raft(request)).await {
                    Ok(Ok(response)) => Ok(response.into_inner().body),
                    Ok(Err(status)) => Err(failed(&disowned, &status)),
                    Err(_) => Err(TransportError::Timeout),
                };
            }
            let line = if light { channels.small } else { channels.large };
            match line.send(request, timeout).await {
                Ok(answer) if answer.error.is_empty() => Ok(answer.body),
                Ok(answer) => Err(rejected(&disowned, &answer.error)),
                Err(Lost::Broken(status)) => Err(failed(&disowned, &status)),
                Err(Lost::Timeout) => Err(TransportError::Timeout),
            }
        })
    }
}

/// True if a message travels with the heartbeats, past those with entries.
fn is_light(kind: MessageKind, bytes: usize) -> bool {
    // Readers wait for a question, however many groups it asks about.
    kind == MessageKind::Confirm || bytes <= SMALL_BYTES_MAX
}

/// The failure of a message of a line, as the other node says it.
fn rejected(disowned: &watch::Sender<Option<Error>>, encoded: &[u8]) -> TransportError {
    let error = match tidemark_proto::v1::Error::decode(encoded) {
        Ok(error) => from_wire(&error),
        Err(malformed) => return TransportError::Rejected(format!("an error that cannot be read: {malformed}")),
    };
    note_rejection(disowned, &error);
    TransportError::Rejected(error.message().to_owned())
}

fn failed(disowned: &watch::Sender<Option<Error>>, status: &Status) -> TransportError {
    note_rejection(disowned, &from_status(status).error);
    transport_error(status)
}

fn sized(client: InternodeClient<Channel>) -> InternodeClient<Channel> {
    client
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

impl CatalogForward for NodeClients {
    fn propose_at(&self, leader: NodeId, command: Bytes) -> BoxFuture<'static, Result<Bytes>> {
        let client = self.client(leader, |channels| channels.bulk.clone());
        let request = wire::ProposeCatalogRequest {
            hello: self.hello(leader),
            command,
        };
        let disowned = self.disowned.clone();
        Box::pin(async move {
            let mut client = client?;
            let answer = within(CATALOG_LIMIT, client.propose_catalog(request)).await;
            let _ = answer.as_ref().inspect_err(|error| note_rejection(&disowned, error));
            answer
                .map(|answer| answer.response)
                .map_err(|error| match error.kind() {
                    ErrorKind::DeadlineExceeded => Error::new(
                        ErrorKind::UnknownOutcome,
                        Reason::CatalogTimeout,
                        format!("{leader} did not answer in time"),
                    ),
                    // Its address is another's now. Others may know better, or the next ping.
                    _ if error.reason() == Reason::WrongNode => {
                        Error::unavailable(Reason::WrongNode, error.message(), Duration::from_millis(500))
                    }
                    _ => error,
                })
        })
    }

    fn voters_at(&self, node: NodeId) -> BoxFuture<'static, Result<BTreeSet<NodeId>>> {
        let client = self.client(node, |channels| channels.ping.clone());
        let request = wire::PingRequest {
            hello: self.hello(node),
        };
        let disowned = self.disowned.clone();
        Box::pin(async move {
            let answer = within(VOTERS_LIMIT, client?.ping(request)).await;
            let _ = answer.as_ref().inspect_err(|error| note_rejection(&disowned, error));
            voters_of(node, answer?)
        })
    }
}

/// The voters that a node names.
fn voters_of(node: NodeId, pong: wire::PingResponse) -> Result<BTreeSet<NodeId>> {
    if pong.catalog_voters.is_empty() && !pong.says_catalog_voters {
        let message = format!("{node} runs release {}, which does not say who votes", pong.version);
        return Err(Error::new(ErrorKind::Unsupported, Reason::VotersUnsaid, message));
    }
    Ok(pong.catalog_voters.into_iter().map(NodeId).collect())
}

/// Waits for an answer, bounded, and translates the error.
pub(crate) async fn within<T>(
    limit: Duration,
    exchange: impl Future<Output = std::result::Result<Response<T>, Status>>,
) -> Result<T> {
    // The connection itself may take its own limit before the request leaves.
    match tokio::time::timeout(limit.max(CONNECT_LIMIT), exchange).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(from_status(&status).error),
        Err(_) => Err(crate::rpc::call::overdue(limit)),
    }
}

fn note_rejection(disowned: &watch::Sender<Option<Error>>, error: &Error) {
    if [Reason::NodeIdInUse, Reason::CatalogMismatch].contains(&error.reason()) {
        disowned.send_replace(Some(error.clone()));
    }
}

fn transport_error(status: &Status) -> TransportError {
    if never_sent(status) {
        return TransportError::Unreachable(status.message().to_owned());
    }
    let ours = status
        .get_details_error_info()
        .is_some_and(|info| info.domain == DOMAIN);
    match status.code() {
        _ if ours => TransportError::Rejected(status.message().to_owned()),
        Code::DeadlineExceeded | Code::Cancelled => TransportError::Timeout,
        Code::Unimplemented | Code::ResourceExhausted | Code::OutOfRange => {
            TransportError::Rejected(status.to_string())
        }
        _ => TransportError::Unreachable(status.to_string()),
    }
}

/// Marks a message for callers that build requests by hand.
pub(crate) fn timed<T>(message: T, limit: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limit);
    request
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::errors::to_status;

    #[test]
    fn a_release_that_does_not_know_the_question_has_not_said_that_there_is_no_catalog() {
        let old = wire::PingResponse::default();
        assert_eq!(voters_of(NodeId(1), old).unwrap_err().reason(), Reason::VotersUnsaid);
        let new = wire::PingResponse {
            says_catalog_voters: true,
            ..wire::PingResponse::default()
        };
        assert_eq!(voters_of(NodeId(1), new).unwrap(), BTreeSet::new());
    }

    #[test]
    fn a_question_about_many_groups_waits_behind_no_batch() {
        let large = 100 * SMALL_BYTES_MAX;
        assert!(is_light(MessageKind::Confirm, large));
        assert!(is_light(MessageKind::Append, SMALL_BYTES_MAX) && !is_light(MessageKind::Append, large));
    }

    #[test]
    fn transport_errors_say_whether_the_other_node_answered() {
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
