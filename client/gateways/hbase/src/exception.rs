//! Errors as the Java exceptions that HBase clients act on.
//!
//! A client instantiates the class by name, and decides from its type whether to retry and whether to look up the
//! region again. A class must therefore exist in the client that gets it.

use std::fmt::{self, Display};
use tidemark_client::{ClientError, ErrorKind, Reason};

/// The result of a request, or of one action in a batch.
pub(crate) type Result<T> = std::result::Result<T, Exception>;

/// An exception class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// A transient failure.
    Io,
    DoNotRetry,
    AccessDenied,
    FailedSanityCheck,
    /// Closes the connection.
    FatalConnection,
    NamespaceExists,
    NamespaceNotFound,
    NoSuchColumnFamily,
    InvalidFamilyOperation,
    /// Makes the client look up the region again.
    NotServingRegion,
    OutOfOrderScannerNext,
    RegionTooBusy,
    /// Makes a client from 1.2 on send an action of a batch again, without counting a retry.
    ResultTooLarge,
    RowTooBig,
    TableExists,
    TableNotDisabled,
    TableNotEnabled,
    TableNotFound,
    /// Makes the client open a new scanner after the last row that it has received.
    UnknownScanner,
    WrongRegion,
}

/// An error for an HBase client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Exception {
    pub(crate) class: Class,
    pub(crate) message: String,
}

impl Class {
    /// The fully qualified Java name.
    pub(crate) fn java_name(self) -> &'static str {
        match self {
            Class::Io => "java.io.IOException",
            Class::DoNotRetry => "org.apache.hadoop.hbase.DoNotRetryIOException",
            Class::AccessDenied => "org.apache.hadoop.hbase.security.AccessDeniedException",
            Class::FailedSanityCheck => "org.apache.hadoop.hbase.exceptions.FailedSanityCheckException",
            Class::FatalConnection => "org.apache.hadoop.hbase.ipc.FatalConnectionException",
            Class::NamespaceExists => "org.apache.hadoop.hbase.NamespaceExistException",
            Class::NamespaceNotFound => "org.apache.hadoop.hbase.NamespaceNotFoundException",
            Class::NoSuchColumnFamily => "org.apache.hadoop.hbase.regionserver.NoSuchColumnFamilyException",
            Class::InvalidFamilyOperation => "org.apache.hadoop.hbase.InvalidFamilyOperationException",
            Class::NotServingRegion => "org.apache.hadoop.hbase.NotServingRegionException",
            Class::OutOfOrderScannerNext => "org.apache.hadoop.hbase.exceptions.OutOfOrderScannerNextException",
            Class::RegionTooBusy => "org.apache.hadoop.hbase.RegionTooBusyException",
            Class::ResultTooLarge => "org.apache.hadoop.hbase.MultiActionResultTooLarge",
            Class::RowTooBig => "org.apache.hadoop.hbase.regionserver.RowTooBigException",
            Class::TableExists => "org.apache.hadoop.hbase.TableExistsException",
            Class::TableNotDisabled => "org.apache.hadoop.hbase.TableNotDisabledException",
            Class::TableNotEnabled => "org.apache.hadoop.hbase.TableNotEnabledException",
            Class::TableNotFound => "org.apache.hadoop.hbase.TableNotFoundException",
            Class::UnknownScanner => "org.apache.hadoop.hbase.UnknownScannerException",
            Class::WrongRegion => "org.apache.hadoop.hbase.regionserver.WrongRegionException",
        }
    }

    /// Whether the client should send the request again.
    pub(crate) fn is_retryable(self) -> bool {
        matches!(
            self,
            Class::Io | Class::NotServingRegion | Class::RegionTooBusy | Class::ResultTooLarge
        )
    }
}

impl Exception {
    pub(crate) fn new(class: Class, message: impl Into<String>) -> Exception {
        let message = message.into();
        Exception { class, message }
    }

    /// The request can never succeed as it is.
    pub(crate) fn invalid(message: impl Into<String>) -> Exception {
        Exception::new(Class::DoNotRetry, message)
    }

    /// The request needs a feature of HBase that Tidemark lacks, such as "raw scans".
    pub(crate) fn unsupported(feature: impl Display) -> Exception {
        Exception::invalid(format!("Tidemark does not support {feature}"))
    }
}

impl Display for Exception {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.class.java_name(), self.message)
    }
}

impl std::error::Error for Exception {}

impl From<prost::DecodeError> for Exception {
    fn from(error: prost::DecodeError) -> Exception {
        Exception::invalid(format!("malformed request: {error}"))
    }
}

/// An unknown outcome becomes a retryable exception. A write that must not be repeated has to check for it first.
impl From<ClientError> for Exception {
    fn from(error: ClientError) -> Exception {
        let class = match (error.kind(), error.reason()) {
            (_, Reason::TableNotFound) => Class::TableNotFound,
            (_, Reason::FamilyNotFound) => Class::NoSuchColumnFamily,
            (ErrorKind::Unauthenticated | ErrorKind::PermissionDenied, _) => Class::AccessDenied,
            (ErrorKind::Busy | ErrorKind::StorageFull, _) => Class::RegionTooBusy,
            (ErrorKind::Unavailable | ErrorKind::NotLeader, _) => Class::Io,
            (ErrorKind::UnknownOutcome | ErrorKind::DeadlineExceeded, _) => Class::Io,
            _ => Class::DoNotRetry,
        };
        Exception::new(class, error.to_string())
    }
}
