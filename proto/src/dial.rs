//! Pluggable transport for gRPC channels: TCP by default, or a custom [`Dial`] such as a simulated network.
//!
//! Servers and clients both use it, so it lives in this crate, which depends on tonic but on no other Tidemark crate.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::ConnectError;
use tonic::codegen::http::Uri;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint};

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

/// Creates channels over TCP or over a custom [`Dial`]. Clones share the transport.
#[derive(Clone, Default)]
pub struct Dialer(Option<Arc<dyn Dial>>);

impl Dialer {
    /// Connects over TCP.
    pub fn system() -> Dialer {
        Dialer(None)
    }

    /// Connects through a custom transport.
    pub fn through(dial: Arc<dyn Dial>) -> Dialer {
        Dialer(Some(dial))
    }

    /// Creates a channel that connects on first use and reconnects after a failure.
    pub fn channel(&self, endpoint: &Endpoint) -> Channel {
        let (dialer, timeout) = (self.clone(), endpoint.get_connect_timeout());
        let connector = tower::service_fn(move |uri: Uri| {
            let address = uri.authority().map(|authority| authority.as_str().to_owned());
            let dialing = dialer.dial(address.unwrap_or_default());
            async move {
                let dialed = tokio::time::timeout(timeout.unwrap_or(Duration::MAX), dialing).await;
                let dialed = dialed.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "connect timeout")));
                // This type proves that no request was sent. tonic's timeout for custom connectors does not use it.
                let stream = dialed.map_err(|error| ConnectError(error.into()))?;
                Ok::<_, ConnectError>(hyper_util::rt::TokioIo::new(stream))
            }
        });
        Channel::new(connector, endpoint.clone())
    }

    fn dial(&self, address: String) -> Dialing {
        match &self.0 {
            Some(dial) => dial.dial(address),
            None => Box::pin(async move { Ok(Box::new(crate::tcp::connect(&address).await?) as Box<dyn ByteStream>) }),
        }
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() {
            "Dialer(through)"
        } else {
            "Dialer(system)"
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
