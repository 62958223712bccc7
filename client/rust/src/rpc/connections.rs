//! A region's connection pool: a few HTTP/2 channels per node, which connect lazily and reconnect automatically.
//!
//! A connection that is silent for two seconds gets a keepalive ping, so a dead host is detected within four.
//!
//! The pool also knows which addresses are *confirmed*: their last contact was a response of this region. An advertised
//! address may not resolve, drop packets or lead to another region, so a probe in the background tries it first.

use crate::error::{ClientError, Delivery, Failure};
use crate::options::{ClientOptions, check_address};
use crate::rpc::commit_deadline::NodeTiming;
use crate::rpc::credentials::{Credentials, check_token_is_protected};
use crate::rpc::expectation::{Expectation, Headers, Identity};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::{Dialer, v1};
#[cfg(feature = "tls")]
use tidemark_tls::ExpectedServer;
use tokio::time::Instant;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};

/// Maximum message size in either direction: the largest batch (16 MiB) plus overhead.
pub(crate) const MESSAGE_BYTES_MAX: usize = 24 << 20;
/// The HTTP/2 stream window, which bounds what a node sends ahead of a slow scan. Allows full speed at 10 ms latency.
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// The HTTP/2 connection window. It is the protocol maximum, so that only the stream windows bound memory. Unread scan
/// data counts against this window too. If it filled up, a caller that writes between two rows of a scan would deadlock
/// waiting for the write's response.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Capacity of the pool, in addresses. Far more than a client needs, so the pool is simply cleared when it is full.
const NODES_MAX: usize = 4_096;
/// How long other nodes are preferred over one that was unreachable.
const UNREACHABLE_FOR: Duration = Duration::from_secs(1);
/// How long other nodes are preferred over a node whose certificate or cluster was wrong. Such a fault lasts until
/// someone corrects it.
const REFUSED_FOR: Duration = Duration::from_secs(5);
/// The interval between background probes of an address that has responded before, and so is likely to return.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between background probes of an address that has never responded, or that was refused. The interval is
/// also the timeout of such a probe.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long channels are kept despite failures. It limits the handshakes that an outage causes.
const RETIRE_AFTER: Duration = Duration::from_secs(1);

/// A channel whose requests carry the token and the expected identity.
pub(crate) type NodeChannel = InterceptedService<Channel, Headers>;

/// The channels to an address, and the headers for a request.
pub(crate) type Connection = (Arc<NodeChannels>, Headers);

/// How the last contact with an address ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Contact {
    #[default]
    Untried,
    Responded,
    Failed,
    /// The host refused the TCP connection.
    PortClosed,
}

/// What the client has seen at one address.
#[derive(Clone, Copy, Debug, Default)]
struct History {
    last: Contact,
    failed_at: Option<Instant>,
    refused_at: Option<Instant>,
    responded_at: Option<Instant>,
    /// The start of the last background probe.
    checked_at: Option<Instant>,
}

impl History {
    fn recently_refused(&self) -> bool {
        self.refused_at.is_some_and(|at| at.elapsed() < REFUSED_FOR)
    }

    /// Whether a background probe is due. If so, it counts as started.
    fn start_check(&mut self, now: Instant) -> bool {
        let interval = if self.responded_at.is_some() && self.refused_at.is_none() {
            RECHECK_INTERVAL
        } else {
            CHECK_INTERVAL
        };
        let is_due = self.checked_at.is_none_or(|at| now >= at + interval);
        if is_due {
            self.checked_at = Some(now);
        }
        is_due
    }
}

/// The channels to one address.
#[derive(Debug)]
pub(crate) struct NodeChannels {
    channels: Vec<Channel>,
    next: AtomicUsize,
    /// The revision of the client's certificates when the channels were created.
    certificates: u64,
    /// See [`Dialer::address_revision`].
    address_revision: u64,
    opened_at: Instant,
    is_retired: AtomicBool,
    history: Mutex<History>,
    pub(crate) timing: Arc<NodeTiming>,
}

impl NodeChannels {
    /// The next channel, round-robin.
    pub(crate) fn channel(&self, headers: Headers) -> NodeChannel {
        let at = self.next.fetch_add(1, Ordering::Relaxed) % self.channels.len();
        InterceptedService::new(self.channels[at].clone(), headers)
    }

