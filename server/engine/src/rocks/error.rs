//! Maps RocksDB and I/O errors to [`EngineError`]. RocksDB reports errors as text that names the file.

use crate::api::EngineError;
use rocksdb::ErrorKind;
use std::path::Path;

/// Translates an error of the tablet in `dir`.
pub(super) fn map(dir: &Path, error: &rocksdb::Error) -> EngineError {
    let message = format!("{}: {}", dir.display(), error.as_ref());
    if is_no_space(error.as_ref()) {
        return EngineError::NoSpace(message);
    }
    match error.kind() {
        // The blocks passed their checksums, and `merge_values` rejected their content.
        ErrorKind::Corruption if message.contains("Merge operator failed") => EngineError::Inconsistent(message),
        ErrorKind::Corruption => EngineError::Corruption(message),
        ErrorKind::IOError if is_unreadable(error.as_ref()) => EngineError::Corruption(message),
        // A read restricted to the block cache missed.
        ErrorKind::Incomplete => EngineError::NotInMemory(message),
        // After `cancel_background_work`.
        ErrorKind::ShutdownInProgress => EngineError::Cancelled,
        ErrorKind::InvalidArgument | ErrorKind::NotSupported => EngineError::Invalid(message),
        _ => EngineError::Io(message),
    }
}

/// Matches a bad sector and a missing file, but not a failed write or a lack of file descriptors.
fn is_unreadable(message: &str) -> bool {
    let is_bad_sector = message.contains("While pread") && message.contains("Input/output error");
    let is_missing = message.contains("No such file or directory") && message.contains("reading");
    is_bad_sector || is_missing || message.contains("No such file or directory: While open a file for random read")
}

/// Matches the `strerror` texts of `ENOSPC` and `EDQUOT`, and RocksDB's own subcode.
fn is_no_space(message: &str) -> bool {
    ["No space left on device", "NoSpace", "Disk quota exceeded"]
        .iter()
        .any(|text| message.contains(text))
}

/// Translates an I/O error of the standard library.
pub(super) fn io(path: &Path, error: &std::io::Error) -> EngineError {
    let message = format!("{}: {error}", path.display());
    match error.kind() {
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => EngineError::NoSpace(message),
        _ => EngineError::Io(message),
    }
}
