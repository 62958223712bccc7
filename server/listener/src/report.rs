//! A listener's metrics and rate-limited warnings.

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use tidemark_runtime::{Counter, Gauge, Metrics};

/// Why the server closed a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    HandshakeTimeout,
    Idle,
    Evicted,
    Memory,
    Certificate,
    Shutdown,
}

/// The labels of the reasons, in their order. A shutdown is not counted.
const REASON_LABELS: [&str; 5] = ["handshake_timeout", "idle", "evicted", "memory", "certificate"];

/// A kind of warning, which is logged only once until it is rearmed.
#[derive(Default)]
struct Throttle(AtomicBool);

impl Throttle {
    fn allows(&self) -> bool {
        !self.0.swap(true, Relaxed)
    }
}

pub(crate) struct Report {
    listener: &'static str,
    pub(crate) connections: Gauge,
    pub(crate) connections_limit: Gauge,
    pub(crate) memory: Gauge,
    closed: [Counter; REASON_LABELS.len()],
    handshake_failures: Counter,
    cap_warning: Throttle,
    memory_warning: Throttle,
    handshake_warning: Throttle,
    accept_warning: Throttle,
}

impl Report {
    pub(crate) fn new(listener: &'static str, metrics: &Metrics, memory_limit: usize) -> Report {
        let gauge = |name, help| metrics.gauge(name, help, &["listener"]).with(&[listener]);
        gauge(
            "tidemark_connections_memory_limit_bytes",
            "Memory budget for the requests and responses of all connections.",
        )
        .set(memory_limit as f64);
        let closed = metrics.counter(
            "tidemark_connections_closed",
            "Connections that the server closed: handshake_timeout, idle, evicted (at the cap), memory or certificate.",
            &["listener", "reason"],
        );
        let handshake_failures = metrics.counter(
            "tidemark_tls_handshake_failures",
            "Failed TLS handshakes, including clients that do not use TLS.",
            &["listener"],
        );
        Report {
            listener,
            connections: gauge("tidemark_connections", "Open incoming connections."),
            connections_limit: gauge("tidemark_connections_limit", "Cap on incoming connections."),
            memory: gauge(
                "tidemark_connections_memory_bytes",
                "Memory accounted to the requests and responses of all connections.",
            ),
            closed: REASON_LABELS.map(|reason| closed.with(&[listener, reason])),
            handshake_failures: handshake_failures.with(&[listener]),
            cap_warning: Throttle::default(),
            memory_warning: Throttle::default(),
            handshake_warning: Throttle::default(),
            accept_warning: Throttle::default(),
        }
    }

    /// Allows one more warning of each kind.
    pub(crate) fn rearm_warnings(&self) {
        for throttle in [
            &self.cap_warning,
            &self.memory_warning,
            &self.handshake_warning,
            &self.accept_warning,
        ] {
            throttle.0.store(false, Relaxed);
        }
    }

    pub(crate) fn closed(&self, reason: CloseReason, remote: Option<SocketAddr>) {
        if let Some(counter) = self.closed.get(reason as usize) {
            counter.inc();
        }
        let (listener, remote) = (self.listener, remote.map(tracing::field::display));
        match reason {
            CloseReason::Evicted if self.cap_warning.allows() => tracing::warn!(
                listener,
                remote,
                limit = self.connections_limit.get(),
                "too many connections; closed one to make room. Find their source, or raise limits.connections and \
                 the open file limit"
            ),
            CloseReason::Memory if self.memory_warning.allows() => tracing::warn!(
                listener,
                remote,
                "memory for connections is short; closed one whose client sent or read too slowly. Fix that client, \
                 or raise node.memory"
            ),
            _ => tracing::debug!(listener, remote, ?reason, "closed a connection"),
        }
    }

    pub(crate) fn handshake_failed(&self, remote: Option<SocketAddr>, cause: &std::io::Error) {
        self.handshake_failures.inc();
        let (listener, remote) = (self.listener, remote.map(tracing::field::display));
        if self.handshake_warning.allows() {
            tracing::warn!(listener, remote, %cause, "a TLS handshake failed")
        } else {
            tracing::debug!(listener, remote, %cause, "a TLS handshake failed")
        }
    }

    pub(crate) fn accept_failed(&self, error: &std::io::Error) {
        if self.accept_warning.allows() {
            tracing::warn!(listener = self.listener, %error, "cannot accept a connection");
        }
    }
}
