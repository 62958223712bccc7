//! The HTTP/1 accept loop, with limits on connections, headers and time.
//!
//! It uses hyper's connections directly because `axum::serve` lets an idle client hold a connection forever and does
//! not limit the number of connections.

use crate::pages::Ops;
use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::sync::Arc;
use std::time::Duration;
use tidemark_runtime::CancellationToken;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

/// Limits of the listener, sized for a few clients: scrapers, probes and operators.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Concurrent connections; further ones wait in the kernel's accept queue. Default 64.
    pub connections_max: usize,
    /// Time for a whole request header to arrive, also while a kept-alive connection is idle. Default 30 s.
    pub header_timeout: Duration,
    /// Time to produce a response; after it the page returns 503. Default 5 s.
    pub response_timeout: Duration,
    /// Time for open connections to finish after the shutdown signal. Default 2 s.
    pub drain_timeout: Duration,
    /// Header fields per request; more are rejected with 431. Default 64.
    pub headers_max: usize,
    /// Read buffer size, and therefore the maximum header size. Default 16 KiB; hyper requires at least 8 KiB.
    pub header_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            connections_max: 64,
            header_timeout: Duration::from_secs(30),
            response_timeout: Duration::from_secs(5),
            drain_timeout: Duration::from_secs(2),
            headers_max: 64,
            header_bytes_max: 16 * 1024,
        }
    }
}

/// Delay after a failed accept (usually out of file descriptors); an immediate retry would only spin.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Serves the pages until the shutdown signal, then lets open requests finish for a bounded time.
pub async fn serve(listener: TcpListener, ops: Ops, shutdown: CancellationToken) {
    serve_with(listener, ops, shutdown, Limits::default()).await;
}

pub(crate) async fn serve_with(listener: TcpListener, ops: Ops, shutdown: CancellationToken, limits: Limits) {
    let router = ops.router(limits.response_timeout);
    let permits = Arc::new(Semaphore::new(limits.connections_max));
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = shutdown.cancelled() => break,
            accepted = accept(&listener, &permits) => {
                let (stream, permit) = accepted;
                connections.spawn(connection(stream, permit, router.clone(), shutdown.clone(), limits.clone()));
            }
            Some(_) = connections.join_next() => {}
        }
    }
    drop(listener);
    let drained = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(limits.drain_timeout, drained).await.is_err() {
        tracing::warn!(
            open = connections.len(),
            "admin listener stopped with requests in flight"
        );
    }
}

/// Acquires a connection permit before accepting, so excess clients wait in the kernel's queue at no cost.
async fn accept(listener: &TcpListener, permits: &Arc<Semaphore>) -> (TcpStream, OwnedSemaphorePermit) {
    let permit = permits
        .clone()
        .acquire_owned()
        .await
        .expect("the semaphore is private and never closed");
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return (stream, permit),
            Err(error) => {
                tracing::warn!(%error, "admin listener cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

async fn connection(
    stream: TcpStream,
    _permit: OwnedSemaphorePermit,
    router: Router,
    shutdown: CancellationToken,
    limits: Limits,
) {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.header_timeout)
        .max_headers(limits.headers_max)
        .max_buf_size(limits.header_bytes_max)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    let mut connection = std::pin::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = shutdown.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    // Disconnects and malformed requests are the client's problem, so they are logged only at debug level.
    if let Err(error) = ended {
        tracing::debug!(%error, "admin connection ended");
    }
}

#[cfg(test)]
#[path = "server_tests.rs"]
mod tests;
