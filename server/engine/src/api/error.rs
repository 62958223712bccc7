//! [`EngineError`]: the failures of both engines.

/// Why an engine call failed.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum EngineError {
    /// The request can never succeed, for example because a limit is exceeded.
    #[error("{0}")]
    Invalid(String),
    /// A regular expression does not compile, or is too complex for the cells.
    #[error("{0}")]
    Pattern(String),
    /// A numeric filter met a value of an untyped column that is not decimal text. Not a fault: every replica fails at
    /// the same cell.
    #[error("{0}")]
    NotANumber(String),
    /// A row has more tombstones than this number, which is all that the node's reads may hold in memory.
    #[error("a row has over {0} tombstones, more than a read may hold in this node's memory")]
    TooManyTombstones(usize),
    /// Other reads have taken the memory that the node's reads may use for tombstones.
    #[error("other reads of rows with many tombstones hold this node's memory for them")]
    TombstoneMemoryBusy,
    /// A file fails its checksum, is missing or cannot be read. Other replicas are not affected. The message names the
    /// tablet's directory and, if known, the file.
    #[error("corruption: {0}")]
    Corruption(String),
    /// Data with a valid checksum is malformed or violates R5. Every replica may hold the same data.
    #[error("invalid stored data: {0}")]
    Inconsistent(String),
    /// The files are intact, and another release wrote them. They were not changed (INV-119).
    #[error("{0}")]
    Unsupported(String),
    /// The disk is full; nothing was written.
    #[error("no space left: {0}")]
    NoSpace(String),
    /// The outcome of this or an earlier write is unknown. The engine must be closed and reopened.
    #[error("poisoned: {0}")]
    Poisoned(String),
    /// Any other I/O failure while reading or opening.
    #[error("I/O: {0}")]
    Io(String),
    /// [`super::Access::InMemory`] would have to block or do too much work. Not a fault: retry with blocking access.
    #[error("not in memory: {0}")]
    NotInMemory(String),
    /// The operation was cancelled by its [`super::CancelCheck`] or by [`super::Engine::cancel_background_work`].
    #[error("operation cancelled")]
    Cancelled,
}
