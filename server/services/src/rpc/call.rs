//! What is the same for every request: its deadline, its span, its numbers, and a panic that becomes an error.

use crate::context::ServiceContext;
use crate::rpc::errors::Failure;
use futures::FutureExt;
use parking_lot::RwLock;
use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason};
use tidemark_runtime::{BUCKETS_SECONDS, Counter, CounterFamily, Histogram, HistogramFamily, SharedClock};
use tokio::sync::mpsc;
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};
use tracing::Instrument;

/// Set on a request that a node passed on: the next node answers it or says who does, and passes nothing on.
pub const FORWARDED: &str = "tidemark-forwarded";
/// The id of the catalog that a request is meant for, as it was drawn at the founding. Not the cluster's name, which is the same in
/// all its regions and in a copy of its settings. Optional: clients and earlier releases do not say it.
pub const CLUSTER_ID: &str = "tidemark-cluster-id";

/// The deadline of a request on data that brings none.
pub const DATA_LIMIT: Duration = Duration::from_secs(30);
/// The deadline of an administrative request that brings none.
pub const ADMIN_LIMIT: Duration = Duration::from_secs(60);
/// The longest deadline of a request that reads everything.
const PASS_LIMIT_MAX: Duration = Duration::from_secs(3_600);
/// A client that takes nothing of a stream for that long loses it: the stream holds a thread and a view of the storage, or
/// bytes of the node's budget for writes.
pub const STALL: Duration = Duration::from_secs(60);
/// The answer must be under way a little before the caller stops waiting, or it learns less than we know.
const MARGIN_MAX: Duration = Duration::from_millis(20);

/// The limit of a request that reads everything: what its caller gives it, because it ends when the caller leaves; that of an
/// administrative one where he gives nothing.
pub fn pass_limit(metadata: &MetadataMap) -> Duration {
    match metadata.contains_key("grpc-timeout") {
        true => PASS_LIMIT_MAX,
        false => ADMIN_LIMIT,
    }
}

/// One request, as far as all of them are alike.
#[derive(Clone)]
pub struct Call {
    /// Another node passed it on.
    pub forwarded: bool,
    clock: SharedClock,
    /// When it must be answered, on the monotonic clock.
    ends: Duration,
}

impl Call {
    /// A request that arrived now with these headers and is answered within `limit` or its own deadline.
    pub fn new(clock: &SharedClock, metadata: &MetadataMap, limit: Duration) -> Call {
        let asked = metadata
            .get("grpc-timeout")
            .and_then(|text| parse_timeout(text.to_str().ok()?));
        let limit = asked.map_or(limit, |asked| (asked - MARGIN_MAX.min(asked / 10)).min(limit));
        Call {
            forwarded: metadata.contains_key(FORWARDED),
            clock: clock.clone(),
            ends: clock.monotonic().saturating_add(limit),
        }
    }

    /// The same request with the whole time again, for a further step of a stream: how long a stream lasts is its client's
    /// affair, how long one step may take is ours.
    pub fn renewed(&self, limit: Duration) -> Call {
        Call {
            ends: self.clock.monotonic().saturating_add(limit),
            ..self.clone()
        }
    }

    /// What is left of its time.
    pub fn left(&self) -> Duration {
        self.ends.saturating_sub(self.clock.monotonic())
    }
}

/// Numbers about requests, declared once.
#[derive(Clone)]
pub struct CallMetrics {
    requests: CounterFamily,
    seconds: HistogramFamily,
    /// Those of methods that have answered before: finding them by their labels would cost more than counting.
    served: Arc<RwLock<HashMap<&'static str, Served>>>,
}

/// The numbers of one method.
#[derive(Clone)]
struct Served {
    answered: Counter,
    seconds: Histogram,
}

impl CallMetrics {
    /// Declares them, or finds them declared.
    pub fn new(metrics: &tidemark_runtime::Metrics) -> CallMetrics {
        CallMetrics {
            requests: metrics.counter(
                "tidemark_grpc_requests",
                "Requests answered, by method and kind of outcome.",
                &["method", "kind"],
            ),
            seconds: metrics.histogram(
                "tidemark_grpc_request_seconds",
                "Time from a request's arrival to its answer (of a stream: to its first message), by method.",
                &["method"],
                BUCKETS_SECONDS,
            ),
            served: Arc::default(),
        }
    }

    /// Counts one answered request.
    pub fn count(&self, method: &'static str, kind: Option<ErrorKind>, took: Duration) {
        let known = self.served.read().get(method).cloned();
        let served = known.unwrap_or_else(|| {
            let served = Served {
                answered: self.requests.with(&[method, "OK"]),
                seconds: self.seconds.with(&[method]),
            };
            self.served.write().entry(method).or_insert(served).clone()
        });
        match kind {
            None => served.answered.inc(),
            Some(kind) => self.requests.with(&[method, kind.name()]).inc(),
        }
        served.seconds.observe_duration(took);
    }
}

