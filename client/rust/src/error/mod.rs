//! The public [`ClientError`], and the classification of failed attempts by how far the request got.

mod failed_writes;

pub(crate) use failed_writes::Tally;
pub use failed_writes::{FailedWrite, FailedWrites, FailureCount};

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error as BaseError, ErrorKind, Reason};
use tidemark_proto::v1;
#[cfg(feature = "tls")]
use tidemark_tls::{Role, TlsError};
use tonic::{Code, Status};
use tonic_types::StatusExt;

/// The result of a client operation.
pub type Result<T> = std::result::Result<T, ClientError>;

const DOMAIN: &str = "tidemark";
const TIMEOUT_ACTION: &str = "use a longer timeout or a smaller request; if small ones time out too, check the cluster";

/// An error from a client operation, with the region and node of the last attempt.
///
/// Match on [`kind`](Self::kind) to decide what to do and on [`reason`](Self::reason) for the exact cause. Messages are
/// not stable. The client has already retried transient errors. Handle [`ErrorKind::UnknownOutcome`] explicitly: the
/// write may or may not have been applied.
///
/// When a batch fails, every write in it receives a clone of the error.
#[derive(Clone)]
pub struct ClientError(Box<Inner>);

#[derive(Clone)]
struct Inner {
    kind: ErrorKind,
    reason: Reason,
    object: String,
    message: String,
    action: String,
    retry_after: Option<Duration>,
    attempts: u32,
    region: String,
    node: String,
    source: Option<Arc<dyn StdError + Send + Sync>>,
    failed: Option<Arc<FailedWrites>>,
}

impl ClientError {
    /// Creates an error that has no region or node yet.
    pub(crate) fn new(kind: ErrorKind, reason: Reason, message: impl Into<String>) -> ClientError {
        ClientError(Box::new(Inner {
            kind,
            reason,
            object: String::new(),
            message: message.into(),
            action: String::new(),
            retry_after: None,
            attempts: 0,
            region: String::new(),
            node: String::new(),
            source: None,
            failed: None,
        }))
    }

    pub(crate) fn from_wire(error: v1::Error) -> ClientError {
        let kind = ErrorKind::from_name(&error.kind).unwrap_or(ErrorKind::Internal);
        let message = if error.message.is_empty() {
            "the server omitted the details, because many rows of the batch failed".to_owned()
        } else {
            error.message
        };
        let mut this = ClientError::new(kind, Reason::from_name(&error.reason), message);
        this.0.object = error.object;
        this.0.action = error.action;
        this.0.retry_after = (error.retry_after_ms > 0).then(|| Duration::from_millis(error.retry_after_ms));
        this
    }

    pub(crate) fn with_object(mut self, object: impl Into<String>) -> ClientError {
        self.0.object = object.into();
        self
    }

    pub(crate) fn with_action(mut self, action: impl Into<String>) -> ClientError {
        self.0.action = action.into();
        self
    }

    /// Appends to the message.
    pub(crate) fn with_note(mut self, note: &str) -> ClientError {
        self.0.message = format!("{}; {note}", self.0.message);
        self
    }

    pub(crate) fn at(mut self, region: &str, node: &str) -> ClientError {
        self.0.region = region.to_owned();
        self.0.node = node.to_owned();
        self
    }

    pub(crate) fn with_attempts(mut self, attempts: u32) -> ClientError {
        self.0.attempts = attempts;
        self
    }

    /// Gives one row's error the region, node and attempts of the error that its call ended with.
    pub(crate) fn in_call_of(self, call: &ClientError) -> ClientError {
        self.at(&call.0.region, &call.0.node).with_attempts(call.0.attempts)
    }

    /// Wraps the error as an unknown outcome, keeping the original as its source.
    pub(crate) fn into_unknown_outcome(self) -> ClientError {
        if self.0.kind == ErrorKind::UnknownOutcome {
            return self;
        }
        let mut this = ClientError::new(
            ErrorKind::UnknownOutcome,
            Reason::UnknownOutcome,
            format!("the write may or may not have taken effect: {}", self.0.message),
        )
        .with_action("read the row to check, or retry if applying the write twice is harmless");
        this.0.object = self.0.object.clone();
        this.0.region = self.0.region.clone();
        this.0.node = self.0.node.clone();
        this.0.attempts = self.0.attempts;
        this.0.source = Some(Arc::new(self));
        this
    }

