//! Pluggable transport for gRPC channels: TCP by default, or a custom [`Dial`] such as a simulated network.
//!
//! Servers and clients both use it, so it lives in this crate, which depends on tonic and on no server crate.

use hyper_util::client::legacy::connect::HttpConnector;
use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::time::Duration;
use tidemark_tls::{Connector, ExpectedServer, Protocol, Tls};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::ConnectError;
use tonic::codegen::http::Uri;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt;

/// Applies to a TLS endpoint that sets no timeout of its own.
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a busy server to get to a handshake, which unlike a TCP connection the kernel does not complete for it.
const HANDSHAKE_ALLOWANCE: Duration = Duration::from_secs(2);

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

    /// Creates a channel that connects on first use and reconnects after a failure.
    pub fn channel(&self, endpoint: &Endpoint) -> Channel {
        match (&self.tls, &self.transport) {
            (Some(tls), _) => self.secure_channel(tls, endpoint),
            (None, None) => endpoint.connect_lazy(),
            (None, Some(dial)) => channel_through(dial.clone(), endpoint),
        }
    }

    fn secure_channel(&self, tls: &Tls, endpoint: &Endpoint) -> Channel {
        let connect_timeout = endpoint.get_connect_timeout().unwrap_or(DEFAULT_CONNECT_TIMEOUT);
        let secure = Secure {
            transport: self.transport.clone().unwrap_or_else(|| Arc::new(Tcp::new(endpoint))),
            connector: tls.connector(self.expected.clone(), Protocol::Http2),
            connect_timeout,
        };
        // An unreachable host fails as fast as without TLS. Only the handshake's two round trips get more time.
        let total = connect_timeout * 3 + HANDSHAKE_ALLOWANCE;
        channel_through(Arc::new(secure), &endpoint.clone().connect_timeout(total))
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

fn channel_through(dial: Arc<dyn Dial>, endpoint: &Endpoint) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| {
        let address = uri.authority().map(|authority| authority.as_str().to_owned());
        let dialing = dial.dial(address.unwrap_or_default());
        async move { dialing.await.map(hyper_util::rt::TokioIo::new) }
    }))
}

/// The TCP connector that tonic uses for a plaintext channel. It resolves the host at each attempt.
struct Tcp(HttpConnector);

impl Tcp {
    fn new(endpoint: &Endpoint) -> Tcp {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(endpoint.get_tcp_nodelay());
        connector.set_keepalive(endpoint.get_tcp_keepalive());
        connector.set_connect_timeout(endpoint.get_connect_timeout());
        Tcp(connector)
    }
}

impl Dial for Tcp {
    fn dial(&self, address: String) -> Dialing {
        let connector = self.0.clone();
        Box::pin(async move {
            let uri: Uri = format!("http://{address}").parse().map_err(io::Error::other)?;
            let stream = connector.oneshot(uri).await.map_err(io::Error::other)?;
            Ok(Box::new(stream.into_inner()) as Box<dyn ByteStream>)
        })
    }
}

/// TLS over another transport.
struct Secure {
    transport: Arc<dyn Dial>,
    connector: Connector,
    connect_timeout: Duration,
}

impl Dial for Secure {
    fn dial(&self, address: String) -> Dialing {
        let dialing = self.transport.dial(address.clone());
        let (connector, connect_timeout) = (self.connector.clone(), self.connect_timeout);
        Box::pin(async move {
            let stream = tokio::time::timeout(connect_timeout, dialing).await??;
            Ok(Box::new(connector.connect(&address, stream).await?) as Box<dyn ByteStream>)
        })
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
