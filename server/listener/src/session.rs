//! The task of one connection: the TLS handshake, then the protocol, under the handshake and idle timeouts.

use crate::connection::Connection;
use crate::limits::{CLOSE_GRACE, EVICTION_GRACE, Limits};
use crate::listener::{Listener, Protocol};
use crate::report::CloseReason;
use crate::socket::{Metered, Socket};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tidemark_runtime::SystemClock;
use tidemark_tls::ConnectionInfo;
use tokio::time::{sleep, timeout};

/// A client is asked to reconnect this long before its certificate expires, so that it presents the next one in time.
const RENEWAL_MARGIN_SECONDS: i64 = 60;
/// Idleness is sampled this many times per timeout, so that a request needs no timer.
const IDLE_SAMPLES: u32 = 4;

/// A connection that is ready for its protocol.
pub struct Accepted {
    /// The byte stream, decrypted.
    pub socket: Box<dyn Socket>,
    /// Who connected.
    pub info: ConnectionInfo,
    /// Where the protocol reports its requests and learns when to close.
    pub connection: Arc<Connection>,
}

/// Serves a connection until it ends or is aborted.
pub(crate) async fn run(
    listener: &Listener,
    protocol: &impl Protocol,
    socket: impl Socket,
    connection: &Arc<Connection>,
) {
    let serving = async {
        let socket = Metered::new(socket, connection.clone());
        let (not_after, socket, certificate) = match &listener.tls {
            None => (None, Box::new(socket) as Box<dyn Socket>, None),
            Some(acceptor) => match acceptor.accept(socket).await {
                Ok((socket, certificate)) => (
                    Some(socket.not_after()),
                    Box::new(socket) as Box<dyn Socket>,
                    certificate,
                ),
                // A TCP probe leaves without sending anything.
                Err(_) if connection.transferred.load(Relaxed) == 0 => return,
                Err(error) => return listener.report.handshake_failed(connection.remote, &error),
            },
        };
        let info = ConnectionInfo {
            remote: connection.remote,
            certificate,
            trusted: connection.trusted.clone(),
            reconnect: Arc::default(),
        };
        let mut serving = protocol.serve(Accepted {
            socket,
            info: info.clone(),
            connection: connection.clone(),
        });
        tokio::select! {
            biased;
            () = &mut serving => return,
            () = certificate_outdated(&info, not_after) => connection.close(CloseReason::Certificate),
        }
        serving.await;
    };
    tokio::select! {
        biased;
        () = connection.aborted.cancelled() => {}
        () = serving => {}
        () = enforce_timeouts(connection, &listener.limits) => {}
    }
}

/// Completes when the client should reconnect, because its certificate or this server's is about to become invalid.
async fn certificate_outdated(info: &ConnectionInfo, not_after: Option<i64>) {
    // Certificates are verified against the system's clock, and the simulation has none.
    let left = not_after.and_then(|not_after| {
        let now = SystemClock::shared().now_micros() / 1_000_000;
        u64::try_from(not_after - now - RENEWAL_MARGIN_SECONDS).ok()
    });
    match left.filter(|seconds| *seconds > 0) {
        Some(seconds) => drop(timeout(Duration::from_secs(seconds), info.reconnect.notified()).await),
        None => info.reconnect.notified().await,
    }
}

/// Completes when the socket must be closed, because the protocol has not done so when asked.
async fn enforce_timeouts(connection: &Connection, limits: &Limits) {
    tokio::select! {
        biased;
        () = connection.closing() => {}
        reason = timed_out(connection, limits) => connection.close(reason),
    }
    let mut waited = Duration::ZERO;
    loop {
        let before = connection.idle_after();
        sleep(CLOSE_GRACE).await;
        waited += CLOSE_GRACE;
        // A request that arrived just as a timeout expired may take as long as any other.
        let is_overdue = waited >= EVICTION_GRACE && connection.reason.get() == Some(&CloseReason::Evicted);
        if is_overdue || (before.is_some() && before == connection.idle_after()) {
            return;
        }
    }
}

async fn timed_out(connection: &Connection, limits: &Limits) -> CloseReason {
    sleep(limits.handshake_timeout).await;
    if !connection.has_had_request() {
        return CloseReason::HandshakeTimeout;
    }
    let mut idle_samples = 0;
    while idle_samples < IDLE_SAMPLES {
        let before = connection.idle_after();
        sleep(limits.idle_timeout / IDLE_SAMPLES).await;
        idle_samples = if before.is_some() && before == connection.idle_after() {
            idle_samples + 1
        } else {
            0
        };
    }
    CloseReason::Idle
}