    /// The error category, which determines how the caller should react.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }
    /// Whether the write may or may not have been applied.
    pub fn is_unknown_outcome(&self) -> bool {
        self.0.kind == ErrorKind::UnknownOutcome
    }
    /// The stable, machine-readable cause, such as `FAMILY_NOT_FOUND`.
    pub fn reason(&self) -> Reason {
        self.0.reason
    }
    /// The affected object, such as `table telemetry`. May be empty.
    pub fn object(&self) -> &str {
        &self.0.object
    }
    /// A human-readable description.
    pub fn message(&self) -> &str {
        &self.0.message
    }
    /// A suggested next step. May be empty.
    pub fn action(&self) -> &str {
        &self.0.action
    }
    /// The server's hint for how long to wait before retrying.
    pub fn retry_after(&self) -> Option<Duration> {
        self.0.retry_after
    }
    /// The number of attempts, or 0 if the client rejected the request before the first one.
    pub fn attempts(&self) -> u32 {
        self.0.attempts
    }
    /// The region of the last attempt. May be empty.
    pub fn region(&self) -> &str {
        &self.0.region
    }
    /// The node address of the last attempt. May be empty.
    pub fn node(&self) -> &str {
        &self.0.node
    }
}

impl From<BaseError> for ClientError {
    fn from(error: BaseError) -> ClientError {
        let mut this = ClientError::new(error.kind(), error.reason(), error.message());
        this.0.object = error.object_name().to_owned();
        this.0.action = error.next_action().to_owned();
        this.0.retry_after = error.delay();
        this
    }
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let e = &self.0;
        write!(f, "{}: {}", e.reason, e.message)?;
        if !e.object.is_empty() {
            write!(f, " ({})", e.object)?;
        }
        if !e.region.is_empty() || !e.node.is_empty() {
            write!(f, " [region {}, node {}", or_dash(&e.region), or_dash(&e.node))?;
            if e.attempts > 1 {
                write!(f, ", {} attempts", e.attempts)?;
            }
            write!(f, "]")?;
        }
        if !e.action.is_empty() {
            write!(f, "; {}", e.action)?;
        }
        if let Some(failed) = &e.failed {
            write!(f, "; {failed}")?;
        }
        Ok(())
    }
}

fn or_dash(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

impl fmt::Debug for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClientError({}, {self})", self.0.kind.name())
    }
}

impl StdError for ClientError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.0.source.as_deref().map(|s| s as &(dyn StdError + 'static))
    }
}

/// How far the request of a failed attempt got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The request failed inside the client.
    Local,
    /// No connection could be opened, or the request was turned away before a handler saw it.
    Unsent,
    /// The connection broke or the attempt timed out. The server may have received the request.
    Lost,
    /// The server responded with an error.
    Responded,
}

/// One failed attempt.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) error: ClientError,
    pub(crate) delivery: Delivery,
    /// The address of the tablet's leader, if the server named one.
    pub(crate) leader: Option<String>,
}

impl Failure {
    /// A failure inside the client.
    pub(crate) fn local(error: ClientError) -> Failure {
        Failure {
            error,
            delivery: Delivery::Local,
            leader: None,
        }
    }

    /// A failure that had no effect, and that another attempt may not have.
    pub(crate) fn unsent(error: ClientError) -> Failure {
        Failure {
            delivery: Delivery::Unsent,
            ..Failure::local(error)
        }
    }

    pub(crate) fn timed_out(after: Duration) -> Failure {
        Failure {
            error: ClientError::new(
                ErrorKind::DeadlineExceeded,
                Reason::RpcTimeout,
                format!("the request timed out after {} ms", after.as_millis()),
            )
            .with_action(TIMEOUT_ACTION),
            delivery: Delivery::Lost,
            leader: None,
        }
    }

    /// The attempt was abandoned on failover. The request may have arrived.
    pub(crate) fn failed_over() -> Failure {
        Failure {
            error: ClientError::new(
                ErrorKind::Unavailable,
                Reason::FailedOver,
                "the client failed over to another region while the request was in flight",
            ),
            delivery: Delivery::Lost,
            leader: None,
        }
    }

