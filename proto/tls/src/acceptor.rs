//! The server's side of a handshake.

use crate::error::explain;
use crate::material::PROVIDER;
use crate::stream::{Start, buffered};
use crate::{Certificate, Protocol, ServerStream, Tls, TlsError, TlsStream};
use rustls::ServerConfig;
use rustls::server::NoServerSessionStorage;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The first byte that a TLS client sends.
const HANDSHAKE_RECORD: u8 = 0x16;
/// How much is read from a plaintext client. Closing with unread data resets the connection, which can lose the answer.
const PLAINTEXT_BYTES_MAX: u64 = 256 << 10;
const HTTP1_REFUSAL: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 26\r\n\r\nThis port requires HTTPS.\n";
const HTTP2_PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HTTP2_HEADERS_TYPE: u8 = 1;
const HTTP2_EMPTY_SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
/// A GOAWAY frame: no stream was processed, INADEQUATE_SECURITY.
const HTTP2_REFUSAL: &[u8] = b"\0\0\x1e\x07\0\0\0\0\0\0\0\0\0\0\0\0\x0cthis port requires TLS";

/// What is known about the connection of a request.
#[derive(Clone, Debug, Default)]
pub struct ConnectionInfo {
    /// The client's address.
    pub remote: Option<SocketAddr>,
    /// The client's certificate, verified against the CA file.
    pub certificate: Option<Arc<Certificate>>,
    /// Whether a request on the connection has authenticated.
    pub trusted: Arc<AtomicBool>,
    /// Notified when the certificate has expired or been revoked. The listener then closes the connection gracefully.
    pub reconnect: Arc<tokio::sync::Notify>,
}

/// Accepts TLS connections. A client certificate is optional, but one that is presented must verify.
#[derive(Clone, Debug)]
pub struct Acceptor {
    tls: Tls,
    protocol: Protocol,
}

impl Acceptor {
    pub(crate) fn new(tls: Tls, protocol: Protocol) -> Result<Acceptor, TlsError> {
        let acceptor = Acceptor { tls, protocol };
        acceptor.config()?;
        Ok(acceptor)
    }

    /// Runs the handshake, and returns the client's certificate if it has one. The caller sets the timeout.
    pub async fn accept<S>(&self, io: S) -> io::Result<(ServerStream<S>, Option<Arc<Certificate>>)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let mut io = buffered(io);
        if io
            .fill_buf()
            .await?
            .first()
            .is_some_and(|byte| *byte != HANDSHAKE_RECORD)
        {
            // The answer is a courtesy, so its failure does not matter.
            let _ = refuse_plaintext(io.take(PLAINTEXT_BYTES_MAX)).await;
            return Err(TlsError::Plaintext.into());
        }
        let start = Start::now(&self.tls);
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(self.config()?));
        let stream = acceptor.accept(io).await.map_err(explain)?;
        let stream = TlsStream::new(stream.into(), self.tls.clone(), start)?;
        let certificate = stream.peer_certificate().cloned();
        Ok((stream, certificate))
    }

    fn config(&self) -> Result<ServerConfig, TlsError> {
        let material = self.tls.material();
        let Some(own) = &material.credentials else {
            return Err(TlsError::Invalid("a server needs a certificate".into()));
        };
        let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError::Handshake(error.to_string()))?
            .with_client_cert_verifier(material.client_verifier.clone())
            .with_cert_resolver(own.resolver.clone());
        config.alpn_protocols = self.protocol.alpn();
        // A resumed session would skip verification.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }
}

/// Tells a plaintext client in its own protocol to use TLS. It would take a TLS alert for a corrupt response.
async fn refuse_plaintext<S: AsyncRead + AsyncWrite + Unpin>(mut io: tokio::io::Take<S>) -> io::Result<()> {
    let mut start = [0; 4];
    io.read_exact(&mut start).await?;
    if HTTP2_PREFACE.starts_with(&start) {
        io.get_mut().write_all(HTTP2_EMPTY_SETTINGS).await?;
        // Waits for the first request, since a client reports why a connection ended only to the requests on it.
        let mut skip = (HTTP2_PREFACE.len() - start.len()) as u64;
        let mut frame = [0; 9];
        while frame[3] != HTTP2_HEADERS_TYPE {
            tokio::io::copy(&mut (&mut io).take(skip), &mut tokio::io::sink()).await?;
            io.read_exact(&mut frame).await?;
            skip = u32::from_be_bytes([0, frame[0], frame[1], frame[2]]).into();
        }
        io.get_mut().write_all(HTTP2_REFUSAL).await?;
    } else {
        io.get_mut().write_all(HTTP1_REFUSAL).await?;
    }
    io.get_mut().shutdown().await?;
    tokio::io::copy(&mut io, &mut tokio::io::sink()).await.map(|_| ())
}
