//! Pluggable transport for gRPC channels: TCP by default, or a custom [`Dial`] such as a simulated network.
//!
//! Servers and clients both use it, so it lives in this crate, which depends on tonic and on no server crate.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;
use tidemark_tls::{ExpectedServer, Protocol, Tls, TlsError, handshake_error};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;
use tonic::ConnectError;
use tonic::codegen::http::Uri;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint};

/// Time for a busy server to get to a handshake, which unlike a TCP connection the kernel does not complete for it.
const HANDSHAKE_ALLOWANCE: Duration = Duration::from_secs(2);

/// A channel repeats the error of a failed handshake for this long. Otherwise a node with an expired certificate would
/// keep the others busy with one handshake per message.
const HANDSHAKE_BACKOFF: Duration = Duration::from_millis(250);

/// A bidirectional byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for T {}

/// A connection attempt in progress.
pub type Dialing = Pin<Box<dyn Future<Output = io::Result<Box<dyn ByteStream>>> + Send>>;

/// Opens connections.
pub trait Dial: Send + Sync + 'static {
    /// Connects to `host:port`.
    fn dial(&self, address: String) -> Dialing;
}

/// Creates channels over TCP or over a custom [`Dial`], with or without TLS. Clones share the transport.
#[derive(Clone, Default)]
pub struct Dialer {
    transport: Option<Arc<dyn Dial>>,
    tls: Option<Tls>,
    expected: ExpectedServer,
}

impl Dialer {
    /// Connects over TCP.
    pub fn system() -> Dialer {
        Dialer::default()
    }

    /// Connects through a custom transport.
    pub fn through(dial: Arc<dyn Dial>) -> Dialer {
        Dialer {
            transport: Some(dial),
            ..Dialer::default()
        }
    }

    /// Uses TLS on every connection. Endpoints keep the scheme `http`.
    pub fn with_tls(self, tls: Tls) -> Dialer {
        Dialer { tls: Some(tls), ..self }
    }

    /// Returns a dialer that refuses any other server. Without TLS, it has no effect.
    pub fn expecting(&self, expected: ExpectedServer) -> Dialer {
        Dialer {
            expected,
            ..self.clone()
        }
    }

    /// The certificates, if it uses TLS.
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    /// Changes when the certificates do. Cached channels should then be replaced, since their connections present the
    /// old certificate until it expires. Requests in flight finish on the old connections.
    pub fn generation(&self) -> u64 {
        self.tls.as_ref().map_or(0, Tls::generation)
    }

    /// Changes when the name in `address` no longer has one of its IP addresses. Channels to it should then be
    /// replaced, because they may lead to another node.
    pub fn address_generation(&self, address: &str) -> u64 {
        match self.transport {
            Some(_) => 0,
            None => crate::tcp::generation(address),
        }
    }

    /// Creates a channel that connects on first use and reconnects after a failure.
    pub fn channel(&self, endpoint: &Endpoint) -> Channel {
        let (dialer, timeout) = (self.clone(), endpoint.get_connect_timeout());
        let last_failure = Arc::new(LastFailure::default());
        let connector = tower::service_fn(move |uri: Uri| {
            let address = uri.authority().map(|authority| authority.as_str().to_owned());
            let connecting = dialer
                .clone()
                .connect(address.unwrap_or_default(), timeout.unwrap_or(Duration::MAX));
            let last_failure = last_failure.clone();
            async move {
                let outcome = match last_failure.recent() {
                    Some(error) => Err(error.into()),
                    None => connecting.await.inspect_err(|error| last_failure.record(error)),
                };
                // This type proves that no request was sent. tonic's timeout for custom connectors does not use it.
                let stream = outcome.map_err(|error| ConnectError(error.into()))?;
                Ok::<_, ConnectError>(hyper_util::rt::TokioIo::new(stream))
            }
        });
        Channel::new(connector, endpoint.clone())
    }

    /// An unreachable host fails after `timeout` with or without TLS. The handshake's two round trips come on top.
    async fn connect(self, address: String, timeout: Duration) -> io::Result<Box<dyn ByteStream>> {
        let timed_out = |what: &str| io::Error::new(io::ErrorKind::TimedOut, format!("{what} timeout"));
        let dialed = tokio::time::timeout(timeout, self.dial(address.clone())).await;
        let stream = dialed.map_err(|_| timed_out("connect"))??;
        let Some(tls) = self.tls else { return Ok(stream) };
        let connector = tls.connector(self.expected, Protocol::Http2);
        let timeout = timeout.saturating_mul(2).saturating_add(HANDSHAKE_ALLOWANCE);
        let secured = tokio::time::timeout(timeout, connector.connect(&address, stream)).await;
        Ok(Box::new(secured.map_err(|_| timed_out("TLS handshake"))??))
    }

    fn dial(&self, address: String) -> Dialing {
        match &self.transport {
            Some(dial) => dial.dial(address),
            None => Box::pin(async move { Ok(Box::new(crate::tcp::connect(&address).await?) as Box<dyn ByteStream>) }),
        }
    }
}

/// A channel's last failed handshake.
#[derive(Default)]
struct LastFailure(Mutex<Option<(Instant, TlsError)>>);

impl LastFailure {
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

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer")
            .field("custom_transport", &self.transport.is_some())
            .field("tls", &self.tls)
            .finish_non_exhaustive()
    }
}

/// Adapts a connection accepted from a custom transport for tonic's server.
pub struct Accepted(pub Box<dyn ByteStream>);

impl Connected for Accepted {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Accepted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
