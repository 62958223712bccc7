//! Serves HTTP/1 on the connections of the admin listener, with limits on headers and time.
//!
//! It uses hyper's connections directly because `axum::serve` lets an idle client hold a connection forever and does
//! not limit the number of connections.

use crate::pages::Ops;
use axum::Router;
use axum::body::Body;
use axum::response::Response;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tidemark_listener::{Accepted, Listener, Protocol, Request, tcp_connections};
use tidemark_runtime::CancellationToken;
use tokio::net::TcpListener;

/// Limits of a request, sized for scrapers, probes and operators.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Time for a whole request header to arrive, also while a kept-alive connection is idle. Default 30 s.
    pub header_timeout: Duration,
    /// Time to produce a response; after it the page returns 503. Default 5 s.
    pub response_timeout: Duration,
    /// Time for open connections to finish after the shutdown signal. Default 2 s.
    pub drain_timeout: Duration,
    /// Header fields per request; more are rejected with 431. Default 64.
    pub headers_max: usize,
    /// Read buffer size, and therefore the maximum header size. Default 32 KiB, which leaves room for a large JWT.
    pub header_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            header_timeout: Duration::from_secs(30),
            response_timeout: Duration::from_secs(5),
            drain_timeout: Duration::from_secs(2),
            headers_max: 64,
            header_bytes_max: 32 * 1024,
        }
    }
}

/// Serves the pages until the shutdown signal, then lets open requests finish for a bounded time.
pub async fn serve(socket: TcpListener, listener: Listener, ops: Ops, shutdown: CancellationToken) {
    serve_with(socket, listener, ops, shutdown, Limits::default()).await;
}

async fn serve_with(socket: TcpListener, listener: Listener, ops: Ops, shutdown: CancellationToken, limits: Limits) {
    let router = ops.router(limits.response_timeout);
    let protocol = Http1 { router, limits };
    listener.serve(tcp_connections(socket), protocol, shutdown).await;
}

struct Http1 {
    router: Router,
    limits: Limits,
}

impl Protocol for Http1 {
    fn serve(&self, accepted: Accepted) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let Accepted {
            socket,
            info,
            connection,
        } = accepted;
        let (pages, shared) = (TowerToHyperService::new(self.router.clone()), connection.clone());
        let service = service_fn(move |mut request: hyper::Request<Incoming>| {
            request.extensions_mut().insert(info.clone());
            let (open, responding) = (shared.begin_request(), pages.call(request));
            async move {
                let Ok(response) = responding.await;
                tracked(response, open).await
            }
        });
        let serving = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.limits.header_timeout)
            .max_headers(self.limits.headers_max)
            .max_buf_size(self.limits.header_bytes_max)
            .serve_connection(TokioIo::new(socket), service);
        connection.drive("admin", serving, |serving| serving.graceful_shutdown())
    }

    fn drain_timeout(&self) -> Duration {
        self.limits.drain_timeout
    }
}

/// Charges a page to its connection until it has been written. Every page is already complete in memory.
async fn tracked(response: Response, open: Arc<Request>) -> Result<Response, axum::Error> {
    let (head, body) = response.into_parts();
    let page = axum::body::to_bytes(body, usize::MAX).await?;
    Ok(Response::from_parts(head, Body::from(open.track(page))))
}

#[cfg(test)]
#[path = "server_tests.rs"]
mod tests;