    /// The attempt was abandoned because the tablet has a new leader. The request may have arrived.
    pub(crate) fn leader_replaced() -> Failure {
        Failure {
            error: ClientError::new(
                ErrorKind::Unavailable,
                Reason::Interrupted,
                "the tablet's leader changed, and the previous leader did not respond",
            ),
            delivery: Delivery::Lost,
            leader: None,
        }
    }

    /// Whether the client and the node do not accept each other. That is a matter of configuration, not an outage.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(
            self.error.kind(),
            ErrorKind::Unauthenticated | ErrorKind::PermissionDenied
        ) || matches!(self.error.reason(), Reason::TlsFailed | Reason::WrongCluster)
    }

    /// Whether the host refused the TCP connection, so that nothing listens at the address.
    pub(crate) fn is_port_closed(&self) -> bool {
        let mut source = StdError::source(&self.error);
        while let Some(error) = source {
            if let Some(error) = error.downcast_ref::<std::io::Error>() {
                return error.kind() == std::io::ErrorKind::ConnectionRefused;
            }
            source = error.source();
        }
        false
    }

    /// Whether the request may have been applied.
    pub(crate) fn may_have_effect(&self) -> bool {
        match self.delivery {
            Delivery::Local | Delivery::Unsent => false,
            Delivery::Lost => true,
            Delivery::Responded => leaves_outcome_unknown(self.error.kind()),
        }
    }
}

/// Whether a write that the server failed with this kind may have been applied.
pub(crate) fn leaves_outcome_unknown(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::UnknownOutcome | ErrorKind::DeadlineExceeded)
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        let details = status.get_error_details();
        let retry_after = details.retry_info().and_then(|r| r.retry_delay);
        if let Some(info) = details.error_info().filter(|info| info.domain == DOMAIN) {
            let get = |key: &str| info.metadata.get(key).cloned().unwrap_or_default();
            let kind = ErrorKind::from_name(&get("kind")).unwrap_or(kind_of(status.code()));
            let mut error = ClientError::new(kind, Reason::from_name(&info.reason), status.message())
                .with_object(get("object"))
                .with_action(get("action"));
            error.0.retry_after = retry_after;
            let leader = Some(get("leader_address")).filter(|address| !address.is_empty());
            error.0.source = Some(Arc::new(status));
            let delivery = match error.reason() {
                // To the client, a node of another cluster is as good as none.
                Reason::WrongCluster => Delivery::Unsent,
                _ => Delivery::Responded,
            };
            return Failure {
                error,
                delivery,
                leader,
            };
        }
        #[cfg(feature = "tls")]
        if let Some(cause) = tidemark_tls::handshake_error(&status) {
            let reason = match cause {
                TlsError::WrongServer { found: Some(found), .. } if found.role == Role::Node => Reason::WrongCluster,
                _ => Reason::TlsFailed,
            };
            let message = format!("cannot connect to the server: {cause}");
            let error = ClientError::new(ErrorKind::FailedPrecondition, reason, message);
            return Failure::unsent(error.with_action(cause.next_step()));
        }
        let mut error = if is_timeout(&status) {
            ClientError::new(ErrorKind::DeadlineExceeded, Reason::RpcTimeout, "the request timed out")
                .with_action(TIMEOUT_ACTION)
        } else if status.code() == Code::Unimplemented {
            // It stays retryable, because during an upgrade the next node may know the request.
            let message = format!("the server does not know this request: {}", describe(&status));
            ClientError::new(ErrorKind::Unavailable, Reason::Unsupported, message)
                .with_action("upgrade the servers to this client's release, or check that the address is Tidemark's")
        } else {
            ClientError::new(ErrorKind::Unavailable, Reason::NodeUnreachable, describe(&status))
                .with_action("check that the region's servers are running and that the address is correct")
        };
        error.0.retry_after = retry_after;
        let delivery = delivery_of(&status);
        error.0.source = Some(Arc::new(status));
        Failure {
            error,
            delivery,
            leader: None,
        }
    }
}

