//! The wrapper around every RPC handler: deadline, tracing span, cluster check and panic handling.

use crate::access::authorization::check_authorized;
use crate::context::ServiceContext;
use crate::rpc::errors::{Failure, deadline_exceeded, from_status};
use bytes::Bytes;
use futures::FutureExt;
use std::panic::AssertUnwindSafe;
use std::task::Poll;
use std::time::Duration;
use tidemark_base::limits::MAX_SKEW_MS;
use tidemark_base::{Error, ErrorKind, Reason};
use tidemark_proto::TIME_HEADER;
use tidemark_proto::erased::{Erased, Slot};
use tidemark_runtime::SharedClock;
use tokio::sync::mpsc;
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};
use tracing::Instrument;

/// Request header set on forwarded requests. The receiver serves the request or returns a leader hint. It
/// forwards it again only if the value is `relay`.
pub const FORWARDED: &str = "tidemark-forwarded";
/// The value of [`FORWARDED`] that allows one more hop, because the sender cannot reach the leader.
pub(crate) const RELAY: &str = "relay";
/// Request header with the principal of a request. The node that the client contacts sets it.
pub(crate) const PRINCIPAL: &str = "tidemark-principal";
/// Request header with the cluster ID that the catalog generated at bootstrap. The cluster name would not do, because
/// all regions and any copy of the settings share it. Only forwarded requests carry this header.
pub const CLUSTER_ID: &str = "tidemark-cluster-id";

/// Default and maximum timeout of a data request.
pub const DATA_TIMEOUT: Duration = Duration::from_secs(30);
/// Default and maximum timeout of an administrative request.
pub const ADMIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum timeout of a request that may read a whole table.
const FULL_SCAN_TIMEOUT_MAX: Duration = Duration::from_secs(3_600);
/// Default and maximum duration of an aggregation, count or digest. Keepalives show the caller that it is running.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// A stream is aborted if its client reads nothing for this long, because it holds a thread and a storage snapshot, or
/// part of the node's write budget.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The server's deadline is up to this much earlier than the client's, so that the client receives the server's more
/// specific error.
const MARGIN_MAX: Duration = Duration::from_millis(20);

/// The timeout limit of a request that may read a whole table. The caller's deadline applies, up to an hour, because
/// the request is cancelled when the caller disconnects. Without a deadline the administrative timeout applies.
pub fn full_scan_timeout(metadata: &MetadataMap) -> Duration {
    if metadata.contains_key("grpc-timeout") {
        FULL_SCAN_TIMEOUT_MAX
    } else {
        ADMIN_TIMEOUT
    }
}

/// The result of a gRPC method.
pub type RpcResult<T> = Result<Response<T>, Status>;

/// The state that every request has: its deadline and whether it was forwarded.
#[derive(Clone)]
pub struct Call {
    /// True if another node forwarded the request.
    pub forwarded: bool,
    /// True if that node has asked for it to be passed on to the leader.
    pub(crate) is_relayed: bool,
    /// Whose share of the node a read or a write takes. Empty for the node's own.
    pub principal: Bytes,
    clock: SharedClock,
    /// The deadline, on the monotonic clock.
    deadline: Duration,
}

impl Call {
    /// Starts a call now. Its timeout is the shorter of `limit` and the `grpc-timeout` header.
    pub fn new(clock: &SharedClock, metadata: &MetadataMap, limit: Duration) -> Call {
        let requested = metadata
            .get("grpc-timeout")
            .and_then(|text| parse_timeout(text.to_str().ok()?));
        Call::with_timeout(clock, metadata, requested, limit)
    }

    /// Creates a call like [`Call::new`], for a request within a stream, whose timeout is not that of the header.
    pub fn with_timeout(
        clock: &SharedClock,
        metadata: &MetadataMap,
        requested: Option<Duration>,
        limit: Duration,
    ) -> Call {
        let limit = requested.map_or(limit, |requested| {
            (requested - MARGIN_MAX.min(requested / 10)).min(limit)
        });
        Call {
            forwarded: metadata.contains_key(FORWARDED),
            is_relayed: metadata.get(FORWARDED).is_some_and(|value| value == RELAY),
            principal: (metadata.get(PRINCIPAL))
                .map_or_else(Bytes::new, |name| Bytes::copy_from_slice(name.as_bytes())),
            clock: clock.clone(),
            deadline: clock.monotonic().saturating_add(limit),
        }
    }