/// Rejects what is meant for another cluster, one of whose nodes had this address: a write would be acknowledged there and kept here.
/// For the sender that node cannot be reached, and it asks the next.
fn check_cluster(context: &ServiceContext, metadata: &MetadataMap) -> Result<(), Error> {
    let Some(meant) = metadata.get(CLUSTER_ID) else {
        return Ok(());
    };
    if context.catalog.view().cluster_id.as_ref().is_some_and(|id| meant == id) {
        return Ok(());
    }
    let identity = &context.identity;
    let message = format!(
        "{} of cluster {:?}, region {}, answers at that address, and does not have the sender's catalog",
        identity.node, identity.cluster, identity.region_name
    );
    Err(Error::new(ErrorKind::Unavailable, Reason::PeerUnreachable, message)
        .action("check the addresses of the nodes: tidemark cluster status"))
}

/// Answers one request: runs `work` until its deadline and turns what comes out into a response.
pub async fn answer<T, F>(
    context: &ServiceContext,
    method: &'static str,
    metadata: &MetadataMap,
    limit: Duration,
    work: impl FnOnce(Call) -> F,
) -> Result<Response<T>, Status>
where
    F: Future<Output = Result<T, Failure>>,
{
    let began = context.clock.monotonic();
    let call = Call::new(&context.clock, metadata, limit);
    let left = call.left();
    let work = AssertUnwindSafe(work(call).instrument(tracing::debug_span!("request", method))).catch_unwind();
    // Timers are coarse: a request whose time is over already would still run.
    let running = async {
        if let Err(error) = check_cluster(context, metadata) {
            return Ok(Err(error.into()));
        }
        match left.is_zero() {
            true => Ok(Err(overdue(left).into())),
            false => work.await,
        }
    };
    let outcome = match tokio::time::timeout(left, running).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(_)) => {
            tracing::error!(method, "a request's handler panicked");
            Err(
                Error::internal("the request's handler failed; the server's log has the details")
                    .action("report it, with the server's log")
                    .into(),
            )
        }
        Err(_) => Err(overdue(left).into()),
    };
    let kind = outcome.as_ref().err().map(|failure| failure.error.kind());
    let took = context.clock.monotonic().saturating_sub(began);
    context.calls.count(method, kind, took);
    if let Err(failure) = &outcome {
        tracing::debug!(method, error = %failure.error, "request failed");
    }
    outcome.map(Response::new).map_err(Status::from)
}

