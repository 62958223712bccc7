//! The errors of reading and writing Parquet files.

use std::fmt::Display;

/// Why an operation failed.
#[derive(Debug, thiserror::Error)]
pub enum ParquetError {
    /// The location could not be read or written.
    #[error("cannot access {file}: {cause}")]
    Store {
        /// The URL or path.
        file: String,
        /// The store's error.
        cause: String,
    },
    /// A file is damaged, or uses a feature that is not supported.
    #[error("cannot read the file as Parquet: {0}")]
    Unreadable(String),
    /// The operation is not possible as requested.
    #[error("{message}")]
    Rejected {
        /// What happened.
        message: String,
        /// The next step.
        action: String,
    },
}

/// The result of a Parquet operation.
pub type Result<T> = std::result::Result<T, ParquetError>;

impl ParquetError {
    pub(crate) fn rejected(message: impl Into<String>, action: impl Into<String>) -> ParquetError {
        ParquetError::Rejected {
            message: message.into(),
            action: action.into(),
        }
    }

    pub(crate) fn store(file: &str, cause: impl Display) -> ParquetError {
        ParquetError::Store {
            file: file.to_owned(),
            cause: cause.to_string(),
        }
    }

    pub(crate) fn unreadable(cause: impl Display) -> ParquetError {
        ParquetError::Unreadable(cause.to_string())
    }

    pub(crate) fn encoding(cause: impl Display) -> ParquetError {
        ParquetError::rejected(format!("cannot encode Parquet: {cause}"), "report this as a bug")
    }

    /// The suggested next step.
    pub fn action(&self) -> &str {
        match self {
            ParquetError::Store { .. } => tidemark_location::ACCESS_ACTION,
            ParquetError::Unreadable(_) => {
                "check that the file is complete, not encrypted, and compressed with snappy, zstd, gzip or lz4"
            }
            ParquetError::Rejected { action, .. } => action,
        }
    }
}
