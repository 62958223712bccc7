//! Command errors: their exit codes and their `error:` / `where:` / `hint:` report on stderr.

use crate::stderr::say;
use std::process::ExitCode;
use std::{fmt, io};
use tidemark_client::{ClientError, ErrorKind, ProcedureError, ProcedureErrorKind, Reason};

/// Exit codes, documented in docs/reference/cli-conventions.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExitStatus {
    Rejected = 1,
    Usage = 2,
    Unavailable = 3,
    UnknownOutcome = 4,
    Partial = 5,
    PeerPending = 6,
}

/// A failed command.
#[derive(Debug)]
pub(crate) struct Failure {
    code: ExitStatus,
    message: String,
    location: String,
    hint: String,
    /// Whether the input itself is invalid, so that a retry cannot succeed but other inputs are unaffected.
    invalid_input: bool,
    /// Whether the output pipe was closed. The command then exits silently with code 0.
    quiet: bool,
}

impl Failure {
    pub(crate) fn new(code: ExitStatus, message: impl Into<String>) -> Failure {
        Failure {
            code,
            message: message.into(),
            location: String::new(),
            hint: String::new(),
            invalid_input: matches!(code, ExitStatus::Rejected | ExitStatus::Usage),
            quiet: false,
        }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Failure {
        Failure::new(ExitStatus::Usage, message)
    }

    /// The usage error for an argument that a parser has rejected.
    pub(crate) fn of_argument(error: tidemark_base::Error) -> Failure {
        Failure::usage(error.message()).hint(error.next_action())
    }

    /// The message and the next step in one line, for clap's report of an invalid value.
    pub(crate) fn with_next_step(&self) -> String {
        format!("{}; {}", self.message, self.hint)
    }

    /// Suggests a next step, unless one is already set.
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Failure {
        if self.hint.is_empty() {
            self.hint = hint.into();
        }
        self
    }

    /// Replaces the suggested next step with a more specific one.
    pub(crate) fn replace_hint(mut self, hint: impl Into<String>) -> Failure {
        self.hint = hint.into();
        self
    }

    /// Prefixes the message with the operation that failed, such as `scan of telemetry`.
    pub(crate) fn context(mut self, operation: &str) -> Failure {
        self.message = format!("{operation}: {}", self.message);
        self
    }

    /// Adds to the location.
    pub(crate) fn at(mut self, place: &str) -> Failure {
        self.location = if self.location.is_empty() {
            place.to_owned()
        } else {
            format!("{place}, {}", self.location)
        };
        self
    }

    /// The exit code.
    pub(crate) fn code(&self) -> ExitStatus {
        self.code
    }

    /// Whether the input was invalid, as opposed to an I/O, network or server failure.
    pub(crate) fn is_rejection(&self) -> bool {
        self.invalid_input
    }

    /// Whether other flags would resolve the error.
    pub(crate) fn is_usage(&self) -> bool {
        self.code == ExitStatus::Usage
    }

    /// Whether the same request may succeed later.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self.code, ExitStatus::Unavailable | ExitStatus::UnknownOutcome)
    }

    /// Marks the command as partially successful.
    pub(crate) fn partial(mut self) -> Failure {
        self.code = ExitStatus::Partial;
        self
    }

    /// Marks the command as one to retry later.
    pub(crate) fn unavailable(mut self) -> Failure {
        self.code = ExitStatus::Unavailable;
        self
    }

