//! HTTP handlers of the admin listener.
//!
//! The readiness and status callbacks may take contended locks. They run on blocking threads, with bounded concurrency
//! and a timeout, so a stuck component makes its own page report an error instead of hanging every page.

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde_json::Value;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tidemark_runtime::Metrics;
use tokio::sync::Semaphore;

/// Maximum concurrent callbacks, and therefore the most blocking threads that a stuck component can hold.
const CALLBACKS_MAX: usize = 4;

/// The health checks behind `/readyz` and `/healthz`.
pub trait Readiness: Send + Sync + 'static {
    /// `Ok` when requests will be served; otherwise a reason for the operator (`tablet-7 has no leader`). Called on a
    /// blocking thread; should return within milliseconds.
    fn ready(&self) -> Result<(), String>;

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
}

impl Ops {
    /// `status` produces the JSON of `/status`. Like `Readiness::ready`, it runs on a blocking thread and should return
    /// within milliseconds.
    pub fn new<S>(metrics: Metrics, readiness: Arc<dyn Readiness>, status: S) -> Ops
    where
        S: Fn() -> Value + Send + Sync + 'static,
    {
        Ops {
            metrics,
            readiness,
            status: Arc::new(status),
            callbacks: Arc::new(Semaphore::new(CALLBACKS_MAX)),
        }
    }

    /// Builds the routes. Every handler responds within `response_timeout`.
    pub(crate) fn router(self, response_timeout: Duration) -> Router {
        Router::new()
            .route("/", get(index))
            .route("/healthz", get(healthz))
            .route("/metrics", get(metrics))
            .route("/readyz", get(readyz))
            .route("/status", get(status))
            .fallback(|| async {
                (
                    StatusCode::NOT_FOUND,
                    format!("page not found; available pages:\n{INDEX}"),
                )
            })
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

const INDEX: &str = "/metrics\n/healthz\n/readyz\n/status\n";

async fn index() -> &'static str {
    INDEX
}

async fn metrics(State(state): State<HandlerState>) -> Response {
    let metrics = state.ops.metrics.clone();
    match state.call(move || metrics.encode()).await {
        Ok(text) => ([(header::CONTENT_TYPE, tidemark_runtime::metrics::CONTENT_TYPE)], text).into_response(),
        Err(reason) => unavailable(&reason),
    }
}

/// A stuck or overloaded component is not a reason to restart the process, so this does not use `call`.
async fn healthz(State(state): State<HandlerState>) -> Response {
    match state.ops.readiness.fatal_error() {
        Some(reason) => unavailable(&format!("restart this process: {reason}")),
        None => "ok\n".into_response(),
    }
}

async fn readyz(State(state): State<HandlerState>) -> Response {
    let readiness = state.ops.readiness.clone();
    match state.call(move || readiness.ready()).await {
        Ok(Ok(())) => "ready\n".into_response(),
        Ok(Err(reason)) | Err(reason) => unavailable(&format!("not ready: {reason}")),
    }
}

async fn status(State(state): State<HandlerState>) -> Response {
    let status = state.ops.status.clone();
    match state.call(move || status()).await {
        Ok(value) => ([(header::CONTENT_TYPE, "application/json")], format!("{value:#}\n")).into_response(),
        Err(reason) => unavailable(&reason),
    }
}

fn unavailable(reason: &str) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response()
}
