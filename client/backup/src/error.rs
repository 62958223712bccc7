//! The errors of backup operations.

use tidemark_client::ClientError;

/// Why an operation failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A request to the cluster failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A file of a backup is missing or does not have the contents that were written.
    #[error("backup file {file} {problem}")]
    Damaged {
        /// The file's URL or path.
        file: String,
        /// What is wrong, such as `is missing`.
        problem: String,
    },
    /// A file of a backup is intact, and another release wrote it (INV-119).
    #[error("VERSION_UNSUPPORTED: backup file {file} has a format that this release does not know")]
    Unsupported {
        /// The file's URL or path.
        file: String,
    },
    /// The location lists a file, but refuses to return it, as in an archive tier. The file may be intact.
    #[error("backup file {file} is offline: {cause}")]
    Offline {
        /// The file's URL or path.
        file: String,
        /// The store's error.
        cause: String,
    },
    /// The location could not be read or written. This says nothing about the backups in it.
    #[error("cannot access {file}: {cause}")]
    Store {
        /// The URL or path.
        file: String,
        /// The store's error.
        cause: String,
    },
    /// The location does not let a file be deleted or replaced yet.
    #[error("{file} is in an immutable container, which still protects it")]
    Immutable {
        /// The URL.
        file: String,
    },
    /// The operation is not possible as requested, or was interrupted.
    #[error("{message}")]
    Rejected {
        /// What happened.
        message: String,
        /// The next step.
        action: String,
    },
    /// A restore has stopped, and has kept its temporary table so that it can continue.
    #[error("{cause}")]
    Unfinished {
        /// Why it stopped.
        cause: Box<BackupError>,
        /// How to continue, and how to give up.
        action: String,
    },
}

/// The result of a backup operation.
pub type Result<T> = std::result::Result<T, BackupError>;

impl BackupError {
    pub(crate) fn rejected(message: impl Into<String>, action: impl Into<String>) -> BackupError {
        BackupError::Rejected {
            message: message.into(),
            action: action.into(),
        }
    }

    /// The suggested next step; may be empty.
    pub fn action(&self) -> &str {
        match self {
            BackupError::Client(error) => error.action(),
            BackupError::Damaged { .. } => {
                "replace the file from a copy, or use a backup that tidemark backup verify accepts; \
                 take a new one with tidemark backup create"
            }
            BackupError::Unsupported { .. } => "keep the backup, and use the release of tidemark that took it",
            BackupError::Offline { .. } => {
                "if the backup is in an archive tier, rehydrate it and the backups that it builds on; otherwise check \
                 the credentials and the file's permissions"
            }
            BackupError::Store { .. } => tidemark_location::ACCESS_ACTION,
            BackupError::Immutable { .. } => "wait until the container's retention policy or legal hold has ended",
            BackupError::Rejected { action, .. } | BackupError::Unfinished { action, .. } => action,
        }
    }
}

/// Runs compression or decompression off the async threads.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| BackupError::rejected(format!("a worker thread failed: {error}"), "report this as a bug"))
}