    /// Prints the error to stderr and returns the exit code.
    pub(crate) fn report(&self) -> ExitCode {
        if self.quiet {
            return ExitCode::SUCCESS;
        }
        say(format_args!("error: {}", self.message));
        if !self.location.is_empty() {
            say(format_args!("where: {}", self.location));
        }
        if !self.hint.is_empty() {
            say(format_args!("next:  {}", self.hint));
        }
        ExitCode::from(self.code as u8)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// The result of a command or one of its steps.
pub(crate) type Result<T> = std::result::Result<T, Failure>;

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        let code = match error.kind() {
            _ if error.reason() == Reason::OptionsInvalid => ExitStatus::Usage,
            _ if error.reason() == Reason::PeerPending => ExitStatus::PeerPending,
            ErrorKind::Unavailable | ErrorKind::Busy | ErrorKind::NotLeader | ErrorKind::DeadlineExceeded => {
                ExitStatus::Unavailable
            }
            ErrorKind::UnknownOutcome => ExitStatus::UnknownOutcome,
            _ => ExitStatus::Rejected,
        };
        let mut message = format!("{}: {}", error.reason(), error.message());
        if !error.object().is_empty() && !error.message().contains(error.object()) {
            message = format!("{message} ({})", error.object());
        }
        let mut location = Vec::new();
        if !error.region().is_empty() {
            location.push(format!("region {}", error.region()));
        }
        if !error.node().is_empty() {
            location.push(format!("node {}", error.node()));
        }
        if error.attempts() > 1 {
            location.push(format!("{} attempts", error.attempts()));
        }
        let hint = if error.action().is_empty() {
            suggestion(&error)
        } else {
            error.action().to_owned()
        };
        Failure {
            code,
            message,
            location: location.join(", "),
            hint,
            invalid_input: error.kind() == ErrorKind::InvalidArgument,
            quiet: false,
        }
    }
}

impl From<ProcedureError> for Failure {
    fn from(error: ProcedureError) -> Failure {
        let code = match error.kind {
            ProcedureErrorKind::Unavailable => ExitStatus::Unavailable,
            ProcedureErrorKind::Rejected | ProcedureErrorKind::RegionsDiffer => ExitStatus::Rejected,
            ProcedureErrorKind::Misconfigured => ExitStatus::Usage,
        };
        // A failed request has a more exact code, a location and a default next step.
        let mut failure = match error.request {
            Some(request) => Failure::from(request),
            None => Failure::new(code, "").at(&error.location),
        };
        if code == ExitStatus::Unavailable && !failure.is_transient() {
            failure.code = code;
        }
        failure.message = error.message;
        if !error.action.is_empty() {
            failure.hint = error.action;
        }
        failure
    }
}

/// For the callbacks of a procedure, whose failures come back as its own.
impl From<Failure> for ProcedureError {
    fn from(failure: Failure) -> ProcedureError {
        let kind = match failure.code {
            ExitStatus::Unavailable | ExitStatus::UnknownOutcome => ProcedureErrorKind::Unavailable,
            ExitStatus::Usage => ProcedureErrorKind::Misconfigured,
            ExitStatus::Rejected | ExitStatus::Partial | ExitStatus::PeerPending => ProcedureErrorKind::Rejected,
        };
        let mut error = ProcedureError::new(kind, failure.message);
        error.location = failure.location;
        error.action = failure.hint;
        error
    }
}

/// A default next step for errors that carry none.
fn suggestion(error: &ClientError) -> String {
    let text = match error.kind() {
        ErrorKind::NotFound => "tidemark table list",
        ErrorKind::DeadlineExceeded => "use a longer --timeout or a smaller request, or check: tidemark cluster status",
        ErrorKind::Unavailable | ErrorKind::NotLeader => "tidemark cluster status",
        ErrorKind::PermissionDenied => "tidemark access whoami",
        ErrorKind::Busy => "try again in a moment",
        _ => "",
    };
    text.to_owned()
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        let mut failure = Failure::new(ExitStatus::Rejected, error.to_string());
        failure.invalid_input = false;
        // `tidemark scan … | head` is not an error.
        failure.quiet = error.kind() == io::ErrorKind::BrokenPipe;
        failure
    }
}

impl From<csv::Error> for Failure {
    fn from(error: csv::Error) -> Failure {
        match error.into_kind() {
            csv::ErrorKind::Io(error) => error.into(),
            other => Failure::new(ExitStatus::Rejected, format!("CSV: {other:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_of_a_callback_passes_through_a_procedure_unchanged() {
        for code in [ExitStatus::Rejected, ExitStatus::Usage, ExitStatus::Unavailable] {
            let failure = Failure::new(code, "no disk").at("profile prod").hint("add one");
            let expected = format!("{failure:?}");
            assert_eq!(format!("{:?}", Failure::from(ProcedureError::from(failure))), expected);
        }
    }
}
