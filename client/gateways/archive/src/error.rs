//! Why a command fails. Every message ends with the next step.

use crate::limits::COMMIT_ATTEMPTS_MAX;
use delta_kernel::KernelError;
use tidemark_client::{ClientError, ErrorKind};
use tidemark_location::{ACCESS_ACTION, OpenError, describe};

pub type Result<T> = std::result::Result<T, ArchiveError>;

#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The Tidemark client failed. The client's error states its own next step.
    #[error(transparent)]
    Tidemark(#[from] ClientError),
    #[error("cannot {doing}: {cause}; {ACCESS_ACTION}")]
    Store { doing: &'static str, cause: String },
    /// A flag is wrong, or the location has something other than the table's archive. A retry does not help.
    #[error("{0}")]
    Refused(String),
    /// Someone has changed the Delta table in a way that keeps the archiver out. A running archiver waits for the fix.
    #[error("{0}")]
    Altered(String),
    /// A new archive in its place would look healthy without the old readings.
    #[error("the archive has disappeared; mount or restore it")]
    Vanished,
    #[error("the change stream has stalled; check the region with: tidemark cluster status")]
    Stalled,
    /// A backfill would pass over those writes, and the archiver has passed over them too.
    #[error("region {0} may lack writes from before the archive began; see: tidemark replication status")]
    RegionBehind(String),
    #[error("cannot write to standard output: {0}")]
    Output(std::io::Error),
}

impl ArchiveError {
    pub fn outrun() -> ArchiveError {
        ArchiveError::Store {
            doing: "commit to the Delta log",
            cause: format!("other programs have committed first {COMMIT_ATTEMPTS_MAX} times"),
        }
    }

    /// Whether it usually ends without an operator.
    pub fn is_transient(&self) -> bool {
        match self {
            ArchiveError::Tidemark(error) => error.kind().is_retryable() || error.kind() == ErrorKind::DeadlineExceeded,
            ArchiveError::Stalled | ArchiveError::RegionBehind(_) => true,
            _ => false,
        }
    }
}

impl From<OpenError> for ArchiveError {
    fn from(error: OpenError) -> ArchiveError {
        ArchiveError::Refused(format!("cannot open the archive: {error}; {}", error.action()))
    }
}

/// The errors of the connection flags.
impl From<anyhow::Error> for ArchiveError {
    fn from(error: anyhow::Error) -> ArchiveError {
        ArchiveError::Refused(format!("{error:#}"))
    }
}

/// Like [`cannot`], for the calls that refuse a table with a constraint or a feature that the kernel cannot keep.
pub fn cannot_write(doing: &'static str) -> impl Fn(KernelError) -> ArchiveError {
    move |error| match error {
        KernelError::Unsupported(cause) => ArchiveError::Altered(format!(
            "cannot {doing}: {cause}; remove that feature from the Delta table with ALTER TABLE ... DROP FEATURE"
        )),
        other => cannot(doing)(other),
    }
}

/// Returns a function for `map_err` that adds to an error what was being done with the archive's files.
pub fn cannot<E: std::error::Error>(doing: &'static str) -> impl Fn(E) -> ArchiveError {
    move |error| ArchiveError::Store {
        doing,
        cause: describe(&error),
    }
}
