//! The error type that crosses layers and the wire. Its [`ErrorKind`] determines what the caller should do; a stable
//! [`Reason`], the affected object and a suggested next step give the details. Add a kind only if callers would handle
//! it differently from every existing one.

use crate::Reason;
use crate::terminal::printable;
use std::borrow::Cow;
use std::fmt;
use std::time::Duration;
use strum::{EnumIter, EnumString, IntoStaticStr};
/// The class of an error, which determines what the caller should do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EnumIter, EnumString, IntoStaticStr)]
#[cfg_attr(test, derive(strum::EnumMessage))]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum ErrorKind {
    /// The request can never succeed as it is. Correct it.
    InvalidArgument,
    /// The named object does not exist. Check the name, or create the object.
    NotFound,
    /// The name is already in use. Choose another name, or use the existing object.
    AlreadyExists,
    /// The system is not in the required state. Follow the error's suggested action, then retry.
    FailedPrecondition,
    /// The caller's credentials are missing or not accepted, and the request had no effect. Supply valid ones.
    Unauthenticated,
    /// The caller lacks a grant, and the request had no effect. Ask an administrator for the grant in the message.
    PermissionDenied,
    /// The request had no effect. Retry with backoff.
    Unavailable,
    /// The server is overloaded and the request had no effect. Retry after the delay given in the error.
    Busy,
    /// The node is not the leader and the request had no effect. Retry on the node named in the leader hint.
    NotLeader,
    /// The request may or may not have taken effect. A put with an explicit timestamp is safe to retry. Retry an
    /// increment or a conditional write only with its original request ID.
    UnknownOutcome,
    /// The deadline passed before a response arrived. Retry a read; treat a write as `UNKNOWN_OUTCOME`.
    DeadlineExceeded,
    /// A disk is full. Reads continue; retry writes after an operator has freed space.
    StorageFull,
    /// Stored or received data is corrupt. An operator must investigate.
    Corruption,
    /// The server or its peer does not implement the feature. Upgrade it, or avoid the feature.
    Unsupported,
    /// A bug in Tidemark. Report it.
    Internal,
}

impl ErrorKind {
    /// True if the request had no effect and can be retried unchanged.
    pub fn is_retryable(self) -> bool {
        matches!(self, ErrorKind::Unavailable | ErrorKind::Busy | ErrorKind::NotLeader)
    }

    /// The stable upper-case name used on the wire, in logs and in JSON.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Parses an [`ErrorKind::name`].
    pub fn from_name(name: &str) -> Option<ErrorKind> {
        name.parse().ok()
    }
}

/// An error as it crosses layers and the wire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error(Box<Inner>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Inner {
    kind: ErrorKind,
    reason: Reason,
    object: String,
    message: String,
    action: String,
    retry_after: Option<Duration>,
}

/// A result with an [`Error`].
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Creates an error. `message` describes what failed and why.
    pub fn new(kind: ErrorKind, reason: Reason, message: impl Into<String>) -> Error {
        Error(Box::new(Inner {
            kind,
            reason,
            object: String::new(),
            message: without_controls(message.into()),
            action: String::new(),
            retry_after: None,
        }))
    }

    /// Shorthand for [`ErrorKind::InvalidArgument`].
    pub fn invalid(reason: Reason, message: impl Into<String>) -> Error {
        Error::new(ErrorKind::InvalidArgument, reason, message)
    }

    /// Shorthand for [`ErrorKind::Corruption`].
    pub fn corruption(reason: Reason, message: impl Into<String>) -> Error {
        Error::new(ErrorKind::Corruption, reason, message)
    }

    /// Shorthand for [`ErrorKind::Unavailable`] with a suggested retry delay.
    pub fn unavailable(reason: Reason, message: impl Into<String>, retry_after: Duration) -> Error {
        Error::new(ErrorKind::Unavailable, reason, message).retry_after(retry_after)
    }

    /// Shorthand for [`ErrorKind::Internal`].
    pub fn internal(message: impl Into<String>) -> Error {
        Error::new(ErrorKind::Internal, Reason::Internal, message)
    }

    /// Sets the affected object (`table telemetry`).
    pub fn object(mut self, object: impl Into<String>) -> Error {
        self.0.object = without_controls(object.into());
        self
    }

    /// Sets the suggested next step (`create the family: tidemark table alter …`).
    pub fn action(mut self, action: impl Into<String>) -> Error {
        self.0.action = without_controls(action.into());
        self
    }

    /// Sets the suggested retry delay.
    pub fn retry_after(mut self, delay: Duration) -> Error {
        self.0.retry_after = Some(delay);
        self
    }

    /// What the caller should do.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }
    /// The stable reason.
    pub fn reason(&self) -> Reason {
        self.0.reason
    }
    /// The affected object, or an empty string.
    pub fn object_name(&self) -> &str {
        &self.0.object
    }
    /// What failed and why.
    pub fn message(&self) -> &str {
        &self.0.message
    }
    /// The suggested next step, or an empty string.
    pub fn next_action(&self) -> &str {
        &self.0.action
    }
    /// The suggested retry delay, if any.
    pub fn delay(&self) -> Option<Duration> {
        self.0.retry_after
    }
}

/// An error may quote a user's text, and any client may print the error.
fn without_controls(text: String) -> String {
    match printable(&text) {
        Cow::Borrowed(_) => text,
        Cow::Owned(escaped) => escaped,
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.0.reason, self.0.message)?;
        if !self.0.object.is_empty() {
            write!(f, " ({})", self.0.object)?;
        }
        if !self.0.action.is_empty() {
            write!(f, "; {}", self.0.action)?;
        }
        Ok(())
    }
}

impl std::error::Error for Error {}
