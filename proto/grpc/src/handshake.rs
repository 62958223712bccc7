//! The TLS handshake of a channel's connections, with its timeout and backoff.

use crate::ByteStream;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidemark_tls::{ExpectedServer, Protocol, Tls, TlsError, handshake_error};
use tokio::time::Instant;

/// Time for a busy server to get to a handshake, which unlike a TCP connection the kernel does not complete for it.
const HANDSHAKE_ALLOWANCE: Duration = Duration::from_secs(2);

/// A channel repeats the error of a failed handshake for this long. Otherwise a node with an expired certificate would
/// keep the others busy with one handshake per message.
const HANDSHAKE_BACKOFF: Duration = Duration::from_millis(250);

/// Secures `stream`, allowing `connect_timeout` for each of the two round trips.
pub(crate) async fn handshake(
    tls: Tls,
    expected: ExpectedServer,
    address: &str,
    stream: Box<dyn ByteStream>,
    connect_timeout: Duration,
) -> io::Result<Box<dyn ByteStream>> {
    let connector = tls.connector(expected, Protocol::Http2);
    let timeout = connect_timeout.saturating_mul(2).saturating_add(HANDSHAKE_ALLOWANCE);
    let secured = tokio::time::timeout(timeout, connector.connect(address, stream)).await;
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "TLS handshake timeout");
    Ok(Box::new(secured.map_err(timed_out)??))
}

/// A channel's last failed handshake.
#[derive(Default)]
pub(crate) struct LastFailure(Mutex<Option<(Instant, TlsError)>>);

impl LastFailure {
    /// Repeats a recent failure, or else awaits `connecting`.
    pub(crate) async fn or_connect<T>(
        self: Arc<Self>,
        connecting: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        match self.recent() {
            Some(error) => Err(error.into()),
            None => connecting.await.inspect_err(|error| self.record(error)),
        }
    }

    fn record(&self, error: &io::Error) {
        if let (Some(failed), Ok(mut last)) = (handshake_error(error), self.0.lock()) {
            *last = Some((Instant::now(), failed.clone()));
        }
    }

    fn recent(&self) -> Option<TlsError> {
        let (at, error) = self.0.lock().ok()?.clone()?;
        (at.elapsed() < HANDSHAKE_BACKOFF).then_some(error)
    }
}
