//! HTTP handlers of the admin listener.
//!
//! The readiness and status callbacks may take contended locks. They run on blocking threads, with bounded concurrency
//! and a timeout, so a stuck component makes its own page report an error instead of hanging every page.

use crate::assets::{ASSETS, add_security_headers};
use crate::backend::{Backend, Query};
use crate::guard::{Hosts, admit, error_response};
use axum::Router;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde_json::Value;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, WriteKind};
use tidemark_runtime::Metrics;
use tokio::sync::Semaphore;

/// Maximum concurrent callbacks, and therefore the most blocking threads that a stuck component can hold.
const CALLBACKS_MAX: usize = 4;

/// Time limit of a query of the console, which may wait for other nodes and regions.
const QUERY_TIMEOUT: Duration = Duration::from_secs(15);

/// The health checks behind `/readyz` and `/healthz`.
pub trait Readiness: Send + Sync + 'static {
    /// `Ok` when requests will be served; otherwise a reason for the operator (`tablet-7 has no leader`). Called on a
    /// blocking thread; should return within milliseconds.
    fn ready(&self) -> Result<(), String>;

    /// `Ok` once the node's replicas have caught up since its start, so that the next node may be restarted. Called
    /// like [`Readiness::ready`].
    fn caught_up(&self) -> Result<(), String> {
        Ok(())
    }

    /// An error that only a process restart can clear, if any. Called on a runtime thread, so it must not block.
    fn fatal_error(&self) -> Option<String> {
        None
    }
}

/// Lets a closure serve as the readiness check.
impl<F> Readiness for F
where
    F: Fn() -> Result<(), String> + Send + Sync + 'static,
{
    fn ready(&self) -> Result<(), String> {
        self()
    }
}

/// The data sources of the admin pages. Clones share them.
#[derive(Clone)]
pub struct Ops {
    metrics: Metrics,
    readiness: Arc<dyn Readiness>,
    status: Arc<dyn Fn() -> Value + Send + Sync>,
    callbacks: Arc<Semaphore>,
    backend: Arc<dyn Backend>,
    hosts: Hosts,
}

impl Ops {
    /// `status` produces the JSON of `/status`. Like `Readiness::ready`, it runs on a blocking thread and should return
    /// within milliseconds.
    pub fn new<S>(
        metrics: Metrics,
        readiness: Arc<dyn Readiness>,
        status: S,
        backend: Arc<dyn Backend>,
        hosts: Hosts,
    ) -> Ops
    where
        S: Fn() -> Value + Send + Sync + 'static,
    {
        Ops {
            metrics,
            readiness,
            status: Arc::new(status),
            callbacks: Arc::new(Semaphore::new(CALLBACKS_MAX)),
            backend,
            hosts,
        }
    }

    /// Builds the routes. Every page except the console's data responds within `response_timeout`.
    pub(crate) fn router(self, response_timeout: Duration) -> Router {
        let files = ASSETS.iter().fold(Router::new(), |router, asset| {
            let response = ([(header::CONTENT_TYPE, asset.content_type)], asset.text);
            router.route(asset.path, get(move || std::future::ready(response.clone())))
        });
        files
            .route("/api/{name}", get(api))
            .route("/healthz", get(healthz))
            .route("/metrics", get(metrics))
            .route("/readyz", get(readyz))
            .route("/status", get(status))
            .route("/tables/{name}/writable", get(writable))
            .fallback(|| async { not_found() })
            .layer(map_response(add_security_headers))
            .with_state(HandlerState {
                ops: self,
                response_timeout,
            })
    }
}

impl fmt::Debug for Ops {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ops").finish_non_exhaustive()
    }
}

#[derive(Clone)]
struct HandlerState {
    ops: Ops,
    response_timeout: Duration,
}

impl HandlerState {
    async fn admit(&self, request: &Parts, table: Option<&str>) -> Result<Option<String>, Error> {
        let decision = admit(&*self.ops.backend, self.ops.hosts, request, table);
        within(self.response_timeout, decision).await
    }

    /// Runs `callback` on a blocking thread. The error is the text of the 503 response.
    async fn call<T, Q>(&self, callback: Q) -> Result<T, String>
    where
        T: Send + 'static,
        Q: FnOnce() -> T + Send + 'static,
    {
        let response = async {
            let permit = self.ops.callbacks.clone().acquire_owned().await;
            let permit = permit.expect("the semaphore is private and never closed");
            // The thread holds the permit, not the request: a stuck callback must keep counting against the limit.
            let task = tidemark_runtime::spawn_blocking(move || {
                let _permit = permit;
                callback()
            });
            task.await
                .map_err(|error| format!("the handler failed: {error}; see the log"))
        };
        match tokio::time::timeout(self.response_timeout, response).await {
            Ok(response) => response,
            Err(_) => Err(format!(
                "timed out after {:?}: a component of this process is stuck or overloaded",
                self.response_timeout
            )),
        }
    }
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    tokio::time::timeout(limit, work).await.unwrap_or_else(|_| {
        let message = format!("timed out after {limit:?}");
        let error = Error::new(ErrorKind::DeadlineExceeded, Reason::DeadlineExceeded, message);
        Err(error.action("retry, or ask another node"))
    })
}

