//! The limits of a listener.

use std::sync::Arc;
use std::time::Duration;

/// Connections that have not authenticated. Each can hold a few hundred kilobytes of partial frames and headers.
pub(crate) const ANONYMOUS_MAX: usize = 1_024;
/// Memory that a connection may use before it has authenticated, even if the node is busy: a few requests.
pub(crate) const ANONYMOUS_BYTES: usize = 64 << 10;
/// An estimate of the frames and response headers that queue behind a socket that cannot be written.
pub(crate) const BLOCKED_SOCKET_BYTES: usize = 2 << 20;
/// Interval at which the listener looks for slow connections.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Each kind of warning is logged once in this many sweeps.
pub(crate) const SWEEPS_PER_WARNING: u64 = 15;
/// How long a closing connection without requests stays open, for requests that are already on their way.
pub(crate) const CLOSE_GRACE: Duration = Duration::from_secs(2);
/// How long the requests of an evicted connection may take to finish: the longest timeout of a write.
pub(crate) const EVICTION_GRACE: Duration = Duration::from_secs(30);
/// Connections that wait to be accepted. A burst overflows tokio's 128, and each dropped SYN costs its client a second.
pub(crate) const ACCEPT_QUEUE: u32 = 4_096;
/// Pause after a failed `accept`, for example because of too many open files.
pub(crate) const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The configurable limits of a listener.
#[derive(Clone)]
pub struct Limits {
    /// Returns the cap on connections, which may follow the process's file limit. Up to an eighth more may be closing.
    pub connections: Arc<dyn Fn() -> usize + Send + Sync>,
    /// Time from accepting a connection to its first request.
    pub handshake_timeout: Duration,
    /// Time without an open request after which a client's connection is closed.
    pub idle_timeout: Duration,
    /// Memory for the requests and responses of all connections.
    pub memory_bytes: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            connections: Arc::new(|| 10_000),
            handshake_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(600),
            memory_bytes: 1 << 30,
        }
    }
}