/// Whether the transport or a proxy ended the request at its deadline; tonic reports that as a cancellation. A node
/// that does not respond at all fails differently, through the connect timeout or the keepalive pings.
fn is_timeout(status: &Status) -> bool {
    status.code() == Code::DeadlineExceeded
        || (status.code() == Code::Cancelled && status.message() == tonic::TimeoutExpired(()).to_string())
}

/// The status message and its root cause, because "transport error" alone is not actionable.
fn describe(status: &Status) -> String {
    let mut innermost = None;
    let mut source = StdError::source(status);
    while let Some(error) = source {
        innermost = Some(error.to_string());
        source = error.source();
    }
    match innermost {
        Some(cause) if cause != status.message() => format!("{}: {cause}", status.message()),
        _ if status.message().is_empty() => format!("gRPC status {:?}", status.code()),
        _ => status.message().to_owned(),
    }
}

/// Classifies a status without Tidemark's error details, which comes from the transport or a proxy. Its code does not
/// show how far the request got (HTTP/2's `ENHANCE_YOUR_CALM` arrives as `ResourceExhausted`). Only a connect error
/// proves that nothing was sent.
fn delivery_of(status: &Status) -> Delivery {
    let mut source = StdError::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return Delivery::Unsent;
        }
        source = error.source();
    }
    Delivery::Lost
}

/// The fallback for a Tidemark status that names a kind unknown to this client. Transport errors never get here.
///
/// The server's table (server/services/src/rpc/errors.rs) differs in one arm: it maps `Unknown`, `Cancelled` and
/// `Aborted` to `UnknownOutcome`, because a forwarding node must not tell its caller that a write was not applied. Here
/// they map to `Internal`, which ends the call, whereas `UnknownOutcome` would retry an idempotent request until its
/// deadline on an error that the client does not understand. No unknown outcome is lost this way: a server always names
/// `UNKNOWN_OUTCOME` in the details, and a status without details counts as possibly applied (see `delivery_of`).
fn kind_of(code: Code) -> ErrorKind {
    match code {
        Code::InvalidArgument | Code::OutOfRange => ErrorKind::InvalidArgument,
        Code::NotFound => ErrorKind::NotFound,
        Code::AlreadyExists => ErrorKind::AlreadyExists,
        Code::FailedPrecondition => ErrorKind::FailedPrecondition,
        Code::Unauthenticated => ErrorKind::Unauthenticated,
        Code::PermissionDenied => ErrorKind::PermissionDenied,
        Code::ResourceExhausted => ErrorKind::Busy,
        Code::Unavailable => ErrorKind::Unavailable,
        Code::DeadlineExceeded => ErrorKind::DeadlineExceeded,
        Code::DataLoss => ErrorKind::Corruption,
        Code::Unimplemented => ErrorKind::Unsupported,
        _ => ErrorKind::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_an_older_server_lacks_asks_for_an_upgrade() {
        let error = Failure::from(Status::unimplemented("")).error;
        assert_eq!(error.reason(), Reason::Unsupported);
        assert!(error.kind().is_retryable());
    }

    #[test]
    fn only_a_status_with_tidemark_details_counts_as_a_response() {
        for code in (0..=16).map(Code::from_i32) {
            let failure = Failure::from(Status::new(code, "x"));
            assert_eq!(failure.delivery, Delivery::Lost, "{code:?}");
            assert!(failure.may_have_effect(), "{code:?}");
        }
        let mut details = tonic_types::ErrorDetails::new();
        details.set_error_info("CALM", "elsewhere", std::collections::HashMap::new());
        let foreign = Status::with_error_details(Code::ResourceExhausted, "x", details);
        assert_eq!(Failure::from(foreign).delivery, Delivery::Lost);
        let mut details = tonic_types::ErrorDetails::new();
        let kind = ("kind".to_owned(), "BUSY".to_owned());
        details.set_error_info("TOO_MANY", DOMAIN, std::collections::HashMap::from([kind]));
        let ours = Failure::from(Status::with_error_details(Code::ResourceExhausted, "x", details));
        assert_eq!((ours.delivery, ours.may_have_effect()), (Delivery::Responded, false));
    }
}