    /// Starts a call that has not arrived over gRPC.
    pub fn of_principal(clock: &SharedClock, principal: Bytes, limit: Duration) -> Call {
        Call {
            principal,
            ..Call::new(clock, &MetadataMap::new(), limit)
        }
    }

    /// The time on the monotonic clock.
    pub(crate) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    /// Returns the same call with a new deadline, for the next step of a stream. The client controls the duration of
    /// the stream; the server limits each step.
    pub fn renewed(&self, limit: Duration) -> Call {
        Call {
            deadline: self.clock.monotonic().saturating_add(limit),
            ..self.clone()
        }
    }

    /// The time until the deadline.
    pub fn remaining(&self) -> Duration {
        self.deadline.saturating_sub(self.clock.monotonic())
    }

    /// Fails once the deadline has passed. A timeout alone lets the work take one more step when it is next polled,
    /// and on a busy node that may be long after the caller has left (INV-196).
    pub(crate) fn check_deadline(&self) -> Result<(), Error> {
        if !self.remaining().is_zero() {
            return Ok(());
        }
        let message = "the request timed out while it waited on the server";
        Err(Error::new(
            ErrorKind::DeadlineExceeded,
            Reason::DeadlineExceeded,
            message,
        ))
    }
}

/// The object of the error of [`check_cluster`].
pub(crate) const OTHER_CLUSTER: &str = "another cluster";

/// Rejects a request from another cluster, one of whose nodes used to have this address. Otherwise that cluster would
/// acknowledge a write that is stored here. The sender treats the node as unreachable and tries the next one.
pub(crate) fn check_cluster(context: &ServiceContext, metadata: &MetadataMap) -> Result<(), Error> {
    let Some(expected) = metadata.get(CLUSTER_ID) else {
        return Ok(());
    };
    let view = context.catalog.view();
    let identity = &context.identity;
    let (message, object) = match &view.cluster_id {
        Some(id) if expected == id => return Ok(()),
        Some(_) => {
            let message = format!(
                "this address belongs to {} of cluster {:?}, region {}, not to the cluster that the sender expects",
                identity.node, identity.cluster, identity.region_name
            );
            (message, OTHER_CLUSTER.to_owned())
        }
        // Behind a load balancer, one node with an empty directory must not make its region appear rebuilt.
        None => {
            let message = format!("{} has not joined a cluster yet", identity.node);
            (message, identity.node.to_string())
        }
    };
    Err(Error::new(ErrorKind::Unavailable, Reason::PeerUnreachable, message)
        .object(object)
        .action("check the addresses: tidemark cluster status, tidemark peer list"))
}

/// Runs the handler `work` under the request's deadline, and converts the result to a gRPC response.
pub async fn handle<T, F>(
    context: &ServiceContext,
    method: &'static str,
    metadata: &MetadataMap,
    limit: Duration,
    work: impl FnOnce(Call) -> F,
) -> RpcResult<T>
where
    T: Send,
    F: Future<Output = Result<T, Failure>> + Send,
{
    let call = Call::new(&context.clock, metadata, limit);
    let remaining = call.remaining();
    let slot = Slot::default();
    let headers = supervise(context, method, metadata, remaining, slot.fill(work(call))).await?;
    Ok(Response::from_parts(headers, slot.take(), Default::default()))
}

/// The part of [`handle`] that is compiled once instead of for each method. Returns the response's headers.
async fn supervise(
    context: &ServiceContext,
    method: &'static str,
    metadata: &MetadataMap,
    remaining: Duration,
    work: Erased<'_, Failure>,
) -> Result<MetadataMap, Status> {
    let work = AssertUnwindSafe(work.instrument(tracing::debug_span!("request", method))).catch_unwind();
    // Timers are coarse, so check explicitly whether the deadline has already expired.
    let running = async {
        if let Err(error) = check_authorized(metadata).and_then(|()| check_cluster(context, metadata)) {
            return Ok(Err(error.into()));
        }
        if remaining.is_zero() {
            Ok(Err(deadline_exceeded(remaining).into()))
        } else {
            work.await
        }
    };
    let outcome = match tokio::time::timeout(remaining, running).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(_)) => {
            tracing::error!(method, "a request handler panicked");
            Err(Error::internal("the request handler failed; see the server log")
                .action("report this bug and include the server log")
                .into())
        }
        Err(_) => Err(deadline_exceeded(remaining).into()),
    };
    if let Err(failure) = &outcome {
        tracing::debug!(method, error = %failure.error, "request failed");
    }
    let mut outcome = outcome.map(|()| MetadataMap::new()).map_err(Status::from);
    if let Some(time_ms) = reported_time_ms(context) {
        let headers = outcome.as_mut().unwrap_or_else(Status::metadata_mut);
        headers.insert(TIME_HEADER, time_ms.into());
    }
    outcome
}

