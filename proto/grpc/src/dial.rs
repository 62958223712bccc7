//! Pluggable transport for gRPC channels: TCP by default, or a custom [`Dial`] such as a simulated network.
//!
//! Servers and clients both use it, so it lives in this crate, which depends on tonic and on no server crate.

#[cfg(feature = "tls")]
use crate::handshake::{LastFailure, handshake};
use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
#[cfg(feature = "tls")]
use tidemark_tls::{ExpectedServer, Tls};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::ConnectError;
use tonic::codegen::http::Uri;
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

/// Creates channels over TCP or over a custom [`Dial`], with or without TLS. Clones share the transport.
#[derive(Clone, Default)]
pub struct Dialer {
    transport: Option<Arc<dyn Dial>>,
    #[cfg(feature = "tls")]
    tls: Option<Tls>,
    #[cfg(feature = "tls")]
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
            #[cfg(feature = "tls")]
            tls: None,
            #[cfg(feature = "tls")]
            expected: ExpectedServer::default(),
        }
    }

    /// Uses TLS on every connection. Endpoints keep the scheme `http`.
    #[cfg(feature = "tls")]
    pub fn with_tls(self, tls: Tls) -> Dialer {
        Dialer { tls: Some(tls), ..self }
    }

    /// Returns a dialer that refuses any other server. Without TLS, it has no effect.
    #[cfg(feature = "tls")]
    pub fn expecting(&self, expected: ExpectedServer) -> Dialer {
        Dialer {
            expected,
            ..self.clone()
        }
    }

    /// The certificates, if it uses TLS.
    #[cfg(feature = "tls")]
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    /// Changes when the certificates do. Cached channels should then be replaced, since their connections present the
    /// old certificate until it expires. Requests in flight finish on the old connections.
    #[cfg(feature = "tls")]
    pub fn revision(&self) -> u64 {
        self.tls.as_ref().map_or(0, Tls::revision)
    }

    /// Changes when the name in `address` no longer has one of its IP addresses. Channels to it should then be
    /// replaced, because they may lead to another node.
    pub fn address_revision(&self, address: &str) -> u64 {
        match self.transport {
            Some(_) => 0,
            None => crate::tcp::revision(address),
        }
    }

    /// Creates a channel that connects on first use and reconnects after a failure.
    pub fn channel(&self, endpoint: &Endpoint) -> Channel {
        let (dialer, timeout) = (self.clone(), endpoint.get_connect_timeout());
        #[cfg(feature = "tls")]
        let last_failure = Arc::new(LastFailure::default());
        let connector = tower::service_fn(move |uri: Uri| {
            let address = uri.authority().map(|authority| authority.as_str().to_owned());
            let connecting = dialer
                .clone()
                .connect(address.unwrap_or_default(), timeout.unwrap_or(Duration::MAX));
            #[cfg(feature = "tls")]
            let connecting = last_failure.clone().or_connect(connecting);
            async move {
                // This type proves that no request was sent. tonic's timeout for custom connectors does not use it.
                let stream = connecting.await.map_err(|error| ConnectError(error.into()))?;
                Ok::<_, ConnectError>(hyper_util::rt::TokioIo::new(stream))
            }
        });
        Channel::new(connector, endpoint.clone())
    }

    /// An unreachable host fails after `timeout` with or without TLS. The handshake's two round trips come on top.
    async fn connect(self, address: String, timeout: Duration) -> io::Result<Box<dyn ByteStream>> {
        let dialed = tokio::time::timeout(timeout, self.dial(address.clone())).await;
        let stream = dialed.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "connect timeout"))??;
        #[cfg(feature = "tls")]
        if let Some(tls) = self.tls {
            return handshake(tls, self.expected, &address, stream, timeout).await;
        }
        Ok(stream)
    }

    fn dial(&self, address: String) -> Dialing {
        match &self.transport {
            Some(dial) => dial.dial(address),
            None => Box::pin(async move { Ok(Box::new(crate::tcp::connect(&address).await?) as Box<dyn ByteStream>) }),
        }
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Dialer");
        fields.field("custom_transport", &self.transport.is_some());
        #[cfg(feature = "tls")]
        fields.field("tls", &self.tls);
        fields.finish_non_exhaustive()
    }
}
