//! The error of a procedure that takes many requests, such as a failback or a whole verification.

use crate::error::ClientError;
use std::fmt;
use tidemark_base::ErrorKind;

/// What the caller of a failed procedure should do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcedureErrorKind {
    /// Run it again later.
    Unavailable,
    /// Take the error's action first.
    Rejected,
    /// Correct the addresses or other settings that it was given.
    Misconfigured,
    /// Investigate: regions that should be equal are not.
    RegionsDiffer,
}

/// Why a procedure stopped. Unlike a [`ClientError`], it may be a verdict on the responses of several regions.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ProcedureError {
    /// What the caller should do.
    pub kind: ProcedureErrorKind,
    /// A human-readable description.
    pub message: String,
    /// Where it failed, unless `request` says so. May be empty.
    pub location: String,
    /// A suggested next step. May be empty.
    pub action: String,
    /// The request that failed, if one did.
    pub request: Option<ClientError>,
}

impl ProcedureError {
    /// An error without a location, an action or a request.
    pub fn new(kind: ProcedureErrorKind, message: impl Into<String>) -> ProcedureError {
        ProcedureError {
            kind,
            message: message.into(),
            location: String::new(),
            action: String::new(),
            request: None,
        }
    }

    /// Whether the procedure may succeed later without anyone's help.
    pub fn is_transient(&self) -> bool {
        self.kind == ProcedureErrorKind::Unavailable
    }

    pub(super) fn rejected(message: impl Into<String>) -> ProcedureError {
        ProcedureError::new(ProcedureErrorKind::Rejected, message)
    }

    pub(super) fn unavailable(message: impl Into<String>) -> ProcedureError {
        ProcedureError::new(ProcedureErrorKind::Unavailable, message)
    }

    pub(super) fn with_action(mut self, action: impl Into<String>) -> ProcedureError {
        self.action = action.into();
        self
    }

    /// Prefixes the message with the step that failed.
    pub(super) fn context(mut self, step: &str) -> ProcedureError {
        self.message = format!("{step}: {}", self.message);
        self
    }
}

impl From<ClientError> for ProcedureError {
    fn from(error: ClientError) -> ProcedureError {
        let kind = match error.kind() {
            ErrorKind::Unavailable
            | ErrorKind::Busy
            | ErrorKind::NotLeader
            | ErrorKind::DeadlineExceeded
            | ErrorKind::UnknownOutcome => ProcedureErrorKind::Unavailable,
            _ => ProcedureErrorKind::Rejected,
        };
        let mut message = format!("{}: {}", error.reason(), error.message());
        if !error.message().contains(error.object()) {
            message = format!("{message} ({})", error.object());
        }
        ProcedureError {
            action: error.action().to_owned(),
            request: Some(error),
            ..ProcedureError::new(kind, message)
        }
    }
}

impl fmt::Display for ProcedureError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for ProcedureError {}