fn not_found() -> Response {
    let text = "page not found; available pages:\n/\n/metrics\n/healthz\n/readyz\n/status\n/tables/NAME/writable\n";
    (StatusCode::NOT_FOUND, text).into_response()
}

async fn api(state: State<HandlerState>, request: Parts) -> Response {
    let name = request.uri.path().trim_start_matches("/api/");
    let query = match Query::parse(name, request.uri.query().unwrap_or_default()) {
        Ok(Some(query)) => query,
        Ok(None) => return not_found(),
        Err(error) => return error_response(&error),
    };
    let caller = match state.admit(&request, query.table()).await {
        Ok(caller) => caller,
        Err(error) => return error_response(&error),
    };
    match within(QUERY_TIMEOUT, state.ops.backend.query(query)).await {
        Ok(mut answer) => {
            answer["caller"] = Value::from(caller);
            ([(header::CONTENT_TYPE, "application/json")], format!("{answer}\n")).into_response()
        }
        Err(error) => error_response(&error),
    }
}

async fn metrics(state: State<HandlerState>, request: Parts) -> Response {
    if let Err(error) = state.admit(&request, None).await {
        return error_response(&error);
    }
    let metrics = state.ops.metrics.clone();
    match state.call(move || metrics.encode()).await {
        Ok(text) => ([(header::CONTENT_TYPE, tidemark_runtime::metrics::CONTENT_TYPE)], text).into_response(),
        Err(reason) => unavailable(&reason),
    }
}

/// A stuck or overloaded component is not a reason to restart the process, so this does not use `call`.
async fn healthz(state: State<HandlerState>) -> Response {
    match state.ops.readiness.fatal_error() {
        Some(reason) => unavailable(&format!("restart this process: {reason}")),
        None => "ok\n".into_response(),
    }
}

async fn readyz(state: State<HandlerState>, request: Parts) -> Response {
    let must_catch_up = match request.uri.query() {
        None | Some("") => false,
        Some("caught-up") => true,
        Some(_) => return (StatusCode::BAD_REQUEST, "expected /readyz or /readyz?caught-up\n").into_response(),
    };
    let readiness = state.ops.readiness.clone();
    let check = move || {
        readiness.ready()?;
        if must_catch_up { readiness.caught_up() } else { Ok(()) }
    };
    match state.call(check).await {
        Ok(Ok(())) => "ready\n".into_response(),
        Ok(Err(reason)) | Err(reason) => unavailable(&format!("not ready: {reason}")),
    }
}

/// The health check of a load balancer that follows a table's owner. Like `/readyz`, it needs no credentials.
async fn writable(state: State<HandlerState>, request: Parts) -> Response {
    let kind = match request.uri.query() {
        None | Some("" | "writes=all") => WriteKind::Conditional,
        Some("writes=plain") => WriteKind::Plain,
        Some(_) => return (StatusCode::BAD_REQUEST, "expected writes=all or writes=plain\n").into_response(),
    };
    let table = request.uri.path().split('/').nth(2).unwrap_or_default().to_owned();
    let readiness = state.ops.readiness.clone();
    let backend = state.ops.backend.clone();
    // Readiness comes first, because a node that is not ready may have an old view of the table.
    let check = move || readiness.ready().map(|()| backend.check_writable(&table, kind));
    match state.call(check).await {
        Ok(Ok(Ok(()))) => "writable\n".into_response(),
        Ok(Ok(Err(error))) => {
            let status = match error.kind() {
                ErrorKind::NotFound => StatusCode::NOT_FOUND,
                _ => StatusCode::SERVICE_UNAVAILABLE,
            };
            (status, format!("{}: {}\n", error.reason(), error.message())).into_response()
        }
        Ok(Err(reason)) | Err(reason) => unavailable(&format!("not ready: {reason}")),
    }
}

async fn status(state: State<HandlerState>, request: Parts) -> Response {
    if let Err(error) = state.admit(&request, None).await {
        return error_response(&error);
    }
    let status = state.ops.status.clone();
    match state.call(move || status()).await {
        Ok(value) => ([(header::CONTENT_TYPE, "application/json")], format!("{value:#}\n")).into_response(),
        Err(reason) => unavailable(&reason),
    }
}

fn unavailable(reason: &str) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response()
}

#[cfg(test)]
#[path = "pages_tests.rs"]
pub(crate) mod tests;
