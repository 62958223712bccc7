//! Serves HTTP/1 on the connections of the line protocol listener.

use crate::body;
use crate::memory::Turn;
use crate::response::{HttpError, Sender, json_response, no_content};
use crate::write::{Outcome, write};
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::json;
use std::convert::Infallible;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidemark_listener::{Accepted, Listener, Protocol, Request, tcp_connections};
use tidemark_runtime::{CancellationToken, Counter, CounterFamily, Metrics};
use tidemark_services::ServiceContext;
use tidemark_tls::ConnectionInfo;
use tokio::net::TcpListener;

/// The largest body on any node, before and after expansion.
const BODY_BYTES_MAX: usize = 32 << 20;
/// A body of the shortest lines takes about 10 times its size with its expansion and its batches.
const BUDGET_PER_BODY_BYTE: usize = 16;
/// The read buffer of a connection, which also limits the size of the headers.
const BUFFER_BYTES: usize = 32 << 10;
/// Time for open requests to finish after the shutdown signal.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The response header with the names in the mapping that matched nothing in the body.
const UNMATCHED_HEADER: &str = "tidemark-unmatched";

/// The endpoints `/api/v2/write`, `/write`, `/ping` and `/health`.
pub struct Influx {
    pub(crate) context: ServiceContext,
    is_ready: Box<dyn Fn() -> bool + Send + Sync>,
    /// The directory of mapping files; empty for none.
    pub(crate) mappings: Arc<Path>,
    /// The limit on a body, both before and after expansion.
    pub(crate) body_bytes_max: usize,
    /// The limit on all the memory of one request.
    pub(crate) request_bytes_max: usize,
    pub(crate) turn: Arc<Turn>,
    requests: CounterFamily,
    cells: Counter,
    rejected_lines: Counter,
    skipped_messages: Counter,
    withheld_values: Counter,
    unmatched_writes: Counter,
    /// The minute of the monotonic clock in which the log last named an unmatched name.
    warned_minute: AtomicU64,
}

