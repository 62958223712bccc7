//! Maps Tidemark errors to gRPC statuses and back.
//!
//! ```text
//! kind                 code                  kind                 code
//! INVALID_ARGUMENT     INVALID_ARGUMENT      UNKNOWN_OUTCOME      UNKNOWN
//! NOT_FOUND            NOT_FOUND             DEADLINE_EXCEEDED    DEADLINE_EXCEEDED
//! ALREADY_EXISTS       ALREADY_EXISTS        STORAGE_FULL         RESOURCE_EXHAUSTED
//! FAILED_PRECONDITION  FAILED_PRECONDITION   CORRUPTION           DATA_LOSS
//! UNAVAILABLE          UNAVAILABLE           UNSUPPORTED          UNIMPLEMENTED
//! BUSY                 RESOURCE_EXHAUSTED    INTERNAL             INTERNAL
//! NOT_LEADER           UNAVAILABLE
//!
//! details: google.rpc.ErrorInfo { reason, domain "tidemark",
//!              metadata: kind, object, action, leader_node, leader_address, tablet (where known) }
//!          google.rpc.RetryInfo { retry_delay }, if a retry can succeed
//! ```
//! The code is for generic gRPC clients and their retry policies: `UNAVAILABLE` and `RESOURCE_EXHAUSTED` mean that the
//! request had no effect, and `UNKNOWN` that it may have had one. Tidemark's own clients use the kind in the details.

use std::collections::HashMap;
use std::error::Error as _;
use std::time::Duration;
use tidemark_base::limits::{RESPONSE_BYTES_DEFAULT, RESPONSE_ENVELOPE_BYTES};
use tidemark_base::{Error, ErrorKind, NodeId, Reason, TabletId};
use tidemark_proto::v1;
use tidemark_tls::handshake_error;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// The `google.rpc.ErrorInfo` domain of every error that Tidemark raises.
pub const DOMAIN: &str = "tidemark";

/// Maximum length of each text in a status. The details are sent as HTTP/2 headers, whose size is limited.
const TEXT_BYTES_MAX: usize = 2_048;

/// A failed handshake is retried, since certificates are reloaded and another node may have a good one.
const TLS_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Identifies the node that the caller should send a tablet's requests to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderHint {
    /// The tablet.
    pub tablet: TabletId,
    /// The tablet's presumed leader.
    pub node: NodeId,
    /// The leader's gRPC address, `host:port`.
    pub address: String,
}

impl LeaderHint {
    /// The hint as it appears in a successful response.
    pub fn redirect(&self) -> v1::Redirect {
        v1::Redirect {
            tablet: self.tablet.0,
            node: self.node.0,
            address: self.address.clone(),
        }
    }
}

/// The error of a failed request, with a leader hint if one is known.
///
/// The hint is not part of [`Error`], because only this layer knows node addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The error.
    pub error: Error,
    /// Where to retry.
    pub hint: Option<LeaderHint>,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure { error, hint: None }
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Status {
        to_status(&failure.error, failure.hint.as_ref())
    }
}

/// The gRPC code for an error kind.
pub fn code(kind: ErrorKind) -> Code {
    match kind {
        ErrorKind::InvalidArgument => Code::InvalidArgument,
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::AlreadyExists => Code::AlreadyExists,
        ErrorKind::FailedPrecondition => Code::FailedPrecondition,
        ErrorKind::Unauthenticated => Code::Unauthenticated,
        ErrorKind::PermissionDenied => Code::PermissionDenied,
        ErrorKind::Unavailable | ErrorKind::NotLeader => Code::Unavailable,
        ErrorKind::Busy | ErrorKind::StorageFull => Code::ResourceExhausted,
        ErrorKind::UnknownOutcome => Code::Unknown,
        ErrorKind::DeadlineExceeded => Code::DeadlineExceeded,
        ErrorKind::Corruption => Code::DataLoss,
        ErrorKind::Unsupported => Code::Unimplemented,
        ErrorKind::Internal => Code::Internal,
    }
}

/// Encodes an error as a gRPC status with details.
pub fn to_status(error: &Error, hint: Option<&LeaderHint>) -> Status {
    let mut metadata = HashMap::from([("kind".to_owned(), error.kind().name().to_owned())]);
    for (key, text) in [("object", error.object_name()), ("action", error.next_action())] {
        if !text.is_empty() {
            metadata.insert(key.to_owned(), truncate(text));
        }
    }
    if let Some(hint) = hint {
        metadata.insert("leader_node".to_owned(), hint.node.0.to_string());
        metadata.insert("leader_address".to_owned(), truncate(&hint.address));
        metadata.insert("tablet".to_owned(), hint.tablet.0.to_string());
    }
    let mut details = ErrorDetails::new();
    details.set_error_info(error.reason().name(), DOMAIN, metadata);
    if let Some(delay) = error.delay() {
        details.set_retry_info(Some(delay));
    }
    Status::with_error_details(code(error.kind()), truncate(error.message()), details)
}

