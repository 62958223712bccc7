//! An established connection. It can last for months, so it checks that the other side is still trusted (INV-62).

use crate::{Certificate, Tls, TlsError};
use rustls::pki_types::UnixTime;
use std::fmt;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::time::Instant;

/// rustls reads 4 KiB at a time, which without this buffer takes one system call each.
const READ_BUFFER_BYTES: usize = 32 << 10;
/// How long a connection outlives the removal of its CA, so that the requests in flight can finish.
pub(crate) const REMOVED_CA_GRACE: Duration = Duration::from_secs(10);

/// The application protocol to negotiate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The admin listener.
    Http1,
    /// gRPC.
    Http2,
    /// The SQL gateway.
    Postgres,
}

impl Protocol {
    pub(crate) fn alpn(self) -> Vec<Vec<u8>> {
        match self {
            Protocol::Http1 => vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()],
            Protocol::Http2 => vec![b"h2".to_vec()],
            Protocol::Postgres => vec![b"postgresql".to_vec()],
        }
    }
}

pub(crate) fn buffered<S: AsyncRead>(io: S) -> BufReader<S> {
    BufReader::with_capacity(READ_BUFFER_BYTES, io)
}

/// A connection that this side opened.
pub type ClientStream<S> = TlsStream<S>;
/// A connection that this side accepted.
pub type ServerStream<S> = TlsStream<S>;

/// The circumstances at the start of a handshake. Taken before the material, so that it is never newer.
pub(crate) struct Start {
    revision: u64,
    time: i64,
    own_not_after: i64,
}

impl Start {
    pub(crate) fn now(tls: &Tls) -> Start {
        Start {
            revision: tls.loaded_revision(),
            time: UnixTime::now().as_secs() as i64,
            own_not_after: tls.certificate().map_or(i64::MAX, |own| own.not_after),
        }
    }
}

/// An encrypted byte stream.
pub struct TlsStream<S> {
    inner: tokio_rustls::TlsStream<BufReader<S>>,
    tls: Tls,
    peer: Option<Arc<Certificate>>,
    /// The revision of the material against which the other side was last verified.
    revision: u64,
    own_not_after: i64,
    /// The time at which the stream closes. The time is set while the CA file lacks the other side's CA.
    closes_at: Option<Instant>,
}

impl<S> TlsStream<S> {
    pub(crate) fn new(inner: tokio_rustls::TlsStream<BufReader<S>>, tls: Tls, start: Start) -> io::Result<Self> {
        let chain = inner.get_ref().1.peer_certificates().unwrap_or_default();
        let mut peer = chain.first().map(|der| Certificate::from_der(der)).transpose()?;
        if let Some(peer) = &mut peer {
            // A chain ends with its first certificate to expire. One that had expired already was not part of the path.
            let intermediates = chain[1..].iter().filter_map(|der| Certificate::from_der(der).ok());
            let expiries = intermediates.map(|one| one.not_after).filter(|end| *end >= start.time);
            peer.not_after = expiries.fold(peer.not_after, i64::min);
        }
        Ok(TlsStream {
            inner,
            tls,
            peer: peer.map(Arc::new),
            revision: start.revision,
            own_not_after: start.own_not_after,
            closes_at: None,
        })
    }

    /// When the first of the two sides' certificates expires, in Unix seconds.
    pub fn not_after(&self) -> i64 {
        let peer = self.peer.as_ref().map_or(i64::MAX, |peer| peer.not_after);
        peer.min(self.own_not_after)
    }

    /// The other side's verified certificate, with the expiry of its whole chain. A server always has one.
    pub fn peer_certificate(&self) -> Option<&Arc<Certificate>> {
        self.peer.as_ref()
    }

    fn is_outbound(&self) -> bool {
        matches!(self.inner, tokio_rustls::TlsStream::Client(_))
    }

    /// The error is not a [`TlsError`], which would claim that no request has been processed.
    fn check_trust(&mut self) -> io::Result<()> {
        let Some(peer) = &self.peer else { return Ok(()) };
        let aborted = |error: TlsError| io::Error::new(io::ErrorKind::ConnectionAborted, error.to_string());
        // Revoked and expired clients are left to access control, which can tell them why.
        if self.is_outbound() {
            self.tls.check_not_revoked(peer).map_err(aborted)?;
            if UnixTime::now().as_secs() as i64 > peer.not_after {
                return Err(aborted(TlsError::Untrusted("has expired".into())));
            }
        }
        let revision = self.tls.loaded_revision();
        if revision != self.revision {
            self.revision = revision;
            let deadline = self.closes_at.unwrap_or_else(|| Instant::now() + REMOVED_CA_GRACE);
            self.closes_at = self.has_lost_its_ca().then_some(deadline);
        }
        match self.closes_at {
            Some(deadline) if deadline <= Instant::now() => Err(aborted(TlsError::Untrusted(
                "is no longer trusted by the CA file".into(),
            ))),
            _ => Ok(()),
        }
    }

    fn has_lost_its_ca(&self) -> bool {
        let chain = self.inner.get_ref().1.peer_certificates();
        let (Some(peer), Some([leaf, intermediates @ ..])) = (&self.peer, chain) else {
            return false;
        };
        // Expiry is handled separately.
        let time = UnixTime::now().as_secs().min(peer.not_after as u64);
        let time = UnixTime::since_unix_epoch(Duration::from_secs(time));
        let material = self.tls.material();
        if self.is_outbound() {
            material.verify_server(leaf, intermediates, time).is_err()
        } else {
            material
                .client_verifier
                .verify_client_cert(leaf, intermediates, time)
                .is_err()
        }
    }
}

impl<S> fmt::Debug for TlsStream<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsStream")
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for TlsStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check_trust()?;
        match Pin::new(&mut self.inner).poll_read(cx, buf) {
            // HTTP detects truncation itself, so a close without notice is an ordinary end of the stream.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            other => other,
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TlsStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check_trust()?;
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_trust()?;
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }

    /// Lets HTTP/2 put a frame's header and payload into one record without copying them together first.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
impl<S> TlsStream<S> {
    /// Stands in for the passing of time, which certificates take from the system's clock.
    pub(crate) fn expire_peer(&mut self) {
        self.peer.iter_mut().for_each(|peer| Arc::make_mut(peer).not_after = 0);
    }
}