impl Influx {
    /// Registers the metrics. `memory_bytes` is the listener's memory budget, and `is_ready` decides `/health`.
    pub fn new(
        context: ServiceContext,
        metrics: &Metrics,
        memory_bytes: usize,
        mappings: &Path,
        is_ready: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Influx {
        let counter = |name, help| metrics.counter(name, help, &[]).unlabelled();
        Influx {
            context,
            is_ready: Box::new(is_ready),
            mappings: mappings.into(),
            body_bytes_max: (memory_bytes / BUDGET_PER_BODY_BYTE).min(BODY_BYTES_MAX),
            // The listener gives one connection up to 3/4 of its budget, some of which is for its buffers.
            request_bytes_max: memory_bytes / 10 * 7,
            turn: Turn::new(),
            requests: metrics.counter(
                "tidemark_influx_writes",
                "Line protocol write requests, by HTTP status",
                &["status"],
            ),
            cells: counter(
                "tidemark_influx_cells",
                "Cells written by completed line protocol requests",
            ),
            rejected_lines: counter(
                "tidemark_influx_rejected_lines",
                "Lines of line protocol that were rejected as invalid, in whole or in part",
            ),
            skipped_messages: counter(
                "tidemark_influx_skipped_messages",
                "Routine messages, and records without a value to store",
            ),
            withheld_values: counter(
                "tidemark_influx_withheld_values",
                "Values that were not stored because they are marked as bad or missing",
            ),
            unmatched_writes: counter(
                "tidemark_influx_unmatched_writes",
                "Write requests in which a name of the mapping matched nothing",
            ),
            warned_minute: AtomicU64::new(u64::MAX),
        }
    }

    /// Serves until the shutdown signal, then lets open requests finish for a bounded time.
    pub fn serve(
        self,
        socket: TcpListener,
        listener: Listener,
        shutdown: CancellationToken,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        // An `async fn` would be compiled in its caller, which is less optimized (ADR 83).
        Box::pin(listener.serve(tcp_connections(socket), Http1(Arc::new(self)), shutdown))
    }

    async fn respond(
        &self,
        info: &ConnectionInfo,
        open: &Arc<Request>,
        head: &Parts,
        incoming: &mut Incoming,
    ) -> Response<Bytes> {
        let is_read = head.method == Method::GET || head.method == Method::HEAD;
        match head.uri.path() {
            "/api/v2/write" | "/write" if head.method == Method::POST => {
                let response = match write(self, info, open, head, incoming).await {
                    Ok(outcome) => self.report(outcome, Sender::of(head)),
                    Err(error) => error.into_response(Sender::of(head)),
                };
                self.requests.with(&[response.status().as_str()]).inc();
                response
            }
            "/ping" if is_read => no_content(),
            "/health" if is_read => {
                let (code, status, message) = if (self.is_ready)() {
                    (StatusCode::OK, "pass", "ready for writes")
                } else {
                    (
                        StatusCode::SERVICE_UNAVAILABLE,
                        "fail",
                        "not ready; see: tidemark health",
                    )
                };
                json_response(code, &json!({"name": "tidemark", "status": status, "message": message}))
            }
            path => {
                let status = match path {
                    "/api/v2/write" | "/write" | "/ping" | "/health" => StatusCode::METHOD_NOT_ALLOWED,
                    _ => StatusCode::NOT_FOUND,
                };
                let message = "this listener serves only POST /api/v2/write and /write, GET /ping and GET /health";
                HttpError::new(status, message).into_response(Sender::Other)
            }
        }
    }

    /// Counts the outcome of a write, and makes its response.
    fn report(&self, outcome: Outcome, sender: Sender) -> Response<Bytes> {
        self.cells.add(outcome.cells);
        self.rejected_lines.add(outcome.rejected);
        self.skipped_messages.add(outcome.skipped);
        self.withheld_values.add(outcome.withheld);
        let names = format!("{:.500}", outcome.unmatched.join(", "));
        let mut response = match outcome.into_result() {
            Ok(()) => no_content(),
            Err(error) => error.into_response(sender),
        };
        // Other requests with the same mapping may have the name, so this one is not refused.
        if !names.is_empty() {
            self.unmatched_writes.add(1);
            let names = names.escape_default().to_string();
            let minute = self.context.clock.monotonic().as_secs() / 60;
            if self.warned_minute.swap(minute, Ordering::Relaxed) != minute {
                tracing::warn!(%names, "names in the mapping of an HTTP write matched nothing; check their spelling");
            }
            let value = HeaderValue::try_from(names).expect("escaped text is printable ASCII");
            response.headers_mut().insert(UNMATCHED_HEADER, value);
        }
        response
    }
}

struct Http1(Arc<Influx>);

impl Protocol for Http1 {
    fn serve(&self, accepted: Accepted) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let Accepted {
            socket,
            info,
            connection,
        } = accepted;
        let (influx, shared) = (self.0.clone(), connection.clone());
        let service = service_fn(move |request: hyper::Request<Incoming>| {
            let (influx, info, open) = (influx.clone(), info.clone(), shared.begin_request());
            async move {
                let (head, mut incoming) = request.into_parts();
                let response = influx.respond(&info, &open, &head, &mut incoming).await;
                body::discard(incoming).await;
                open.set_responding();
                Ok::<_, Infallible>(response.map(|bytes| Full::new(open.track(bytes))))
            }
        });
        // A connection that is slow to send its headers has no open request, so the listener's timeouts close it.
        let serving = http1::Builder::new()
            .header_read_timeout(None)
            .max_buf_size(BUFFER_BYTES)
            .serve_connection(TokioIo::new(socket), service);
        connection.drive("line protocol", serving, |serving| serving.graceful_shutdown())
    }

    fn drain_timeout(&self) -> Duration {
        DRAIN_TIMEOUT
    }
}