/// Decodes a status from another node or region, including its leader hint.
///
/// A status without Tidemark's details comes from the transport. It becomes [`ErrorKind::Unavailable`] if no connection
/// was established, and [`ErrorKind::UnknownOutcome`] if the connection broke during the request.
pub fn from_status(status: &Status) -> Failure {
    let details = status.get_error_details();
    let Some(info) = details.error_info().filter(|info| info.domain == DOMAIN) else {
        return transport_error(status).into();
    };
    let kind = info.metadata.get("kind").and_then(|name| ErrorKind::from_name(name));
    let text = |key: &str| info.metadata.get(key).cloned().unwrap_or_default();
    let mut error = Error::new(
        kind.unwrap_or_else(|| kind_of_code(status.code())),
        Reason::from_name(&info.reason),
        status.message(),
    )
    .object(text("object"))
    .action(text("action"));
    if let Some(delay) = details.retry_info().and_then(|retry| retry.retry_delay) {
        error = error.retry_after(delay);
    }
    let number = |key: &str| info.metadata.get(key).and_then(|text| text.parse::<u64>().ok());
    let hint = number("leader_node").map(|node| LeaderHint {
        tablet: TabletId(number("tablet").unwrap_or(0)),
        node: NodeId(node),
        address: text("leader_address"),
    });
    Failure { error, hint }
}

/// Encodes an error as a message, for a single row or a single request of a stream.
pub fn to_wire(error: &Error) -> v1::Error {
    v1::Error {
        kind: error.kind().name().to_owned(),
        reason: error.reason().to_string(),
        object: error.object_name().to_owned(),
        message: error.message().to_owned(),
        action: error.next_action().to_owned(),
        retry_after_ms: error
            .delay()
            .map_or(0, |delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX).max(1)),
    }
}

/// Converts the errors of a write's rows. Once their texts would make the response too large for a gRPC client with
/// default settings, the remaining errors keep only their kind, reason and delay.
pub fn row_failures<'a>(errors: impl IntoIterator<Item = (&'a u32, &'a Error)>) -> Vec<v1::RowFailure> {
    /// The tag and length of one element of `failures`.
    const FRAMING_BYTES: usize = 2;
    let errors: Vec<_> = errors.into_iter().collect();
    let failure = |index: &u32, error| v1::RowFailure {
        index: *index,
        error: Some(error),
    };
    let brief = |error| v1::Error {
        object: String::new(),
        message: String::new(),
        action: String::new(),
        ..to_wire(error)
    };
    let size = |failure: &v1::RowFailure| prost::Message::encoded_len(failure) + FRAMING_BYTES;
    let mut failures: Vec<_> = errors
        .iter()
        .map(|(index, error)| failure(index, brief(error)))
        .collect();
    let mut bytes: usize = failures.iter().map(size).sum();
    for ((index, error), slot) in errors.iter().zip(&mut failures) {
        let full = failure(index, to_wire(error));
        // A longer entry may need two more bytes for its length.
        bytes += size(&full) + 2 - size(slot);
        if bytes > RESPONSE_BYTES_DEFAULT - RESPONSE_ENVELOPE_BYTES {
            break;
        }
        *slot = full;
    }
    failures
}

/// The inverse of [`to_wire`]. An unknown kind becomes [`ErrorKind::Internal`].
pub fn from_wire(error: &v1::Error) -> Error {
    let kind = ErrorKind::from_name(&error.kind).unwrap_or(ErrorKind::Internal);
    let out = Error::new(kind, Reason::from_name(&error.reason), error.message.clone())
        .object(error.object.clone())
        .action(error.action.clone());
    match error.retry_after_ms {
        0 => out,
        ms => out.retry_after(Duration::from_millis(ms)),
    }
}

