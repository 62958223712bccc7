//! The outermost layer of the gRPC server: counts every call by its final status, and measures its duration.
//!
//! The status is in the response headers if the call fails at once, and otherwise in the trailers. A call that is
//! dropped before either was cancelled. No label value comes from the caller: a path that the protocols do not define
//! is counted as `unknown`.

use crate::rpc::call::FORWARDED;
use crate::rpc::errors::{Failure, from_status, kind_of_code};
use crate::rpc::{FLIGHT_METHODS, FLIGHT_PATH, HttpService};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use http_body::{Body as _, Frame, SizeHint};
use prost::Message;
use prost_types::FileDescriptorSet;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, LazyLock, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tidemark_base::ErrorKind;
use tidemark_proto::v1::WriteResponse;
use tidemark_runtime::recent::RecentDurations;
use tidemark_runtime::{BUCKETS_SECONDS, Counter, CounterFamily, Histogram, HistogramFamily, Metrics, SharedClock};
use tonic::body::Body;
use tonic::{Code, Status};

const OK: &str = "OK";
const CANCELLED: &str = "CANCELLED";

/// The kinds that make up the error rate. For the `Data` service their series start at 0, because Prometheus does not
/// see the increment that creates a series.
const SERVER_FAULTS: [ErrorKind; 7] = [
    ErrorKind::Unavailable,
    ErrorKind::Busy,
    ErrorKind::UnknownOutcome,
    ErrorKind::DeadlineExceeded,
    ErrorKind::StorageFull,
    ErrorKind::Corruption,
    ErrorKind::Internal,
];

/// The label of each method, such as `Data.Scan`, by its path.
static LABELS: LazyLock<BTreeMap<String, String>> = LazyLock::new(|| {
    let sets = [tidemark_proto::DESCRIPTORS, tonic_health::pb::FILE_DESCRIPTOR_SET];
    let decode = |set: &[u8]| FileDescriptorSet::decode(set).expect("the build generates valid descriptors");
    let mut labels = BTreeMap::new();
    for file in sets.into_iter().flat_map(|set| decode(set).file) {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                labels.insert(path, format!("{}.{}", service.name(), method.name()));
            }
        }
    }
    for (method, _) in FLIGHT_METHODS {
        labels.insert(format!("{FLIGHT_PATH}{method}"), format!("FlightService.{method}"));
    }
    labels
});

/// Request counters and latency histograms, by method. Clones share them.
#[derive(Clone)]
pub struct CallMetrics(Arc<Methods>);

struct Methods {
    by_path: BTreeMap<&'static str, Arc<Method>>,
    unknown: Arc<Method>,
    streamed_write: Arc<Method>,
    recent: RecentCalls,
}

/// The requests of the last minute that clients sent to this node. A forwarded one counts on its first node.
#[derive(Default)]
pub(crate) struct RecentCalls {
    pub(crate) writes: RecentDurations,
    pub(crate) reads: RecentDurations,
    pub(crate) scans: RecentDurations,
}

impl RecentCalls {
    /// Batches are timed by [`WriteTimer`], which also sees those of streams and of other protocols.
    fn of_method(&self, label: &str) -> Option<RecentDurations> {
        match label {
            "Data.CheckAndMutate" | "Data.ReadModifyWrite" => Some(self.writes.clone()),
            "Data.Read" => Some(self.reads.clone()),
            "Data.Scan" | "Data.Aggregate" | "Data.Count" | "FlightService.DoGet" => Some(self.scans.clone()),
            _ => None,
        }
    }
}

fn is_server_fault(kind: &str) -> bool {
    SERVER_FAULTS.iter().any(|fault| fault.name() == kind)
}

/// Times a batch. One that is dropped before its end, as at its deadline, has failed.
pub(crate) struct WriteTimer<'a> {
    writes: &'a RecentDurations,
    clock: &'a SharedClock,
    started_at: Duration,
    has_failed: bool,
}

impl WriteTimer<'_> {
    pub(crate) fn end(mut self, outcome: &Result<WriteResponse, Failure>) {
        self.has_failed = match outcome {
            Ok(response) => {
                let mut errors = response.failures.iter().flat_map(|failure| &failure.error);
                errors.any(|error| is_server_fault(&error.kind))
            }
            Err(failure) => is_server_fault(failure.error.kind().name()),
        };
    }
}

impl Drop for WriteTimer<'_> {
    fn drop(&mut self) {
        self.writes
            .record(self.started_at, self.clock.monotonic(), self.has_failed);
    }
}

struct Method {
    label: &'static str,
    recent: Option<RecentDurations>,
    requests: CounterFamily,
    seconds: HistogramFamily,
    /// The counter of successes and the histogram. Looking them up by label would cost more than updating them.
    series: OnceLock<(Counter, Histogram)>,
}

