//! Errors as PostgreSQL's clients see them: an SQLSTATE, a message, and the next step as the hint.

use datafusion::arrow::error::ArrowError;
use datafusion::error::DataFusionError;
use datafusion::sql::sqlparser::parser::ParserError;
use pgwire::error::{ErrorInfo, PgWireError};
use pgwire::messages::PgWireBackendMessage;
use std::fmt;
use tidemark_client::{ClientError, ErrorKind, Reason};

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The SQLSTATEs, by their names in PostgreSQL.
pub mod code {
    pub const PROTOCOL_VIOLATION: &str = "08P01";
    pub const FEATURE_NOT_SUPPORTED: &str = "0A000";
    pub const CARDINALITY_VIOLATION: &str = "21000";
    pub const DATA_EXCEPTION: &str = "22000";
    pub const OUT_OF_RANGE: &str = "22003";
    pub const DATETIME_OVERFLOW: &str = "22008";
    pub const DIVISION_BY_ZERO: &str = "22012";
    pub const INVALID_PARAMETER_VALUE: &str = "22023";
    pub const INVALID_ESCAPE_SEQUENCE: &str = "22025";
    pub const INVALID_TEXT: &str = "22P02";
    pub const READ_ONLY_SQL_TRANSACTION: &str = "25006";
    pub const INVALID_SQL_STATEMENT_NAME: &str = "26000";
    pub const INVALID_AUTHORIZATION: &str = "28000";
    pub const INVALID_PASSWORD: &str = "28P01";
    pub const INVALID_CURSOR_NAME: &str = "34000";
    pub const INSUFFICIENT_PRIVILEGE: &str = "42501";
    pub const SYNTAX_ERROR: &str = "42601";
    pub const AMBIGUOUS_COLUMN: &str = "42702";
    pub const UNDEFINED_COLUMN: &str = "42703";
    pub const UNDEFINED_OBJECT: &str = "42704";
    pub const GROUPING_ERROR: &str = "42803";
    pub const DATATYPE_MISMATCH: &str = "42804";
    pub const UNDEFINED_FUNCTION: &str = "42883";
    pub const UNDEFINED_TABLE: &str = "42P01";
    pub const OUT_OF_MEMORY: &str = "53200";
    pub const TOO_MANY_CONNECTIONS: &str = "53300";
    pub const PROGRAM_LIMIT_EXCEEDED: &str = "54000";
    pub const TOO_MANY_COLUMNS: &str = "54011";
    pub const QUERY_CANCELED: &str = "57014";
    pub const ADMIN_SHUTDOWN: &str = "57P01";
    pub const SYSTEM_ERROR: &str = "58000";
    pub const INTERNAL_ERROR: &str = "XX000";
}

pub const LESS_MEMORY: &str = "select fewer rows or a shorter time, add a LIMIT, or raise --query-memory";
pub const LIST_RELATIONS: &str = "a relation is TABLE.FAMILY, as in telemetry.m; in psql, \\dt lists them";

#[derive(Clone, Debug)]
pub struct Error {
    pub code: String,
    pub message: String,
    hint: String,
}

impl Error {
    pub fn new(code: &str, message: impl ToString) -> Error {
        Error {
            code: code.to_owned(),
            // It may quote a device's text, and psql prints it as it is.
            message: tidemark_base::terminal::printable(&message.to_string()).into_owned(),
            hint: String::new(),
        }
    }

    /// For what PostgreSQL would answer, and we have not compared with it.
    pub fn unsupported(what: impl fmt::Display) -> Error {
        Error::new(code::FEATURE_NOT_SUPPORTED, format!("{what} is not supported"))
    }

    pub fn hint(mut self, hint: &str) -> Error {
        hint.clone_into(&mut self.hint);
        self
    }

    /// The last message of a connection.
    pub fn fatal(self) -> PgWireBackendMessage {
        PgWireBackendMessage::ErrorResponse(self.into_info("FATAL").into())
    }

    /// A message that does not end the statement.
    pub fn warning(message: String) -> PgWireBackendMessage {
        PgWireBackendMessage::NoticeResponse(Error::new("01000", message).into_info("WARNING").into())
    }

    fn into_info(self, severity: &str) -> ErrorInfo {
        let mut info = ErrorInfo::new(severity.to_owned(), self.code, self.message);
        info.hint = Some(self.hint).filter(|hint| !hint.is_empty());
        info
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

impl From<Error> for PgWireError {
    fn from(error: Error) -> PgWireError {
        PgWireError::UserError(error.into_info("ERROR").into())
    }
}

impl From<PgWireError> for Error {
    fn from(error: PgWireError) -> Error {
        let info = ErrorInfo::from(error);
        Error::new(&info.code, info.message)
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Error {
        Error::new(code::SYSTEM_ERROR, error)
    }
}

impl From<ParserError> for Error {
    fn from(error: ParserError) -> Error {
        Error::new(code::SYNTAX_ERROR, error)
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Error {
        let (code, hint) = match (error.kind(), error.reason()) {
            (_, Reason::TableNotFound | Reason::FamilyNotFound) => (code::UNDEFINED_TABLE, LIST_RELATIONS),
            (_, Reason::CopyStale | Reason::CopyIncomplete) => (
                code::SYSTEM_ERROR,
                "retry later, or in another region; to accept missing data: SET tidemark.allow_stale = on",
            ),
            (ErrorKind::Unauthenticated, _) => (code::INVALID_PASSWORD, "give a valid Tidemark token as the password"),
            (ErrorKind::PermissionDenied, _) => (code::INSUFFICIENT_PRIVILEGE, error.action()),
            (ErrorKind::InvalidArgument, _) => (code::DATA_EXCEPTION, error.action()),
            _ => (code::SYSTEM_ERROR, error.action()),
        };
        // Flight repeats the next step in the message.
        Error::new(
            code,
            error.message().trim_end_matches(error.action()).trim_end_matches("; "),
        )
        .hint(hint)
    }
}

impl From<ArrowError> for Error {
    fn from(error: ArrowError) -> Error {
        DataFusionError::from(error).into()
    }
}

impl From<DataFusionError> for Error {
    fn from(error: DataFusionError) -> Error {
        let root = error.find_root();
        let code = match root {
            DataFusionError::External(cause) => match cause.downcast_ref::<Error>() {
                Some(cause) => return cause.clone(),
                None => code::DATA_EXCEPTION,
            },
            DataFusionError::ResourcesExhausted(_) => {
                return Error::new(code::OUT_OF_MEMORY, "the query needs too much memory").hint(LESS_MEMORY);
            }
            DataFusionError::NotImplemented(_) | DataFusionError::Plan(_) => code::FEATURE_NOT_SUPPORTED,
            DataFusionError::Internal(_) | DataFusionError::SchemaError(..) => code::INTERNAL_ERROR,
            _ => code::DATA_EXCEPTION,
        };
        Error::new(code, root.message())
    }
}

impl From<Error> for DataFusionError {
    fn from(error: Error) -> DataFusionError {
        DataFusionError::External(Box::new(error))
    }
}

/// Carries an error of Tidemark through DataFusion.
pub fn external(error: ClientError) -> DataFusionError {
    Error::from(error).into()
}