    /// Sends a probe and records its outcome. The identity is also present if the node responded with an error. The
    /// caller applies the timeout.
    pub(crate) async fn probe(
        &self,
        headers: Headers,
        request: v1::ProbeRequest,
    ) -> (Option<Identity>, Result<v1::ProbeResponse, Failure>) {
        let cluster = v1::cluster_client::ClusterClient::new(self.channel(headers));
        let mut cluster = cluster.max_decoding_message_size(MESSAGE_BYTES_MAX);
        let response = cluster.probe(request).await;
        let metadata = response
            .as_ref()
            .map_or_else(tonic::Status::metadata, |ok| ok.metadata());
        let identity = Identity::from_headers(metadata);
        let outcome = response.map(tonic::Response::into_inner).map_err(Failure::from);
        match &outcome {
            Err(failure) if failure.delivery != Delivery::Responded => self.record_failure(failure),
            _ => self.record_response(),
        }
        (identity, outcome)
    }

    /// Makes later requests open new connections. Those in flight finish on the old ones.
    pub(crate) fn retire(&self) {
        if self.opened_at.elapsed() >= RETIRE_AFTER {
            self.is_retired.store(true, Ordering::Relaxed);
        }
    }

    /// Makes the client prefer other nodes for a moment. The address stays confirmed, because it may only be slow.
    pub(crate) fn record_unreachable(&self) {
        self.history.lock().failed_at = Some(Instant::now());
    }

    /// Records a probe that timed out.
    pub(crate) fn record_silence(&self) {
        let mut history = self.history.lock();
        history.last = Contact::Failed;
        history.failed_at = Some(Instant::now());
    }

    /// Records an attempt that got no response from this region.
    pub(crate) fn record_failure(&self, failure: &Failure) {
        let mut history = self.history.lock();
        history.last = if failure.is_port_closed() {
            Contact::PortClosed
        } else {
            Contact::Failed
        };
        history.failed_at = Some(Instant::now());
        history.refused_at = failure.is_refusal().then(Instant::now);
    }

    pub(crate) fn record_response(&self) {
        let mut history = self.history.lock();
        history.last = Contact::Responded;
        history.failed_at = None;
        history.refused_at = None;
        history.responded_at = Some(Instant::now());
    }

    pub(crate) fn responded_since(&self, moment: Instant) -> bool {
        self.history.lock().responded_at.is_some_and(|at| at > moment)
    }
}

/// All channels to one region, by address.
#[derive(Debug)]
pub(crate) struct Connections {
    options: ClientOptions,
    credentials: Arc<Credentials>,
    pub(crate) expectation: Expectation,
    nodes: Mutex<HashMap<String, Arc<NodeChannels>>>,
}

impl Connections {
    pub(crate) fn new(options: &ClientOptions, region: Option<&str>, credentials: Arc<Credentials>) -> Connections {
        Connections {
            options: options.clone(),
            credentials,
            expectation: Expectation::new(options.cluster.as_deref(), region),
            nodes: Mutex::new(HashMap::new()),
        }
    }

    /// Returns the pooled connection to an address. The first request opens it.
    pub(crate) fn node(&self, address: &str) -> Result<Connection, Failure> {
        let headers = self.expectation.headers(self.credentials.current());
        let certificates = headers.presented.certificates;
        let address_revision = self.options.dialer.address_revision(address);
        let mut nodes = self.nodes.lock();
        let old = nodes.get(address);
        let history = match old {
            None => History::default(),
            // A connection keeps the certificate of its handshake, which will expire. Requests in flight finish on it.
            Some(old) if old.certificates < certificates || old.address_revision != address_revision => History {
                responded_at: old.history.lock().responded_at,
                ..History::default()
            },
            Some(old) if old.is_retired.load(Ordering::Relaxed) => *old.history.lock(),
            Some(node) => return Ok((node.clone(), headers)),
        };
        let node = Arc::new(NodeChannels {
            history: Mutex::new(history),
            timing: old.map(|old| old.timing.clone()).unwrap_or_default(),
            ..self.open(address, &headers)?
        });
        if nodes.len() >= NODES_MAX {
            nodes.clear();
        }
        nodes.insert(address.to_owned(), node.clone());
        Ok((node, headers))
    }

    /// Returns a new connection outside the pool, for which a load balancer chooses a node again.
    pub(crate) fn spare(&self, address: &str) -> Result<Connection, Failure> {
        let (pooled, headers) = self.node(address)?;
        let node = NodeChannels {
            timing: pooled.timing.clone(),
            ..self.open(address, &headers)?
        };
        Ok((Arc::new(node), headers))
    }

