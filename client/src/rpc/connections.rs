//! The connection pool: a few HTTP/2 channels per node, which connect lazily and reconnect automatically.
//!
//! A connection that is silent for two seconds gets a keepalive ping, so a dead host is detected within four.

use crate::error::{ClientError, Failure};
use crate::options::{ClientOptions, check_address};
use crate::rpc::commit_deadline::NodeTiming;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::Dialer;
use tokio::time::Instant;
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

/// The channels to one node.
#[derive(Debug)]
pub(crate) struct NodeChannels {
    channels: Vec<Channel>,
    next: AtomicUsize,
    failed_at: Mutex<Option<Instant>>,
    responded_at: Mutex<Option<Instant>>,
    pub(crate) timing: Arc<NodeTiming>,
}

impl NodeChannels {
    /// The next channel, round-robin.
    pub(crate) fn channel(&self) -> Channel {
        let at = self.next.fetch_add(1, Ordering::Relaxed) % self.channels.len();
        self.channels[at].clone()
    }

    pub(crate) fn record_unreachable(&self) {
        *self.failed_at.lock() = Some(Instant::now());
    }

    pub(crate) fn record_response(&self) {
        *self.failed_at.lock() = None;
        *self.responded_at.lock() = Some(Instant::now());
    }

    pub(crate) fn responded_since(&self, moment: Instant) -> bool {
        self.responded_at.lock().is_some_and(|at| at > moment)
    }

    fn recently_unreachable(&self) -> bool {
        self.failed_at.lock().is_some_and(|at| at.elapsed() < UNREACHABLE_FOR)
    }
}

/// All channels of a client, by address.
#[derive(Debug)]
pub(crate) struct Connections {
    connect_timeout: Duration,
    per_node: usize,
    dialer: Dialer,
    nodes: Mutex<HashMap<String, Arc<NodeChannels>>>,
}

impl Connections {
    pub(crate) fn new(options: &ClientOptions) -> Connections {
        Connections {
            connect_timeout: options.connect_timeout,
            per_node: options.connections_per_node,
            dialer: options.dialer.clone(),
            nodes: Mutex::new(HashMap::new()),
        }
    }

    /// Returns the channels to an address. Does not block: the first request opens the connection.
    pub(crate) fn node(&self, address: &str) -> Result<Arc<NodeChannels>, Failure> {
        let mut nodes = self.nodes.lock();
        if let Some(node) = nodes.get(address) {
            return Ok(node.clone());
        }
        check_address(address).map_err(Failure::local)?;
        if nodes.len() >= NODES_MAX {
            nodes.clear();
        }
        let endpoint = self.endpoint(address)?;
        let node = Arc::new(NodeChannels {
            channels: (0..self.per_node).map(|_| self.dialer.channel(&endpoint)).collect(),
            next: AtomicUsize::new(0),
            failed_at: Mutex::new(None),
            responded_at: Mutex::new(None),
            timing: Arc::default(),
        });
        nodes.insert(address.to_owned(), node.clone());
        Ok(node)
    }

    /// Whether the node was unreachable recently.
    pub(crate) fn recently_unreachable(&self, address: &str) -> bool {
        self.nodes
            .lock()
            .get(address)
            .is_some_and(|node| node.recently_unreachable())
    }

    /// Whether the node has not responded since it was last unreachable.
    pub(crate) fn is_failing(&self, address: &str) -> bool {
        let nodes = self.nodes.lock();
        nodes.get(address).is_some_and(|node| node.failed_at.lock().is_some())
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
            .connect_timeout(self.connect_timeout)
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
