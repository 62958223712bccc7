//! The bounds of a listener.

use std::time::Duration;

/// The time for a request to the metrics listener, and its response.
pub(crate) const HTTP_TIMEOUT: Duration = Duration::from_secs(10);
/// Connections to the metrics listener.
pub const HTTP_CONNECTIONS_MAX: usize = 64;
/// The request line and headers of a request to the metrics listener.
pub(crate) const HTTP_REQUEST_BYTES_MAX: u64 = 16 << 10;
/// Connections that wait to be accepted. A burst overflows tokio's default, and each dropped one loses a second.
pub(crate) const ACCEPT_QUEUE: u32 = 4_096;
/// The pause after a connection could not be accepted, which usually means that there are too many open files.
pub(crate) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// How long open calls may take to finish at shutdown.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