    /// Makes these the pooled channels of the address, unless the pool has newer ones.
    pub(crate) fn adopt(&self, address: &str, node: Arc<NodeChannels>) {
        let mut nodes = self.nodes.lock();
        if let Some(pooled) = nodes.get_mut(address)
            && pooled.opened_at <= node.opened_at
        {
            *pooled = node;
        }
    }

    /// Whether the address is confirmed. If not, it is probed in the background, at a limited rate.
    pub(crate) fn confirm(&self, address: &str) -> bool {
        if self.history(address).last == Contact::Responded {
            return true;
        }
        let Ok((node, headers)) = self.node(address) else {
            return false;
        };
        let is_due = node.history.lock().start_check(Instant::now());
        if is_due {
            tokio::spawn(async move {
                let probe = node.probe(headers, v1::ProbeRequest::default());
                let _ = tokio::time::timeout(CHECK_INTERVAL, probe).await;
            });
        }
        false
    }

    /// Whether no contact with the address has ended yet.
    pub(crate) fn is_untried(&self, address: &str) -> bool {
        self.history(address).last == Contact::Untried
    }

    /// Whether this region has ever responded at the address.
    pub(crate) fn has_responded(&self, address: &str) -> bool {
        self.history(address).responded_at.is_some()
    }

    /// Whether the host refused the last TCP connection.
    pub(crate) fn is_port_closed(&self, address: &str) -> bool {
        self.history(address).last == Contact::PortClosed
    }

    /// Whether the node was unreachable recently.
    pub(crate) fn recently_unreachable(&self, address: &str) -> bool {
        let history = self.history(address);
        history.failed_at.is_some_and(|at| at.elapsed() < UNREACHABLE_FOR) || history.recently_refused()
    }

    /// Whether the node's certificate or cluster was wrong recently.
    pub(crate) fn recently_refused(&self, address: &str) -> bool {
        self.history(address).recently_refused()
    }

    /// Whether the node has not responded since it was last unreachable.
    pub(crate) fn is_failing(&self, address: &str) -> bool {
        self.history(address).failed_at.is_some()
    }

    fn history(&self, address: &str) -> History {
        let nodes = self.nodes.lock();
        nodes.get(address).map(|node| *node.history.lock()).unwrap_or_default()
    }

    /// Creates channels without a history.
    fn open(&self, address: &str, headers: &Headers) -> Result<NodeChannels, Failure> {
        check_address(address).map_err(Failure::local)?;
        check_token_is_protected(&self.options, address).map_err(Failure::local)?;
        let (endpoint, dialer) = (self.endpoint(address)?, self.dialer());
        let channels = (0..self.options.connections_per_node).map(|_| dialer.channel(&endpoint));
        Ok(NodeChannels {
            channels: channels.collect(),
            next: AtomicUsize::new(0),
            certificates: headers.presented.certificates,
            address_revision: self.options.dialer.address_revision(address),
            opened_at: Instant::now(),
            is_retired: AtomicBool::new(false),
            history: Mutex::default(),
            timing: Arc::default(),
        })
    }

    /// The transport for a new channel. With TLS, it accepts only the certificates of this region's nodes.
    #[cfg(feature = "tls")]
    fn dialer(&self) -> Dialer {
        let dialer = self.options.dialer.clone();
        let Some(tls) = &self.credentials.tls else {
            return dialer;
        };
        let identity = self.expectation.identity();
        let known = |name: &str| (!name.is_empty()).then(|| name.to_owned());
        dialer.with_tls(tls.clone()).expecting(ExpectedServer {
            cluster: known(&identity.cluster),
            region: known(&identity.region),
        })
    }

    #[cfg(not(feature = "tls"))]
    fn dialer(&self) -> Dialer {
        self.options.dialer.clone()
    }

    fn endpoint(&self, address: &str) -> Result<Endpoint, Failure> {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|e| {
            let message = format!("address {address:?}: {e}");
            Failure::local(ClientError::new(
                ErrorKind::InvalidArgument,
                Reason::OptionsInvalid,
                message,
            ))
        })?;
        Ok(endpoint
            .connect_timeout(self.options.connect_timeout)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_max_header_list_size(16 << 10)
            .buffer_size(1_024)
            .user_agent(concat!("tidemark-client/", env!("CARGO_PKG_VERSION")))
            .expect("the user agent is a valid header value"))
    }
}