/// The time from which clients compute commit deadlines, unless the clock is not trusted.
pub fn reported_time_ms(context: &ServiceContext) -> Option<u64> {
    let verdict = &context.clock_verdict;
    // Read the clock before checking it, so that a jump in between is detected.
    let time_ms = verdict.deadline_clock_ms();
    verdict.distrust_reason(MAX_SKEW_MS).is_none().then_some(time_ms)
}

/// Adopts the time of a leader that rejected a forwarded write as expired. A request for several tablets has no single
/// leader to be redirected to, so its retry needs a deadline from this node that all of them accept.
pub fn record_leader_time(context: &ServiceContext, status: &Status) {
    let header = status.metadata().get(TIME_HEADER);
    if let Some(time_ms) = header.and_then(|text| text.to_str().ok()?.parse().ok())
        && from_status(status).error.reason() == Reason::WriteExpired
    {
        context.clock_verdict.record_commit_ms(time_ms);
    }
}

/// How long [`start_stream`] delays the response headers.
const INLINE_MAX: Duration = Duration::from_millis(20);

/// Spawns the task that produces a response stream. One slot of `out` is reserved for the error status in case `work`
/// fails.
pub fn spawn_stream<T, F>(name: &'static str, out: mpsc::Sender<Result<T, Status>>, work: F)
where
    T: Send + 'static,
    F: Future<Output = Result<(), Failure>> + Send + 'static,
{
    tokio::spawn(run_stream(name, out, work));
}

/// Starts a stream like [`spawn_stream`], but runs `work` here until it has a message for `receiver`, for at most
/// `INLINE_MAX`. The headers, message and trailers of a quick response then leave in one write, and wake the client
/// once.
pub async fn start_stream<T, F>(
    name: &'static str,
    out: mpsc::Sender<Result<T, Status>>,
    receiver: &mpsc::Receiver<Result<T, Status>>,
    work: F,
) where
    T: Send + 'static,
    F: Future<Output = Result<(), Failure>> + Send + 'static,
{
    let mut stream = Box::pin(run_stream(name, out, work));
    let has_ended = std::future::poll_fn(|cx| match stream.as_mut().poll(cx) {
        Poll::Ready(()) => Poll::Ready(true),
        Poll::Pending if receiver.is_empty() => Poll::Pending,
        Poll::Pending => Poll::Ready(false),
    });
    if tokio::time::timeout(INLINE_MAX, has_ended).await != Ok(true) {
        tokio::spawn(stream);
    }
}

fn run_stream<T, F>(
    name: &'static str,
    out: mpsc::Sender<Result<T, Status>>,
    work: F,
) -> impl Future<Output = ()> + Send + 'static
where
    T: Send + 'static,
    F: Future<Output = Result<(), Failure>> + Send + 'static,
{
    debug_assert_eq!(out.capacity(), out.max_capacity(), "nothing has been sent yet");
    debug_assert!(out.max_capacity() > 1, "the channel has a spare slot for the status");
    // Reserve the slot outside the future, which may be dropped before it is first polled.
    let last = FinalStatus::reserve(out);
    async move {
        // The work releases its resources before the client receives the final status.
        let ended = AssertUnwindSafe(work).catch_unwind().await;
        match ended {
            Ok(Ok(())) => last.complete(),
            Ok(Err(failure)) => last.fail(failure),
            Err(_) => {
                tracing::error!(name, "a stream task panicked");
                let error = Error::internal("the stream failed inside the server; see the server log");
                last.fail(error.into());
            }
        }
    }
}

/// A channel slot reserved for a stream's error status.
///
/// A client treats a stream that ends without an error as complete, so every incomplete stream must end with one. The
/// slot is reserved up front: otherwise the error could not be queued for a client that has stopped reading, and would
/// be missing when that client resumes.
struct FinalStatus<T>(Option<mpsc::OwnedPermit<Result<T, Status>>>);

impl<T> FinalStatus<T> {
    /// Reserves the slot. A new channel has free capacity, so this fails only if the client is gone.
    fn reserve(out: mpsc::Sender<Result<T, Status>>) -> FinalStatus<T> {
        FinalStatus(out.try_reserve_owned().ok())
    }

    fn complete(mut self) {
        drop(self.0.take());
    }

    fn fail(mut self, failure: Failure) {
        if let Some(slot) = self.0.take() {
            drop(slot.send(Err(failure.into())));
        }
    }
}

/// Reports `INTERRUPTED` if the task is dropped before it finishes, for example at shutdown.
impl<T> Drop for FinalStatus<T> {
    fn drop(&mut self) {
        if let Some(slot) = self.0.take() {
            let message = "the server stopped before the end of the stream";
            let aborted = Failure::from(Error::new(ErrorKind::UnknownOutcome, Reason::Interrupted, message));
            drop(slot.send(Err(aborted.into())));
        }
    }
}

/// Parses a `grpc-timeout` header: at most eight digits and a unit.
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
    use tidemark_runtime::ManualClock;

    /// The client reads only after the task has ended. It must not mistake the buffered messages for the complete
    /// result.
    #[tokio::test]
    async fn an_incomplete_stream_ends_with_an_error_even_if_the_client_stalled() {
        const CAPACITY: usize = 2;
        let full = || {
            let (out, client) = mpsc::channel::<Result<usize, Status>>(CAPACITY + 1);
            let sender = out.clone();
            let send = async move {
                for message in 0..CAPACITY {
                    sender.send(Ok(message)).await.unwrap();
                }
            };
            (out, client, send)
        };
        let last = async |mut client: mpsc::Receiver<Result<usize, Status>>| {
            for message in 0..CAPACITY {
                assert_eq!(client.recv().await.unwrap().unwrap(), message);
            }
            let last = client.recv().await;
            assert!(client.recv().await.is_none());
            last.map(|last| from_status(&last.unwrap_err()).error.reason())
        };

        let (out, client, send) = full();
        let stalled = Failure::from(Error::unavailable(
            Reason::ClientStalled,
            "the client is not reading",
            Duration::ZERO,
        ));
        let work = send.map(|()| Err(stalled));
        let ended = run_stream("test", out, work).now_or_never();
        assert!(ended.is_some(), "the task does not wait for the client");
        assert_eq!(last(client).await, Some(Reason::ClientStalled));

        let (out, client, send) = full();
        let work = send.then(|()| std::future::pending());
        let mut aborted = Box::pin(run_stream("test", out, work));
        assert!(futures::poll!(&mut aborted).is_pending());
        drop(aborted);
        assert_eq!(last(client).await, Some(Reason::Interrupted));

        let (out, client, send) = full();
        run_stream("test", out, send.map(Ok)).await;
        assert_eq!(last(client).await, None, "this one is complete");
    }

    #[test]
    fn grpc_timeouts_are_parsed() {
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
        assert_eq!(Call::new(&clock.shared(), &metadata, limit).remaining(), limit);
        metadata.insert("grpc-timeout", "1S".parse().unwrap());
        metadata.insert(FORWARDED, "1".parse().unwrap());
        let call = Call::new(&clock.shared(), &metadata, limit);
        assert_eq!(call.remaining(), Duration::from_millis(980));
        assert!(call.forwarded && call.check_deadline().is_ok());
        clock.advance(Duration::from_secs(2));
        assert_eq!(call.check_deadline().unwrap_err().kind(), ErrorKind::DeadlineExceeded);
        assert_eq!(call.remaining(), Duration::ZERO);
        let renewed = call.renewed(limit);
        assert!(renewed.remaining() == limit && renewed.forwarded);
        // A full scan gets the caller's whole timeout.
        let full_scan =
            |metadata: &MetadataMap| Call::new(&clock.shared(), metadata, full_scan_timeout(metadata)).remaining();
        metadata.insert("grpc-timeout", "600S".parse().unwrap());
        assert_eq!(full_scan(&metadata), Duration::from_millis(599_980));
        assert_eq!(full_scan(&MetadataMap::new()), ADMIN_TIMEOUT);
    }
}