impl CallMetrics {
    /// Registers the metrics, or reuses them if they are already registered.
    pub fn new(metrics: &Metrics) -> CallMetrics {
        let requests = metrics.counter(
            "tidemark_grpc_requests",
            "Ended calls, by method and final status: OK, CANCELLED or an error kind. \
             The method `Data.WriteStream.Write` counts the writes within the streams of clients.",
            &["method", "kind"],
        );
        let seconds = metrics.histogram(
            "tidemark_grpc_request_seconds",
            "Time from the arrival of a call to its final status, by method.",
            &["method"],
            BUCKETS_SECONDS,
        );
        let recent = RecentCalls::default();
        let method = |label: &'static str| {
            if label.starts_with("Data.") {
                for kind in SERVER_FAULTS {
                    requests.with(&[label, kind.name()]);
                }
            }
            Arc::new(Method {
                label,
                recent: recent.of_method(label),
                requests: requests.clone(),
                seconds: seconds.clone(),
                series: OnceLock::new(),
            })
        };
        let labels: &'static BTreeMap<String, String> = &LABELS;
        let by_path = labels.iter().map(|(path, label)| (path.as_str(), method(label)));
        CallMetrics(Arc::new(Methods {
            by_path: by_path.collect(),
            unknown: method("unknown"),
            streamed_write: method("Data.WriteStream.Write"),
            recent,
        }))
    }

    pub(crate) fn recent(&self) -> &RecentCalls {
        &self.0.recent
    }

    pub(crate) fn time_write<'a>(&'a self, clock: &'a SharedClock, started_at: Duration) -> WriteTimer<'a> {
        WriteTimer {
            writes: &self.0.recent.writes,
            clock,
            started_at,
            has_failed: true,
        }
    }

    /// Records one write of a `WriteStream`, whose failure does not end the stream. `kind` is `None` on success.
    pub fn count_streamed_write(&self, kind: Option<ErrorKind>, elapsed: Duration) {
        self.0.streamed_write.count(kind.map_or(OK, ErrorKind::name), elapsed);
    }
}

impl Method {
    fn count(&self, kind: &'static str, elapsed: Duration) {
        let series = || (self.requests.with(&[self.label, OK]), self.seconds.with(&[self.label]));
        let (successes, seconds) = self.series.get_or_init(series);
        match kind {
            OK => successes.inc(),
            _ => self.requests.with(&[self.label, kind]).inc(),
        }
        seconds.observe_duration(elapsed);
    }
}

/// Counts the calls of `inner`.
pub fn layer(metrics: CallMetrics, clock: SharedClock, inner: HttpService) -> HttpService {
    HttpService::new(Counting { inner, metrics, clock })
}

#[derive(Clone)]
struct Counting {
    inner: HttpService,
    metrics: CallMetrics,
    clock: SharedClock,
}

impl tower::Service<Request<Body>> for Counting {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Methods { by_path, unknown, .. } = &*self.metrics.0;
        let call = OpenCall {
            method: by_path.get(request.uri().path()).unwrap_or(unknown).clone(),
            clock: self.clock.clone(),
            started_at: self.clock.monotonic(),
            kind: CANCELLED,
            is_forwarded: request.headers().contains_key(FORWARDED),
        };
        let response = self.inner.call(request);
        Box::pin(async move {
            let response = response.await?;
            if response.headers().contains_key("grpc-status") || response.body().is_end_stream() {
                call.end(kind_of(response.headers()));
                return Ok(response);
            }
            let call = Some(call);
            Ok(response.map(|inner| Body::new(CountedBody { inner, call })))
        })
    }
}

/// A call that is counted when it is dropped.
struct OpenCall {
    method: Arc<Method>,
    clock: SharedClock,
    started_at: Duration,
    kind: &'static str,
    is_forwarded: bool,
}

impl OpenCall {
    fn end(mut self, kind: &'static str) {
        self.kind = kind;
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        let now = self.clock.monotonic();
        self.method.count(self.kind, now.saturating_sub(self.started_at));
        if let Some(recent) = &self.method.recent
            && !self.is_forwarded
        {
            recent.record(self.started_at, now, is_server_fault(self.kind));
        }
    }
}

/// A response body that ends its call.
struct CountedBody {
    inner: Body,
    call: Option<OpenCall>,
}

impl http_body::Body for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx));
        let kind = match &frame {
            Some(Ok(frame)) => frame.trailers_ref().map(kind_of),
            Some(Err(status)) => Some(kind_of_status(status)),
            None => Some(ErrorKind::Internal.name()),
        };
        if let Some(kind) = kind
            && let Some(call) = self.call.take()
        {
            call.end(kind);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// The label for a call's last headers. Without a status, the client sees an error.
fn kind_of(headers: &HeaderMap) -> &'static str {
    if headers.get("grpc-status").is_some_and(|code| code == "0") {
        return OK;
    }
    Status::from_header_map(headers).map_or(ErrorKind::Internal.name(), |status| kind_of_status(&status))
}

fn kind_of_status(status: &Status) -> &'static str {
    match status.code() {
        Code::Cancelled => CANCELLED,
        // The gRPC library raised it, for example for a message that is too large.
        code if status.details().is_empty() => kind_of_code(code).name(),
        _ => from_status(status).error.kind().name(),
    }
}