/// Runs the rest of a stream in a task of its own. `out` is the stream's channel, into which nothing was sent yet: it has a place more
/// than there may be messages ahead of the client, for the last one, which says how `work` failed.
pub fn spawn_stream<T, F>(name: &'static str, out: mpsc::Sender<Result<T, Status>>, work: F)
where
    T: Send + 'static,
    F: Future<Output = Result<(), Failure>> + Send + 'static,
{
    tokio::spawn(to_the_end(name, out, work));
}

fn to_the_end<T, F>(
    name: &'static str,
    out: mpsc::Sender<Result<T, Status>>,
    work: F,
) -> impl Future<Output = ()> + Send + 'static
where
    T: Send + 'static,
    F: Future<Output = Result<(), Failure>> + Send + 'static,
{
    // Not in the task, which may be dropped before it runs.
    let last = LastWord::keep(out);
    async move {
        // Whatever the work held is free before its client is told.
        let ended = AssertUnwindSafe(work).catch_unwind().await;
        match ended {
            Ok(Ok(())) => last.complete(),
            Ok(Err(failure)) => last.fail(failure),
            Err(_) => {
                tracing::error!(name, "a stream's task panicked");
                let error = Error::internal("the stream failed inside the server; its log has the details");
                last.fail(error.into());
            }
        }
    }
}

/// The last word of a stream. For its client a stream that merely ends is complete, so one that is not must say so, however it
/// ended. For that a place in the channel is kept from the beginning: an error that had to wait for one could not be told to a
/// client that does not read, and would be missing when it reads on.
struct LastWord<T>(Option<mpsc::OwnedPermit<Result<T, Status>>>);

impl<T> LastWord<T> {
    /// There is room in a channel that is new; none is needed where the client has left.
    fn keep(out: mpsc::Sender<Result<T, Status>>) -> LastWord<T> {
        LastWord(out.try_reserve_owned().ok())
    }

    fn complete(mut self) {
        drop(self.0.take());
    }

    fn fail(mut self, failure: Failure) {
        if let Some(place) = self.0.take() {
            drop(place.send(Err(failure.into())));
        }
    }
}

/// Nothing was said: the task was dropped half-way, as at the end of the process.
impl<T> Drop for LastWord<T> {
    fn drop(&mut self) {
        if let Some(place) = self.0.take() {
            let message = "the server stopped before the end of the stream";
            let cut = Failure::from(Error::new(ErrorKind::UnknownOutcome, Reason::StreamAborted, message));
            drop(place.send(Err(cut.into())));
        }
    }
}

/// The error for a request whose time is over.
pub fn overdue(limit: Duration) -> Error {
    Error::new(
        ErrorKind::DeadlineExceeded,
        Reason::DeadlineExceeded,
        format!(
            "no answer within {} ms; a write may still take effect",
            limit.as_millis()
        ),
    )
}

/// The value of `grpc-timeout`: at most eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let n: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(n * 3_600),
        "M" => Duration::from_secs(n * 60),
        "S" => Duration::from_secs(n),
        "m" => Duration::from_millis(n),
        "u" => Duration::from_micros(n),
        "n" => Duration::from_nanos(n),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::errors::from_status;
    use tidemark_runtime::ManualClock;

    /// Its client reads nothing before all is over. It must not take what is there for the whole answer.
    #[tokio::test]
    async fn a_stream_that_is_not_complete_says_so_to_a_client_that_did_not_read() {
        const ROOM: usize = 2;
        let full = || {
            let (out, client) = mpsc::channel::<Result<usize, Status>>(ROOM + 1);
            let sender = out.clone();
            let send = async move {
                for message in 0..ROOM {
                    sender.send(Ok(message)).await.unwrap();
                }
            };
            (out, client, send)
        };
        let last = async |mut client: mpsc::Receiver<Result<usize, Status>>| {
            for message in 0..ROOM {
                assert_eq!(client.recv().await.unwrap().unwrap(), message);
            }
            let last = client.recv().await;
            assert!(client.recv().await.is_none());
            last.map(|last| from_status(&last.unwrap_err()).error.reason())
        };

        let (out, client, send) = full();
        let stalled = Failure::from(Error::unavailable(Reason::ScanStalled, "nobody reads", Duration::ZERO));
        let work = send.map(|()| Err(stalled));
        let ended = to_the_end("test", out, work).now_or_never();
        assert!(ended.is_some(), "it waits for no client");
        assert_eq!(last(client).await, Some(Reason::ScanStalled));

        let (out, client, send) = full();
        let work = send.then(|()| std::future::pending());
        let mut cut = Box::pin(to_the_end("test", out, work));
        assert!(futures::poll!(&mut cut).is_pending());
        drop(cut);
        assert_eq!(last(client).await, Some(Reason::StreamAborted));

        let (out, client, send) = full();
        to_the_end("test", out, send.map(Ok)).await;
        assert_eq!(last(client).await, None, "this one is complete");
    }

    #[test]
    fn timeouts_are_read_as_grpc_writes_them() {
        for (text, expected) in [
            ("1S", Some(Duration::from_secs(1))),
            ("99999999H", Some(Duration::from_secs(99_999_999 * 3_600))),
            ("250m", Some(Duration::from_millis(250))),
            ("7u", Some(Duration::from_micros(7))),
            ("", None),
            ("S", None),
            ("1", None),
            ("123456789S", None),
            ("-1S", None),
            ("é", None),
        ] {
            assert_eq!(parse_timeout(text), expected, "{text}");
        }
    }

    #[test]
    fn a_call_ends_by_its_own_deadline_or_by_the_limit() {
        let clock = ManualClock::new(0);
        let mut metadata = MetadataMap::new();
        let limit = Duration::from_secs(30);
        assert_eq!(Call::new(&clock.shared(), &metadata, limit).left(), limit);
        metadata.insert("grpc-timeout", "1S".parse().unwrap());
        metadata.insert(FORWARDED, "1".parse().unwrap());
        let call = Call::new(&clock.shared(), &metadata, limit);
        assert_eq!(call.left(), Duration::from_millis(980));
        assert!(call.forwarded);
        clock.advance(Duration::from_secs(2));
        assert_eq!(call.left(), Duration::ZERO);
        let renewed = call.renewed(limit);
        assert!(renewed.left() == limit && renewed.forwarded);
        // What reads everything has the time that its caller gives.
        let pass = |metadata: &MetadataMap| Call::new(&clock.shared(), metadata, pass_limit(metadata)).left();
        metadata.insert("grpc-timeout", "600S".parse().unwrap());
        assert_eq!(pass(&metadata), Duration::from_millis(599_980));
        assert_eq!(pass(&MetadataMap::new()), ADMIN_LIMIT);
    }
}