/// True if no connection was established, so that the request cannot have had an effect.
pub fn never_sent(status: &Status) -> bool {
    if handshake_error(status).is_some() {
        return true;
    }
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// Converts a status like [`from_status`], for a request with side effects.
///
/// A status without Tidemark's details proves nothing about the write, for any code: a proxy, the connection or
/// the response decoder may have raised it after the write was applied. It therefore becomes
/// [`ErrorKind::UnknownOutcome`], unless no connection was established.
pub fn from_write_status(status: &Status) -> Failure {
    if never_sent(status) || is_ours(status) {
        return from_status(status);
    }
    connection_lost(status).into()
}

/// The error for a request that timed out.
pub fn deadline_exceeded(limit: Duration) -> Error {
    Error::new(
        ErrorKind::DeadlineExceeded,
        Reason::DeadlineExceeded,
        format!(
            "the request timed out on the server after {} ms; a write may still take effect",
            limit.as_millis()
        ),
    )
}

/// True if Tidemark raised the status, rather than the transport or a proxy.
pub(crate) fn is_ours(status: &Status) -> bool {
    let info = status.get_details_error_info();
    info.is_some_and(|info| info.domain == DOMAIN)
}

/// Names the node in a failure to connect within the region, which would otherwise read as a peer region's fault.
pub(crate) fn name_node(error: Error, node: NodeId) -> Error {
    if error.reason() == Reason::TlsFailed {
        let message = format!("{node} of the same region: {}", error.message());
        return Error::unavailable(Reason::TlsFailed, message, TLS_RETRY_DELAY)
            .object(node.to_string())
            .action(error.next_action());
    }
    if error.reason() != Reason::PeerUnreachable {
        return error;
    }
    let message = format!("{node} of the same region is unreachable: {}", error.message());
    Error::unavailable(Reason::PeerUnreachable, message, error.delay().unwrap_or_default())
        .object(node.to_string())
        .action("check that node and its address: tidemark cluster status")
}

fn connection_lost(status: &Status) -> Error {
    let message = format!("{:?}: {}", status.code(), truncate(status.message()));
    Error::new(ErrorKind::UnknownOutcome, Reason::ConnectionLost, message)
}

fn transport_error(status: &Status) -> Error {
    if let Some(failed) = handshake_error(status) {
        let message = truncate(&format!("TLS failed: {failed}"));
        return Error::unavailable(Reason::TlsFailed, message, TLS_RETRY_DELAY).action(failed.next_step());
    }
    if never_sent(status) {
        let delay = Duration::from_millis(100);
        return Error::unavailable(Reason::PeerUnreachable, truncate(status.message()), delay);
    }
    let message = || format!("{:?}: {}", status.code(), truncate(status.message()));
    match status.code() {
        Code::DeadlineExceeded => Error::new(ErrorKind::DeadlineExceeded, Reason::DeadlineExceeded, message()),
        // tonic reports an expired `grpc-timeout` as a cancellation.
        Code::Cancelled if status.message() == tonic::TimeoutExpired(()).to_string() => {
            Error::new(ErrorKind::DeadlineExceeded, Reason::DeadlineExceeded, message())
        }
        Code::InvalidArgument => Error::invalid(Reason::MessageMalformed, message()),
        Code::Unimplemented => Error::new(ErrorKind::Unsupported, Reason::Unsupported, message())
            .action("upgrade the other side, which does not support this request"),
        Code::OutOfRange | Code::ResourceExhausted => Error::invalid(Reason::RequestTooLarge, message()),
        _ => connection_lost(status),
    }
}

/// The fallback for a status that has Tidemark's details but no recognised kind.
///
/// The client's table (client/rust/src/error.rs) maps `Unknown`, `Cancelled` and `Aborted` to `Internal` instead. The
/// client also tracks how far each attempt got, and derives an unknown outcome mainly from that. On the server the
/// kind is the only record of whether a forwarded write may have been applied, so these codes must map to
/// `UnknownOutcome`.
pub(crate) fn kind_of_code(code: Code) -> ErrorKind {
    match code {
        Code::InvalidArgument | Code::OutOfRange => ErrorKind::InvalidArgument,
        Code::NotFound => ErrorKind::NotFound,
        Code::AlreadyExists => ErrorKind::AlreadyExists,
        Code::FailedPrecondition => ErrorKind::FailedPrecondition,
        Code::Unauthenticated => ErrorKind::Unauthenticated,
        Code::PermissionDenied => ErrorKind::PermissionDenied,
        Code::Unavailable => ErrorKind::Unavailable,
        Code::ResourceExhausted => ErrorKind::Busy,
        Code::DeadlineExceeded => ErrorKind::DeadlineExceeded,
        Code::DataLoss => ErrorKind::Corruption,
        Code::Unimplemented => ErrorKind::Unsupported,
        Code::Unknown | Code::Cancelled | Code::Aborted => ErrorKind::UnknownOutcome,
        _ => ErrorKind::Internal,
    }
}

fn truncate(text: &str) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text.to_owned();
    }
    let end = (0..=TEXT_BYTES_MAX)
        .rev()
        .find(|at| text.is_char_boundary(*at))
        .unwrap_or(0);
    format!("{}…", &text[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    const KINDS: [ErrorKind; 15] = [
        ErrorKind::InvalidArgument,
        ErrorKind::NotFound,
        ErrorKind::AlreadyExists,
        ErrorKind::FailedPrecondition,
        ErrorKind::Unauthenticated,
        ErrorKind::PermissionDenied,
        ErrorKind::Unavailable,
        ErrorKind::Busy,
        ErrorKind::NotLeader,
        ErrorKind::UnknownOutcome,
        ErrorKind::DeadlineExceeded,
        ErrorKind::StorageFull,
        ErrorKind::Corruption,
        ErrorKind::Unsupported,
        ErrorKind::Internal,
    ];

    fn sample(kind: ErrorKind) -> Error {
        Error::new(kind, Reason::RowInvalid, "it failed because of that")
            .object("table telemetry")
            .action("do this")
            .retry_after(Duration::from_millis(250))
    }

    #[test]
    fn the_failures_of_the_largest_batch_fit_a_default_client() {
        use tidemark_base::limits::BATCH_ROWS_MAX;
        let error = Error::invalid(Reason::RowTooLarge, "x".repeat(300));
        let indexes: Vec<u32> = (0..BATCH_ROWS_MAX as u32).collect();
        let response = v1::WriteResponse {
            failures: row_failures(indexes.iter().map(|index| (index, &error))),
            ..v1::WriteResponse::default()
        };
        assert!(prost::Message::encoded_len(&response) < RESPONSE_BYTES_DEFAULT);
        let errors: Vec<_> = response.failures.iter().filter_map(|row| row.error.as_ref()).collect();
        assert_eq!((errors.len(), errors[0].message.len()), (BATCH_ROWS_MAX, 300));
        assert!(errors.iter().all(|error| error.reason == "ROW_TOO_LARGE"));
    }

    #[test]
    fn every_kind_survives_the_status() {
        let hint = LeaderHint {
            tablet: TabletId(7),
            node: NodeId(3),
            address: "127.0.0.1:7003".into(),
        };
        for kind in KINDS {
            let failure = from_status(&to_status(&sample(kind), Some(&hint)));
            assert_eq!(failure.error, sample(kind));
            assert_eq!(failure.hint.as_ref(), Some(&hint));
            let bare = Error::new(kind, Reason::Internal, "m");
            assert_eq!(from_status(&to_status(&bare, None)), bare.into());
        }
    }

    #[test]
    fn every_kind_survives_the_wire_message() {
        for kind in KINDS {
            assert_eq!(from_wire(&to_wire(&sample(kind))), sample(kind));
        }
        let unknown = v1::Error {
            kind: "FROM_THE_FUTURE".into(),
            ..v1::Error::default()
        };
        assert_eq!(from_wire(&unknown).kind(), ErrorKind::Internal);
    }

    #[test]
    fn a_transport_status_is_an_unknown_outcome_unless_the_connect_failed() {
        let connection_lost = from_status(&Status::unavailable("broken pipe"));
        assert_eq!(connection_lost.error.kind(), ErrorKind::UnknownOutcome);
        let rejected = tonic::ConnectError("connection refused".into());
        let rejected = from_status(&Status::from_error(Box::new(rejected)));
        assert_eq!(rejected.error.kind(), ErrorKind::Unavailable, "{rejected:?}");
        assert!(rejected.error.delay().is_some());
    }

    #[test]
    fn a_write_has_an_unknown_outcome_after_any_transport_status() {
        for code in 1..=16 {
            let status = Status::new(Code::from_i32(code), "from a proxy");
            assert_eq!(
                from_write_status(&status).error.kind(),
                ErrorKind::UnknownOutcome,
                "{status:?}"
            );
        }
        let rejected = Status::from_error(Box::new(tonic::ConnectError("connection refused".into())));
        assert_eq!(from_write_status(&rejected).error.reason(), Reason::PeerUnreachable);
        for kind in KINDS {
            let ours = to_status(&sample(kind), None);
            assert_eq!(from_write_status(&ours).error, sample(kind));
        }
    }

    #[test]
    fn long_texts_are_truncated_at_a_character_boundary() {
        let error = Error::internal("é".repeat(5_000));
        let message = to_status(&error, None).message().to_owned();
        assert!(message.len() <= TEXT_BYTES_MAX + 3 && message.ends_with('…'));
    }
}
