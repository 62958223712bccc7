//! A region's connection pool: a few HTTP/2 channels per node, which connect lazily and reconnect automatically.
//!
//! A connection that is silent for two seconds gets a keepalive ping, so a dead host is detected within four.

use crate::error::{ClientError, Failure};
use crate::options::{ClientOptions, check_address};
use crate::rpc::commit_deadline::NodeTiming;
use crate::rpc::credentials::{Credentials, check_token_is_protected};
use crate::rpc::expectation::{Expectation, Headers};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::Dialer;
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
/// The same for a node whose certificate or cluster was wrong, which lasts until someone corrects it.
const REFUSED_FOR: Duration = Duration::from_secs(5);

/// A channel whose requests carry the token and the expected identity.
pub(crate) type NodeChannel = InterceptedService<Channel, Headers>;

/// The channels to one node.
#[derive(Debug)]
pub(crate) struct NodeChannels {
    channels: Vec<Channel>,
    next: AtomicUsize,
    /// The revision of the client's certificates when the channels were created.
    certificates: u64,
    /// See [`Dialer::address_revision`].
    address_revision: u64,
    failed_at: Mutex<Option<Instant>>,
    refused_at: Mutex<Option<Instant>>,
    responded_at: Mutex<Option<Instant>>,
    pub(crate) timing: Arc<NodeTiming>,
}

impl NodeChannels {
    /// The next channel, round-robin.
    pub(crate) fn channel(&self, headers: Headers) -> NodeChannel {
        let at = self.next.fetch_add(1, Ordering::Relaxed) % self.channels.len();
        InterceptedService::new(self.channels[at].clone(), headers)
    }

    pub(crate) fn record_unreachable(&self) {
        *self.failed_at.lock() = Some(Instant::now());
    }

    /// Records an attempt that got no response from this region.
    pub(crate) fn record_failure(&self, failure: &Failure) {
        self.record_unreachable();
        *self.refused_at.lock() = failure.is_refusal().then(Instant::now);
    }

    pub(crate) fn record_response(&self) {
        *self.failed_at.lock() = None;
        *self.refused_at.lock() = None;
        *self.responded_at.lock() = Some(Instant::now());
    }

    pub(crate) fn responded_since(&self, moment: Instant) -> bool {
        self.responded_at.lock().is_some_and(|at| at > moment)
    }

    fn recently_unreachable(&self) -> bool {
        self.failed_at.lock().is_some_and(|at| at.elapsed() < UNREACHABLE_FOR) || self.recently_refused()
    }

    fn recently_refused(&self) -> bool {
        self.refused_at.lock().is_some_and(|at| at.elapsed() < REFUSED_FOR)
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

    /// Returns the channels to an address, and the headers for a request. The first request opens the connection.
    pub(crate) fn node(&self, address: &str) -> Result<(Arc<NodeChannels>, Headers), Failure> {
        let headers = self.expectation.headers(self.credentials.current());
        let certificates = headers.presented.certificates;
        let address_revision = self.options.dialer.address_revision(address);
        let mut nodes = self.nodes.lock();
        // A connection keeps the certificate of its handshake, which will expire. Requests in flight finish on it.
        if let Some(node) = nodes.get(address)
            && node.certificates >= certificates
            && node.address_revision == address_revision
        {
            return Ok((node.clone(), headers));
        }
        check_address(address).map_err(Failure::local)?;
        check_token_is_protected(&self.options, address).map_err(Failure::local)?;
        if nodes.len() >= NODES_MAX {
            nodes.clear();
        }
        let (endpoint, dialer) = (self.endpoint(address)?, self.dialer());
        let channels = (0..self.options.connections_per_node).map(|_| dialer.channel(&endpoint));
        let node = Arc::new(NodeChannels {
            channels: channels.collect(),
            next: AtomicUsize::new(0),
            certificates,
            address_revision,
            failed_at: Mutex::new(None),
            refused_at: Mutex::new(None),
            responded_at: Mutex::new(None),
            timing: nodes.get(address).map(|old| old.timing.clone()).unwrap_or_default(),
        });
        nodes.insert(address.to_owned(), node.clone());
        Ok((node, headers))
    }

    /// Whether the node was unreachable recently.
    pub(crate) fn recently_unreachable(&self, address: &str) -> bool {
        self.nodes
            .lock()
            .get(address)
            .is_some_and(|node| node.recently_unreachable())
    }

    /// Whether the node's certificate or cluster was wrong recently.
    pub(crate) fn recently_refused(&self, address: &str) -> bool {
        let nodes = self.nodes.lock();
        nodes.get(address).is_some_and(|node| node.recently_refused())
    }

    /// Whether the node has not responded since it was last unreachable.
    pub(crate) fn is_failing(&self, address: &str) -> bool {
        let nodes = self.nodes.lock();
        nodes.get(address).is_some_and(|node| node.failed_at.lock().is_some())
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
