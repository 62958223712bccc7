//! Errors as PostgreSQL's clients see them: an SQLSTATE, a message, and the next step as the hint.

use datafusion::arrow::error::ArrowError;
use datafusion::common::SchemaError;
use datafusion::error::DataFusionError;
use datafusion::sql::sqlparser::parser::ParserError;
use pgwire::error::{ErrorInfo, PgWireError};
use pgwire::messages::PgWireBackendMessage;
use tidemark_client::{ClientError, ErrorKind, Reason};

pub type Result<T> = std::result::Result<T, Error>;

/// The SQLSTATEs, by their names in PostgreSQL.
pub mod code {
    pub const PROTOCOL_VIOLATION: &str = "08P01";
    pub const FEATURE_NOT_SUPPORTED: &str = "0A000";
    pub const DATA_EXCEPTION: &str = "22000";
    pub const DIVISION_BY_ZERO: &str = "22012";
    pub const INVALID_PARAMETER_VALUE: &str = "22023";
    pub const READ_ONLY_SQL_TRANSACTION: &str = "25006";
    pub const INVALID_SQL_STATEMENT_NAME: &str = "26000";
    pub const INVALID_AUTHORIZATION: &str = "28000";
    pub const INVALID_PASSWORD: &str = "28P01";
    pub const INVALID_CURSOR_NAME: &str = "34000";
    pub const INSUFFICIENT_PRIVILEGE: &str = "42501";
    pub const SYNTAX_ERROR: &str = "42601";
    pub const UNDEFINED_COLUMN: &str = "42703";
    pub const UNDEFINED_OBJECT: &str = "42704";
    pub const UNDEFINED_TABLE: &str = "42P01";
    pub const OUT_OF_MEMORY: &str = "53200";
    pub const TOO_MANY_CONNECTIONS: &str = "53300";
    pub const TOO_MANY_COLUMNS: &str = "54011";
    pub const QUERY_CANCELED: &str = "57014";
    pub const ADMIN_SHUTDOWN: &str = "57P01";
    pub const SYSTEM_ERROR: &str = "58000";
    pub const INTERNAL_ERROR: &str = "XX000";
}

pub const LESS_MEMORY: &str = "select fewer rows or a shorter time, add a LIMIT, or raise --query-memory";
pub const LIST_RELATIONS: &str = "a relation is TABLE.FAMILY, as in telemetry.m; in psql, \\dt lists them";

#[derive(Debug)]
pub struct Error(Box<ErrorInfo>);

impl Error {
    pub fn new(code: &str, message: impl ToString) -> Error {
        Error(Box::new(ErrorInfo::new(
            "ERROR".to_owned(),
            code.to_owned(),
            message.to_string(),
        )))
    }

    pub fn hint(mut self, hint: &str) -> Error {
        self.0.hint = (!hint.is_empty()).then(|| hint.to_owned());
        self
    }

    /// The last message of a connection.
    pub fn fatal(mut self) -> PgWireBackendMessage {
        self.0.severity = "FATAL".to_owned();
        PgWireBackendMessage::ErrorResponse((*self.0).into())
    }
}

impl From<Error> for PgWireError {
    fn from(error: Error) -> PgWireError {
        PgWireError::UserError(error.0)
    }
}

impl From<PgWireError> for Error {
    fn from(error: PgWireError) -> Error {
        Error(Box::new(error.into()))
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

impl From<DataFusionError> for Error {
    fn from(error: DataFusionError) -> Error {
        let root = error.find_root();
        let code = match root {
            DataFusionError::External(cause) => match cause.downcast_ref::<ClientError>() {
                Some(cause) => return cause.clone().into(),
                None => code::DATA_EXCEPTION,
            },
            DataFusionError::ResourcesExhausted(_) => {
                return Error::new(code::OUT_OF_MEMORY, "the query needs too much memory").hint(LESS_MEMORY);
            }
            _ if unknown_column(root).is_some() => code::UNDEFINED_COLUMN,
            DataFusionError::ArrowError(cause, _) if matches!(**cause, ArrowError::DivideByZero) => {
                code::DIVISION_BY_ZERO
            }
            DataFusionError::SQL(..) | DataFusionError::Plan(_) | DataFusionError::SchemaError(..) => {
                code::SYNTAX_ERROR
            }
            DataFusionError::NotImplemented(_) => code::FEATURE_NOT_SUPPORTED,
            DataFusionError::Internal(_) => code::INTERNAL_ERROR,
            _ => code::DATA_EXCEPTION,
        };
        Error::new(code, root.message())
    }
}

/// The name of the column that a statement could not be planned for.
pub fn unknown_column(error: &DataFusionError) -> Option<&str> {
    match error.find_root() {
        DataFusionError::SchemaError(cause, _) => match &**cause {
            SchemaError::FieldNotFound { field, .. } => Some(&field.name),
            _ => None,
        },
        _ => None,
    }
}

/// Carries an error of Tidemark through DataFusion.
pub fn external(error: ClientError) -> DataFusionError {
    DataFusionError::External(Box::new(error))
}
