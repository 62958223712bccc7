//! gRPC request metrics: a counter by method and error kind, and a latency histogram by method.

use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::ErrorKind;
use tidemark_runtime::{BUCKETS_SECONDS, Counter, CounterFamily, Histogram, HistogramFamily};

/// Request counters and latency histograms, by method.
#[derive(Clone)]
pub struct CallMetrics {
    requests: CounterFamily,
    abandoned: CounterFamily,
    seconds: HistogramFamily,
    /// Cached series for each method. Looking them up by label would cost more than updating them.
    series: Arc<RwLock<HashMap<&'static str, MethodSeries>>>,
}

/// The series of one method.
#[derive(Clone)]
struct MethodSeries {
    ok: Counter,
    seconds: Histogram,
}

/// Counts a request as abandoned if it is dropped before it finishes.
pub struct InProgress<'a>(Option<(&'a CallMetrics, &'static str)>);

impl InProgress<'_> {
    /// Marks the end of the work.
    pub fn finish(mut self) {
        self.0 = None;
    }
}

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        if let Some((metrics, method)) = self.0 {
            metrics.abandoned.with(&[method]).inc();
        }
    }
}

impl CallMetrics {
    /// Registers the metrics, or reuses them if they are already registered.
    pub fn new(metrics: &tidemark_runtime::Metrics) -> CallMetrics {
        CallMetrics {
            requests: metrics.counter(
                "tidemark_grpc_requests",
                "Completed requests, by method and error kind.",
                &["method", "kind"],
            ),
            abandoned: metrics.counter(
                "tidemark_grpc_requests_abandoned",
                "Requests that were stopped because their caller cancelled them or disconnected, by method.",
                &["method"],
            ),
            seconds: metrics.histogram(
                "tidemark_grpc_request_seconds",
                "Time from the arrival of a request to its response (for a stream, to its first message), by method.",
                &["method"],
                BUCKETS_SECONDS,
            ),
            series: Arc::default(),
        }
    }

    /// Marks the start of a request's work.
    pub fn start(&self, method: &'static str) -> InProgress<'_> {
        InProgress(Some((self, method)))
    }

    /// The number of abandoned requests of a method.
    pub fn abandoned(&self, method: &'static str) -> u64 {
        self.abandoned.with(&[method]).get()
    }

    /// Records one completed request. `kind` is `None` on success.
    pub fn count(&self, method: &'static str, kind: Option<ErrorKind>, elapsed: Duration) {
        let cached = self.series.read().get(method).cloned();
        let series = cached.unwrap_or_else(|| {
            let series = MethodSeries {
                ok: self.requests.with(&[method, "OK"]),
                seconds: self.seconds.with(&[method]),
            };
            self.series.write().entry(method).or_insert(series).clone()
        });
        match kind {
            None => series.ok.inc(),
            Some(kind) => self.requests.with(&[method, kind.name()]).inc(),
        }
        series.seconds.observe_duration(elapsed);
    }
}
