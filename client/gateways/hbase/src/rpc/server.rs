//! Takes a connection through TLS and HBase's handshake, and decides whether its client is admitted.

use crate::access::{Access, Identity};
use crate::exception::{Class, Exception, Result};
use crate::gateway::Gateway;
use crate::limits::{HANDSHAKE_TIMEOUT, WARNING_INTERVAL};
use crate::metrics::Metrics;
use crate::rpc::budget::Budgets;
use crate::rpc::connection::{self, Connection};
use crate::rpc::dispatch::Dispatcher;
use crate::rpc::handshake::{self, Opening, TLS_HANDSHAKE};
use crate::rpc::registry::Registry;
use crate::rpc::response::{self, NO_CALL};
use crate::rpc::stalls::{Stalls, close_when_cut_off};
use parking_lot::Mutex;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidemark_serving::Accepted;
use tidemark_tls::{Acceptor, Certificate};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// What the RPC connections share.
pub(crate) struct Server {
    access: Arc<Access>,
    tls: Option<Acceptor>,
    registry: Arc<Registry>,
    budgets: Arc<Budgets>,
    stalls: Arc<Stalls>,
    metrics: Arc<Metrics>,
    warned_at: Mutex<Option<Instant>>,
}

/// A connection after its handshakes.
struct Opened {
    socket: Box<dyn Socket>,
    certificate: Option<Arc<Certificate>>,
    opening: Opening,
}

impl Server {
    pub(crate) fn new(access: Arc<Access>, tls: Option<Acceptor>, registry: Registry, metrics: Arc<Metrics>) -> Server {
        Server {
            access,
            tls,
            registry: Arc::new(registry),
            budgets: Arc::new(Budgets::new()),
            stalls: Stalls::watch(),
            metrics,
            warned_at: Mutex::new(None),
        }
    }

    /// Serves one connection.
    pub(crate) async fn serve(self: Arc<Self>, stream: TcpStream, accepted: Accepted) -> io::Result<()> {
        let accepted_at = Instant::now();
        close_when_cut_off(&stream)?;
        let opening = timeout(HANDSHAKE_TIMEOUT, self.open(stream, accepted.remote));
        let Some(opened) = accepted.stop.run_until_cancelled(opening).await else {
            return Ok(());
        };
        let Opened {
            mut socket,
            certificate,
            opening,
        } = opened??;
        let identity = self.access.identify(certificate.as_deref());
        let terms = match opening {
            Opening::Calls(terms) => terms,
            Opening::ClusterId => {
                let identity = identity.inspect_err(|denial| self.report(accepted.remote, denial));
                let response = match identity.and_then(|_| self.registry.connection_registry()) {
                    Ok(reply) => response::success(NO_CALL, &reply),
                    Err(exception) => response::failure(NO_CALL, &exception),
                };
                timeout(HANDSHAKE_TIMEOUT, handshake::send(&mut socket, &response)).await??;
                return connection::close(&mut socket).await;
            }
            Opening::Refused(exception) => {
                self.report(accepted.remote, &exception);
                return connection::close(&mut socket).await;
            }
        };
        let admitted = async { Ok((self.gateway(identity?).await?, terms?)) };
        let (gateway, terms) = match admitted.await {
            Ok(admitted) => admitted,
            Err(exception) => {
                self.report(accepted.remote, &exception);
                return connection::refuse(&mut socket, &exception).await;
            }
        };
        accepted.protect();
        let registry = self.registry.clone();
        let connection = Connection {
            handler: Dispatcher { gateway, registry },
            terms,
            budgets: self.budgets.clone(),
            stalls: self.stalls.clone(),
            accepted_at,
            metrics: self.metrics.clone(),
            gone: CancellationToken::new(),
        };
        connection.serve(socket, closing(&accepted.stop, certificate)).await
    }

    async fn open(&self, stream: TcpStream, remote: SocketAddr) -> io::Result<Opened> {
        let mut first = [0];
        stream.peek(&mut first).await?;
        // A plaintext client has no certificate, so it is denied in the protocol that it speaks.
        let (mut socket, certificate): (Box<dyn Socket>, _) = match &self.tls {
            Some(acceptor) if first == [TLS_HANDSHAKE] => {
                let accepted = acceptor.accept(stream).await;
                let (socket, certificate) = accepted.inspect_err(|error| self.report(remote, error))?;
                (Box::new(socket), certificate)
            }
            _ => (Box::new(stream), None),
        };
        let opening = handshake::open(&mut socket).await?;
        Ok(Opened {
            socket,
            certificate,
            opening,
        })
    }

    async fn gateway(&self, identity: &Identity) -> Result<Arc<Gateway>> {
        if let Some(gateway) = identity.gateway() {
            return Ok(gateway.clone());
        }
        // Fails at once, so that the client can try another gateway.
        self.registry.health.cluster_id()?;
        let connected = timeout(HANDSHAKE_TIMEOUT, self.access.connect(identity)).await;
        Ok(connected.map_err(|_| Exception::new(Class::Io, "Tidemark does not respond"))??)
    }

    fn report(&self, remote: SocketAddr, cause: &impl Display) {
        self.metrics.refused_connections.inc();
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            tracing::warn!(%remote, %cause, "refused a connection");
        } else {
            tracing::debug!(%remote, %cause, "refused a connection");
        }
    }
}

/// Completes at shutdown, or when the client's certificate expires.
async fn closing(stop: &CancellationToken, certificate: Option<Arc<Certificate>>) {
    let Some(certificate) = certificate else {
        return stop.cancelled().await;
    };
    let seconds = certificate.not_after.saturating_sub(jiff::Timestamp::now().as_second());
    let _ = timeout(Duration::from_secs(seconds.max(0) as u64 + 1), stop.cancelled()).await;
}
